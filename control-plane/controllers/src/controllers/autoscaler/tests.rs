#![allow(clippy::unwrap_used, missing_docs)]

use k8s_openapi::api::apps::v1::Deployment;
use serde_json::{Value, json};
use trellis_proto::api::{ContainerSample, NodeSample, PodSample, ResourceUsage};

use super::*;
use crate::simulation::{Sim, deployment, rounds};

/// Each Pod requests 100m and 16Mi. The default target is half of that CPU.
fn cluster(replicas: i32, patch: Value) -> Sim {
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let mut spec = json!({"maxReplicas": 20, "metrics": [{"type": "Resource", "resource": cpu}],
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}});
    trellis_model::merge::rfc7386(&mut spec, &patch);
    let mut sim = Sim::with_nodes(2);
    sim.create(deployment("web", replicas, "100m"));
    sim.apply(json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": {"namespace": "default", "name": "web"}, "spec": spec}));
    sim.run();
    sim
}

fn without_window() -> Value {
    json!({"behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}})
}

/// Delivers a sample for as many Pods as `millicores` has values. Each uses 8 MiB.
fn deliver(sim: &mut Sim, millicores: impl IntoIterator<Item = u64>) {
    let pods = sim.pods().into_iter().zip(millicores).map(|(pod, milli)| {
        let usage = ResourceUsage { cpu_nanocores: milli * 1_000_000, memory_bytes: 8 << 20, window_millis: 1000 };
        let containers = vec![ContainerSample { name: "c".into(), usage: Some(usage) }];
        PodSample { uid: pod.metadata.uid.unwrap(), containers, ..PodSample::default() }
    });
    let node = NodeSample { pods: pods.collect(), ..NodeSample::default() };
    let samples = LatestSamples(Some(Arc::new(Samples::new(vec![node], sim.now.wall))));
    sim.input(&samples);
}

fn replicas(sim: &Sim) -> i32 {
    sim.find::<Deployment>("default", "web").unwrap().spec.replicas.unwrap()
}

/// One round after so many seconds; returns the replicas.
fn round(sim: &mut Sim, seconds: u64, millicores: impl IntoIterator<Item = u64>) -> i32 {
    sim.pass(Duration::from_secs(seconds));
    deliver(sim, millicores);
    sim.run();
    replicas(sim)
}

fn reason(sim: &Sim, type_: &str) -> String {
    let status = sim.find::<HorizontalPodAutoscaler>("default", "web").unwrap().status.unwrap();
    conditions::find(status.conditions.as_ref(), type_).unwrap().reason.clone().unwrap()
}

#[test]
fn replicas_follow_the_ratio_and_missing_pods_damp_the_change() {
    for (usage, want) in [
        (vec![75; 4], 6),
        (vec![55; 4], 4),
        (vec![45; 4], 4),
        (vec![25; 4], 2),
        (vec![0; 4], 1),
        // Missing Pods count as idle when scaling up, and as fully used when scaling down.
        (vec![90; 2], 4),
        (vec![150; 2], 6),
        (vec![0; 3], 2),
        (vec![10; 2], 4),
        (vec![], 4),
    ] {
        assert_eq!(round(&mut cluster(4, without_window()), 5, usage.clone()), want, "{usage:?}");
    }
    let mut strict = cluster(4, json!({"behavior": {"scaleUp": {"tolerance": "0.01"}}}));
    assert_eq!(round(&mut strict, 5, [55; 4]), 5);
}

#[test]
fn cpu_usage_from_before_a_pod_was_ready_is_not_load() {
    let mut sim = cluster(2, json!({}));
    sim.now.wall = sim.pods()[0].status.clone().unwrap().start_time.unwrap().0;
    assert_eq!(round(&mut sim, 0, [100; 2]), 2);
    assert_eq!(reason(&sim, SCALING_ACTIVE), "FailedGetResourceMetric");
    assert_eq!(round(&mut sim, 5, [100; 2]), 4);
}

#[test]
fn scaling_down_waits_for_the_window_which_a_new_leader_restarts() {
    let mut sim = cluster(2, json!({}));
    assert_eq!(round(&mut sim, 5, [100; 2]), 4);
    assert_eq!(round(&mut sim, 290, [0; 4]), 4);
    assert_eq!(reason(&sim, ABLE_TO_SCALE), "ScaleDownStabilized");
    sim.restart_leader();
    assert_eq!([20, 290, 20].map(|seconds| round(&mut sim, seconds, [0; 4])), [4, 4, 1]);
    assert_eq!(reason(&sim, "ScalingLimited"), "TooFewReplicas");
}

#[test]
fn policies_limit_the_change_per_period() {
    let mut sim = cluster(1, json!({}));
    assert_eq!([5, 5, 15, 20, 20].map(|seconds| round(&mut sim, seconds, [900; 20])), [5, 5, 10, 20, 20]);
    assert_eq!(reason(&sim, "ScalingLimited"), "TooManyReplicas");
    let policies = json!([{"type": "Pods", "value": 1, "periodSeconds": 60}, {"type": "Percent", "value": 50, "periodSeconds": 60}]);
    for (select, want) in [("Max", [4, 4, 2]), ("Min", [7, 7, 6]), ("Disabled", [8, 8, 8])] {
        let rules = json!({"stabilizationWindowSeconds": 0, "selectPolicy": select, "policies": policies});
        let mut sim = cluster(8, json!({"behavior": {"scaleDown": rules}}));
        assert_eq!([5, 30, 31].map(|seconds| round(&mut sim, seconds, [0; 8])), want, "{select}");
    }
}

#[test]
fn the_highest_metric_wins_and_an_unavailable_one_prevents_scaling_down() {
    let memory = |container: &str, value: &str| {
        let target = json!({"type": "AverageValue", "averageValue": value});
        json!({"type": "ContainerResource", "containerResource": {"name": "memory", "container": container, "target": target}})
    };
    for (metrics, want) in [
        (json!([memory("c", "16Mi")]), 1),
        (json!([memory("c", "16Mi"), memory("c", "4Mi")]), 4),
        (json!([memory("c", "16Mi"), memory("absent", "4Mi")]), 2),
        (json!([memory("c", "4Mi"), memory("absent", "4Mi")]), 4),
    ] {
        let mut patch = without_window();
        patch["metrics"] = metrics.clone();
        assert_eq!(round(&mut cluster(2, patch), 5, [0; 2]), want, "{metrics}");
    }
}

#[test]
fn bounds_apply_without_samples_and_problems_become_conditions() {
    assert_eq!(round(&mut cluster(1, json!({"minReplicas": 3})), 5, []), 3);
    assert_eq!(round(&mut cluster(5, json!({"maxReplicas": 2})), 5, []), 2);
    for (replicas, patch, type_, want) in [
        (0, json!({}), SCALING_ACTIVE, "ScalingDisabled"),
        (1, json!({"scaleTargetRef": {"name": "absent"}}), ABLE_TO_SCALE, "FailedGetScale"),
        (1, json!({"scaleTargetRef": {"apiVersion": "batch/v1", "kind": "Job"}}), ABLE_TO_SCALE, "FailedGetScale"),
    ] {
        let mut sim = cluster(replicas, patch);
        assert_eq!((round(&mut sim, 5, [100]), reason(&sim, type_).as_str()), (replicas, want));
    }
}

#[test]
fn samples_that_change_nothing_are_rarely_written() {
    let mut sim = cluster(2, json!({}));
    round(&mut sim, 5, [50; 2]);
    let before = sim.commits;
    assert_eq!([51, 49].map(|usage| round(&mut sim, 5, [usage; 2])), [2, 2]);
    assert_eq!(sim.commits, before);
    round(&mut sim, 5, [52; 2]);
    assert_eq!(sim.commits, before + 1);
}

#[test]
fn a_shared_load_converges_whenever_the_leader_is_lost() {
    for seed in 0..rounds(1, 6) {
        let mut sim = cluster(1, without_window());
        for (load, want) in [(300, 6), (100, 2)] {
            let share = |sim: &Sim| [load / sim.pods().len().max(1) as u64; 20];
            for step in 0..6 {
                sim.pass(Duration::from_secs(16));
                let usage = share(&sim);
                deliver(&mut sim, usage);
                sim.chaos(seed * 1000 + load + step, 40, |sim| assert!((1..=20).contains(&replicas(sim))));
            }
            sim.run();
            for _ in 0..4 {
                let usage = share(&sim);
                round(&mut sim, 16, usage);
            }
            sim.converge();
            assert_eq!((replicas(&sim), sim.pods().len()), (want, want as usize));
        }
    }
}

/// A metric named `load` with a target of 10.
fn load(type_: &str, target_type: &str) -> Value {
    let field = if target_type == "Value" { "value" } else { "averageValue" };
    let metric = json!({"name": "load", "selector": {"matchLabels": {"queue": "a"}}});
    let mut source = json!({"metric": metric, "target": {"type": target_type, field: "10"}});
    if type_ == "Object" {
        source["describedObject"] = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "main"});
    }
    let mut patch = without_window();
    patch["metrics"] = json!([{"type": type_, type_.to_lowercase(): source}]);
    patch
}

