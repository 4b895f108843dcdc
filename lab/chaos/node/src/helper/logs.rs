//! Searches the new lines of a Pod's log files. On the node, this also works while the node is cut off.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::Timestamp;
use regex::bytes::Regex;
use serde::{Deserialize, Serialize};

/// The kubelet names each Pod's directory here `NAMESPACE_NAME_UID`.
const KUBELET_LOGS: &str = "/var/log/pods";
/// Of each file, in one search.
const MAX_READ_BYTES: u64 = 4 << 20;
const MAX_QUOTED_CHARACTERS: usize = 200;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    pub pattern: String,
    pub container: Option<String>,
    /// Earlier lines never match.
    pub since_unix_millis: i64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Match {
    pub container: String,
    pub line: String,
    pub age: Duration,
}

pub(super) struct LogSearch {
    regex: Regex,
    query: Query,
    /// How far each file has been read, by its directory and inode. Rotation renames a file.
    offsets: BTreeMap<(PathBuf, u64), u64>,
}

impl LogSearch {
    pub fn new(query: Query) -> Result<Self, regex::Error> {
        Ok(Self { regex: crate::scenario::log_regex(&query.pattern)?, query, offsets: BTreeMap::new() })
    }

    /// Treats the lines that exist as read.
    pub(crate) fn skip_to_end(&mut self, directory: &Path) {
        for LogFile { key, length, .. } in self.files(directory) {
            self.offsets.insert(key, length);
        }
    }

    /// `directory` has the Pod's logs, in a subdirectory for each container.
    pub(crate) fn next_match(&mut self, directory: &Path) -> Option<Match> {
        let files = self.files(directory);
        self.offsets.retain(|key, _| files.iter().any(|file| file.key == *key));
        // A file may be rotated away while it is read.
        files.iter().find_map(|file| self.search(file).ok().flatten())
    }

    fn files(&self, directory: &Path) -> Vec<LogFile> {
        let mut files = Vec::new();
        for subdirectory in fs::read_dir(directory).into_iter().flatten().flatten() {
            let container = subdirectory.file_name().to_string_lossy().into_owned();
            if self.query.container.as_ref().is_some_and(|wanted| *wanted != container) {
                continue;
            }
            for entry in fs::read_dir(subdirectory.path()).into_iter().flatten().flatten() {
                let Some(metadata) = entry.metadata().ok().filter(fs::Metadata::is_file) else { continue };
                let key = (subdirectory.path(), metadata.ino());
                files.push(LogFile { path: entry.path(), container: container.clone(), key, length: metadata.len() });
            }
        }
        files
    }

    fn search(&mut self, log: &LogFile) -> io::Result<Option<Match>> {
        let offset = self.offsets.entry(log.key.clone()).or_default();
        // A new file has taken over the inode.
        if *offset > log.length {
            *offset = 0;
        }
        if *offset == log.length {
            return Ok(None);
        }
        let mut file = File::open(&log.path)?;
        if file.metadata()?.ino() != log.key.1 {
            return Ok(None);
        }
        file.seek(SeekFrom::Start(*offset))?;
        let (mut reader, mut record) = (BufReader::new(file.take(MAX_READ_BYTES)), Vec::new());
        loop {
            record.clear();
            *offset += match reader.read_until(b'\n', &mut record)? {
                length if record.ends_with(b"\n") => length as u64,
                _ => return Ok(None),
            };
            let Some((time, line)) = parse(&record) else { continue };
            if time.as_millisecond() >= self.query.since_unix_millis && self.regex.is_match(line) {
                return Ok(Some(Match {
                    container: log.container.clone(),
                    line: String::from_utf8_lossy(line).chars().take(MAX_QUOTED_CHARACTERS).collect(),
                    age: Timestamp::now().duration_since(time).try_into().unwrap_or_default(),
                }));
            }
        }
    }
}

/// Has a subdirectory for each of the Pod's containers.
pub(super) fn log_directory(pod_uid: &str) -> PathBuf {
    let of_agent = super::pods_directory().join(pod_uid).join("logs");
    if of_agent.exists() {
        return of_agent;
    }
    let suffix = format!("_{pod_uid}");
    let mut directories = fs::read_dir(KUBELET_LOGS).into_iter().flatten().flatten().map(|entry| entry.path());
    directories.find(|directory| directory.to_string_lossy().ends_with(&suffix)).unwrap_or(of_agent)
}

struct LogFile {
    path: PathBuf,
    container: String,
    key: (PathBuf, u64),
    length: u64,
}

/// The time and text of a record in the CRI format, `TIME STREAM TAG TEXT`.
fn parse(record: &[u8]) -> Option<(Timestamp, &[u8])> {
    let mut fields = record.strip_suffix(b"\n")?.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(fields.next()?).ok()?.parse().ok()?;
    Some((time, fields.nth(2)?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use super::*;

    #[test]
    fn only_new_and_complete_lines_match_also_after_rotation_and_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let append = |name: &str, text: &str| {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            File::options().create(true).append(true).open(path(name)).unwrap().write_all(text.as_bytes()).unwrap();
        };
        let record = |text: &str| format!("2026-01-01T00:00:01Z stdout F {text}");
        let since_unix_millis = "2026-01-01T00:00:00Z".parse::<Timestamp>().unwrap().as_millisecond();
        let query = Query { pattern: r"^saving \d$".to_owned(), container: Some("db".to_owned()), since_unix_millis };
        let mut search = LogSearch::new(query).unwrap();
        append("db/0.log", &record("saving 1\n"));
        search.skip_to_end(directory.path());
        let mut next = || search.next_match(directory.path()).map(|found| found.line);

        append("proxy/0.log", &record("saving 2\n"));
        append("db/0.log", "2025-01-01T00:00:00Z stdout F saving 3\n");
        append("db/0.log", &record("saving 4"));
        assert_eq!(next(), None);
        append("db/0.log", "\n");
        fs::rename(path("db/0.log"), path("db/0.log.1")).unwrap();
        assert_eq!([next(), next()], [Some("saving 4".to_owned()), None]);
        append("db/1.log", &record("saving 5\n"));
        assert_eq!(next().as_deref(), Some("saving 5"));
    }
}
