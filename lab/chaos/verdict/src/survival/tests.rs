//! Applications that survive a kill and ones that do not, and the line that each must get.
#![allow(clippy::unwrap_used)]

use std::{ops::Range, time::Duration};

use serde_json::{Value, json};

use trellis_lab_history::result::Anomaly;
use trellis_lab_history::{
    guarantee::Model,
    history::{Completion, History, Kind, Operation},
};

use super::*;
use crate::{
    dependencies::Dependencies,
    history::{Crash, PodRecord},
    impact,
    objects::{
        Objects, PodState,
        fixtures::{node, pod, typed},
    },
    outages::{
        recovery::Unrecovered,
        tests::{check, kill, nodes, samples},
    },
    outcome::{Outcome, Violation},
    preset::PresetKind,
    record::{ContainerLog, ErasedData, Event, FaultKind, Proof, Sample, Storage},
    report::{Report, Verdict, files, html, junit},
    run::{Moment, PageChange, Unready},
};

pub(super) fn named(name: &str) -> Workload {
    Workload::new("Deployment", "default", name)
}

fn pod_of(workload: &str, name: &str, node: &str) -> Value {
    let mut pod = pod(name, node);
    pod["metadata"]["ownerReferences"][0]["name"] = json!(format!("{workload}-abc"));
    pod
}

pub(super) fn volume() -> Fate {
    Fate::Stuck(Anchor::Volume("data".to_owned()))
}

pub(super) fn impact_on(workload: &str, fate: Fate) -> Impact {
    let survivor = (fate == Fate::Reduced || fate == Fate::Unnoticed).then(|| pod_of(workload, "b", "n2"));
    let pods = Objects::with([pod_of(workload, "a", "n1")].into_iter().chain(survivor));
    let mut impact = impact::assess(&pods, &["n1".to_owned()]).remove(0);
    impact.replaced_after = (fate == Fate::Replaced).then_some(1.0);
    impact.fate = Some(fate);
    impact
}

/// The data check called `preset` is one.
pub(super) fn requests(data_check: &str, record: CheckRecord) -> DataRequests {
    DataRequests { data_check: data_check.to_owned(), record, is_preset: data_check == "preset" }
}

pub(super) fn data_result(name: &str, losses: Vec<Seconds>) -> DataResult {
    let violations = Vec::from_iter(losses.first().map(|_| Violation::at(0.0, "Writes are lost.".to_owned())));
    DataResult {
        anomalies: losses.iter().map(|_| Anomaly::Lost).collect(),
        outcome: Outcome::new(name, String::new(), violations),
        losses,
        ..History::new(Model::Set).judge(name)
    }
}

/// n1 is off from 10 s to 20 s. The check of `web`, which uses `db`, may fail for 2 s.
struct Case(Run, Vec<DataResult>);

fn case() -> Case {
    let proven = || Proof::Proven(String::new());
    let fault =
        FaultRecord { undo_started: Some(20.0), converged: Some(25.0), effect: proven(), undone: proven(), ..kill() };
    let dependencies = Dependencies { direct: [named("web")].into(), indirect: [named("db")].into() };
    let (spec, samples) = (check(), samples(|_| false));
    let check = CheckRecord { spec, dependencies, samples, unrecovered: None, one_time: None, notes: Vec::new() };
    let rules = Rules { application: "blog".to_owned(), patience: 90.0, reaction: 5.0, ..Rules::default() };
    let (checks, faults, survival) = (vec![check], vec![fault], Some(rules));
    Case(Run { duration: 100.0, checks, faults, nodes: nodes(), survival, ..Run::default() }, Vec::new())
}

impl Case {
    fn hits(mut self, workload: &str, fate: Fate) -> Self {
        self.0.faults[0].impacts.push(impact_on(workload, fate));
        self.0.workloads.insert(named(workload));
        self
    }

    fn answers(mut self, during: Range<Seconds>, status: u16) -> Self {
        for sample in self.0.checks[0].samples.iter_mut().filter(|sample| during.contains(&sample.start)) {
            (sample.error, sample.wrong_status) = (Some(format!("HTTP status {status}")), Some(status));
        }
        self
    }

    fn fails(self, during: Range<Seconds>) -> Self {
        self.answers(during, 500)
    }

    fn with(mut self, change: impl FnOnce(&mut Run)) -> Self {
        change(&mut self.0);
        self
    }

    fn rules(self, change: impl FnOnce(&mut Rules)) -> Self {
        self.with(|run| change(run.survival.as_mut().unwrap()))
    }

    fn accepts(self, workload: &str) -> Self {
        self.rules(|rules| rules.accepted.extend([named(workload)]))
    }

