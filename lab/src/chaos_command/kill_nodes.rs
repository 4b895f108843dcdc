//! The command line of `chaos kill-nodes`.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, builder::NonEmptyStringValueParser, value_parser};

use super::{Common, Fresh, Place, derive::Application, run_once};
use crate::chaos::{
    Options, Verdict,
    derive::{CommandImage, Subject, WriteCommands, is_manifest},
    remote,
    scenario::{self, HookTime, Survival, data_table, parse_duration},
    series::Venue,
};
use trellis_lab_core::{Error, Result, backend::ChaosTarget};

#[derive(Args, Debug)]
#[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls, reason = "the comments are help text")]
#[command(group(ArgGroup::new("application").args(["files", "namespace"]).multiple(true)))]
#[command(group(ArgGroup::new("requests").args(["files", "namespace", "url"]).multiple(true)))]
#[command(group(ArgGroup::new("subject").args(["files", "namespace", "url", "data"]).multiple(true).required(true)))]
#[command(group(ArgGroup::new("commands").args(["write", "before", "after_return"]).multiple(true)))]
pub struct KillNodes {
    /// Manifests, directories of them, Helm charts, kustomizations, or - for standard input, to deploy and remove again
    #[arg(value_name = "MANIFEST")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    application: Application,
    /// A database to check for lost writes: postgres://SERVICE.NAMESPACE/DB, or mysql, mongodb, redis, etcd, nats, rabbitmq (repeatable)
    // Not parsed by clap, which would repeat a URL with a password in its error.
    #[arg(long, value_name = "URL")]
    data: Vec<String>,
    /// A shell command that saves $VALUE through the application. If it fails, the application is down; if it exits with
    /// 0, the value must stay
    #[arg(long, value_name = "COMMAND", requires_all = ["read", "requests"], conflicts_with = "read_only")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    write: Option<String>,
    /// A shell command that prints all saved values, in any text such as JSON or HTML. If it contains $VALUE, it looks up
    /// and prints that one value
    #[arg(long, value_name = "COMMAND", requires = "write", value_parser = NonEmptyStringValueParser::new())]
    read: Option<String>,
    /// A shell command that sets the application up, such as an installer. It runs before the Pods have to be Ready
    #[arg(long, value_name = "COMMAND", requires = "requests", value_parser = NonEmptyStringValueParser::new())]
    before: Option<String>,
    /// A shell command to run each time that a node is back, such as an unseal
    #[arg(long, value_name = "COMMAND", requires = "requests", value_parser = NonEmptyStringValueParser::new())]
    after_return: Option<String>,
    /// Run the commands with this image [default: an image with sh and wget]
    #[arg(long, value_name = "IMAGE", requires = "commands", conflicts_with = "image_of")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    run_image: Option<String>,
    /// Run the commands with the image and the variables of this workload
    #[arg(long, value_name = "WORKLOAD", requires = "commands")]
    image_of: Option<String>,
    /// Pass although this workload, such as deployment/db, is down for as long as its node is, or has no volume for its data,
    /// or although the page of this --url changes (repeatable)
    #[arg(long, value_name = "WORKLOAD|URL")]
    accept: Vec<String>,
    /// Bring each node back with an empty disk, as a replaced machine
    #[arg(long)]
    wipe: bool,
    /// Let --wipe also erase volumes, host data and backups that the test did not create
    #[arg(long, requires = "wipe")]
    destructive: bool,
    /// Number of kills; each node is killed once before any repeats [default: the number of nodes]
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_000))]
    rounds: Option<u32>,
    /// How long a node stays off [default: until the outcome is known]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    down: Option<Duration>,
    /// How long requests and writes may fail after one kill [default: 5s; with manifests or --namespace, a single replica may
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
    pub(super) fresh: Fresh,
    #[command(flatten)]
    pub(super) common: Common,
}

