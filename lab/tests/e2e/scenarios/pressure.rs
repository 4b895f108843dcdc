//! Eviction under disk, memory and PID pressure.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use serde_json::{Value, json};
use trellis_lab_core::backend::Backend;
use trellis_lab_core::base::wait;
use trellis_lab_core::cluster::api::condition;
use trellis_lab_core::cluster::workload::web;

use crate::cluster::{Cluster, LIMIT};
use crate::harness::{Outcome, Scenario};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("memory_pressure_evicts_the_pod_above_its_request_and_spares_the_daemons", memory),
    Scenario::new("pid_pressure_evicts_a_fork_bomb_and_spares_the_daemons", pids).long().quiet(),
    Scenario::new("memory_pressure_spares_running_pods_when_their_limit_is_lowered", lowered_limit).long(),
    Scenario::new("disk_pressure_evicts_a_volumes_writer_and_deletes_work_on_full_members", disk).long(),
    Scenario::new("inode_pressure_evicts_the_pod_with_the_files", inodes).long(),
];

const WORKER: &str = "n5";
const AGENT_DATA: &str = "/var/lib/trellis/node-agent";
/// Takes every free block of the current directory's file system, without writing to the lab's machine.
const FILL: &str = "size=$((1 << 36)); n=0; while [ $size -ge 4096 ]; do n=$((n + 1)); \
                    $FALLOCATE -l $size fill$n 2>/dev/null || size=$((size / 2)); done";

#[track_caller]
fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT, look).unwrap_or_else(|error| panic!("{error}"))
}

#[track_caller]
fn shell(cluster: &Cluster, node: &str, script: &str) -> String {
    let output = cluster.lab.run(node, &["sh", "-ec", script], &BTreeMap::new()).unwrap();
    assert_eq!(output.code, 0, "{script}: {}", output.stderr);
    output.stdout
}

fn agent(cluster: &Cluster, action: &str, node: &str) {
    cluster.lab_command(&["daemon", action, node, "node-agent"]);
}

/// Runs when a scenario ends, however it ends.
struct Finally<F: FnMut()>(F);

impl<F: FnMut()> Drop for Finally<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Limits the worker's own cgroup. Afterwards a new agent starts without the pressure conditions.
fn limit_worker<'a>(cluster: &'a Cluster, files: &[(&str, &'a str)], limit: u64) -> Finally<impl FnMut() + use<'a>> {
    let dirs = cluster.lab.cgroups_of(WORKER).unwrap();
    let candidates = dirs.iter().flat_map(|dir| files.iter().map(|(name, none)| (dir.path.join(name), *none)));
    let (file, none): (PathBuf, &str) = candidates.into_iter().find(|(file, _)| file.exists()).unwrap();
    fs::write(&file, limit.to_string()).unwrap();
    Finally(move || {
        drop(fs::write(&file, none));
        agent(cluster, "stop", WORKER);
        agent(cluster, "start", WORKER);
    })
}

fn limit_memory(cluster: &Cluster, mib: u64) -> Finally<impl FnMut() + use<'_>> {
    limit_worker(cluster, &[("memory.limit_in_bytes", "-1"), ("memory.max", "max")], mib << 20)
}

fn pod(name: &str, node: &str, script: &str) -> Value {
    let container = json!({"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"}, "spec": {
        "nodeName": node, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container]}})
}

