//! Device plugins and CDI, with the lab's test devices.

use std::fs;

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    cluster::workload::web,
    node::devices::{self, RESOURCE, UNHEALTHY_DIR},
};

use super::dashboard::with_browser;
use crate::{
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
    own_lab::OwnLab,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("devices_reach_only_the_pods_that_hold_them", plugins).no_faults(),
    Scenario::new("devices_fail_in_a_chaos_test_and_on_the_dashboard", chaos).long(),
];

const TOPOLOGY: &str = "[[nodes]]\nname = 'n1'\nroles = ['control-plane', 'worker']\ndevices = 2\n";
/// Like NVIDIA's, it has a device, a library, and a hook that adds a link to the container's root.
const CDI: &str = r#"
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices: [{name: all, containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/fuse}]}}]
containerEdits:
  mounts: [{hostPath: /etc/cdi/driver, containerPath: /usr/lib/libcuda.so.1, options: [ro, nosuid, nodev, bind]}]
  hooks:
  - hookName: createContainer
    path: /bin/sh
    args: [sh, -ec, 'bundle=$(grep -o "\"bundle\":\"[^\"]*" | cut -d\" -f4); ln -s libcuda.so.1 $bundle/rootfs/usr/lib/libcuda.so']
    env: ['PATH=/usr/bin:/bin']
"#;

/// It has the node's device at `/node-device`, which only a cgroup rule keeps it from opening.
fn pod(name: &str, devices: u32) -> Value {
    let container = json!({"name": "c", "image": web::IMAGE, "securityContext": {"runAsUser": 0},
        "env": [{"name": "NVIDIA_VISIBLE_DEVICES", "value": "all"}], "resources": {"limits": {RESOURCE: devices}},
        "volumeMounts": [{"name": "device", "mountPath": "/node-device"}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"terminationGracePeriodSeconds": 1,
        "containers": [container], "volumes": [{"name": "device", "hostPath": {"path": "/dev/fuse"}}]}})
}

