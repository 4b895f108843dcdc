#![allow(clippy::unwrap_used)]

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::{
    Counts,
    call_graph::{CallGraph, Coverage, Disturbance, Reach},
    check::{CheckSpec, Sender},
    dependencies::Graph,
    history::History,
    impact,
    objects::{Objects, fixtures},
    record::{CallEffect, Contact, DependencyRecord, Event, FaultKind, Proof},
    report::{
        Verdict,
        exploration::{Exploration, ExploredRun},
    },
    run::{CheckRecord, Run},
};

type Fault = (FaultKind, CallEffect);

const RESET: Fault = (FaultKind::Reset, CallEffect::Resets);
const LOSS: Fault = (FaultKind::Loss, CallEffect::Drops);
const STATUS: Fault = (FaultKind::Http, CallEffect::Http { delay: None, replies_only: false });
const DELAY: Fault = (FaultKind::Http, CallEffect::Http { delay: Some(Duration::from_secs(60)), replies_only: false });
const LOST_REPLY: Fault = (FaultKind::Http, CallEffect::Http { delay: None, replies_only: true });
const RESTART: Fault = (FaultKind::RollingRestart, CallEffect::Other);
const FRONT: usize = 0;
const BACK: usize = 1;

/// `front` calls `middle`, which calls `back`. The fault hits `back` from 10 s to 23 s.
struct Case {
    graph: Graph,
    report: Report,
}

fn workload(name: &str, next: &str) -> [Value; 2] {
    let mut pod = fixtures::pod(name, "n1");
    pod["metadata"]["labels"]["app"] = name.into();
    pod["metadata"]["ownerReferences"][0]["name"] = format!("{name}-abc").into();
    pod["spec"]["containers"][0]["args"] = json!([next]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "spec": {"selector": {"app": name}, "clusterIP": "None"},
        "metadata": {"name": name, "namespace": "default", "uid": format!("service-{name}")}});
    [pod, service]
}

fn named(name: &str) -> Workload {
    Workload::new("Deployment", "default", name)
}

fn case(fault @ (kind, effect): Fault) -> Case {
    let graph =
        Graph(Objects::with([workload("front", "middle"), workload("middle", "back"), workload("back", "")].concat()));
    let mut record = FaultRecord {
        kind,
        pods: vec!["default/back".to_owned()],
        start: 10.0,
        end: Some(23.0),
        converged: Some(24.0),
        effect: Proof::Proven(String::new()),
        dependency: (fault != RESTART).then(|| DependencyRecord { effect, ..DependencyRecord::default() }),
        ..FaultRecord::default()
    };
    impact::assess_fault(&graph.0, &mut record);
    let mut history = History::default();
    history.replace(graph.0.clone(), 0.0);
    let checks = ["front", "back"].map(|host| CheckRecord {
        spec: CheckSpec { sender: Sender::Outside, ..crate::outages::tests::check() },
        dependencies: graph.of_host(host),
        samples: Vec::new(),
        unrecovered: None,
        one_time: None,
        notes: Vec::new(),
    });
    let report = Report {
        input: Run { checks: checks.into(), resilience: Some(Vec::new()), ..Run::default() },
        duration: 90.0,
        faults: vec![record],
        workloads: graph.user_workloads(),
        pods: history.pods.into_values().collect(),
        availability: vec![Availability::default(); 2],
        ..Report::default()
    };
    Case { graph, report }
}

#[track_caller]
fn assert_findings(report: &Report, expected: &str) {
    let found = report.findings.iter().map(|one| format!("{} {}", one.weakness, one.workload.name));
    assert_eq!(Vec::from_iter(found).join(", "), expected);
    assert_eq!(report.verdict() == Verdict::Passed, expected.is_empty());
}

impl Case {
    fn fails(mut self, check: usize, start: Seconds, latency: Seconds) -> Self {
        let sample = Sample { check, start, latency, error: Some("failed".to_owned()), ..Sample::default() };
        self.report.availability[check].samples.extend(vec![sample; 5]);
        self
    }

    fn stays_broken(mut self, check: usize) -> Self {
        let failing = Unrecovered::Failing { sender: String::new(), at: 89.0, error: String::new() };
        self.report.availability[check].unrecovered = Some(failing);
        self.fails(check, 89.0, 0.0)
    }

    /// `middle` usually sends 10 requests in that time.
    fn calls(mut self, sent: u64, repeated: u64, wait_seconds: u64) -> Self {
        let usual = Counts { sent: 10, received: 10, ..Counts::default() };
        let during = Counts { sent, repeated, longest_wait: Duration::from_secs(wait_seconds), ..usual };
        let caller = CallerRecord::new(Some(Workload::new("Deployment", "default", "middle")), during, usual);
        self.report.faults[0].dependency.as_mut().unwrap().callers.push(caller);
        self
    }

