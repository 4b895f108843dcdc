//! Conversion webhooks.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::*;
use crate::bed::get;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const V1: &str = "/apis/example.com/v1/namespaces/default/boxes";
const V2: &str = "/apis/example.com/v2beta1/namespaces/default/boxes";

fn versions(storage: &str) -> Value {
    let version = |name: &str, field: &str| {
        let spec = json!({"type": "object", "properties": {field: {"type": "integer"}}});
        json!({"name": name, "served": true, "storage": name == storage,
            "selectableFields": [{"jsonPath": format!(".spec.{field}")}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    json!([version("v1", "size"), version("v2beta1", "width")])
}

async fn install(rest: &Rest, server: &Server) {
    let webhook = json!({"clientConfig": server.client_config("convert"), "conversionReviewVersions": ["v1"]});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "boxes", "kind": "Box"},
        "versions": versions("v1"), "conversion": {"strategy": "Webhook", "webhook": webhook}});
    rest.post(CRDS, &json!({"metadata": {"name": "boxes.example.com"}, "spec": spec})).await.expect(201);
    eventually("the CRD is established", || async { rest.get(V1).await.code == 200 }).await;
}

fn object(name: &str, spec: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn objects_are_stored_in_one_version_and_served_in_all() {
    let (bed, rest, server) = start().await;
    install(&rest, &server).await;
    let created = rest.post(V2, &object("a", json!({"width": 1}))).await.expect(201);
    assert_eq!((&created["apiVersion"], &created["spec"]), (&json!("example.com/v2beta1"), &json!({"width": 1})));
    assert!(created["metadata"]["finalizers"].is_null() && created["metadata"]["resourceVersion"].is_string());
    for index in 2..=20 {
        rest.post(V1, &object(&format!("b{index}"), json!({"size": index}))).await.expect(201);
    }
    let calls = || server.requests("convert").len();
    let before = calls();
    assert_eq!(rest.get(&format!("{V1}/a")).await.expect(200)["spec"], json!({"size": 1}));
    assert_eq!(calls(), before, "the storage version needs no conversion");

    let list = rest.get(V2).await.expect(200);
    assert_eq!(list["items"].as_array().unwrap().iter().filter(|item| item["spec"]["width"].is_number()).count(), 20);
    let selected = rest.get(&format!("{V2}?fieldSelector=spec.width%3D7")).await.expect(200)["items"].take();
    assert_eq!((&selected[0]["metadata"]["name"], &selected[1]), (&json!("b7"), &Value::Null));
    assert_eq!(get(&bed.admin(), "example.com/v2beta1", "Box", "default", "a").await.unwrap()["spec"]["width"], 1);
    assert_eq!(calls(), before + 1, "a list is one call, and its results are cached");

    let from = format!("{V2}?watch=true&resourceVersion={}", list["metadata"]["resourceVersion"].as_str().unwrap());
    let mut watches = [rest.watch(&from).await, rest.watch(&from).await, rest.watch(&from).await];
    rest.patch(&format!("{V1}/a"), MERGE, &json!({"spec": {"size": 5}})).await.expect(200);
    for watch in &mut watches {
        assert_eq!(watch.next().await.unwrap()["object"]["spec"], json!({"width": 5}));
    }
    assert_eq!(calls(), before + 2, "watchers share a conversion");

    let mut admission = webhook(&server, "allow", &["UPDATE"], &["boxes"]);
    admission["rules"][0]["apiVersions"] = json!(["v1"]);
    configure(&rest, VALIDATING, [admission]).await;
    let patched = rest.patch(&format!("{V2}/a"), MERGE, &json!({"spec": {"width": 6}})).await.expect(200);
    assert_eq!((&patched["spec"], &patched["metadata"]["generation"]), (&json!({"width": 6}), &json!(3)));
    let request = server.last("allow");
    assert_eq!((&request["object"]["spec"]["size"], &request["oldObject"]["spec"]["size"]), (&json!(6), &json!(5)));

    // A write that changes nothing migrates an object to a new storage version.
    let crd = format!("{CRDS}/boxes.example.com");
    rest.patch(&crd, MERGE, &json!({"spec": {"versions": versions("v2beta1")}})).await.expect(200);
    rest.patch(&format!("{V1}/a"), MERGE, &json!({})).await.expect(200);
    server.state.broken.store(true, Ordering::SeqCst);
    assert_eq!(rest.get(&format!("{V2}/a")).await.expect(200)["spec"], json!({"width": 6}));
    fails(&rest.get(&format!("{V2}/b2")).await, 500, "conversion webhook for boxes.example.com failed");
}

#[tokio::test]
async fn deletion_works_without_the_webhook() {
    let (_bed, rest, server) = start().await;
    install(&rest, &server).await;
    server.state.broken.store(true, Ordering::SeqCst);
    fails(&rest.post(V2, &object("lost", json!({"width": 1}))).await, 500, "503");
    rest.get(&format!("{V1}/lost")).await.expect(404);

    let owner = rest.post(CONFIG_MAPS, &labelled("owner", json!({}))).await.expect(201);
    let mut dependent = object("dependent", json!({"size": 1}));
    dependent["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner["metadata"]["uid"]}]);
    rest.post(V1, &dependent).await.expect(201);
    rest.post(V1, &object("direct", json!({"size": 1}))).await.expect(201);
    rest.post("/api/v1/namespaces", &json!({"metadata": {"name": "doomed"}})).await.expect(201);
    rest.post(&V1.replace("default", "doomed"), &object("inside", json!({"size": 1}))).await.expect(201);

    rest.delete(&format!("{V2}/direct")).await.expect(200);
    rest.delete(&format!("{CONFIG_MAPS}/owner")).await.expect(200);
    rest.delete("/api/v1/namespaces/doomed").await.expect(200);
    eventually("the Namespace is gone", || async { rest.get("/api/v1/namespaces/doomed").await.code == 404 }).await;
    let all = "/apis/example.com/v1/boxes";
    eventually("all objects are gone", || async { rest.get(all).await.json()["items"] == json!([]) }).await;
}
