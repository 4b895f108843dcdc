//! A backup sends a volume while its Pod changes it, and restores it as it was at the freeze.

use trellis_test_support::CHURN;

use super::*;

const POD: &str = "app-0";
const RESTORE: [&str; 4] = ["--volumes-only", "--yes", "--claim=default/data", "--node-timeout=2m"];
/// More than all buffers between a node and the backup's reader hold.
const BALLAST_MIB: u64 = 40;
/// Within the first pass.
const STALL_BYTES: u64 = 4 << 20;

fn start(cluster: &Cluster, image: &str, command: &[&str]) {
    create_claims(cluster);
    let mut set: Value = serde_json::from_str(&stateful_set()).unwrap();
    let spec = &mut set["spec"]["template"]["spec"];
    spec["containers"][0]["image"] = json!(image);
    spec["containers"][0]["command"] = json!(command);
    cluster.apply("application.json", &set.to_string());
    cluster.wait_ready("default", "app=app", 1);
}

fn wait_for_progress(cluster: &Cluster) {
    shell(cluster, POD, r#"before=$(cat /data/progress); sleep 1; test "$before" != "$(cat /data/progress)""#);
}

#[track_caller]
fn assert_restores_the_freeze(cluster: &Cluster, file: &Path) {
    shell(cluster, POD, "rm -f /at-start");
    with_file(cluster, "restore", file, &RESTORE).ok();
    let report = shell(cluster, POD, "test -s /at-start; cat /at-start");
    assert!(report.starts_with("same"), "{report}");
}

pub(super) fn seeded_changes(_: &mut Cluster) -> Outcome {
    let Ok(python) = images::python("python") else { return Outcome::Skipped("Python is not installed".to_owned()) };
    let cluster = &Cluster::up_named("a", &["--control-planes", "3", "--workers", "1"], &[]).unwrap();
    images::import(cluster, &[python]);
    start(cluster, "python", &["python3", "-c", CHURN, "serve", "/data"]);
    let node = cluster.wait_ready("default", "app=app", 1)[0].node.clone();
    shell(cluster, POD, &format!("dd if=/dev/urandom of=/data/ballast bs=1M count={BALLAST_MIB}; sync -f /data"));
    let file = cluster.folder().join("passes.backup");
    let stalled_backup = || {
        wait_for_progress(cluster);
        let backup = StalledBackup::start(cluster, &[]).advance(STALL_BYTES);
        wait_for_progress(cluster);
        backup
    };
    let back_up_and_restore = || {
        wait_for_progress(cluster);
        // The node may not have noticed yet that the previous backup has ended.
        until("a backup to succeed", || {
            let ran = with_file(cluster, "backup", &file, &["--force"]);
            if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
        });
        assert_restores_the_freeze(cluster, &file);
    };

    for _ in 0..3 {
        assert_says(&stalled_backup().finish(&file), 0, &["was frozen", "and 2 volumes"]);
        assert!(fs::read(&file).unwrap().starts_with(b"TRLSAVE\x03"));
        assert_restores_the_freeze(cluster, &file);
    }

    let backup = stalled_backup();
    cluster.lab.kill(&node).unwrap();
    assert_says(&backup.finish(&file), 1, &["default/data", "the backup is incomplete"]);
    cluster.lab_command(&["start", &node]).ok();
    assert_ne!(with_file(cluster, "restore", &file, &RESTORE).code, 0, "half a volume was restored");
    back_up_and_restore();

    let members = cluster.api.status().unwrap().members;
    let leader = &members.iter().find(|member| member.role == "leader").unwrap().name;
    let backup = stalled_backup();
    cluster.lab.kill(leader).unwrap();
    let ran = backup.finish(&file);
    wait_for_progress(cluster);
    cluster.lab_command(&["start", leader]).ok();
    // It succeeds if another member was sending it.
    if ran.code == 0 {
        assert_restores_the_freeze(cluster, &file);
    } else {
        assert_ne!(with_file(cluster, "restore", &file, &RESTORE).code, 0, "{ran:?} left a backup");
    }
    back_up_and_restore();
    Outcome::Passed
}

pub(super) fn full_disk(_: &mut Cluster) -> Outcome {
    let args = ["--control-planes", "1", "--workers", "1", "--disk-size", "1"];
    let cluster = &Cluster::up_named("a", &args, &[]).unwrap();
    images::import(cluster, &[Builder::new("busybox")]);
    let count = "cd /data; n=0; while sleep 0.05; do n=$((n+1)); echo $n >>log; echo $n >next; mv next progress; done";
    start(cluster, "busybox", &["sh", "-c", count]);
    let disk_mib: u64 = shell(cluster, POD, "echo $(($(stat -f -c '%b*%S' /data) >> 20))").trim().parse().unwrap();
    let mib = disk_mib * 4 / 5;
    let fill = format!("cd /data; dd if=/dev/urandom of=large bs=1M count={mib}; sync -f .");
    shell(cluster, POD, &fill);
    let checksum = || shell(cluster, POD, "md5sum /data/large");
    let expected = checksum();

    let backup = StalledBackup::start(cluster, &[]).advance((mib / 2) << 20);
    wait_for_progress(cluster);
    let file = cluster.folder().join("full.backup");
    let ran = backup.finish(&file);
    assert_says(&ran, 0, &["Pod default/app-0 was frozen for", "and 2 volumes"]);
    assert!(!ran.stderr.contains("no room"), "{ran:?}");
    eprintln!("{}", ran.stderr);

    shell(cluster, POD, "rm -f /data/large; sync -f /data");
    // On a disk this full, the trash would not keep the replaced data, so the restore would be refused.
    cluster.trellis(&["cluster", "settings", "set", "volume-trash-ttl=0"]).ok();
    with_file(cluster, "restore", &file, &RESTORE).ok();
    assert_eq!(checksum(), expected);
    Outcome::Passed
}
