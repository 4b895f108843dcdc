//! The result of a test, as text, HTML, JSON and JUnit XML.

mod calls;
mod claims;
mod cycle;
mod dependencies;
mod evidence;
pub mod exploration;
mod failures;
pub mod files;
mod finding;
pub mod html;
pub mod junit;
mod kills;
mod lanes;
mod notes;
mod proofs;
#[cfg(test)]
mod tests;
mod text;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
pub use trellis_lab_history::result as data;
pub use trellis_lab_model::printable;

pub(crate) use self::proofs::judge_proofs;
pub use self::{
    calls::{Coverage, Edge},
    finding::Finding,
    html::render as render_page,
    kills::write_flags,
};
use super::{
    history::{Leadership, PodRecord},
    objects::Workload,
    outages::{self, Availability, Percentiles},
    record::Entry,
    recording::Recording,
};
use crate::{
    Seconds,
    outcome::{Outcome, Status},
    record::{CommandRun, ContainerLog, Event, FaultKind, FaultRecord, OffDiskPath, Timing},
};

/// The overall result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every expectation held.
    Passed,
    /// An expectation was violated, whatever failed later.
    Failed,
    /// The test could not tell, as when it was interrupted, or a fault or a check could not run.
    Incomplete,
}

impl Verdict {
    /// The exit code of `trellis-lab chaos`.
    #[must_use]
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Passed => 0,
            Self::Failed => 1,
            Self::Incomplete => 2,
        }
    }

    pub fn word(self) -> &'static str {
        match self {
            Self::Passed => "PASSED",
            Self::Failed => "FAILED",
            Self::Incomplete => "INCOMPLETE",
        }
    }
}

/// Everything that a test found. Times are in seconds since its start.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub scenario: String,
    pub description: String,
    pub lab: String,
    /// The file that `chaos judge` read. Such a report has one data check, and nothing of a lab.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_file: Option<String>,
    /// Set if the test ran on the user's own cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    pub seed: u64,
    pub timing: Timing,
    pub duration: Seconds,
    /// Why the test ended early.
    pub error: Option<String>,
    pub figures: Figures,
    /// With `[survival]`. The JSON has them under `survival`, with their texts.
    #[serde(skip)]
    pub kills: Vec<crate::survival::Kill>,
    pub application: Vec<Outcome>,
    pub data: Vec<data::DataResult>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
    pub cluster: Vec<Outcome>,
    /// Whether the test itself did what it claims.
    pub run: Vec<Outcome>,
    /// Those of the application.
    pub workloads: BTreeSet<Workload>,
    pub faults: Vec<FaultRecord>,
    /// The killed nodes on which a kill is no real power cut.
    pub unsynced_writes_survived: Vec<String>,
    pub off_disk_paths: BTreeSet<OffDiskPath>,
    pub availability: Vec<Availability>,
    pub leaders: Vec<Leadership>,
    pub nodes: Vec<String>,
    pub node_readiness: BTreeMap<String, Vec<(Seconds, bool)>>,
    pub pods: Vec<PodRecord>,
    pub outputs: Vec<CommandRun>,
    pub events: Vec<Event>,
    /// What `trellis why` says at the end about the workloads that lack Ready Pods.
    pub diagnoses: Vec<Diagnosis>,
    pub pod_logs: Vec<ContainerLog>,
    pub recording: Recording,
    #[serde(skip)]
    pub operations: Vec<Entry>,
    /// What was judged.
    #[serde(skip)]
    pub input: crate::run::Run,
}

#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct Diagnosis {
    pub json: serde_json::Value,
    #[serde(skip)]
    pub text: String,
}

struct Group {
    /// In HTML ids and JUnit class names.
    id: &'static str,
    title: &'static str,
    outcomes: Vec<Outcome>,
    unchecked: Vec<Unchecked>,
}

/// Something that a reader might expect the verdict to cover.
struct Unchecked {
    name: &'static str,
    advice: &'static str,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Figures {
    /// The number of faults of each kind.
    pub faults: BTreeMap<FaultKind, usize>,
    pub leader_kills: usize,
    /// From a kill or wipe until the replacement Pods were Ready.
    pub replacement: Option<Percentiles>,
    /// For each kind of fault, how long the worst check failed per fault.
    pub outage: BTreeMap<FaultKind, Percentiles>,
    /// From the end of a fault, or of the last of several overlapping ones.
    pub convergence: Option<Percentiles>,
}

