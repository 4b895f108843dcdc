//! Pods that leave a dead node because their driver's detach fences, and those that must not.

use trellis_model::merge;

use super::*;

const KINDS: [&str; 2] = ["Deployment", "StatefulSet"];

/// Runs `db` with `patch` merged into its Pod's spec, on a driver whose detach fences. Returns its node's index.
fn start(kind: &str, patch: &Value) -> (Sim, Nodes, usize) {
    let (mut sim, mut nodes) = prepare("ReadWriteOnce", true, false);
    nodes.set_detach_fences(&mut sim, true);
    let mut manifest = workload(kind, "db", false);
    merge::rfc7386(&mut manifest["spec"]["template"]["spec"], patch);
    sim.apply(manifest);
    let first = nodes.wait(&mut sim, 1)[0];
    (sim, nodes, first)
}

fn uids(sim: &Sim) -> Vec<String> {
    sim.pods().into_iter().filter_map(|pod| pod.metadata.uid).collect()
}

fn hosts(sim: &Sim) -> Vec<String> {
    sim.pods().into_iter().filter_map(|pod| pod.spec?.node_name).collect()
}

fn has_event(sim: &Sim, reason: &str, text: &str) -> bool {
    let mut events = sim.list::<Event>().into_iter();
    events.any(|event| event.reason.as_deref() == Some(reason) && event.message.unwrap().contains(text))
}

#[track_caller]
fn assert_moves(sim: &mut Sim, nodes: &mut Nodes, first: usize, seconds: u64) {
    let writers = nodes.wait(sim, seconds);
    assert!(matches!(writers[..], [second] if second != first), "{writers:?} {:?}", hosts(sim));
}

/// The node is cut off for a minute, and its Pods still run and write when it returns.
#[track_caller]
fn assert_waits(sim: &mut Sim, nodes: &mut Nodes, first: usize) {
    let before = uids(sim);
    nodes.cut_off(sim, first);
    nodes.wait(sim, 2);
    sim.pass(Duration::from_secs(60));
    nodes.wait(sim, 2);
    assert_eq!(assigned_node(sim), NODES[first]);
    nodes.reconnect(sim, first);
    assert_eq!((nodes.wait(sim, 3), uids(sim)), (vec![first], before));
}

fn with_volume(volume: &Value) -> Value {
    json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}, volume],
        "containers": [{"name": "a", "image": "i",
            "volumeMounts": [{"name": "v", "mountPath": "/v"}, {"name": "other", "mountPath": "/other"}]}]})
}

fn cordon_others(sim: &mut Sim, first: usize, is_cordoned: bool) {
    for node in NODES.into_iter().filter(|node| *node != NODES[first]) {
        sim.update::<Node>("", node, |node| node.spec.get_or_insert_default().unschedulable = Some(is_cordoned));
    }
}

#[test]
fn a_pod_leaves_a_dead_node_with_its_volume_and_does_not_return() {
    let read_only = json!({"name": "other", "nfs": {"server": "nas", "path": "/", "readOnly": true}});
    for (kind, patch) in KINDS.into_iter().zip([json!({}), with_volume(&read_only)]) {
        let (mut sim, mut nodes, first) = start(kind, &patch);
        nodes.cut_off(&mut sim, first);
        assert_moves(&mut sim, &mut nodes, first, 2);
        let moved = uids(&sim);
        assert!(node_loss::replaces(&sim.pods()[0].metadata).is_some(), "{kind}: it starts without its registry");
        nodes.reconnect(&mut sim, first);
        assert_moves(&mut sim, &mut nodes, first, 3);
        assert_eq!((uids(&sim), moved.len()), (moved, 1), "{kind}");
    }
}

#[test]
fn a_pod_keeps_its_place_until_the_detach_is_complete_also_under_a_new_leader() {
    for kind in KINDS {
        let (mut sim, mut nodes, first) = start(kind, &json!({}));
        let before = uids(&sim);
        nodes.cut_off(&mut sim, first);
        for seconds in [1, 3600, 1] {
            sim.pass(Duration::from_secs(seconds));
            sim.run();
            sim.restart_leader();
        }
        assert_eq!((uids(&sim), nodes.writers(&sim)), (before, vec![first]), "{kind}: the attacher hangs");
        assert_moves(&mut sim, &mut nodes, first, 5);
    }
}

