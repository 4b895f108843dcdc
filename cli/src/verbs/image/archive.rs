//! An archive to import, which several nodes read at their own pace.

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read};
use std::sync::Arc;

use super::checked;
use crate::error::CliError;
use crate::platform;

/// The most that a node accepts.
const MAX_BYTES: u64 = 32 << 30;

#[derive(Clone)]
pub(super) struct Archive {
    pub name: String,
    /// `None` for a stream, which can be read only once.
    pub size: Option<u64>,
    /// What the format check has taken from a stream.
    header: Vec<u8>,
    file: Arc<File>,
}

impl Archive {
    /// Opens a file, a pipe or `-`, and checks its format. A stream for several `nodes` is copied to a temporary file.
    pub(crate) fn open(path: &str, nodes: usize) -> Result<Self, CliError> {
        let is_stdin = path == "-";
        let name = if is_stdin { "stdin" } else { path };
        let unreadable = |error: io::Error| CliError::Local(format!("{name}: {error}"));
        let opened = if is_stdin { platform::duplicate(io::stdin()) } else { File::open(path) };
        let mut file = opened.map_err(unreadable)?;
        if file.is_terminal() {
            return Err(CliError::Usage(format!("{name} is a terminal; pipe an archive into it, or name a file")));
        }
        let metadata = file.metadata().map_err(unreadable)?;
        let header = checked(&mut file, name)?;
        let size = (metadata.is_file() && !is_stdin).then_some(metadata.len());
        let archive = Self { name: name.to_owned(), size, header, file: Arc::new(file) };
        if size.is_none() && nodes > 1 { archive.spool() } else { Ok(archive) }
    }

    pub(crate) fn of_file(name: &str, file: File) -> io::Result<Self> {
        let size = Some(file.metadata()?.len());
        Ok(Self { name: name.to_owned(), size, header: Vec::new(), file: Arc::new(file) })
    }

    pub(crate) fn reader(&self) -> Box<dyn Read + Send> {
        match self.size {
            Some(_) => Box::new(PositionedReader { file: self.file.clone(), offset: 0 }),
            None => Box::new(Cursor::new(self.header.clone()).chain(self.file.clone())),
        }
    }

    /// The copy has no name, so it disappears however the process ends.
    fn spool(self) -> Result<Self, CliError> {
        let failed = |error: io::Error| {
            let name = &self.name;
            CliError::Local(format!("cannot copy {name} to a temporary file: {error}; TMPDIR chooses the directory"))
        };
        let mut copy = crate::verbs::temporary_file().map_err(failed)?;
        let size = io::copy(&mut self.reader().take(MAX_BYTES + 1), &mut copy).map_err(failed)?;
        if size > MAX_BYTES {
            return Err(CliError::Local(format!("{}: the limit of an archive is {} GiB", self.name, MAX_BYTES >> 30)));
        }
        Ok(Self { size: Some(size), file: Arc::new(copy), ..self })
    }
}

struct PositionedReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for PositionedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = platform::read_at(&self.file, buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn every_node_reads_the_whole_pipe() {
        let content: Vec<u8> = [0x1f, 0x8b].into_iter().chain((0..=250).cycle().take(3000)).collect();
        for nodes in [1, 3] {
            let (pipe, mut writer) = io::pipe().unwrap();
            writer.write_all(&content).unwrap();
            drop(writer);
            let archive = Archive::open(&format!("/proc/self/fd/{}", pipe.as_raw_fd()), nodes).unwrap();
            for _ in 0..nodes {
                let mut read = Vec::new();
                archive.reader().read_to_end(&mut read).unwrap();
                assert_eq!(read, content);
            }
        }
    }
}
