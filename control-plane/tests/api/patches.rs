//! Patches, server-side apply, field validation and OpenAPI over REST, and what gRPC clients see of them.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use trellis_proto::api;

use crate::bed::{Bed, config, eventually, get, key, value};
use crate::rest_client::{Reply, Rest};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

fn web(container: Value) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": 0,
        "selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]}}}})
}

async fn apply(rest: &Rest, path: &str, manager: &str, config: &Value) -> Reply {
    rest.patch(&format!("{path}?fieldManager={manager}"), APPLY, config).await
}

/// The fields of a manager; null if it has none.
fn owned<'a>(object: &'a Value, manager: &str) -> &'a Value {
    let mut entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries.find(|entry| entry["manager"] == manager).map_or(&Value::Null, |entry| &entry["fieldsV1"])
}

#[tokio::test]
async fn the_directives_of_a_strategic_patch_cause_no_warning() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    apply(&rest, WEB, "first", &web(json!({"name": "c", "image": "i:1"}))).await.expect(201);
    let container = json!({"name": "c", "$setElementOrder/env": [{"name": "A"}], "env": [{"name": "A", "value": "1"}]});
    let spec = json!({"$setElementOrder/containers": [{"name": "c"}], "containers": [container]});
    let reply = rest.patch(WEB, STRATEGIC, &json!({"spec": {"template": {"spec": spec}}})).await;
    assert_eq!(reply.expect(200)["spec"]["template"]["spec"]["containers"][0]["env"][0]["value"], "1");
    assert_eq!(reply.headers.get("warning"), None);
}

#[tokio::test]
async fn a_json_patch_is_warned_about_what_it_adds() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    let container = json!({"name": "c", "image": "i:1", "securityContext": {"seLinuxOptions": {"type": "t"}}});
    assert!(apply(&rest, WEB, "first", &web(container)).await.headers.contains_key("warning"));
    let volumes = json!([{"name": "v", "emptyDir": {"mode": 448}}]);
    let patch = json!([{"op": "add", "path": "/spec/template/spec/volumes", "value": volumes}]);
    let reply = rest.patch(&format!("{WEB}?fieldValidation=Strict"), JSON, &patch).await;
    assert_eq!(reply.expect(200)["spec"]["template"]["spec"]["volumes"][0]["emptyDir"], json!({}));
    let warnings = Vec::from_iter(reply.headers.get_all("warning").iter().map(|value| value.to_str().unwrap()));
    assert!(matches!(warnings[..], [only] if only.contains("emptyDir.mode")), "{warnings:?}");
}

#[tokio::test]
async fn no_write_stores_a_dropped_field() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    let probe = json!({"grpc": {"port": 1, "mode": "TLS"}});
    let manifest = web(json!({"name": "c", "image": "i:1", "readinessProbe": probe}));
    let replies = [
        (rest.post("/apis/apps/v1/namespaces/default/deployments", &manifest).await, 201),
        (rest.put(WEB, &manifest).await, 200),
        (rest.patch(WEB, MERGE, &manifest).await, 200),
        (rest.patch(WEB, STRATEGIC, &manifest).await, 200),
        (apply(&rest, WEB, "first", &manifest).await, 200),
    ];
    for (reply, code) in replies {
        let container = reply.expect(code)["spec"]["template"]["spec"]["containers"][0].take();
        let grpc = &container["readinessProbe"]["grpc"];
        assert_eq!((&grpc["port"], grpc.get("mode")), (&json!(1), None));
        let mut warnings = reply.headers.get_all("warning").iter().map(|value| value.to_str().unwrap());
        assert!(warnings.any(|warning| warning.contains("grpc.mode")), "{reply:?}");
    }

    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    rest.post(claims, &json!({"metadata": {"name": "c"}, "spec": spec})).await.expect(201);
    let claim = rest.patch(&format!("{claims}/c/status"), MERGE, &json!({"status": {"healthStatus": {}}})).await;
    assert_eq!(claim.expect(200)["status"].get("healthStatus"), None);
}

