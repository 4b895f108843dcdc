//! Answers to writes that operators depend on.

use serde_json::{Value, json};

use super::*;
use crate::bed::pod;

#[tokio::test]
async fn a_status_write_stores_labels_and_annotations() {
    let (_bed, rest, _) = start().await;
    rest.post(PODS, &pod("p")).await.expect(201);
    let status = format!("{PODS}/p/status");
    let patch = json!({"metadata": {"labels": {"l": "1"}, "annotations": {"a": "1"}}, "spec": {"hostname": "h"}});
    let patched = rest.patch(&status, MERGE, &patch).await.expect(200);
    assert_eq!(
        (&patched["metadata"]["labels"]["l"], &patched["metadata"]["annotations"]["a"]),
        (&json!("1"), &json!("1"))
    );
    assert!(patched["spec"]["hostname"].is_null());
    let applied = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "annotations": {"b": "2"}}});
    let applied = rest.patch(&format!("{status}?fieldManager=m"), "application/apply-patch+yaml", &applied).await;
    assert_eq!(applied.expect(200)["metadata"]["annotations"], json!({"a": "1", "b": "2"}));
    rest.patch(&status, MERGE, &json!({"metadata": {"labels": {"not valid": "1"}}})).await.expect(422);
}

#[tokio::test]
async fn a_binding_keeps_the_generation_and_a_node_cannot_label_its_pod() {
    let (bed, rest, _) = start().await;
    rest.post(PODS, &pod("p")).await.expect(201);
    let binding = json!({"metadata": {"name": "p", "annotations": {"by": "me"}}, "target": {"name": "n1"}});
    rest.post(&format!("{PODS}/p/binding"), &binding).await.expect(201);
    let agent = Rest::as_identity(&bed, &trellis_proto::identity::Identity::Agent("n1".into()));
    let patch = json!({"metadata": {"labels": {"app": "other"}}, "status": {"message": "seen"}});
    let bound = agent.patch(&format!("{PODS}/p/status"), MERGE, &patch).await.expect(200);
    assert_eq!((&bound["spec"]["nodeName"], &bound["metadata"]["generation"]), (&json!("n1"), &json!(1)));
    assert_eq!(
        (&bound["metadata"]["annotations"]["by"], &bound["metadata"]["labels"]["app"]),
        (&json!("me"), &json!("web"))
    );
}

#[tokio::test]
async fn a_second_delete_can_orphan_and_the_last_finalizer_is_gone_from_the_answer() {
    let (_bed, rest, _) = start().await;
    let (path, child) = (format!("{CONFIG_MAPS}/owner"), format!("{CONFIG_MAPS}/child"));
    let owner = json!({"metadata": {"name": "owner", "finalizers": ["example.com/hold"]}});
    let uid = rest.post(CONFIG_MAPS, &owner).await.expect(201)["metadata"]["uid"].take();
    let owners =
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid, "blockOwnerDeletion": true}]);
    rest.post(CONFIG_MAPS, &json!({"metadata": {"name": "child", "ownerReferences": owners}})).await.expect(201);
    rest.delete(&format!("{path}?propagationPolicy=Background")).await.expect(200);
    rest.delete(&format!("{path}?propagationPolicy=Orphan")).await.expect(200);
    let is_orphaned = || async {
        rest.get(&child).await.expect(200)["metadata"]["ownerReferences"].is_null()
            && rest.get(&path).await.expect(200)["metadata"]["finalizers"] == json!(["example.com/hold"])
    };
    eventually("the child is orphaned", is_orphaned).await;

    let patch = json!({"metadata": {"finalizers": null, "annotations": {"done": "yes"}}});
    let metadata = rest.patch(&path, MERGE, &patch).await.expect(200)["metadata"].take();
    assert_eq!((&metadata["finalizers"], &metadata["annotations"]["done"]), (&Value::Null, &json!("yes")));
    assert!(metadata["resourceVersion"].is_string() && metadata["deletionTimestamp"].is_string());
    rest.get(&path).await.expect(404);
}

#[tokio::test]
async fn concurrent_patches_without_a_resource_version_all_succeed() {
    let (_bed, rest, _) = start().await;
    rest.post(CONFIG_MAPS, &labelled("shared", json!({}))).await.expect(201);
    let path = format!("{CONFIG_MAPS}/shared");
    let patches: Vec<Value> = (0..64).map(|n| json!({"data": {format!("key{n}"): "1"}})).collect();
    for reply in futures::future::join_all(patches.iter().map(|patch| rest.patch(&path, MERGE, patch))).await {
        reply.expect(200);
    }
    assert_eq!(rest.get(&path).await.json()["data"].as_object().unwrap().len(), 64);
}

#[tokio::test]
async fn an_apply_that_creates_is_authorized_for_its_name() {
    let (_bed, rest, _) = start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rule = |verbs: &[&str], name: &str| json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs, "resourceNames": [name]});
    let rules = [rule(&["create", "patch"], "state"), rule(&["patch"], "other")];
    rest.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "r"}, "rules": rules})).await.expect(201);
    let binding = json!({"metadata": {"name": "r"}, "subjects": [{"kind": "User", "name": "tool"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"}});
    rest.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);
    let tool = rest.header("impersonate-user", "tool");
    tool.post(CONFIG_MAPS, &labelled("state", json!({}))).await.expect(403);
    for (name, code) in [("state", 201), ("other", 403)] {
        let path = format!("{CONFIG_MAPS}/{name}?fieldManager=tool");
        tool.patch(&path, "application/apply-patch+yaml", &labelled(name, json!({}))).await.expect(code);
    }
}
