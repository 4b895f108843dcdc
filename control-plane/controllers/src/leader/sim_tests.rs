//! The whole leader on a simulated clock: store, writer and engine are the real ones.

#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerPort, EnvVar, Pod, PodSchedulingGate, PodSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use proptest::prelude::*;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::encode::{IN_CLEAR, key_of};
use trellis_apiserver::ops::{ApiError, Backend as _, Call, Ops, Part, Sealer, Target, WriteOptions, WriteRequest};
use trellis_model::{AnyObject, Resource};
use trellis_proto::identity::Identity;
use trellis_store::{Command, Op, SysWhen, When};

use crate::controllers::deployment::{max_surge, max_unavailable, revision};
use crate::controllers::node::cidr::NEXT;
use crate::controllers::node::ready_status;
use crate::controllers::pods;
use crate::nodes::GossipView;
use crate::nodes::health::Signals;
use crate::nodes::leases::LEASE_TTL;
use crate::reconcile::engine::FEW_WRITES;
use crate::reconcile::writer::{WriteError, Written, count_of};
use crate::reconcile::{MetaEdit, ObjectKey, Write, controller_ref};
use crate::scheduler::SchedulerController;
use crate::simulation::{Sim, deployment, node, object, pod, rounds};

fn dkey(name: &str) -> ObjectKey {
    ObjectKey::new(Resource::Deployment, "default", name)
}

fn edit_deployment(sim: &mut Sim, name: &str, f: impl FnOnce(&mut Deployment)) {
    sim.edit(&dkey(name), |o| {
        if let AnyObject::Deployment(d) = o {
            f(d);
        }
    });
}

fn set_image(sim: &mut Sim, name: &str, image: &str) {
    edit_deployment(sim, name, |d| {
        let spec = d.spec.template.spec.as_mut().unwrap();
        spec.containers[0].image = Some(image.into());
    });
}

fn cluster(nodes: usize) -> Sim {
    let mut sim = Sim::new();
    for i in 0..nodes {
        sim.create(node(&format!("n{i}"), "4", "8Gi"));
    }
    sim
}

fn condition(d: &Deployment, type_: &str) -> (String, String) {
    let list = d.status.as_ref().unwrap().conditions.clone().unwrap();
    let c = list.iter().find(|c| c.type_.as_deref() == Some(type_)).unwrap();
    (c.status.clone().unwrap(), c.reason.clone().unwrap())
}

fn images(sim: &Sim) -> Vec<String> {
    let mut all: Vec<String> =
        sim.pods().iter().map(|p| p.spec.as_ref().unwrap().containers[0].image.clone().unwrap()).collect();
    all.dedup();
    all
}

fn events(sim: &Sim, reason: &str) -> Vec<String> {
    let all = sim.all(Resource::Event).into_iter();
    all.filter_map(|o| match o {
        AnyObject::Event(e) if e.reason.as_deref() == Some(reason) => e.message,
        _ => None,
    })
    .collect()
}

#[test]
fn a_deployment_comes_up_rolls_over_and_back() {
    let mut sim = cluster(3);
    sim.create(deployment("web", 3, "100m"));
    sim.run();
    assert_eq!(sim.per_node().values().copied().collect::<Vec<_>>(), [1, 1, 1]);
    let d = sim.get_deployment("web");
    let status = d.status.clone().unwrap();
    assert_eq!((status.replicas, status.updated_replicas, status.available_replicas), (Some(3), Some(3), Some(3)));
    assert_eq!(status.observed_generation, d.metadata.generation);
    assert_eq!(condition(&d, "Available"), ("True".into(), "MinimumReplicasAvailable".into()));
    assert_eq!(condition(&d, "Progressing"), ("True".into(), "NewReplicaSetAvailable".into()));
    assert_eq!(d.metadata.annotations.as_ref().unwrap()[revision::REVISION], "1");
    assert!(events(&sim, "Scheduled").len() == 3 && events(&sim, "ScalingReplicaSet").len() == 1);

    set_image(&mut sim, "web", "v2");
    sim.run();
    assert_eq!(images(&sim), ["v2"]);
    assert_eq!(sim.pods().len(), 3);
    assert_eq!(sim.get_deployment("web").metadata.annotations.unwrap()[revision::REVISION], "2");

    set_image(&mut sim, "web", "web");
    sim.run();
    assert_eq!(sim.all(Resource::ReplicaSet).len(), 2, "the first one is taken again");
    assert_eq!(sim.get_deployment("web").metadata.annotations.unwrap()[revision::REVISION], "3");
    let commits = sim.commits;
    sim.settle();
    assert_eq!(sim.commits, commits, "planning again yields none");
}

#[test]
fn history_is_limited_and_a_restart_rolls_over() {
    let mut sim = cluster(2);
    let mut d = deployment("web", 2, "1m");
    d.spec.revision_history_limit = Some(1);
    sim.create(d);
    sim.run();
    let before: Vec<_> = sim.pods().iter().map(|p| p.metadata.uid.clone()).collect();
    for i in 0..3 {
        edit_deployment(&mut sim, "web", |d| {
            let meta = d.spec.template.metadata.get_or_insert_default();
            let key = "kubectl.kubernetes.io/restartedAt".to_owned();
            meta.annotations.get_or_insert_default().insert(key, i.to_string());
        });
        sim.run();
    }
    assert_eq!(sim.all(Resource::ReplicaSet).len(), 2, "the new one and one old one");
    assert!(sim.pods().iter().all(|p| !before.contains(&p.metadata.uid)));
}

#[test]
fn an_old_replica_set_that_is_held_is_only_marked() {
    let mut sim = cluster(1);
    let mut d = deployment("web", 1, "1m");
    d.spec.revision_history_limit = Some(0);
    sim.create(d);
    sim.run();
    let old = ObjectKey::of(Resource::ReplicaSet, sim.all(Resource::ReplicaSet)[0].meta());
    sim.edit(&old, |o| o.meta_mut().finalizers = Some(vec!["example.com/stay".into()]));
    set_image(&mut sim, "web", "v2");
    sim.run();
    let (held, _) = sim.get(&old).expect("it is held");
    assert!(held.meta().deletion_timestamp.is_some());
    let commits = sim.commits;
    sim.settle();
    assert_eq!(sim.commits, commits, "planning again yields none");
    sim.edit(&old, |o| o.meta_mut().finalizers = None);
    assert!(sim.get(&old).is_none());
}

