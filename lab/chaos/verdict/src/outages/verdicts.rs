//! Applications with and without bugs, and the verdict that each must get.
#![allow(clippy::unwrap_used)]

use super::{
    tests::{check, kill, nodes, samples},
    *,
};
use crate::{
    history::Readiness,
    outcome::Status::{self, Failed, NotRun, Passed},
};

const ALL: &str = "n1 n2 n3 n4 n5";

/// Five nodes send requests for 100 s. The fault lasts from 10 s to 20 s, and an outage may last 2 s.
struct Case {
    check: CheckSpec,
    fault: FaultRecord,
    samples: Vec<Sample>,
    unrecovered: Option<Unrecovered>,
}

fn case(kind: FaultKind, nodes: &str) -> Case {
    let impaired = nodes.split_whitespace().map(str::to_owned).collect();
    let fault =
        FaultRecord { kind, label: kind.to_string(), impaired, only_degrades: kind == FaultKind::Delay, ..kill() };
    Case { check: check(), fault, samples: samples(|_| false), unrecovered: None }
}

fn is_from(sample: &Sample, nodes: &str, during: &Range<Seconds>) -> bool {
    nodes.contains(&format!("n{}", sample.node.unwrap() + 1)) && during.contains(&sample.start)
}

impl Case {
    fn fails(mut self, nodes: &str, during: Range<Seconds>) -> Self {
        for sample in self.samples.iter_mut().filter(|sample| is_from(sample, nodes, &during)) {
            sample.error = Some("failed".to_owned());
        }
        self
    }

    fn with_wrong_answers(mut self) -> Self {
        self.samples.iter_mut().for_each(|sample| sample.wrong_answer = sample.error.is_some());
        self
    }

    fn silent(mut self, nodes: &str, during: Range<Seconds>) -> Self {
        self.samples.retain(|sample| !is_from(sample, nodes, &during));
        self
    }

    fn every(mut self, nth: u16) -> Self {
        self.check.interval *= nth.into();
        self.samples = self.samples.into_iter().step_by(nth.into()).collect();
        self
    }

    fn invariant(mut self) -> Self {
        self.check.invariant = true;
        self
    }

    fn max_outage(mut self, seconds: u64) -> Self {
        self.check.max_outage = Duration::from_secs(seconds);
        self
    }

    fn ends(self, unrecovered: Unrecovered) -> Self {
        Self { unrecovered: Some(unrecovered), ..self }
    }

    #[track_caller]
    fn is(self, status: Status, text: &str) {
        let (nodes, faults) = (nodes(), [self.fault]);
        let senders = Senders::new(&faults, &Readiness::new(), &nodes, 100.0, 1);
        let mut measured = Availability::of(&self.check, self.samples, &senders, &faults);
        measured.unrecovered = self.unrecovered;
        let outcome = measured.judge(&self.check, &Dependencies::default(), &faults, &nodes);
        assert!(outcome.status == status && format!("{outcome:?}").contains(text), "{outcome:#?}");
    }
}

#[test]
fn requests_behind_a_bad_link_count() {
    case(FaultKind::Delay, ALL).is(Passed, "100 of 100 succeeded before, 100 of 100 during, 800 of 800 after");
    case(FaultKind::Delay, ALL).fails(ALL, 10.0..20.0).is(Failed, "failed for 10.0 s");
    case(FaultKind::Delay, "n2").fails("n2", 10.0..20.0).is(Failed, "slowed requests down");
}

#[test]
fn a_cut_off_node_is_excused_only_while_another_counts() {
    let minority = || case(FaultKind::Partition, "n1").fails("n1", 10.0..21.0);
    minority().is(Passed, "20 excused because their node was cut off from the cluster; 20 of them failed");
    minority().is(Passed, "was rejoining the cluster; 2 of them failed");
    case(FaultKind::Loss, ALL).fails(ALL, 10.0..20.0).is(Failed, "failed for 10.0 s");
}

#[test]
fn a_blackout_is_an_outage_until_requests_succeed_again() {
    let blackout = || case(FaultKind::Kill, ALL).silent(ALL, 10.0..20.0).fails(ALL, 20.0..21.5);
    blackout().is(Failed, "failed for 11.5 s");
    blackout().max_outage(12).is(Passed, "100 could not be sent");
    blackout().invariant().is(Passed, "no result from during 1 of 1 faults");
}

#[test]
fn a_wrong_answer_to_a_cut_off_node_breaks_an_invariant() {
    let minority = || case(FaultKind::Partition, "n1").fails("n1", 12.0..13.0).invariant();
    minority().is(Passed, "excused");
    minority().with_wrong_answers().is(Failed, "The invariant failed after partition");
}

#[test]
fn a_long_interval_hides_no_outage() {
    case(FaultKind::Crash, "").every(6).fails("n2", 10.0..20.0).is(Failed, "failed for 6.6 s");
    case(FaultKind::Crash, "").every(6).fails("n2", 10.0..13.0).is(Passed, "longest outage 0.6 s");
    case(FaultKind::Crash, "").every(211).is(NotRun, "no request was recorded during crash");
}

#[test]
fn a_dead_client_is_no_pass() {
    case(FaultKind::Kill, "n1").silent("n1", 10.0..21.0).is(Passed, "80 of 80 during");
    case(FaultKind::Kill, "n1").silent("n1", 10.0..100.0).is(NotRun, "the client on n1 reported no request");
    case(FaultKind::Kill, "n1").silent("n3", 5.0..60.0).is(NotRun, "on n3 reported no request from 4.7 s to 60.2 s");
    case(FaultKind::Kill, "n1").silent("n3", 5.0..60.0).fails(ALL, 10.0..20.0).is(Failed, "Requests failed");
}

#[test]
fn other_nodes_cover_for_one_that_waits_for_its_helper() {
    let rebooted = |nodes, until| {
        let mut case = case(FaultKind::Kill, nodes).silent(nodes, 10.0..until).max_outage(100);
        case.fault.erases_helpers = true;
        case
    };
    rebooted("n1", 80.0).is(Passed, "80 of 80 during");
    rebooted("n1", 100.0).is(NotRun, "on n1 reported no request");
    rebooted("n1", 25.0).silent("n1", 30.0..90.0).is(NotRun, "on n1 reported no request");
    rebooted(ALL, 80.0).is(NotRun, "reported no request");
}

#[test]
fn an_outage_without_an_end_is_no_pass() {
    let open = || case(FaultKind::Kill, "n1").fails(ALL, 99.0..100.0);
    let failing = Unrecovered::Failing { sender: "n2".to_owned(), at: 99.6, error: "failed".to_owned() };
    open().ends(failing).is(Failed, "did not recover");
    open().ends(Unrecovered::NotAwaited).is(NotRun, "not seen to work after healing");
}
