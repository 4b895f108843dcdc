//! Where a backup is written to or read from. The CLI's arguments and the cluster's settings share this syntax.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use crate::s3::{self, InvalidAddress};

const INCOMPLETE_EXTENSION: &str = "incomplete";
const MAX_REPOSITORY_BYTES: usize = 1024;

/// A file or directory, a standard stream, an object or prefix in S3, or a restic repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// Any text that is none of the others.
    File(PathBuf),
    /// `-`, for standard input or output.
    Stdio,
    /// `s3://BUCKET/PATH`
    S3(s3::Url),
    /// `restic:REPOSITORY`, and after a `#` the name of one of its backups.
    Restic(String, Option<String>),
    /// Reported when it is used, because clap would print it with any password in it.
    Invalid(InvalidUrl),
}

/// Why a location was rejected. The messages do not quote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidUrl {
    /// The URL is malformed, or holds credentials.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    /// A prefix, where one backup is meant.
    #[error("the URL must name an object, such as s3://BUCKET/home.backup")]
    Prefix,
    /// The repository is missing or too long, or a name follows it where none may.
    #[error("expected restic:REPOSITORY, of at most {MAX_REPOSITORY_BYTES} bytes; only a restore takes #NAME")]
    Repository,
}

impl Location {
    /// Also accepts a prefix in S3, as the place of many backups.
    pub(crate) fn parse(text: &str) -> Self {
        match text {
            "-" => Self::Stdio,
            _ if let Some(rest) = text.strip_prefix("restic:") => repository(rest),
            _ if is_url(text) => text.parse().map_or_else(|why: InvalidAddress| Self::Invalid(why.into()), Self::S3),
            _ => Self::File(text.into()),
        }
    }

    fn of_one_backup(text: &str) -> Self {
        match Self::parse(text) {
            Self::S3(url) if url.key().is_empty() || text.ends_with('/') => Self::Invalid(InvalidUrl::Prefix),
            location => location,
        }
    }

    /// Where an incomplete backup goes, so that it does not replace the one here.
    #[must_use]
    pub fn for_incomplete_backup(&self) -> Self {
        match self {
            Self::File(path) => Self::File(path.with_added_extension(INCOMPLETE_EXTENSION)),
            Self::S3(url) => Self::of_one_backup(&format!("{url}.{INCOMPLETE_EXTENSION}")),
            Self::Stdio | Self::Restic(..) | Self::Invalid(_) => self.clone(),
        }
    }
}

/// A command's argument, which names one backup.
impl From<OsString> for Location {
    fn from(argument: OsString) -> Self {
        match argument.to_str() {
            Some(text) => Self::of_one_backup(text),
            None => Self::File(argument.into()),
        }
    }
}

fn is_url(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric()))
}

fn repository(text: &str) -> Location {
    let user = text.split_once("://").and_then(|(_, rest)| rest.split_once('@'));
    match text.rsplit_once('#') {
        _ if user.is_some_and(|(user, _)| user.contains(':')) => Location::Invalid(InvalidAddress::Credentials.into()),
        _ if text.is_empty() || text.len() > MAX_REPOSITORY_BYTES => Location::Invalid(InvalidUrl::Repository),
        Some((repository, name)) => Location::Restic(repository.into(), Some(name.into())),
        None => Location::Restic(text.into(), None),
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Stdio => f.write_str("-"),
            Self::S3(url) => write!(f, "{url}"),
            Self::Restic(repository, None) => write!(f, "restic:{repository}"),
            Self::Restic(repository, Some(name)) => write!(f, "restic:{repository}#{name}"),
            Self::Invalid(_) => f.write_str("s3://BUCKET/PATH"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(text: &str) -> Location {
        OsString::from(text).into()
    }

    #[test]
    fn a_dash_or_a_url_is_never_a_file_name() {
        assert_eq!(location("-"), Location::Stdio);
        for file in ["./-", "./s3://abc/x", "s3"] {
            assert_eq!(location(file), Location::File(file.into()));
        }
        for prefix in ["s3://abc", "s3://abc/daily/"] {
            assert_eq!(location(prefix), Location::Invalid(InvalidUrl::Prefix));
        }
        assert_eq!(location("gs://abc/x"), Location::Invalid(InvalidAddress::Scheme.into()));
    }

    #[test]
    fn a_repository_may_name_a_user_and_a_backup_but_no_password() {
        assert_eq!(location("restic:sftp:me@host:/r"), Location::Restic("sftp:me@host:/r".into(), None));
        assert_eq!(location("restic:/r#x.backup"), Location::Restic("/r".into(), Some("x.backup".into())));
        assert_eq!(location("restic:rest:https://me:pw@host/"), Location::Invalid(InvalidAddress::Credentials.into()));
        assert_eq!(location("restic:"), Location::Invalid(InvalidUrl::Repository));
    }

    #[test]
    fn an_incomplete_backup_goes_next_to_the_one_that_it_spares() {
        for name in ["home.backup", "daily/home", "s3://abc/home.backup"] {
            assert_eq!(location(name).for_incomplete_backup(), location(&format!("{name}.incomplete")));
        }
    }
}