fn with_volume(mut pod: Value, mut volume: Value) -> Value {
    volume["name"] = json!("data");
    pod["spec"]["volumes"] = json!([volume]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    pod
}

fn holds_memory(name: &str, mib: u64) -> Value {
    pod(name, WORKER, &format!("busybox dd if=/dev/zero bs={mib}M count=1 | sleep 600"))
}

fn start(cluster: &Cluster, pod: &Value) {
    cluster.api.apply(pod).unwrap();
    cluster.wait_pod(pod["metadata"]["name"].as_str().unwrap(), "Ready", |pod| condition(pod, "Ready") == Some("True"));
}

fn failed(cluster: &Cluster, name: &str) -> Value {
    cluster.wait_pod(name, "Failed", |pod| pod["status"]["phase"] == "Failed")
}

#[track_caller]
fn assert_evicted(cluster: &Cluster, name: &str, message: &str) -> Value {
    let pod = failed(cluster, name);
    assert_eq!(pod["status"]["reason"], "Evicted", "{pod}");
    assert!(pod["status"]["message"].as_str().unwrap().contains(message), "{pod}");
    pod
}

#[track_caller]
fn assert_undisturbed(cluster: &Cluster, name: &str) {
    cluster.trellis(&["exec", name, "--", "echo"]).ok();
    let pod = cluster.api.get("Pod", "default", name).unwrap().unwrap();
    assert_eq!(pod["status"]["phase"], "Running", "{pod}");
}

#[track_caller]
fn wait_node(cluster: &Cluster, name: &str, what: &str, holds: impl Fn(&Value) -> bool) {
    until(&format!("{name} to have {what}"), || {
        let node = cluster.api.get("Node", "", name).map_err(|error| error.to_string())?.unwrap_or_default();
        if holds(&node) { Ok(()) } else { Err(node.to_string()) }
    });
}

#[track_caller]
fn wait_pressure(cluster: &Cluster, node: &str, kind: &str, taint: &str) {
    wait_node(cluster, node, kind, |node| {
        condition(node, kind) == Some("True") && node["spec"]["taints"].to_string().contains(taint)
    });
}

fn wait_event(cluster: &Cluster, node: &str, reason: &str) {
    until(reason, || {
        let events = cluster.api.list("Event", "default", "").map_err(|error| error.to_string())?;
        let found = events.iter().any(|event| event["reason"] == reason && event["involvedObject"]["name"] == node);
        found.then_some(()).ok_or_else(|| "no such Event".to_owned())
    });
}

/// The process IDs of the worker's daemons.
fn daemons(cluster: &Cluster) -> String {
    let found = shell(cluster, WORKER, "grep -lsE '^trellis-(node|netd)' /proc/[0-9]*/comm || true");
    assert_eq!(found.lines().count(), 2, "{found}");
    found
}

fn memory(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.import_web_image();
    let limit = limit_memory(cluster, 512);
    // Minus the reservation of 64Mi and the threshold of 100Mi.
    wait_node(cluster, WORKER, "less memory", |node| {
        node["status"]["capacity"]["memory"] == "524288Ki" && node["status"]["allocatable"]["memory"] == "356352Ki"
    });
    let before = daemons(cluster);
    let mut larger = holds_memory("within-request", 200);
    larger["spec"]["containers"][0]["resources"] = json!({"requests": {"memory": "250Mi"}});
    start(cluster, &larger);

    cluster.api.apply(&holds_memory("above-request", 170)).unwrap();
    let evicted = assert_evicted(cluster, "above-request", "The node was low on resource: memory.");
    assert_eq!(condition(&evicted, "DisruptionTarget"), Some("True"));
    wait_pressure(cluster, WORKER, "MemoryPressure", "memory-pressure");
    let why = cluster.trellis(&["why", "pod/above-request"]).stdout;
    assert!(why.contains("resources.requests.memory"), "{why}");

    let mut burstable = pod("burstable", "", "sleep 600");
    burstable["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": WORKER});
    burstable["spec"]["containers"][0]["resources"] = json!({"requests": {"memory": "1Mi"}});
    cluster.api.apply(&burstable).unwrap();
    cluster.wait_pod("burstable", "refused", |pod| condition(pod, "PodScheduled") == Some("False"));
    let why = cluster.trellis(&["why", "pod/burstable"]).stdout;
    assert!(why.contains("has the taint node.kubernetes.io/memory-pressure"), "{why}");

    // Too fast for eviction: the kernel stops it at the limit of the Pods' cgroup.
    cluster.api.apply(&pod("best-effort", WORKER, "sleep 600")).unwrap();
    let mut sudden = holds_memory("sudden", 2000);
    sudden["spec"]["containers"][0]["command"] = json!(["busybox", "dd", "if=/dev/zero", "of=/dev/null", "bs=2000M"]);
    sudden["spec"]["containers"][0]["resources"] = json!({"requests": {"memory": "1Mi"}});
    cluster.api.apply(&sudden).unwrap();
    let status = &failed(cluster, "sudden")["status"];
    assert!(status["containerStatuses"][0]["state"]["terminated"]["exitCode"] == 137, "{status}");
    assert_evicted(cluster, "best-effort", "The node had condition: [MemoryPressure]");
    assert_undisturbed(cluster, "within-request");
    assert_eq!(daemons(cluster), before);
    drop(limit);
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}

