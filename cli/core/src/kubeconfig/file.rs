//! Reading, locking and replacing a user's kubeconfig.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use trellis_atomic_file::AtomicFile;
use trellis_model::message::shorten;
use trellis_model::yaml::Reader;

use super::entries::LISTS;
use super::text;
use crate::error::CliError;
use crate::{output, platform, yaml};

const MAX_BYTES: u64 = 16 << 20;
const MAX_SYMLINKS: usize = 40;
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_PERIOD: Duration = Duration::from_millis(20);
const EMPTY: &str = "apiVersion: v1\nkind: Config\n";

fn failure(path: &Path, why: impl std::fmt::Display) -> CliError {
    CliError::Local(output::escaped(&format!("kubeconfig {}: {}", path.display(), shorten(why))))
}

pub(super) struct Kubeconfig {
    path: PathBuf,
    text: String,
    pub value: Value,
}

impl Kubeconfig {
    /// A missing file is an empty one. Refuses what could not be written back whole.
    pub fn read(path: &Path) -> Result<Self, CliError> {
        let mut text = match fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            Ok(metadata) if !metadata.is_file() => return Err(failure(path, "not a regular file")),
            _ => File::open(path)
                .and_then(|file| trellis_proto::text::read_keeping_line_ends(file, MAX_BYTES))
                .map_err(|error| failure(path, error))?,
        };
        let document = Reader::default().document(&text).map_err(|error| failure(path, error))?;
        if let Some(duplicate) = document.duplicates.first() {
            return Err(failure(path, format!("duplicate key {:?}", duplicate.key)));
        }
        let mut value = document.value;
        if value.is_null() {
            text = text.lines().flat_map(|line| [line, "\n"]).chain([EMPTY]).collect();
            value = json!({"apiVersion": "v1", "kind": "Config"});
        }
        if !value.is_object() || value.get("kind").is_some_and(|kind| kind != "Config") {
            return Err(failure(path, "expected an object of kind Config"));
        }
        if let Some((list, _)) = LISTS.iter().find(|(list, _)| !value[*list].is_null() && !value[*list].is_array()) {
            return Err(failure(path, format!("{list} is not a list")));
        }
        Ok(Self { path: path.to_owned(), text, value })
    }

    /// Replaces the file atomically, as UTF-8. A symbolic link stays one.
    pub fn write(&self, new: &Value) -> Result<(), CliError> {
        if *new == self.value {
            return Ok(());
        }
        self.replace(new).map_err(|error| failure(&self.path, error))
    }

    fn replace(&self, new: &Value) -> io::Result<()> {
        let follow = |path: &PathBuf| Some(path.parent()?.join(fs::read_link(path).ok()?));
        let target = std::iter::successors(Some(self.path.clone()), follow).take(MAX_SYMLINKS).last();
        let target = target.as_deref().unwrap_or(&self.path);
        let directory = target.parent().unwrap_or(target);
        let mut replacement = AtomicFile::create_for(target, 0o600)?;
        if let Ok(old) = fs::metadata(target) {
            if old.permissions().readonly() {
                return Err(io::Error::other("the file is read-only"));
            }
            #[cfg(unix)]
            self.keep_access(&old, new, replacement.file())?;
        }
        replacement.write_all(self.render(new, directory)?.as_bytes())?;
        replacement.persist(target)
    }

    #[cfg(unix)]
    fn keep_access(&self, old: &fs::Metadata, new: &Value, replacement: &File) -> io::Result<()> {
        use super::entries::keys;
        use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
        let gains_key = keys(new).any(|key| keys(&self.value).all(|known| known != key));
        if gains_key && old.mode() & 0o077 != 0 {
            eprintln!("Warning: changing the mode of {} to 0600, because it gets a private key", self.path.display());
        }
        let mode = if !gains_key && old.mode() & 0o007 == 0 { old.mode() & 0o770 } else { 0o600 };
        let owned = fchown(replacement, Some(old.uid()), Some(old.gid()));
        if mode & 0o070 != 0 || old.uid() != replacement.metadata()?.uid() {
            owned?;
        }
        replacement.set_permissions(fs::Permissions::from_mode(mode))
    }

    /// If the text cannot be edited in place, the original is saved in `directory`.
    fn render(&self, new: &Value, directory: &Path) -> io::Result<String> {
        if serde_json::from_str::<Value>(&self.text).is_ok() {
            return Ok(format!("{new:#}\n"));
        }
        if let Some(edited) = text::edit(&self.text, &self.value, new) {
            return Ok(edited);
        }
        let mut backup = tempfile::Builder::new().prefix("kubeconfig-").suffix(".bak").tempfile_in(directory)?;
        backup.write_all(self.text.as_bytes())?;
        trellis_atomic_file::sync(backup.as_file())?;
        let (_, saved) = backup.keep()?;
        eprintln!("Warning: reformatting {}; the original is in {}", self.path.display(), saved.display());
        Ok(yaml::write(new))
    }
}

/// kubectl's lock: `FILE.lock` exists while a program changes the file.
pub(super) struct Lock(PathBuf);

impl Lock {
    pub fn acquire(kubeconfig: &Path) -> Result<Self, CliError> {
        if let Some(directory) = kubeconfig.parent() {
            let created = platform::private_directory().recursive(true).create(directory);
            created.map_err(|error| failure(kubeconfig, error))?;
        }
        let path = kubeconfig.with_added_extension("lock");
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match File::create_new(&path) {
                Ok(_) => return Ok(Self(path)),
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(failure(kubeconfig, error)),
                Err(_) if Instant::now() < deadline => std::thread::sleep(LOCK_PERIOD),
                Err(_) => {
                    let why = format!("another program has locked it; if none is running, delete {}", path.display());
                    return Err(failure(kubeconfig, why));
                }
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // The next command reports a lock that remains.
        let _ = fs::remove_file(&self.0);
    }
}
