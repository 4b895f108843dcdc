//! The admission rules that came with Kubernetes 1.37's API.

use trellis_model::k8s_openapi::api::core::v1::NodeSystemInfo;

use super::*;

async fn bed() -> Bed {
    let bed = Bed::new().await;
    bed.ops.commit(None, vec![Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL)]).await.unwrap();
    bed
}

fn pod_with(name: &str, field: &str, value: Value) -> Value {
    let mut pod = pod(name);
    pod["spec"][field] = value;
    pod
}

fn object(kind: Resource, spec: Value) -> Value {
    json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "x"}, "spec": spec})
}

#[track_caller]
fn assert_refused(result: Result<Value, ApiError>, why: &str) {
    let error = refused(result).to_string();
    assert!(error.contains(why), "{error}");
}

#[tokio::test]
async fn an_ambiguous_address_is_refused_only_where_a_client_adds_it() {
    let aliased = |name| pod_with(name, "hostAliases", json!([{"ip": "::ffff:10.0.0.1", "hostnames": ["a"]}]));
    let bed = bed().await;
    bed.create_as(&Caller::System("test"), Resource::Pod, &aliased("old")).await.unwrap();
    assert_refused(bed.create(Resource::Pod, &aliased("new")).await, "IPv4-mapped");
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    bed.patch(&admin(), &target(Resource::Pod, "old"), Part::Main, label).await.unwrap();
}

#[tokio::test]
async fn an_autoscaler_with_an_external_metric_may_scale_to_zero() {
    let external = json!({"metric": {"name": "a"}, "target": {"type": "Value", "value": "1"}});
    let spec = json!({"minReplicas": 0, "maxReplicas": 1, "metrics": [{"type": "External", "external": external}],
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}});
    let (bed, kind) = (bed().await, Resource::HorizontalPodAutoscaler);
    let manifest = object(kind, spec);
    bed.create(kind, &manifest).await.unwrap();
}

#[tokio::test]
async fn a_pod_level_resize_needs_quota_and_an_upgraded_node() {
    let (bed, quota) = (bed().await, target(Resource::ResourceQuota, "x"));
    bed.create(quota.kind, &object(quota.kind, json!({"hard": {"requests.cpu": "2"}}))).await.unwrap();
    bed.patch(&admin(), &quota, Part::Status, json!({"status": {"used": {"requests.cpu": "0"}}})).await.unwrap();
    bed.create(Resource::Pod, &pod_with("a", "resources", json!({"requests": {"cpu": "1"}}))).await.unwrap();
    let resize = async |cpu: &str| {
        let patch = json!({"spec": {"resources": {"requests": {"cpu": cpu}}}});
        bed.patch(&admin(), &target(Resource::Pod, "a"), Part::Resize, patch).await
    };
    resize("2").await.unwrap();
    assert_refused(resize("3").await, "exceeded quota");
    bed.create(Resource::Node, &object(Resource::Node, json!({}))).await.unwrap();
    let info = NodeSystemInfo { kubelet_version: "v1.37.0+trellis-0.8.0".into(), ..NodeSystemInfo::default() };
    let status = json!({"status": {"nodeInfo": info}});
    bed.patch(&admin(), &target(Resource::Node, "x"), Part::Status, status).await.unwrap();
    bed.bind("a", "x").await;
    assert_refused(resize("1").await, "node x must be upgraded");
    assert_refused(bed.create(Resource::Pod, &pod_with("b", "nodeName", json!("x"))).await, "node x must be upgraded");
}

#[tokio::test]
async fn a_pod_gets_its_nodes_zone_unless_its_controller_chose_one() {
    const ZONE: &str = "topology.kubernetes.io/zone";
    let (bed, mut node) = (bed().await, object(Resource::Node, json!({})));
    node["metadata"]["labels"] = json!({ZONE: "east", "topology.kubernetes.io/rack": "1"});
    bed.create(Resource::Node, &node).await.unwrap();
    for (controller, want) in [(false, "east"), (true, "west")] {
        let mut pod = pod_with(want, "nodeName", json!("x"));
        pod["metadata"]["labels"] = json!({ZONE: "west"});
        pod["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "a.io/v1", "kind": "A", "name": "a", "uid": "1", "controller": controller}]);
        assert_eq!(bed.create(Resource::Pod, &pod).await.unwrap()["metadata"]["labels"], json!({ZONE: want}));
    }
}
