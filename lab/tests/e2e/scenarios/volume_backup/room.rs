//! Scheduled backups on a small disk.

use super::*;

/// Of a disk of 1 GiB.
const QUARTER_MIB: u64 = 243;

fn on_member(cluster: &Cluster, script: &str) -> String {
    cluster.lab_command(&["exec", "n1", "--", "sh", "-ec", script]).ok()
}

fn free_mib(cluster: &Cluster) -> u64 {
    on_member(cluster, "sync -f /var/lib/trellis; df -m --output=avail /var/lib/trellis | tail -1")
        .trim()
        .parse()
        .unwrap()
}

pub fn quarter(_: &mut Cluster) -> Outcome {
    let args = ["--control-planes", "1", "--workers", "1", "--disk-size", "1"];
    let cluster = &Cluster::up_named("a", &args, &[]).unwrap();
    start_application(cluster, "app", &pod("app"));
    create_passphrase(cluster);
    let back_up = || cluster.trellis(&["cluster", "backup", "--now"]);
    shell(cluster, "app", "dd if=/dev/urandom of=/data/large bs=1M count=40");
    // There is room for two backups, but not for three.
    on_member(cluster, &format!("fallocate -l {}M /var/lib/trellis/filler", free_mib(cluster) - QUARTER_MIB - 110));
    back_up().ok();
    back_up().ok();
    let before = listed_backups(cluster);
    back_up().ok();
    let after = listed_backups(cluster);
    assert!(before.len() == 2 && after.len() == 2 && after[0] == before[1], "{before:?}, then {after:?}");
    assert!(free_mib(cluster) >= QUARTER_MIB);

    shell(cluster, "app", "dd if=/dev/urandom of=/data/larger bs=1M count=40");
    assert_says(&back_up(), 1, &["default/data", "does not fit"]);
    let failure = backup_status(cluster)["failure"].take();
    assert!(with_file(cluster, "restore", &file_of(cluster, &failure), &["--dry-run"]).ok().contains("1 volume,"));
    assert!(listed_backups(cluster).contains(&after[1]), "the last complete backup must stay");
    assert!(free_mib(cluster) >= QUARTER_MIB);
    Outcome::Passed
}
