#![allow(clippy::unwrap_used)]

use std::{collections::BTreeSet, path::Path};

use serde_json::{Value, json};

use super::{permissions::Permissions, *};
use crate::{
    admission::{guard, limits},
    application::manifests::Manifests,
    backend::context::{Settings, guard::Allowed},
    cluster::decode,
    faults::on_context::obstacle,
    objects::{Objects, fixtures},
    observer::Visible,
    plan::Targets,
    scenario::Scenario,
    topology::Topology,
};

fn scenario(fault: &str) -> Scenario {
    let text = format!("[[fault]]\n{}", fault.replace("; ", "\n"));
    Scenario::parse(&text, Path::new("a.toml"), &Topology::simple("staging", 1, 1).unwrap()).unwrap()
}

fn allowed() -> Allowed {
    let mut allowed = Allowed::default();
    allowed.namespaces.insert("default".to_owned());
    allowed.nodes.insert("n1".to_owned());
    allowed
}

#[track_caller]
fn assert_refused(result: Result<()>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

#[test]
fn a_power_command_adds_only_the_faults_that_cut_power() {
    let mut powered = Settings::default();
    powered.power_command = Some("power".into());
    for (fault, expected) in [
        ("kind = 'freeze-pod'; pod = 'a'", [true, true]),
        ("kind = 'delay'; service = 'a'; delay = '1s'", [true, true]),
        ("kind = 'kill'; node = 'n1'", [false, true]),
        ("kind = 'kill'; node = 'any'; except = 'leader'", [false, false]),
        ("kind = 'wipe'; node = 'n2'", [false, false]),
        ("kind = 'delay'; node = 'n1'; delay = '1s'", [false, false]),
        ("kind = 'rollout'; workload = 'deployment/a'; image = 'a:2'; rollback = false", [false, false]),
    ] {
        let is_supported = |settings| obstacle(&scenario(fault).faults[0], settings).is_none();
        assert_eq!([&Settings::default(), &powered].map(is_supported), expected, "{fault}");
    }
}

#[test]
fn every_namespace_that_a_scenario_names_needs_the_label() {
    let mut settings = Settings::default();
    settings.allow_writes = true;
    let data = "kind = 'drain'; node = 'n1'; [[data]]; preset = 'redis'; service = 'db'";
    for fault in [
        "kind = 'kill-pod'; pod = 'NS/a'",
        "kind = 'drain'; node = 'pod:NS/a'",
        "kind = 'reset'; service = 'NS/a'",
        "kind = 'reset'; service = 'a'; from = 'NS/deployment/b'",
        "kind = 'rolling-restart'; workload = 'NS/deployment/a'",
        &format!("{data}; namespace = 'NS'"),
    ] {
        let check = |name| guard::check_scenario(&scenario(&fault.replace("NS", name)), &allowed(), &settings);
        check("default").unwrap();
        assert_refused(check("prod"), "namespace prod does not allow");
    }
    assert_refused(guard::check_scenario(&scenario(data), &allowed(), &Settings::default()), "--allow-writes");
}

#[test]
fn the_nodes_of_callers_and_of_a_workload_need_the_label() {
    for fault in ["kind = 'rolling-restart'; workload = 'deployment/web'", "kind = 'dns-failure'; from = 'a'"] {
        let check = |node| {
            let mut pod = fixtures::pod("a", node);
            pod["status"]["podIP"] = json!("10.0.0.1");
            guard::check_targets(&scenario(fault).faults[0], &Targets::default(), &Objects::with([pod]), &allowed())
        };
        check("n1").unwrap();
        assert_refused(check("n2"), "Pod default/a: node n2 does not allow");
    }
}

#[test]
fn a_drain_evicts_nothing_from_other_namespaces() {
    let check = |node, owner| {
        let mut pod = fixtures::pod("a", node);
        pod["metadata"]["namespace"] = json!("prod");
        pod["metadata"]["ownerReferences"][0]["kind"] = json!(owner);
        guard::check_evictions(&[decode(&pod).unwrap()], &["n1".to_owned()], &allowed())
    };
    check("n2", "ReplicaSet").and(check("n1", "DaemonSet")).unwrap();
    assert_refused(check("n1", "ReplicaSet"), "would evict Pod prod/a");
}

#[test]
fn manifests_stay_within_allowed_and_new_namespaces() {
    let object = |kind, namespace| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "shop", "namespace": namespace}});
    let admit = |new: &[&Value], existing: &[&Value]| {
        let mut all = Manifests::default();
        manifests::flatten(json!({"items": new}), &mut all.new).unwrap();
        manifests::flatten(json!({"items": existing}), &mut all.existing).unwrap();
        all.admit(&mut allowed())
    };
    let (namespace, pod, volume) = (object("Namespace", ""), object("Pod", "shop"), object("PersistentVolume", ""));
    admit(&[&namespace, &pod], &[&volume]).unwrap();
    assert_refused(admit(&[&pod], &[&namespace]), "namespace shop does not allow");
    assert_refused(admit(&[&volume], &[]), "the whole cluster");
}

