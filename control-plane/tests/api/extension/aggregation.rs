//! APIServices and their extension API servers.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::controllers::{SETS, replica_set};
use super::*;

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const AUTHENTICATION: &str = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
const FLUNDERS: &str = "/apis/wardle.example.com/v1/namespaces/default/flunders";
const DISCOVERY_V2: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

async fn front_proxy_ca(rest: &Rest) -> String {
    eventually("the front-proxy CA is published", || async { rest.get(AUTHENTICATION).await.code == 200 }).await;
    rest.get(AUTHENTICATION).await.json()["data"]["requestheader-client-ca-file"].as_str().unwrap().to_owned()
}

async fn register(rest: &Rest, server: &Server, group: &str, version: &str) {
    let service = json!({"namespace": "default", "name": "hook", "port": server.port});
    let spec = json!({"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 10,
        "service": service, "caBundle": server.ca_bundle});
    rest.post(API_SERVICES, &json!({"metadata": {"name": format!("{version}.{group}")}, "spec": spec}))
        .await
        .expect(201);
}

async fn await_reason(rest: &Rest, name: &str, reason: &str) {
    let path = format!("{API_SERVICES}/{name}");
    eventually(reason, || async { rest.get(&path).await.json()["status"]["conditions"][0]["reason"] == reason }).await;
}

async fn discovered(rest: &Rest) -> Value {
    let groups = rest.header("accept", DISCOVERY_V2).get("/apis").await.expect(200)["items"].take();
    let wardle = groups.as_array().unwrap().iter().find(|group| group["metadata"]["name"] == "wardle.example.com");
    wardle.map_or(Value::Null, |group| group["versions"][0].clone())
}

#[tokio::test]
async fn an_extension_server_can_serve_a_webhook() {
    let (_bed, rest, _) = start().await;
    let server = Server::start(Some(&front_proxy_ca(&rest).await)).await;
    let mut hook = webhook(&server, "deny", &["CREATE"], &["configmaps"]);
    let path = "/apis/wardle.example.com/v1/reviews/deny";
    hook["clientConfig"] = json!({"service": {"namespace": "default", "name": "kubernetes", "path": path}});
    configure(&rest, VALIDATING, [hook]).await;
    let create = async || rest.post(CONFIG_MAPS, &labelled("a", json!({}))).await;
    fails(&create().await, 500, "no APIService serves this path");
    register(&rest, &server, "wardle.example.com", "v1").await;
    fails(&create().await, 500, "v1.wardle.example.com is unavailable");
    expose(&rest, "hook").await;
    await_reason(&rest, "v1.wardle.example.com", "Passed").await;
    fails(&create().await, 403, "not today");
}

/// An unavailable extension server is the simplest source of a 503, which a member with a full disk also answers.
#[tokio::test]
async fn a_write_that_gets_503_ends_its_connection_and_a_read_does_not() {
    let (_bed, rest, _) = start().await;
    let server = Server::start(Some(&front_proxy_ca(&rest).await)).await;
    register(&rest, &server, "wardle.example.com", "v1").await;
    await_reason(&rest, "v1.wardle.example.com", "ServiceNotFound").await;

    // Like Go's clients. An administrator who offers only HTTP/2 is taken for a gRPC client, which changes members itself.
    let tls = TokioIo::new(rest.alpn(&["h2", "http/1.1"]).connect().await);
    let (mut connection, driver) = hyper::client::conn::http2::handshake(TokioExecutor::new(), tls).await.unwrap();
    tokio::spawn(driver);
    for method in ["GET", "GET", "GET", "POST"] {
        let request = http::Request::builder().method(method).uri(format!("https://member{FLUNDERS}"));
        let response = connection.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 503, "{method}");
    }
    eventually("the connection is closed", || async { connection.is_closed() }).await;
}

