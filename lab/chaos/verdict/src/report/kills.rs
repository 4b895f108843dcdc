//! The answer of a test with `[survival]`: a headline, and one line for each kill.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{
    Report, Verdict, escape,
    html::{cells, table},
};
use crate::{
    impact::Impact,
    objects::Workload,
    outcome::{Outcome, Status, Violation},
    survival::{Anchor, Cause, FailedCheck, Fate, Kill, KillOutcome, Rules},
};

/// A headline names this many nodes or workloads of one kind, and counts the rest.
const MAX_NAMED: usize = 5;
/// The report's page explains this many kills before it lists all.
const MAX_OPENING_KILLS: usize = 3;
const NETWORK_DISKS: &str =
    "To test with network disks, save its data, run `trellis-lab storage network`, and create the claim again.";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Answer<'a> {
    /// It follows the verdict's word.
    pub headline: String,
    pub kills: Vec<Line<'a>>,
    /// The workloads whose failover no kill has tested.
    untested: BTreeSet<&'a Workload>,
    /// After a pass without a data check, how to add one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_step: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Line<'a> {
    #[serde(flatten)]
    kill: &'a Kill,
    summary: String,
    /// The causes and their remedies.
    why: String,
    /// What the checks saw, and the flags that change the result.
    detail: String,
    /// The same texts, as the report's page opens with them.
    #[serde(skip)]
    sections: [(&'static str, String); 3],
}

struct Writer<'a> {
    report: &'a Report,
    rules: &'a Rules,
}

impl Report {
    pub(super) fn answer(&self) -> Option<Answer<'_>> {
        let writer = Writer { report: self, rules: self.input.survival.as_ref()? };
        let untested = self.untested();
        let kills = self.kills.iter().map(|kill| writer.line(kill)).collect();
        Some(Answer { headline: writer.headline(&untested), kills, untested, next_step: writer.next_step() })
    }
}

impl Answer<'_> {
    pub fn lines(&self, verdict: Verdict) -> Vec<String> {
        let node_width = self.kills.iter().map(|line| line.kill.node.len()).max().unwrap_or(0);
        let summary_width = self.kills.iter().map(|line| line.summary.len()).max().unwrap_or(0);
        let mut lines = vec![format!("{}: {}", verdict.word(), self.headline)];
        for Line { kill, summary, why, detail, .. } in &self.kills {
            let (first, second) = if why.is_empty() { (detail, why) } else { (why, detail) };
            let line = format!("  {:node_width$}  {summary:summary_width$}   {first}", kill.node);
            lines.push(line.trim_end().to_owned());
            if !second.is_empty() {
                lines.push(format!("  {:node_width$}    {second}", ""));
            }
        }
        lines.extend(self.next_step.clone());
        lines
    }

    pub fn html(&self) -> String {
        let row = |line @ Line { kill, summary, .. }: &Line<'_>| {
            let is_plain = kill.outcome <= KillOutcome::FailedOver && kill.unobserved.is_empty();
            let class = match kill.status {
                Status::Passed if is_plain => "Passed",
                Status::Failed => "Failed",
                Status::Passed | Status::NotRun => "NotRun",
            };
            format!("{}<td class=\"{class}\">{summary}</td>{}", cells(&[&kill.node]), cells(&[&line.explanation()]))
        };
        let next_step = self.next_step.as_deref().map(|text| format!("<p>{}</p>", escape(text)));
        let with_status = |status| self.kills.iter().filter(move |line| line.kill.status == status);
        let worst = with_status(Status::Failed).chain(with_status(Status::NotRun)).take(MAX_OPENING_KILLS);
        let opening: String = worst.map(Line::html).collect();
        let all = table("kills", &["Node", "Outcome", "Why"], self.kills.iter().map(row));
        opening + &all + &next_step.unwrap_or_default()
    }

    pub fn outcomes(&self) -> Vec<Outcome> {
        let outcome = |line @ Line { kill, summary, .. }: &Line<'_>| {
            let detail = line.explanation();
            let name = format!("kill {} of {}", kill.fault + 1, kill.node);
            let text = if detail.is_empty() { summary.clone() } else { format!("{summary}: {detail}") };
            let violation = Violation { fault: Some(kill.fault), ..Violation::new(text.clone()) };
            match kill.status {
                Status::Passed => Outcome::new(&name, text, Vec::new()),
                Status::Failed => Outcome::new(&name, text, vec![violation]),
                Status::NotRun => Outcome::not_run(&name, text),
            }
        };
        self.kills.iter().map(outcome).collect()
    }
}

