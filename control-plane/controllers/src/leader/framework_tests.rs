//! The framework's guarantees to a controller.

#![allow(clippy::unwrap_used, missing_docs)]

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::json;
use trellis_model::Resource;
use trellis_store::{FIRST_FEATURE_LEVEL, MAX_TRANSACTION_OPS};

use crate::controllers::pods;
use crate::reconcile::{Context, Controller, Engine, Index, ObjectKey, Plan, PodSummary, Watch, Write};
use crate::simulation::{Sim, deployment, latest_level, object, pod, rounds};

const BY_DATA_KEY: Index<ConfigMap> =
    Index::new("data-key", |map| map.object.data.iter().flat_map(|data| data.keys().cloned()).collect());

/// Records its keys and plans `writes` deletions for each.
#[derive(Default)]
struct Probe {
    keys: Vec<String>,
    writes: usize,
    splittable: bool,
}

impl Controller for Probe {
    fn name(&self) -> &'static str {
        "probe"
    }

    fn watches(&self) -> Vec<Watch> {
        let by_label = Watch::mapped::<PodSummary>(|pod, cache| {
            cache.indexed(&BY_DATA_KEY, pod.label("uses").unwrap_or_default()).map(|map| map.key()).collect()
        });
        vec![Watch::primary::<ConfigMap>(), Watch::indexed(&BY_DATA_KEY), Watch::owned::<PodSummary>(), by_label]
    }

    fn reconcile(&mut self, key: &ObjectKey, _: &mut Context<'_>) -> Plan {
        self.keys.push(key.name.to_string());
        let delete = Write::Delete { key: key.clone(), uid: String::new(), revision: None };
        Plan { splittable: self.splittable, ..Plan::new(vec![delete; self.writes]) }
    }
}

fn with_probe(probe: Probe) -> Sim {
    let mut sim = Sim::new();
    sim.engine = Engine::new(vec![Box::new(probe)], 1, 1);
    sim.engine.start(latest_level(), &sim.now);
    sim.apply(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "default", "name": "a"},
        "data": {"x": ""}}));
    sim
}

#[test]
fn primary_owned_and_mapped_watches_enqueue_keys() {
    let mut sim = with_probe(Probe::default());
    let mut seen = 0;
    let mut reconciled = |sim: &mut Sim| {
        sim.settle();
        let keys = &sim.engine.controller::<Probe>().unwrap().keys;
        keys[std::mem::replace(&mut seen, keys.len())..].to_vec()
    };
    assert_eq!(reconciled(&mut sim), ["a"]);
    for (kind, controller, expected) in
        [("ConfigMap", true, &["b"][..]), ("ConfigMap", false, &[]), ("Secret", true, &[])]
    {
        let mut owned = pod("default", &format!("{}-{controller}", kind.to_lowercase()));
        let owners = json!([{"apiVersion": "v1", "kind": kind, "name": "b", "uid": "u", "controller": controller}]);
        owned.metadata.owner_references = serde_json::from_value(owners).unwrap();
        sim.create(owned);
        assert_eq!(reconciled(&mut sim), expected, "{kind}, controller: {controller}");
    }
    for (value, expected) in [("x", &["a"][..]), ("y", &["a"]), ("z", &[])] {
        let labels = [("uses".to_owned(), value.to_owned())];
        sim.update::<Pod>("default", "secret-true", |pod| pod.metadata.labels = Some(labels.into()));
        assert_eq!(reconciled(&mut sim), expected, "the old and the new version are mapped");
    }
    sim.delete(&ObjectKey::new(Resource::ConfigMap, "default", "a"));
    assert_eq!(reconciled(&mut sim), ["a"]);
    assert_eq!(sim.engine.cache().index_values(&BY_DATA_KEY).count(), 0);
}

#[test]
fn only_a_splittable_plan_is_split() {
    let writes = MAX_TRANSACTION_OPS + 1;
    for (splittable, expected) in [(false, writes), (true, MAX_TRANSACTION_OPS)] {
        let mut sim = with_probe(Probe { writes, splittable, ..Probe::default() });
        sim.deliver();
        sim.plan();
        assert_eq!(sim.pending[0].writes.len(), expected);
    }
}

#[test]
fn a_rolling_update_keeps_its_bounds_when_leaders_are_lost() {
    for seed in 0..rounds(2, 10) {
        let mut sim = Sim::with_nodes(3);
        sim.create(deployment("web", 4, "1m"));
        sim.run();
        sim.update("default", "web", |d: &mut k8s_openapi::api::apps::v1::Deployment| {
            d.spec.template.spec.as_mut().unwrap().containers[0].image = Some("v2".into());
        });
        sim.chaos(seed, 300, |sim| {
            let active: Vec<Pod> = sim.pods().into_iter().filter(|p| p.metadata.deletion_timestamp.is_none()).collect();
            assert!(active.len() <= 5 && active.iter().filter(|p| pods::ready(p)).count() >= 3);
        });
        sim.kill_node("n1");
        sim.converge();
        assert!(sim.pods().iter().all(|p| p.spec.as_ref().unwrap().containers[0].image.as_deref() == Some("v2")));
        assert_eq!((sim.per_node().get("n1"), sim.per_node().values().sum::<usize>()), (None, 4));
    }
}

#[test]
fn serving_a_kind_deletes_no_older_object_that_names_it_as_owner() {
    for kind in Resource::ALL.iter().copied().filter(|kind| kind.info().feature_level > FIRST_FEATURE_LEVEL) {
        let dependent = |name: &str| {
            let owner = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "name": "o", "uid": "absent"});
            object(json!({"apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"namespace": "default", "name": name, "ownerReferences": [owner]}}))
        };
        let mut sim = Sim::at_level(FIRST_FEATURE_LEVEL);
        sim.create(dependent("old"));
        sim.settle();
        sim.set_feature_level(latest_level());
        sim.settle();
        sim.update::<ConfigMap>("default", "old", |map| map.data = Some([("a".into(), "b".into())].into()));
        sim.create(dependent("new"));
        sim.restart_leader();
        sim.settle();
        let exists = |name| sim.find::<ConfigMap>("default", name).is_some();
        assert_eq!((exists("old"), exists("new")), (true, false), "{kind}");
    }
}
