//! Node failure from end to end, with all controllers and simulated agents.

#![allow(clippy::unwrap_used, missing_docs)]

mod evacuation;
mod exclusive;
mod handback;

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use trellis_model::capabilities::Capabilities;
use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_model::table::pod_status;
use trellis_model::{Resource, merge};

use crate::controllers::pods;
use crate::reconcile::{ObjectKey, PodSummary};
use crate::simulation::{Sim, rounds};

fn cluster() -> Sim {
    let mut sim = Sim::with_nodes(3);
    for node in ["n0", "n1", "n2"] {
        declare(&mut sim, node, Capabilities::supported());
    }
    sim
}

fn declare(sim: &mut Sim, node: &str, capabilities: Capabilities) {
    sim.update("", node, |n: &mut Node| n.status.as_mut().unwrap().declared_features = Some(capabilities.names()));
}

/// The workload `web`, with `patch` merged into its spec.
fn manifest(kind: &str, replicas: u32, patch: &Value) -> Value {
    let mut spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "template": {
        "metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}}});
    merge::rfc7386(&mut spec, patch);
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"namespace": "default", "name": "web"}, "spec": spec})
}

fn run(sim: &mut Sim, kind: &str, replicas: u32, patch: Value) {
    sim.apply(manifest(kind, replicas, &patch));
    sim.run();
}

fn pod_spec(spec: Value) -> Value {
    json!({"template": {"spec": spec}})
}

fn fenced() -> Value {
    json!({"template": {"metadata": {"annotations": {FENCE_AFTER: "15s"}}}})
}

fn wait(sim: &mut Sim, seconds: u64) {
    for _ in 0..seconds.min(30) {
        sim.pass(Duration::from_secs(1));
        sim.run();
    }
    sim.pass(Duration::from_secs(seconds.saturating_sub(30)));
    sim.run();
}

fn kill(sim: &mut Sim, node: &str) {
    sim.kill_node(node);
    sim.run();
}

fn revive(sim: &mut Sim, node: &str) {
    sim.revive_node(node);
    sim.run();
}

fn uids(sim: &Sim) -> BTreeSet<String> {
    sim.pods().into_iter().filter_map(|pod| pod.metadata.uid).collect()
}

fn first_node(sim: &Sim) -> String {
    sim.pods().remove(0).spec.unwrap().node_name.unwrap()
}

/// The STATUS column, sorted.
fn statuses(sim: &Sim) -> Vec<String> {
    let mut all: Vec<_> = sim.pods().iter().map(|pod| pod_status::columns(&json!(pod), sim.now.wall).status).collect();
    all.sort();
    all
}

fn set_image(sim: &mut Sim) {
    sim.update("default", "web", |d: &mut Deployment| {
        d.spec.template.spec.as_mut().unwrap().containers[0].image = Some("v2".into());
    });
    sim.run();
}

#[test]
fn pods_are_replaced_at_once_and_the_originals_are_kept_if_the_node_returns() {
    for seed in 0..rounds(2, 6) {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 6, json!({}));
        let before = uids(&sim);
        sim.kill_node("n1");
        sim.chaos(seed, 80, |sim| assert!(sim.pods().len() <= 8));
        sim.converge();
        let (lost, serving): (Vec<Pod>, Vec<Pod>) = sim.pods().into_iter().partition(node_loss::is_lost);
        assert_eq!((lost.len(), serving.into_iter().filter(pods::ready).count()), (2, 6));
        assert!(lost.iter().all(|pod| pods::condition(pod, "Ready").unwrap().status == "False"));
        sim.revive_node("n1");
        sim.chaos(seed, 80, |sim| assert!(sim.pods().into_iter().filter(pods::ready).count() >= 6));
        sim.converge();
        assert_eq!(uids(&sim), before);
        assert_eq!(statuses(&sim), ["Running"; 6]);
    }
}

#[test]
fn a_replaced_pod_is_released_and_adopted_by_its_labels() {
    let mut sim = cluster();
    run(&mut sim, "ReplicaSet", 1, json!({}));
    let (node, name) = (first_node(&sim), sim.pods().remove(0).metadata.name.unwrap());
    kill(&mut sim, &node);
    for (app, owners) in [("other", 0), ("web", 1)] {
        sim.update("default", &name, |pod: &mut Pod| pod.metadata.labels = Some([("app".into(), app.into())].into()));
        sim.run();
        let lost = sim.pods().into_iter().find(node_loss::is_replaced).unwrap();
        assert_eq!(lost.metadata.owner_references.unwrap_or_default().len(), owners, "{app}");
        assert_eq!(statuses(&sim), ["NodeLost", "Running"]);
    }
}