impl Line<'_> {
    fn html(&self) -> String {
        let sections = self.sections.iter().filter(|(_, text)| !text.is_empty());
        let paragraphs: String =
            sections.map(|(title, text)| format!("<p><b>{title}:</b> {}</p>", escape(text))).collect();
        format!("<div class=\"violation\"><b>{}: {}</b>{paragraphs}</div>\n", escape(&self.kill.node), self.summary)
    }

    fn explanation(&self) -> String {
        format!("{} {}", self.why, self.detail).trim().to_owned()
    }
}

fn summary(kill: &Kill) -> String {
    match kill.outcome {
        KillOutcome::FailedOver if kill.outage_while_off == 0.0 => "disturbed by the return".to_owned(),
        KillOutcome::FailedOver => format!("failed over in {:.1} s", kill.outage_while_off.max(0.1)),
        other => other.words().to_owned(),
    }
}

/// The flags that check for lost writes: for the `site` if there is one, or else with the client of `workload`.
pub fn write_flags(site: Option<&str>, workload: Option<&Workload>) -> String {
    let is_plain = |text: &&str| text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':'));
    if let Some(site) = site.filter(is_plain) {
        return format!(
            "--allow-writes --write 'wget -qO- --post-data \"FIELD=$VALUE\" http://{site}/SAVE' \
             --read 'wget -qO- http://{site}/LIST'"
        );
    }
    let name = workload.map_or("WORKLOAD".to_owned(), |one| format!("{}/{}", one.kind.to_lowercase(), one.name));
    format!("--allow-writes --image-of {name} --write 'CLIENT SAVE $VALUE' --read 'CLIENT LIST'")
}

fn join(sentences: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(sentences.into_iter().filter(|sentence| !sentence.is_empty())).join(" ")
}

/// Every check that failed.
fn failures(kill: &Kill) -> String {
    let describe = |FailedCheck { name, outage }: &FailedCheck| {
        if *outage < 0.05 { format!("{name} for a moment") } else { format!("{name} for {outage:.1} s") }
    };
    let failures = Vec::from_iter(kill.failures.iter().map(describe));
    if failures.is_empty() { String::new() } else { format!("Failed: {}.", failures.join(", ")) }
}

pub(super) fn health_only(names: String) -> String {
    format!("only the health endpoint or port of {names} was checked")
}

