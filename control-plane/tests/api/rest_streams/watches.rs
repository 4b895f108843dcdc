//! Watches over WebSocket, and a token in a subprotocol.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::api::recovery_client::RecoveryClient;
use trellis_proto::api::{RevokeUserRequest, SignUserRequest};
use trellis_proto::pki::UserSubject;

use super::*;
use crate::bed::{config, eventually};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=true&labelSelector=test";

async fn create(admin: &Rest, name: &str) {
    let mut object = config(name);
    object["metadata"]["labels"] = json!({"test": ""});
    admin.post(CONFIG_MAPS, &object).await.expect(201);
}

async fn event(socket: &mut WebSocket) -> Value {
    let (opcode, payload) = socket.frame().await;
    assert_eq!(opcode, TEXT);
    serde_json::from_slice(&payload).unwrap()
}

/// Lets jane and a ServiceAccount edit the Namespace. Returns the subprotocol with the ServiceAccount's token.
async fn editor(bed: &Bed, admin: &Rest) -> String {
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "a"}});
    admin.post(accounts, &account).await.expect(201);
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "a"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "a"}, {"kind": "User", "name": "jane"}]});
    admin.post(BINDINGS, &binding).await.expect(201);
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let reply = admin.post(&format!("{accounts}/a/token"), &request).await.expect(201);
    let token = reply["status"]["token"].as_str().unwrap();
    let client = Rest::anonymous(bed).token(token);
    eventually("the role applies", || async { client.get(CONFIG_MAPS).await.code == 200 }).await;
    format!("base64url.bearer.authorization.k8s.io.{}", URL_SAFE_NO_PAD.encode(token))
}

#[tokio::test]
async fn each_event_is_a_message() {
    let bed = Bed::start().await;
    let admin = Rest::admin(&bed);
    create(&admin, "a").await;
    create(&admin, "b").await;
    let mut socket = WebSocket::open(&admin, "", WATCH).await;
    create(&admin, "c").await;
    for name in ["a", "b", "c"] {
        assert_eq!(event(&mut socket).await["object"]["metadata"]["name"], name);
    }
    socket.send_frame(CLOSE, NORMAL).await;
    assert_eq!(socket.receive().await, None);

    let protobuf = admin.header("accept", "application/vnd.kubernetes.protobuf");
    let mut socket = WebSocket::open(&protobuf, "", &format!("{WATCH}&timeoutSeconds=1")).await;
    let (opcode, payload) = socket.frame().await;
    assert_eq!((opcode, &payload[..7]), (BINARY, &b"\x0a\x05ADDED"[..]));
    while socket.receive().await.is_some() {}

    let mut socket = WebSocket::open(&admin, "", &format!("{WATCH}&resourceVersion=99999999")).await;
    assert_eq!(event(&mut socket).await["object"]["code"], 410);
    assert_eq!(socket.receive().await, None);
    offering(&admin, "").get(&format!("{WATCH}&fieldSelector=nonsense")).await.expect(400);
}

#[tokio::test]
async fn a_watch_needs_permission_and_ends_when_its_certificate_is_revoked() {
    let bed = Bed::start().await;
    let admin = Rest::admin(&bed);
    let key = UserSubject { name: "jane".into(), groups: Vec::new() }.request().unwrap();
    let request = SignUserRequest { name: "jane".into(), groups: Vec::new(), csr: key.pem, lifetime_seconds: 3600 };
    let certificate = AccessClient::new(bed.admin().chan()).sign_user(request).await.unwrap().into_inner().certificate;
    let jane = Rest::new(&bed.member.api_address, bed.ca.certificate_pem(), Some((&certificate, &key.key_pem)));
    offering(&jane, "").get(WATCH).await.expect(403);

    editor(&bed, &admin).await;
    create(&admin, "a").await;
    let mut socket = WebSocket::open(&jane, "", WATCH).await;
    assert_eq!(event(&mut socket).await["type"], "ADDED");
    RecoveryClient::new(bed.admin().chan())
        .revoke_user(RevokeUserRequest { name: "jane".into(), force: false })
        .await
        .unwrap();
    let mut rest = Vec::new();
    drop(tokio::time::timeout(DEADLINE, socket.0.read_to_end(&mut rest)).await.expect("the connection is closed"));
    offering(&jane, "").get(WATCH).await.expect(401);
}

#[tokio::test]
async fn a_token_in_a_subprotocol_authenticates_and_goes_no_further() {
    let (bed, admin, _breaks) = start().await;
    let (browser, token) = (Rest::anonymous(&bed), editor(&bed, &admin).await);
    for (protocol, path) in [
        ("chat", WATCH.to_owned()),
        ("binary.k8s.io", format!("{POD}/log?follow=true")),
        (V4, format!("{POD}/exec?command=a&stdout=1")),
        (V4, format!("{POD}/attach?stdout=1")),
        (V4, format!("{POD}/portforward?ports=1")),
    ] {
        let response = offering(&browser, &format!("{token}, {protocol}")).start("GET", &path, "", Bytes::new()).await;
        assert_eq!(response.status(), 101, "{path}");
        assert_eq!(response.headers()["sec-websocket-protocol"], protocol);
    }

    let port = echo_server("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n").await;
    let reply = offering(&browser, &format!("chat,{token}")).get(&format!("{POD}:{port}/proxy/")).await;
    let at_pod = String::from_utf8_lossy(&reply.body).to_lowercase();
    assert!(at_pod.contains("sec-websocket-protocol: chat\r\n") && !at_pod.contains("bearer"), "{at_pod}");

    let secret = &token[token.len() - 20..];
    for protocols in [token.clone(), format!("{token},{token},a"), format!("{token}!,a"), format!("{token}AAAA,a")] {
        let status = offering(&browser, &protocols).get(WATCH).await.expect(401);
        assert!(!status.to_string().contains(secret), "{status}");
    }
    browser.header("sec-websocket-protocol", &format!("{token},a")).get(CONFIG_MAPS).await.expect(401);
}