#[test]
fn a_deployment_whose_replica_set_was_released_makes_one_of_another_name() {
    let mut sim = cluster(1);
    sim.create(deployment("web", 1, "1m"));
    sim.run();
    let released = ObjectKey::of(Resource::ReplicaSet, sim.all(Resource::ReplicaSet)[0].meta());
    sim.edit(&released, |o| o.meta_mut().labels = Some([("app".to_owned(), "debug".to_owned())].into()));
    sim.run();
    assert_eq!(sim.get(&released).unwrap().0.meta().owner_references, None);
    assert_eq!(sim.all(Resource::ReplicaSet).len(), 2);
    let status = sim.get_deployment("web").status.unwrap();
    assert_eq!((status.collision_count, status.available_replicas), (Some(1), Some(1)));
}

#[test]
fn recreate_never_mixes_versions() {
    let mut sim = cluster(2);
    let mut d = deployment("web", 4, "1m");
    let strategy = d.spec.strategy.get_or_insert_default();
    strategy.type_ = Some("Recreate".into());
    sim.create(d);
    sim.run();
    set_image(&mut sim, "web", "v2");
    let mut done = false;
    for _ in 0..500 {
        sim.settle();
        assert!(images(&sim).len() <= 1, "{:?}", images(&sim));
        let Some(key) = sim.agent_work().first().cloned() else {
            done = true;
            break;
        };
        sim.agent(&key);
    }
    assert!(done);
    assert_eq!((images(&sim), sim.pods().len()), (vec!["v2".to_owned()], 4));
    edit_deployment(&mut sim, "web", |d| d.spec.replicas = Some(1));
    sim.run();
    assert_eq!(sim.pods().len(), 1);
}

#[test]
fn paused_deployments_scale_but_do_not_roll() {
    let mut sim = cluster(2);
    sim.create(deployment("web", 2, "1m"));
    sim.run();
    edit_deployment(&mut sim, "web", |d| d.spec.paused = Some(true));
    set_image(&mut sim, "web", "v2");
    edit_deployment(&mut sim, "web", |d| d.spec.replicas = Some(4));
    sim.run();
    assert_eq!((images(&sim), sim.pods().len()), (vec!["web".to_owned()], 4));
    assert_eq!(condition(&sim.get_deployment("web"), "Progressing").1, "DeploymentPaused");
    edit_deployment(&mut sim, "web", |d| d.spec.paused = Some(false));
    sim.run();
    assert_eq!(images(&sim), ["v2"]);
}

#[test]
fn a_rollout_that_does_not_move_is_told_after_its_deadline() {
    let mut sim = cluster(1);
    let mut d = deployment("web", 1, "99");
    d.spec.progress_deadline_seconds = Some(30);
    sim.create(d);
    sim.run();
    let pending = &sim.pods()[0];
    let told = pods::condition(pending, "PodScheduled").unwrap();
    assert_eq!((told.reason.as_deref(), told.observed_generation), (Some("Unschedulable"), Some(1)));
    assert_eq!(told.message.as_deref(), Some("0/1 nodes are available: 1 Insufficient cpu."));
    assert_eq!(events(&sim, "FailedScheduling"), ["0/1 nodes are available: 1 Insufficient cpu."]);
    assert_eq!(condition(&sim.get_deployment("web"), "Progressing").0, "True");
    sim.pass(Duration::from_secs(31));
    sim.run();
    assert_eq!(
        condition(&sim.get_deployment("web"), "Progressing"),
        ("False".into(), "ProgressDeadlineExceeded".into())
    );
    sim.create(node("big", "128", "64Gi"));
    sim.run();
    assert_eq!(sim.per_node().get("big"), Some(&1));
    assert_eq!(condition(&sim.get_deployment("web"), "Progressing").1, "NewReplicaSetAvailable");
}

#[test]
fn deletion_goes_along_owner_references() {
    let mut sim = cluster(2);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    sim.delete(&dkey("web"));
    sim.run();
    assert!(sim.all(Resource::ReplicaSet).is_empty() && sim.pods().is_empty());
}

#[test]
fn orphans_stay_and_are_adopted_again() {
    let mut sim = cluster(2);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    let uids: Vec<_> = sim.pods().iter().map(|p| p.metadata.uid.clone()).collect();
    let now = sim.now;
    sim.edit(&dkey("web"), |o| o.meta_mut().finalizers = Some(vec![trellis_apiserver::admission::ORPHAN.into()]));
    sim.edit(&dkey("web"), |o| o.meta_mut().deletion_timestamp = Some(now.time()));
    sim.run();
    assert!(sim.all(Resource::Deployment).is_empty());
    let sets = sim.all(Resource::ReplicaSet);
    assert_eq!((sets.len(), sets[0].meta().owner_references.clone()), (1, None));
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    assert_eq!(sim.all(Resource::ReplicaSet).len(), 1);
    assert_eq!(sim.pods().iter().map(|p| p.metadata.uid.clone()).collect::<Vec<_>>(), uids);
}

#[test]
fn pods_that_a_deleted_replica_set_leaves_behind_are_adopted_by_the_next() {
    let mut sim = cluster(2);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    let uids: Vec<_> = sim.pods().iter().map(|p| p.metadata.uid.clone()).collect();
    let set = ObjectKey::of(Resource::ReplicaSet, sim.all(Resource::ReplicaSet)[0].meta());
    let (before, now) = (sim.get(&set).unwrap().0.uid().to_owned(), sim.now);
    sim.edit(&set, |o| {
        o.meta_mut().finalizers = Some(vec![trellis_apiserver::admission::ORPHAN.into()]);
        o.meta_mut().deletion_timestamp = Some(now.time());
    });
    sim.run();
    assert_ne!(sim.get(&set).expect("made anew, under the same name").0.uid(), before);
    assert_eq!(sim.pods().iter().map(|p| p.metadata.uid.clone()).collect::<Vec<_>>(), uids);
}

#[test]
fn recreate_waits_for_the_pods_of_a_replica_set_that_is_deleted_in_the_foreground() {
    let mut sim = cluster(2);
    let mut d = deployment("web", 2, "1m");
    d.spec.strategy.get_or_insert_default().type_ = Some("Recreate".into());
    sim.create(d);
    sim.run();
    let set = ObjectKey::of(Resource::ReplicaSet, sim.all(Resource::ReplicaSet)[0].meta());
    let revision = sim.get(&set).unwrap().1;
    sim.commit(vec![Write::Terminate { key: set, revision, foreground: true }]);
    // No agent has ended them yet.
    sim.settle();
    assert!(sim.pods().len() == 2 && sim.pods().iter().all(|p| p.metadata.deletion_timestamp.is_some()));
    sim.run();
    assert!(sim.pods().len() == 2 && sim.pods().iter().all(pods::ready));
}

