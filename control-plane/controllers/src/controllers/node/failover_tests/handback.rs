//! Who keeps the place when a node returns, in the cases that the simulation's histories lack.

use k8s_openapi::api::core::v1::Event;
use trellis_model::evacuation::Evacuation;

use super::evacuation::{announce, report_stopped};
use super::*;

const COST: &str = "controller.kubernetes.io/pod-deletion-cost";

fn key(pod: &Pod) -> ObjectKey {
    ObjectKey::of(Resource::Pod, &pod.metadata)
}

/// Shuts down the node of the only Pod, which is how an exclusive one gets a provisional replacement.
fn hand_over(sim: &mut Sim) -> (String, Pod, Pod) {
    let node = first_node(sim);
    let original = sim.pods().remove(0);
    announce(sim, &node, Some(Evacuation::ShutdownPending));
    report_stopped(sim, &original);
    kill(sim, &node);
    let replacement = sim.pods().into_iter().find(pods::ready).unwrap();
    (node, original, replacement)
}

/// Kills the node of the only Pod. Returns that node, the Pod and its replacement.
fn fail_over(sim: &mut Sim) -> (String, Pod, Pod) {
    let (node, original) = (first_node(sim), sim.pods().remove(0));
    kill(sim, &node);
    let replacement = sim.pods().into_iter().find(pods::ready).unwrap();
    (node, original, replacement)
}

/// The node returns from a power cut. From now on, no agent starts a replaced Pod or a replacement.
fn boot(sim: &mut Sim, node: &str, original: &Pod) {
    sim.stuck = |pod| node_loss::is_replaced(pod) || node_loss::replaces(&pod.metadata).is_some();
    sim.revive_node(node);
    sim.settle();
    announce(sim, node, None);
    sim.report(&key(original), "Pending", |pod| pod.status.as_mut().unwrap().container_statuses = None);
    sim.pass(Duration::from_secs(1));
    sim.settle();
}

fn kept_because(sim: &mut Sim) -> String {
    wait(sim, 2);
    let events = sim.list::<Event>().into_iter().filter(|event| event.reason.as_deref() == Some("ReplacementKept"));
    events.filter_map(|event| event.message).collect()
}

#[test]
fn a_higher_deletion_cost_keeps_a_replacement() {
    for (cost, stays) in [("1", true), ("0", false), ("-1", false)] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, json!({}));
        let (node, _, replacement) = fail_over(&mut sim);
        sim.update("default", &key(&replacement).name, |pod: &mut Pod| {
            pod.metadata.annotations.get_or_insert_default().insert(COST.into(), cost.into());
        });
        revive(&mut sim, &node);
        assert_eq!(kept_because(&mut sim).contains("deletion cost"), stays, "{cost}");
        assert_eq!((sim.pods().len(), first_node(&sim) != node), (1, stays), "{cost}");
    }
}

#[test]
fn an_original_wins_beside_a_stuck_rollout_and_despite_a_disruption_budget() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, json!({}));
    sim.apply(json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}}));
    let (node, original, _) = fail_over(&mut sim);
    sim.stuck = |pod| pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some("v2");
    set_image(&mut sim);
    revive(&mut sim, &node);
    assert_eq!(kept_because(&mut sim), "");
    assert_eq!(statuses(&sim), ["Pending", "Running"]);
    assert!(uids(&sim).contains(&original.metadata.uid.unwrap()));
}

#[test]
fn a_backoff_that_outlasts_the_toleration_only_delays_the_move_back() {
    let mut sim = cluster();
    sim.set("node-lost-timeout", "5s");
    sim.set("node-flap-backoff", "20s");
    run(&mut sim, "Deployment", 1, json!({}));
    let before = uids(&sim);
    for _ in 0..2 {
        let (node, ..) = fail_over(&mut sim);
        revive(&mut sim, &node);
    }
    wait(&mut sim, 25);
    assert_eq!(uids(&sim), before);
}