/// As after an upgrade from a release that set no limit.
fn lowered_limit(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.import_web_image();
    start(cluster, &holds_memory("large", 1600));
    let used = "cat /sys/fs/cgroup/memory/trellis/memory.usage_in_bytes /sys/fs/cgroup/trellis/memory.current \
                2>/dev/null || true";
    until("the Pod to take its memory", || {
        let bytes: u64 = shell(cluster, WORKER, used).trim().parse().unwrap();
        if bytes >= 1600 << 20 { Ok(()) } else { Err(bytes.to_string()) }
    });
    agent(cluster, "stop", WORKER);
    // With 180Mi reserved and a threshold of 100Mi, the Pod is now above what is allocatable.
    let limit = limit_memory(cluster, 1800);
    agent(cluster, "start", WORKER);
    wait_node(cluster, WORKER, "less memory", |node| node["status"]["allocatable"]["memory"] == "1556480Ki");
    // A BestEffort Pod is admitted only without memory pressure.
    start(cluster, &pod("next", WORKER, "sleep 600"));
    assert_undisturbed(cluster, "large");
    drop(limit);
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}

fn pids(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.import_web_image();
    let limit = limit_worker(cluster, &[("pids.max", "max")], 400);
    until("the Pods' limit", || {
        let limit =
            shell(cluster, WORKER, "cat /sys/fs/cgroup/pids/trellis/pids.max || cat /sys/fs/cgroup/trellis/pids.max");
        if limit.trim() == "300" { Ok(()) } else { Err(limit) }
    });
    let before = daemons(cluster);
    start(cluster, &pod("bystander", WORKER, "sleep 600"));
    cluster.api.apply(&pod("bomb", WORKER, "(while :; do sleep 600 & done); exec sleep 600")).unwrap();
    assert_evicted(cluster, "bomb", "The node was low on resource: pids.");
    wait_pressure(cluster, WORKER, "PIDPressure", "pid-pressure");
    wait_event(cluster, WORKER, "NodeHasInsufficientPID");
    // The transition period ends by itself.
    cluster.wait_all_nodes_ready();
    assert_undisturbed(cluster, "bystander");
    assert_eq!(daemons(cluster), before);
    drop(limit);
    Outcome::Passed
}

