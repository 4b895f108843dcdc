//! Stands in for this directory on macOS and Windows, which cannot be nodes.

use std::ffi::OsString;

use crate::error::CliError;
use crate::global::Global;
use crate::verbs::cluster::restore::{Args as RestoreArgs, Backup, Restored};

pub(crate) const EXAMPLES: &str = "Run this command on a node.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    #[command(external_subcommand)]
    Any(Vec<OsString>),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[arg(hide = true, allow_hyphen_values = true)]
    any: Vec<OsString>,
}

fn refuse<T>() -> Result<T, CliError> {
    Err(CliError::local("this command works on the local node, and nodes run Linux; run it on a node"))
}

pub(crate) async fn run<A>(_: A) -> Result<(), CliError> {
    refuse()
}

pub mod cluster {
    pub use crate::verbs::{node as join, node as recover};

    pub mod init {
        pub(crate) use crate::verbs::node::Args;
        use crate::verbs::node::{CliError, Global, refuse};

        pub(crate) fn run(_: &Global, _: &Args) -> Result<(), CliError> {
            refuse()
        }
    }

    pub mod context {
        pub(crate) use crate::verbs::node::Args;
        use crate::verbs::node::{CliError, Global, refuse};

        pub(crate) async fn run(_: &Global, _: &Args) -> Result<(), CliError> {
            refuse()
        }
    }

    pub mod restore {
        use crate::verbs::node::{Backup, CliError, Global, RestoreArgs, Restored, refuse};

        pub(crate) async fn run(_: &Global, _: &RestoreArgs, _: &mut Backup) -> Result<Option<Restored>, CliError> {
            refuse()
        }
    }
}