#[test]
fn a_node_that_returns_during_the_detach_stops_the_pod() {
    for kind in KINDS {
        let (mut sim, mut nodes, first) = start(kind, &json!({}));
        let before = uids(&sim);
        nodes.cut_off(&mut sim, first);
        sim.run();
        nodes.reconnect(&mut sim, first);
        assert_eq!(nodes.wait(&mut sim, 3).len(), 1, "{kind}");
        assert!(matches!(&uids(&sim)[..], [new] if !before.contains(new)), "{kind}");
    }
}

#[test]
fn a_pod_waits_if_it_tolerates_the_loss_or_has_a_volume_that_cannot_follow() {
    for patch in [
        json!({"tolerations": [{"operator": "Exists"}]}),
        with_volume(&json!({"name": "other", "nfs": {"server": "nas", "path": "/"}})),
        with_volume(&json!({"name": "other", "hostPath": {"path": "/srv"}})),
    ] {
        let (mut sim, mut nodes, first) = start("StatefulSet", &patch);
        assert_waits(&mut sim, &mut nodes, first);
    }
}

#[test]
fn a_pod_waits_with_kubernetes_timing() {
    let (mut sim, mut nodes, first) = start("StatefulSet", &json!({}));
    sim.set("node-failover-delay", "1h");
    assert_waits(&mut sim, &mut nodes, first);
}

#[test]
fn a_pod_leaves_only_once_another_node_can_run_it() {
    for kind in KINDS {
        let (mut sim, mut nodes, first) = start(kind, &json!({}));
        cordon_others(&mut sim, first, true);
        assert_waits(&mut sim, &mut nodes, first);
        nodes.cut_off(&mut sim, first);
        assert_eq!(nodes.wait(&mut sim, 2), [first], "{kind}");
        cordon_others(&mut sim, first, false);
        assert_moves(&mut sim, &mut nodes, first, 8);
        assert_eq!(sim.pods().len(), 1, "{kind}");
    }
}

#[test]
fn a_bare_pod_or_a_jobs_keeps_the_volume_for_all_its_users() {
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "job", "namespace": "default"}});
    job["spec"]["template"]["spec"] = pod("", "data")["spec"].take();
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    for other in [pod("bare", "data"), job] {
        let (mut sim, mut nodes, first) = start("StatefulSet", &json!({}));
        cordon_others(&mut sim, first, true);
        sim.apply(other);
        sim.run();
        cordon_others(&mut sim, first, false);
        assert_waits(&mut sim, &mut nodes, first);
    }
}

