//! Volumes of the [test driver](crate::csi_driver), which runs in Pods.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};
use serde_json::{Value, json};
use trellis_lab_core::backend::Backend as _;
use trellis_lab_core::base::wait;
use trellis_lab_core::cluster::workload::image::Entry;

use crate::cluster::{Cluster, LIMIT};
use crate::csi_driver::{ARGUMENT, FAILOVER_LABEL, NAME, STORAGE, TOPOLOGY_KEY};
use crate::harness::{Outcome, Scenario};
use crate::images::{self, Builder};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("a_csi_volume_follows_its_fenced_pod_and_is_mounted_again_after_a_reboot", failover).long().faults(),
    Scenario::new("an_undeclared_drivers_volume_moves_after_a_shutdown_but_not_for_fence_after", undeclared_driver)
        .long()
        .faults(),
    Scenario::new("a_csi_driver_takes_the_volumes_of_terminating_pods_from_a_dead_node", driver_failover)
        .long()
        .faults(),
];

const IMAGE: &str = "csi-test:1";
const FIRST: &str = "n5";
const SECOND: &str = "n4";
/// Where nodes see the shared directory.
const ON_NODE: &str = "/mnt/csi-storage";

#[track_caller]
fn eventually(what: &str, holds: impl FnMut() -> bool) {
    wait::until_true(what, LIMIT, holds).unwrap_or_else(|e| panic!("{e}"));
}

fn list(items: Vec<Value>) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

fn object(api_version: &str, kind: &str, name: &str, mut fields: Value) -> Value {
    fields["apiVersion"] = api_version.into();
    fields["kind"] = kind.into();
    fields["metadata"]["name"] = name.into();
    fields
}

/// Mounts the directory on a node, until that is powered off.
pub(super) fn connect_storage(cluster: &Cluster, node: &str, storage: &Path) {
    let tree =
        rustix::mount::open_tree(CWD, storage, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC);
    let tree = tree.unwrap();
    let namespace = File::open(format!("/proc/{}/ns/mnt", cluster.lab.init_of(node).unwrap().pid)).unwrap();
    let inside = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_FS).unwrap();
        setns(&namespace, CloneFlags::CLONE_NEWNS).unwrap();
        // The driver waits for a subdirectory, so it cannot start between these two steps.
        fs::create_dir_all(ON_NODE).unwrap();
        rustix::mount::move_mount(&tree, "", CWD, ON_NODE, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).unwrap();
    });
    inside.join().unwrap();
}

fn driver_pod(role: &str, nodes: &[&str]) -> Value {
    let mut mounts = vec![json!({"name": "storage", "mountPath": STORAGE})];
    mounts.extend(
        (role == "node")
            .then(|| json!({"name": "kubelet", "mountPath": "/var/lib/kubelet", "mountPropagation": "Bidirectional"})),
    );
    let on_nodes = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}]});
    let spec = json!({"serviceAccountName": "csi-test", "terminationGracePeriodSeconds": 1,
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [on_nodes]}}},
        "containers": [{"name": "driver", "image": IMAGE, "command": [format!("{STORAGE}/driver"), ARGUMENT, role],
            "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
            "securityContext": {"privileged": role == "node"}, "volumeMounts": mounts}],
        "volumes": [{"name": "storage", "hostPath": {"path": format!("{ON_NODE}/root"), "type": "Directory"}},
            {"name": "kubelet", "hostPath": {"path": "/var/lib/kubelet", "type": "Directory"}}]});
    json!({"spec": {"selector": {"matchLabels": {"csi": role}},
        "template": {"metadata": {"labels": {"csi": role}}, "spec": spec}}})
}