#[test]
fn other_kinds_are_collected_too() {
    let mut sim = cluster(1);
    sim.create(deployment("web", 0, "1m"));
    sim.settle();
    let owner = sim.get_deployment("web");
    let mut map = object(
        serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "default", "name": "c"}}),
    );
    map.meta_mut().owner_references = Some(vec![controller_ref(Resource::Deployment, &owner.metadata)]);
    let mut secret = object(
        serde_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "default", "name": "s"}}),
    );
    secret.meta_mut().owner_references = map.meta().owner_references.clone();
    sim.create(map);
    sim.create(secret);
    sim.settle();
    sim.delete(&dkey("web"));
    sim.settle();
    assert!(sim.all(Resource::ConfigMap).is_empty());
    let (lists, _) = trellis_apiserver::ops::Backend::store(&*sim.backend).list_kinds(&[("", "Secret")]);
    assert!(lists[0].is_empty(), "its content is encrypted, its owners are not");
}

/// Puts a Secret as older versions stored it: beside it stand its owners' uids alone.
fn outdate(sim: &Sim, name: &str, owners: &[String]) {
    let key = key_of(Resource::Secret, "default", name);
    let mut object = sim.backend.store().get(&key).unwrap().object.clone();
    object.index.fields.retain(|(field, _)| field != IN_CLEAR);
    object.index.owners = owners.to_vec();
    let put = Op::Put { key, when: When::Always, object };
    sim.backend.propose(Command::new(1, vec![put])).now_or_never().unwrap().unwrap();
}

#[test]
fn a_secret_goes_when_its_last_owner_is_known_to_be_gone_and_nobody_holds_it() {
    for outdated in [false, true] {
        let mut sim = cluster(0);
        sim.create(deployment("web", 0, "1m"));
        sim.settle();
        let web =
            serde_json::to_value(controller_ref(Resource::Deployment, &sim.get_deployment("web").metadata)).unwrap();
        let sealed = serde_json::json!(
            {"apiVersion": "bitnami.com/v1alpha1", "kind": "SealedSecret", "name": "s", "uid": "not-served"});
        let secrets = [
            ("own", vec![&web], vec![]),
            ("foreign", vec![&sealed], vec![]),
            ("shared", vec![&web, &sealed], vec![]),
            ("held", vec![&web], vec!["example.com/stay"]),
        ];
        for (name, owners, finalizers) in secrets {
            let meta = serde_json::json!(
                {"name": name, "namespace": "default", "ownerReferences": owners, "finalizers": finalizers});
            sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": meta})));
            if outdated {
                let uids: Vec<String> = owners.iter().map(|o| o["uid"].as_str().unwrap().to_owned()).collect();
                outdate(&sim, name, &uids);
            }
        }
        let left = |sim: &Sim| -> Vec<String> {
            let (lists, _) = sim.backend.store().list_kinds(&[("", "Secret")]);
            lists[0].iter().map(|s| s.key.name.clone()).collect()
        };
        sim.settle();
        assert_eq!(left(&sim).len(), 4);
        sim.delete(&dkey("web"));
        sim.settle();
        assert_eq!(left(&sim), ["foreign", "held", "shared"], "outdated: {outdated}");
        let commits = sim.commits;
        sim.pass(Duration::from_secs(60));
        sim.settle();
        assert_eq!(sim.commits, commits, "planning again yields none");

        let revision = sim.backend.store().get(&key_of(Resource::Secret, "default", "held")).unwrap().revision;
        let edit = MetaEdit { drop_finalizer: Some("example.com/stay".into()), ..MetaEdit::default() };
        let key = ObjectKey::new(Resource::Secret, "default", "held");
        sim.commit(vec![Write::EditMeta { key, revision, edit }]);
        assert_eq!(left(&sim), ["foreign", "shared"], "it was terminating");
    }
}

#[test]
fn a_terminating_namespace_waits_for_a_secret_that_is_held() {
    for outdated in [false, true] {
        let mut sim = cluster(0);
        sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "s", "namespace": "default", "finalizers": ["example.com/stay"]}})));
        if outdated {
            outdate(&sim, "s", &[]);
        }
        let space = ObjectKey::new(Resource::Namespace, "", "default");
        let revision = sim.get(&space).unwrap().1;
        sim.commit(vec![Write::Terminate { key: space.clone(), revision, foreground: false }]);
        sim.settle();
        let held = sim.backend.store().get(&key_of(Resource::Secret, "default", "s")).expect("it is held");
        assert!(sim.get(&space).is_some());
        let edit = MetaEdit { drop_finalizer: Some("example.com/stay".into()), ..MetaEdit::default() };
        let key = ObjectKey::new(Resource::Secret, "default", "s");
        sim.commit(vec![Write::EditMeta { key, revision: held.revision, edit }]);
        sim.settle();
        assert!(sim.get(&space).is_none());
    }
}

#[test]
fn foreground_deletion_leaves_what_has_another_owner() {
    let mut sim = cluster(0);
    let map = |name: &str, finalizers: &[&str], owners: &[&str]| {
        let reference = |uid: &&str| {
            serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": uid,
                "blockOwnerDeletion": true})
        };
        let owners: Vec<_> = owners.iter().map(reference).collect();
        let meta = serde_json::json!(
            {"name": name, "namespace": "default", "finalizers": finalizers, "ownerReferences": owners});
        object(serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta}))
    };
    let key = |name: &str| ObjectKey::new(Resource::ConfigMap, "default", name);
    sim.create(map("going", &[trellis_apiserver::admission::FOREGROUND], &[]));
    sim.create(map("staying", &[], &[]));
    let [going, staying] = ["going", "staying"].map(|name| sim.get(&key(name)).unwrap().0.uid().to_owned());
    sim.create(map("one", &[], &[&going]));
    sim.create(map("two", &[], &[&going, &staying]));
    let revision = sim.get(&key("going")).unwrap().1;
    sim.commit(vec![Write::Terminate { key: key("going"), revision, foreground: false }]);
    sim.settle();
    assert!(sim.get(&key("going")).is_none() && sim.get(&key("one")).is_none());
    let (two, _) = sim.get(&key("two")).expect("it has another owner");
    let owners: Vec<_> = two.meta().owner_references.iter().flatten().map(|o| o.uid.clone()).collect();
    assert_eq!(owners, [staying]);
}

