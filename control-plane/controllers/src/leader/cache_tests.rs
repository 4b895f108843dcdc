//! The cache, its initial load and the read budget, with the real controllers.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;
use trellis_apiserver::ops::Backend as _;
use trellis_model::Resource;
use trellis_model::apply::LAST_APPLIED;

use crate::controllers::Config;
use crate::reconcile::cache::MetadataCache;
use crate::reconcile::load::{MetadataReader, Reader as _, load};
use crate::reconcile::{Engine, ObjectKey, PodSummary, Write, Written, pod_deletion};
use crate::simulation::{Sim, deployment, object, pod};

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

fn engine() -> Engine {
    Engine::new(crate::leader::all_controllers(&Config::default()), 1, 7)
}

fn metadata_reader() -> MetadataReader {
    let engine = engine();
    MetadataReader::new(Resource::ALL.iter().copied().filter(|kind| !engine.takes(*kind)).collect())
}

/// The next leader of a simulated cluster, after the first phase of its load.
fn next_leader(sim: &mut Sim) {
    let (mut engine, watcher) = block_on(load(sim.backend.store(), engine));
    engine.start(sim.backend.store().feature_level(), &sim.now);
    (sim.engine, sim.watcher) = (engine, watcher);
}

#[test]
fn nothing_is_collected_before_its_owner_could_be_known() {
    for known in [true, false] {
        let mut sim = Sim::new();
        sim.create(object(
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "default", "name": "c"}}),
        ));
        let owner = sim.get(&ObjectKey::new(Resource::ConfigMap, "default", "c")).unwrap().0;
        let mut owned = pod("default", "p");
        owned.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "v1".into(),
            kind: "ConfigMap".into(),
            name: "c".into(),
            uid: owner.uid().to_owned(),
            ..OwnerReference::default()
        }]);
        sim.create(owned);
        next_leader(&mut sim);
        sim.settle();
        assert_eq!(sim.engine.queued(), 0);
        assert!(sim.engine.next_deadline(&sim.now).is_none_or(|at| at > sim.now.mono));
        assert_eq!(sim.pods().len(), 1);
        let (rest, _) = block_on(load(sim.backend.store(), metadata_reader));
        // The control: whoever took what it has for everything would delete the Pod.
        sim.engine.complete(if known { rest.cache } else { MetadataCache::default() }, &sim.now);
        sim.settle();
        assert_eq!(sim.pods().len(), usize::from(known));
    }
}

#[test]
fn what_lost_its_owner_while_the_rest_was_read_is_collected() {
    let mut sim = Sim::new();
    sim.create(pod("default", "p"));
    let owner = sim.pods().remove(0);
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "default", "name": "c",
        "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner.metadata.uid}]}});
    sim.create(object(map));
    next_leader(&mut sim);
    let (rest, _) = block_on(load(sim.backend.store(), metadata_reader));
    let gone = Write::Delete { key: ObjectKey::new(Resource::Pod, "default", "p"), uid: String::new(), revision: None };
    sim.commit(vec![gone]);
    sim.deliver();
    sim.engine.complete(rest.cache, &sim.now);
    sim.settle();
    assert!(sim.all(Resource::ConfigMap).is_empty());
}

/// Runs the controllers without waiting for delayed keys.
fn step(sim: &mut Sim) {
    while sim.deliver() | sim.plan() {
        while !sim.pending.is_empty() {
            sim.commit_pending(0);
        }
    }
}

#[test]
fn a_large_workloads_status_writes_are_paced_and_urgent_changes_do_not_wait() {
    let mut sim = Sim::with_nodes(10);
    sim.create(deployment("web", 200, "1m"));
    sim.settle();
    let before = sim.commits;
    for pod in sim.agent_work() {
        sim.agent(&pod);
        sim.pass(Duration::from_micros(10));
        step(&mut sim);
    }
    assert!(sim.commits - before <= 110, "{} commits; two for each Pod without the budget", sim.commits - before);
    assert!(sim.engine.delays_end(&sim.now).is_some(), "writes were delayed");
    sim.update::<Deployment>("default", "web", |web| web.spec.replicas = Some(201));
    step(&mut sim);
    assert_eq!(sim.engine.cache().count::<PodSummary>(), 201, "a new spec does not wait");
    // No time passes, so the delays are still in force.
    sim.delete(&ObjectKey::new(Resource::Node, "", "n0"));
    step(&mut sim);
    let ready = |sim: &Sim| sim.list::<k8s_openapi::api::apps::v1::ReplicaSet>()[0].status.clone()?.ready_replicas;
    assert_eq!(ready(&sim), Some(180), "nor does a lost node");
    sim.settle();
    assert_eq!(sim.get_deployment("web").status.unwrap().ready_replicas, Some(180), "delayed keys catch up");
}

#[test]
fn replicas_share_a_template_and_a_write_keeps_what_the_summary_lacks() {
    let labels = json!({"app": "a"});
    let template = json!({"metadata": {"labels": labels, "annotations": {LAST_APPLIED: "{}"}}, "spec": {
        "volumes": [{"name": "a", "emptyDir": {}}, {"name": "b", "hostPath": {"path": "/b"}}],
        "containers": [{"name": "c", "image": "i", "env": [{"name": "A", "value": "b"}]}]}});
    for (kind, mut spec) in [
        ("Deployment", json!({"replicas": 3})),
        ("StatefulSet", json!({"replicas": 3, "serviceName": "a"})),
        ("DaemonSet", json!({})),
    ] {
        let mut sim = Sim::with_nodes(3);
        spec["selector"] = json!({"matchLabels": labels});
        spec["template"] = template.clone();
        let metadata = json!({"namespace": "default", "name": "a"});
        sim.apply(json!({"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec}));
        sim.run();
        let cached: Vec<_> = sim.engine.cache().all::<PodSummary>().cloned().collect();
        let sharing = cached.iter().filter(|pod| Arc::ptr_eq(&pod.object.template, &cached[0].object.template));
        assert_eq!(sharing.count(), 3, "{kind}");

        let before = sim.pods().remove(0);
        let deletion = pod_deletion::delete(&cached[0], &sim.now).unwrap();
        assert!(matches!(sim.commit(vec![deletion]), Written::Done(_)));
        let after = sim.pods().remove(0);
        assert!(after.metadata.deletion_timestamp.is_some());
        assert!(after.metadata.annotations.unwrap().contains_key(LAST_APPLIED));
        assert!(after.spec.as_ref().unwrap().containers[0].env.is_some());
        assert_eq!((after.spec, after.status), (before.spec, before.status));
    }
}
