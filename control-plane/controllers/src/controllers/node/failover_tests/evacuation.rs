//! Planned shutdowns and failed disks.

use k8s_openapi::api::discovery::v1::EndpointSlice;
use trellis_model::evacuation::Evacuation::{self, DiskFailure, ShutdownPending, ShuttingDown};
use trellis_model::evacuation::STOPPED_BY_SHUTDOWN;

use super::*;
use crate::controllers::node::{READY, set_condition, taints};

pub(super) fn announce(sim: &mut Sim, node: &str, evacuation: Option<Evacuation>) {
    let (status, reason) = evacuation.map_or(("True", "NodeAgentReady"), |why| ("False", why.reason()));
    let now = sim.now;
    sim.update("", node, |node: &mut Node| set_condition(node, READY, status, reason, "", &now));
    sim.settle();
}

/// The node's state a second later, in which no agent has started a Pod.
fn next_state(sim: &mut Sim, node: &str) -> Option<Evacuation> {
    sim.pass(Duration::from_secs(1));
    sim.settle();
    Evacuation::of(&sim.get_node(node))
}

pub(super) fn report_stopped(sim: &mut Sim, pod: &Pod) {
    sim.report(&ObjectKey::of(Resource::Pod, &pod.metadata), "Running", |pod| {
        let status = pod.status.as_mut().unwrap();
        status.conditions.iter_mut().flatten().find(|c| c.type_ == "Ready").unwrap().status = "False".into();
        let container = json!({"name": "c", "state": {"waiting": {"reason": STOPPED_BY_SHUTDOWN}}});
        status.container_statuses = Some(vec![serde_json::from_value(container).unwrap()]);
    });
    sim.settle();
}

fn expose(sim: &mut Sim) {
    sim.apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}));
    sim.run();
}

/// Binds the claim `data` to a volume with this source.
pub(super) fn claim(sim: &mut Sim, mode: &str, mut source: Value) {
    merge::rfc7386(&mut source, &json!({"accessModes": [mode], "capacity": {"storage": "1Gi"}}));
    sim.apply(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "data"}, "spec": source}));
    sim.apply(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": "default", "name": "data"},
        "spec": {"accessModes": [mode], "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}}}));
    sim.run();
}

/// How many endpoints are ready, and how many are serving.
fn endpoints(sim: &Sim) -> (usize, usize) {
    let of_pods =
        sim.list::<EndpointSlice>().into_iter().flat_map(|s| s.endpoints.unwrap()).filter(|e| e.target_ref.is_some());
    let all: Vec<_> = of_pods.filter_map(|endpoint| endpoint.conditions).collect();
    (all.iter().filter(|c| c.ready == Some(true)).count(), all.iter().filter(|c| c.serving == Some(true)).count())
}

#[test]
fn the_last_replica_serves_until_its_replacement_is_ready_and_then_returns() {
    let mut sim = cluster();
    sim.set("node-failover-delay", "3600s");
    run(&mut sim, "Deployment", 1, json!({}));
    expose(&mut sim);
    let (node, original) = (first_node(&sim), sim.pods().remove(0));
    announce(&mut sim, &node, Some(ShutdownPending));
    sim.restart_leader();
    assert_eq!((next_state(&mut sim, &node), sim.pods().len(), endpoints(&sim)), (Some(ShutdownPending), 2, (1, 1)));
    sim.run();
    assert_eq!((next_state(&mut sim, &node), endpoints(&sim)), (Some(ShuttingDown), (1, 2)));
    report_stopped(&mut sim, &original);
    assert_eq!(endpoints(&sim), (1, 1));
    announce(&mut sim, &node, None);
    sim.run();
    assert_eq!(uids(&sim), BTreeSet::from_iter(original.metadata.uid));
    assert_eq!(endpoints(&sim), (1, 1));
}

#[test]
fn a_shutdown_waits_only_for_a_replacement_that_is_needed_and_possible() {
    let pinned = || pod_spec(json!({"nodeSelector": {"kubernetes.io/hostname": "n1"}}));
    for (kind, replicas, patch, pods) in [
        ("Deployment", 3, json!({}), 4),
        ("Deployment", 1, pinned(), 2),
        ("Deployment", 1, pod_spec(json!({"nodeName": "n1"})), 1),
        ("StatefulSet", 1, pinned(), 1),
        ("DaemonSet", 3, json!({"replicas": null}), 3),
    ] {
        let mut sim = cluster();
        run(&mut sim, kind, replicas, patch);
        expose(&mut sim);
        let (before, replicas) = (uids(&sim), replicas as usize);
        announce(&mut sim, "n1", Some(ShutdownPending));
        assert!((0..3).any(|_| next_state(&mut sim, "n1") == Some(ShuttingDown)), "{kind}");
        assert_eq!((sim.pods().len(), endpoints(&sim)), (pods, (replicas - 1, replicas)), "{kind}");
        // The shutdown is cancelled.
        announce(&mut sim, "n1", None);
        sim.run();
        assert_eq!((uids(&sim), endpoints(&sim)), (before, (replicas, replicas)), "{kind}");
    }
}

#[test]
fn a_cluster_that_shuts_down_entirely_returns_with_its_replicas() {
    for (seed, nodes) in [(0, &["n0"][..]), (1, &["n0", "n1", "n2"]), (2, &["n2", "n1", "n0"])] {
        let mut sim = Sim::with_nodes(nodes.len());
        run(&mut sim, "Deployment", 3, json!({}));
        nodes.iter().for_each(|node| announce(&mut sim, node, Some(ShutdownPending)));
        assert!(nodes.iter().all(|node| next_state(&mut sim, node) == Some(ShuttingDown)));
        sim.chaos(seed, 40, |sim| assert!(sim.pods().len() <= 3 * nodes.len()));
        nodes.iter().for_each(|node| announce(&mut sim, node, None));
        sim.converge();
        assert_eq!(statuses(&sim), ["Running"; 3]);
    }
}

#[test]
fn an_exclusive_pod_is_replaced_when_it_has_stopped() {
    let with_claim = || pod_spec(json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}));
    for (patch, mode, while_running) in [
        (json!({"strategy": {"type": "Recreate"}}), "ReadWriteMany", 1),
        (with_claim(), "ReadWriteOnce", 1),
        (with_claim(), "ReadWriteMany", 2),
    ] {
        let mut sim = cluster();
        claim(&mut sim, mode, json!({"nfs": {"server": "nas", "path": "/data"}}));
        run(&mut sim, "Deployment", 1, patch);
        let (node, original) = (first_node(&sim), sim.pods().remove(0));
        announce(&mut sim, &node, Some(ShutdownPending));
        wait(&mut sim, 60);
        assert_eq!(sim.pods().len(), while_running, "{mode}");
        report_stopped(&mut sim, &original);
        assert_eq!(sim.pods().len(), 2, "{mode}");
    }
}