pub(super) fn list(names: impl IntoIterator<Item = String>) -> Option<String> {
    let mut names = Vec::from_iter(BTreeSet::from_iter(names));
    if names.len() > MAX_NAMED {
        let more = names.split_off(MAX_NAMED).len();
        names.push(format!("{more} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

impl Writer<'_> {
    /// Empty if all workloads are in one Namespace.
    fn prefix(&self, workload: &Workload) -> String {
        let is_only = self.report.workloads.iter().all(|other| other.namespace == workload.namespace);
        if is_only { String::new() } else { format!("{}/", workload.namespace) }
    }

    fn name(&self, workload: &Workload) -> String {
        format!("{} {}{}", workload.kind, self.prefix(workload), workload.name)
    }

    fn names<'w>(&self, workloads: impl IntoIterator<Item = &'w Workload>) -> Option<String> {
        list(workloads.into_iter().map(|workload| self.name(workload)))
    }

    fn pages<'i>(&self, checks: impl IntoIterator<Item = &'i usize>) -> Option<String> {
        list(checks.into_iter().map(|index| self.report.input.checks[*index].spec.name.clone()))
    }

    fn nodes(&self, is_wanted: impl Fn(&Kill) -> bool) -> BTreeSet<String> {
        let kills = self.report.kills.iter().filter(|kill| is_wanted(kill));
        kills.flat_map(|kill| self.report.faults[kill.fault].nodes.clone()).collect()
    }

    fn line<'k>(&self, kill: &'k Kill) -> Line<'k> {
        let reason = |cause: &Cause| format!("{}: {}.", self.name(&cause.workload), cause.reason);
        let remedy = |cause: &Cause| if kill.status == Status::Failed { cause.remedy.clone() } else { String::new() };
        let why = join(kill.causes.iter().flat_map(|cause| [reason(cause), remedy(cause)]));
        let seen = self.seen(kill);
        let mut advice = vec![self.advice(kill), self.page_advice(kill)];
        if self.could_use_network_disks(kill) {
            advice.push(NETWORK_DISKS.to_owned());
        }
        let advice = join(advice);
        let detail = join([seen.clone(), advice.clone()]);
        let sections = [
            ("Cause", join(kill.causes.iter().map(reason))),
            ("Advice", join(kill.causes.iter().map(remedy).chain([advice]))),
            ("Seen", seen),
        ];
        Line { kill, summary: summary(kill), why, detail, sections }
    }

    fn seen(&self, kill: &Kill) -> String {
        let mut sentences = Vec::new();
        if kill.outcome > KillOutcome::DataGone || kill.status == Status::Failed {
            sentences.push(kill.evidence.clone());
        }
        sentences.push(failures(kill));
        let unobserved = self.names(kill.unobserved.iter().map(|cause| &cause.workload));
        sentences.extend(unobserved.map(|names| format!("No check noticed that {names} had no Ready Pod.")));
        join(sentences)
    }

    fn page_advice(&self, kill: &Kill) -> String {
        let unaccepted = kill.changed_pages.difference(&self.rules.accepted_pages);
        let names = unaccepted.map(|index| &self.report.input.checks[*index].spec.name);
        let words = names.filter_map(|name| shlex::try_quote(name).ok());
        let flags = join(words.map(|word| format!("--accept {word}")));
        if flags.is_empty() || kill.status != Status::Failed {
            return String::new();
        }
        format!("To allow this change, pass {flags}.")
    }

    /// Whether a local volume has failed the kill, in a lab.
    fn could_use_network_disks(&self, kill: &Kill) -> bool {
        let is_held = |impact: &Impact| {
            matches!(impact.fate, Some(Fate::Stuck(Anchor::Volume(_))))
                && matches!(impact.workload.kind.as_str(), "Deployment" | "StatefulSet")
                && kill.causes.iter().any(|cause| cause.workload == impact.workload)
        };
        let is_down = kill.outcome == KillOutcome::DownUntilReturned && kill.status == Status::Failed;
        is_down && self.report.context.is_none() && self.report.faults[kill.fault].impacts.iter().any(is_held)
    }

    fn advice(&self, kill: &Kill) -> String {
        let unaccepted =
            kill.causes.iter().map(|cause| &cause.workload).filter(|one| !self.rules.accepted.contains(one));
        let flag = |one: &Workload| format!("--accept {}{}/{}", self.prefix(one), one.kind.to_lowercase(), one.name);
        let flags = Vec::from_iter(BTreeSet::from_iter(unaccepted.map(flag)));
        match kill.outcome {
            KillOutcome::PartlyAffected | KillOutcome::FailedOver | KillOutcome::TooShort | KillOutcome::NoQuorum
                if kill.accepted =>
            {
                "This outage is accepted.".to_owned()
            }
            KillOutcome::ChangedAfterwards if kill.accepted => "This change is accepted.".to_owned(),
            KillOutcome::DataGone if kill.accepted => "This loss is accepted.".to_owned(),
            KillOutcome::DataUnchecked => "Add --data, or --write and --read.".to_owned(),
            KillOutcome::DataGone
                if kill.status == Status::Failed && !self.report.faults[kill.fault].erased.is_empty() =>
            {
                String::new()
            }
            KillOutcome::DataGone if kill.status == Status::Failed => {
                format!("To allow this loss, pass {}.", flags.join(" "))
            }
            KillOutcome::NotAffected if kill.workloads.is_empty() => "It ran no Pod of the application.".to_owned(),
            KillOutcome::FailedOver if kill.outage_after_return >= 0.05 => {
                format!("Requests failed for {:.1} s after the node had returned.", kill.outage_after_return)
            }
            KillOutcome::NoQuorum => format!(
                "The control plane has no quorum without {}, so it moves no Pod. That is no fault of the \
                 application; test with three control-plane nodes.",
                kill.node
            ),
            KillOutcome::ChangedAfterwards
                if kill.fault + 1 == self.report.kills.len() && self.report.kills.len() < self.report.nodes.len() =>
            {
                "The test ended with this kill.".to_owned()
            }
            KillOutcome::TooShort if self.report.error.is_none() => {
                "Keep the node off for longer, with --down or --converge-within.".to_owned()
            }
            KillOutcome::DownUntilReturned if kill.accepted && kill.outage == 0.0 => {
                "This outage is accepted.".to_owned()
            }
            KillOutcome::DownUntilReturned if kill.accepted => {
                format!("This outage of {:.1} s is accepted.", kill.outage)
            }
            KillOutcome::DownUntilReturned if !flags.is_empty() => {
                format!("To allow this outage, pass {}.", flags.join(" "))
            }
            _ if kill.status == Status::Failed && kill.causes.is_empty() => {
                "No workload of the application explains it; see the report's requests and logs.".to_owned()
            }
            _ => String::new(),
        }
    }

    fn has_passed_without_writes(&self) -> bool {
        self.report.data.is_empty() && self.report.verdict() == Verdict::Passed
    }

    fn next_step(&self) -> Option<String> {
        if !self.has_passed_without_writes() {
            return None;
        }
        let checks = &self.report.input.checks;
        let site = checks.iter().find_map(|check| check.spec.site.as_deref());
        let workload = checks.iter().find_map(|check| check.dependencies.direct.first());
        Some(format!(
            "To check that you can still save, and that nothing is lost, add: {}",
            write_flags(site, workload)
        ))
    }

    fn headline(&self, untested: &BTreeSet<&Workload>) -> String {
        let (report, application) = (self.report, &self.rules.application);
        let total = report.nodes.len();
        let failed = self.nodes(|kill| kill.status == Status::Failed);
        let doubtful = self.nodes(|kill| kill.outcome > KillOutcome::FailedOver);
        let killed = self.nodes(|_| true);
        let other = report.outcomes().find(|outcome| outcome.status == Status::Failed);
        let start = match (report.verdict(), other) {
            _ if !failed.is_empty() && failed.is_disjoint(&doubtful) => {
                format!("{application} fails over too slowly after the loss of {} of {total} nodes", failed.len())
            }
            _ if !failed.is_empty() => {
                format!("{application} does not survive the loss of {} of {total} nodes", (&failed & &doubtful).len())
            }
            (Verdict::Passed, _) => {
                let doubtful = &doubtful | &self.nodes(|kill| !kill.unobserved.is_empty());
                match killed.difference(&doubtful).count() {
                    0 => format!("{application} stayed within this test's limits"),
                    count => format!("{application} survives the loss of {count} of {total} nodes"),
                }
            }
            (Verdict::Failed, Some(other)) => format!("the check {:?} failed in the test of {application}", other.name),
            _ => format!("cannot tell whether {application} survives the loss of a node"),
        };
        let clauses = [start].into_iter().chain(self.qualifications(untested));
        clauses.collect::<Vec<_>>().join("; ")
    }

    fn qualifications(&self, untested: &BTreeSet<&Workload>) -> Vec<String> {
        let kills = &self.report.kills;
        let passed_as = |outcome| list(self.nodes(|kill| kill.outcome == outcome && kill.status == Status::Passed));
        let failovers = kills.iter().filter(|kill| kill.outcome == KillOutcome::FailedOver);
        let slowest = failovers.map(|kill| kill.outage).reduce(f64::max);
        let slowest = slowest.filter(|_| self.report.verdict() == Verdict::Passed);
        let killed = self.nodes(|_| true);
        let spared = self.report.nodes.iter().filter(|node| !killed.contains(*node)).cloned();
        let members = self.nodes(|kill| self.report.faults[kill.fault].lost_quorum);
        let unobserved = kills.iter().flat_map(|kill| &kill.unobserved).map(|cause| &cause.workload);
        let partly = kills.iter().filter(|kill| kill.outcome == KillOutcome::PartlyAffected);
        let partly = partly.flat_map(|kill| &kill.failures).map(|failure| failure.name.clone());
        let wiped = kills.iter().flat_map(|kill| &kill.wiped);
        let clauses = [
            self.names(wiped).map(|names| format!("the data of {names} is gone")),
            passed_as(KillOutcome::DownUntilReturned).map(|nodes| format!("it is DOWN without {nodes}")),
            self.pages(kills.iter().flat_map(|kill| &kill.changed_pages)).map(|names| format!("changed: {names}")),
            slowest.map(|seconds| format!("requests fail for up to {seconds:.1} s")),
            list(partly).map(|names| format!("failed for a while: {names}")),
            passed_as(KillOutcome::TooShort).map(|nodes| format!("too short to tell: {nodes}")),
            list(members).map(|nodes| format!("no Pod can fail over without {nodes}, which the control plane needs")),
            list(spared).map(|nodes| format!("not killed: {nodes}")),
            self.names(untested.iter().copied()).map(|names| format!("untested: {names}")),
            self.names(unobserved).map(|names| format!("down, but not checked: {names}")),
            self.names(&self.rules.health_only).map(health_only),
            self.pages(&self.report.input.pages.varying)
                .map(|names| format!("not compared, because it varies: {names}")),
            self.has_passed_without_writes().then(|| "no write was checked".to_owned()),
        ];
        clauses.into_iter().flatten().collect()
    }
}