impl Figures {
    pub fn of(faults: &[FaultRecord], availability: &[Availability], duration: Seconds) -> Self {
        let mut figures = Self::default();
        let mut outages: BTreeMap<FaultKind, Vec<Seconds>> = BTreeMap::new();
        for (index, fault) in faults.iter().enumerate() {
            *figures.faults.entry(fault.kind).or_default() += 1;
            figures.leader_kills += usize::from(fault.kind == FaultKind::Kill && fault.hit_leader);
            outages.entry(fault.kind).or_default().extend(worst_outage(availability, index));
        }
        figures.outage = outages.into_iter().filter_map(|(kind, all)| Some((kind, Percentiles::of(all)?))).collect();
        let replacements = outages::replacement_times(faults, duration);
        figures.replacement = Percentiles::of(replacements.into_iter().map(|(.., seconds)| seconds));
        let batches = faults.chunk_by(|a, b| a.converged == b.converged);
        let time =
            |batch: &[FaultRecord]| Some(batch[0].converged? - batch.iter().filter_map(|f| f.end).reduce(f64::max)?);
        figures.convergence = Percentiles::of(batches.filter_map(time));
        figures
    }

    /// Labels and figures, for a table.
    fn rows(&self) -> Vec<(String, Percentiles)> {
        let outages =
            self.outage.iter().map(|(kind, seconds)| (format!("Requests failing, per {kind} fault"), *seconds));
        let replacement = self.replacement.map(|seconds| ("Kill to replacement Ready".to_owned(), seconds));
        let convergence = self.convergence.map(|seconds| ("Healing to convergence".to_owned(), seconds));
        outages.chain(replacement).chain(convergence).collect()
    }

    fn counts(&self) -> String {
        let count = |(kind, count): (&FaultKind, &usize)| match self.leader_kills {
            leaders @ 1.. if *kind == FaultKind::Kill => format!("{count} × kill ({leaders} of Trellis' leader)"),
            _ => format!("{count} × {kind}"),
        };
        if self.faults.is_empty() {
            "no faults".to_owned()
        } else {
            self.faults.iter().map(count).collect::<Vec<_>>().join(", ")
        }
    }
}

fn worst_outage(availability: &[Availability], fault: usize) -> Option<Seconds> {
    availability.iter().map(|check| check.outage_of(Some(fault))).reduce(f64::max)
}

impl Report {
    /// A check that could not run never lets the test pass.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let mut statuses = self.outcomes().map(|one| one.status).chain(self.kills.iter().map(|kill| kill.status));
        if self.has_proved_violation() {
            Verdict::Failed
        } else if self.error.is_none() && statuses.all(|status| status == Status::Passed) {
            Verdict::Passed
        } else {
            Verdict::Incomplete
        }
    }

    /// The results under their headings.
    fn groups(&self) -> Vec<Group> {
        let data = self.data.iter().map(|data| data.outcome.clone());
        let mut unchecked = Vec::new();
        if self.history_file.is_some() {
            return vec![Group { id: "application", title: "The history", outcomes: data.collect(), unchecked }];
        }
        if self.data.is_empty() && self.application.is_empty() {
            unchecked.push(Unchecked { name: "availability", advice: "Add a [[check]] to the scenario." });
        }
        if self.data.is_empty() {
            let advice = "Add a [[data]] check, --write and --read, or --data, to find lost writes.";
            unchecked.push(Unchecked { name: "application data", advice });
        }
        let application = data.chain(self.application.clone()).collect();
        vec![
            Group { id: "application", title: "Your application", outcomes: application, unchecked },
            Group { id: "cluster", title: "Trellis itself", outcomes: self.cluster.clone(), unchecked: Vec::new() },
            Group { id: "run", title: "The test", outcomes: self.run.clone(), unchecked: Vec::new() },
        ]
    }

    /// The run of a failed command check that is closest to its first violation.
    fn failed_run_of(&self, outcome: &Outcome) -> Option<&CommandRun> {
        let at = outcome.violations.first()?.at.unwrap_or(0.0);
        let failed = self.outputs.iter().filter(|run| run.check == outcome.name && run.error.is_some());
        failed.min_by(|a, b| (a.at - at).abs().total_cmp(&(b.at - at).abs()))
    }

    fn headline(&self) -> String {
        if self.history_file.is_some() {
            return self.description.clone();
        }
        format!("seed {}, {} in {:.0} s", self.seed, self.figures.counts(), self.duration)
    }

    pub fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.data.iter().map(|data| &data.outcome).chain(&self.application).chain(&self.cluster).chain(&self.run)
    }
}

/// Escapes text for HTML or XML, also in a double-quoted attribute.
fn escape(text: &str) -> String {
    printable(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// One run of `--seeds`.
pub struct SeedResult {
    pub seed: u64,
    pub verdict: Verdict,
    pub line: String,
    /// `None` if the run has no report.
    pub subdirectory: Option<String>,
}
