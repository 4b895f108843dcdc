//! The command line of `chaos kill-nodes`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, value_parser};

use super::{Common, Fresh, Place, derive::Application, run_once};
use crate::{
    Error, Result,
    chaos::{
        Verdict,
        derive::is_manifest,
        remote,
        scenario::{self, Scenario, Survival, data_table, parse_duration},
    },
};

#[derive(Args, Debug)]
#[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls, reason = "the comments are help text")]
#[command(group(ArgGroup::new("application").args(["files", "namespace"]).multiple(true)))]
#[command(group(ArgGroup::new("requests").args(["files", "namespace", "url"]).multiple(true)))]
#[command(group(ArgGroup::new("subject").args(["files", "namespace", "url", "data"]).multiple(true).required(true)))]
pub struct KillNodes {
    /// Manifests, or directories of them, to deploy and remove again
    #[arg(value_name = "MANIFEST")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    application: Application,
    /// A database to check for lost writes: postgres://SERVICE.NAMESPACE/DB, or mysql, mongodb, redis, etcd, nats, rabbitmq (repeatable)
    // Not parsed by clap, which would repeat a URL with a password in its error.
    #[arg(long, value_name = "URL")]
    data: Vec<String>,
    /// Pass although this workload, such as deployment/db, is down for as long as its node is (repeatable)
    #[arg(long, value_name = "WORKLOAD", value_delimiter = ',', requires = "requests")]
    accept: Vec<String>,
    /// Number of kills; each node is killed once before any repeats [default: the number of nodes]
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_000))]
    rounds: Option<u32>,
    /// How long a node stays off [default: 10s; with manifests or --namespace, until the outcome is known]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    down: Option<Duration>,
    /// How long requests may fail after one kill [default: 5s; with manifests or --namespace, a single replica may
    /// take longer to start on another node]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    max_outage: Option<Duration>,
    /// A request that takes longer has failed [default: 1s; 3s with manifests or --namespace; more for a slow page]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// How long the application may take to start, to fail over, and to recover after each kill [default: 90s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    converge_within: Option<Duration>,
    #[command(flatten)]
    pub(super) common: Common,
}

impl KillNodes {
    pub(super) fn run(&self, place: Place<'_>) -> Result<Verdict> {
        if let Some(file) = self.files.iter().find(|file| file.exists() && !is_manifest(file)) {
            let why = "expected a .yaml, .yml or .json file, or a directory; `chaos run` takes a scenario".to_owned();
            return Err(Error::Format { what: file.display().to_string(), why });
        }
        let subject = place.restrict(self.application.subject(&self.files, &self.common.cluster))?;
        let is_derived = subject.namespace.is_some() || !self.files.is_empty();
        let mut test = scenario::KillNodes {
            requests: subject.requests.clone(),
            data: self.data.iter().map(|url| data_table(url)).collect::<Result<_>>()?,
            rounds: self.rounds,
            down: self.down,
            max_outage: self.max_outage,
            interval: subject.interval,
            timeout: self.timeout,
            converge_within: self.converge_within,
            ..scenario::KillNodes::default()
        };
        let lab = place.backend()?;
        if let Place::DryRun(context) = place {
            test.deployment = subject.deployment(lab.topology())?.document;
            let scenario = test.scenario(lab.topology())?;
            remote::dry_run(context, &scenario, Some(&subject).filter(|_| is_derived), &mut std::io::stdout())?;
            return Ok(Verdict::Passed);
        }
        if self.common.cluster.dry_run {
            return place.preview(&subject).map(|()| Verdict::Passed);
        }
        let run = |test: scenario::KillNodes| {
            // The application is deployed already. The report still names its files, for a replay.
            let mut scenario = Scenario { manifests: Vec::new(), images: Vec::new(), ..test.scenario(lab.topology())? };
            let options = self.common.options(place, &mut scenario, false);
            Ok(run_once(&Fresh::default().venue(place)?, &scenario, &options)?.verdict())
        };
        if !is_derived && subject.requests.is_empty() {
            return run(test);
        }
        test.survival.insert(Survival::default()).accept.clone_from(&self.accept);
        subject.with_checks(lab, &self.common.run_options(place, false), test, run)
    }
}