#[test]
fn a_new_workload_would_adopt_matching_pods_without_a_controller() {
    let adopts = |version, kind, selector: &Value, owners: Value| {
        let owner = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "a", "namespace": "shop"},
            "spec": {"selector": selector}});
        let pod = json!({"namespace": "shop", "labels": {"app": "old"}, "ownerReferences": owners});
        serde_json::from_value::<manifests::Object>(owner).unwrap().would_adopt(&serde_json::from_value(pod).unwrap())
    };
    let (labels, selector) = (json!({"app": "old"}), json!({"matchLabels": {"app": "old"}}));
    assert!(adopts("apps/v1", "ReplicaSet", &selector, json!([])));
    assert!(adopts("v1", "ReplicationController", &labels, json!([])));
    assert!(!adopts("apps/v1", "ReplicaSet", &selector, json!([{"controller": true}])));
    assert!(!adopts("apps/v1", "ReplicaSet", &json!({"matchLabels": {"app": "new"}}), json!([])));
    assert!(!adopts("v1", "Service", &labels, json!([])));
}

#[test]
fn other_namespaces_are_invisible_except_for_the_dns_service() {
    let sees = |kind, namespace| {
        let object = json!({"kind": kind, "metadata": {"name": "kube-dns", "namespace": namespace}});
        Visible::Namespaces(allowed().namespaces).includes(&fixtures::any(&object))
    };
    assert!(sees("Pod", "default") && sees("Node", "") && sees("Service", "kube-system"));
    assert!(!sees("Pod", "kube-system") && !sees("Service", "prod"));
}

#[test]
fn the_timing_comes_from_the_pods_or_else_from_the_defaults() {
    let spec = json!({
        "containers": [{"name": "manager", "command": ["kube-controller-manager", "--node-monitor-grace-period=20s"]}],
        "tolerations": [{"key": "node.kubernetes.io/unreachable", "tolerationSeconds": 30}],
    });
    let pod = decode(&json!({"metadata": {"namespace": "kube-system"}, "spec": spec})).unwrap();
    let seconds =
        |pods: &[Pod]| [limits::grace_period(pods), limits::toleration(pods.iter())].map(|time| time.as_secs());
    assert_eq!([seconds(&[pod]), seconds(&[])], [[20, 30], [50, 300]]);
}

#[test]
fn only_a_drain_needs_to_change_nodes() {
    let patches_nodes = |fault| {
        let needed = Permissions::of(&scenario(fault), &allowed().namespaces);
        needed.0.iter().any(|(scope, verbs)| scope.resource == "nodes" && verbs.contains("patch"))
    };
    assert!(patches_nodes("kind = 'drain'; node = 'n1'") && !patches_nodes("kind = 'kill-pod'; pod = 'a'"));
}

#[test]
fn a_dry_run_refuses_a_pod_that_is_or_may_be_on_a_node_without_the_label() {
    let topology = crate::topology::Topology::simple("lab", 1, 1).unwrap();
    let scenario =
        Scenario::parse("fault = [{kind = 'kill-pod', pod = 'app=web'}]", "test".as_ref(), &topology).unwrap();
    let labeled = allowed().nodes.pop_first().unwrap();
    for (node, selector, passes) in [
        (labeled.as_str(), json!({}), true),
        ("other", json!({}), false),
        ("", json!({}), false),
        ("", json!({"disk": "ssd"}), true),
    ] {
        let mut pod = fixtures::pod("web", node);
        pod["spec"]["nodeSelector"] = selector;
        let all = Objects::with([pod, fixtures::node("other")]);
        assert_eq!(guard::check_placement(&scenario, &BTreeSet::new(), &all, &allowed()).is_ok(), passes, "{node}");
    }
}

#[test]
fn the_dns_service_is_found_by_its_port() {
    let service = |namespace, ip| {
        json!({"kind": "Service", "metadata": {"name": "coredns", "namespace": namespace, "uid": ip},
            "spec": {"clusterIP": ip, "ports": [{"port": 53}]}})
    };
    let all = Objects::with([service("shop", "10.96.0.1"), service("kube-system", "10.96.0.3")]);
    assert_eq!(faults::dns_server(&all).unwrap().to_string(), "10.96.0.3");
}