    fn limit(self, seconds: u64) -> Self {
        let case = self.with(|run| run.checks[0].spec.max_outage = Duration::from_secs(seconds));
        case.rules(|rules| rules.fixed_limit = true).rules(|rules| rules.has_stated_limit = true)
    }

    /// Adds a data check of `web`, whose writes fail `during` that time.
    fn writes(mut self, name: &str, during: Range<Seconds>, losses: &[Seconds]) -> Self {
        let samples = samples(|index| during.contains(&(index as f64 / 10.0)));
        let mut record = CheckRecord { samples, ..self.0.checks[0].clone() };
        record.spec.name = format!("writes to {name}");
        self.0.data_requests.push(requests(name, record));
        self.1.push(data_result(name, losses.to_vec()));
        self
    }

    /// The headline and the kill's line must have the texts.
    #[track_caller]
    fn is(self, verdict: Verdict, texts: &[&str]) -> Report {
        let report = self.0.judge(self.1);
        let summary = report.summary();
        let answer = Vec::from_iter(summary.trim_start().lines().take(3)).join("\n");
        assert_eq!(report.verdict(), verdict, "{summary}");
        assert!(answer.starts_with(verdict.word()) && texts.iter().all(|text| answer.contains(text)), "{summary}");
        report
    }
}

#[test]
fn a_failover_passes_within_the_limit() {
    case().is(Verdict::Passed, &["n1  not affected", "ran no Pod", "not killed: n2, n3"]);
    let replicated = || case().hits("web", Fate::Reduced);
    replicated().fails(10.0..11.5).is(Verdict::Passed, &["failed over in 1.4 s", "requests fail for up to 1.4 s"]);
    replicated()
        .fails(10.0..15.0)
        .is(Verdict::Failed, &["fails over too slowly", "failed over in 4.9 s", "The limit is 2 s", "Deployment web"]);
    replicated()
        .fails(30.1..30.5)
        .is(Verdict::Passed, &["disturbed by the return", "failed for 0.4 s after the node had returned"]);
}

#[test]
fn a_wipe_passes_only_with_evidence_that_the_erased_data_is_back() {
    let wiped = |fate| {
        case().hits("web", fate).with(|run| {
            run.faults[0].kind = FaultKind::Wipe;
            run.faults[0].erased = vec![ErasedData { workload: named("web"), name: "volume data".to_owned() }];
        })
    };
    let only_copy = || wiped(volume()).fails(10.0..24.0).accepts("web");
    let report = only_copy().is(Verdict::Failed, &["data is gone", "its volume data was only on n1"]);
    assert!(!report.summary().contains("--accept"));
    only_copy().writes("notes", 10.0..24.0, &[25.0]).is(Verdict::Failed, &["lost 1 acknowledged value", "only on n1"]);
    only_copy().writes("notes", 10.0..24.0, &[]).is(Verdict::Passed, &["DOWN without n1"]);

    let replica = || wiped(Fate::Reduced);
    replica().is(Verdict::Incomplete, &["data not checked", "no data check shows whether it was refilled"]);
    replica().writes("notes", 0.0..0.0, &[25.0]).is(Verdict::Failed, &["lost 1 acknowledged value"]);
    let refilled = || replica().writes("notes", 0.0..0.0, &[]);
    refilled().is(Verdict::Passed, &["not affected"]);
    let report = refilled().rules(|rules| rules.skipped_members = vec!["n2".to_owned()]).is(Verdict::Incomplete, &[]);
    assert!(report.summary().contains("skipped n2, which the quorum needs"));
}

#[test]
fn a_single_replica_may_start_slowly_but_excuses_no_other_workload() {
    let slow = |workload| case().hits("db", Fate::Reduced).hits(workload, Fate::Replaced).fails(10.0..17.0);
    slow("web").is(Verdict::Passed, &["failed over in 6.9 s"]);
    slow("web").limit(5).is(Verdict::Failed, &["failed over in 6.9 s", "The limit is 5 s"]);
    slow("unrelated").is(Verdict::Failed, &["Deployment db: 1 of its 2 Pods ran on n1"]);
}