fn disk(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    if !cluster.lab.layout().node("n1").path("data.ext4").exists() {
        return Outcome::Skipped("the nodes have no disks of their own to fill".to_owned());
    }
    cluster.import_web_image();
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "filled", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}}});
    cluster.api.apply(&claim).unwrap();
    let greedy = format!(
        "cd /data; echo kept >marker; until [ -e go ]; do sleep 0.1; done; FALLOCATE='busybox fallocate'; {FILL}; \
         while :; do busybox head -c 65536 /dev/zero >>more 2>/dev/null || sleep 0.02; done"
    );
    let source = json!({"persistentVolumeClaim": {"claimName": "filled"}});
    start(cluster, &with_volume(pod("writer", "n1", &greedy), source));
    let neighbour = pod("neighbour", "n1", "busybox head -c 30000000 /dev/zero >/data/file; sleep 600");
    start(cluster, &with_volume(neighbour, json!({"emptyDir": {}})));
    let bound = cluster.api.get("PersistentVolumeClaim", "default", "filled").unwrap().unwrap();
    let volume = bound["spec"]["volumeName"].as_str().unwrap();
    let data = format!("{AGENT_DATA}/persistent-volumes/{volume}");

    let fillers = Finally(|| {
        let script = format!("rm -rf /var/lib/trellis/filler {data}/fill*");
        for member in ["n1", "n2", "n3"] {
            drop(cluster.lab.run(member, &["sh", "-c", &script], &BTreeMap::new()));
        }
    });
    for member in ["n2", "n3"] {
        let script = format!("mkdir /var/lib/trellis/filler; cd /var/lib/trellis/filler; FALLOCATE=fallocate; {FILL}");
        shell(cluster, member, &script);
    }
    shell(cluster, "n1", &format!("touch {data}/go"));
    assert_evicted(cluster, "writer", "Its claim \"filled\"");
    wait_pressure(cluster, "n1", "DiskPressure", "disk-pressure");
    wait_event(cluster, "n1", "EvictionWouldNotHelp");
    assert_eq!(shell(cluster, "n1", &format!("cat {data}/marker")), "kept\n");
    let neighbour = cluster.api.get("Pod", "default", "neighbour").unwrap().unwrap();
    assert_eq!(condition(&neighbour, "Ready"), Some("True"), "{neighbour}");
    let refused = cluster.trellis(&["create", "configmap", "while-full"]);
    // The second applies if n1 leads and its agent has reclaimed some space.
    let causes = ["is full", "no quorum of members with free disk space"];
    assert!(refused.code != 0 && causes.iter().any(|cause| refused.stderr.contains(cause)), "{refused:?}");

    cluster.trellis(&["delete", "pod", "writer"]).ok();
    cluster.trellis(&["delete", "pvc", "filled"]).ok();
    until("the volume to be deleted", || match cluster.api.get("PersistentVolume", "", volume) {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    shell(cluster, "n1", &format!("test ! -e {data}"));
    drop(fillers);
    until("writes to resume", || {
        let created = cluster.trellis(&["create", "configmap", "after-pressure"]);
        if created.code == 0 { Ok(()) } else { Err(created.stderr) }
    });
    cluster.trellis(&["delete", "configmap", "after-pressure"]).ok();
    cluster.wait_all_nodes_ready();
    assert_undisturbed(cluster, "neighbour");
    Outcome::Passed
}

fn inodes(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.import_web_image();
    agent(cluster, "stop", WORKER);
    let restore = Finally(|| {
        agent(cluster, "stop", WORKER);
        drop(cluster.lab.run(WORKER, &["umount", "-l", AGENT_DATA], &BTreeMap::new()));
        agent(cluster, "start", WORKER);
    });
    // Room for what is there, and for 3,000 more files.
    let small = format!(
        "dir=$(mktemp -d); mount -t tmpfs -o nr_inodes=$(($(find {AGENT_DATA} | wc -l) + 3000)) small $dir; \
         cp -a {AGENT_DATA}/. $dir; mount --bind $dir {AGENT_DATA}; umount $dir"
    );
    shell(cluster, WORKER, &small);
    agent(cluster, "start", WORKER);
    let empty_dir = || json!({"emptyDir": {}});
    let large = pod("one-large-file", WORKER, "busybox head -c 30000000 /dev/zero >/data/file; sleep 600");
    start(cluster, &with_volume(large, empty_dir()));
    let many = pod("many-files", WORKER, "n=0; while echo >/data/$n; do n=$((n + 1)); done; sleep 600");
    cluster.api.apply(&with_volume(many, empty_dir())).unwrap();
    assert_evicted(cluster, "many-files", "The node was low on resource: inodes.");
    wait_pressure(cluster, WORKER, "DiskPressure", "disk-pressure");
    cluster.wait_all_nodes_ready();
    assert_undisturbed(cluster, "one-large-file");
    cluster.trellis(&["delete", "pod", "one-large-file", "many-files"]).ok();
    drop(restore);
    Outcome::Passed
}
