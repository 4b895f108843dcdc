//! The model is only as good as what the writer reports.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Runs a writer until its journal has the entry `last`, kills it, and returns the journal.
fn write_until(volume: &Path, last: &str) -> Vec<Value> {
    let journals = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_trellis-test-operations"));
    let mut child =
        command.args(["write", "db-0"]).args([volume, journals.path()]).stderr(Stdio::null()).spawn().unwrap();
    let read = || -> String {
        fs::read_dir(&journals).unwrap().map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect()
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    while !read().contains(last) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    read().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn a_writer_reports_earlier_writes_and_damage() {
    let volume = tempfile::tempdir().unwrap();
    let first = write_until(volume.path(), "Acknowledged");
    assert_eq!(first[0]["Started"]["found"], json!([]));

    let second = write_until(volume.path(), "Acknowledged");
    let found = &second[0]["Started"]["found"][0];
    assert_eq!(found["writer"], first[0]["Started"]["id"]);
    let acknowledged = first.len() - 1;
    assert!(found["writes"] == acknowledged || found["writes"] == acknowledged + 1, "{found}");
    assert!(second[1]["Acknowledged"].is_object(), "{second:?}");

    let path = volume.path().join("ballast");
    let mut ballast = fs::read(&path).unwrap();
    *ballast.last_mut().unwrap() ^= 1;
    fs::write(path, ballast).unwrap();
    assert!(write_until(volume.path(), "Damaged")[1]["Damaged"].is_string());
}