#[test]
fn an_outage_until_the_return_needs_every_cause_accepted() {
    let down = || case().hits("db", volume()).hits("web", Fate::Starting).fails(10.0..24.0);
    let line = "n1  down until the node returned   Deployment db: its volume data is on n1.";
    let texts = ["blog does not survive the loss of 1 of 5 nodes", line, "replication", "--accept deployment/db"];
    down().is(Verdict::Failed, &texts);
    down().accepts("web").is(Verdict::Failed, &[line]);
    down().accepts("db").is(Verdict::Passed, &[line, "DOWN without n1", "13.9 s is accepted"]);
    down().accepts("db").limit(5).is(Verdict::Passed, &["DOWN without n1"]);
    down().limit(600).is(Verdict::Failed, &[line, "--accept deployment/db"]);
    let both = case().hits("db", volume()).hits("web", volume()).fails(10.0..24.0);
    both.accepts("db").is(Verdict::Failed, &["pass --accept deployment/web."]);
    let crashing = case().hits("cache", volume()).hits("web", Fate::Failing("exit 1".to_owned())).fails(10.0..24.0);
    crashing.accepts("cache").is(Verdict::Failed, &["Deployment web: its replacement did not start"]);
}

#[test]
fn a_page_that_fails_late_is_blamed_on_its_database_too() {
    let late = || case().hits("db", volume()).fails(20.5..28.0);
    late().is(Verdict::Failed, &["down until the node returned", "its volume data is on n1"]);
    late().accepts("db").is(Verdict::Passed, &["DOWN without n1"]);
}

#[test]
fn a_short_outage_that_only_the_return_ends_fails_too() {
    let brief = case().with(|run| run.faults[0].undo_started = Some(11.0)).hits("db", volume()).fails(10.0..11.5);
    let report = brief.is(Verdict::Failed, &["down until the node returned"]);
    // `shrink` must recognize it in a run with other kills.
    let failure = report.failures().remove(0);
    assert_eq!((failure.check.as_str(), failure.kind.as_str()), ("Survival", "down until the node returned"));
    assert!(report.has_result(&failure.check));
}

#[test]
fn a_back_end_fails_a_kill_only_if_it_stays_down_or_exceeds_a_stated_limit() {
    let with_port = |fate, until| {
        let case = case().hits("db", fate).fails(10.0..until);
        case.with(|run| {
            let page = CheckRecord { samples: samples(|_| false), ..run.checks[0].clone() };
            run.checks[0].spec.name = "tcp://db:5432".to_owned();
            run.checks[0].spec.kind = CheckKind::Connection;
            run.checks[0].dependencies = Dependencies { direct: [named("db")].into(), ..Dependencies::default() };
            run.checks.push(page);
        })
    };
    with_port(Fate::Reduced, 16.0).is(Verdict::Passed, &["n1  partly affected", "tcp://db:5432 for 5.9 s"]);
    with_port(Fate::Reduced, 16.0).is(Verdict::Passed, &["failed for a while: tcp://db:5432"]);
    with_port(Fate::Reduced, 16.0).limit(5).is(Verdict::Failed, &["partly affected", "The limit is 5 s"]);
    with_port(volume(), 24.0).is(Verdict::Failed, &["down until the node returned", "The pages worked meanwhile"]);
}

#[test]
fn the_name_of_a_check_does_not_change_its_role() {
    let slow = case().hits("web", Fate::Reduced).fails(10.0..16.0).with(|run| {
        run.checks.push(CheckRecord { samples: samples(|_| false), ..run.checks[0].clone() });
        run.checks[0].spec.name = "tcp: the shop's front page".to_owned();
    });
    slow.is(Verdict::Failed, &["fails over too slowly"]);
}

#[test]
fn a_kill_can_be_too_short_to_tell() {
    let down = |fate| case().hits("web", fate).fails(10.0..24.0);
    down(Fate::Starting).is(Verdict::Incomplete, &["too short to tell", "still starting", "--down"]);
    down(Fate::Starting).accepts("web").is(Verdict::Incomplete, &[]);
    down(Fate::Starting).limit(5).is(Verdict::Failed, &["too short to tell", "The limit is 5 s"]);
    down(Fate::Starting).limit(600).is(Verdict::Incomplete, &["too short to tell"]);
    down(Fate::Awaited).is(Verdict::Failed, &["down until the node returned", "it was not replaced"]);
    down(Fate::Awaited).rules(|rules| rules.reaction = 355.0).is(Verdict::Incomplete, &["too short to tell"]);
    // Requests that still go to the lost Pod can miss it for a while.
    case().hits("web", Fate::Unnoticed).fails(10.0..11.0).is(Verdict::Incomplete, &["had not noticed"]);
}

