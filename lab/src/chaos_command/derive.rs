//! The flags that describe an application without a scenario, and `chaos init`.

use std::{io::Write, path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;

use super::{Cluster, Place};
use crate::chaos::{
    Options, Timing,
    derive::Subject,
    scenario::{Request, parse_duration},
    series,
};
use trellis_lab_core::{Error, Result};

#[derive(Args, Debug)]
#[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls, reason = "the comments are help text")]
pub(crate) struct Application {
    /// Derive the checks from the application in this namespace; the manifests' objects that name none are deployed there
    #[arg(long, value_name = "NAME", required_unless_present = "files")]
    namespace: Option<String>,
    /// A page to check: http://SERVICE.NAMESPACE[:PORT]/PATH (repeatable)
    #[arg(long, value_parser = Request::http)]
    url: Vec<Request>,
    /// Values for a Helm chart (repeatable)
    #[arg(long, value_name = "FILE", requires = "files")]
    values: Vec<PathBuf>,
    /// An image archive to import before the manifests are applied (repeatable)
    #[arg(long, value_name = "ARCHIVE", requires = "files")]
    image: Vec<PathBuf>,
    /// Also repeat the requests of a visit that Chrome or Firefox saved as a HAR file (up to 64 MiB)
    #[arg(long, value_name = "FILE")]
    har: Option<PathBuf>,
    /// Send the recorded requests for this host to this Service, as in localhost:3000=web (repeatable)
    #[arg(long, value_name = "HOST=SERVICE", requires = "har", value_parser = host_and_service)]
    har_host: Vec<(String, String)>,
    /// Send no writes
    #[arg(long)]
    read_only: bool,
    /// Time between two requests of a check [default: what the application's latency allows]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    interval: Option<Duration>,
}

fn host_and_service(text: &str) -> Result<(String, String), &'static str> {
    let (host, service) = text.split_once('=').ok_or("expected HOST[:PORT]=SERVICE[:PORT]")?;
    Ok((host.to_owned(), service.to_owned()))
}

impl Application {
    pub(super) fn has_flags(&self) -> bool {
        self.namespace.is_some()
            || !self.url.is_empty()
            || !self.image.is_empty()
            || !self.values.is_empty()
            || self.read_only
            || self.har.is_some()
            || self.interval.is_some()
    }

    pub(super) fn subject(&self, manifests: &[PathBuf], cluster: &Cluster) -> Subject {
        Subject {
            namespace: self.namespace.clone(),
            manifests: manifests.to_vec(),
            values: self.values.clone(),
            images: self.image.clone(),
            requests: self.url.clone(),
            read_only: self.read_only,
            allow_writes: cluster.allow_writes,
            har: self.har.clone(),
            har_hosts: self.har_host.clone(),
            interval: self.interval,
            ..Subject::default()
        }
    }
}

#[derive(Args, Debug)]
pub struct Init {
    /// Manifests, directories of them, Helm charts, kustomizations, or - for standard input, to deploy and remove again
    #[arg(value_name = "MANIFEST")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    application: Application,
    /// Also print the faults that replace the Pods of an existing application, which deletes their containers' files
    #[arg(long)]
    destructive: bool,
    #[command(flatten)]
    pub(super) cluster: Cluster,
}

impl Init {
    pub(super) fn run(&self, place: Place<'_>) -> Result<ExitCode> {
        let subject = self.application.subject(&self.files, &self.cluster);
        let (lab, subject) = (place.backend()?, place.restrict(subject)?);
        if self.cluster.dry_run {
            place.preview(&subject)?;
            println!("`chaos init` injects no fault.");
            return Ok(ExitCode::SUCCESS);
        }
        let mut search = series::Explore::new(Duration::ZERO, PathBuf::new());
        search.destructive = self.destructive;
        let text = search.describe(lab, &subject, &without_report())?;
        std::io::stdout().write_all(text.as_bytes()).map_err(Error::io("print the scenario"))?;
        Ok(ExitCode::SUCCESS)
    }
}

fn without_report() -> Options {
    Options { seed: None, report: PathBuf::new(), keep: false, timing: Timing::default(), wipes_only_own_data: false }
}