fn container(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

#[track_caller]
fn wait_for_health(lab: &Cluster, name: &str, health: &str) -> Value {
    lab.wait_pod(name, health, |pod| container(pod)["allocatedResourcesStatus"][0]["resources"][0]["health"] == health)
}

#[track_caller]
fn wait_for_counts(lab: &Cluster, capacity: &str, allocatable: &str) {
    let waited = wait::until("the Node's devices", LIMIT, || {
        let node = lab.api.get("Node", "", "n1").map_err(|error| error.to_string())?.unwrap_or_default();
        let counts = ["capacity", "allocatable"].map(|field| &node["status"][field][RESOURCE]);
        if counts == [capacity, allocatable] { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    waited.unwrap();
}

#[track_caller]
fn wait_for_text(lab: &Cluster, args: &[&str], expected: &str) {
    let waited = wait::until(expected, LIMIT, || {
        let printed = lab.trellis(args).stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        if printed.contains(expected) { Ok(()) } else { Err(printed) }
    });
    waited.unwrap();
}

#[track_caller]
fn patch_status(lab: &Cluster, patch: &Value) {
    lab.trellis(&["patch", "node", "n1", "--subresource=status", "--type=json", "-p", &patch.to_string()]).ok();
}

fn plugins(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("dev", TOPOLOGY);
    lab.import_web_image();
    lab.on_node(
        "n1",
        &format!("mkdir -p /etc/cdi; echo driver >/etc/cdi/driver; cat >/etc/cdi/gpu.yaml <<'EOF'{CDI}EOF"),
    );
    // The files must survive the power cut below.
    lab.on_node("n1", "sync -f /etc/cdi/gpu.yaml");
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "gpu"}, "handler": "nvidia"});
    lab.apply("class.json", &class.to_string());
    wait_for_counts(&lab, "2", "2");
    let mut gpu = pod("gpu", 0);
    gpu["spec"]["runtimeClassName"] = "gpu".into();
    for manifest in [pod("holder", 1), pod("plain", 0), gpu] {
        lab.api.apply(&manifest).unwrap();
    }
    let open_device = "test -c /dev/$TEST_DEVICES; true <>/dev/$TEST_DEVICES; true </node-device; echo $TEST_DEVICES";
    let open_gpu = "test -c /dev/nvidia0; true <>/dev/nvidia0; cat /usr/lib/libcuda.so";
    assert_eq!(lab.in_pod("holder", open_device), "test-1\n");
    assert_eq!(lab.in_pod("gpu", open_gpu), "driver\n");
    let denied = lab.in_pod("plain", "test ! -e /dev/nvidia0; cat /node-device 2>&1 || true");
    assert!(denied.contains("can't open") && denied.contains("not permitted"), "{denied}");

    let mut forced = pod("forced", 2);
    forced["spec"]["nodeName"] = "n1".into();
    lab.api.apply(&pod("greedy", 2)).unwrap();
    wait_for_text(&lab, &["why", "pod/greedy"], "test-1 is held by default/holder");
    lab.api.apply(&forced).unwrap();

    lab.on_node("n1", &format!("mkdir -p {UNHEALTHY_DIR}; touch {UNHEALTHY_DIR}/test-1"));
    wait_for_counts(&lab, "2", "1");
    let before = wait_for_health(&lab, "holder", "Unhealthy");
    wait_for_text(&lab, &["describe", "node", "n1"], "test-1 Unhealthy default/holder (c)");
    wait_for_text(
        &lab,
        &["why", "pod/holder"],
        "device test-1 (trellis.dev/test-device) of container \"c\" is unhealthy",
    );
    lab.on_node("n1", &format!("rm {UNHEALTHY_DIR}/test-1"));
    lab.wait_pod("forced", "rejected", |pod| pod["status"]["reason"] == "UnexpectedAdmissionError");

    lab.lab.stop_daemon("n1", "device-plugin").unwrap();
    wait_for_counts(&lab, "2", "0");
    wait_for_health(&lab, "holder", "Unknown");
    wait_for_text(&lab, &["why", "node/n1"], "is not registered on node n1");
    // Node Feature Discovery adds a resource only to the capacity, and later removes it from both lists.
    let slots =
        |op: &str, list: &str| json!({"op": op, "path": format!("/status/{list}/example.com~1slots"), "value": "7"});
    patch_status(&lab, &json!([slots("add", "capacity")]));
    lab.run("daemon restart n1 node-agent").ok();
    wait_for_text(&lab, &["get", "node", "n1", "-o", r"jsonpath={.status.allocatable.example\.com/slots}"], "7");
    patch_status(&lab, &json!([slots("remove", "capacity"), slots("remove", "allocatable")]));
    lab.run("daemon start n1 device-plugin").ok();
    let after = wait_for_health(&lab, "holder", "Healthy");
    assert_eq!(container(&after)["containerID"], container(&before)["containerID"]);
    lab.api.apply(&pod("second", 1)).unwrap();
    assert_eq!(lab.in_pod("second", open_device), "test-0\n");

    lab.run("kill n1").ok();
    lab.run("start n1").ok();
    assert_eq!(["holder", "second"].map(|name| lab.in_pod(name, open_device)), ["test-1\n", "test-0\n"]);
    assert_eq!(lab.in_pod("gpu", open_gpu), "driver\n");
    for name in ["holder", "second"] {
        lab.api.delete("Pod", "default", name, None).unwrap();
    }
    assert_eq!(lab.in_pod("greedy", "echo $TEST_DEVICES"), "test-0,test-1\n");
    Outcome::Passed
}

fn chaos(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up("devc", TOPOLOGY);
    lab.import_web_image();
    lab.api.apply(&pod("holder", 1)).unwrap();
    wait_for_health(&lab, "holder", "Healthy");
    let (scenario, report) = (lab.folder().join("devices.toml"), lab.folder().join("report"));
    fs::write(&scenario, "settle = '1s'\n[[fault]]\nkind = 'device-failure'\nnode = 'n1'\nduration = '2s'\n").unwrap();
    lab.run(&format!("chaos run {} --report {}", scenario.display(), report.display())).ok();
    let report: Value = serde_json::from_slice(&fs::read(report.join("report.json")).unwrap()).unwrap();
    let fault = &report["faults"][0];
    assert_eq!(fault["effect"]["evidence"], "Node n1 reports device test-1 as unhealthy");
    assert_eq!(fault["undone"]["evidence"], "Node n1 reports device test-1 as healthy");

    with_browser(&lab, |browser| {
        browser.wait_for_text(".devices", "trellis.dev/test-device: 2/2 healthy");
        let markers = devices::unhealthy_dir(&lab.lab.layout().node("n1"));
        fs::create_dir_all(&markers).and_then(|()| fs::write(markers.join("test-1"), "")).unwrap();
        browser.wait_for_text(".devices .bad", "1/2 healthy");
        browser.wait_for_text("#nodes", "holds test-1 (unhealthy)");
    })
}
