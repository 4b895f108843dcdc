//! The current `trellis-lab` on a lab, and a snapshot, that a released one has made.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use trellis_lab_core::backend::{Backend, ChaosBackend, Durability};

use super::{WORKER, released_level};
use crate::{
    cluster::{Cluster, LIMIT, lab_exe, run},
    harness::Outcome,
};

/// Before level 4, a node's disk and its snapshots had only these.
const STORED: &str = "/etc/trellis/note /var/lib/trellis/note /var/lib/kubelet/note";
const ALL: &str = "/etc/trellis/note /var/lib/trellis/note /var/lib/kubelet/note /mnt/upgrade/note /etc/note";

pub fn open_with_their_data(cluster: &mut Cluster) -> Outcome {
    let released = fs::read_link(format!("/proc/{}/exe", cluster.lab.init_of(WORKER).unwrap().pid)).unwrap();
    let current = lab_exe();
    let lab = |program: &Path, line: &str| {
        let mut command = Command::new(program);
        command.env("TRELLIS_CONFIG", cluster.folder().join("contexts.json")).env("TRELLIS_LAB_OFFLINE", "1");
        run(command.args(["--name", &cluster.name]).args(line.split(' ')), LIMIT * 5)
    };
    let shell = |script: &str| {
        let output = cluster.lab.run(WORKER, &["sh", "-ec", script], &BTreeMap::new()).unwrap();
        assert_eq!(output.code, 0, "{script}: {}", output.stderr);
        output.stdout
    };
    let uid = || cluster.trellis(&["get", "node", WORKER, "-o", "jsonpath={.metadata.uid}"]).ok();
    let first_uid = uid();
    let assert_has = |files: &str| {
        assert_eq!(shell(&format!("cat {files}")), "kept\n".repeat(files.split(' ').count()));
        assert_eq!(uid(), first_uid, "the node has joined again");
        assert_eq!(cluster.lab.durability(WORKER, Path::new("/mnt")), Durability::Disk);
        shell(&format!("rm {files}"));
    };
    shell(&format!("mkdir -p /mnt/upgrade /var/lib/kubelet; echo kept | tee {ALL}; sync -f /var/lib/trellis"));
    let (durability, in_snapshot) =
        if released_level(cluster) < 4 { (Durability::Unaffected, STORED) } else { (Durability::Disk, ALL) };
    assert_eq!(cluster.lab.durability(WORKER, Path::new("/mnt")), durability);

    // `stop` and snapshots came with the same release.
    let has_snapshots = lab(&released, "snapshot --help").code == 0;
    if has_snapshots {
        lab(&released, "snapshot save released").ok();
    }
    lab(current, "snapshot save running").ok();
    lab(current, &format!("kill {WORKER}")).ok();
    lab(if has_snapshots { &released } else { current }, "stop").ok();
    lab(current, "start --all").ok();
    assert_has(ALL);
    lab(current, "snapshot restore running").ok();
    assert_has(ALL);
    if has_snapshots {
        lab(current, "snapshot restore released").ok();
        assert_has(in_snapshot);
    }
    Outcome::Passed
}