#[tokio::test]
async fn requests_are_forwarded_with_the_authenticated_user() {
    let (_bed, rest, _) = start().await;
    let server = Server::start(Some(&front_proxy_ca(&rest).await)).await;
    register(&rest, &server, "wardle.example.com", "v1").await;
    await_reason(&rest, "v1.wardle.example.com", "ServiceNotFound").await;
    fails(&rest.get(FLUNDERS).await, 503, "service \"hook\" not found");
    assert_eq!(discovered(&rest).await["freshness"], "Stale");
    expose(&rest, "hook").await;
    await_reason(&rest, "v1.wardle.example.com", "Passed").await;

    let jane = rest.header("impersonate-user", "jane");
    jane.get(FLUNDERS).await.expect(403);
    let jane = jane.header("impersonate-group", "system:masters").header("impersonate-extra-a%2fb", "c");
    let stale =
        jane.header("x-remote-user", "root").header("x-remote-extra-x", "y").header("connection", "x-remote-group");
    let echoed = stale.post(FLUNDERS, &json!({"a": 1})).await.expect(200);
    assert_eq!(echoed["body"], "{\"a\":1}");
    let headers = echoed["headers"].as_object().unwrap();
    assert_eq!(headers["x-remote-user"], json!(["jane"]));
    assert_eq!(headers["x-remote-group"], json!(["system:masters", "system:authenticated"]));
    assert_eq!(headers["x-remote-extra-a%2fb"], json!(["c"]));
    assert!(!headers.keys().any(|name| name.starts_with("impersonate-") || name == "x-remote-extra-x"), "{headers:?}");
    fails(&rest.get(&format!("{FLUNDERS}/redirect")).await, 502, "redirect");

    assert_eq!(rest.watch(&format!("{FLUNDERS}?watch=true")).await.next().await.unwrap()["type"], "ADDED");
    let tap = "/apis/wardle.example.com/v1/watch/namespaces/default/flunders/f/tap";
    fails(&rest.header("impersonate-user", "jane").post(tap, &json!({})).await, 403, "watch");
    assert_eq!(rest.post(tap, &json!({"b": 2})).await.expect(200)["body"], "{\"b\":2}");
    rest.post("/api/v1/watch/namespaces/default/configmaps", &json!({})).await.expect(405);
    rest.get("/api/v1/watch/namespaces/default/pods/p/log").await.expect(405);
    let upgrading = rest.header("connection", "upgrade").header("upgrade", "echo");
    let switched = upgrading.start("GET", &format!("{FLUNDERS}/f/console"), "", Bytes::new()).await;
    let (mut stream, mut echo) = (TokioIo::new(hyper::upgrade::on(switched).await.unwrap()), [0; 4]);
    stream.write_all(b"ping").await.unwrap();
    stream.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"ping");

    let version = discovered(&rest).await;
    let flunders = &version["resources"][0];
    assert_eq!((&version["freshness"], &flunders["shortNames"]), (&json!("Current"), &json!(["fl"])));
    assert_eq!(
        (&flunders["responseKind"]["kind"], &flunders["subresources"][0]["subresource"]),
        (&json!("Flunder"), &json!("status"))
    );
    assert!(rest.get("/apis").await.json()["groups"].to_string().contains("wardle.example.com/v1"));
    assert_eq!(rest.get("/apis/wardle.example.com").await.expect(200)["preferredVersion"]["version"], "v1");
    assert_eq!(rest.get("/apis/wardle.example.com/v1").await.expect(200)["resources"][1]["name"], "flunders");
    let url = rest.get("/openapi/v3").await.json()["paths"]["apis/wardle.example.com/v1"]["serverRelativeURL"].take();
    assert_eq!(rest.get(url.as_str().unwrap()).await.expect(200)["info"]["title"], "wardle");

    let doomed = "/api/v1/namespaces/doomed";
    rest.post("/api/v1/namespaces", &json!({"metadata": {"name": "doomed"}})).await.expect(201);
    server.state.broken.store(true, Ordering::SeqCst);
    // Any change of the APIService starts a new probe.
    let path = format!("{API_SERVICES}/v1.wardle.example.com");
    rest.patch(&path, MERGE, &json!({"spec": {"versionPriority": 11}})).await.expect(200);
    await_reason(&rest, "v1.wardle.example.com", "FailedDiscoveryCheck").await;
    let metrics = String::from_utf8(rest.get("/metrics").await.body.to_vec()).unwrap();
    for expected in [
        r#"aggregator_unavailable_apiservice{name="v1.wardle.example.com"} 1"#,
        r#"aggregator_unavailable_apiservice_total{name="v1.wardle.example.com",reason="FailedDiscoveryCheck"} 1"#,
    ] {
        assert!(metrics.lines().any(|line| line == expected), "{metrics}");
    }
    assert_eq!(discovered(&rest).await["freshness"], "Stale");

    // A Namespace stays until the server has deleted its objects.
    rest.delete(doomed).await.expect(200);
    let is_held = || async {
        rest.get(doomed).await.expect(200)["spec"]["finalizers"] == json!(["trellis.dev/aggregated-content"])
    };
    eventually("only the extension server holds the Namespace", is_held).await;
    server.state.broken.store(false, Ordering::SeqCst);
    eventually("the Namespace is gone", || async { rest.get(doomed).await.code == 404 }).await;
    assert_eq!(server.requests("apis/wardle.example.com/v1/namespaces/doomed/flunders")[..2], ["DELETE", "GET"]);

    rest.delete(&path).await.expect(200);
    rest.get(FLUNDERS).await.expect(404);
    assert_eq!(discovered(&rest).await, Value::Null);
}

