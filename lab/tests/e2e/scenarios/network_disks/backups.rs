//! Backups, restores, exports and imports of network disks.

use std::{fs, path::Path};

use trellis_lab_core::backend::network_disks::{CLASS, DRIVER};

use super::{disks, node_of, skip_without_loop_devices, small_lab, start};
use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::Outcome,
    own_lab::{OwnLab, until},
    postgres::{self, Load},
    scenarios::volume_backup::PASSPHRASE,
};

const LOCAL_CLASS: &str = "local-path";
const CLAIM: &str = "data-db-0";

/// `trellis cluster VERB FILE FLAGS`, which must succeed.
fn with_file(lab: &Cluster, verb: &str, file: &Path, flags: &[&str]) {
    run(lab.trellis_command(&["cluster", verb]).arg(file).args(flags).envs([PASSPHRASE]), LIMIT * 5).ok();
}

fn restore(lab: &Cluster, file: &Path, flags: &[&str]) {
    with_file(lab, "restore", file, &[&["--only-namespace", "default", "--yes"], flags].concat());
}

fn field(lab: &Cluster, kind: &str, name: &str, path: &str) -> String {
    lab.trellis(&["get", kind, name, "-o", &format!("jsonpath={{{path}}}")]).ok().trim().to_owned()
}

fn volume_of(lab: &Cluster, claim: &str) -> String {
    field(lab, "pvc", claim, ".spec.volumeName")
}

/// The note must be the only file, so nothing is left of other contents or of staging.
fn wait_for_note(lab: &Cluster, namespace: &str, note: &str) {
    let script = "cat /data/note; busybox ls -A /data";
    until(&format!("the note {note}"), || {
        let ran = lab.trellis(&["-n", namespace, "exec", "db-0", "--", "sh", "-c", script]);
        let words: Vec<&str> = ran.stdout.split_whitespace().filter(|word| *word != "lost+found").collect();
        if words == [note, "note"] { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

fn wait_until_detached(lab: &OwnLab) {
    until("the detach", || match disks(lab).into_iter().find(|disk| disk.node.is_some()) {
        Some(disk) => Err(format!("{disk:?}")),
        None => Ok(()),
    });
}

pub fn operations(_: &mut Cluster) -> Outcome {
    if let Some(skipped) = skip_without_loop_devices() {
        return skipped;
    }
    let lab = &small_lab("diskbackup", &["--storage", "network"]);
    let backup = lab.folder().join("idle.backup");
    let archive = lab.folder().join("data.tar");
    let archive_name = archive.to_str().unwrap();
    start(lab, "db", None);
    let first_volume = volume_of(lab, CLAIM);
    lab.in_pod("db-0", "echo exported >/data/note");
    lab.trellis(&["volume", "export", CLAIM, archive_name]).ok();
    lab.in_pod("db-0", "echo saved >/data/note");

    eprintln!("  a disk without a Pod is attached for the backup");
    lab.trellis(&["scale", "statefulset", "db", "--replicas=0"]).ok();
    wait_until_detached(lab);
    with_file(lab, "backup", &backup, &[]);
    wait_until_detached(lab);
    lab.trellis(&["scale", "statefulset", "db", "--replicas=1"]).ok();
    node_of(lab, "db");

    eprintln!("  a failed import changes nothing");
    let truncated = lab.folder().join("truncated.tar");
    let bytes = fs::read(&archive).unwrap();
    fs::write(&truncated, &bytes[..bytes.len() / 2]).unwrap();
    assert_ne!(lab.trellis(&["volume", "import", CLAIM, truncated.to_str().unwrap(), "--replace"]).code, 0);
    assert_ne!(lab.trellis(&["volume", "import", CLAIM, archive_name]).code, 0);
    wait_for_note(lab, "default", "saved");
    lab.in_pod("db-0", "echo >/data/newer");
    lab.trellis(&["volume", "import", CLAIM, archive_name, "--replace"]).ok();
    wait_for_note(lab, "default", "exported");

    eprintln!("  a restore keeps a disk that exists");
    with_file(lab, "restore", &backup, &["--volumes-only", "--yes", "--claim", &format!("default/{CLAIM}")]);
    wait_for_note(lab, "default", "saved");
    assert_eq!(volume_of(lab, CLAIM), first_volume);

    eprintln!("  a copy and a deleted claim get new disks");
    let backup = lab.folder().join("running.backup");
    with_file(lab, "backup", &backup, &[]);
    lab.in_pod("db-0", "echo later >/data/note");
    restore(lab, &backup, &["--as", "copy"]);
    wait_for_note(lab, "copy", "saved");
    wait_for_note(lab, "default", "later");
    lab.trellis(&["delete", "statefulset", "db"]).ok();
    lab.trellis(&["delete", "pvc", CLAIM]).ok();
    until("the disk's deletion", || if disks(lab).len() == 1 { Ok(()) } else { Err("it exists".to_owned()) });
    restore(lab, &backup, &[]);
    wait_for_note(lab, "default", "saved");
    assert_ne!(volume_of(lab, CLAIM), first_volume);
    assert_eq!(disks(lab).len(), 2);

    eprintln!("  so does another lab");
    let args = ["--control-planes", "1", "--workers", "1", "--restore", backup.to_str().unwrap()];
    let other = OwnLab::up_with_env("diskbackup2", &args, &[PASSPHRASE]);
    other.import_web_image();
    wait_for_note(&other, "default", "saved");
    Outcome::Passed
}

pub fn database(_: &mut Cluster) -> Outcome {
    if let Some(skipped) = skip_without_loop_devices() {
        return skipped;
    }
    let lab = &small_lab("diskpgbackup", &[]);
    if let Err(why) = postgres::import_image(lab) {
        return Outcome::Skipped(why);
    }
    postgres::deploy(lab);
    lab.lab_command(&["storage", "network"]).ok();
    for (from, to, driver) in [(LOCAL_CLASS, CLASS, DRIVER), (CLASS, LOCAL_CLASS, "")] {
        assert_eq!(field(lab, "pvc", postgres::CLAIM, ".spec.storageClassName"), from);
        let file = lab.folder().join(format!("{from}.backup"));
        postgres::sql(lab, "truncate ledger");
        let load = Load::start(lab);
        load.wait_for_progress();
        let acknowledged = load.committed();
        with_file(lab, "backup", &file, &[]);
        load.wait_for_progress();
        drop(load);
        // Only the backup can have the rows now.
        postgres::sql(lab, "truncate ledger");

        restore(lab, &file, &["--map-class", &format!("{from}={to}")]);
        postgres::assert_has_rows(lab, &acknowledged);
        assert_eq!(field(lab, "pv", &volume_of(lab, postgres::CLAIM), ".spec.csi.driver"), driver);
        eprintln!("  {} acknowledged commits went from {from} to {to}", acknowledged.len());
    }
    Outcome::Passed
}