fn driver() -> Vec<Value> {
    let (rbac, storage) = ("rbac.authorization.k8s.io/v1", "storage.k8s.io/v1");
    let resources = ["persistentvolumes", "persistentvolumeclaims", "volumeattachments", "pods", "nodes"];
    let resources: Vec<String> = resources.iter().flat_map(|name| [(*name).into(), format!("{name}/status")]).collect();
    let rules = json!({"rules": [{"apiGroups": ["", "storage.k8s.io"], "resources": resources, "verbs": ["*"]}]});
    let binding = json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "csi-test"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "csi-test"}]});
    let spec = json!({"podInfoOnMount": true, "fsGroupPolicy": "File", "tokenRequests": [{"audience": "storage"}],
        "volumeLifecycleModes": ["Persistent", "Ephemeral"]});
    let class = json!({"provisioner": NAME, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true});
    let stage_secret = json!({"metadata": {"namespace": "kube-system"}, "stringData": {"password": "stage"}});
    vec![
        object("v1", "ServiceAccount", "csi-test", json!({})),
        object(rbac, "ClusterRole", "csi-test", rules),
        object(rbac, "ClusterRoleBinding", "csi-test", binding),
        object("v1", "Secret", "csi-stage", stage_secret),
        object("v1", "Secret", "csi-inline", json!({"stringData": {"password": "inline"}})),
        object(storage, "CSIDriver", NAME, json!({"spec": spec})),
        object(storage, "StorageClass", "shared", class),
        object("apps/v1", "DaemonSet", "csi-node", driver_pod("node", &[FIRST, SECOND])),
        object("apps/v1", "Deployment", "csi-controller", driver_pod("controller", &[SECOND])),
    ]
}

/// Returns the shared directory, which is `folder` in that of the cluster.
fn install_driver(cluster: &Cluster, folder: &str) -> PathBuf {
    let (storage, program) = (cluster.folder().join(folder), std::env::current_exe().unwrap());
    for name in ["volumes", "attached"] {
        fs::create_dir_all(storage.join("root").join(name)).unwrap();
    }
    // The image has only the program's libraries: the program is too large to import quickly.
    fs::copy(&program, storage.join("root/driver")).unwrap();
    images::import(
        cluster,
        &[Builder::new(IMAGE).program_at(&program, "/unused").entry(Entry::text("unused", 0o644, ""))],
    );
    [FIRST, SECOND].iter().for_each(|node| connect_storage(cluster, node, &storage));
    cluster.apply("csi-driver.json", &list(driver()));
    eventually("the driver on both nodes", || {
        let registered = cluster.trellis(&["get", "csinodes", "-o", "json"]).stdout.matches(NAME).count();
        registered >= 2 && cluster.api.list("Node", "", TOPOLOGY_KEY).is_ok_and(|nodes| nodes.len() == 2)
    });
    storage
}