#[test]
fn foreground_deletion_ends_for_objects_that_own_each_other() {
    for circle in [&["a"][..], &["a", "b"], &["a", "b", "c"]] {
        let mut sim = cluster(0);
        let key = |name: &str| ObjectKey::new(Resource::ConfigMap, "default", name);
        for name in circle {
            let meta = serde_json::json!({"name": name, "namespace": "default"});
            sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta})));
        }
        let uids: Vec<_> = circle.iter().map(|name| sim.get(&key(name)).unwrap().0.uid().to_owned()).collect();
        for (i, name) in circle.iter().enumerate() {
            let (mut object, revision) = sim.get(&key(name)).unwrap();
            let owner = &uids[(i + 1) % circle.len()];
            let references = serde_json::json!([
                {"apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": owner, "blockOwnerDeletion": true}]);
            object.meta_mut().owner_references = serde_json::from_value(references).unwrap();
            sim.commit(vec![Write::Update { object, revision }]);
        }
        let revision = sim.get(&key("a")).unwrap().1;
        sim.commit(vec![Write::Terminate { key: key("a"), revision, foreground: true }]);
        sim.settle();
        assert!(sim.all(Resource::ConfigMap).is_empty(), "{circle:?}");
    }
}

#[test]
fn foreground_deletion_goes_from_the_pods_upwards() {
    let mut sim = cluster(1);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    let revision = sim.get(&dkey("web")).unwrap().1;
    sim.commit(vec![Write::Terminate { key: dkey("web"), revision, foreground: true }]);
    // Its agent has not stopped the Pods yet.
    sim.settle();
    let pods = sim.pods();
    assert!(pods.len() == 3 && pods.iter().all(|p| p.metadata.deletion_timestamp.is_some()));
    assert!(sim.get(&dkey("web")).is_some() && sim.all(Resource::ReplicaSet).len() == 1);
    sim.run();
    assert!(sim.pods().is_empty() && sim.all(Resource::ReplicaSet).is_empty() && sim.get(&dkey("web")).is_none());
}

#[test]
fn a_deployment_says_why_its_pods_are_refused() {
    let mut sim = cluster(1);
    let mut d = deployment("web", 2, "1m");
    let spec = d.spec.template.spec.as_mut().unwrap();
    // Each becomes a hostPort, which may be there once.
    spec.host_network = Some(true);
    let port = |name: &str| ContainerPort { name: Some(name.into()), container_port: 8080, ..Default::default() };
    spec.containers[0].ports = Some(vec![port("http"), port("metrics")]);
    sim.create(d);
    let mut revisions = Vec::new();
    for _ in 0..100 {
        while sim.deliver() | sim.plan() {
            for job in std::mem::take(&mut sim.pending) {
                let written = sim.commit(job.writes);
                sim.engine.on_done(job.id, written, &sim.now);
            }
        }
        sim.pass(Duration::from_secs(1));
        revisions.push(sim.get(&dkey("web")).unwrap().1);
    }
    assert!(sim.pods().is_empty());
    let d = sim.get_deployment("web");
    assert_eq!(condition(&d, "ReplicaFailure"), ("True".into(), "FailedCreate".into()));
    assert_eq!(revisions[10], revisions[99], "it is said once");
    assert_eq!(events(&sim, "FailedCreate").len(), 1);
    edit_deployment(&mut sim, "web", |d| {
        d.spec.template.spec.as_mut().unwrap().containers[0].ports = None;
    });
    sim.run();
    assert_eq!(sim.pods().len(), 2);
    // The old ReplicaSet is looked at again when its back-off ends.
    sim.pass(Duration::from_secs(60));
    sim.run();
    let conditions = sim.get_deployment("web").status.unwrap().conditions.unwrap();
    assert!(conditions.iter().all(|c| c.type_.as_deref() != Some("ReplicaFailure")), "{conditions:?}");
}

#[test]
fn a_terminating_namespace_is_emptied_and_goes() {
    let mut sim = cluster(1);
    sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x"}})));
    let mut d = deployment("web", 3, "1m");
    d.metadata.namespace = Some("x".into());
    sim.create(d);
    sim.run();
    assert_eq!(sim.pods().len(), 3);
    let key = ObjectKey::new(Resource::Namespace, "", "x");
    let revision = sim.get(&key).unwrap().1;
    sim.commit(vec![Write::Terminate { key: key.clone(), revision, foreground: false }]);
    sim.run();
    assert!(sim.get(&key).is_none());
    assert!(sim.pods().is_empty() && sim.all(Resource::ReplicaSet).is_empty());
    assert!(sim.all(Resource::Event).iter().all(|e| e.namespace() != "x"));
}

#[test]
fn policies_protect_a_terminating_namespaces_pods_to_their_end() {
    let mut sim = cluster(1);
    sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x"}})));
    sim.create(object(serde_json::json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "deny", "namespace": "x"}, "spec": {"podSelector": {}}})));
    let mut d = deployment("web", 1, "1m");
    d.metadata.namespace = Some("x".into());
    sim.create(d);
    sim.run();
    let key = ObjectKey::new(Resource::Namespace, "", "x");
    let revision = sim.get(&key).unwrap().1;
    sim.commit(vec![Write::Terminate { key: key.clone(), revision, foreground: false }]);
    // Its agent has not stopped the Pod yet.
    sim.settle();
    assert!(sim.pods().iter().all(|p| p.metadata.deletion_timestamp.is_some()) && sim.pods().len() == 1);
    assert_eq!(sim.all(Resource::NetworkPolicy).len(), 1);
    sim.run();
    assert!(sim.get(&key).is_none() && sim.all(Resource::NetworkPolicy).is_empty());
}

#[test]
fn a_namespace_that_goes_with_its_owner_is_emptied_first() {
    let mut sim = cluster(1);
    sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x",
        "ownerReferences": [{"apiVersion": "v1", "kind": "Namespace", "name": "gone", "uid": "none"}]}})));
    let mut held = pod("p", "1m");
    held.metadata.namespace = Some("x".into());
    sim.create(held);
    sim.run();
    assert!(sim.get(&ObjectKey::new(Resource::Namespace, "", "x")).is_none() && sim.pods().is_empty());
}

fn signals(sim: &mut Sim, alive: &[&str], dead: &[&str]) {
    let renewed = alive.iter().map(|n| (Arc::from(*n), sim.now.mono)).collect();
    let all = alive.iter().map(|n| (Arc::from(*n), false)).chain(dead.iter().map(|n| (Arc::from(*n), true)));
    let view = GossipView { dead: all.collect(), healthy: true };
    sim.signal(Signals { renewed, gossip: Some(Arc::new(view)) });
}

