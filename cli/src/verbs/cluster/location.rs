//! Where a backup is written to or read from.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use trellis_model::s3::{self, InvalidAddress};
use trellis_s3::{Bucket, Config};

use crate::error::CliError;

/// For the help of the commands that take a [`Location`].
pub(crate) const HELP: &str = "The passphrase is read from TRELLIS_BACKUP_PASSPHRASE, or else from the terminal.

S3 credentials are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or else from ~/.aws/credentials. Set \
AWS_REGION for AWS, and AWS_ENDPOINT_URL for any other server.

restic:REPOSITORY takes what restic's --repo does, and restic reads its own variables. The repository's password is \
RESTIC_PASSWORD if that is set, or else the passphrase.";
const INCOMPLETE_EXTENSION: &str = "incomplete";
const MAX_REPOSITORY_BYTES: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Location {
    File(PathBuf),
    /// Standard input or output.
    Stdio,
    S3(s3::Url),
    /// A repository, and the name of one of its backups.
    Restic(String, Option<String>),
    /// Reported when it is used, because clap would print it with any password in it.
    Invalid(InvalidUrl),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidUrl {
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error("the URL must name an object, such as s3://BUCKET/home.backup")]
    Prefix,
    #[error("expected restic:REPOSITORY, of at most {MAX_REPOSITORY_BYTES} bytes; only a restore takes #NAME")]
    Repository,
}

impl From<&InvalidUrl> for CliError {
    fn from(error: &InvalidUrl) -> Self {
        Self::Usage(error.to_string())
    }
}

impl From<OsString> for Location {
    fn from(argument: OsString) -> Self {
        match argument.to_str() {
            Some("-") => Self::Stdio,
            Some(text) if let Some(rest) = text.strip_prefix("restic:") => repository(rest),
            Some(text) if is_url(text) => object_url(text).map_or_else(Self::Invalid, Self::S3),
            _ => Self::File(argument.into()),
        }
    }
}

fn is_url(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric()))
}

fn object_url(text: &str) -> Result<s3::Url, InvalidUrl> {
    let url: s3::Url = text.parse()?;
    if url.key().is_empty() || text.ends_with('/') { Err(InvalidUrl::Prefix) } else { Ok(url) }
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

/// A client with the endpoint and the credentials of the environment.
pub(crate) fn bucket_of(url: &s3::Url) -> Result<Bucket, CliError> {
    let config = Config::from_environment().map_err(CliError::local)?;
    Bucket::new(&config, url.bucket()).map_err(CliError::local)
}

impl Location {
    /// Turns an error in reading into one that names this location.
    pub(crate) fn about<E: fmt::Display>(&self) -> impl Fn(E) -> CliError {
        move |error| match self {
            Self::Stdio => CliError::Local(format!("standard input: {error}")),
            _ => CliError::Local(format!("{self}: {error}")),
        }
    }

    /// Where an incomplete backup goes, so that it does not replace the one here.
    pub(crate) fn for_incomplete_backup(&self) -> Self {
        match self {
            Self::File(path) => Self::File(path.with_added_extension(INCOMPLETE_EXTENSION)),
            Self::S3(url) => object_url(&format!("{url}.{INCOMPLETE_EXTENSION}")).map_or_else(Self::Invalid, Self::S3),
            Self::Stdio | Self::Restic(..) | Self::Invalid(_) => self.clone(),
        }
    }

    /// As one word of a shell command.
    pub(crate) fn argument(&self) -> String {
        let mut text = self.to_string();
        if matches!(self, Self::File(_)) && text.starts_with('-') {
            text.insert_str(0, "./");
        }
        shell_quoted(&text)
    }
}

pub(crate) fn shell_quoted(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/.:_-+@%,".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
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
        assert_eq!(location("restic:/r#x.backup").argument(), "'restic:/r#x.backup'");
        assert_eq!(location("restic:rest:https://me:pw@host/"), Location::Invalid(InvalidAddress::Credentials.into()));
        assert_eq!(location("restic:"), Location::Invalid(InvalidUrl::Repository));
    }

    #[test]
    fn an_incomplete_backup_goes_next_to_the_one_that_it_spares() {
        for name in ["home.backup", "daily/home", "s3://abc/home.backup"] {
            assert_eq!(location(name).for_incomplete_backup(), location(&format!("{name}.incomplete")));
        }
    }

    #[test]
    fn a_suggested_command_quotes_the_location() {
        let arguments = ["-", "-x", "s3://abc/x.backup", "it's $(x)"].map(|text| location(text).argument());
        assert_eq!(arguments, ["-", "./-x", "s3://abc/x.backup", r"'it'\''s $(x)'"]);
    }
}