#[test]
fn the_only_member_leaves_the_verdict_open_and_hides_no_volume() {
    let down = |fate| case().with(|run| run.faults[0].lost_quorum = true).hits("web", fate).fails(10.0..24.0);
    let texts = ["no Pod can fail over without n1", "untested: Deployment web", "no fault of the application"];
    down(Fate::Unnoticed).is(Verdict::Incomplete, &texts);
    down(Fate::Unnoticed).limit(5).is(Verdict::Incomplete, &texts);
    down(Fate::Unnoticed).accepts("web").is(Verdict::Passed, &["is accepted"]);
    let without_quorum = || case().with(|run| run.faults[0].lost_quorum = true);
    without_quorum().hits("worker", Fate::Unnoticed).is(Verdict::Incomplete, &["cannot fail over"]);
    without_quorum().is(Verdict::Passed, &["not affected"]);
    down(volume()).is(Verdict::Failed, &["its volume data is on n1"]);
}

#[test]
fn a_site_must_come_back_the_same_also_after_an_accepted_outage() {
    let error = "HTTP status 302, a redirect to /install".to_owned();
    let failing = Unrecovered::Failing { sender: "n2".to_owned(), at: 99.0, error };
    let changed = |fate| {
        let case = case().hits("db", fate).answers(12.0..100.0, 302);
        case.with(|run| run.checks[0].unrecovered = Some(failing.clone()))
    };
    let texts = ["n1  changed afterwards", "redirect to /install", "Deployment db: it has no persistent volume"];
    changed(Fate::Replaced).is(Verdict::Failed, &texts);
    changed(volume()).accepts("db").limit(600).is(Verdict::Failed, &["changed afterwards"]);
}

#[test]
fn a_workload_that_no_check_needs_must_fail_over_too() {
    let worker = |fate| case().hits("worker", fate);
    let texts = ["down until the node returned", "its volume data is on n1", "No check noticed that Deployment worker"];
    let report = worker(volume()).is(Verdict::Failed, &texts);
    assert!(report.summary().contains("--accept deployment/worker"));
    worker(volume()).accepts("worker").is(Verdict::Passed, &texts);
    worker(Fate::Awaited).is(Verdict::Failed, &["it was not replaced"]);
    worker(Fate::Starting).is(Verdict::Incomplete, &["still starting"]);
    worker(Fate::Replaced).is(Verdict::Passed, &["not affected"]);
    let beside_database = worker(Fate::Failing("exit 1".to_owned())).hits("db", volume()).fails(10.0..24.0);
    beside_database.accepts("db").is(Verdict::Failed, &["--accept deployment/worker"]);
}

#[test]
fn a_workload_that_lost_no_pod_leaves_the_verdict_open() {
    let spared = || case().with(|run| run.workloads.extend([named("db")]));
    spared().is(Verdict::Incomplete, &["cannot tell", "untested: Deployment db"]);
    spared().accepts("db").is(Verdict::Passed, &["untested: Deployment db"]);
    spared().accepts("db").writes("notes", 0.0..0.0, &[]).is(Verdict::Incomplete, &["untested: Deployment db"]);
}

#[test]
fn a_pass_names_what_it_does_not_cover() {
    case().rules(|rules| rules.health_only.extend([named("web")])).is(Verdict::Passed, &["health endpoint or port of"]);
}

#[test]
fn the_page_opens_with_the_node_the_cause_and_the_advice() {
    let page = html::render(&case().hits("db", volume()).fails(10.0..24.0).is(Verdict::Failed, &[]));
    let opening = page.lines().skip_while(|line| !line.starts_with("<h1>")).nth(1).unwrap();
    let expected = "<b>n1: down until the node returned</b><p><b>Cause:</b> Deployment db: its volume data is on n1.</p>\
                    <p><b>Advice:</b> Set up its own replication";
    assert!(opening.contains(expected), "{opening}");
}

#[test]
fn a_waived_outage_still_needs_evidence() {
    let silent = |run: &mut Run| run.checks[0].samples.retain(|one| one.node != Some(2) || one.start < 30.0);
    case().hits("web", Fate::Replaced).fails(10.0..17.0).with(silent).is(Verdict::Incomplete, &["cannot tell"]);
}

#[test]
fn every_format_has_the_lines() {
    let down = case().hits("db", volume()).fails(10.0..24.0).rules(|rules| rules.application = "<b>".to_owned());
    let report = down.accepts("db").is(Verdict::Passed, &[]);
    let json: Value = serde_json::from_str(&files::json(&report)).unwrap();
    let kill = &json["survival"]["kills"][0];
    assert_eq!((&kill["outcome"], &kill["accepted"]), (&json!("down-until-returned"), &json!(true)));
    assert_eq!(kill["causes"][0]["workload"]["name"], "db");
    assert!(junit::render(&report).contains("name=\"kill 1 of n1\"><system-out>down until the node returned"));
    let page = html::render(&report);
    let heading = page.lines().find(|line| line.starts_with("<h1>")).unwrap();
    assert!(heading.contains("PASSED</span> &lt;b&gt; stayed") && heading.contains("DOWN without n1"), "{heading}");
}

