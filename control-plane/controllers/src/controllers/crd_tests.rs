#![allow(clippy::unwrap_used)]

use futures::FutureExt as _;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Call, Ops, Target, WriteOptions, WriteRequest};

use super::*;
use crate::controllers::autoscaler::samples::LatestSamples;
use crate::simulation::{Sim, admission};

fn definition(plural: &str, kind: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}})
}

/// Creates a custom resource, and returns an owner reference to it.
fn create(sim: &Sim, kind: &str, metadata: Value) -> Result<Value, ApiError> {
    create_with(sim, kind, metadata, json!({}))
}

fn create_with(sim: &Sim, kind: &str, metadata: Value, mut content: Value) -> Result<Value, ApiError> {
    let ops = Ops::new(sim.backend.clone(), admission().sealer().clone());
    let target = Target::new(ops.resolve_kind("example.com", kind).now_or_never().unwrap()?, "", "");
    trellis_model::merge::rfc7386(
        &mut content,
        &json!({"apiVersion": "example.com/v1", "kind": kind, "metadata": metadata}),
    );
    let json = content.to_string();
    let answer = ops
        .write(
            Call::new(&Caller::System("test"), &target, &WriteOptions::default()),
            WriteRequest::create(json.as_bytes()),
        )
        .now_or_never()
        .unwrap()?;
    let uid = serde_json::from_slice::<Value>(&answer.json).unwrap()["metadata"]["uid"].take();
    Ok(json!({"apiVersion": "example.com/v1", "kind": kind, "name": metadata["name"], "uid": uid}))
}

fn key(kind: &str, namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(Resource::of_stored("example.com", kind).unwrap(), namespace, name)
}

fn config_map(name: &str, owner: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "default", "name": name, "ownerReferences": [owner]}})
}

fn terminate(sim: &mut Sim, key: ObjectKey) {
    let revision = sim.get(&key).unwrap().1;
    sim.commit(vec![Write::Terminate { key, revision, foreground: false }]);
}

fn established(sim: &Sim) -> Vec<String> {
    sim.list::<CustomResourceDefinition>().into_iter().filter(is_established).map(|crd| crd.spec.names.plural).collect()
}

#[test]
fn the_cache_holds_no_schema_and_a_status_update_keeps_it() {
    let mut sim = Sim::with_nodes(1);
    sim.apply(definition("widgets", "Widget"));
    sim.converge();
    assert_eq!(established(&sim), ["widgets"]);
    assert!(sim.list::<CustomResourceDefinition>()[0].spec.versions[0].schema.is_some());
    let cached = sim.engine.cache().get::<CrdSummary>("", "widgets.example.com").unwrap();
    assert!(is_established(&cached.object) && cached.object.spec.versions[0].schema.is_none());
}

#[test]
fn one_definition_holds_a_kind_until_it_is_gone() {
    for seed in 0..4 {
        let mut sim = Sim::with_nodes(1);
        ["widgets", "gadgets", "gizmos"].into_iter().for_each(|plural| sim.apply(definition(plural, "Widget")));
        sim.chaos(seed, 30, |sim| assert!(established(sim).len() <= 1));
        sim.converge();
        assert_eq!(established(&sim), ["widgets"]);
        create(&sim, "Widget", json!({"name": "w"})).unwrap();

        terminate(&mut sim, ObjectKey::new(CRD, "", "gizmos.example.com"));
        sim.settle();
        assert!(sim.get(&key("Widget", "default", "w")).is_some(), "it belongs to the established definition");
        terminate(&mut sim, ObjectKey::new(CRD, "", "widgets.example.com"));
        sim.chaos(seed, 30, |sim| assert!(established(sim).len() <= 1));
        sim.converge();
        assert_eq!(established(&sim), ["gadgets"]);
        assert!(sim.get(&key("Widget", "default", "w")).is_none());
    }
}