#[tokio::test]
async fn only_the_metrics_api_yields_and_the_ca_is_separate_and_lasts() {
    let (mut bed, rest, _) = start().await;
    let ca = front_proxy_ca(&rest).await;
    assert_ne!(ca, bed.ca.certificate_pem());
    let role =
        "/apis/rbac.authorization.k8s.io/v1/namespaces/kube-system/roles/extension-apiserver-authentication-reader";
    eventually("the Role exists", || async { rest.get(role).await.code == 200 }).await;
    await_reason(&rest, "v1.", "Local").await;
    await_reason(&rest, "v1.apps", "Local").await;

    let server = Server::start(Some(&ca)).await;
    expose(&rest, "hook").await;
    let service = json!({"namespace": "default", "name": "hook", "port": server.port});
    rest.patch(&format!("{API_SERVICES}/v1.apps"), MERGE, &json!({"spec": {"service": service}})).await.expect(200);
    assert_eq!(rest.get("/apis/apps/v1/deployments").await.expect(200)["kind"], "DeploymentList");
    register(&rest, &server, "metrics.k8s.io", "v1beta1").await;
    await_reason(&rest, "v1beta1.metrics.k8s.io", "Passed").await;

    bed.stop().await;
    bed.run().await;
    assert!(rest.get("/apis/metrics.k8s.io/v1beta1/nodes").await.expect(200)["headers"]["x-remote-user"].is_array());
    assert_eq!(rest.get("/apis/metrics.k8s.io/v1/nodes").await.expect(200)["apiVersion"], "metrics.k8s.io/v1");
    rest.delete(AUTHENTICATION).await.expect(200);
    assert_eq!(front_proxy_ca(&rest).await, ca);
    rest.delete(&format!("{API_SERVICES}/v1beta1.metrics.k8s.io")).await.expect(200);
    assert_eq!(rest.get("/apis/metrics.k8s.io/v1beta1/nodes").await.expect(200)["kind"], "NodeMetricsList");
}

#[tokio::test]
async fn a_custom_resource_definition_has_a_local_api_service() {
    let (_bed, rest, _) = start().await;
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let crd: Value = trellis_model::yaml::Reader::default()
        .document(include_str!("../../../../examples/custom-resource/definition.yaml"))
        .unwrap()
        .value;
    rest.post(crds, &crd).await.expect(201);
    await_reason(&rest, "v1.example.com", "Local").await;
    rest.delete(&format!("{crds}/websites.example.com")).await.expect(200);
    let path = format!("{API_SERVICES}/v1.example.com");
    eventually("the APIService is deleted", || async { rest.get(&path).await.code == 404 }).await;
}

#[tokio::test]
async fn a_namespace_is_emptied_past_a_refusing_server_and_not_held_by_unserved_lists() {
    let (_bed, rest, server) = start().await;
    expose(&rest, "hook").await;
    // Each version answers with the status in its name.
    for version in ["v403", "v404", "v405"] {
        register(&rest, &server, "status.example.com", version).await;
        await_reason(&rest, &format!("{version}.status.example.com"), "Passed").await;
    }
    let doomed = "/api/v1/namespaces/doomed";
    rest.post("/api/v1/namespaces", &json!({"metadata": {"name": "doomed"}})).await.expect(201);
    rest.delete(doomed).await.expect(200);
    let last = "apis/status.example.com/v405/namespaces/doomed/flunders";
    eventually("the last server is asked", || async { !server.requests(last).is_empty() }).await;
    rest.get(doomed).await.expect(200);
    rest.delete(&format!("{API_SERVICES}/v403.status.example.com")).await.expect(200);
    eventually("the Namespace is gone", || async { rest.get(doomed).await.code == 404 }).await;
}

