//! Reads manifest text from files, directories, stdin and kustomize.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::Value;
use trellis_proto::text;

use super::{Budget, program};
use crate::error::{CliError, about};

/// Largest file, or stream on stdin.
pub(super) const MAX_FILE_BYTES: u64 = 64 << 20;

/// Where manifests come from.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct Source {
    /// YAML or JSON file, directory, or - for stdin (repeatable, or comma-separated)
    #[arg(short, long = "filename", value_name = "FILE", value_delimiter = ',')]
    filename: Vec<String>,
    /// Read directories given with -f recursively
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Build this kustomization directory (needs kustomize or kubectl)
    #[arg(short, long, value_name = "DIR", conflicts_with_all = ["filename", "recursive"])]
    kustomize: Option<PathBuf>,
}

/// The text of one input.
#[derive(Debug)]
pub struct Input {
    /// Its name in messages.
    pub origin: String,
    /// Its unparsed contents.
    pub text: String,
}

impl Source {
    /// A file, or a directory with its subdirectories.
    pub fn tree(path: &str) -> Self {
        Self { filename: vec![path.to_owned()], recursive: true, kustomize: None }
    }

    /// Whether neither -f nor -k was given.
    pub fn is_empty(&self) -> bool {
        self.filename.is_empty() && self.kustomize.is_none()
    }

    /// The inputs as the user named them.
    pub fn names(&self) -> String {
        self.kustomize.as_ref().map_or_else(|| self.filename.join(", "), |dir| dir.display().to_string())
    }

    /// Reads every input. `verb` is the running command, for a hint.
    pub fn read(&self, verb: &str) -> Result<Vec<Input>, CliError> {
        if let Some(dir) = &self.kustomize {
            return Ok(vec![build_kustomization(dir, None)?]);
        }
        if self.filename.is_empty() {
            return Err(CliError::Usage("must specify one of -f FILE (- for stdin) and -k DIR".into()));
        }
        if let Some(url) = self.filename.iter().find(|f| f.starts_with("http://") || f.starts_with("https://")) {
            return Err(CliError::Usage(format!(
                "URLs are not supported; use: curl -fsSL {url} | trellis {verb} -f -"
            )));
        }
        let mut inputs = Vec::new();
        for name in &self.filename {
            if name == "-" {
                inputs.push(read_stdin()?);
                continue;
            }
            for path in files(Path::new(name), self.recursive)? {
                inputs.push(read_file(&path)?);
            }
        }
        Ok(inputs)
    }
}

/// Reads one UTF-8 or UTF-16 file. The text has LF line ends and no byte order mark.
pub fn read_file(path: &Path) -> Result<Input, CliError> {
    input(path.display().to_string(), File::open(path).map_err(about(path))?)
}

/// Reads standard input to its end.
pub fn read_stdin() -> Result<Input, CliError> {
    input("stdin".to_owned(), io::stdin())
}

/// Builds the kustomization in `dir` with kustomize or kubectl.
pub fn build_kustomization(dir: &Path, limits: Option<program::Limits>) -> Result<Input, CliError> {
    let origin = dir.display().to_string();
    if !dir.is_dir() {
        return Err(CliError::Local(format!("{origin}: -k needs a directory with a kustomization.yaml")));
    }
    let Some(command) = program::kustomize(dir) else {
        return Err(CliError::local("-k needs kustomize or kubectl on PATH; install one of them"));
    };
    let printed = program::run(command, limits).map_err(|why| CliError::Local(format!("{origin}: kustomize {why}")))?;
    eprint!("{}", printed.warnings);
    Ok(Input { origin, text: printed.text })
}

fn input(origin: String, from: impl Read) -> Result<Input, CliError> {
    match text::read(from, MAX_FILE_BYTES) {
        Ok(text) => Ok(Input { origin, text }),
        Err(why) => Err(CliError::Local(format!("{origin}: {why}"))),
    }
}

fn files(path: &Path, recursive: bool) -> Result<Vec<PathBuf>, CliError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut found = Vec::new();
    walk(path, recursive, &mut found)?;
    if found.is_empty() {
        let hint = if recursive { "" } else { " (use -R to include subdirectories)" };
        let path = path.display();
        return Err(CliError::Local(format!("{path}: the directory contains no .yaml, .yml or .json file{hint}")));
    }
    Ok(found)
}

fn walk(dir: &Path, recursive: bool, found: &mut Vec<PathBuf>) -> Result<(), CliError> {
    let entries = dir.read_dir().and_then(|entries| entries.map(|e| e.map(|e| e.path())).collect());
    let mut entries: Vec<PathBuf> = entries.map_err(about(dir))?;
    entries.sort();
    for path in entries {
        if !path.is_dir() {
            if path.extension().is_some_and(|e| ["yaml", "yml", "json"].iter().any(|x| e.eq_ignore_ascii_case(x))) {
                found.push(path);
            }
        } else if recursive && path.is_symlink() {
            // As in kubectl. A link can form a cycle.
            eprintln!("Warning: skipping {}: symbolic links to directories are not followed", path.display());
        } else if recursive {
            walk(&path, recursive, found)?;
        }
    }
    Ok(())
}

impl Budget {
    /// The same for a regular file.
    pub fn values_in(&mut self, file: &Path) -> Option<Vec<Value>> {
        if self.exceeded.is_some() || !file.is_file() {
            return None;
        }
        let input = read_file(file).ok()?;
        self.values(&input.origin, &input.text)
    }

    /// The first document of a file, or null.
    pub fn first_in(&mut self, file: &Path) -> Value {
        self.values_in(file).into_iter().flatten().next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn a_directory_gives_its_manifests_in_order() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        std::os::unix::fs::symlink("..", dir.path().join("sub/loop")).unwrap();
        for name in ["b.YAML", "a.json", "notes.txt", "sub/c.yml"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let paths = |names: &[&str]| names.iter().map(|n| dir.path().join(n)).collect::<Vec<_>>();
        assert_eq!(files(dir.path(), false).unwrap(), paths(&["a.json", "b.YAML"]));
        assert_eq!(files(dir.path(), true).unwrap(), paths(&["a.json", "b.YAML", "sub/c.yml"]));
    }

    #[test]
    fn an_endless_input_is_refused() {
        let error = input("stdin".into(), io::repeat(b'a')).unwrap_err();
        assert_eq!(error.to_string(), "error: stdin: larger than the limit of 64 MiB");
    }
}