fn only_query(sim: &Sim) -> Query {
    let cache = sim.engine.cache();
    let autoscaler = cache.get::<HorizontalPodAutoscaler>("default", "web").unwrap();
    Query::all(autoscaler, &Target::of(autoscaler, cache).unwrap(), cache).remove(0)
}

#[test]
fn adapters_are_asked_within_the_autoscalers_namespace() {
    let mut of_namespace = load("Object", "Value");
    of_namespace["metrics"][0]["object"]["describedObject"] = json!({"kind": "Namespace", "name": "other"});
    for (patch, path, parameters) in [
        (load("External", "Value"), "load", "labelSelector:queue=a"),
        (load("Pods", "AverageValue"), "pods/*/load", "labelSelector:app=web metricLabelSelector:queue=a"),
        (load("Object", "Value"), "ingresses.networking.k8s.io/main/load", "metricLabelSelector:queue=a"),
        (of_namespace, "metrics/load", "metricLabelSelector:queue=a"),
    ] {
        let query = only_query(&cluster(1, patch));
        assert_eq!(query.path.join("/"), format!("namespaces/default/{path}"));
        let sent: Vec<String> = query.parameters.iter().map(|(name, value)| format!("{name}:{value}")).collect();
        assert_eq!(sent.join(" "), parameters);
    }
}

