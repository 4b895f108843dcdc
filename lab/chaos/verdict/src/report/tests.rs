#![allow(clippy::unwrap_used)]

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use trellis_lab_core::base::wait;

use super::{
    data::{DataRead, DataResult, DataWrite, Fate, ReadResult},
    *,
};
use crate::{
    check::CheckSpec,
    dependencies::Graph,
    history::History,
    impact,
    objects::{Objects, fixtures},
    outages::tests::{check, kill, nodes, samples},
    outcome::{Limit, Violation},
    record::{Gap, Proof, Reason},
};

/// Text of a user that must stay text.
const MARKUP: &str = "</title></svg><b id=\"injected\">&amp;]]>\u{1b}[31m";

fn markup() -> String {
    MARKUP.to_owned()
}

/// Of two writes a second from n1, those acknowledged from 12 s to 18 s are lost. Reads from 30 s to 35 s are wrong.
fn lost_writes() -> DataResult {
    let write = |index: u32| DataWrite {
        value: markup(),
        node: "n1".to_owned(),
        at: f64::from(index) / 2.0,
        fate: if (24..=36).contains(&index) { Fate::Lost } else { Fate::Acknowledged },
    };
    let read = |second: u32| DataRead {
        node: "n1".to_owned(),
        at: f64::from(second),
        result: if (30..=35).contains(&second) { ReadResult::Anomalous } else { ReadResult::Answered },
    };
    DataResult {
        name: "orders".to_owned(),
        outcome: Outcome::new("orders", "13 of 200 lost".to_owned(), Vec::new()),
        acknowledged: 200,
        unknown: 0,
        failed: 0,
        cycles: Vec::new(),
        anomalies: [data::Anomaly::Lost].into(),
        anomaly_types: BTreeSet::new(),
        reads: (0..100).map(read).collect(),
        lost: 13,
        lost_initial: 0,
        stale_reads: Vec::new(),
        evidence: data::DataEvidence::default(),
        duplicated: 0,
        invented: 0,
        writes: (0..200).map(write).collect(),
        losses: Vec::new(),
        mentions: Vec::new(),
        history: None,
    }
}

/// A single replica on n1 is killed at 10 s and replaced at 14 s.
fn failed_report() -> Report {
    let mut history = History::default();
    history.replace(Objects::with([fixtures::node("n1"), fixtures::service(), fixtures::pod("a", "n1")]), 0.0);
    let faults = vec![FaultRecord {
        impacts: impact::assess(&history.objects, &["n1".to_owned()]),
        application_pods: Some(vec![markup()]),
        effect: Proof::Proven(markup()),
        ..kill()
    }];
    let dependencies = Graph(history.objects.clone()).of_host("web");
    history.remove(&fixtures::any(&fixtures::node("n1")), 11.0);
    history.update(fixtures::any(&fixtures::pod(MARKUP, "n2")), 14.0);
    for (node, term, at) in [("n1", 1, 0.0), ("n1", 1, 10.0), ("n2", 2, 11.0), ("n2", 2, 100.0)] {
        history.confirm_leader(node, term, at);
    }
    let check = CheckSpec { name: MARKUP.to_owned(), ..check() };
    let mut samples = samples(|i| (100..140).contains(&i));
    samples[100].error = Some(MARKUP.to_owned());
    let availability = vec![Availability::measure(&check, samples, &faults)];
    Report {
        scenario: MARKUP.to_owned(),
        description: MARKUP.to_owned(),
        duration: 100.0,
        figures: Figures::of(&faults, &availability, 100.0),
        application: vec![availability[0].judge(&check, &dependencies, &faults, &nodes())],
        cluster: vec![Outcome::new("Converged", MARKUP.to_owned(), Vec::new())],
        faults,
        availability,
        leaders: history.leaders,
        nodes: nodes(),
        node_readiness: history.nodes,
        pods: history.pods.into_values().collect(),
        outputs: vec![CommandRun {
            check: markup(),
            at: 10.0,
            error: Some(markup()),
            stdout: format!("two primaries\n{MARKUP}"),
            stderr: markup(),
        }],
        events: vec![Event {
            at: 11.0,
            warning: true,
            object: markup(),
            reason: markup(),
            message: markup(),
            count: 2,
        }],
        pod_logs: vec![ContainerLog {
            namespace: markup(),
            pod: markup(),
            container: markup(),
            node: markup(),
            deleted: true,
            file: markup(),
            lines: vec![(10.0, markup())],
        }],
        ..Report::default()
    }
}