#[test]
fn an_exclusive_pod_that_was_not_handed_over_is_not_replaced_while_its_node_boots() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, json!({"strategy": {"type": "Recreate"}}));
    let (node, original) = (first_node(&sim), sim.pods().remove(0));
    let cordon = |sim: &mut Sim, is_cordoned| {
        for name in ["n0", "n1", "n2"] {
            sim.update("", name, |node: &mut Node| node.spec.get_or_insert_default().unschedulable = Some(is_cordoned));
        }
    };
    cordon(&mut sim, true);
    announce(&mut sim, &node, Some(ShutdownPending));
    report_stopped(&mut sim, &original);
    kill(&mut sim, &node);
    cordon(&mut sim, false);
    wait(&mut sim, 60);
    // The agent reports its Pods before it renews its lease, and before it reports the node as Ready.
    sim.report(&ObjectKey::of(Resource::Pod, &original.metadata), "Running", |pod| {
        pod.status.as_mut().unwrap().container_statuses = None;
    });
    wait(&mut sim, 3);
    revive(&mut sim, &node);
    wait(&mut sim, 30);
    assert_eq!(sim.pods().len(), 1);
    wait(&mut sim, 300);
    assert_ne!(first_node(&sim), node, "the node has not become Ready within the Pod's toleration");
}

#[test]
fn fencing_counts_from_the_stop_of_the_pod() {
    let mut sim = cluster();
    run(&mut sim, "StatefulSet", 1, fenced());
    let (node, original) = (first_node(&sim), sim.pods().remove(0));
    announce(&mut sim, &node, Some(ShutdownPending));
    wait(&mut sim, 20);
    assert_eq!(statuses(&sim), ["Running"]);
    report_stopped(&mut sim, &original);
    for (seconds, has_moved) in [(17, false), (2, true)] {
        sim.pass(Duration::from_secs(seconds));
        sim.settle();
        assert_eq!(first_node(&sim) != node, has_moved);
    }
}

#[test]
fn reboots_are_not_flapping() {
    let mut sim = cluster();
    for _ in 0..3 {
        announce(&mut sim, "n1", Some(ShutdownPending));
        kill(&mut sim, "n1");
        revive(&mut sim, "n1");
        announce(&mut sim, "n1", None);
        assert!(!taints::is_flapping(&sim.get_node("n1")));
    }
}

#[test]
fn deployments_leave_a_failed_disk() {
    for (strategy, at_once) in [("RollingUpdate", (1, 2)), ("Recreate", (1, 1))] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, json!({"strategy": {"type": strategy}}));
        expose(&mut sim);
        let node = first_node(&sim);
        announce(&mut sim, &node, Some(DiskFailure));
        sim.run();
        assert_eq!(endpoints(&sim), at_once, "{strategy}");
        wait(&mut sim, 41);
        let ready: Vec<_> = sim.pods().into_iter().filter(pods::ready).filter_map(|pod| pod.spec?.node_name).collect();
        assert!(ready.len() == 1 && ready[0] != node, "{strategy}: {ready:?}");
        announce(&mut sim, &node, None);
        sim.run();
        assert_eq!(statuses(&sim), ["Running"], "{strategy}");
    }
}

