//! Turns a [`Run`] into its [`Report`].

use crate::{
    outages::{self, Availability, senders::Senders},
    outcome::Outcome,
    record::ContainerLog,
    report::{Figures, Report, data::DataResult, judge_proofs},
    resilience,
    run::{CheckRecord, Run},
    survival,
};

impl Run {
    /// Data checks have saved histories and checkers of their own.
    pub fn judge(self, data: Vec<DataResult>) -> Report {
        let (faults, duration) = (&self.faults, self.duration);
        let mut availability = Vec::new();
        for CheckRecord { spec, samples, unrecovered, .. } in self.checks.iter().filter(|one| one.one_time.is_none()) {
            let senders = Senders::new(faults, &self.node_readiness, &self.nodes, duration, spec.timeout_scale);
            let mut measured = Availability::of(spec, samples.clone(), &senders, faults);
            measured.unrecovered.clone_from(unrecovered);
            availability.push(measured);
        }
        let kills = survival::judge(&self, &mut availability, &data);
        let (mut measured, mut application) = (availability.iter(), Vec::new());
        for CheckRecord { spec, dependencies, one_time, notes, .. } in &self.checks {
            let repeated = || Some(measured.next()?.judge(spec, dependencies, faults, &self.nodes));
            let Some(mut outcome) = one_time.clone().or_else(repeated) else { continue };
            outcome.notes.extend_from_slice(notes);
            application.push(outcome);
        }
        application.extend(self.judge_replacements());
        application.extend(self.judge_unready());
        let logs = self.pod_logs.iter().cloned().map(|(log, lines)| ContainerLog { lines, ..log });
        let mut report = Report {
            duration,
            error: self.error.clone(),
            figures: Figures::of(faults, &availability, duration),
            kills,
            application,
            data,
            cluster: self.cluster.clone(),
            workloads: self.workloads.clone(),
            run: vec![judge_proofs(faults)],
            faults: faults.clone(),
            availability,
            nodes: self.nodes.clone(),
            node_readiness: self.node_readiness.clone(),
            pods: self.pods.clone(),
            events: self.events.clone(),
            pod_logs: logs.collect(),
            input: self,
            ..Report::default()
        };
        report.run.extend(report.judge_untested());
        report.run.extend(report.judge_skipped_members());
        report.link_dependencies();
        resilience::judge(&mut report);
        report
    }

    fn judge_replacements(&self) -> Option<Outcome> {
        let outcome = outages::judge_replacements(&self.faults, self.duration, self.replacement_p99?);
        // A percentile of only some of the faults proves nothing.
        Some(if self.error.is_some() { Outcome::not_run(&outcome.name, "the test ended early") } else { outcome })
    }

    fn judge_unready(&self) -> Option<Outcome> {
        if self.unready.is_empty() {
            return None;
        }
        let summary = "not Ready again after the node had returned".to_owned();
        let violations = self.unready.iter().map(|unready| unready.violation.clone());
        Some(Outcome::new("Workloads recovered", summary, violations.collect()))
    }
}
