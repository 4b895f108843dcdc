//! A restore neither loses backups nor harms its node, and can always be ended.

use super::*;

const ONE_CLAIM: [&str; 6] = ["--volumes-only", "--claim", "default/data", "--yes", "--node-timeout", "1s"];
const FENCES: &str = "/var/lib/trellis/node-agent/volume-fences";
const ABSENT_IMAGE: &str = "registry.invalid/absent:1";

#[track_caller]
fn on_worker(cluster: &Cluster, script: &str) {
    let ran = cluster.lab.run(WORKER, &["sh", "-ec", script], &BTreeMap::new()).unwrap();
    assert_eq!(ran.code, 0, "{}", ran.stderr);
}

fn back_up_now(cluster: &Cluster) -> Vec<Value> {
    cluster.trellis(&["cluster", "backup", "--now"]).ok();
    listed_backups(cluster)
}

pub fn all(_: &mut Cluster) -> Outcome {
    let args = ["--control-planes", "1", "--workers", "1", "--disk-size", "1"];
    let cluster = &Cluster::up_named("a", &args, &[]).unwrap();
    start_application(cluster, "app", &pod("app"));
    cluster.trellis(&["create", "deployment", "idle", "--replicas=0", "--image", ABSENT_IMAGE]).ok();
    // 47 MiB on the disk, and half of that in the archive.
    shell(cluster, "app", "mkdir -p /data/small; cd /data/small; for i in $(seq 12000); do echo $i >$i; done");
    assert_says(&cluster.trellis(&["cluster", "backup", "--now"]), 1, &["backup-passphrase does not exist"]);
    create_passphrase(cluster);
    let settings = ["backup-retention=1", "backup-schedule=@yearly"];
    cluster.trellis(&[&["cluster", "settings", "set"], &settings[..]].concat()).ok();
    let first = file_of(cluster, &back_up_now(cluster)[0]);
    fs::copy(&first, backup_file(cluster)).unwrap();
    shell(cluster, "app", "rm -rf /data/small; echo new >/data/note; sync -f /data");

    without_room(cluster);
    assert_eq!((back_up_now(cluster).len(), first.exists()), (2, true), "the restore is unfinished");
    cluster.trellis(&["cluster", "restore-cancel"]).ok();
    on_worker(cluster, "rm /var/lib/trellis/filler");
    assert_eq!(back_up_now(cluster).len(), 1);

    stuck_swap(cluster);
    whole_cluster(cluster);

    let foreign = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/level-3/volumes.backup");
    let mut command = cluster.trellis_command(&["cluster", "restore", "--volumes-only", "--yes"]);
    assert_says(&run(command.arg(foreign).env(PASSPHRASE.0, "fixture passphrase"), LIMIT), 1, &["another cluster"]);
    Outcome::Passed
}

fn without_room(cluster: &Cluster) {
    let restore = |flags: &[&str]| with_file(cluster, "restore", &backup_file(cluster), flags);
    let dry_run = [&ONE_CLAIM[..3], &["--dry-run"]].concat();
    let fits = restore(&dry_run);
    assert!(fits.code == 0 && !fits.stderr.contains("not checked") && !fits.stderr.contains("another"), "{fits:?}");

    // 35 MiB stay free above the eviction threshold of 10%.
    let free = "$(df -m --output=avail /var/lib/trellis | tail -1)";
    on_worker(cluster, &format!("sync -f /var/lib/trellis; fallocate -l $(({free} - 135))M /var/lib/trellis/filler"));
    assert_says(&restore(&dry_run), 1, &["node n2 has too little space"]);
    assert_says(&restore(&["--only-namespace", "default", "--dry-run"]), 1, &["node n2 has too little space"]);
    assert_says(&restore(&["--dry-run"]), 0, &["node n2 has too little space"]);
    assert_says(&restore(&ONE_CLAIM), 1, &["too little space to unpack"]);
    assert_eq!(shell(cluster, "app", "cat /data/note"), "new\n");
}

fn stuck_swap(cluster: &Cluster) {
    let restore = |flags: &[&str]| with_file(cluster, "restore", &backup_file(cluster), flags);
    on_worker(cluster, &format!("rm -rf {FENCES}; touch {FENCES}"));
    assert_says(&restore(&ONE_CLAIM), 1, &["restore-cancel --force"]);
    let ended = cluster.trellis(&["cluster", "restore-cancel", "--force"]).ok();
    assert!(ended.contains("1 volume waiting for data"), "{ended}");
    on_worker(cluster, &format!("rm {FENCES}"));
    restore(&["--volumes-only", "--yes"]).ok();
    assert_eq!(shell(cluster, "app", "cat /data/note"), "old\n");
}

fn whole_cluster(cluster: &Cluster) {
    let retention =
        |count: &str| cluster.trellis(&["cluster", "settings", "set", &format!("backup-retention={count}")]);
    retention("30").ok();
    assert_eq!(back_up_now(cluster).len(), 2);
    assert_says(
        &restore_on_member(cluster, &["--yes"]),
        0,
        &["backup-retention", "no reachable node has", ABSENT_IMAGE],
    );
    back_up_now(cluster);
    let kept: Vec<_> = back_up_now(cluster).iter().map(|backup| backup["exemptFromRetention"] == true).collect();
    assert_eq!(kept, [true, true, false]);
    retention("1").ok();
    assert_eq!(back_up_now(cluster).len(), 1);

    // This backup's revision is close to the clock.
    with_file(cluster, "backup", &backup_file(cluster), &["--force", "--objects-only"]).ok();
    for _ in 0..2 {
        shell(cluster, "app", "true");
        let before = cluster.api.status().unwrap().revision;
        let restored = restore_on_member(cluster, &["--yes"]);
        assert!(restored.code == 0 && !restored.stderr.contains("busybox"), "{restored:?}");
        assert!(cluster.api.status().unwrap().revision > before + 100_000);
    }
}