#[test]
fn pods_that_share_a_volume_move_to_one_node_or_not_at_all() {
    for (cpu, fit_together) in [("1", true), ("1500m", false)] {
        let (mut sim, mut nodes, first) = start("StatefulSet", &json!({}));
        cordon_others(&mut sim, first, true);
        for name in ["a", "b"] {
            let mut manifest = workload("Deployment", name, false);
            manifest["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
            sim.apply(manifest);
        }
        sim.run();
        cordon_others(&mut sim, first, false);
        for node in NODES.into_iter().filter(|node| *node != NODES[first]) {
            let mut filler = pod(node, "");
            filler["spec"] = json!({"nodeName": node,
                "containers": [{"name": "a", "image": "i", "resources": {"requests": {"cpu": "2"}}}]});
            sim.apply(filler);
        }
        nodes.cut_off(&mut sim, first);
        nodes.wait(&mut sim, 3);
        let holder = assigned_node(&sim);
        assert_eq!(holder != NODES[first], fit_together);
        let beside_volume = hosts(&sim).into_iter().filter(|host| *host == holder).count();
        assert_eq!(beside_volume, 3 + usize::from(fit_together), "{:?}", hosts(&sim));
    }
}

#[test]
fn fence_after_alone_neither_moves_a_volume_nor_deletes_its_pod() {
    for needs_attach in [true, false] {
        let (mut sim, mut nodes) = prepare("ReadWriteOnce", needs_attach, true);
        sim.apply(workload("StatefulSet", "db", true));
        let first = nodes.wait(&mut sim, 1)[0];
        assert_waits(&mut sim, &mut nodes, first);
        assert!(has_event(&sim, "VolumeCannotMove", &format!("csidriver {DRIVER} {DETACH_FENCES}=true")));

        nodes.cut_off(&mut sim, first);
        assert_eq!(nodes.wait(&mut sim, 12), [0; 0]);
        nodes.set_detach_fences(&mut sim, true);
        assert_moves(&mut sim, &mut nodes, first, 2);
    }
}

#[test]
fn a_pod_with_fence_after_keeps_its_timer() {
    let (mut sim, mut nodes) = deploy("ReadWriteOnce", true, true);
    let first = nodes.writers(&sim)[0];
    let before = uids(&sim);
    nodes.cut_off(&mut sim, first);
    nodes.wait(&mut sim, 6);
    assert_eq!((uids(&sim), assigned_node(&sim).as_str()), (before, NODES[first]));
    assert_moves(&mut sim, &mut nodes, first, 4);
}

#[test]
fn a_fenced_pod_with_a_local_volume_waits_for_its_node() {
    let mut sim = cluster();
    sim.apply(local_volume("pv", "", "1Gi", "n1"));
    sim.apply(claim("data", &spec(Some(""), "ReadWriteOnce")));
    sim.apply(workload("StatefulSet", "db", true));
    sim.run();
    let before = uids(&sim);
    sim.kill_node("n1");
    for _ in 0..3 {
        sim.run();
        sim.pass(Duration::from_secs(20));
    }
    assert_eq!((uids(&sim), hosts(&sim)), (before, vec!["n1".to_owned()]));
}

const UNPROVEN: &str = "nothing proves a detach";

/// Like [`start`], on a driver that has no detach and is declared to fence all the same.
fn start_without_detach(kind: &str, is_fenced: bool) -> (Sim, Nodes, usize) {
    let (mut sim, mut nodes) = prepare("ReadWriteOnce", true, is_fenced);
    nodes.lacks_detach = true;
    nodes.set_detach_fences(&mut sim, true);
    sim.apply(workload(kind, "db", is_fenced));
    let first = nodes.wait(&mut sim, 1)[0];
    (sim, nodes, first)
}

/// Neither time nor a new leader takes the volume from the lost node, and an administrator does.
#[track_caller]
fn assert_stays_until_declared_down(sim: &mut Sim, nodes: &mut Nodes, first: usize) {
    nodes.wait(sim, 3);
    assert!(has_event(sim, "VolumeCannotMove", UNPROVEN));
    for seconds in [1, 3600, 60] {
        sim.pass(Duration::from_secs(seconds));
        nodes.wait(sim, 2);
        assert_eq!(assigned_node(sim), NODES[first]);
        sim.restart_leader();
    }
    nodes.declare_down(sim, first);
    assert_moves(sim, nodes, first, 8);
}

#[test]
fn a_pod_waits_if_no_attacher_holds_its_attachment() {
    for (kind, is_fenced) in [("Deployment", false), ("StatefulSet", false), ("StatefulSet", true)] {
        let (mut sim, mut nodes, first) = start_without_detach(kind, is_fenced);
        assert!(!has_event(&sim, "VolumeCannotMove", ""));
        assert_waits(&mut sim, &mut nodes, first);
        nodes.cut_off(&mut sim, first);
        assert_stays_until_declared_down(&mut sim, &mut nodes, first);
    }
}

#[test]
fn deleting_an_attachment_that_no_attacher_holds_releases_nothing() {
    for kind in KINDS {
        let (mut sim, mut nodes, first) = start_without_detach(kind, false);
        nodes.cut_off(&mut sim, first);
        nodes.wait(&mut sim, 1);
        delete_attachment(&mut sim);
        sim.restart_leader();
        assert_stays_until_declared_down(&mut sim, &mut nodes, first);
    }
}

/// Release 0.9.0 lists every attachment without a device path, whether it is held or not.
fn forget_that_it_was_held(sim: &mut Sim, node: usize) {
    sim.update::<Node>("", NODES[node], |node| {
        node.status.as_mut().unwrap().volumes_attached.as_mut().unwrap()[0].device_path.clear();
    });
}

#[test]
fn an_attachment_that_ended_under_the_previous_release_proves_nothing() {
    for kind in KINDS {
        let (mut sim, mut nodes, first) = start(kind, &json!({}));
        nodes.cut_off(&mut sim, first);
        sim.run();
        assert!(sim.list::<VolumeAttachment>()[0].metadata.deletion_timestamp.is_some(), "{kind}");
        forget_that_it_was_held(&mut sim, first);
        attacher(&mut sim);
        sim.restart_leader();
        assert_stays_until_declared_down(&mut sim, &mut nodes, first);
    }
}

#[test]
fn a_detach_that_began_under_the_previous_release_is_completed() {
    for kind in KINDS {
        let (mut sim, mut nodes, first) = start(kind, &json!({}));
        nodes.cut_off(&mut sim, first);
        sim.run();
        forget_that_it_was_held(&mut sim, first);
        sim.restart_leader();
        assert_moves(&mut sim, &mut nodes, first, 5);
        assert!(!has_event(&sim, "VolumeCannotMove", UNPROVEN), "{kind}");
    }
}