#[tokio::test]
async fn long_test_an_autoscaler_follows_an_external_metric() {
    let (_bed, rest, _) = start().await;
    let server = Server::start(Some(&front_proxy_ca(&rest).await)).await;
    expose(&rest, "hook").await;
    register(&rest, &server, "external.metrics.k8s.io", "v1beta1").await;
    await_reason(&rest, "v1beta1.external.metrics.k8s.io", "Passed").await;
    rest.post(SETS, &replica_set("worker", "any", 0)).await.expect(201);
    let source = json!({"metric": {"name": "jobs|waiting", "selector": {"matchLabels": {"queue": "a"}}},
        "target": {"type": "AverageValue", "averageValue": "10"}});
    let spec = json!({"maxReplicas": 9, "metrics": [{"type": "External", "external": source}],
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "worker"}});
    let autoscalers = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
    rest.post(autoscalers, &json!({"metadata": {"name": "worker"}, "spec": spec})).await.expect(201);
    let autoscaler = format!("{autoscalers}/worker");
    let is_idle = || async { rest.get(&autoscaler).await.json()["status"].to_string().contains("ScalingDisabled") };
    eventually("a set without replicas is left alone", is_idle).await;
    // KEDA itself scales from zero to one, and the autoscaler takes over from there.
    let path = format!("{SETS}/worker");
    rest.patch(&format!("{path}/scale"), MERGE, &json!({"spec": {"replicas": 1}})).await.expect(200);
    eventually("the set is scaled", || async { rest.get(&path).await.json()["spec"]["replicas"] == 3 }).await;
}

/// A chart installs both objects without a `caBundle`. cert-manager adds it, and replaces it when the CA changes.
#[tokio::test]
async fn an_injected_ca_bundle_takes_effect_and_survives_the_next_apply() {
    let (_bed, rest, server) = start().await;
    let other_ca = Server::start(None).await.ca_bundle.clone();
    expose(&rest, "hook").await;
    let name = "v1.wardle.example.com";
    let service = json!({"namespace": "default", "name": "hook", "port": server.port});
    let api = json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": name},
        "spec": {"group": "wardle.example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
            "service": service}});
    let mut hook = webhook(&server, "deny", &["CREATE"], &["configmaps"]);
    hook["clientConfig"] = json!({"service": with(service, json!({"path": "/deny"}))});
    let hooks = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": name}, "webhooks": [hook]});
    let objects = [(API_SERVICES, api, "/spec/caBundle"), (VALIDATING, hooks, "/webhooks/0/clientConfig/caBundle")];
    let apply = async |collection: &str, manifest: &Value| {
        rest.patch(&format!("{collection}/{name}?fieldManager=helm"), "application/apply-patch+yaml", manifest).await
    };
    for (collection, manifest, _) in &objects {
        apply(collection, manifest).await.expect(201);
    }
    await_reason(&rest, name, "FailedDiscoveryCheck").await;

    for (bundle, reason, code, message) in [
        (&server.ca_bundle, "Passed", 403, "not today"),
        // Connections that the earlier bundle verified are not reused.
        (&other_ca, "FailedDiscoveryCheck", 500, "TLS handshake failed"),
    ] {
        for (collection, manifest, field) in &objects {
            let path = format!("{collection}/{name}?fieldManager=injector");
            let patch = json!([{"op": "add", "path": field, "value": bundle}]);
            rest.patch(&path, "application/json-patch+json", &patch).await.expect(200);
            assert_eq!(apply(collection, manifest).await.expect(200).pointer(field), Some(&json!(bundle)));
        }
        await_reason(&rest, name, reason).await;
        fails(&rest.post(CONFIG_MAPS, &labelled("a", json!({}))).await, code, message);
    }
}