#[test]
fn replicas_follow_the_metrics_of_adapters() {
    for (type_, target, values, want, shown) in [
        ("External", "AverageValue", "30 21", 6, "12750m/10 (avg)"),
        ("External", "AverageValue", "44", 4, "11/10 (avg)"),
        ("External", "AverageValue", "-4", 1, "-1/10 (avg)"),
        ("External", "Value", "15", 6, "15/10"),
        ("External", "Value", "1P", 8, "1P/10"),
        ("External", "Value", "", 4, "<unknown>/10"),
        ("Object", "Value", "5", 2, "5/10"),
        ("Object", "AverageValue", "20", 2, "5/10 (avg)"),
        ("Object", "Value", "1 1", 4, "<unknown>/10"),
        ("Pods", "AverageValue", "10 20 10 20", 6, "15/10"),
        // Pods without a value count as idle when scaling up, and as on target when scaling down.
        ("Pods", "AverageValue", "20 20", 4, "20/10"),
        ("Pods", "AverageValue", "0 0", 2, "0/10"),
    ] {
        let mut sim = cluster(4, load(type_, target));
        let readings = sim
            .pods()
            .into_iter()
            .zip(values.split_whitespace())
            .map(|(pod, value)| query::Reading { object: pod.metadata.name.unwrap(), value: value.parse().unwrap() });
        let answers = [(only_query(&sim), Ok(readings.collect()))].into();
        sim.input(&LatestSamples(Some(Arc::new(Samples { answers, ..Samples::default() }))));
        sim.run();
        let row = sim.all(Resource::HorizontalPodAutoscaler)[0].row(sim.now.wall);
        assert_eq!((replicas(&sim), row[2].as_str()), (want, shown), "{type_} {target} {values}");
        assert_eq!(reason(&sim, SCALING_ACTIVE) == format!("FailedGet{type_}Metric"), shown.contains("unknown"));
    }
}

/// An autoscaler with `minReplicas: 0`, and its query.
fn scalable_to_zero(type_: &str, target: &str) -> (Sim, Query) {
    let mut patch = load(type_, target);
    patch["minReplicas"] = 0.into();
    let sim = cluster(1, patch);
    let query = only_query(&sim);
    (sim, query)
}

/// One round in which the metric has this value; returns the replicas.
fn answer(sim: &mut Sim, query: &Query, value: &str) -> i32 {
    sim.pass(Duration::from_secs(20));
    let reading = query::Reading { object: String::new(), value: value.parse().unwrap() };
    let answers = [(query.clone(), Ok(std::iter::once(reading).collect()))].into();
    sim.input(&LatestSamples(Some(Arc::new(Samples { answers, ..Samples::default() }))));
    sim.run();
    replicas(sim)
}

#[test]
fn a_target_scales_to_zero_and_back_under_a_new_leader() {
    for (type_, target) in [("External", "AverageValue"), ("External", "Value"), ("Object", "Value")] {
        let (mut sim, query) = scalable_to_zero(type_, target);
        assert_eq!(answer(&mut sim, &query, "0"), 0);
        sim.restart_leader();
        assert_eq!(answer(&mut sim, &query, "0"), 0);
        assert_eq!(only_query(&sim), query);
        assert_eq!(answer(&mut sim, &query, "10"), 1, "{type_} {target}");
        assert_eq!(reason(&sim, SCALED_TO_ZERO), "NotScaledToZero");
    }
}

#[test]
fn a_target_that_a_person_scaled_to_zero_stays_there() {
    let (mut sim, query) = scalable_to_zero("External", "AverageValue");
    assert_eq!(answer(&mut sim, &query, "0"), 0);
    for size in [1, 0] {
        sim.update("default", "web", |web: &mut Deployment| web.spec.replicas = Some(size));
        sim.run();
        assert_eq!(answer(&mut sim, &query, "10"), size);
    }
    assert_eq!(reason(&sim, SCALING_ACTIVE), "ScalingDisabled");
}

#[test]
fn raising_the_minimum_wakes_the_target() {
    let (mut sim, query) = scalable_to_zero("External", "AverageValue");
    assert_eq!(answer(&mut sim, &query, "0"), 0);
    sim.update("default", "web", |autoscaler: &mut HorizontalPodAutoscaler| autoscaler.spec.min_replicas = Some(2));
    assert_eq!(answer(&mut sim, &query, "0"), 2);
}
