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
    let is_root_on_disk = released_level(cluster) >= 4;
    let durability = if is_root_on_disk { Durability::Disk } else { Durability::Unaffected };
    assert_eq!(cluster.lab.durability(WORKER, Path::new("/mnt")), durability);

    lab(&released, "snapshot save released").ok();
    for line in ["snapshot save running", &format!("kill {WORKER}")] {
        let ran = lab(current, line);
        if is_root_on_disk {
            ran.ok();
        } else {
            assert!(ran.code != 0 && ran.stderr.contains("only in memory"), "{line}: {ran:?}");
        }
    }
    let kept = if is_root_on_disk { ALL } else { STORED };
    lab(&released, "stop").ok();
    lab(current, "start --all").ok();
    assert_has(kept);
    if is_root_on_disk {
        lab(current, "snapshot restore running").ok();
        assert_has(kept);
    }
    lab(current, "snapshot restore released").ok();
    assert_has(kept);
    Outcome::Passed
}
