//! A restore of volumes finds damage to their data only after it has begun.

use super::*;

const VOLUMES: &str = "/var/lib/trellis/node-agent/persistent-volumes";
const BOTH: [&str; 6] = ["--volumes-only", "--yes", "--claim", "default/data", "--claim", "default/wal"];
const READ_NOTES: &str = "cat /data/note /wal/note";

pub fn while_staging(_: &mut Cluster) -> Outcome {
    let cluster = &small_lab();
    start_application(cluster, "app", &pod("app"));
    shell(cluster, "app", "for dir in /data /wal; do head -c 4194304 /dev/urandom >$dir/large; done");
    let file = backup_file(cluster);
    with_file(cluster, "backup", &file, &[]).ok();
    let intact = fs::read(&file).unwrap();
    shell(cluster, "app", "echo new >/data/note; echo new >/wal/note");
    let started = || shell(cluster, "app", "cut -d' ' -f22 /proc/1/stat");
    let started_before = started();

    // In the first volume, and in the second, when the first is staged.
    for at in [intact.len() / 4, intact.len() * 3 / 4] {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        fs::write(&file, damaged).unwrap();
        assert_says(&with_file(cluster, "restore", &file, &BOTH), 1, &["is damaged", "no data was replaced"]);
        let status = cluster.trellis(&["cluster", "restore-status", "-o", "json"]).ok();
        assert_eq!(serde_json::from_str::<Value>(&status).unwrap()["phase"], "Cancelled");
        until("the staged data to be deleted", || {
            let find = format!("find {VOLUMES} -name large | wc -l");
            let found = cluster.lab.run(WORKER, &["sh", "-c", &find], &BTreeMap::new()).unwrap().stdout;
            if found.trim() == "2" { Ok(()) } else { Err(found) }
        });
        // Whichever volume has the damage.
        assert_says(&with_file(cluster, "restore", &file, &BOTH[..4]), 1, &["is damaged"]);
        assert_eq!(shell(cluster, "app", READ_NOTES), "new\nnew\n");
        assert_eq!(started(), started_before, "the Pod was restarted");
    }

    fs::write(&file, intact).unwrap();
    with_file(cluster, "restore", &file, &BOTH).ok();
    assert_eq!(shell(cluster, "app", READ_NOTES), "old\nold\n");
    Outcome::Passed
}
