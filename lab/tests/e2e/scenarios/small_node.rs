//! The load of the benchmark `in-use`, on a node with little memory and a slow disk.

use std::{
    env, fs,
    process::{Child, Command},
    time::Duration,
};

use serde_json::Value;
use trellis_lab::bench::in_use::Load;
use trellis_lab_core::base::cgroup;

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("a_small_node_with_slow_syncs_carries_a_real_load", carry).long()];

/// Two rounds of the CronJobs.
const DEFAULT_SECONDS: u64 = 120;
/// About what a busy SD card takes.
const SYNC_DELAY: &str = "inject=fsync,fdatasync,syncfs:delay_enter=100ms";

/// Delays the syncs of a process until it is dropped.
struct SlowSyncs(Child);

impl SlowSyncs {
    fn of(pid: i32) -> Self {
        let mut strace = Command::new("strace");
        strace.args([
            "-fqq",
            "-b",
            "execve",
            "-o",
            "/dev/null",
            "-e",
            "trace=fsync,fdatasync,syncfs",
            "-e",
            SYNC_DELAY,
        ]);
        let slow = Self(strace.args(["-p", &pid.to_string()]).spawn().unwrap());
        until("strace to attach", || {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            if status.contains("TracerPid:\t0") { Err("not traced".to_owned()) } else { Ok(()) }
        });
        slow
    }
}

impl Drop for SlowSyncs {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// The member, the agent and netd.
fn daemons(lab: &OwnLab) -> [i32; 3] {
    let mut pids = cgroup::processes(&lab.lab.cgroups_of("n1").unwrap());
    // A child has its parent's name until it runs a program.
    pids.sort_by_key(|pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit(')').next()?.split_whitespace().nth(19)?.parse::<u64>().ok()
    });
    ["trellis-control", "trellis-node-ag", "trellis-netd"].map(|name| {
        let has_name = |pid: &&i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|c| c.trim() == name);
        *pids.iter().find(has_name).unwrap_or_else(|| panic!("{name} does not run"))
    })
}

/// It changes even if the node is NotReady only for a moment.
fn ready_since(lab: &OwnLab) -> Value {
    let node = lab.api.get("Node", "", "n1").unwrap().unwrap();
    let ready = node["status"]["conditions"].as_array().unwrap().iter().find(|c| c["type"] == "Ready").unwrap();
    assert_eq!(ready["status"], "True", "{ready}");
    ready["lastTransitionTime"].clone()
}

fn carry(_: &mut Cluster) -> Outcome {
    if Command::new("strace").arg("-V").output().is_err() {
        return Outcome::Skipped("strace is not installed".to_owned());
    }
    let seconds = env::var("TRELLIS_TEST_LOAD_SECONDS").map_or(DEFAULT_SECONDS, |text| text.parse().unwrap());
    let lab = OwnLab::up("small", "control_planes = 1\nworkers = 0\nmemory = 512\n");
    lab.import_web_image();
    lab.wait_all_nodes_ready();
    let (pids, since) = (daemons(&lab), ready_since(&lab));
    let _slow = pids.map(SlowSyncs::of);

    let load = Load::on_lab(&lab.lab).unwrap();
    load.install().unwrap();
    load.run(Duration::from_secs(seconds)).unwrap();

    assert_eq!(daemons(&lab), pids, "a daemon has restarted");
    assert_eq!(ready_since(&lab), since, "the node was NotReady");
    for event in lab.api.list("Event", "default", "").unwrap() {
        let reason = event["reason"].as_str().unwrap_or_default();
        assert!(!reason.contains("Evict") && reason != "NodeNotReady", "{event}");
    }
    // An evicted Pod stays as Failed, beside its replacement.
    let servers = lab.api.list("Pod", "default", "load").unwrap();
    assert_eq!(servers.len(), 30);
    for pod in servers {
        assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0, "{}", pod["status"]);
    }
    for cron_job in lab.api.list("CronJob", "default", "").unwrap() {
        assert!(seconds < DEFAULT_SECONDS || cron_job["status"]["lastSuccessfulTime"].is_string(), "{cron_job}");
    }
    Outcome::Passed
}