/// Release 0.9.0 replaced an exclusive Pod early, as this one does while the strategy is `RollingUpdate`.
#[test]
fn an_early_exclusive_replacement_from_before_an_upgrade_ends_with_one_pod() {
    for has_rebooted in [false, true] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, json!({}));
        let (node, original, replacement) = fail_over(&mut sim);
        sim.update("default", "web", |deployment: &mut Deployment| {
            deployment.spec.strategy = serde_json::from_value(json!({"type": "Recreate"})).unwrap();
        });
        sim.restart_leader();
        wait(&mut sim, 10);
        assert_eq!(statuses(&sim), ["NodeLost", "Running"]);
        let survivor = if has_rebooted {
            boot(&mut sim, &node, &original);
            replacement
        } else {
            revive(&mut sim, &node);
            original
        };
        wait(&mut sim, 2);
        assert_eq!(uids(&sim), BTreeSet::from_iter(survivor.metadata.uid), "{has_rebooted}");
    }
}

#[test]
fn a_pod_that_was_scaled_away_does_not_return() {
    for strategy in ["RollingUpdate", "Recreate"] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, json!({"strategy": {"type": strategy}}));
        let (node, original, _) = if strategy == "Recreate" { hand_over(&mut sim) } else { fail_over(&mut sim) };
        for replicas in [0, 1] {
            sim.update("default", "web", |d: &mut Deployment| d.spec.replicas = Some(replicas));
            sim.run();
        }
        revive(&mut sim, &node);
        announce(&mut sim, &node, None);
        wait(&mut sim, 2);
        assert_eq!(statuses(&sim), ["Running"], "{strategy}");
        assert!(!uids(&sim).contains(&original.metadata.uid.unwrap()), "{strategy}");
    }
}

#[test]
fn a_recreate_rollout_starts_no_pod_beside_the_lost_one() {
    for place in [json!({"nodeSelector": {"kubernetes.io/hostname": "n1"}}), json!({"nodeName": "n1"})] {
        let mut sim = cluster();
        let mut patch = pod_spec(place.clone());
        patch["strategy"] = json!({"type": "Recreate"});
        patch["revisionHistoryLimit"] = json!(0);
        run(&mut sim, "Deployment", 1, patch);
        let before = uids(&sim);
        kill(&mut sim, "n1");
        set_image(&mut sim);
        wait(&mut sim, 10);
        // No agent confirms the stop yet.
        sim.revive_node("n1");
        for _ in 0..10 {
            sim.pass(Duration::from_secs(1));
            sim.settle();
        }
        let bound = sim.pods().into_iter().filter(|pod| pod.spec.as_ref().unwrap().node_name.is_some());
        assert_eq!(BTreeSet::from_iter(bound.filter_map(|pod| pod.metadata.uid)), before, "{place}");
        wait(&mut sim, 3);
        assert!(statuses(&sim) == ["Running"] && uids(&sim).is_disjoint(&before), "{place}");
    }
}

#[test]
fn an_exclusive_pod_with_a_host_port_moves_back_after_a_reboot() {
    let with_port =
        json!({"containers": [{"name": "c", "image": "v1", "ports": [{"containerPort": 53, "hostPort": 53}]}]});
    for spec in [with_port, json!({"hostNetwork": true})] {
        let mut sim = cluster();
        let mut patch = pod_spec(spec.clone());
        patch["strategy"] = json!({"type": "Recreate"});
        run(&mut sim, "Deployment", 1, patch);
        let (node, original, _) = hand_over(&mut sim);
        boot(&mut sim, &node, &original);
        assert_eq!(statuses(&sim), ["NodeLost", "Terminating"], "{spec}");
        wait(&mut sim, 3);
        assert_eq!(uids(&sim), BTreeSet::from_iter(original.metadata.uid), "{spec}");
    }
}