impl KillNodes {
    pub(super) fn run(&self, place: Place<'_>) -> Result<Verdict> {
        if let Some(file) = self.files.iter().find(|file| file.exists() && !is_manifest(file)) {
            let why =
                "expected a .yaml, .yml or .json file, a chart or a directory; `chaos run` takes a scenario".to_owned();
            return Err(Error::Format { what: file.display().to_string(), why });
        }
        if self.fresh.fresh && self.files.is_empty() {
            return Err(Error::format("--fresh", "a new lab is empty; name the manifests to deploy"));
        }
        if !self.common.cluster.dry_run {
            crate::chaos::prepare_report(&self.common.report)?;
        }
        let mut subject = place.restrict(self.application.subject(&self.files, &self.common.cluster))?;
        subject.can_write = true;
        if let (Some(write), Some(read)) = (self.write.clone(), self.read.clone()) {
            subject.writes = Some(WriteCommands { write, read });
        }
        subject.hooks.extend(self.before.clone().map(|command| (HookTime::Before, command)));
        subject.hooks.extend(self.after_return.clone().map(|command| (HookTime::AfterReturn, command)));
        subject.command_image = match (&self.run_image, &self.image_of) {
            (Some(image), _) => CommandImage::Named(image.clone()),
            (None, Some(workload)) => CommandImage::Of(workload.clone()),
            (None, None) => CommandImage::Default,
        };
        subject.check_commands(self.common.cluster.helper_image.is_some())?;
        let is_derived = subject.namespace.is_some() || !self.files.is_empty();
        let mut test = scenario::KillNodes {
            requests: subject.requests.clone(),
            data: self.data.iter().map(|url| data_table(url)).collect::<Result<_>>()?,
            disk: if self.wipe { scenario::Disk::Wiped } else { scenario::Disk::Kept },
            rounds: self.rounds,
            down: self.down,
            max_outage: self.max_outage,
            interval: subject.interval,
            timeout: self.timeout,
            converge_within: self.converge_within,
            ..scenario::KillNodes::default()
        };
        let venue = self.fresh.venue(place)?;
        if let Place::DryRun(context) = place {
            test.deployment = subject.deployment(venue.topology())?.document;
            let scenario = test.scenario(venue.topology())?;
            remote::dry_run(context, &scenario, Some(&subject).filter(|_| is_derived), &mut std::io::stdout())?;
            return Ok(Verdict::Passed);
        }
        if self.common.cluster.dry_run {
            if let Venue::Existing(lab) = &venue
                && self.protects_data()
            {
                crate::chaos::admission::wipe::refuse_to_wipe_visible_data(*lab)?;
            }
            return place.preview(&subject).map(|()| Verdict::Passed);
        }
        venue.with_lab(&self.common.run_options(place, false), |lab, options| self.test(lab, options, &subject, test))
    }

    /// Commas separate workloads, but can be part of a URL.
    fn accepted(&self) -> Vec<String> {
        let mut accepted = Vec::new();
        for value in &self.accept {
            if value.contains("://") {
                accepted.push(value.clone());
            } else {
                accepted.extend(value.split(',').map(str::to_owned));
            }
        }
        accepted
    }

    fn protects_data(&self) -> bool {
        self.wipe && !self.destructive
    }

    fn test(
        &self,
        lab: &dyn ChaosTarget,
        options: &Options,
        subject: &Subject,
        mut test: scenario::KillNodes,
    ) -> Result<Verdict> {
        if self.protects_data() {
            crate::chaos::admission::wipe::refuse_to_wipe_data(lab)?;
        }
        let run = |test: scenario::KillNodes| {
            // The application is deployed already. The report still names its files, for a replay.
            let mut scenario = test.scenario(lab.topology())?.already_deployed();
            if self.common.no_cluster_checks {
                scenario.disable_cluster_checks();
            }
            let options = Options { keep: false, wipes_only_own_data: self.protects_data(), ..options.clone() };
            Ok(run_once(&Venue::Existing(lab), &scenario, &options)?.verdict())
        };
        let survival = test.survival.insert(Survival::default());
        survival.accept = self.accepted();
        if subject.namespace.is_none() && subject.manifests.is_empty() && subject.requests.is_empty() {
            survival.application = test.data.iter().find_map(|table| Some(table.get("service")?.as_str()?.to_owned()));
            survival.wait = self.down.is_none();
            return run(test);
        }
        subject.with_checks(lab, options, test, run)
    }
}