#[test]
fn only_a_complete_test_without_violations_passes() {
    let failed = failed_report();
    let passed = Report { application: Vec::new(), ..failed.clone() };
    let unchecked = Report { application: vec![Outcome::not_run("web", "no request")], ..failed.clone() };
    let interrupted = Report { error: Some("interrupted".to_owned()), ..passed.clone() };
    assert!(junit::render(&interrupted).contains(r#"tests="4" failures="0" errors="1" skipped="2""#));
    assert_eq!([passed, failed, unchecked, interrupted].map(|report| report.verdict().exit_code()), [0, 1, 2, 2]);
}

#[test]
fn the_summary_and_the_json_name_the_cause() {
    let report = failed_report();
    let summary = report.summary();
    assert!(summary.contains("Likely cause: Deployment default/web has a single replica"), "{summary}");
    assert!(!summary.contains('\u{1b}'));
    let json: Value = serde_json::from_str(&files::json(&report)).unwrap();
    assert_eq!((&json["verdict"], &json["scenario"]), (&json!("failed"), &json!(MARKUP)));
    assert!((json["figures"]["outage"]["kill"]["max"].as_f64().unwrap() - 4.0).abs() < 0.01);
}

#[test]
fn every_format_separates_the_application_from_trellis_and_says_that_data_was_not_checked() {
    let report = failed_report();
    for text in [report.summary(), html::render(&report), junit::render(&report)] {
        let position = |wanted: &str| text.rfind(wanted).unwrap_or_else(|| panic!("{wanted}: {text}"));
        assert!(position("Your application") < position("application data: not checked"));
        assert!(position("Your application") < position("Trellis itself"));
        assert!(text.contains("two primaries"), "{text}");
    }
    let checked = Report { data: vec![lost_writes()], ..report };
    for text in [checked.summary(), html::render(&checked), junit::render(&checked), files::json(&checked)] {
        assert!(text.contains("13 of 200 lost") && !text.contains("not checked"), "{text}");
    }
}

#[test]
fn every_format_has_the_evidence_and_the_notes_of_a_check() {
    let mut data = lost_writes();
    data.outcome.evidence = (1..=100).map(|number| format!("line {number}: {MARKUP}")).collect();
    data.outcome.notes = vec!["a replica lagged".to_owned()];
    let report = Report { data: vec![data], ..Report::default() };
    for text in [html::render(&report), junit::render(&report), files::json(&report)] {
        assert!(text.contains("line 50: ") && text.contains("orders: a replica lagged"), "{text}");
        assert!(!text.contains("<b id=\"injected"), "{text}");
    }
    let summary = report.summary();
    for wanted in ["line 4: ", "92 more lines", "line 97: ", "Note: orders: a replica lagged"] {
        assert!(summary.contains(wanted), "{wanted}: {summary}");
    }
    assert!(!summary.contains("line 5: "));
}

#[test]
fn a_pass_says_what_it_does_not_cover() {
    let passed = Report { application: Vec::new(), ..failed_report() };
    assert!(passed.summary().contains("does not carry over"));
    assert!(!Report { timing: Timing::Kubernetes, ..passed.clone() }.summary().contains("does not carry over"));
    assert!(!passed.summary().contains("touched") && !passed.summary().contains("Unsynced"));
    let weak = Report {
        faults: vec![FaultRecord { application_pods: Some(Vec::new()), ..kill() }],
        unsynced_writes_survived: vec!["n1".to_owned()],
        ..passed
    };
    for text in [weak.summary(), html::render(&weak), junit::render(&weak), files::json(&weak)] {
        assert!(text.contains("1 of 1 faults touched none of the application's Pods: kill n1"), "{text}");
        assert!(text.contains("Unsynced writes survived the kill of n1"), "{text}");
    }
    assert!(weak.verdict_line().ends_with("; no fault touched the application"));
    let mut hidden = weak;
    hidden.faults[0].dependency.get_or_insert_default().checks.resize_with(1, Default::default);
    assert!(!hidden.summary().contains("touched"));
}

#[test]
fn a_kill_is_qualified_by_host_paths_that_are_not_on_the_disk() {
    use crate::{Durability, objects::Workload, record::OffDiskPath};
    for (durability, note) in [
        (Durability::Erased, "even what was synced"),
        (Durability::Unaffected, "survive a kill"),
        (Durability::Shared, "power cuts and wipes do not affect it"),
    ] {
        let workload = Workload { kind: "Pod".to_owned(), namespace: "shop".to_owned(), name: "db".to_owned() };
        let off_disk_paths = [OffDiskPath { workload, path: "/a".into(), durability }].into();
        let report = Report { faults: vec![kill()], off_disk_paths, ..Report::default() };
        assert!(report.summary().contains(note), "{}", report.summary());
        assert!(!Report { faults: Vec::new(), ..report }.summary().contains("hostPath"));
    }
}

#[test]
fn a_fault_without_proof_is_never_a_pass() {
    let verdict = |effect: Proof, undone: Proof| {
        let faults = vec![FaultRecord { effect, undone, ..kill() }];
        Report { run: vec![judge_proofs(&faults)], faults, ..Report::default() }.verdict()
    };
    let proven = || Proof::Proven("seen".to_owned());
    assert_eq!(verdict(proven(), proven()), Verdict::Passed);
    assert_eq!(verdict(Proof::Missing, proven()), Verdict::Incomplete);
    assert_eq!(verdict(proven(), Proof::Failed("still off".to_owned())), Verdict::Incomplete);
}

#[test]
fn only_an_overlapping_fault_with_a_proof_can_mask_another() {
    let (proven, masked) = (Proof::Proven("seen".to_owned()), Proof::Masked("no link".to_owned()));
    let fault = |effect: &Proof, start: Seconds| FaultRecord {
        effect: effect.clone(),
        undone: proven.clone(),
        start,
        end: Some(start + 5.0),
        ..kill()
    };
    for (other, start, status) in
        [(&proven, 1.0, Status::Passed), (&proven, 9.0, Status::NotRun), (&masked, 1.0, Status::NotRun)]
    {
        assert_eq!(judge_proofs(&[fault(&masked, 0.0), fault(other, start)]).status, status, "{other:?} at {start}");
    }
}

#[test]
fn every_format_gives_the_real_duration_of_a_fault() {
    let gaps = vec![Gap { target: "Pod shop/db-0".to_owned(), from: 13.0, until: 20.0, reason: Reason::PodGone }];
    let report = Report { faults: vec![FaultRecord { gaps, ..kill() }], ..failed_report() };
    for text in [report.summary(), html::render(&report), junit::render(&report), files::json(&report)] {
        assert!(text.contains("for 3.0 s of 10.0 s. Gap on Pod shop/db-0 from 13.0 s to 20.0 s"), "{text}");
    }
    let interrupted = Report { error: Some("interrupted".to_owned()), ..report };
    assert!(interrupted.verdict_line().ends_with("; a fault had gaps; the test ended early"));
}

#[test]
fn a_later_error_hides_no_violation_that_it_cannot_have_caused() {
    let verdict = |limit, failed_fault_at| {
        let violation = Violation { limit, until: Some(20.0), ..Violation::at(10.0, String::new()) };
        let failed = FaultRecord { start: failed_fault_at, undone: Proof::Failed(String::new()), ..kill() };
        let application = vec![Outcome::new("web", String::new(), vec![violation])];
        Report { application, faults: vec![failed], error: Some(String::new()), ..Report::default() }.verdict()
    };
    assert_eq!(verdict(Some(Limit::MaxOutage), 30.0), Verdict::Failed);
    assert_eq!(verdict(None, 10.0), Verdict::Failed);
    assert_eq!(verdict(Some(Limit::MaxOutage), 10.0), Verdict::Incomplete);
    assert_eq!(verdict(Some(Limit::MinSuccess), 30.0), Verdict::Incomplete);
}

/// Loads the report in a frame, measures it, and parses the JUnit file with the browser's XML parser.
const HARNESS: &str = r#"<!DOCTYPE html><pre id="result"></pre>
<iframe id="narrow" src="index.html" width="400"></iframe><iframe id="wide" src="index.html" width="1280"></iframe>
<script src="junit.js"></script><script>
onload = () => {
  const page = wide.contentDocument, all = selector => [...page.querySelectorAll(selector)];
  const lanes = page.querySelector('#lanes svg').getBoundingClientRect();
  const boxes = selector => all('#lanes ' + selector).map(shape => shape.getBoundingClientRect());
  const seconds = x => Math.round((x - lanes.left) / lanes.width * 100);
  const span = selector => [seconds(boxes(selector)[0].left), seconds(boxes(selector).at(-1).right)];
  const lane = box => all('#labels > div').find(label => label.getBoundingClientRect().bottom > box.top + 1).title;
  const xml = new DOMParser().parseFromString(junit, 'application/xml');
  result.textContent = JSON.stringify({
    verdict: page.getElementById('verdict').textContent,
    cause: page.querySelector('.cause').textContent,
    foreign: all('#injected, script, link, img, [src]').length,
    name: page.querySelector('#application tr + tr td + td').textContent,
    spans: ['.fault', '.bad', '.mark', '.lost', '.anomalous'].map(span),
    captions: all('#lanes text.inside').map(text => text.textContent),
    lanes: ['.fault', '.leader', '.down', '.Ready', '.latency', '.mark'].map(s => [...new Set(boxes(s).map(lane))]),
    red: wide.contentWindow.getComputedStyle(page.querySelector('#lanes .bad')).fill,
    linked: all('#lanes a').map(link => page.querySelector(link.getAttribute('href')).className),
    overflows: [narrow, wide].map(f => f.contentDocument.documentElement.scrollWidth > f.contentWindow.innerWidth),
    junit: ['parsererror', 'testcase', 'failure'].map(tag => xml.getElementsByTagName(tag).length),
  });
};
</script>"#;

fn dump_dom(chromium: &Path, directory: &Path, page: &str) -> String {
    let output = directory.join("dom.html");
    let mut command = Command::new(chromium);
    command.args(["--headless", "--disable-gpu", "--no-first-run", "--allow-file-access-from-files", "--dump-dom"]);
    command.args(["--disable-background-networking", "--disable-component-update", "--disable-sync"]);
    command.args(["--disable-extensions", "--no-pings", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND"]);
    if nix::unistd::geteuid().is_root() {
        command.arg("--no-sandbox");
    }
    command.arg(format!("--user-data-dir={}", directory.join("profile").display())).env("HOME", directory);
    command.arg(directory.join(page)).stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.stdout(fs::File::create(&output).unwrap()).spawn().unwrap();
    let exited = wait::until_true("Chromium", Duration::from_secs(180), || child.try_wait().unwrap().is_some());
    let _ = child.kill();
    child.wait().unwrap();
    exited.unwrap();
    fs::read_to_string(output).unwrap()
}

#[test]
fn the_page_renders_in_chromium() {
    let Some(chromium) = trellis_test_support::files::chromium() else {
        eprintln!("SKIPPED: the chaos report's page: chromium is not on PATH");
        return;
    };
    let report = Report { data: vec![lost_writes()], ..failed_report() };
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("index.html"), html::render(&report)).unwrap();
    fs::write(directory.path().join("junit.js"), format!("const junit = {};", json!(junit::render(&report)))).unwrap();
    fs::write(directory.path().join("harness.html"), HARNESS).unwrap();
    let dom = dump_dom(&chromium, directory.path(), "harness.html");
    let encoded = dom.split_once("<pre id=\"result\">").and_then(|(_, rest)| rest.split_once("</pre>")).unwrap().0;
    let text = encoded.replace("&lt;", "<").replace("&gt;", ">").replace("&amp;", "&");
    let found: Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {dom}"));
    let expected = json!({
        "verdict": "FAILED",
        "cause": "Likely cause: Deployment default/web has a single replica, which ran on n1. Run two or more if it keeps no data of its own.",
        "foreign": 0,
        "name": printable(MARKUP),
        "spans": [[10, 20], [10, 14], [10, 14], [12, 18], [30, 35]],
        "captions": ["kill n1", "n1", "n2", "a", printable(MARKUP)],
        "lanes": [["Faults"], ["Trellis' leader"], ["n1"], ["n1", "n2"], ["Latency"], ["Violations"]],
        "red": "rgb(209, 47, 63)",
        "linked": ["violation"],
        "overflows": [false, false],
        "junit": [0, 3, 1],
    });
    assert_eq!(found, expected);
}
