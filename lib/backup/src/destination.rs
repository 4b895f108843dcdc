//! A directory, a prefix in S3 or a restic repository that holds a cluster's scheduled backups. Everything here blocks.

use std::fs::File;
use std::path::Path;
use std::{fmt, io};

use jiff::Timestamp;
use trellis_model::s3::Url;
use trellis_restic::{Catalog, Repository, Verified};
use trellis_s3::{Bucket, Listed};

use crate::directory::Directory;
use crate::retention::{Kind, Names, Retention, Stored};

/// Where backups are kept by name.
#[derive(Clone)]
pub enum Destination {
    /// Files on this machine.
    Directory(Directory),
    /// Objects under a prefix.
    S3 {
        /// The client.
        bucket: Bucket,
        /// What precedes each backup's name.
        prefix: Url,
    },
    /// Snapshots in a repository.
    Restic {
        /// The client.
        repository: Repository,
        /// What follows `restic:`.
        location: String,
    },
}

impl Destination {
    /// When the result is dropped, calls to a server or to restic fail.
    pub fn cancel_on_drop(&self) -> Option<Box<dyn Send>> {
        match self {
            Self::Directory(_) => None,
            Self::S3 { bucket, .. } => Some(Box::new(bucket.cancel_on_drop())),
            Self::Restic { repository, .. } => Some(Box::new(repository.cancel_on_drop())),
        }
    }

    /// The backups that `names` recognizes.
    pub fn list(&self, names: &Names) -> io::Result<Vec<Stored>> {
        let files: Vec<Listed> = match self {
            Self::Directory(directory) => directory.list()?,
            Self::S3 { bucket, prefix } => bucket.list(prefix.join(&names.prefix).key())?,
            Self::Restic { repository, .. } => return Ok(list_catalog(&Catalog::read(repository)?, names)),
        };
        Ok(files.into_iter().filter_map(|file| names.stored(file.name, file.bytes)).collect())
    }

    /// Deletes what [`Names::expired`] plans after the backup `written`; in a repository, only if that is `verified`.
    ///
    /// One backup that cannot be deleted, such as a locked object, does not keep the others.
    pub fn prune(
        &self,
        names: &Names,
        written: &str,
        verified: Option<&Verified>,
        retention: Retention,
    ) -> io::Result<()> {
        let expired = || self.list(names).map(|listed| names.expired(listed, written, retention));
        match self {
            Self::Directory(directory) => {
                expired()?.iter().map(|name| directory.remove(name)).fold(Ok(()), Result::and)
            }
            Self::S3 { bucket, prefix } => {
                let mut outcome = Ok(());
                for name in &expired()? {
                    match bucket.delete(prefix.join(name).key()) {
                        Err(error) if !error.is_access_denied() => return Err(error.into()),
                        removed => outcome = outcome.and(removed),
                    }
                }
                Ok(outcome?)
            }
            Self::Restic { repository, .. } => {
                let Some(verified) = verified else { return Ok(()) };
                let catalog = Catalog::read(repository)?;
                let expired = names.expired(list_catalog(&catalog, names), written, retention);
                catalog.expire(verified, &expired, |name| is_managed(name, names, retention))
            }
        }
    }

    /// Frees what a failed run has left in a repository. A partial file or upload removes itself.
    pub fn clean_up(
        &self,
        names: &Names,
        started: Timestamp,
        cause: Option<&io::Error>,
        retention: Retention,
    ) -> io::Result<()> {
        let Self::Restic { repository, .. } = self else { return Ok(()) };
        let did_not_fit = match (cause.map(io::Error::kind), cause.and_then(trellis_restic::Error::of)) {
            _ if cause.is_some_and(is_lack_of_space) => true,
            (_, Some(trellis_restic::Error::Failed(_) | trellis_restic::Error::Killed(_))) => false,
            // The repository is damaged, locked or out of reach.
            (Some(io::ErrorKind::TimedOut), _) | (_, Some(_)) => return Ok(()),
            _ => false,
        };
        let catalog = Catalog::read(repository)?;
        if did_not_fit {
            catalog.discard(&names.name(started, Kind::Complete), |name| is_managed(name, names, retention))?;
        }
        catalog.prune_unused_packs()
    }

    /// The location that a restore of the backup `name` takes.
    pub fn path_of(&self, name: &str) -> String {
        match self {
            Self::Directory(directory) => directory.path.join(name).display().to_string(),
            Self::S3 { prefix, .. } => prefix.join(name).to_string(),
            Self::Restic { .. } => format!("{self}#{name}"),
        }
    }
}

/// Whether a smaller backup could still be written.
pub fn is_lack_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(trellis_restic::Error::of(error), Some(trellis_restic::Error::Full(_)))
}

fn list_catalog(catalog: &Catalog, names: &Names) -> Vec<Stored> {
    let backups = catalog.backups().filter_map(|backup| {
        let kind = if backup.incomplete { Kind::Incomplete } else { Kind::Complete };
        Some(Stored { kind, ..names.stored(backup.location, backup.bytes)? })
    });
    backups.collect()
}

/// Whether retention may delete what has this backup's name.
fn is_managed(name: &str, names: &Names, retention: Retention) -> bool {
    names.parse(name).is_some_and(|(started, _)| !retention.exempts(started))
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(directory) => write!(f, "{}", directory.path.display()),
            Self::S3 { prefix, .. } => write!(f, "{prefix}"),
            Self::Restic { location, .. } => write!(f, "restic:{location}"),
        }
    }
}

/// Copies a finished backup to S3.
pub fn upload_file(path: &Path, bucket: &Bucket, url: &Url) -> io::Result<()> {
    let mut file = File::open(path)?;
    let upload = bucket.upload(url.key())?;
    upload.expect_size(file.metadata()?.len());
    io::copy(&mut file, &mut &upload)?;
    upload.finish()?;
    Ok(())
}
