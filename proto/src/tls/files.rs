//! A daemon's files in `pki/`, and replacing them so that a crash at any point leaves a usable set.
//!
//! | File | Contents |
//! |---|---|
//! | `ca.crt` | The CA that the machine joined with. Only root can replace it. |
//! | `NAME-ca.crt` | The trusted CAs after a rotation; overrides `ca.crt` |
//! | `NAME.crt`, `NAME.key` | The certificate and its key |
//! | `NAME.next.crt`, `NAME.next.key` | Their replacements, during a CA rotation |
//!
//! The directory is sticky and shared by several users, so any of them can create a name that does not exist yet. The
//! optional files therefore count only if they belong to root or to the owner of `NAME.key`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use super::TlsError;
use crate::file;
use crate::node_config::write_atomically;

const SHARED_CA: &str = "ca.crt";
const OWN_CA: &str = "-ca.crt";
const CERTIFICATE: &str = ".crt";
const KEY: &str = ".key";
const NEXT_CERTIFICATE: &str = ".next.crt";
const NEXT_KEY: &str = ".next.key";

#[derive(Debug)]
pub(crate) struct Files {
    directory: PathBuf,
    name: String,
}

pub(super) struct Contents {
    pub ca: String,
    pub certificate: String,
    pub key: Zeroizing<String>,
}

fn about(path: &Path) -> impl FnOnce(std::io::Error) -> TlsError {
    move |source| TlsError::Io { path: path.to_owned(), source }
}

fn read(path: &Path) -> Result<String, TlsError> {
    fs::read_to_string(path).map_err(about(path))
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), TlsError> {
    write_atomically(path, text.as_bytes(), mode).map_err(about(path))
}

impl Files {
    pub(super) fn new(directory: &Path, name: &str) -> Self {
        Self { directory: directory.to_owned(), name: name.to_owned() }
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.directory.join(format!("{}{suffix}", self.name))
    }

    /// Whether an optional file exists, and is not another user's or a link.
    fn has_own(&self, suffix: &str) -> Result<bool, TlsError> {
        let (path, key) = (self.path(suffix), self.path(KEY));
        let found = match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            result => result.map_err(about(&path))?,
        };
        let owner = file::owner(&fs::metadata(&key).map_err(about(&key))?);
        let is_own = found.is_file() && [0, owner].contains(&file::owner(&found));
        if !is_own {
            tracing::warn!(path = %path.display(), "ignoring a file that this daemon did not write; remove it");
        }
        Ok(is_own)
    }

    fn read_optional(&self, suffix: &str) -> Result<Option<String>, TlsError> {
        self.has_own(suffix)?.then(|| read(&self.path(suffix))).transpose()
    }

    /// Whether the new key is in place and its certificate is not.
    fn is_half_replaced(&self) -> Result<bool, TlsError> {
        Ok(self.has_own(NEXT_CERTIFICATE)? && !self.has_own(NEXT_KEY)?)
    }

    pub(super) fn read(&self) -> Result<Contents, TlsError> {
        let ca = match self.read_optional(OWN_CA)? {
            Some(own) => own,
            None => read(&self.directory.join(SHARED_CA))?,
        };
        let certificate = read(&self.path(if self.is_half_replaced()? { NEXT_CERTIFICATE } else { CERTIFICATE }))?;
        Ok(Contents { ca, certificate, key: Zeroizing::new(read(&self.path(KEY))?) })
    }

    pub(crate) fn write_ca(&self, bundle: &str) -> Result<(), TlsError> {
        write(&self.path(OWN_CA), bundle, 0o644)?;
        // For people and their tools. Where the daemons are separate users, only the agent succeeds.
        if let Err(error) = write(&self.directory.join(SHARED_CA), bundle, 0o644) {
            tracing::debug!(%error, "cannot update the machine's copy of the CA");
        }
        Ok(())
    }

    pub(crate) fn next_key(&self) -> Result<Option<Zeroizing<String>>, TlsError> {
        Ok(self.read_optional(NEXT_KEY)?.map(Zeroizing::new))
    }

    pub(crate) fn write_next_key(&self, key: &str) -> Result<(), TlsError> {
        write(&self.path(NEXT_KEY), key, 0o600)
    }

    /// Puts the next key in place, with this certificate.
    pub(crate) fn replace(&self, certificate: &str) -> Result<(), TlsError> {
        write(&self.path(NEXT_CERTIFICATE), certificate, 0o600)?;
        self.rename(NEXT_KEY, KEY)?;
        self.finish_replacement()
    }

    /// Completes a [`Files::replace`] that was interrupted between its renames.
    pub(crate) fn finish_replacement(&self) -> Result<(), TlsError> {
        if self.is_half_replaced()? { self.rename(NEXT_CERTIFICATE, CERTIFICATE) } else { Ok(()) }
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), TlsError> {
        let (from, to) = (self.path(from), self.path(to));
        fs::rename(from, &to).and_then(|()| File::open(&self.directory)?.sync_all()).map_err(about(&to))
    }
}