#[tokio::test]
async fn every_write_records_its_manager_and_grpc_does_not_show_it() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed).header("user-agent", "tool/1.0 (linux)");
    let path = format!("{MAPS}/m");
    let created = rest.post(MAPS, &config("m")).await.expect(201);
    assert_eq!(owned(&created, "tool")["f:data"], json!({".": {}, "f:k": {}}));
    for (manager, content_type, patch) in [
        ("json", JSON, json!([{"op": "add", "path": "/data/json", "value": "1"}])),
        ("merge", MERGE, json!({"data": {"merge": "1"}})),
        ("strategic", STRATEGIC, json!({"data": {"strategic": "1"}})),
    ] {
        let patched = rest.patch(&format!("{path}?fieldManager={manager}"), content_type, &patch).await.expect(200);
        assert_eq!(*owned(&patched, manager), json!({"f:data": {format!("f:{manager}"): {}}}));
    }
    rest.patch(&path, JSON, &json!([{"op": "test", "path": "/data/k", "value": "other"}])).await.expect(422);
    let stale = json!([{"op": "replace", "path": "/metadata/resourceVersion", "value": "1"}]);
    rest.patch(&path, JSON, &stale).await.expect(409);

    let admin = bed.admin();
    let mut seen = get(&admin, "", "ConfigMap", "default", "m").await.unwrap();
    assert_eq!(seen["metadata"].get("managedFields"), None);
    seen["data"]["merge"] = "2".into();
    let (key, json) = (key("", "ConfigMap", "default", "m"), seen.to_string().into());
    admin.resources().update(api::UpdateRequest { key, json, ..Default::default() }).await.unwrap();
    let stored = rest.get(&path).await.expect(200);
    assert_eq!(
        (owned(&stored, "trellis"), owned(&stored, "merge")),
        (&json!({"f:data": {"f:merge": {}}}), &Value::Null)
    );
    assert_eq!(owned(&stored, "tool"), owned(&created, "tool"));

    let reset = rest.patch(&path, MERGE, &json!({"metadata": {"managedFields": [{}]}})).await.expect(200);
    assert_eq!(reset["metadata"].get("managedFields"), None);
}

#[tokio::test]
async fn field_validation_has_three_levels() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    let body = r#"{"metadata": {"name": "m"}, "data": {"a": "1", "a": "2"}, "dat": {}}"#;
    let post =
        async |level: &str| rest.send("POST", &format!("{MAPS}?dryRun=All&fieldValidation={level}"), "", body).await;
    let message = post("Strict").await.expect(400)["message"].to_string();
    assert!(message.ends_with(r#"duplicate field \"data.a\", unknown field \"dat\"""#), "{message}");
    for (level, warnings) in [("", 2), ("Warn", 2), ("Ignore", 0)] {
        let reply = post(level).await;
        let dry_run = reply.expect(201);
        assert_eq!((&dry_run["data"]["a"], dry_run["metadata"].get("resourceVersion")), (&json!("2"), None));
        assert_eq!(reply.headers.get_all("warning").iter().count(), warnings, "{level}");
    }
    post("Lax").await.expect(422);
}

#[tokio::test]
async fn an_apply_that_changes_nothing_writes_nothing() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    // The stored object never has stringData, so the merged one always differs from it.
    let yaml = "apiVersion: v1\nkind: Secret\nmetadata:\n  name: s\nstringData:\n  a: &x b\n  c: *x\n";
    let path = "/api/v1/namespaces/default/secrets/s?fieldManager=a";
    let created = rest.send("PATCH", path, APPLY, yaml).await.expect(201);
    assert_eq!(created["data"], json!({"a": "Yg==", "c": "Yg=="}));
    let mut entries = created["metadata"]["managedFields"].clone();
    entries[0]["time"] = "2020-01-01T00:00:00Z".into();
    // An ordinary write may not change only the time either.
    rest.patch(path, MERGE, &json!({"metadata": {"managedFields": entries}})).await.expect(200);
    assert_eq!(rest.send("PATCH", path, APPLY, yaml).await.expect(200), created);

    let levels = (1..30).map(|i| format!("a{i}: &a{i} [*a{0}, *a{0}, *a{0}]\n", i - 1));
    let aliases: String = std::iter::once("a0: &a0 x\n".to_owned()).chain(levels).collect();
    for hostile in [aliases, "- ".repeat(10_000), "[".repeat(10_000)] {
        rest.send("PATCH", path, APPLY, hostile).await.expect(400);
    }
}