#[test]
fn a_node_stays_off_only_while_the_outcome_is_open() {
    for (fate, failing, status, is_decided) in [
        (Fate::Reduced, 10.0..12.0, 500, true),
        (Fate::Unnoticed, 10.0..12.0, 500, false),
        (Fate::Reduced, 10.0..48.0, 500, false),
        (Fate::Replaced, 10.0..50.0, 500, false),
        (Fate::Replaced, 10.0..50.0, 302, true),
        (Fate::Starting, 10.0..50.0, 404, false),
        (volume(), 10.0..50.0, 500, true),
    ] {
        let Case(Run { checks, faults, .. }, _) = case().hits("db", fate.clone()).answers(failing, status);
        let samples = checks[0].samples.iter().filter(|one: &&Sample| one.node != Some(0));
        let seen = Seen::of(&checks[0].spec, samples, 10.0..50.0);
        assert_eq!(seen.is_decided(&faults[0], &checks[0].dependencies), is_decided, "{fate:?} {status}");
    }
}

#[test]
fn only_a_volume_on_the_lost_node_keeps_a_pod_from_moving() {
    let mut lost = pod("a", "n1");
    lost["spec"]["volumes"] = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
    let mut dead = node("n1");
    dead["status"] = json!({});
    let fate = |hosts: &[&str], status: Option<Value>, node_name: &str| {
        let mut all = Objects::with([dead.clone(), node("n2"), lost.clone()]);
        let impact = impact::assess(&all, &["n1".to_owned()]).remove(0);
        let mut new = pod("b", node_name);
        new["status"] = status.clone().unwrap_or_default();
        all.0.extend(Objects::with(status.map(|_| new)).0);
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": hosts}]});
        let spec = json!({"claimRef": {"namespace": "default", "name": "data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        Fate::of(&impact, &all, &Volumes { persistent: vec![typed(&json!({"spec": spec}))], ..Volumes::default() })
    };
    let condition = |kind, status| Some(json!({"conditions": [{"type": kind, "status": status, "reason": "Full"}]}));
    assert_eq!(fate(&["n1"], None, ""), volume());
    assert_eq!(fate(&["n1", "n2"], None, ""), Fate::Awaited);
    assert_eq!(fate(&["n1", "n2"], condition("Ready", "False"), "n2"), Fate::Starting);
    assert_eq!(fate(&["n1", "n2"], condition("Ready", "True"), "n2"), Fate::Replaced);
    assert!(matches!(
        fate(&["n1", "n2"], condition("PodScheduled", "False"), ""),
        Fate::Stuck(Anchor::Unschedulable(_))
    ));
}

/// The impact on a workload of this kind, whose Pod on the dead n1 writes to a CSI volume and to `others`.
fn with_csi_volume(kind: &str, driver: Value, fence_after: Option<&str>, others: &[Value]) -> Impact {
    let mut lost = pod("a", "n1");
    if kind == "StatefulSet" {
        lost["metadata"]["ownerReferences"][0]["kind"] = json!(kind);
    }
    if let Some(time) = fence_after {
        lost["metadata"]["annotations"] = json!({"trellis.dev/fence-after": time});
    }
    let own = [&[json!({"name": "own", "persistentVolumeClaim": {"claimName": "data"}})], others].concat();
    let mounts = Vec::from_iter(own.iter().map(|volume| json!({"name": volume["name"], "mountPath": "/data"})));
    lost["spec"]["containers"] = json!([{"name": "c", "volumeMounts": mounts}]);
    lost["spec"]["volumes"] = json!(own);
    let mut dead = node("n1");
    dead["status"] = json!({});
    let all = Objects::with([dead, node("n2"), lost]);
    let spec = json!({"claimRef": {"namespace": "default", "name": "data"}, "accessModes": ["ReadWriteOnce"],
        "csi": {"driver": "disk.test", "volumeHandle": "1"}});
    let drivers = (!driver.is_null()).then(|| vec![typed(&driver)]);
    let volumes = Volumes { persistent: vec![typed(&json!({"spec": spec}))], drivers, ..Volumes::default() };
    let mut impact = impact::assess(&all, &["n1".to_owned()]).remove(0);
    volumes.assess(&mut impact, &all);
    impact.fate = Some(Fate::of(&impact, &all, &volumes));
    impact
}

#[test]
fn a_csi_volume_holds_its_pod_unless_the_driver_fences() {
    let driver = |fences: &str, attaches: bool| {
        json!({"metadata": {"name": "disk.test", "annotations": {"trellis.dev/detach-fences": fences}},
            "spec": {"attachRequired": attaches}})
    };
    let share = [json!({"name": "share", "nfs": {"server": "nas", "path": "/"}})];
    for kind in ["Deployment", "StatefulSet"] {
        for (driver, fence_after, others, advice) in [
            (driver("false", true), None, &[][..], Some("csidriver disk.test trellis.dev/detach-fences=true`. ")),
            (driver("false", true), Some("10s"), &[], Some("trellis.dev/detach-fences=true`. ")),
            (driver("false", false), None, &[], Some("=true`, and give the Pod the annotation")),
            (driver("true", false), None, &[], Some("fence-after, which lets this volume move")),
            (driver("true", true), None, &share, Some("Mount that volume read-only")),
            (driver("true", false), Some("10s"), &[], None),
            (driver("true", true), None, &[], None),
        ] {
            let impact = with_csi_volume(kind, driver, fence_after, others);
            let Some(advice) = advice else {
                assert_eq!(impact.fate, Some(Fate::Awaited), "{impact:?}");
                continue;
            };
            let cause = Cause::of_outage(&impact);
            assert!(cause.reason.starts_with("its volume data stays attached to n1"), "{cause:?}");
            assert!(cause.remedy.contains(advice), "{cause:?}");
        }
    }
    // Kubernetes detaches any volume in the end.
    assert_eq!(with_csi_volume("Deployment", Value::Null, None, &[]).fate, Some(Fate::Awaited));
}

#[test]
fn a_pod_that_waits_for_its_node_says_why_and_what_moves_it() {
    let mut dead = node("n1");
    dead["status"] = json!({});
    let deployment = json!({"kind": "Deployment", "metadata": {"name": "web", "namespace": "default", "uid": "d"},
        "spec": {"selector": {}, "strategy": {"type": "Recreate"}, "template": {}}});
    let all = Objects::with([dead, node("n2"), deployment, pod("a", "n1")]);
    for (drivers, is_trellis) in [(Some(Vec::new()), true), (None, false)] {
        let volumes = Volumes { drivers, ..Volumes::default() };
        let mut impact = impact::assess(&all, &["n1".to_owned()]).remove(0);
        volumes.assess(&mut impact, &all);
        impact.fate = Some(Fate::of(&impact, &all, &volumes));
        let cause = Cause::of_outage(&impact);
        assert_eq!(cause.reason.contains("because it has the Recreate strategy"), is_trellis, "{cause:?}");
        assert_eq!(cause.remedy.contains("tolerationSeconds below 300"), is_trellis, "{cause:?}");
    }
}

#[test]
fn a_verdict_says_how_to_get_network_disks_and_what_they_do_not_show() {
    case().hits("db", volume()).fails(10.0..24.0).is(Verdict::Failed, &["run `trellis-lab storage network`"]);
    let moving = |fate| case().hits("db", fate).with(|run| run.faults[0].impacts[0].has_network_disks = true);
    moving(Fate::Awaited).fails(10.0..24.0).is(Verdict::Incomplete, &["too short to tell", "network disks"]);
    let report = moving(Fate::Replaced).fails(10.0..14.0).is(Verdict::Passed, &["failed over in 3.9 s"]);
    assert!(report.summary().contains("does not predict Kubernetes' time"));
}

#[test]
fn values_that_are_missing_while_the_node_is_off_are_an_outage() {
    let reading = |change: fn(&mut Vec<Sample>)| {
        case().hits("db", Fate::Reduced).writes("notes", 0.0..0.0, &[]).with(|run| {
            let mut reads = run.data_requests[0].clone();
            reads.record.spec.name = "reads of notes".to_owned();
            reads.record.spec.kind = CheckKind::Reads;
            change(&mut reads.record.samples);
            run.data_requests.push(reads);
        })
    };
    reading(|_| ()).is(Verdict::Passed, &["not affected"]);
    let lacking = |samples: &mut Vec<Sample>| {
        for sample in samples.iter_mut().filter(|sample| (10.0..22.0).contains(&sample.start)) {
            sample.error = Some("7 acknowledged values were missing".to_owned());
            sample.lacks_values = true;
        }
    };
    let texts = ["down until the node returned", "7 acknowledged values were missing", "on more than one node"];
    reading(lacking).is(Verdict::Failed, &texts);
    reading(lacking).accepts("db").is(Verdict::Passed, &["DOWN without n1"]);
    let silent = reading(|samples| samples.retain(|sample| !(10.0..20.0).contains(&sample.start)));
    silent.is(Verdict::Incomplete, &["reads of notes had no result while the node was off"]);
}

#[test]
fn a_changed_page_needs_its_url_accepted() {
    let changed = |moment| {
        case().hits("web", Fate::Replaced).with(|run| {
            let difference = "where it had \"a post\", it has nothing".to_owned();
            run.checks[0].spec.name = "http://web/posts?a&b".to_owned();
            run.pages.compared.insert(0);
            run.pages.changes.push(PageChange { check: 0, fault: 0, moment, difference });
        })
    };
    let texts = ["changed afterwards", "\"a post\"", "no persistent volume", "--accept 'http://web/posts?a&b'"];
    let report = changed(Moment::AfterReturn).is(Verdict::Failed, &texts);
    assert!(!report.summary().contains("not compared"));
    changed(Moment::AfterReturn).accepts("web").is(Verdict::Failed, &texts);
    changed(Moment::WhileOff).is(Verdict::Failed, &["different while the node was off"]);
    for moment in [Moment::WhileOff, Moment::AfterReturn] {
        let accepted = changed(moment).rules(|rules| rules.accepted_pages.extend([0]));
        accepted.is(Verdict::Passed, &["changed: http://web/posts", "is accepted"]);
    }
    let varying = case().with(|run| run.pages.varying.extend([0])).is(Verdict::Passed, &["not compared"]);
    assert!(varying.summary().contains("These pages were not compared"));
}

#[test]
fn a_later_error_does_not_hide_an_outage() {
    let cut_short = |fate| {
        case().hits("db", fate).fails(10.0..100.0).with(|run| {
            run.faults[0].converged = None;
            run.error = Some("the node does not start".to_owned());
        })
    };
    cut_short(volume()).is(Verdict::Failed, &["its volume data is on n1"]);
    cut_short(Fate::Reduced).is(Verdict::Incomplete, &["The test ended early"]);
}

#[test]
fn an_unknown_cause_gets_what_was_seen_and_no_advice() {
    let sealed = |events: Vec<Event>| {
        case().hits("web", Fate::Replaced).with(|run| {
            let states = vec![(0.0, PodState::NotReady)];
            run.pods.push(PodRecord {
                name: "web-1".to_owned(),
                workload: named("web"),
                states,
                ..PodRecord::default()
            });
            run.faults[0].converged = None;
            run.unready.push(Unready { workload: named("web"), violation: Violation::new("Not Ready.".to_owned()) });
            run.events = events;
        })
    };
    let event = Event {
        at: 90.0,
        warning: true,
        object: "Pod default/web-1".to_owned(),
        reason: "Unhealthy".to_owned(),
        message: "Readiness probe failed: sealed".to_owned(),
        count: 70,
    };
    for (events, seen) in
        [(vec![event], "is not Ready (Readiness probe failed: sealed)"), (vec![], "only Pod ran on n1")]
    {
        let report = sealed(events).is(Verdict::Failed, &["changed afterwards", seen]);
        assert_eq!(Vec::from_iter(report.kills[0].causes.iter().map(|cause| cause.remedy.as_str())), [""]);
    }
}

#[test]
fn a_data_check_needs_kills_that_lose_unsynced_writes() {
    let power_cuts = |case: Case, storage| {
        let case = case.hits("db", Fate::Reduced).with(|run| run.faults[0].impacts[0].storage = storage);
        let report = Report { unsynced_writes_survived: vec!["n1".to_owned()], ..case.0.judge(case.1) };
        report.judge_power_cuts().map(|outcome| outcome.status)
    };
    let writing = || case().writes("notes", 0.0..0.0, &[]);
    assert_eq!(power_cuts(writing(), Storage::Own), Some(Status::NotRun));
    assert_eq!(power_cuts(writing(), Storage::Temporary), None);
    assert_eq!(power_cuts(case(), Storage::Own), None);
}

#[test]
fn failed_writes_are_outages() {
    let failing = |name, until| case().hits("db", Fate::Reduced).writes(name, 10.0..until, &[]);
    failing("preset", 16.0).is(Verdict::Passed, &["partly affected", "writes to preset for "]);
    failing("notes", 16.0).is(Verdict::Failed, &["failed over in", "writes to notes failed", "The limit is 2 s"]);
    for name in ["preset", "notes"] {
        failing(name, 24.0).is(Verdict::Failed, &["down until the node returned", name]);
        failing(name, 24.0).accepts("db").is(Verdict::Passed, &["DOWN without n1"]);
    }
}

#[test]
fn a_database_without_a_page_is_judged_by_its_writes() {
    let failing = |until| {
        let database = case().hits("db", Fate::Reduced).writes("preset", 10.0..until, &[]);
        database.with(|run| run.checks[0].spec.kind = CheckKind::Connection)
    };
    failing(11.0).is(Verdict::Passed, &["failed over in"]);
    failing(16.0).is(Verdict::Failed, &["failed over in", "writes to preset failed", "The limit is 2 s"]);
}

#[test]
fn nothing_excuses_a_lost_write() {
    let lossy = case().hits("db", volume()).writes("notes", 10.0..24.0, &[24.5, 24.5]).accepts("db");
    lossy.is(Verdict::Failed, &["changed afterwards", "notes lost 2 acknowledged values", "Deployment db"]);
}

#[test]
fn a_store_without_a_volume_loses_its_data_with_its_pods() {
    let wiped = |kind, fate, has_empty_dir| {
        case().hits("db", fate).with(|run| run.stores.push((named("db"), Store { kind, has_empty_dir })))
    };
    let texts = ["n1  data is gone", "the data of Deployment db is gone"];
    wiped(PresetKind::Postgres, Fate::Replaced, true).is(Verdict::Failed, &texts);
    wiped(PresetKind::Postgres, Fate::Replaced, false).accepts("db").is(Verdict::Passed, &texts);
    for kind in [PresetKind::Redis, PresetKind::Nats, PresetKind::Rabbitmq] {
        wiped(kind, Fate::Replaced, false).is(Verdict::Failed, &texts);
    }
    wiped(PresetKind::Postgres, Fate::Reduced, false).is(Verdict::Passed, &["not affected"]);
    let kept = wiped(PresetKind::Postgres, Fate::Stuck(Anchor::UnfencedStatefulSet), true).accepts("db");
    assert!(kept.is(Verdict::Passed, &["DOWN without n1"]).kills[0].wiped.is_empty());
}

#[test]
fn a_crash_is_named_first_and_is_not_the_clusters_failure() {
    let crash = Crash { at: 40.0, container: "c".to_owned(), exit_code: 3, finished: None };
    let states = vec![(0.0, PodState::NotReady)];
    let pod = PodRecord {
        name: "web-1".to_owned(),
        workload: named("web"),
        states,
        crashes: vec![crash],
        ..PodRecord::default()
    };
    let log: ContainerLog = serde_json::from_value(
        json!({"namespace": "default", "pod": "web-1", "container": "c", "node": "n1", "deleted": false, "file": ""}),
    )
    .unwrap();
    let lines = vec![(39.0, "Error: stale lock".to_owned()), (39.5, "bye".to_owned())];
    let problem = Violation::new("Pod web-1 of Deployment default/web is NotReady".to_owned());
    let broken = case().hits("db", Fate::Replaced).hits("web", volume()).with(|run| {
        run.faults[0].converged = None;
        run.stores.push((named("db"), Store { kind: PresetKind::Redis, has_empty_dir: false }));
        run.pods.push(pod);
        run.pod_logs.push((log, lines));
        run.unready.push(Unready { workload: named("web"), violation: problem });
    });
    let line = "afterwards   Deployment web: its Pod web-1 crashes with exit code 3, after printing \"Error: stale lock\". Make it";
    let report = broken.is(Verdict::Failed, &[line, "logs. Deployment db: it has no persistent volume"]);
    assert!(report.cluster.iter().all(|outcome| outcome.violations.is_empty()));
    assert!(report.failures().iter().all(|failure| !failure.cluster));
}

#[test]
fn a_pass_without_writes_shows_the_flags_for_this_site() {
    let site = || case().with(|run| run.checks[0].spec.site = Some("web.blog".to_owned()));
    site().is(Verdict::Passed, &["no write was checked", "--read 'wget -qO- http://web.blog/LIST'"]);
    case().is(Verdict::Passed, &["--image-of deployment/web --write"]);
    assert!(!site().writes("notes", 0.0..0.0, &[]).is(Verdict::Passed, &[]).summary().contains("--write"));
}

#[test]
fn thinning_out_the_writes_keeps_every_failure_and_its_end() {
    let mut history = History::new(Model::Set);
    for number in 1..=1000 {
        let result = if (300..305).contains(&number) { Completion::Unknown } else { Completion::Ok };
        let write = Operation::synthetic(Kind::Write, number, result, number, number + 1);
        let at = number as f64 / 1000.0;
        history.operations.push(Operation { start: at, end: at, ..write });
    }
    let samples = write_samples(&history, &check(), &nodes(), 0.0);
    assert_eq!(samples.iter().filter(|sample| sample.error.is_some()).count(), 5);
    assert!(samples.len() < 25 && samples.iter().any(|sample| sample.start == 0.305), "{samples:?}");
}