#[test]
fn an_original_is_deleted_after_its_toleration() {
    let own = json!([{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 20}]);
    for (setting, tolerations, seconds) in
        [(None, Value::Null, 350), (Some("10s"), Value::Null, 10), (Some("10s"), own, 20)]
    {
        let mut sim = cluster();
        setting.into_iter().for_each(|value| sim.set("node-lost-timeout", value));
        run(&mut sim, "Deployment", 1, pod_spec(json!({"tolerations": tolerations})));
        let node = first_node(&sim);
        kill(&mut sim, &node);
        wait(&mut sim, seconds - 4);
        assert_eq!(statuses(&sim), ["NodeLost", "Running"], "{seconds}");
        wait(&mut sim, 5);
        assert_eq!(statuses(&sim), ["Running"], "{seconds}");
    }
}

#[test]
fn the_failover_delay_postpones_the_replacement() {
    let mut sim = cluster();
    sim.set("node-failover-delay", "10s");
    run(&mut sim, "Deployment", 1, json!({}));
    let node = first_node(&sim);
    kill(&mut sim, &node);
    wait(&mut sim, 8);
    assert_eq!(statuses(&sim), ["NodeLost"]);
    wait(&mut sim, 2);
    assert_eq!(statuses(&sim), ["NodeLost", "Running"]);
}

#[test]
fn a_lost_pod_blocks_neither_anti_affinity_nor_quota_nor_a_rollout() {
    for strategy in ["RollingUpdate", "Recreate"] {
        let mut sim = cluster();
        sim.allow_refusals = true;
        sim.apply(
            json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q", "namespace": "default"},
            "spec": {"hard": {"pods": "1"}}}),
        );
        sim.settle();
        // Every node is in the one domain.
        for node in ["n0", "n1", "n2"] {
            sim.update("", node, |n: &mut Node| {
                drop(n.metadata.labels.as_mut().unwrap().insert("zone".into(), "a".into()))
            });
        }
        let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}});
        let mut patch = pod_spec(
            json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}),
        );
        let rolling = (strategy == "RollingUpdate").then(|| json!({"maxSurge": 0, "maxUnavailable": 1}));
        patch["strategy"] = json!({"type": strategy, "rollingUpdate": rolling});
        run(&mut sim, "Deployment", 1, patch);
        let node = first_node(&sim);
        kill(&mut sim, &node);
        if strategy == "Recreate" {
            wait(&mut sim, 351);
        }
        assert_eq!(sim.pods().into_iter().filter(pods::ready).count(), 1, "{strategy}");
        set_image(&mut sim);
        wait(&mut sim, 5);
        let status = sim.get_deployment("web").status.unwrap();
        assert_eq!([status.replicas, status.updated_replicas, status.available_replicas], [Some(1); 3], "{strategy}");
        revive(&mut sim, &node);
        let images: Vec<_> = sim.pods().into_iter().filter_map(|pod| pod.spec?.containers.remove(0).image).collect();
        assert_eq!(images, ["v2"], "{strategy}");
    }
}

#[test]
fn a_replacement_never_starts_beside_its_original() {
    for seed in 0..6 {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, pod_spec(json!({"nodeSelector": {"kubernetes.io/hostname": "n1"}})));
        let before = uids(&sim);
        kill(&mut sim, "n1");
        assert_eq!(statuses(&sim), ["NodeLost", "Pending"]);
        sim.revive_node("n1");
        sim.chaos(seed, 80, |sim| {
            assert_eq!(sim.pods().into_iter().filter_map(|pod| pod.spec?.node_name).count(), 1);
        });
        sim.converge();
        assert_eq!(uids(&sim), before);
    }
}

#[test]
fn pods_that_tolerate_a_lost_node_do_not_multiply() {
    let limited =
        json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 60}, {"operator": "Exists"}]);
    for (spec, expected) in [
        (json!({"tolerations": [{"operator": "Exists"}], "nodeName": "n1"}), &["NodeLost"][..]),
        (json!({"tolerations": limited, "nodeName": "n1"}), &["NodeLost"]),
        (json!({"tolerations": limited, "nodeSelector": {"kubernetes.io/hostname": "n1"}}), &["NodeLost", "Pending"]),
    ] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, pod_spec(spec));
        kill(&mut sim, "n1");
        wait(&mut sim, 10);
        assert_eq!(statuses(&sim), expected);
    }
}

