//! The flags that describe an application without a scenario, and `chaos init`.

use std::{io::Write, path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;

use super::{Cluster, Place};
use crate::{
    Error, Result,
    chaos::{Options, Timing, derive::Subject, remote, scenario::Request, series},
};

#[derive(Args, Debug)]
#[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls, reason = "the comments are help text")]
pub struct Application {
    /// Derive the checks from the application in this namespace
    #[arg(long, value_name = "NAME", required_unless_present = "files")]
    namespace: Option<String>,
    /// Also request http://SERVICE.NAMESPACE[:PORT]/PATH (repeatable)
    #[arg(long, value_parser = Request::http)]
    url: Vec<Request>,
    /// An image archive to import before the manifests are applied (repeatable)
    #[arg(long, value_name = "ARCHIVE", requires = "files")]
    image: Vec<PathBuf>,
    /// Submit no forms, and write no test data to databases
    #[arg(long)]
    read_only: bool,
}

impl Application {
    pub(super) fn has_flags(&self) -> bool {
        self.namespace.is_some() || !self.url.is_empty() || !self.image.is_empty() || self.read_only
    }

    pub(super) fn subject(&self, manifests: &[PathBuf]) -> Subject {
        Subject {
            namespace: self.namespace.clone(),
            manifests: manifests.to_vec(),
            images: self.image.clone(),
            requests: self.url.clone(),
            read_only: self.read_only,
        }
    }
}

#[derive(Args, Debug)]
pub struct Init {
    /// Manifests, or directories of them, to deploy and remove again
    #[arg(value_name = "MANIFEST")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    application: Application,
    #[command(flatten)]
    pub(super) cluster: Cluster,
}

impl Init {
    pub(super) fn run(&self, place: Place<'_>) -> Result<ExitCode> {
        let (lab, subject) = (place.backend()?, place.restrict(self.application.subject(&self.files))?);
        if let Place::DryRun(context) = place {
            remote::dry_run_derived(context, &subject, &mut std::io::stdout())?;
            println!("`chaos init` only prints these faults.");
            return Ok(ExitCode::SUCCESS);
        }
        let text = series::Explore::new(Duration::ZERO, PathBuf::new()).describe(lab, &subject, &without_report())?;
        std::io::stdout().write_all(text.as_bytes()).map_err(Error::io("print the scenario"))?;
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) fn without_report() -> Options {
    Options { seed: None, report: PathBuf::new(), keep: false, timing: Timing::default() }
}