#[test]
fn an_original_has_a_whole_toleration_to_become_available() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, json!({}));
    let (node, original, _) = fail_over(&mut sim);
    wait(&mut sim, 280);
    boot(&mut sim, &node, &original);
    wait(&mut sim, 290);
    assert_eq!(statuses(&sim), ["Returning", "Running"]);
    wait(&mut sim, 15);
    assert!(kept_because(&mut sim).contains("has not become available"));
    assert_eq!(statuses(&sim), ["Running"]);
}

#[test]
fn a_restarted_original_without_a_probe_must_run_for_twenty_seconds() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, json!({}));
    let (node, original, _) = fail_over(&mut sim);
    boot(&mut sim, &node, &original);
    for _restart in 0..2 {
        let container = json!({"name": "c", "state": {"running": {"startedAt": sim.now.time()}}});
        sim.report(&key(&original), "Running", |pod| {
            pod.status.as_mut().unwrap().container_statuses = Some(vec![serde_json::from_value(container).unwrap()]);
        });
        wait(&mut sim, 15);
        assert_eq!(statuses(&sim), ["Returning", "Running"]);
    }
    wait(&mut sim, 6);
    assert_eq!(uids(&sim), BTreeSet::from_iter(original.metadata.uid));
}

#[test]
fn an_exclusive_original_starts_only_after_its_unready_replacement_has_stopped() {
    for seed in 0..rounds(3, 20) {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, json!({"strategy": {"type": "Recreate"}}));
        let (node, original, replacement) = hand_over(&mut sim);
        sim.report(&key(&replacement), "Pending", |_| {});
        boot(&mut sim, &node, &original);
        sim.chaos(seed, 60, |sim| {
            let may_run = sim.pods().into_iter().filter(|pod| node_loss::start_allowed(pod) != Some(false));
            assert!(may_run.count() <= 1);
        });
        wait(&mut sim, 2);
        assert_eq!(uids(&sim), BTreeSet::from_iter(original.metadata.uid));
    }
}

#[test]
fn deleting_an_exclusive_replacement_that_hangs_starts_the_original() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, json!({"strategy": {"type": "Recreate"}}));
    let (node, original, replacement) = hand_over(&mut sim);
    sim.report(&key(&replacement), "Pending", |pod| pod.status.as_mut().unwrap().phase = Some("Running".into()));
    boot(&mut sim, &node, &original);
    wait(&mut sim, 10);
    assert_eq!(statuses(&sim), ["NodeLost", "Running"]);
    let cached = sim.engine.cache().by_key::<PodSummary>(&key(&replacement)).unwrap().clone();
    sim.commit(vec![pods::delete(&cached, &sim.now).unwrap()]);
    sim.settle();
    assert_eq!(statuses(&sim), ["NodeLost", "Terminating"]);
    wait(&mut sim, 3);
    assert_eq!(uids(&sim), BTreeSet::from_iter(original.metadata.uid));
}

#[test]
fn an_event_says_that_an_exclusive_replacement_stays() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, json!({"strategy": {"type": "Recreate"}}));
    let (node, original, replacement) = hand_over(&mut sim);
    boot(&mut sim, &node, &original);
    assert!(kept_because(&mut sim).contains("must not run together"));
    assert_eq!(uids(&sim), BTreeSet::from_iter(replacement.metadata.uid));
}

#[test]
fn the_first_original_of_a_chain_wins_whichever_returns_first() {
    for first_returns_first in [true, false] {
        let mut sim = Sim::with_nodes(5);
        run(&mut sim, "Deployment", 1, json!({}));
        let (first, original, replacement) = fail_over(&mut sim);
        let second = replacement.spec.unwrap().node_name.unwrap();
        kill(&mut sim, &second);
        assert_eq!(statuses(&sim), ["NodeLost", "NodeLost", "Running"]);
        for node in if first_returns_first { [first, second] } else { [second, first] } {
            revive(&mut sim, &node);
            wait(&mut sim, 2);
        }
        assert_eq!(uids(&sim), BTreeSet::from_iter(original.metadata.uid));
    }
}
