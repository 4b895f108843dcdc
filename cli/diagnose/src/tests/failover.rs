use trellis_model::node_loss::{CONDITION, FAILOVER_PAUSED, REPLACED};

use super::*;

#[test]
fn a_pod_that_looks_ready_on_a_failed_node_names_the_pause() {
    let node = json!({"metadata": {"annotations": {FAILOVER_PAUSED: "too few nodes are Ready"}}});
    let mut pod = pod(json!({}), json!({"running": {}}));
    pod["spec"]["nodeName"] = "n2".into();
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    let finding = Case::of_pod(pod, &[object(Resource::Node, "n2", node)]).first();
    assert_says(&finding, "Failover is paused: too few nodes are Ready");
}

#[test]
fn replicas_on_one_node_get_a_warning_if_another_could_run_them() {
    let ready = json!([{"type": "Ready", "status": "True"}]);
    let tainted = json!({"taints": [{"key": "a", "effect": "NoSchedule"}]});
    for (second, other_node, warns) in [("n1", json!({}), true), ("n2", json!({}), false), ("n1", tainted, false)] {
        let replica = |name: &str, node: &str| {
            let fields = json!({"metadata": {"ownerReferences": owner("ReplicaSet", "web-1")},
                "spec": {"nodeName": node, "containers": []}, "status": {"phase": "Running", "conditions": ready}});
            object(Resource::Pod, name, fields)
        };
        let spec = json!({"replicas": 2, "selector": {}, "template": {"spec": {"containers": []}}});
        let set = json!({"metadata": {"ownerReferences": owner("Deployment", "web")}, "spec": spec});
        let case = Case::new(&[
            object(Resource::Deployment, "web", json!({"spec": spec})),
            object(Resource::ReplicaSet, "web-1", set),
            object(Resource::Node, "n2", json!({"spec": other_node, "status": {"conditions": ready}})),
            replica("a", "n1"),
            replica("b", second),
        ]);
        let warnings = judge(&case.facts, &case.subject).0.unwrap().warnings.concat();
        assert_eq!(warnings.contains("rollout restart deployment/web"), warns, "{second} {other_node}: {warnings}");
    }
}

#[test]
fn a_reboot_is_not_blamed_on_the_original_that_returns() {
    let mut pod = crashed(json!({}));
    pod["status"]["conditions"] = json!([{"type": CONDITION, "status": "True", "reason": REPLACED}]);
    assert_says(&Case::of_pod(pod, &[]).first(), "was replaced while node n1 was away");
}