/// A StatefulSet whose Pod prefers [`FIRST`], and notes what its volume holds when it starts.
fn database(name: &str, fence_after: Option<&str>) -> Value {
    let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [FIRST]}]});
    let spec = json!({"terminationGracePeriodSeconds": 1, "securityContext": {"runAsUser": 1000, "fsGroup": 2000},
        "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_node}]}},
        "containers": [{"name": "db", "image": IMAGE, "args": ["sh", "-c", "cat /data/file >/tmp/found; exec sleep 600"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "inline", "mountPath": "/inline"}]}],
        "volumes": [{"name": "inline", "csi": {"driver": NAME, "nodePublishSecretRef": {"name": "csi-inline"}}}]});
    let annotations = fence_after.map(|after| json!({"trellis.dev/fence-after": after}));
    let claim = json!({"metadata": {"name": "data"}, "spec": {"storageClassName": "shared",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let set = json!({"selector": {"matchLabels": {"app": name}}, "volumeClaimTemplates": [claim],
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
        "template": {"metadata": {"labels": {"app": name}, "annotations": annotations}, "spec": spec}});
    object("apps/v1", "StatefulSet", name, json!({"spec": set}))
}

fn shell(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.trellis(&["exec", pod, "--", "sh", "-c", script]).stdout
}

fn csi_mounts(cluster: &Cluster, node: &str) -> usize {
    let table = trellis_sandbox::mountinfo::MountTable::of(cluster.lab.init_of(node).unwrap().pid).unwrap();
    let is_csi = |point: &str| point.starts_with("/var/lib/kubelet/") && point.contains("csi/");
    table.mounts().filter(|mount| is_csi(&mount.mount_point.to_string_lossy())).count()
}

fn failover(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    let storage = install_driver(cluster, "csi");
    cluster.trellis(&["annotate", "csidriver", NAME, "trellis.dev/detach-fences=true"]).ok();
    let workloads = list(vec![database("fenced", Some("4s")), database("plain", None)]);
    cluster.apply("csi-workloads.json", &workloads);
    for name in ["fenced", "plain"] {
        assert_eq!(cluster.wait_ready("default", &format!("app={name}"), 1)[0].node, FIRST);
        let script =
            format!("echo {name} >/data/file && cat /inline/pod.name /inline/password && stat -c %g /data/file");
        assert_eq!(shell(cluster, &format!("{name}-0"), &script), format!("{name}-0inline2000\n"));
    }
    let tokens: Value = serde_json::from_str(&shell(cluster, "plain-0", "cat /inline/serviceAccount.tokens")).unwrap();
    assert!(tokens["storage"]["token"].is_string() && tokens["storage"]["expirationTimestamp"].is_string());

    // A new agent carries on from the records, without mounting anything twice.
    cluster.lab_command(&["daemon", "crash", FIRST, "node-agent"]).ok();
    let larger = json!({"spec": {"resources": {"requests": {"storage": "2Mi"}}}}).to_string();
    cluster.trellis(&["patch", "pvc", "data-plain-0", "-p", &larger]).ok();
    eventually("the expansion", || {
        let claim =
            cluster.api.get("PersistentVolumeClaim", "default", "data-plain-0").ok().flatten().unwrap_or_default();
        claim["status"]["capacity"]["storage"] == "2Mi" && claim["status"]["conditions"].is_null()
    });
    assert_eq!((shell(cluster, "plain-0", "cat /data/size").as_str(), csi_mounts(cluster, FIRST)), ("2097152", 6));
    let refused = cluster.trellis(&["volume", "move", "data-plain-0"]);
    assert!(refused.code != 0 && refused.stderr.contains(&format!("CSI driver {NAME}")), "{refused:?}");

    cluster.lab.kill(FIRST).unwrap();
    let mut rival = object("v1", "Pod", "rival", database("rival", None)["spec"]["template"].take());
    rival["spec"]["nodeName"] = SECOND.into();
    rival["spec"]["volumes"][0] = json!({"name": "inline", "emptyDir": {}});
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-plain-0"}});
    rival["spec"]["volumes"].as_array_mut().unwrap().push(claim);
    cluster.apply("csi-rival.json", &rival.to_string());
    cluster.wait_pod("fenced-0", "runs on the other node", |pod| {
        pod["spec"]["nodeName"] == SECOND && pod["status"]["phase"] == "Running"
    });
    eventually("the fenced Pod's data", || shell(cluster, "fenced-0", "cat /tmp/found") == "fenced\n");
    let why = cluster.trellis(&["why", "pod/rival"]).ok();
    assert!(why.contains(&format!("node {FIRST} is down")) && why.contains("out-of-service"), "{why}");
    cluster.trellis(&["delete", "pod", "rival"]).ok();

    // No detach would cut the other Pod off from its inline volume, so it stays with its node. That node's kubelet
    // directory now has empty mount points.
    let why = cluster.trellis(&["why", "pod/plain-0"]).ok();
    assert!(why.contains("writing to its volume \"inline\""), "{why}");
    cluster.start(FIRST);
    connect_storage(cluster, FIRST, &storage);
    eventually("the data after the reboot", || shell(cluster, "plain-0", "cat /tmp/found") == "plain\n");
    assert_eq!(csi_mounts(cluster, FIRST), 3);

    cluster.trellis(&["delete", "statefulset", "fenced", "plain"]).ok();
    remove_driver(cluster, &storage);
    Outcome::Passed
}

/// The claim and the Deployment that take the place of a StatefulSet from [`database`].
fn as_deployment(name: &str, mut set: Value) -> [Value; 2] {
    let spec = &mut set["spec"];
    let claim = object("v1", "PersistentVolumeClaim", name, spec["volumeClaimTemplates"][0].take());
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
    spec["template"]["spec"]["volumes"].as_array_mut().unwrap().push(volume);
    let fields = json!({"spec": {"selector": spec["selector"], "template": spec["template"]}});
    [claim, object("apps/v1", "Deployment", name, fields)]
}

#[track_caller]
fn wait_for_data(cluster: &Cluster, name: &str, node: &str) {
    eventually(&format!("the data of {name} on {node}"), || {
        let pods = cluster.ready_pods("default", &format!("app={name}"));
        matches!(&pods[..], [pod] if pod.node == node && shell(cluster, &pod.name, "cat /tmp/found").trim() == name)
    });
}

/// The driver's Pod is not critical, and must still be there to unmount the volumes.
fn undeclared_driver(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    let storage = install_driver(cluster, "csi-undeclared");
    let [claim, deployment] = as_deployment("moved", database("moved", None));
    cluster.apply("csi-workloads.json", &list(vec![claim, deployment, database("fenced", Some("4s"))]));
    for name in ["moved", "fenced"] {
        let pod = cluster.wait_ready("default", &format!("app={name}"), 1).remove(0);
        assert_eq!(pod.node, FIRST);
        assert_eq!(shell(cluster, &pod.name, &format!("echo {name} | tee /data/file")).trim(), name);
    }

    cluster.lab.kill(FIRST).unwrap();
    let advice = format!("trellis annotate csidriver {NAME} trellis.dev/detach-fences=true");
    eventually("the Event", || cluster.trellis(&["get", "events"]).stdout.contains(&advice));
    eventually("the advice of why", || cluster.trellis(&["why", "pod/fenced-0"]).stdout.contains("detach-fences=true"));
    cluster.start(FIRST);
    connect_storage(cluster, FIRST, &storage);
    ["moved", "fenced"].iter().for_each(|name| wait_for_data(cluster, name, FIRST));

    cluster.lab_command(&["shutdown", FIRST]).ok();
    ["moved", "fenced"].iter().for_each(|name| wait_for_data(cluster, name, SECOND));

    cluster.start(FIRST);
    connect_storage(cluster, FIRST, &storage);
    cluster.trellis(&["delete", "-f", cluster.folder().join("csi-workloads.json").to_str().unwrap()]).ok();
    remove_driver(cluster, &storage);
    Outcome::Passed
}

/// Without fencing, only the driver can release a volume, and it acts only on a Pod that is listed as terminating.
fn driver_failover(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    let storage = install_driver(cluster, "csi-failover");
    let names = ["stateful", "rolling"];
    let [stateful, rolling] = names.map(|name| {
        let mut set = database(name, None);
        let template = &mut set["spec"]["template"];
        template["metadata"]["labels"][FAILOVER_LABEL] = "true".into();
        template["spec"]["tolerations"] =
            json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2}]);
        set
    });
    let [claim, deployment] = as_deployment("rolling", rolling);
    cluster.apply("csi-workloads.json", &list(vec![stateful, claim, deployment]));
    for name in names {
        let pod = cluster.wait_ready("default", &format!("app={name}"), 1).remove(0);
        assert_eq!(pod.node, FIRST);
        assert_eq!(shell(cluster, &pod.name, &format!("echo {name} | tee /data/file")).trim(), name);
    }

    cluster.lab.kill(FIRST).unwrap();
    names.iter().for_each(|name| wait_for_data(cluster, name, SECOND));

    cluster.start(FIRST);
    connect_storage(cluster, FIRST, &storage);
    eventually("the cleanup on the node that returned", || {
        let left = cluster.lab_command(&["exec", FIRST, "--", "find", "/var/lib/kubelet", "-name", "vol_data.json"]);
        left.code == 0 && left.stdout.is_empty()
    });
    cluster.trellis(&["delete", "-f", cluster.folder().join("csi-workloads.json").to_str().unwrap()]).ok();
    remove_driver(cluster, &storage);
    Outcome::Passed
}

/// Also checks that the deleted workloads leave nothing behind, and that no call broke the rules.
fn remove_driver(cluster: &Cluster, storage: &Path) {
    eventually("the deletion of both volumes", || fs::read_dir(storage.join("root/volumes")).unwrap().count() == 0);
    assert_eq!([FIRST, SECOND].map(|node| csi_mounts(cluster, node)), [0, 0]);
    assert_eq!(fs::read_to_string(storage.join("root/violations")).unwrap_or_default(), "");
    eventually("the removal of their objects", || !cluster.trellis(&["get", "pv"]).stdout.contains(" shared "));
    cluster.trellis(&["delete", "-f", cluster.folder().join("csi-driver.json").to_str().unwrap()]).ok();
    // A registrar removes its socket when it stops.
    let socket = trellis_lab_core::disk::csi::node::registration_socket(NAME);
    cluster.lab_command(&["exec", SECOND, "--", "rm", socket.to_str().unwrap()]).ok();
    eventually("the driver's removal from the CSINode", || {
        let shown = cluster.trellis(&["get", "csinode", SECOND, "-o", "json"]);
        shown.code == 0 && !shown.stdout.contains(NAME)
    });
}