#[test]
fn a_deleted_definition_waits_for_finalizers_and_refuses_new_resources() {
    let mut sim = Sim::new();
    sim.apply(definition("widgets", "Widget"));
    sim.settle();
    let owner = create(&sim, "Widget", json!({"name": "held", "finalizers": ["hold.example.com"]})).unwrap();
    sim.apply(config_map("dependent", &owner));
    terminate(&mut sim, ObjectKey::new(CRD, "", "widgets.example.com"));
    sim.restart_leader();
    sim.settle();
    assert_eq!(established(&sim), ["widgets"]);
    let refusal = create(&sim, "Widget", json!({"name": "late"})).unwrap_err();
    assert!(refusal.to_string().contains("terminating"), "{refusal}");
    sim.edit(&key("Widget", "default", "held"), |widget| widget.meta_mut().finalizers = None);
    sim.settle();
    assert!(established(&sim).is_empty());
    assert!(sim.find::<ConfigMap>("default", "dependent").is_none());
}

#[test]
fn garbage_collection_and_namespace_deletion_see_custom_resources() {
    let mut sim = Sim::new();
    // The kinds of other groups may have built-in names.
    sim.apply(definition("services", "Service"));
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}}));
    sim.settle();
    let parent = create(&sim, "Service", json!({"name": "parent"})).unwrap();
    let child = create(&sim, "Service", json!({"name": "child", "ownerReferences": [parent]})).unwrap();
    create(&sim, "Service", json!({"name": "other", "namespace": "team"})).unwrap();
    sim.apply(config_map("grandchild", &child));
    let undefined = json!({"apiVersion": "example.com/v1", "kind": "Undefined", "name": "x", "uid": "absent"});
    sim.apply(config_map("kept", &undefined));
    sim.restart_leader();
    sim.settle();
    assert!(sim.find::<ConfigMap>("default", "grandchild").is_some());

    // The new leader does not see the deletion, only the dangling reference.
    sim.delete(&key("Service", "default", "parent"));
    terminate(&mut sim, ObjectKey::new(Resource::Namespace, "", "team"));
    sim.restart_leader();
    sim.settle();
    assert!(sim.all(key("Service", "", "").kind).is_empty());
    assert!(sim.find::<Namespace>("", "team").is_none());
    let exists = |name| sim.find::<ConfigMap>("default", name).is_some();
    assert_eq!((exists("grandchild"), exists("kept")), (false, true));
}

#[test]
fn resources_whose_definition_was_removed_by_force_do_not_hold_their_namespace() {
    for definition_goes_first in [true, false] {
        let mut sim = Sim::new();
        sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}));
        sim.apply(definition("widgets", "Widget"));
        sim.settle();
        create(&sim, "Widget", json!({"namespace": "shop", "name": "w", "finalizers": ["example.com/hold"]})).unwrap();
        let (crd, shop) =
            (ObjectKey::new(CRD, "", "widgets.example.com"), ObjectKey::new(Resource::Namespace, "", "shop"));
        if definition_goes_first {
            sim.delete(&crd);
            sim.settle();
            terminate(&mut sim, shop.clone());
        } else {
            terminate(&mut sim, shop.clone());
            sim.settle();
            let status = json!(sim.find::<Namespace>("", "shop").unwrap().status).to_string();
            assert!(status.contains("widgets.example.com has 1 resource instances"), "{status}");
            sim.delete(&crd);
        }
        sim.settle();
        assert!(sim.get(&shop).is_none() && sim.get(&key("Widget", "shop", "w")).is_none());
    }
}

#[test]
fn a_namespaced_custom_resource_cannot_own_a_cluster_scoped_object() {
    let mut sim = Sim::new();
    sim.apply(definition("widgets", "Widget"));
    sim.settle();
    let owner = create(&sim, "Widget", json!({"name": "w"})).unwrap();
    sim.apply(
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "ownerReferences": [owner]}}),
    );
    sim.settle();
    terminate(&mut sim, ObjectKey::new(CRD, "", "widgets.example.com"));
    sim.settle();
    sim.restart_leader();
    sim.apply(definition("widgets", "Widget"));
    sim.settle();
    assert_eq!(sim.find::<Namespace>("", "shop").unwrap().metadata.deletion_timestamp, None);
}

#[test]
fn only_definitions_without_their_names_are_looked_at_again() {
    let mut sim = Sim::with_nodes(1);
    for i in 0..20 {
        sim.apply(definition(&format!("things{i}"), &format!("Thing{i}")));
    }
    sim.apply(definition("others", "Thing7"));
    sim.converge();
    let unsettled: Vec<&str> = sim.engine.cache().indexed(&UNSETTLED, "example.com").map(|crd| crd.name()).collect();
    assert_eq!(unsettled, ["others.example.com"]);
}