    /// The connections of `middle`, which opens no new one.
    fn waits(self, seconds: u64, gave_up: u64) -> Self {
        self.calls(0, 0, seconds)
            .with(|case| case.report.faults[0].dependency.as_mut().unwrap().callers[0].gave_up = gave_up)
    }

    fn contact(mut self, contact: Contact) -> Self {
        self.report.faults[0].dependency.as_mut().unwrap().contacts.push((named("middle"), contact));
        self
    }

    fn liveness(mut self, error: &str) -> Self {
        let (object, message) = ("Pod default/middle".to_owned(), format!("Liveness probe failed: {error}"));
        self.report.events.push(Event {
            at: 15.0,
            warning: true,
            object,
            reason: "Unhealthy".into(),
            message,
            count: 1,
        });
        self
    }

    /// The old Pod of `back` is deleted at 12 s.
    fn replaced(mut self, ready: Seconds, gone: Seconds) -> Self {
        let old = &mut self.report.pods[0];
        let new = PodRecord { states: vec![(ready, PodState::Ready)], ..old.clone() };
        old.states.extend([(12.0, PodState::Terminating), (gone, PodState::Gone)]);
        old.grace_period = Some(30.0);
        self.report.pods.push(new);
        self
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn succeeds(mut self, check: usize, start: Seconds, latency: Seconds) -> Self {
        self.report.availability[check].samples.push(Sample { check, start, latency, ..Sample::default() });
        self
    }

    fn judged(mut self) -> Report {
        self.report.input.profiles = self.report.workloads.iter().map(|one| Profile::of(&self.graph, one)).collect();
        judge(&mut self.report);
        self.report
    }

    #[track_caller]
    fn finds(self, expected: &str) -> Vec<Finding> {
        let report = self.judged();
        assert_findings(&report, expected);
        report.findings
    }

    #[track_caller]
    fn doubts(self, why: &str) {
        let report = self.judged();
        assert_eq!((report.verdict(), report.findings.len()), (Verdict::Incomplete, 0));
        assert!(report.application[0].summary.contains(why), "{}", report.application[0].summary);
    }
}

#[test]
fn failing_quickly_is_fine_and_hanging_is_not() {
    case(DELAY).calls(20, 0, 3).fails(FRONT, 11.0, 6.0).finds("");
    case(DELAY).calls(10, 0, 13).fails(FRONT, 11.0, 2.0).finds("no-timeout middle");
    case(LOSS).fails(FRONT, 22.0, 11.0).finds("");
    case(LOSS).fails(FRONT, 11.0, 11.0).finds("no-timeout middle");
    case(DELAY).calls(10, 0, 13).with(|case| case.report.input.resilience = Some(vec![Weakness::NoTimeout])).finds("");
}

#[test]
fn retries_must_be_few_and_safe() {
    case(STATUS).calls(50, 0, 0).finds("");
    case(STATUS).calls(200, 0, 0).finds("unbounded-retries middle");
    case(STATUS).calls(50, 0, 0).fails(FRONT, 11.0, 11.0).finds("unbounded-retries middle");
    case(LOST_REPLY).calls(20, 0, 0).finds("");
    case(LOST_REPLY).calls(10, 9, 0).finds("");
    case(LOST_REPLY).calls(20, 10, 0).finds("non-idempotent-retry middle");
}

#[test]
fn the_direct_caller_is_blamed_if_it_does_not_recover() {
    case(RESET).fails(FRONT, 11.0, 0.0).finds("");
    case(RESET).stays_broken(FRONT).finds("no-reconnect middle");
    case(RESTART).stays_broken(FRONT).finds("cached-address middle");
    case(RESET).stays_broken(FRONT).stays_broken(BACK).finds("");
}

#[test]
fn a_crash_and_a_slow_probe_are_not_blamed_on_the_probe() {
    case(RESET).liveness("statuscode: 503").finds("liveness-checks-dependency middle");
    case(RESET).liveness("deadline exceeded").finds("");
    let crashed = case(RESET).with(|case| case.report.pods[2].restarts.push(16.0));
    crashed.liveness("connection refused").finds("exits-with-dependency middle");
}

#[test]
fn a_restart_may_lose_requests_only_while_no_pod_is_ready() {
    let without_probe = || case(RESTART).with(|case| case.report.faults[0].impacts[0].has_readiness_probe = false);
    without_probe().replaced(11.9, 13.0).fails(BACK, 12.0, 0.0).finds("no-readiness-probe back");
    without_probe().replaced(15.0, 13.0).fails(BACK, 14.0, 0.0).finds("");
    without_probe().replaced(15.0, 13.0).fails(BACK, 17.0, 0.0).finds("no-readiness-probe back");
    case(RESTART).replaced(11.9, 13.0).fails(BACK, 12.0, 0.0).finds("abrupt-shutdown back");
    case(RESTART).replaced(11.9, 13.0).fails(BACK, 16.0, 0.0).finds("ready-too-early back");
    let slow = || case(RESTART).replaced(11.9, 42.0);
    slow().finds("");
    slow().with(|case| case.report.pods[0].killed_container = Some("main".into())).finds("sigterm-ignored back");
}

#[test]
fn a_fix_says_when_its_rollout_would_delete_data() {
    let add_volume = |case: &mut Case| {
        let mut pod = case.graph.0.0["middle"].to_value();
        pod["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {}}]);
        case.graph.0.extend([fixtures::any(&pod)]);
    };
    let findings = case(DELAY).calls(10, 0, 13).with(add_volume).finds("no-timeout middle");
    assert!(findings[0].fix.ends_with(SAVE_DATA));
}

#[test]
fn the_overview_prefers_a_measured_cause_to_an_inferred_one() {
    let inferred = case(DELAY).calls(20, 0, 3).fails(FRONT, 11.0, 11.0).finds("no-timeout middle").remove(0);
    let workload = Workload::new("Deployment", "default", "front");
    let measured = Finding { workload, cause: String::new(), inferred_from: BTreeSet::new(), ..inferred.clone() };
    let mut overview = Exploration::default();
    overview.add_findings("run-1", &Report { findings: vec![inferred, measured], ..Report::default() });
    assert_eq!(overview.findings.len(), 1);
    assert_eq!(json!(overview.findings[0])["workload"]["name"], "front");
}

#[test]
fn a_slow_machine_gives_neither_a_cause_nor_a_pass() {
    let checked = || case(LOSS).with(|case| case.report.input.checks[FRONT].spec.sender = Sender::Nodes);
    checked().succeeds(FRONT, 10.1, 0.0).finds("");
    checked().succeeds(FRONT, 15.0, 0.0).doubts("stalled");
    checked().fails(FRONT, 15.0, 11.0).doubts("stalled");

    let hangs = |usual| case(LOSS).succeeds(FRONT, 1.0, usual).fails(FRONT, 11.0, 11.0);
    hangs(0.01).succeeds(FRONT, 8.5, 1.2).doubts("before the fault");
    hangs(1.0).succeeds(FRONT, 8.5, 1.2).finds("no-timeout middle");
    hangs(0.01).fails(FRONT, 9.99, 11.0).finds("no-timeout middle");

    case(RESET).stays_broken(FRONT).succeeds(BACK, 1.0, 0.0).succeeds(BACK, 80.0, 4.0).doubts("still slow");
    (40..50).fold(hangs(0.01), |case, start| case.succeeds(FRONT, f64::from(start), 2.0)).doubts("still slow");
    case(RESTART).replaced(11.9, 13.0).fails(BACK, 12.0, 8.0).doubts("timed out");
    let held = |case: &mut Case| {
        case.report.faults[0].planned = 13.0;
        case.report.faults[0].dependency.as_mut().unwrap().callers[0].affected = 10;
    };
    case(DELAY).calls(10, 0, 9).with(held).doubts("too late");
}

#[test]
fn a_finding_that_depends_on_timing_needs_two_runs() {
    for (runs, expected) in [
        ("pass", Verdict::Passed),
        ("busy pass", Verdict::Passed),
        ("hang pass pass", Verdict::Passed),
        ("hang hang", Verdict::Failed),
        ("hang pass busy hang", Verdict::Failed),
        ("stuck", Verdict::Failed),
        ("busy busy busy hang", Verdict::Incomplete),
        ("hang busy busy pass", Verdict::Incomplete),
    ] {
        let mut attempts = Attempts::default();
        let mut reports = runs.split(' ').map(|run| match run {
            "pass" => case(LOSS).judged(),
            "busy" => case(LOSS).fails(FRONT, 9.5, 0.0).judged(),
            "hang" => case(LOSS).fails(FRONT, 11.0, 11.0).judged(),
            _ => case(RESET).stays_broken(FRONT).judged(),
        });
        let mut last = reports.next_back().unwrap();
        assert!(reports.all(|mut report| !attempts.conclude(&mut report, &BTreeSet::new())), "{runs}");
        assert!(attempts.conclude(&mut last, &BTreeSet::new()), "{runs}");
        assert_eq!(last.verdict(), expected, "{runs}");
    }
}

#[test]
fn a_queue_of_the_tests_own_requests_is_no_finding() {
    let hangs = || case(LOSS).fails(FRONT, 11.0, 11.0);
    hangs().fails(FRONT, 10.1, 3.0).fails(FRONT, 10.5, 6.0).finds("");
    // Calls without a timeout took every worker, or only new connections have a timeout.
    hangs().fails(FRONT, 10.1, 3.0).finds("no-timeout middle");
    hangs().fails(FRONT, 15.0, 3.0).finds("no-timeout middle");
    case(LOSS).liveness("deadline exceeded").with(|case| case.report.pods[2].restarts.push(16.0)).finds("");
}

#[test]
fn a_stopped_worker_and_a_rare_probe_need_no_failed_check() {
    case(RESET).contact(Contact::Stopped).finds("no-reconnect middle");
    let mut probed = case(RESET);
    probed.report.faults[0].dependency.as_mut().unwrap().failed_liveness.push((named("front"), String::new()));
    probed.finds("liveness-checks-dependency front");
}

#[test]
fn replies_show_whether_a_caller_met_a_port_fault() {
    let counts =
        |[sent, accepted, resets, answers]: [u64; 4]| Counts { sent, accepted, resets, answers, ..Counts::default() };
    let (silent, calling, subscribed) = ([0; 4], [9, 9, 0, 9], [0, 0, 0, 9]);
    for (blocking, usual, during, expected) in [
        (CallEffect::Resets, calling, [9, 1, 8, 1], Some(Contact::Met)),
        (CallEffect::Resets, calling, calling, Some(Contact::Bypassed)),
        (CallEffect::Resets, subscribed, [0, 0, 1, 6], Some(Contact::Met)),
        (CallEffect::Drops, subscribed, subscribed, Some(Contact::Bypassed)),
        (CallEffect::Drops, subscribed, silent, Some(Contact::Met)),
        (CallEffect::Drops, calling, silent, Some(Contact::Missed)),
        (CallEffect::Drops, silent, silent, None),
    ] {
        assert_eq!(Contact::with_port_fault(blocking, counts(during), counts(usual)), expected, "{during:?}");
    }
}

#[test]
fn an_edge_passes_only_if_its_own_traffic_met_a_failure_and_a_hang() {
    use {Contact::*, Coverage::*};
    let graph = case(RESET).graph;
    for (contacts, entries, accepted, expected) in [
        (&[Met, Met][..], &["front"][..], "", &[Passed][..]),
        (&[Met, Met], &[], "", &[Passed, NotTested]),
        (&[Met, Missed], &["front"], "", &[NotTested]),
        (&[Bypassed, Met], &["front"], "", &[NotTested]),
        (&[Stopped], &["front"], "back", &[Failed]),
        (&[], &["front"], "front:back", &[NotTested]),
        (&[], &["front"], "middle:back", &[Accepted]),
    ] {
        let mut calls = CallGraph::default();
        calls.add_caller(&graph, graph.0.pod("middle").unwrap(), &[]);
        for (contact, disturbance) in contacts.iter().zip([Disturbance::Failure, Disturbance::Hang]) {
            calls.record(&named("back"), Some(disturbance), &case(LOSS).waits(3, 4).contact(*contact).judged());
        }
        let calls = calls.judge(
            &graph.user_workloads(),
            &entries.iter().map(|name| (named(name), Reach::Entry)).collect(),
            &[accepted.into()],
        );
        assert_eq!(Vec::from_iter(calls.iter().map(|edge| edge.status)), expected, "{contacts:?}");
        let runs = vec![ExploredRun::of(String::new(), String::new(), &Report::default())];
        let verdict = Exploration { calls, runs, ..Exploration::default() }.verdict();
        assert_eq!(verdict == Verdict::Incomplete, expected.contains(&NotTested));
    }
}

#[test]
fn each_replaced_pod_extends_a_rollout() {
    let Case { graph, report, .. } = case(RESTART);
    let mut history = History::default();
    history.replace(graph.0.clone(), 0.0);
    assert_eq!(history.next_step_due(&named("back"), &report.faults[0]), 10.0);
    history.remove(&graph.0.0["back"], 70.0);
    assert_eq!(history.next_step_due(&named("back"), &report.faults[0]), 70.0);
}

#[test]
fn a_waiting_connection_shows_a_missing_timeout_without_a_check() {
    case(LOSS).waits(13, 0).finds("no-timeout middle");
    case(LOSS).waits(5, 2).finds("");
    case(RESET).waits(13, 0).finds("");
    let fails_in_time = || case(LOSS).waits(13, 0).fails(FRONT, 11.0, 3.0);
    fails_in_time().finds("no-timeout middle");
    fails_in_time().with(|case| case.report.input.checks[FRONT].dependencies = case.graph.of_host("middle")).finds("");
}

/// The callees that are not tested, after `middle` has met a reset and `hang`.
fn untested(hang: Option<Case>, entries: &[(&str, Reach)]) -> String {
    let mut calls = CallGraph::default();
    let runs = hang.map(|hang| [(Disturbance::Failure, case(RESET)), (Disturbance::Hang, hang)]);
    for (disturbance, case) in runs.into_iter().flatten() {
        calls.record(&named("back"), Some(disturbance), &case.contact(Contact::Met).judged());
    }
    let workloads = entries.iter().map(|(name, _)| named(name)).collect();
    let edges = calls.judge(&workloads, &entries.iter().map(|(name, reach)| (named(name), *reach)).collect(), &[]);
    Vec::from_iter(edges.into_iter().filter(|edge| edge.status == Coverage::NotTested).map(|edge| edge.callee.name))
        .join(" ")
}

#[test]
fn a_subscriber_that_never_gives_up_is_not_tested() {
    let entries = [("back", Reach::Port)];
    assert_eq!(untested(Some(case(LOSS)), &entries), "back");
    assert_eq!(untested(Some(case(LOSS).waits(3, 1)), &entries), "");
}

#[test]
fn an_outer_timeout_does_not_pass_a_multiplexing_client() {
    let (entries, outer) = ([("back", Reach::Port)], || case(LOSS).waits(1, 0).fails(FRONT, 11.0, 3.0));
    assert_eq!(untested(Some(outer()), &entries), "back");
    let direct = outer().with(|case| case.report.input.checks[FRONT].dependencies = case.graph.of_host("middle"));
    assert_eq!(untested(Some(direct), &entries), "");
}

#[test]
fn one_tested_caller_does_not_pass_a_front_end_that_made_no_call() {
    use Reach::*;
    for (reach, expected) in [(Port, "front"), (Page, "front"), (Route, "front"), (Entry, "")] {
        let entries = [("front", reach), ("middle", Route), ("back", Port)];
        assert_eq!(untested(Some(case(LOSS).waits(3, 1)), &entries), expected, "{reach:?}");
    }
}

#[test]
fn a_home_page_does_not_make_a_back_end_tested() {
    use Reach::*;
    let sound = || Some(case(LOSS).waits(3, 1));
    assert_eq!(untested(None, &[("front", Page)]), "");
    assert_eq!(untested(None, &[("front", Page), ("back", Page)]), "back front");
    assert_eq!(untested(None, &[("front", Entry), ("back", Page)]), "back");
    assert_eq!(untested(sound(), &[("middle", Page), ("back", Page)]), "");
    assert_eq!(untested(sound(), &[("front", Entry), ("middle", Page), ("back", Port)]), "middle");
}

#[test]
fn a_check_at_its_limit_of_requests_has_not_stalled() {
    let case = case(LOSS).with(|case| case.report.input.checks[FRONT].spec.sender = Sender::Nodes);
    case.fails(FRONT, 10.1, 6.0).fails(FRONT, 16.2, 6.0).finds("");
}

#[test]
fn saved_runs_get_their_verdicts() {
    for (text, expected) in [
        (include_str!("saved_runs/workers.json"), "no-timeout bad"),
        (include_str!("saved_runs/backlog.json"), ""),
        (include_str!("saved_runs/still-loading.json"), "ready-too-early stock"),
        (include_str!("saved_runs/one-replica-broken.json"), "no-reconnect orders"),
        (include_str!("saved_runs/two-weaknesses.json"), "cached-address web, abrupt-shutdown tiles"),
    ] {
        assert_findings(&serde_json::from_str::<Run>(text).unwrap().judge(Vec::new()), expected);
    }
}

#[test]
fn an_inferred_finding_fails_its_edge_only_if_it_remains() {
    let (mut calls, report) =
        (CallGraph::default(), case(LOSS).contact(Contact::Met).fails(FRONT, 11.0, 11.0).judged());
    let status = |calls: &CallGraph| calls.judge(&[].into(), &[].into(), &[])[0].status;
    calls.record(&named("back"), Some(Disturbance::Hang), &report);
    assert_ne!(status(&calls), Coverage::Failed);
    calls.confirm(&report.findings[0].cause);
    assert_eq!(status(&calls), Coverage::Failed);
}
