//! What a verdict does not cover.

use super::{Report, Verdict, kills::list};
use crate::{
    check::CheckKind,
    record::{FaultKind, FaultRecord, Gap, OffDiskPath, Timing},
};

/// A note names this many faults, and counts the rest.
const MAX_NAMED_FAULTS: usize = 5;
const MAX_NAMED_GAPS: usize = 3;
/// A fault that starts more seconds than this after its `at` gets a note.
const NOTABLE_DELAY: f64 = 3.0;

impl Report {
    /// Short enough for the verdict's line.
    pub(super) fn caveats(&self) -> Vec<&'static str> {
        let mut caveats = Vec::new();
        if self.data.is_empty() {
            caveats.push("application data: not checked");
        }
        if !self.faults.is_empty() && self.missed().count() == self.faults.len() {
            caveats.push("no fault touched the application");
        }
        if self.faults.iter().any(|fault| !fault.gaps.is_empty()) {
            caveats.push("a fault had gaps");
        }
        if self.faults.iter().any(|fault| fault.intercepted_calls == Some(0)) {
            caveats.push("a fault affected no system call");
        }
        if self.error.is_some() && self.verdict() == Verdict::Failed {
            caveats.push("the test ended early");
        }
        caveats
    }

    pub(super) fn notes(&self) -> Vec<String> {
        let left_out = self.input.survival.iter().flat_map(|rules| &rules.left_out);
        let mut notes: Vec<String> = left_out.map(|check| format!("Not checked: {check}")).collect();
        notes.extend(self.uncompared_pages());
        for outcome in self.outcomes() {
            notes.extend(outcome.notes.iter().map(|note| format!("{}: {note}", outcome.name)));
        }
        let mut with_gaps = self.faults.iter().enumerate().filter(|(_, fault)| !fault.gaps.is_empty());
        notes.extend(with_gaps.by_ref().take(MAX_NAMED_FAULTS).map(|(index, fault)| describe_gaps(index, fault)));
        if let more @ 1.. = with_gaps.count() {
            notes.push(format!("Further faults with gaps, which report.json lists: {more}."));
        }
        let unnoticed = self.faults.iter().zip(1..).filter(|(fault, _)| fault.intercepted_calls == Some(0));
        for (fault, number) in unnoticed.take(MAX_NAMED_FAULTS) {
            notes.push(format!(
                "Fault {number}, {}, tested nothing: no process made a call that it affects.",
                fault.label
            ));
        }
        let late = self.faults.iter().zip(1..).filter_map(|(fault, number)| {
            let at = fault.planned_start.filter(|at| fault.start - at > NOTABLE_DELAY)?;
            Some(format!("Fault {number}, {}, started at {:.1} s instead of {at:.1} s.", fault.label, fault.start))
        });
        notes.extend(late.take(MAX_NAMED_FAULTS));
        let missed: Vec<String> =
            self.missed().map(|(index, f)| format!("{} (fault {})", f.label, index + 1)).collect();
        if !missed.is_empty() && self.kills.is_empty() {
            let more = match missed.len().saturating_sub(MAX_NAMED_FAULTS) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            notes.push(format!(
                "{} of {} faults touched none of the application's Pods: {}{more}. A pod: target aims at them.",
                missed.len(),
                self.faults.len(),
                missed[..missed.len().min(MAX_NAMED_FAULTS)].join(", ")
            ));
        }
        if !self.unsynced_writes_survived.is_empty() {
            notes.push(format!(
                "Unsynced writes survived the kill of {}, because this lab keeps their data on this machine's file \
                 system. An application that never calls fsync would pass. A new lab on a machine with loop devices \
                 loses them, as a power cut does.",
                self.unsynced_writes_survived.join(", ")
            ));
        }
        if self.faults.iter().any(|fault| fault.kind == FaultKind::Kill || fault.kind == FaultKind::Wipe) {
            notes.extend(self.off_disk_paths.iter().map(OffDiskPath::note));
        }
        if self.context.is_some() && self.faults.iter().any(|fault| fault.kind == FaultKind::Kill) {
            notes.push("Whether a kill loses unsynced writes depends on the power command.".to_owned());
        }
        let mut impacts = self.faults.iter().flat_map(|fault| &fault.impacts);
        if impacts.any(|impact| impact.has_network_disks && self.workloads.contains(&impact.workload)) {
            notes.push(
                "Trellis detaches a network disk from a dead node at once. Kubernetes does so only six minutes after \
                 it has evicted the Pod, so this verdict does not predict Kubernetes' time."
                    .to_owned(),
            );
        }
        match self.timing {
            _ if self.context.is_some() => {}
            Timing::Kubernetes => {
                notes.push("The cluster reacted to lost nodes as slowly as Kubernetes does by default.".to_owned());
            }
            Timing::Trellis if self.verdict() == Verdict::Passed && self.history_file.is_none() => notes.push(
                "Trellis fails over in about 2 s. Kubernetes by default takes 50 s to notice a lost node and 300 s \
                 more to replace its Pods, so this pass does not carry over to it. --timing kubernetes reacts as \
                 slowly."
                    .to_owned(),
            ),
            Timing::Trellis => {}
        }
        notes
    }

    fn uncompared_pages(&self) -> Option<String> {
        self.input.survival.as_ref()?;
        let checks = self.input.checks.iter().enumerate();
        let pages = checks.filter(|(_, check)| check.spec.kind == CheckKind::Request && check.one_time.is_none());
        let uncompared = pages.filter(|(index, _)| !self.input.pages.compared.contains(index));
        let names = list(uncompared.map(|(_, check)| check.spec.name.clone()))?;
        Some(format!(
            "These pages were not compared with their healthy content: {names}. Name a page that shows your data, and \
             does not vary, with --url."
        ))
    }

    /// The faults that touched none of the application's Pods, with their indexes.
    fn missed(&self) -> impl Iterator<Item = (usize, &FaultRecord)> {
        // A dependency that no configuration names is still part of the application if a check needs it.
        let broke_check = |fault: &FaultRecord| fault.dependency.as_ref().is_some_and(|one| !one.checks.is_empty());
        let untouched = |fault: &FaultRecord| fault.application_pods.as_ref().is_some_and(Vec::is_empty);
        self.faults.iter().enumerate().filter(move |(_, fault)| untouched(fault) && !broke_check(fault))
    }
}

fn describe_gaps(index: usize, fault: &FaultRecord) -> String {
    let mut note = format!("Fault {}, {}, ", index + 1, fault.label);
    note += &match fault.lasted().zip(fault.end) {
        Some((lasted, end)) => format!("was fully in effect for {lasted:.1} s of {:.1} s.", end - fault.start),
        None => "had gaps.".to_owned(),
    };
    for Gap { target, from, until, reason } in fault.gaps.iter().take(MAX_NAMED_GAPS) {
        note += &format!(" Gap on {target} from {from:.1} s to {until:.1} s: {reason}.");
    }
    if let more @ 1.. = fault.gaps.len().saturating_sub(MAX_NAMED_GAPS) {
        note += &format!(" Further gaps: {more}.");
    }
    note
}