#[test]
fn an_exclusive_pod_leaves_a_failed_disk_only_once_it_has_stopped() {
    let recreate = json!({"strategy": {"type": "Recreate"}});
    for (patch, node_dies) in [(recreate.clone(), false), (recreate, true), (fenced(), false)] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, patch);
        let (node, original) = (first_node(&sim), sim.pods().remove(0));
        announce(&mut sim, &node, Some(DiskFailure));
        for _ in 0..45 {
            assert_eq!(next_state(&mut sim, &node), Some(DiskFailure));
        }
        assert_eq!(statuses(&sim), ["Terminating"]);
        if node_dies {
            kill(&mut sim, &node);
            wait(&mut sim, 340);
            assert_eq!(sim.pods().len(), 1, "the node may only be cut off");
            wait(&mut sim, 15);
        } else {
            // The agent cannot remove the Pod's files, so it does not delete the Pod.
            sim.report(&ObjectKey::of(Resource::Pod, &original.metadata), "Failed", |_| {});
        }
        next_state(&mut sim, &node);
        let replacements = sim.pods().iter().filter(|pod| pod.metadata.uid != original.metadata.uid).count();
        assert_eq!(replacements, 1, "{node_dies}: {:?}", statuses(&sim));
    }
}

#[test]
fn local_data_waits_as_under_kubernetes_unless_its_toleration_is_short() {
    let short = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 20}]);
    let direct = json!({"name": "v", "hostPath": {"path": "/data"}});
    let claimed = json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}});
    let empty_dir = json!({"name": "v", "emptyDir": {}});
    for (volume, tolerations, seconds) in [
        (&direct, Value::Null, 350),
        (&claimed, Value::Null, 350),
        (&empty_dir, Value::Null, 350),
        (&direct, short.clone(), 20),
        (&empty_dir, short, 20),
    ] {
        let mut sim = cluster();
        claim(&mut sim, "ReadWriteOnce", json!({"hostPath": {"path": "/data"}}));
        let container = json!({"name": "c", "image": "v1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let spec = json!({"containers": [container], "volumes": [volume], "tolerations": tolerations});
        run(&mut sim, "Deployment", 1, pod_spec(spec));
        let node = first_node(&sim);
        kill(&mut sim, &node);
        wait(&mut sim, seconds - 4);
        assert_eq!(statuses(&sim), ["NodeLost"], "{volume}");
        wait(&mut sim, 5);
        assert_eq!(statuses(&sim), ["Running"], "{volume}");
        assert!(node_loss::replaces(&sim.pods()[0].metadata).is_some(), "it may start without its registry");
    }
}

#[test]
fn a_failed_disk_stops_only_the_pods_that_have_room_elsewhere() {
    let mut sim = Sim::with_nodes(1);
    let mut patch =
        pod_spec(json!({"containers": [{"name": "c", "image": "v1", "resources": {"requests": {"cpu": "2"}}}]}));
    patch["strategy"] = json!({"type": "Recreate"});
    run(&mut sim, "Deployment", 2, patch);
    sim.create(crate::simulation::node("small", "3", "8Gi"));
    announce(&mut sim, "n0", Some(DiskFailure));
    [45, 10, 400].into_iter().for_each(|seconds| wait(&mut sim, seconds));
    assert_eq!(sim.per_node(), [("n0".to_owned(), 1), ("small".to_owned(), 1)].into());
}

#[test]
fn a_pause_shows_in_the_pods_status_and_does_not_count_towards_fencing() {
    let mut sim = cluster();
    run(&mut sim, "StatefulSet", 3, fenced());
    sim.kill_node("n1");
    kill(&mut sim, "n2");
    wait(&mut sim, 45);
    assert_eq!(statuses(&sim), ["FailoverPaused", "FailoverPaused", "Running"]);
    assert!(node_loss::failover_pause(&sim.get_node("n1").metadata).is_some());
    wait(&mut sim, 15);
    assert_eq!(statuses(&sim), ["NodeLost", "NodeLost", "Running"]);
    assert_eq!(node_loss::failover_pause(&sim.get_node("n1").metadata), None);
    wait(&mut sim, 10);
    assert_eq!(statuses(&sim), ["Running"; 3]);
}

#[test]
fn a_stateful_pod_that_has_stopped_on_a_failed_disk_frees_its_name() {
    let mut sim = cluster();
    run(&mut sim, "StatefulSet", 1, json!({}));
    let node = first_node(&sim);
    announce(&mut sim, &node, Some(DiskFailure));
    sim.pass(Duration::from_secs(301));
    sim.settle();
    assert_eq!(statuses(&sim), ["Terminating"]);
    sim.report(&ObjectKey::new(Resource::Pod, "default", "web-0"), "Failed", |_| {});
    next_state(&mut sim, &node);
    assert_ne!(first_node(&sim), node);
}
