#![allow(clippy::unwrap_used, missing_docs)]
use k8s_openapi::api::core::v1::{ContainerStatus, PodCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::conditions;

use super::*;
use crate::reconcile::ObjectKey;
use crate::simulation::{Sim, World, deployment, node, pod};

struct P(Pod);

impl P {
    fn new(name: &str) -> Self {
        let mut p = pod("default", name);
        p.metadata.uid = Some(name.into());
        P(p)
    }
    fn on(mut self, node: &str) -> Self {
        self.0.spec.get_or_insert_default().node_name = Some(node.into());
        self
    }
    fn phase(mut self, phase: &str) -> Self {
        self.0.status.get_or_insert_default().phase = Some(phase.into());
        self
    }
    fn ready(mut self, now: &Now, seconds_ago: i64) -> Self {
        let at = Time(now.wall - k8s_openapi::jiff::SignedDuration::from_secs(seconds_ago));
        let c = PodCondition { type_: "Ready".into(), status: "True".into(), ..Default::default() };
        conditions::set(&mut self.0.status.get_or_insert_default().conditions, c, at);
        self.phase("Running")
    }
    fn restarts(mut self, n: i32) -> Self {
        let c = ContainerStatus { restart_count: n, ..Default::default() };
        self.0.status.get_or_insert_default().container_statuses = Some(vec![c]);
        self
    }
    fn cost(mut self, n: i32) -> Self {
        let key = "controller.kubernetes.io/pod-deletion-cost".to_owned();
        self.0.metadata.annotations.get_or_insert_default().insert(key, n.to_string());
        self
    }
}

fn first_of(a: P, b: P, related: Vec<P>) -> String {
    let item = |p: P| Arc::new(Item { revision: 1, object: PodSummary::from(p.0) });
    let (a, b) = (item(a), item(b));
    let mut all: Vec<Arc<Item<PodSummary>>> = related.into_iter().map(item).collect();
    all.extend([a.clone(), b.clone()]);
    // Whatever the order they come in.
    let now = Now::read();
    let lost = |node: &str| node == "lost";
    let one = rank::victims(&[&a, &b], &all, &lost, 1, &now)[0].name().to_owned();
    let two = rank::victims(&[&b, &a], &all, &lost, 1, &now)[0].name().to_owned();
    assert_eq!(one, two);
    one
}

#[test]
fn victims_are_ranked_as_in_kubernetes() {
    let now = Now::read();
    let p = P::new;
    let none = Vec::new;
    assert_eq!(first_of(p("v"), p("k").on("n"), none()), "v", "unbound first");
    assert_eq!(
        first_of(p("v").on("n").phase("Pending"), p("k").on("n").phase("Running"), none()),
        "v",
        "Pending first"
    );
    assert_eq!(
        first_of(p("v").on("n").phase("Running"), p("k").on("n").ready(&now, 1), none()),
        "v",
        "not ready first"
    );
    let stranded = p("v").on("lost").ready(&now, 900).cost(5);
    assert_eq!(first_of(stranded, p("k").on("n").ready(&now, 1), none()), "v", "on a lost node first");
    assert_eq!(first_of(p("v").on("n").cost(-5), p("k").on("n").cost(5), none()), "v", "cheap first");
    let crowd = vec![p("x").on("n1"), p("y").on("n1")];
    assert_eq!(first_of(p("v").on("n1"), p("k").on("n2"), crowd), "v", "crowded first");
    assert_eq!(first_of(p("v").on("n").ready(&now, 2), p("k").on("n").ready(&now, 900), none()), "v", "young first");
    let steady = p("k").on("n").ready(&now, 2).restarts(0);
    assert_eq!(first_of(p("v").on("n").ready(&now, 2).restarts(3), steady, none()), "v", "restarting first");
}

#[test]
fn it_adopts_orphans_releases_strangers_and_counts_the_rest() {
    let mut w = World::new();
    let set = crate::simulation::object(serde_json::json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"namespace": "default", "name": "s", "uid": "set"},
        "spec": {"replicas": 3, "selector": {"matchLabels": {"a": "b"}},
                 "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}},
    }));
    w.create(set);
    let labelled = |name: &str, value: &str| {
        let mut p = pod("default", name);
        p.metadata.labels = Some([("a".to_owned(), value.to_owned())].into());
        p
    };
    w.create(labelled("orphan", "b"));
    let mut stranger = labelled("stranger", "x");
    let set = w.cache.get::<ReplicaSet>("default", "s").unwrap().clone();
    stranger.metadata.owner_references = Some(vec![controller_ref(Resource::ReplicaSet, &set.object.metadata)]);
    w.create(stranger);
    let orphans: Vec<_> = w.cache.orphan_pods("default").cloned().collect();
    assert_eq!(orphans.len(), 1);
    let owned = w.cache.owned_by::<PodSummary>("set");
    let counts = w.cache.pod_counts("default", "set");
    let now = w.now();
    let kind = Resource::ReplicaSet;
    let mut backoff = FailureBackoff::default();
    let claim = plan(
        &Input { kind, set: &set, counts, orphans: &orphans, refused: None, related: &owned },
        &mut backoff,
        &now,
        &mut || 1,
    );
    assert_eq!(claim.writes.len(), 3, "a check, an adoption, a release: {claim:?}");
    // Then, with one own Pod, two are missing; every write hangs on the ReplicaSet's revision.
    let mut n = 0;
    let mut random = || {
        n += 1;
        n
    };
    let scaled = plan(
        &Input { kind, set: &set, counts, orphans: &[], refused: None, related: &orphans },
        &mut backoff,
        &now,
        &mut random,
    );
    let creates = scaled.writes.iter().filter(|w| matches!(w, Write::Create(_))).count();
    assert_eq!(creates, 2);
    assert!(scaled.writes.iter().any(|w| w.key() == set.key()));
    assert_eq!(scaled.events.len(), 2);
}

