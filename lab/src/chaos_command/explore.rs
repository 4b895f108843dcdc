//! The command line of `chaos explore`.

use std::{path::PathBuf, time::Duration};

use crate::chaos::{
    Verdict,
    derive::is_manifest,
    scenario::{Scenario, parse_duration},
    series,
};
use clap::{Args, value_parser};
use trellis_lab_core::{Error, Result};

use super::{Common, Fresh, Place, derive::Application};

#[derive(Args, Debug)]
pub struct Explore {
    /// Manifests, directories of them, Helm charts, kustomizations or - for standard input; or one scenario with checks but no faults
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    application: Application,
    /// How long to search. A schedule that has started is finished, and shrinking takes further time
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    budget: Duration,
    /// Allow the faults that can destroy data: corrupt files or fail syncs on one replica of three or more, erase a
    /// node that has no volumes, replace Pods that have no persistent volume or would share one, and delete the files in
    /// the containers of an application that the test did not deploy
    #[arg(long)]
    destructive: bool,
    /// Pass although this workload, or this CALLER:CALLEE pair, was not tested (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    accept_untested: Vec<String>,
    /// Search on after a failure, until the budget is spent
    #[arg(long)]
    keep_going: bool,
    /// Also roll out this image to the containers that run another version of it, and roll back
    #[arg(long, value_name = "IMAGE")]
    rollout_image: Option<String>,
    /// The scenario file to write for a failure [default: DIR/shrunk.toml]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Write the failing schedule as it ran
    #[arg(long)]
    no_shrink: bool,
    /// Keep the objects that the scenario's manifests created, also from one schedule to the next
    #[arg(long, conflicts_with = "fresh")]
    keep: bool,
    /// Run each schedule N times, with consecutive seeds
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=1000))]
    seeds: u32,
    #[command(flatten)]
    pub(super) fresh: Fresh,
    #[command(flatten)]
    pub(super) common: Common,
}

impl Explore {
    pub(super) fn run(&self, place: Place<'_>) -> Result<Verdict> {
        if self.budget.is_zero() {
            return Err(Error::Format { what: "--budget".to_owned(), why: "it must be above 0s".to_owned() });
        }
        let venue = self.fresh.venue(place)?;
        let output = self.output.clone().unwrap_or_else(|| self.common.report.join("shrunk.toml"));
        let mut search = series::Explore::new(self.budget, output);
        search.destructive = self.destructive;
        search.shrink = !self.no_shrink;
        search.accept_untested.clone_from(&self.accept_untested);
        search.seeds = self.seeds;
        search.keep_going = self.keep_going;
        search.rollout_image.clone_from(&self.rollout_image);
        let refuse = |what: String, why: &str| Err(Error::Format { what, why: why.to_owned() });
        match self.files.iter().find(|file| !is_manifest(file)) {
            Some(file) if self.files.len() > 1 || self.application.has_flags() => refuse(
                file.display().to_string(),
                "a scenario cannot be combined with other files, --namespace, --url, --har, --image, --values, --interval or --read-only",
            ),
            Some(_) if self.common.cluster.dry_run && !matches!(place, Place::DryRun(_)) => {
                refuse("--dry-run".to_owned(), "with a scenario, it needs --context")
            }
            Some(file) => {
                let mut scenario = Scenario::load_without_faults(file, venue.topology())?;
                let options = self.common.options(place, &mut scenario, self.keep);
                place.test(&scenario, || search.run(&venue, &scenario, &options, &mut std::io::stdout()))
            }
            None if self.files.is_empty() && self.fresh.fresh => {
                refuse("--fresh".to_owned(), "a new lab is empty; name the manifests to deploy")
            }
            None => {
                let subject = place.restrict(self.application.subject(&self.files, &self.common.cluster))?;
                if self.common.cluster.dry_run {
                    return place.preview(&subject).map(|()| Verdict::Passed);
                }
                search.run_derived(&venue, &subject, &self.common.run_options(place, self.keep), &mut std::io::stdout())
            }
        }
    }
}