#[test]
fn a_flapping_node_gets_its_pods_back_after_its_backoff_unless_they_run_nowhere_else() {
    let pinned = pod_spec(json!({"nodeSelector": {"kubernetes.io/hostname": "n1"}}));
    for (replicas, patch, is_needed) in [(3, json!({}), false), (1, pinned, true)] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", replicas, patch);
        let before = uids(&sim);
        for backoff in [0, 5, 10] {
            kill(&mut sim, "n1");
            revive(&mut sim, "n1");
            if backoff > 0 {
                wait(&mut sim, backoff - 2);
                assert!(super::taints::is_flapping(&sim.get_node("n1")));
                assert_eq!(uids(&sim) == before, is_needed, "{backoff}");
                wait(&mut sim, 3);
            }
            assert!(!super::taints::is_flapping(&sim.get_node("n1")));
            assert_eq!(uids(&sim), before, "{backoff}");
            assert_eq!(statuses(&sim), vec!["Running"; replicas as usize], "{backoff}");
        }
    }
}

#[test]
fn a_recreate_pod_stays_listed_until_it_has_stopped_or_its_deployment_is_deleted() {
    for returns in [true, false] {
        let mut sim = cluster();
        run(&mut sim, "Deployment", 1, json!({"strategy": {"type": "Recreate"}}));
        let node = first_node(&sim);
        kill(&mut sim, &node);
        wait(&mut sim, 3600);
        assert_eq!(statuses(&sim), ["Running", "Unknown"]);
        if returns {
            revive(&mut sim, &node);
        } else {
            sim.delete(&ObjectKey::new(Resource::Deployment, "default", "web"));
        }
        wait(&mut sim, 6);
        assert_eq!(sim.pods().len(), usize::from(returns));
    }
}

#[test]
fn a_fenced_pod_is_replaced_only_after_its_deadline_and_the_margin() {
    for kind in ["StatefulSet", "Deployment"] {
        for new_leader in [false, true] {
            let mut sim = cluster();
            run(&mut sim, kind, 1, fenced());
            let (before, node) = (uids(&sim), first_node(&sim));
            kill(&mut sim, &node);
            if new_leader {
                wait(&mut sim, 10);
                sim.restart_leader();
            }
            wait(&mut sim, 16);
            assert_eq!((uids(&sim), statuses(&sim)), (before.clone(), vec!["NodeLost".to_owned()]), "{kind}");
            wait(&mut sim, 2);
            assert!(uids(&sim).is_disjoint(&before), "{kind}");
            assert_eq!(statuses(&sim), ["Running"], "{kind}");
            assert!(node_loss::replaces(&sim.pods()[0].metadata).is_some(), "{kind}");
        }
    }
}

#[test]
fn a_return_restarts_the_fencing_deadline_and_a_deletion_does_not_shorten_it() {
    let mut sim = cluster();
    run(&mut sim, "Deployment", 1, fenced());
    let (before, node) = (uids(&sim), first_node(&sim));
    kill(&mut sim, &node);
    wait(&mut sim, 10);
    revive(&mut sim, &node);
    assert_eq!(statuses(&sim), ["Running"]);
    kill(&mut sim, &node);
    let pod = sim.engine.cache().all::<PodSummary>().next().unwrap().clone();
    let deletion = pods::delete(&pod, &sim.now).unwrap();
    sim.commit(vec![deletion]);
    wait(&mut sim, 16);
    assert_eq!(uids(&sim), before);
    wait(&mut sim, 2);
    assert!(uids(&sim).is_disjoint(&before) && statuses(&sim) == ["Running"]);
}

#[test]
fn a_node_without_the_capability_does_not_fence_a_pod() {
    let mut sim = cluster();
    for name in ["n0", "n1"] {
        sim.update("", name, |node: &mut Node| node.spec.get_or_insert_default().unschedulable = Some(true));
    }
    run(&mut sim, "StatefulSet", 2, fenced());
    assert_eq!(sim.per_node(), [("n2".to_owned(), 2)].into());
    for name in ["n0", "n1"] {
        sim.update("", name, |node: &mut Node| node.spec.get_or_insert_default().unschedulable = None);
    }
    let before = uids(&sim);
    declare(&mut sim, "n2", Capabilities::default());
    kill(&mut sim, "n2");
    wait(&mut sim, 100);
    assert_eq!(uids(&sim), before);
}

