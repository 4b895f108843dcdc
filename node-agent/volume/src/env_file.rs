//! `env.valueFrom.fileKeyRef`: a variable from a file of `KEY='value'` lines, which an earlier container wrote.
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::Path;

use rustix::fs::FileType;
use trellis_sandbox::subpath;

const MAX_FILE_BYTES: u64 = 1 << 20;
/// The kubelet's limit.
const MAX_LINE_BYTES: usize = 64 * 1024 - 1;

/// Why a file gives no value. No message quotes the file, which may hold secrets.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum EnvFileError {
    #[error("the Pod has no such emptyDir volume")]
    NoVolume,
    #[error("{0}")]
    Unreadable(io::ErrorKind),
    #[error("it is not a regular file")]
    NotAFile,
    #[error("it is larger than {} MiB", MAX_FILE_BYTES >> 20)]
    TooLarge,
    #[error("line {line}: {problem}")]
    Syntax { line: usize, problem: &'static str },
}

impl From<io::Error> for EnvFileError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error.kind())
    }
}

/// Reads `path` with the directory `volume` as the root, so that no link leads out of it. Blocking.
pub fn read(volume: &Path, path: &str) -> Result<Vec<u8>, EnvFileError> {
    // An O_PATH descriptor first: opening a device or a pipe could have effects, or block.
    let handle = subpath::open(volume, Path::new(path))?;
    let stat = rustix::fs::fstat(&handle).map_err(io::Error::from)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Err(EnvFileError::NotAFile);
    }
    let mut bytes = Vec::new();
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(EnvFileError::TooLarge);
    }
    Ok(bytes)
}

/// The first value of `key`. As in the kubelet, an empty one counts as missing, and the lines after it are not checked.
pub fn value(text: &str, key: &str) -> Result<Option<String>, EnvFileError> {
    let syntax = |line, problem| EnvFileError::Syntax { line, problem };
    let mut lines = text.split_terminator('\n').zip(1..).map(|(line, number)| {
        if line.len() > MAX_LINE_BYTES {
            return Err(syntax(number, "it is 64 KiB or longer"));
        }
        Ok((line.strip_suffix('\r').unwrap_or(line), number))
    });
    let is_blank = |c| c == ' ' || c == '\t';
    let is_comment = |rest: &str| rest.trim_start_matches(is_blank).chars().next().is_none_or(|first| first == '#');
    while let Some((line, number)) = lines.next().transpose()? {
        if is_comment(line) {
            continue;
        }
        let assignment = line.trim_start_matches(is_blank).split_once('=');
        let (name, rest) = assignment.ok_or(syntax(number, "expected KEY='value'"))?;
        if name.is_empty() || name.ends_with(is_blank) {
            return Err(syntax(number, "expected a name directly before '='"));
        }
        let mut value = String::new();
        // As in a shell, a blank after `=` assigns nothing.
        if !rest.starts_with(is_blank) {
            let mut rest = rest.strip_prefix('\'').ok_or(syntax(number, "the value must be in single quotes"))?;
            while !rest.contains('\'') {
                value.extend([rest, "\n"]);
                (rest, _) = lines.next().ok_or(syntax(number, "the quote is not closed"))??;
            }
            let (last, after) = rest.split_once('\'').unwrap_or_default();
            if !is_comment(after) {
                return Err(syntax(number, "only a comment may follow the closing quote"));
            }
            value.push_str(last);
        }
        if name == key {
            return Ok(Some(value).filter(|value| !value.is_empty()));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn values_are_literal_and_in_single_quotes() {
        for (text, expected) in [
            ("K='a b'", Some("a b")),
            ("# c\n\n \t\n  K='$X \\n \"#' # c\r\n", Some("$X \\n \"#")),
            ("A='x\nK='\nK='one\n\n two'\nK='later'\nnonsense", Some("one\n\n two")),
            ("A= anything\nK='=1'", Some("=1")),
            ("K=''\nK='later'", None),
            ("K= 'a'", None),
            ("KK='a'\nexport K='a'", None),
            ("", None),
        ] {
            assert_eq!(value(text, "K").unwrap().as_deref(), expected, "{text}");
        }
        let long = format!("A='{}'", "x".repeat(64 * 1024));
        for bad in
            ["secret", "='secret'", "A ='secret'", "A=secret", "A=", "A=\"secret\"", "K='secret", "A='a'secret", &long]
        {
            let error = value(&format!("\n{bad}\n"), "K").unwrap_err().to_string();
            assert!(error.starts_with("line 2: ") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn only_a_regular_file_inside_the_volume_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir_all(volume.join("sub")).unwrap();
        fs::write(dir.path().join("outside"), "outside").unwrap();
        fs::write(volume.join("sub/env"), "inside").unwrap();
        symlink("/sub/env", volume.join("within")).unwrap();
        symlink(dir.path().join("outside"), volume.join("absolute")).unwrap();
        symlink("../..", volume.join("sub/up")).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, volume.join("pipe"), FileType::Fifo, 0o600.into(), 0).unwrap();
        File::create(volume.join("large")).unwrap().set_len(1 << 40).unwrap();
        for path in ["sub/env", "/sub/env", "within"] {
            assert_eq!(read(&volume, path).unwrap(), b"inside");
        }
        for path in ["absolute", "sub/up/outside", "../outside"] {
            assert_eq!(read(&volume, path), Err(EnvFileError::Unreadable(io::ErrorKind::NotFound)), "{path}");
        }
        assert_eq!(read(&volume, "pipe"), Err(EnvFileError::NotAFile));
        assert_eq!(read(&volume, "large"), Err(EnvFileError::TooLarge));
    }
}
