//! How commands explain, open and print the location of a backup.

use std::fmt;

pub(crate) use trellis_backup::{InvalidUrl, Location};
use trellis_model::s3;
use trellis_s3::{Bucket, Config};

use crate::error::CliError;

/// For the help of the commands that take a [`Location`].
pub(crate) const HELP: &str = "The passphrase is read from TRELLIS_BACKUP_PASSPHRASE, or else from the terminal.

S3 credentials are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or else from ~/.aws/credentials. Set \
AWS_REGION for AWS, and AWS_ENDPOINT_URL for any other server.

restic:REPOSITORY takes what restic's --repo does, and restic reads its own variables. The repository's password is \
RESTIC_PASSWORD if that is set, or else the passphrase.";

/// A client with the endpoint and the credentials of the environment.
pub(crate) fn bucket_of(url: &s3::Url) -> Result<Bucket, CliError> {
    let config = Config::from_environment().map_err(CliError::local)?;
    Bucket::new(&config, url.bucket()).map_err(CliError::local)
}

pub(crate) trait LocationExt {
    /// Turns an error in reading into one that names this location.
    fn about<E: fmt::Display>(&self) -> impl Fn(E) -> CliError;

    /// As one word of a shell command.
    fn argument(&self) -> String;
}

impl LocationExt for Location {
    fn about<E: fmt::Display>(&self) -> impl Fn(E) -> CliError {
        move |error| match self {
            Self::Stdio => CliError::Local(format!("standard input: {error}")),
            _ => CliError::Local(format!("{self}: {error}")),
        }
    }

    fn argument(&self) -> String {
        let mut text = self.to_string();
        if matches!(self, Self::File(_)) && text.starts_with('-') {
            text.insert_str(0, "./");
        }
        trellis_diagnose::quoted(&text)
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    #[test]
    fn a_suggested_command_quotes_the_location() {
        let locations = ["-", "-x", "s3://abc/x.backup", "it's $(x)", "restic:/r#x.backup", "a\x1b"];
        let arguments = locations.map(|text| Location::from(OsString::from(text)).argument());
        assert_eq!(
            arguments,
            ["-", "./-x", "s3://abc/x.backup", r#""it's "'$(x)'"#, "'restic:/r#x.backup'", r"$'a\033'"]
        );
    }
}