#[test]
fn no_pods_are_made_for_a_named_node_that_would_not_keep_them() {
    let mut sim = Sim::new();
    let mut d = deployment("web", 2, "1m");
    d.spec.template.spec.as_mut().unwrap().node_name = Some("n0".into());
    sim.create(d);
    let failures = |sim: &Sim| {
        let AnyObject::ReplicaSet(set) = sim.all(Resource::ReplicaSet).remove(0) else { unreachable!() };
        set.status.and_then(|s| s.conditions).map_or(0, |c| c.len())
    };
    sim.run();
    assert_eq!((sim.pods().len(), failures(&sim)), (0, 1), "it does not exist");
    sim.create(node("n0", "4", "8Gi"));
    sim.pass(NODE_RETRY);
    sim.run();
    assert_eq!((sim.pods().len(), failures(&sim)), (2, 0));
    let taint = |sim: &mut Sim, taints: Option<Vec<Taint>>| {
        sim.edit(&ObjectKey::new(Resource::Node, "", "n0"), |o| {
            let AnyObject::Node(n) = o else { unreachable!() };
            n.spec.get_or_insert_default().taints = taints;
        });
        sim.run();
    };
    taint(&mut sim, Some(vec![Taint { key: "k".into(), effect: "NoExecute".into(), ..Taint::default() }]));
    assert_eq!((sim.pods().len(), failures(&sim)), (0, 1), "it evicts them");
    taint(&mut sim, None);
    sim.pass(NODE_RETRY);
    sim.run();
    assert_eq!((sim.pods().len(), failures(&sim)), (2, 0));
}

#[test]
fn a_replication_controller_converges_through_leader_changes() {
    use k8s_openapi::api::core::v1::ReplicationController;
    for seed in 0..4 {
        let mut sim = Sim::with_nodes(2);
        sim.apply(serde_json::json!({
            "apiVersion": "v1", "kind": "ReplicationController", "metadata": {"namespace": "default", "name": "web"},
            "spec": {"replicas": 3,
                "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}},
        }));
        sim.chaos(seed, 100, |sim| assert!(sim.pods().len() <= 3));
        sim.converge();
        let ready = |sim: &Sim| sim.list::<ReplicationController>().remove(0).status.unwrap().ready_replicas;
        assert_eq!(ready(&sim), Some(3));
        assert_eq!(sim.pods()[0].metadata.owner_references.as_ref().unwrap()[0].kind, "ReplicationController");

        sim.update("default", "web", |rc: &mut ReplicationController| rc.spec.as_mut().unwrap().replicas = Some(1));
        sim.settle();
        sim.chaos(seed, 50, |_| {});
        sim.converge();
        assert_eq!((sim.pods().len(), ready(&sim)), (1, Some(1)));

        sim.delete(&ObjectKey::new(Resource::ReplicationController, "default", "web"));
        sim.converge();
        assert!(sim.pods().is_empty() && sim.list::<ReplicaSet>().is_empty());
    }
}

#[test]
fn the_progress_of_a_starting_pod_needs_no_reconcile() {
    let now = Now::read();
    let skipped = |old: P, new: P| {
        let [old, new] = [old, new].map(|pod| Item { revision: 1, object: PodSummary::from(pod.0) });
        super::controller::still_starting(&old, &new)
    };
    let pending = || P::new("p");
    assert!(skipped(pending(), pending().on("a").phase("Running")));
    assert!(!skipped(pending(), pending().ready(&now, 0)));
    assert!(!skipped(pending().ready(&now, 0), pending()));
    assert!(!skipped(pending(), pending().phase("Failed")));
    let mut relabelled = pending();
    relabelled.0.metadata.labels.get_or_insert_default().insert("app".into(), "other".into());
    assert!(!skipped(pending(), relabelled));
}