#[test]
fn a_quota_counts_custom_resources() {
    let mut sim = Sim::with_nodes(1);
    sim.apply(definition("geese", "Goose"));
    sim.run();
    create(&sim, "Goose", json!({"name": "a"})).unwrap();
    sim.apply(json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"namespace": "default", "name": "q"},
        "spec": {"hard": {"count/geese.example.com": "2"}}}));
    sim.run();
    create(&sim, "Goose", json!({"name": "b"})).unwrap();
    let refusal = create(&sim, "Goose", json!({"name": "c"})).unwrap_err().to_string();
    assert!(refusal.contains("used: count/geese.example.com=2"), "{refusal}");
    sim.delete(&key("Goose", "default", "a"));
    sim.run();
    create(&sim, "Goose", json!({"name": "c"})).unwrap();
}

#[test]
fn a_kind_without_a_served_version_does_not_hold_a_namespace() {
    let mut sim = Sim::with_nodes(1);
    sim.apply(definition("widgets", "Widget"));
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}));
    sim.run();
    create(&sim, "Widget", json!({"namespace": "shop", "name": "w", "finalizers": ["example.com/hold"]})).unwrap();
    terminate(&mut sim, ObjectKey::new(Resource::Namespace, "", "shop"));
    sim.converge();
    assert!(sim.find::<Namespace>("", "shop").is_some());
    sim.update("", "widgets.example.com", |crd: &mut CustomResourceDefinition| crd.spec.versions[0].served = false);
    sim.run();
    assert!(sim.find::<Namespace>("", "shop").is_none());
}

#[test]
fn autoscalers_and_budgets_use_the_scale_subresource() {
    let mut sim = Sim::with_nodes(1);
    sim.allow_refusals = true;
    let mut herds = definition("herds", "Herd");
    let version = &mut herds["spec"]["versions"][0];
    version["subresources"] =
        json!({"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}});
    version["schema"]["openAPIV3Schema"]["properties"] =
        json!({"spec": {"type": "object", "properties": {"size": {"type": "integer", "maximum": 3}}}});
    sim.apply(herds);
    sim.run();
    let mut owner = create_with(&sim, "Herd", json!({"name": "h"}), json!({"spec": {"size": 2}})).unwrap();
    owner["controller"] = true.into();
    let target = json!({"apiVersion": "example.com/v1", "kind": "Herd", "name": "h"});
    for (api_version, kind, spec) in [
        ("v1", "Pod", json!({"containers": [{"name": "c", "image": "web"}]})),
        ("policy/v1", "PodDisruptionBudget", json!({"maxUnavailable": 1, "selector": {}})),
        ("autoscaling/v2", "HorizontalPodAutoscaler", json!({"maxReplicas": 9, "scaleTargetRef": target})),
    ] {
        let metadata = json!({"namespace": "default", "name": "h", "ownerReferences": [owner]});
        sim.apply(json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}));
    }
    sim.run();
    let ops = Ops::new(sim.backend.clone(), admission().sealer().clone());
    let mut owner = serde_json::from_value(owner).unwrap();
    for (min, size, reason) in [(1, 2, "InvalidSelector"), (3, 3, "SucceededRescale"), (4, 3, "FailedUpdateScale")] {
        sim.update("default", "h", |h: &mut HorizontalPodAutoscaler| h.spec.min_replicas = Some(min));
        sim.input(&LatestSamples(Some(Arc::default())));
        sim.run();
        let status = json!(sim.find::<HorizontalPodAutoscaler>("default", "h").unwrap().status).to_string();
        assert!(status.contains(reason), "{status}");
        assert_eq!(ops.custom_replicas("default", &owner), Some(size));
        let budget = sim.find::<PodDisruptionBudget>("default", "h").unwrap().status.unwrap();
        assert_eq!((budget.expected_pods.unwrap(), budget.desired_healthy.unwrap()), (size, size - 1));
    }
    assert_eq!(sim.get(&key("Herd", "default", "h")).unwrap().0.meta().generation, Some(2));
    owner.uid = "of a predecessor".into();
    assert_eq!(ops.custom_replicas("default", &owner), None);
}
