#![allow(clippy::unwrap_used, missing_docs)]
use k8s_openapi::api::apps::v1::{DeploymentStrategy, ReplicaSetStatus, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use super::*;
use crate::simulation::{Sim, deployment};

pub(crate) fn strategy(surge: IntOrString, unavailable: IntOrString) -> DeploymentStrategy {
    DeploymentStrategy {
        type_: Some("RollingUpdate".into()),
        rolling_update: Some(RollingUpdateDeployment { max_surge: Some(surge), max_unavailable: Some(unavailable) }),
    }
}

fn numbers(replicas: i32, surge: &str, unavailable: &str) -> (i32, i32) {
    let parse = |t: &str| match t.parse() {
        Ok(n) => IntOrString::Int(n),
        Err(_) => IntOrString::String(t.into()),
    };
    let mut spec = deployment("d", replicas, "1m").spec;
    spec.strategy = Some(strategy(parse(surge), parse(unavailable)));
    (max_surge(&spec), max_unavailable(&spec))
}

#[test]
fn percentages_round_as_in_kubernetes() {
    assert_eq!(numbers(10, "25%", "25%"), (3, 2), "surge up, unavailability down");
    assert_eq!(numbers(3, "25%", "25%"), (1, 0));
    assert_eq!(numbers(1, "25%", "25%"), (1, 0));
    assert_eq!(numbers(4, "0", "0"), (0, 1), "both zero would never move");
    assert_eq!(numbers(4, "0%", "10%"), (0, 1), "10 % of 4 is 0, so both are zero");
    assert_eq!(numbers(4, "2", "7"), (2, 4), "no more than there are");
    assert_eq!(numbers(0, "25%", "25%"), (0, 0));
}

#[test]
fn pods_that_went_a_moment_ago_are_not_available() {
    let status = ReplicaSetStatus { replicas: 3, available_replicas: Some(3), ..Default::default() };
    let spec = ReplicaSetSpec { replicas: Some(3), ..Default::default() };
    let set = ReplicaSet { spec, status: Some(status), ..Default::default() };
    let item = Arc::new(Item { revision: 1, object: set.clone() });
    let with = |active| Working { item: item.clone(), next: set.clone(), active, living: 3 }.available();
    assert_eq!((with(3), with(1)), (3, 1), "their ReplicaSet has not told of it yet");
}

#[test]
fn templates_are_equal_but_for_the_hash_label() {
    let d = deployment("d", 1, "1m");
    let template = d.spec.template;
    let mut with = template.clone();
    with.metadata.as_mut().unwrap().labels.as_mut().unwrap().insert(revision::HASH_LABEL.into(), "abc".into());
    let spec = k8s_openapi::api::apps::v1::ReplicaSetSpec { template: Some(with.clone()), ..Default::default() };
    assert!(revision::same_template(&spec, &template));
    with.spec.as_mut().unwrap().containers[0].image = Some("other".into());
    let spec = k8s_openapi::api::apps::v1::ReplicaSetSpec { template: Some(with), ..Default::default() };
    assert!(!revision::same_template(&spec, &template));
    assert!(!revision::alike_template(&spec, &template));
    let mut written_out = template.clone();
    written_out.spec.as_mut().unwrap().host_network = Some(false);
    let spec = k8s_openapi::api::apps::v1::ReplicaSetSpec { template: Some(written_out), ..Default::default() };
    assert!(!revision::same_template(&spec, &template));
    assert!(revision::alike_template(&spec, &template), "nothing is to be rolled out");
}

/// Release 0.9 stored `workloadRef`, so a rollout that only added it left two ReplicaSets that now read as equal.
#[test]
fn of_two_replica_sets_with_the_template_the_one_in_use_stays() {
    let mut sim = Sim::with_nodes(1);
    let set_hostname = |spec: &mut PodTemplateSpec| spec.spec.as_mut().unwrap().hostname = Some("second".into());
    sim.create(deployment("web", 1, "1m"));
    sim.run();
    let first = sim.all(Resource::ReplicaSet)[0].name().to_owned();
    sim.pass(std::time::Duration::from_secs(2));
    sim.update("default", "web", |web: &mut Deployment| set_hostname(&mut web.spec.template));
    sim.run();
    let names = |sim: &Sim| sim.pods().into_iter().map(|pod| pod.metadata.name).collect::<Vec<_>>();
    let before = names(&sim);

    sim.update("default", &first, |set: &mut ReplicaSet| set_hostname(set.spec.template.as_mut().unwrap()));
    sim.restart_leader();
    sim.run();
    assert_eq!((names(&sim), before.len()), (before, 1));
}

/// A cluster in which a policy sets the field at `path` of each new object of `resource`.
fn mutating(resource: &str, path: &str) -> Sim {
    let mut sim = Sim::with_nodes(1);
    let rule = json!({"apiGroups": ["*"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [resource]});
    let patch = json!({"expression": format!("[JSONPatch{{op: 'add', path: '{path}', value: 'changed'}}]")});
    let policy = json!({"reinvocationPolicy": "Never", "matchConstraints": {"resourceRules": [rule]},
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": patch}]});
    for (kind, spec) in
        [("MutatingAdmissionPolicy", policy), ("MutatingAdmissionPolicyBinding", json!({"policyName": "p"}))]
    {
        sim.apply(json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind,
            "metadata": {"name": "p"}, "spec": spec}));
    }
    sim
}

#[test]
fn a_template_that_admission_changes_rolls_out_once_but_an_edited_one_is_replaced() {
    let mut sim = mutating("replicasets", "/spec/template/spec/hostname");
    let hostnames = |sim: &Sim| sim.pods().into_iter().filter_map(|pod| pod.spec?.hostname).collect::<Vec<_>>();
    sim.create(deployment("web", 1, "1m"));
    sim.run();
    sim.update("default", "web", |web: &mut Deployment| web.spec.replicas = Some(2));
    sim.restart_leader();
    sim.run();
    let status = sim.get_deployment("web").status.unwrap();
    assert_eq!((status.collision_count, status.updated_replicas), (None, Some(2)));
    assert_eq!(hostnames(&sim), ["changed"; 2]);

    let name = sim.all(Resource::ReplicaSet)[0].name().to_owned();
    sim.update("default", &name, |set: &mut ReplicaSet| {
        let template = set.spec.template.as_mut().unwrap();
        template.spec.as_mut().unwrap().hostname = Some("edited".into());
    });
    sim.run();
    assert_eq!(sim.all(Resource::ReplicaSet).len(), 2);
    assert_eq!(hostnames(&sim), ["changed"; 2]);
}

#[test]
fn replica_sets_that_admission_takes_out_of_the_selector_are_created_with_backoff() {
    let mut sim = mutating("replicasets", "/metadata/labels/app");
    sim.create(deployment("web", 0, "1m"));
    for _ in 0..50 {
        sim.settle();
        sim.pass(std::time::Duration::from_secs(1));
    }
    assert_eq!(sim.all(Resource::ReplicaSet).len(), 7, "two at once, and one each after 1, 3, 7, 15 and 31 s");
}

#[test]
fn a_pod_that_admission_takes_out_of_its_selector_is_refused() {
    let spec = deployment("web", 1, "1m").spec;
    let usual = json!({"selector": spec.selector, "template": spec.template});
    let mut job = usual.clone();
    job["manualSelector"] = true.into();
    job["template"]["spec"]["restartPolicy"] = "Never".into();
    for (version, kind, spec) in [
        ("apps/v1", "ReplicaSet", &usual),
        ("apps/v1", "StatefulSet", &usual),
        ("apps/v1", "DaemonSet", &usual),
        ("batch/v1", "Job", &job),
        ("v1", "ReplicationController", &json!({"template": spec.template})),
    ] {
        for (label, pods) in [("app", 0), ("other", 1)] {
            let mut sim = mutating("pods", &format!("/metadata/labels/{label}"));
            sim.allow_refusals = pods == 0;
            let metadata = json!({"namespace": "default", "name": "web"});
            sim.apply(json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}));
            for _ in 0..3 {
                sim.settle();
                sim.pass(std::time::Duration::from_secs(1));
            }
            let events = sim.all(Resource::Event);
            let is_reported = events.iter().any(|event| event.to_value().to_string().contains("the Pod's labels"));
            assert_eq!((sim.pods().len(), is_reported), (pods, pods == 0), "{kind} {label}");
        }
    }
}

#[test]
fn a_controller_revision_that_admission_changes_is_created_once() {
    for kind in ["StatefulSet", "DaemonSet"] {
        let mut sim = mutating("controllerrevisions", "/data/spec/template/spec/hostname");
        let spec = deployment("web", 1, "1m").spec;
        sim.apply(json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"namespace": "default", "name": "web"},
            "spec": {"selector": spec.selector, "template": spec.template}}));
        sim.run();
        let revisions = sim.all(Resource::ControllerRevision);
        assert_eq!((revisions.len(), sim.pods().len()), (1, 1), "{kind}");
        assert_eq!(revisions[0].to_value()["data"]["spec"]["template"]["spec"]["hostname"], "changed");
    }
}

#[test]
fn only_a_new_replica_set_with_replicas_is_reported_as_scaled() {
    for replicas in [0, 2] {
        let mut sim = Sim::with_nodes(1);
        sim.create(crate::simulation::deployment("web", replicas, "1m"));
        sim.settle();
        let events = sim.all(Resource::Event);
        let is_reported = events.iter().any(|event| event.to_value()["reason"] == "ScalingReplicaSet");
        assert_eq!(is_reported, replicas > 0);
    }
}