#[test]
fn a_dead_nodes_pods_run_elsewhere_as_soon_as_both_observers_agree() {
    let mut sim = cluster(3);
    sim.create(deployment("web", 6, "1m"));
    sim.run();
    assert_eq!(sim.per_node().len(), 3);
    signals(&mut sim, &["n0", "n1", "n2"], &[]);
    sim.settle();
    sim.pass(LEASE_TTL - Duration::from_millis(1));
    signals(&mut sim, &["n0", "n1"], &["n2"]);
    sim.settle();
    assert_eq!(sim.per_node()["n2"], 2, "gossip alone evicts nobody");
    sim.pass(Duration::from_millis(1));
    signals(&mut sim, &["n0", "n1"], &["n2"]);
    sim.settle();
    let after = sim.per_node();
    assert_eq!(after, BTreeMap::from([("n0".into(), 3), ("n1".into(), 3)]), "bound without any time passing");
    assert_eq!(ready_status(&sim.get_node("n2")), Some("Unknown"));
    // It comes back.
    signals(&mut sim, &["n0", "n1", "n2"], &[]);
    sim.settle();
    let n2 = sim.get_node("n2");
    assert_eq!((ready_status(&n2), n2.spec.as_ref().unwrap().taints.clone()), (Some("True"), None));
}

#[test]
fn a_silent_node_keeps_its_pods_for_forty_seconds() {
    let mut sim = cluster(3);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    let tick = |sim: &mut Sim| {
        sim.pass(Duration::from_millis(500));
        let renewed = ["n0", "n1"].iter().map(|n| (Arc::from(*n), sim.now.mono)).collect();
        let alive = ["n0", "n1", "n2"].iter().map(|n| (Arc::from(*n), false)).collect();
        let view = GossipView { dead: alive, healthy: true };
        sim.signal(Signals { renewed, gossip: Some(Arc::new(view)) });
        sim.settle();
    };
    for _ in 0..78 {
        tick(&mut sim);
    }
    assert_eq!(ready_status(&sim.get_node("n2")), Some("False"));
    assert_eq!(sim.per_node()["n2"], 1);
    for _ in 0..12 {
        tick(&mut sim);
    }
    assert_eq!(sim.per_node().get("n2"), None, "replaced elsewhere");
    assert_eq!(sim.pods().len(), 4, "the original stays listed");
}

#[test]
fn nothing_is_evicted_while_more_than_half_is_lost() {
    let mut sim = cluster(3);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    sim.pass(LEASE_TTL);
    signals(&mut sim, &["n0"], &["n1", "n2"]);
    sim.settle();
    assert_eq!(sim.per_node().len(), 3);
    let ready = |sim: &Sim| sim.get_deployment("web").status.unwrap().ready_replicas;
    assert_eq!(ready(&sim), Some(1), "nobody knows of the others");
    sim.pass(Duration::from_secs(60));
    signals(&mut sim, &["n0", "n1"], &["n2"]);
    sim.settle();
    assert_eq!(sim.per_node().get("n2"), None, "one of three is lost now: that one counts");
    assert_eq!(sim.per_node().values().sum::<usize>(), 3);
}

#[test]
fn nobody_is_evicted_while_most_nodes_say_that_they_are_not_ready() {
    let mut sim = cluster(3);
    sim.create(deployment("web", 3, "1m"));
    sim.run();
    let say = |sim: &mut Sim, node: &str, ready: &str| {
        sim.edit(&ObjectKey::new(Resource::Node, "", node), |o| {
            let AnyObject::Node(n) = o else { unreachable!() };
            n.status.as_mut().unwrap().conditions.as_mut().unwrap()[0].status = ready.into();
        });
    };
    let pods_after = |sim: &mut Sim, seconds: u64| {
        sim.pass(Duration::from_secs(seconds));
        signals(sim, &["n0", "n1", "n2"], &[]);
        sim.settle();
        sim.per_node().get("n2").copied()
    };
    for node in ["n0", "n1", "n2"] {
        say(&mut sim, node, "False");
    }
    assert_eq!(pods_after(&mut sim, 0), Some(1));
    assert_eq!(pods_after(&mut sim, 60), Some(1), "they run, and could run nowhere else");
    for node in ["n0", "n1"] {
        say(&mut sim, node, "True");
    }
    assert_eq!(pods_after(&mut sim, 0), Some(1), "the last one may be on its way");
    assert_eq!(pods_after(&mut sim, 39), Some(1));
    assert_eq!(pods_after(&mut sim, 1), None);
}

#[test]
fn nodes_get_pod_cidrs_of_their_own() {
    let mut sim = cluster(5);
    sim.settle();
    let mut all: Vec<String> = (0..5).map(|i| sim.get_node(&format!("n{i}")).spec.unwrap().pod_cidr.unwrap()).collect();
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 5);
    assert!(all.iter().all(|c| c.ends_with(".0/24")));
}

#[test]
fn a_node_that_is_deleted_and_registers_again_has_its_pods_counted() {
    let mut sim = cluster(2);
    sim.create(deployment("web", 2, "1m"));
    sim.run();
    let available = |sim: &Sim| sim.get_deployment("web").status.unwrap().available_replicas;
    let (key, object) = (ObjectKey::new(Resource::Node, "", "n0"), sim.get_node("n0"));
    sim.delete(&key);
    sim.settle();
    assert_eq!(available(&sim), Some(1));
    sim.create(node("n0", "4", "8Gi"));
    sim.settle();
    assert_ne!(sim.get_node("n0").metadata.uid, object.metadata.uid);
    assert_eq!(available(&sim), Some(2));
}

#[test]
fn a_node_without_a_pod_cidr_gets_that_of_one_that_went() {
    // As many as there are.
    let mut sim = cluster(256);
    sim.settle();
    sim.create(node("late", "4", "8Gi"));
    sim.settle();
    let has = |sim: &Sim| sim.get_node("late").spec.unwrap_or_default().pod_cidr;
    sim.pass(Duration::from_secs(120));
    sim.settle();
    assert_eq!(has(&sim), None);
    let freed = sim.get_node("n7").spec.unwrap().pod_cidr;
    sim.delete(&ObjectKey::new(Resource::Node, "", "n7"));
    sim.settle();
    assert_eq!(has(&sim), None, "it rests");
    sim.pass(Duration::from_secs(61));
    sim.settle();
    assert_eq!(has(&sim), freed);
}