#[tokio::test]
async fn scaling_and_controllers_take_fields_from_an_applier() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    let mut config = web(json!({"name": "c", "image": "i:1"}));
    config["metadata"]["annotations"] = json!({"a": "1"});
    apply(&rest, WEB, "helm", &config).await.expect(201);
    let revision = "f:deployment.kubernetes.io/revision";
    eventually("the controller owns its annotation", || async {
        owned(&rest.get(WEB).await.json(), "kube-controller-manager")["f:metadata"]["f:annotations"][revision]
            .is_object()
    })
    .await;

    let scale = format!("{WEB}/scale?fieldManager=scaler");
    let scaled = rest.patch(&scale, MERGE, &json!({"spec": {"replicas": 1}})).await.expect(200);
    assert_eq!((&scaled["kind"], &scaled["status"]["selector"]), (&json!("Scale"), &json!("a=b")));
    let conflict = apply(&rest, WEB, "helm", &config).await.expect(409);
    let message = "conflict with \"scaler\" with subresource \"scale\" using apps/v1";
    let cause = json!({"reason": "FieldManagerConflict", "message": message, "field": ".spec.replicas"});
    assert_eq!(conflict["details"]["causes"], json!([cause]));

    config["spec"].as_object_mut().unwrap().shift_remove("replicas");
    config["metadata"] = json!({"name": "web"});
    let released = apply(&rest, WEB, "helm", &config).await.expect(200);
    assert_eq!(released["spec"]["replicas"], 1);
    assert_eq!(released["metadata"]["annotations"], json!({"deployment.kubernetes.io/revision": "1"}));

    config["spec"]["replicas"] = 0.into();
    assert_eq!(apply(&rest, WEB, "helm&force=true", &config).await.expect(200)["spec"]["replicas"], 0);
    assert_eq!(rest.get(&scale).await.expect(200)["spec"]["replicas"], 0);
}

#[tokio::test]
async fn trellis_apply_and_server_side_apply_take_turns() {
    let bed = Bed::start().await;
    let (rest, admin) = (Rest::admin(&bed), bed.admin());
    let turn = |n: u8| web(json!({"name": "c", "image": format!("i:{n}"), "env": [{"name": format!("TURN{n}")}]}));
    let native = async |config: Value| {
        let request = api::ApplyRequest {
            key: key("apps", "Deployment", "default", "web"),
            json: config.to_string().into(),
            ..Default::default()
        };
        let reply = admin.resources().apply(request).await.unwrap().into_inner();
        assert_eq!(reply.warnings, [""; 0]);
        value(reply.object)["spec"]["template"]["spec"]["containers"][0].take()
    };
    apply(&rest, WEB, "kubectl", &turn(1)).await.expect(201);
    assert_eq!(native(turn(2)).await["env"], json!([{"name": "TURN2"}]));
    apply(&rest, WEB, "helm", &turn(3)).await.expect(409);
    let mut third = turn(2);
    third["spec"]["template"]["spec"]["containers"][0] = json!({"name": "c", "image": "i:3",
        "env": [{"name": "TURN2"}, {"name": "TURN3"}]});
    apply(&rest, WEB, "kubectl", &third).await.expect(200);
    assert_eq!(native(turn(4)).await["env"], json!([{"name": "TURN4"}]));
}

#[tokio::test]
async fn openapi_describes_built_in_kinds_to_both_transports() {
    let bed = Bed::start().await;
    let rest = Rest::admin(&bed);
    let index = rest.get("/openapi/v3").await.expect(200);
    let reply = rest.get(index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap()).await;
    assert!(reply.headers["cache-control"].to_str().unwrap().contains("immutable"));
    let document = reply.expect(200);
    let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
    assert!(patch["parameters"].as_array().unwrap().iter().any(|p| p["name"] == "fieldValidation"));
    rest.get("/openapi/v3/apis/apps/v2").await.expect(404);

    let request = api::GetSchemaRequest { group: "apps".into(), version: "v1".into(), kind: "Deployment".into() };
    let reply = bed.admin().discovery().get_schema(request).await.unwrap().into_inner();
    let schemas: Value = serde_json::from_slice(&reply.schemas).unwrap();
    assert_eq!(schemas[&reply.name], document["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"]);
}

#[tokio::test]
async fn a_connection_survives_an_answer_that_precedes_the_body() {
    let bed = Bed::start().await;
    let mut connection = Rest::admin(&bed).connect().await;
    let mut received = Vec::new();
    let head = format!("POST {MAPS}?fieldValidation=Lax HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\n");
    for (sent, expected) in [(&*head, "not \\\"Lax"), ("{}GET /livez HTTP/1.1\r\nhost: h\r\n\r\n", "200 OK")] {
        connection.write_all(sent.as_bytes()).await.unwrap();
        connection.flush().await.unwrap();
        while !String::from_utf8_lossy(&received).contains(expected) {
            let read = tokio::time::timeout(Duration::from_secs(60), connection.read_buf(&mut received)).await;
            assert_ne!(read.unwrap().unwrap(), 0, "closed after {}", String::from_utf8_lossy(&received));
        }
    }
}
