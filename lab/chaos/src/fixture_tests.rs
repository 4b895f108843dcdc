//! A report that a released `trellis-lab` wrote (see `tests/fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{
    Targeting, Verdict, application::manifests::Record, checks::Status, data::history::History, series::EarlierRun,
    topology::Topology,
};

fn report(level: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/fixtures/level-{level}/chaos"))
}

#[test]
fn a_released_report_can_be_replayed() {
    for report in [3, 4, 5, 6, 7, 8, 9].map(report) {
        let mut run = EarlierRun::load(&report).unwrap();
        assert_eq!((run.verdict(), run.lab_size()), (Verdict::Failed, (1, 0)));
        assert_eq!(run.options("replay".into()).unwrap().seed, Some(7));
        run.relocate(&report).unwrap();
        for targeting in [Targeting::ByNode, Targeting::ByRole] {
            let scenario = run.scenario(&Topology::simple("fixtures", 1, 0).unwrap(), targeting).unwrap();
            assert_eq!((scenario.faults.len(), scenario.data.len()), (1, 1));
        }
    }
}

#[test]
fn a_released_run_on_a_context_can_be_replayed_and_cleaned_up() {
    assert_context_run_opens(6);
    assert_context_run_opens(7);
    assert_context_run_opens(8);
    assert_context_run_opens(9);
}

fn assert_context_run_opens(level: u32) {
    let report = report(level).join("context");
    let mut run = EarlierRun::load(&report).unwrap();
    run.relocate(&report).unwrap();
    let scenario = run.scenario(&Topology::simple("fixtures", 1, 0).unwrap(), Targeting::ByNode).unwrap();
    assert_eq!((run.verdict(), scenario.faults.len()), (Verdict::Passed, 2));

    let released: serde_json::Value = serde_json::from_slice(&fs::read(report.join("created.json")).unwrap()).unwrap();
    let record: Record = serde_json::from_value(released.clone()).unwrap();
    assert_eq!(serde_json::to_value(&record).unwrap(), released);
}

#[test]
fn released_runs_of_kill_nodes_and_explore_can_be_repeated() {
    assert_runs_can_be_repeated(7);
    assert_runs_can_be_repeated(8);
    assert_runs_can_be_repeated(9);
}

fn assert_runs_can_be_repeated(level: u32) {
    let topology = Topology::simple("fixtures", 1, 2).unwrap();
    for (command, faults) in [("kill-nodes", 2), ("explore", 1)] {
        let report = report(level).join(command);
        let mut run = EarlierRun::load(&report).unwrap();
        run.relocate(&report).unwrap();
        let scenario = run.scenario(&topology, Targeting::ByNode).unwrap();
        assert_eq!((run.verdict(), scenario.faults.len()), (Verdict::Passed, faults), "{command}");
    }

    let file = report(level).join("explore/scenario.toml");
    let relocated = fs::read_to_string(&file).unwrap().replace("directory = \"/srv/chaos\"\n", "");
    assert_eq!(crate::scenario::Scenario::parse(&relocated, &file, &topology).unwrap().faults.len(), 1);
}

#[test]
fn a_released_history_keeps_its_verdict() {
    for (level, name, expected) in [
        (3, "values", (Status::Failed, 15, 6)),
        (4, "values", (Status::Failed, 70, 27)),
        (4, "transactions", (Status::Passed, 105, 0)),
        (4, "queue", (Status::Passed, 90, 0)),
        (5, "values", (Status::Failed, 70, 28)),
        (5, "transactions", (Status::Passed, 101, 0)),
        (5, "queue", (Status::Passed, 86, 0)),
        (5, "registers", (Status::Passed, 85, 0)),
        (5, "deletes", (Status::Passed, 100, 0)),
        (6, "values", (Status::Failed, 65, 27)),
        (6, "transactions", (Status::Passed, 92, 0)),
        (6, "queue", (Status::Passed, 83, 0)),
        (6, "registers", (Status::Passed, 76, 0)),
        (6, "deletes", (Status::Passed, 85, 0)),
        (7, "values", (Status::Failed, 66, 28)),
        (7, "transactions", (Status::Passed, 97, 0)),
        (7, "queue", (Status::Passed, 81, 0)),
        (7, "registers", (Status::Passed, 82, 0)),
        (7, "deletes", (Status::Passed, 87, 0)),
        (8, "values", (Status::Failed, 60, 26)),
        (8, "transactions", (Status::Passed, 79, 0)),
        (8, "queue", (Status::Passed, 67, 0)),
        (8, "registers", (Status::Passed, 69, 0)),
        (8, "deletes", (Status::Passed, 71, 0)),
        (9, "values", (Status::Failed, 60, 26)),
        (9, "transactions", (Status::Passed, 76, 0)),
        (9, "queue", (Status::Passed, 70, 0)),
        (9, "registers", (Status::Passed, 69, 0)),
        (9, "deletes", (Status::Passed, 72, 0)),
    ] {
        let file = report(level).join(format!("logs/data-{name}.json"));
        let history: History = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        let result = history.judge(name);
        assert_eq!((result.outcome.status, result.acknowledged, result.lost), expected, "{name} of level {level}");
    }
}