#[test]
fn a_deleted_nodes_pod_cidr_is_not_given_again_by_the_next_leader() {
    let given = |sim: &Sim| sim.backend.store().sys_get(NEXT).map_or(0, |v| count_of(&v.value));
    let next_leader = |sim: &mut Sim, resumes: bool| {
        if !resumes {
            let forget = Op::SysPut { key: NEXT.into(), when: SysWhen::Always, value: "0".into() };
            sim.backend.propose(Command::new(1, vec![forget])).now_or_never().unwrap().unwrap();
        }
        sim.restart_leader();
    };
    let newcomers = |resumes: bool| {
        let mut sim = cluster(3);
        sim.settle();
        assert!(given(&sim) >= 3, "{}", given(&sim));
        let cidr = |n: &str| sim.get_node(n).spec.unwrap().pod_cidr.unwrap();
        let (gone, last) = ["n0", "n1", "n2"].map(|n| (cidr(n), n)).into_iter().max().unwrap();
        sim.delete(&ObjectKey::new(Resource::Node, "", last));
        next_leader(&mut sim, resumes);
        for name in ["n3", "n4", "n5"] {
            sim.create(node(name, "4", "8Gi"));
        }
        sim.settle();
        let all: Vec<_> = ["n3", "n4", "n5"].map(|n| sim.get_node(n).spec.unwrap().pod_cidr.unwrap()).into();
        assert!(!resumes || given(&sim) >= 6, "{}", given(&sim));
        (gone, all)
    };
    let (gone, all) = newcomers(false);
    assert!(all.contains(&gone), "the control: {gone} is given again: {all:?}");
    let (gone, all) = newcomers(true);
    assert!(!all.contains(&gone), "{gone} is given again: {all:?}");
}

#[test]
fn a_pod_with_a_node_name_is_left_alone_and_counted() {
    let mut sim = cluster(1);
    let mut p = pod("default", "static");
    p.spec.get_or_insert_default().node_name = Some("n0".into());
    sim.create(p);
    sim.settle();
    assert_eq!(sim.engine.controller::<SchedulerController>().unwrap().scheduler().node("n0").unwrap().pods, 1);
}

#[test]
fn scheduling_rests_while_nothing_can_be_written() {
    let mut sim = cluster(1);
    sim.settle();
    sim.create(pod("default", "p"));
    sim.deliver();
    let mut rests = Vec::new();
    for _ in 0..5 {
        signals(&mut sim, &["n0"], &[]);
        sim.plan();
        let job = sim.pending.pop().expect("a binding");
        let source = ApiError::Internal("no majority".into());
        let error = WriteError::NotCommitted { writes: job.writes.len(), first: job.writes[0].key(), source };
        sim.engine.on_done(job.id, Written::Failed(error), &sim.now);
        assert!(!sim.plan(), "nothing is tried at once");
        let rest = sim.engine.next_deadline(&sim.now).unwrap() - sim.now.mono;
        rests.push(rest.as_millis());
        sim.pass(rest);
    }
    assert_eq!(rests, [100, 200, 400, 800, 800]);
    sim.settle();
    assert_eq!(sim.per_node().get("n0"), Some(&1));
}

#[test]
fn pods_that_wait_are_looked_at_in_several_turns() {
    let mut sim = cluster(1);
    sim.create(deployment("web", 150, "99"));
    sim.settle();
    sim.edit(&ObjectKey::new(Resource::Node, "", "n0"), |o| {
        o.meta_mut().labels.get_or_insert_default().insert("a".into(), "b".into());
    });
    sim.settle();
    sim.pass(Duration::from_secs(1));
    assert!(sim.plan() && sim.pending.is_empty(), "there is nothing new to say about the first of them");
    assert_eq!(sim.engine.next_deadline(&sim.now), Some(sim.now.mono), "the others are due now");
    assert!(!sim.plan() && sim.pending.is_empty());
}

/// Makes a Pod's spec larger by so many bytes.
#[test]
fn a_gated_pod_says_so_and_is_bound_once_its_last_gate_is_gone() {
    let mut sim = cluster(1);
    let ops = Ops::new(sim.backend.clone(), Sealer::new(trellis_proto::pki::Key::generate()));
    let admin = Caller::Peer(Identity::admin());
    let target = Target::new(Resource::Pod, "default", "p");
    let mut gated = pod("default", "p");
    let gate = |name: &str| PodSchedulingGate { name: name.into() };
    gated.spec.as_mut().unwrap().scheduling_gates = Some(vec![gate("a.b/one"), gate("a.b/two")]);
    sim.create(gated);
    sim.create(pod("default", "control"));
    let patch = |gates: serde_json::Value| {
        let patch = serde_json::json!({"spec": {"schedulingGates": gates}}).to_string();
        let options = WriteOptions::default();
        let patched = ops
            .write(Call::new(&admin, &target, &options), WriteRequest::merge_patch(Part::Main, patch.as_bytes()))
            .now_or_never();
        patched.expect("memory answers at once").map(|_| ())
    };
    let seen = |sim: &Sim| {
        let pod = sim.pods().into_iter().find(|p| p.metadata.name.as_deref() == Some("p")).unwrap();
        let status = pod.status.unwrap();
        let c = trellis_model::conditions::find(status.conditions.as_ref(), "PodScheduled").unwrap().clone();
        (pod.spec.unwrap().node_name, c.status, c.reason.unwrap_or_default(), c.message.unwrap_or_default())
    };
    let waits = (
        None,
        "False".to_owned(),
        "SchedulingGated".to_owned(),
        "Scheduling is blocked due to non-empty scheduling gates".to_owned(),
    );
    sim.settle();
    assert_eq!(seen(&sim), waits);
    assert_eq!(sim.per_node().values().sum::<usize>(), 1, "the control is bound");
    patch(serde_json::json!([{"name": "a.b/two"}])).unwrap();
    sim.settle();
    assert_eq!(seen(&sim), waits, "one gate is left");
    let refused = patch(serde_json::json!([{"name": "a.b/two"}, {"name": "a.b/three"}])).unwrap_err();
    assert!(refused.to_string().contains("found new scheduling gate 'a.b/three'"), "{refused}");
    patch(serde_json::json!(null)).unwrap();
    sim.settle();
    let (node, status, reason, _) = seen(&sim);
    assert_eq!((node.as_deref(), status.as_str(), reason.as_str()), (Some("n0"), "True", ""));
}

