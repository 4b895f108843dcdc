//! The command line of `chaos replay` and `chaos shrink`.

use std::{io::Write, path::PathBuf, process::ExitCode};

use crate::chaos::{
    Targeting, Verdict, remote,
    series::{self, EarlierRun, Venue},
};
use clap::{Args, value_parser};
use trellis_lab_core::Result;

use super::{Cluster, Fresh, Place, run_once};

/// The run to repeat, and the lab to repeat it in.
#[derive(Args, Debug)]
pub(crate) struct Source {
    /// The directory of a report, or its report.json. The commands of its scenario run on this machine
    #[arg(value_name = "REPORT")]
    earlier: PathBuf,
    /// Directory with the scenario's manifests, images and scripts [default: where they were]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    #[command(flatten)]
    pub(super) fresh: Fresh,
    #[command(flatten)]
    pub(super) cluster: Cluster,
}

#[derive(Args, Debug)]
pub struct Replay {
    #[command(flatten)]
    pub(super) source: Source,
    /// Hit the nodes that now have the same Pods or roles, instead of the same nodes
    #[arg(long)]
    by_role: bool,
    /// Keep the objects that the scenario's manifests created
    #[arg(long, conflicts_with = "fresh")]
    keep: bool,
    /// Directory for the new report [default: REPORT/replay]
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct Shrink {
    #[command(flatten)]
    pub(super) source: Source,
    /// The scenario file to write [default: REPORT/shrunk.toml]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The failed check to preserve [default: the first in the report]
    #[arg(long, value_name = "NAME")]
    check: Option<String>,
    /// End the search after this many runs
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..=1000))]
    max_runs: u32,
    /// Run a set of faults up to N times before concluding that it passes; for failures that are rare
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    attempts: u32,
    /// Run the result N more times, to measure how often it fails
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Directory for the report of each run [default: REPORT/shrink]
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
}

impl Source {
    /// A fresh lab has as many nodes as the earlier run's, unless a flag says otherwise.
    fn open<'a>(&self, place: Place<'a>) -> Result<(EarlierRun, Venue<'a>)> {
        let mut earlier = EarlierRun::load(&self.earlier)?;
        if let Some(directory) = &self.directory {
            earlier.relocate(directory)?;
        }
        earlier.timing = place.timing(earlier.timing);
        let mut fresh = self.fresh.clone();
        if fresh.topology.is_none() {
            let (control_planes, workers) = earlier.lab_size();
            fresh.control_planes.get_or_insert(control_planes);
            fresh.workers.get_or_insert(workers);
        }
        Ok((earlier, fresh.venue(place)?))
    }
}

impl Replay {
    pub(super) fn run(&self, place: Place<'_>) -> Result<Verdict> {
        let (earlier, venue) = self.source.open(place)?;
        let targeting = if self.by_role { Targeting::ByRole } else { Targeting::ByNode };
        let scenario = earlier.scenario(venue.topology(), targeting)?;
        if let Place::DryRun(context) = place {
            return remote::dry_run(context, &scenario, None, &mut std::io::stdout()).map(|()| Verdict::Passed);
        }
        let mut options = earlier.options(self.report.clone().unwrap_or_else(|| earlier.directory().join("replay")))?;
        options.keep = self.keep;
        let verdict = run_once(&venue, &scenario, &options)?.verdict();
        if earlier.verdict() == Verdict::Failed && verdict == Verdict::Passed {
            let advice = if self.by_role { "" } else { " If its Pods were on other nodes this time, add --by-role." };
            let _ = writeln!(std::io::stdout(), "The earlier run failed, and this one did not.{advice}");
        }
        Ok(verdict)
    }
}

impl Shrink {
    pub(super) fn run(&self, place: Place<'_>) -> Result<ExitCode> {
        let (earlier, venue) = self.source.open(place)?;
        if let Place::DryRun(context) = place {
            let scenario = earlier.scenario(venue.topology(), Targeting::ByRole)?;
            return remote::dry_run(context, &scenario, None, &mut std::io::stdout()).map(|()| ExitCode::SUCCESS);
        }
        let search = series::Shrink {
            check: self.check.clone(),
            max_runs: self.max_runs,
            attempts: self.attempts,
            confirmations: self.runs,
            output: self.output.clone().unwrap_or_else(|| earlier.directory().join("shrunk.toml")),
            reports: self.report.clone().unwrap_or_else(|| earlier.directory().join("shrink")),
        };
        let shrunk = search.run(&venue, &earlier)?;
        let _ = write!(std::io::stdout(), "{}", shrunk.summary);
        Ok(if shrunk.reproduced { ExitCode::SUCCESS } else { ExitCode::from(Verdict::Incomplete.exit_code()) })
    }
}
