//! The collected files, and their archive.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use trellis_atomic_file::AtomicFile;
use trellis_proto::api::SupportFile;

use super::{allowed, phrases};
use crate::output;

const MAX_TEXT_BYTES: usize = 256 << 20;
const MAX_FILES_PER_MACHINE: usize = 64;
const MAX_NAME_CHARS: usize = 253;

#[derive(Default)]
pub(super) struct Bundle {
    files: BTreeMap<String, String>,
    missing: BTreeSet<(String, String)>,
    text_bytes: usize,
}

/// Turns a name from another machine into one harmless path component.
pub(super) fn file_name(name: &str) -> String {
    let replace = |c: char| if c.is_ascii_alphanumeric() || matches!(c, '-' | '.') { c } else { '_' };
    let name: String = name.trim_start_matches('.').chars().take(MAX_NAME_CHARS).map(replace).collect();
    if name.is_empty() { "_".to_owned() } else { name }
}

impl Bundle {
    pub(crate) fn add_json(&mut self, path: &str, value: Value) {
        self.files.insert(path.to_owned(), output::json_text(&value));
    }

    pub(crate) fn add_missing(&mut self, what: &str, why: &str) {
        self.text_bytes += why.len();
        self.missing.insert((what.to_owned(), why.to_owned()));
    }

    pub(crate) fn add_files(&mut self, directory: &str, files: &[SupportFile]) {
        if files.len() > MAX_FILES_PER_MACHINE {
            return self.add_missing(directory, &format!("it sent more than {MAX_FILES_PER_MACHINE} files"));
        }
        for file in files {
            let path = format!("{directory}/{}", file_name(&file.name));
            if file.error.is_empty() {
                let text = allowed::file(&file.name, &String::from_utf8_lossy(&file.content));
                self.text_bytes += text.len();
                self.files.insert(path, output::escaped(&text));
            } else {
                self.add_missing(&path, &file.error);
            }
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.text_bytes >= MAX_TEXT_BYTES
    }

    /// One line for each part that could not be collected. `filter` is applied to the reasons.
    pub(crate) fn missing(&self, filter: fn(&str) -> String) -> String {
        let lines = self.missing.iter().map(|(what, why)| format!("{what}: {}", filter(why)));
        lines.map(|line| output::escaped(&line).replace('\n', " ") + "\n").collect()
    }

    pub fn write(mut self, target: &Path) -> io::Result<()> {
        self.files.insert("missing.txt".to_owned(), self.missing(phrases::keep_known));
        let file = AtomicFile::create_for(target, 0o600)?;
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (path, text) in self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
            archive.append_data(&mut header, format!("trellis-support/{path}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.persist(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_cannot_leave_its_directory_or_control_the_terminal() {
        let file =
            |name: &str, error: &str| SupportFile { name: name.into(), error: error.into(), ..Default::default() };
        let mut bundle = Bundle::default();
        bundle.add_files("n1", &[file("../../x", ""), file("..", ""), file("a.log", "no\nsuch\x1b[2J file")]);
        assert_eq!(Vec::from_iter(bundle.files.keys()), ["n1/_", "n1/_.._x"]);
        let missing = bundle.missing(str::to_owned);
        assert!(missing.starts_with("n1/a.log: no such") && !missing.contains('\x1b'), "{missing}");
    }
}