fn load(spec: &mut PodSpec, bytes: usize) {
    let ballast = EnvVar { name: "BALLAST".into(), value: Some("x".repeat(bytes)), ..EnvVar::default() };
    spec.containers[0].env = Some(vec![ballast]);
}

/// A Pod of about so many bytes.
fn big(name: &str, bytes: usize) -> Pod {
    let mut p = pod("default", name);
    load(p.spec.as_mut().unwrap(), bytes);
    p
}

/// Seven of them are more than one transaction may hold.
const BALLAST: usize = 1_300_000;

#[test]
fn big_pods_are_bound_in_as_many_transactions_as_it_takes() {
    let mut sim = cluster(1);
    for i in 0..8 {
        sim.create(big(&format!("p{i}"), BALLAST));
    }
    // One that is as large as an object may be has no room for the name of a node.
    let (mut least, mut most) = (BALLAST, 2 * BALLAST);
    while least + 1 < most {
        let size = (least + most) / 2;
        let object = AnyObject::Pod(Box::new(big("full", size)));
        let fits = matches!(sim.commit(vec![Write::Create(object)]), Written::Done(_));
        *(if fits { &mut least } else { &mut most }) = size;
        if fits {
            sim.delete(&ObjectKey::new(Resource::Pod, "default", "full"));
        }
    }
    sim.create(big("full", least));
    for _ in 0..1_000 {
        sim.deliver();
        sim.plan();
        let Some(job) = (!sim.pending.is_empty()).then(|| sim.pending.remove(0)) else { break };
        let written = sim.commit(job.writes);
        sim.engine.on_done(job.id, written, &sim.now);
    }
    assert!(sim.pending.is_empty(), "what cannot be bound is not tried for ever");
    let (bound, not): (Vec<_>, Vec<_>) =
        sim.pods().into_iter().partition(|p| p.spec.as_ref().unwrap().node_name.is_some());
    assert_eq!(bound.len(), 8);
    assert!(not.iter().all(|p| p.metadata.name.as_deref() == Some("full")), "{}", not.len());
}

#[test]
fn long_test_a_replica_set_makes_and_deletes_big_pods_in_pieces() {
    let mut sim = cluster(1);
    let mut d = deployment("web", 7, "1m");
    load(d.spec.template.spec.as_mut().unwrap(), BALLAST);
    sim.create(d);
    sim.run();
    assert_eq!(sim.pods().len(), 7);
    let told = events(&sim, "SuccessfulCreate");
    assert_eq!(told.len(), 7, "each is told of once: {told:?}");
    edit_deployment(&mut sim, "web", |d| d.spec.replicas = Some(0));
    sim.run();
    assert!(sim.pods().is_empty());
}

#[test]
fn edits_of_objects_that_are_not_decoded_are_halved_until_they_fit() {
    let mut sim = cluster(0);
    let owner = |finalizers: Vec<&str>| {
        object(serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "owner", "namespace": "default", "finalizers": finalizers}}))
    };
    sim.create(owner(vec!["orphan"]));
    let key = ObjectKey::new(Resource::ConfigMap, "default", "owner");
    let uid = sim.get(&key).unwrap().0.uid().to_owned();
    // A ConfigMap holds a megabyte at most.
    for i in 0..9 {
        sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("c{i}"), "namespace": "default", "ownerReferences":
                [{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}]},
            "data": {"ballast": "x".repeat(1_000_000)}})));
    }
    let revision = sim.get(&key).unwrap().1;
    let done = sim.commit(vec![Write::Terminate { key: key.clone(), revision, foreground: false }]);
    assert!(matches!(done, Written::Done(_)), "{done:?}");
    for _ in 0..100 {
        sim.deliver();
        sim.plan();
        while !sim.pending.is_empty() {
            let job = sim.pending.remove(0);
            let written = sim.commit(job.writes);
            sim.engine.on_done(job.id, written, &sim.now);
        }
        sim.pass(Duration::from_millis(50));
    }
    assert!(sim.get(&key).is_none());
    let orphans = sim.all(Resource::ConfigMap);
    assert_eq!(orphans.len(), 9);
    assert!(orphans.iter().all(|o| o.meta().owner_references.as_ref().is_none_or(Vec::is_empty)));
}

#[test]
fn a_namespace_that_others_hold_is_left_to_them() {
    let mut sim = Sim::new();
    sim.create(object(serde_json::json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "dev", "finalizers": ["example.com/stay"]}})));
    let key = ObjectKey::new(Resource::Namespace, "", "dev");
    let revision = sim.get(&key).unwrap().1;
    let done = sim.commit(vec![Write::Terminate { key: key.clone(), revision, foreground: false }]);
    assert!(matches!(done, Written::Done(_)), "{done:?}");
    sim.settle();
    let Some((AnyObject::Namespace(held), _)) = sim.get(&key) else { panic!("it is held") };
    assert!(held.spec.unwrap().finalizers.is_none_or(|f| f.is_empty()), "its controller is through with it");
    let commits = sim.commits;
    sim.pass(Duration::from_secs(60));
    sim.settle();
    assert_eq!(sim.commits, commits, "planning again yields none");
    sim.edit(&key, |o| o.meta_mut().finalizers = None);
    assert!(sim.get(&key).is_none());
}

/// Their agents write Pods all the time, also between a plan and its transaction.
#[test]
fn many_pods_are_deleted_although_there_is_always_one_that_changes() {
    let mut sim = cluster(0);
    sim.create(deployment("web", 60, "1m"));
    sim.settle();
    assert_eq!(sim.pods().len(), 60);
    edit_deployment(&mut sim, "web", |d| d.spec.replicas = Some(0));
    let changes = |sim: &Sim| sim.pods().len() > FEW_WRITES;
    let mut turns = 0..200;
    while let Some(turn) = turns.next().filter(|_| changes(&sim)) {
        sim.deliver();
        sim.plan();
        let pods = sim.pods();
        sim.edit(&ObjectKey::of(Resource::Pod, &pods[turn % pods.len()].metadata), |o| {
            o.meta_mut().annotations.get_or_insert_default().insert("example.com/turn".into(), turn.to_string());
        });
        while !sim.pending.is_empty() {
            sim.commit_pending(0);
        }
        // Longer than any back-off.
        sim.pass(Duration::from_secs(31));
    }
    assert!(!changes(&sim), "{} Pods are still there", sim.pods().len());
    // Few go together: one that changes seldom is in the way.
    sim.run();
    assert!(sim.pods().is_empty());
}