#[test]
fn a_monitor_grace_period_delays_the_loss_and_is_published_for_netd() {
    let published = |sim: &Sim| {
        let namespace = sim.find::<k8s_openapi::api::core::v1::Namespace>("", "kube-system").unwrap();
        namespace.metadata.annotations.unwrap_or_default().remove(node_loss::MONITOR_GRACE_PERIOD)
    };
    let mut sim = cluster();
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}}));
    sim.set("node-monitor-grace-period", "50s");
    sim.set("node-failover-delay", "1h");
    run(&mut sim, "Deployment", 1, json!({}));
    assert_eq!(published(&sim).as_deref(), Some("50s"));
    let (original, node) = (uids(&sim), first_node(&sim));
    let ready = |sim: &Sim| super::ready_status(&sim.get_node(&node)).map(str::to_owned).unwrap();

    kill(&mut sim, &node);
    wait(&mut sim, 25);
    wait(&mut sim, 18);
    assert_eq!((ready(&sim).as_str(), pods::ready(&sim.pods()[0])), ("True", true), "although gossip reports it dead");
    wait(&mut sim, 8);
    assert_eq!((ready(&sim).as_str(), pods::ready(&sim.pods()[0])), ("Unknown", false));
    wait(&mut sim, 285);
    assert_eq!(uids(&sim), original, "no replacement while it tolerates the loss");
    wait(&mut sim, 20);
    assert!(uids(&sim).is_disjoint(&original) && pods::ready(&sim.pods()[0]));

    revive(&mut sim, &node);
    sim.set("node-monitor-grace-period", "0s");
    sim.run();
    assert_eq!((ready(&sim).as_str(), published(&sim)), ("True", None));
    kill(&mut sim, &node);
    assert_eq!(ready(&sim), "Unknown");
}

#[test]
fn a_nodes_own_grace_period_delays_no_other_failover() {
    let mut sim = Sim::with_nodes(5);
    let annotate = |sim: &mut Sim, node: &str, period: Option<&str>| {
        let annotations = period.map(|text| [(node_loss::MONITOR_GRACE_PERIOD.into(), text.into())].into());
        sim.update("", node, |node: &mut Node| node.metadata.annotations.clone_from(&annotations));
        sim.run();
    };
    let ready = |sim: &Sim| ["n0", "n1", "n2", "n3"].map(|n| super::ready_status(&sim.get_node(n)) == Some("True"));
    for (site, period) in [("n0", "20s"), ("n1", "1m"), ("n2", "1m")] {
        annotate(&mut sim, site, Some(period));
        kill(&mut sim, site);
    }
    wait(&mut sim, 5);
    kill(&mut sim, "n3");
    assert_eq!(ready(&sim), [true, true, true, false]);
    wait(&mut sim, 20);
    assert_eq!(ready(&sim), [false, true, true, false]);
    annotate(&mut sim, "n1", None);
    wait(&mut sim, 2);
    assert_eq!(ready(&sim), [false, false, true, false]);

    let mut invalid = sim.get_node("n4");
    invalid.metadata.annotations = Some([(node_loss::MONITOR_GRACE_PERIOD.into(), "60".into())].into());
    let mut errors = Vec::new();
    trellis_model::resource::Strategy::validate(&invalid, &mut errors);
    assert_eq!(errors.len(), 1, "{errors:?}");
}

#[test]
fn a_pod_of_an_operator_or_of_nobody_keeps_its_name_until_its_node_confirms_the_stop() {
    let owned = |kind: &str, controller: bool| json!([{"apiVersion": "example.com/v1", "kind": kind, "name": "o", "uid": "1", "controller": controller}]);
    for owner in [owned("PodSet", true), owned("PodSet", false), owned("Job", true), json!([])] {
        let mut sim = cluster();
        let metadata = json!({"namespace": "default", "name": "broker-0", "ownerReferences": owner});
        let spec =
            json!({"nodeName": "n1", "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": "v1"}]});
        sim.apply(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
        sim.run();
        kill(&mut sim, "n1");
        wait(&mut sim, 400);
        assert_eq!(statuses(&sim), ["Unknown"], "{owner}");
        revive(&mut sim, "n1");
        assert!(sim.pods().is_empty(), "{owner}");
    }
}

#[test]
fn a_job_replaces_a_lost_pod_only_if_its_policy_allows_an_overlap() {
    let ignoring =
        |field: &str, value: Value| json!({"podFailurePolicy": {"rules": [{"action": "Ignore", field: value}]}});
    for (policy, is_kept) in [
        (json!({"podReplacementPolicy": "Failed"}), true),
        (json!({"podReplacementPolicy": "TerminatingOrFailed"}), false),
        (ignoring("onExitCodes", json!({"operator": "In", "values": [3]})), true),
        (ignoring("onPodConditions", json!([{"type": "DisruptionTarget"}])), false),
    ] {
        let (mut sim, mut spec) = (cluster(), policy.clone());
        spec["template"] = json!({"spec": {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "v1"}]}});
        sim.apply(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"namespace": "default", "name": "j"},
            "spec": spec}));
        sim.run();
        let (before, node) = (uids(&sim), first_node(&sim));
        kill(&mut sim, &node);
        wait(&mut sim, 400);
        assert_eq!((uids(&sim) == before, sim.pods().len()), (is_kept, 1), "{policy}");
    }
}