#[test]
fn a_turn_plans_no_more_than_its_share() {
    let mut sim = cluster(0);
    // Fewer than the pod range has CIDRs for.
    for i in 0..200 {
        sim.create(node(&format!("n{i}"), "4", "8Gi"));
    }
    sim.settle();
    // The next leader has all of them to look at, and nothing to write.
    sim.restart_leader();
    let engine = &mut sim.engine;
    let mut turns = 1;
    let all = engine.queued();
    assert!(engine.poll(&sim.now).is_empty());
    assert!(all > engine.queued() && all - engine.queued() <= 256, "{all} -> {}", engine.queued());
    assert_eq!(engine.next_deadline(&sim.now), Some(sim.now.mono), "the rest is due now");
    while engine.is_behind() {
        engine.poll(&sim.now);
        turns += 1;
    }
    assert!(engine.queued() == 0 && turns >= 2, "{turns}");
}

#[test]
fn a_node_that_goes_and_is_held_still_tells_that_it_is_dead() {
    let mut sim = cluster(3);
    let held = ObjectKey::new(Resource::Node, "", "n2");
    sim.edit(&held, |o| o.meta_mut().finalizers = Some(vec!["example.com/stay".into()]));
    signals(&mut sim, &["n0", "n1", "n2"], &[]);
    let revision = sim.get(&held).unwrap().1;
    let done = sim.commit(vec![Write::Terminate { key: held, revision, foreground: false }]);
    assert!(matches!(done, Written::Done(_)), "{done:?}");
    sim.settle();
    sim.pass(LEASE_TTL);
    signals(&mut sim, &["n0", "n1"], &["n2"]);
    sim.settle();
    let node = sim.get_node("n2");
    assert_eq!(ready_status(&node), Some("Unknown"));
    assert!(node.spec.unwrap().taints.is_some_and(|t| !t.is_empty()));
}

fn active(sim: &Sim) -> Vec<Pod> {
    sim.pods().into_iter().filter(|p| p.metadata.deletion_timestamp.is_none()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(rounds(8, 40)))]

    /// Watch delivery, planning, commits (in any order) and agents interleave at random: a
    /// rolling update is never below minAvailable, never above maxSurge, and ends.
    #[test]
    fn rolling_updates_keep_their_bounds_in_any_interleaving(
        replicas in 1i32..8,
        surge in 0i32..4,
        unavailable in 0i32..4,
        // On to the end, on to another one, or back.
        last in proptest::sample::select(vec!["v2", "v3", "web"]),
        choices in proptest::collection::vec((0u8..5, any::<u8>()), 50..400),
    ) {
        let mut sim = cluster(3);
        let mut d = deployment("web", replicas, "1m");
        // Both zero is refused by validation.
        let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
        let strategy = crate::controllers::deployment::tests::strategy(IntOrString::Int(surge), IntOrString::Int(unavailable));
        d.spec.strategy = Some(strategy);
        sim.create(d);
        sim.run();
        let spec = sim.get_deployment("web").spec;
        let floor = usize::try_from(replicas - max_unavailable(&spec)).unwrap();
        let ceiling = usize::try_from(replicas + max_surge(&spec)).unwrap();
        set_image(&mut sim, "web", "v2");
        let half = choices.len() / 2;
        for (i, (what, pick)) in choices.into_iter().enumerate() {
            if i == half { set_image(&mut sim, "web", last); }
            let pick = usize::from(pick);
            match what {
                0 => { sim.deliver(); }
                1 => { sim.plan(); }
                2 | 3 => if !sim.pending.is_empty() { let n = sim.pending.len(); sim.commit_pending(pick % n); },
                _ => {
                    let work = sim.agent_work();
                    if !work.is_empty() { let k = work[pick % work.len()].clone(); sim.agent(&k); }
                }
            }
            sim.pass(Duration::from_millis(2));
            let now = active(&sim);
            let available = now.iter().filter(|p| pods::ready(p)).count();
            prop_assert!(available >= floor, "{available} available, {floor} needed");
            prop_assert!(now.len() <= ceiling, "{} Pods, {ceiling} allowed", now.len());
        }
        sim.run();
        let end = active(&sim);
        prop_assert_eq!(end.len(), usize::try_from(replicas).unwrap());
        prop_assert!(end.iter().all(|p| p.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(last)));
        let commits = sim.commits;
        sim.settle();
        prop_assert_eq!(sim.commits, commits, "planning again yields none");
    }

    /// Scaling to any sizes, in the middle of rollouts too, ends with exactly what was asked.
    #[test]
    fn scaling_converges(sizes in proptest::collection::vec((0i32..9, any::<bool>(), 0usize..6), 1..6)) {
        let mut sim = cluster(3);
        sim.create(deployment("web", 2, "1m"));
        sim.run();
        for (i, (size, roll, partial)) in sizes.iter().enumerate() {
            edit_deployment(&mut sim, "web", |d| d.spec.replicas = Some(*size));
            if *roll { set_image(&mut sim, "web", &format!("v{i}")); }
            for _ in 0..*partial {
                sim.settle();
                if let Some(k) = sim.agent_work().first().cloned() { sim.agent(&k); }
            }
        }
        sim.run();
        let last = usize::try_from(sizes.last().unwrap().0).unwrap();
        prop_assert_eq!(active(&sim).len(), last);
        prop_assert_eq!(images(&sim).len(), usize::from(last > 0));
    }
}

/// Prints numbers; asserts none of them.
#[test]
fn long_test_throughput_of_a_hundred_nodes_and_a_thousand_pods() {
    let mut sim = cluster(100);
    sim.settle();
    sim.create(deployment("web", 1_000, "10m"));
    let start = Instant::now();
    sim.settle();
    let bound = start.elapsed();
    let pods = sim.pods();
    assert!(pods.iter().all(|p| p.spec.as_ref().unwrap().node_name.is_some()));
    assert!(sim.per_node().values().all(|n| *n == 10));
    println!(
        "100 nodes, Deployment 0 -> 1000 bound in {bound:?} ({:.0} Pods/s), {} transactions, {} writes",
        1_000.0 / bound.as_secs_f64(),
        sim.commits,
        sim.writes
    );
    sim.pass(LEASE_TTL);
    let alive: Vec<String> = (1..100).map(|i| format!("n{i}")).collect();
    let alive: Vec<&str> = alive.iter().map(String::as_str).collect();
    signals(&mut sim, &alive, &["n0"]);
    let start = Instant::now();
    sim.settle();
    println!("node with 10 Pods dead -> all bound elsewhere in {:?} of work", start.elapsed());
    assert_eq!(sim.per_node().values().sum::<usize>(), 1_000);
}
