//! Every REST route in discovery and every gRPC method in the descriptors, with four credentials that must open nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::SendRequest;
use prost::Message;
use serde_json::{Value, json};
use tonic::Code;
use trellis_apiserver::auth::token::{API_AUDIENCE, Claims};
use trellis_model::Resource;
use trellis_proto::api;

use super::{CORE, bound_to_pod, start, token};
use crate::bed::{Bed, key, pod};
use crate::rest_client::Rest;

/// One connection, with a credential for each request.
struct Client {
    sender: SendRequest<Full<Bytes>>,
    /// None, an expired token, and a deleted Pod's token.
    invalid: [Option<String>; 3],
    unprivileged: Option<String>,
}

impl Client {
    async fn new(bed: &Bed, admin: &Rest) -> Self {
        let ops = &bed.running.as_ref().unwrap().ops;
        // The invalid tokens are an administrator's, so that only their validity stands in the way.
        let account = super::object("v1", "ServiceAccount", "root", json!({}));
        admin.post(&format!("{CORE}/serviceaccounts"), &account).await.expect(201);
        let subject = json!({"kind": "ServiceAccount", "name": "root", "namespace": "default"});
        let everything = json!({"roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}, "subjects": [subject]});
        let binding = super::rbac_object("ClusterRoleBinding", "root", everything);
        admin.post(&format!("{}/clusterrolebindings", super::RBAC), &binding).await.expect(201);
        let mut doomed = pod("doomed");
        doomed["spec"]["serviceAccountName"] = "root".into();
        admin.post(&format!("{CORE}/pods"), &doomed).await.expect(201);
        let (of_pod, valid) =
            (token(admin, "root", bound_to_pod("doomed")).await, token(admin, "root", json!({})).await);
        let claims = ops.auth().verify_token(&valid, &[API_AUDIENCE]).await.unwrap();
        let expired = ops.auth().sign_token(&Claims { exp: claims.iat - 1, ..claims }).await.unwrap();
        let unprivileged = Some(token(admin, "default", json!({})).await);

        let sender = Rest::anonymous(bed).http2().await;
        let mut client = Self { sender, invalid: [None, Some(expired), Some(of_pod.clone())], unprivileged };
        for token in [valid, of_pod] {
            assert_eq!(client.rest("GET", "/api/v1/secrets", &Some(token)).await, 200, "the control");
        }
        admin.delete(&format!("{CORE}/pods/doomed")).await.expect(200);
        client
    }

    async fn send(
        &mut self,
        method: &str,
        path: &str,
        token: &Option<String>,
        body: (&str, Vec<u8>),
    ) -> http::Response<hyper::body::Incoming> {
        let mut request = http::Request::builder().method(method).uri(format!("https://control-plane.trellis{path}"));
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.header("content-type", body.0).body(Full::new(body.1.into())).unwrap();
        self.sender.send_request(request).await.unwrap()
    }

    async fn rest(&mut self, method: &str, path: &str, token: &Option<String>) -> u16 {
        let response = self.send(method, path, token, ("application/json", Vec::new())).await;
        let code = response.status().as_u16();
        if code >= 400 {
            response.into_body().collect().await.unwrap();
        }
        code
    }

    /// The status of a call, or of the refusal in the reply of a stream of writes.
    async fn grpc(&mut self, path: &str, token: &Option<String>, message: &[u8]) -> Code {
        let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat();
        let (head, body) = self.send("POST", path, token, ("application/grpc", frame)).await.into_parts();
        if let Some(status) = head.headers.get("grpc-status") {
            return Code::from_bytes(status.as_bytes());
        }
        let body = body.collect().await.unwrap();
        let status = Code::from_bytes(body.trailers().unwrap()["grpc-status"].as_bytes());
        let mut frames = body.to_bytes();
        while path.ends_with("/Write") && !frames.is_empty() {
            let length = u32::from_be_bytes(frames.split_to(5)[1..].try_into().unwrap()) as usize;
            let reply = api::WriteReply::decode(frames.split_to(length)).unwrap();
            if let Some(api::write_reply::Result::Refused(refusal)) = reply.result {
                return refusal.code.into();
            }
        }
        status
    }
}

/// The paths of all group versions.
async fn group_versions(admin: &Rest) -> Vec<String> {
    let groups = admin.get("/apis").await.expect(200);
    let versions = groups["groups"].as_array().unwrap().iter().flat_map(|group| group["versions"].as_array().unwrap());
    versions.map(|v| format!("/apis/{}", v["groupVersion"].as_str().unwrap())).chain(["/api/v1".into()]).collect()
}

/// Every method on every path of a resource, including those that it does not support.
fn requests(prefix: &str, resource: &Value) -> Vec<(&'static str, String)> {
    let name = resource["name"].as_str().unwrap();
    let scope = if resource["namespaced"] == true { "/namespaces/default" } else { "" };
    let (plural, subresource) = name.split_at(name.find('/').unwrap_or(name.len()));
    let (all, one) = (format!("{prefix}{scope}/{plural}"), format!("{prefix}{scope}/{plural}/default{subresource}"));
    let mut requests: Vec<_> = ["GET", "POST", "PUT", "PATCH", "DELETE"].map(|method| (method, one.clone())).into();
    if subresource.is_empty() {
        requests.extend(["GET", "POST", "DELETE"].map(|method| (method, all.clone())));
        requests.extend([format!("{prefix}/{plural}"), format!("{all}?watch=true")].map(|path| ("GET", path)));
    }
    requests
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rest_route_is_open_to_invalid_or_unprivileged_credentials() {
    let (bed, admin) = start().await;
    let mut client = Client::new(&bed, &admin).await;
    let (invalid, unprivileged) = (client.invalid.clone(), client.unprivileged.clone());
    let mut discovery = group_versions(&admin).await;
    let (mut table, mut seen) = (Vec::new(), BTreeSet::new());
    for prefix in &discovery {
        for resource in admin.get(prefix).await.expect(200)["resources"].as_array().unwrap() {
            let name = resource["name"].as_str().unwrap();
            seen.insert(name.to_owned());
            // Everybody may ask about themselves.
            let is_open = |method: &str| method == "POST" && name.starts_with("selfsubject");
            table.extend(requests(prefix, resource).into_iter().map(|(method, path)| (method, path, is_open(method))));
        }
    }
    assert!(Resource::ALL.iter().all(|kind| seen.contains(kind.plural())), "{seen:?}");
    assert!(["pods/eviction", "serviceaccounts/token", "tokenreviews"].iter().all(|name| seen.contains(*name)));
    discovery.extend(["/api", "/apis", "/openapi/v2", "/openapi/v3"].map(String::from));
    discovery.extend(["/.well-known/openid-configuration", "/openid/v1/jwks"].map(String::from));
    table.extend(discovery.into_iter().map(|path| ("GET", path, true)));
    table.extend(
        ["/", "/metrics", "/api/v1/nodes/n1/proxy/metrics", "/unknown"].map(|path| ("GET", path.to_owned(), false)),
    );

    for (method, path, is_open) in table {
        for (i, token) in invalid.iter().enumerate() {
            assert_eq!(client.rest(method, &path, token).await, 401, "{method} {path} with credential {i}");
        }
        let code = client.rest(method, &path, &unprivileged).await;
        assert!(code != 401 && (code == 403) != is_open, "{method} {path}: {code}");
    }
    for path in ["/healthz", "/livez", "/readyz", "/version"] {
        assert_eq!(client.rest("GET", path, &None).await, 200, "{path}");
        assert_eq!(client.rest("GET", path, &unprivileged).await, 200, "{path}");
        for token in [&invalid[1], &invalid[2], &Some("nonsense".to_owned())] {
            assert_eq!(client.rest("GET", path, token).await, 401, "{path}");
        }
    }
}

/// The parts of `google.protobuf.FileDescriptorSet` that name methods.
#[derive(Message)]
struct Descriptors {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<Service>,
}

#[derive(Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<Method>,
}

#[derive(Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
}

/// Requests that are complete enough to reach authorization. The others are refused before their message is read.
fn messages(service: &str, method: &str) -> Vec<Vec<u8>> {
    let keys = Resource::ALL.iter().map(|kind| key(kind.group(), kind.name(), "default", "default"));
    let (namespace, pod) = (String::from("default"), String::from("default"));
    match (service, method) {
        ("Resources", "Write") => {
            let delete = |key| api::write_request::Write::Delete(api::DeleteRequest { key, ..Default::default() });
            keys.map(|key| api::WriteRequest { id: 1, write: Some(delete(key)) }.encode_to_vec()).collect()
        }
        ("Discovery", "GetSchema") => {
            vec![
                api::GetSchemaRequest { group: String::new(), version: "v1".into(), kind: "Pod".into() }
                    .encode_to_vec(),
            ]
        }
        // Each of their requests has the key as its first field.
        ("Resources" | "ManagedWrites" | "Watches" | "Discovery" | "Evictions", _) => {
            keys.map(|key| api::GetRequest { key, consistency: 0 }.encode_to_vec()).collect()
        }
        ("Pods", "Exec" | "Attach") => {
            let start = api::exec_input::Input::Start(api::ExecStart { namespace, pod, ..Default::default() });
            vec![api::ExecInput { input: Some(start) }.encode_to_vec()]
        }
        ("Pods", "PortForward") => {
            let start = Some(api::PortForwardStart { namespace, pod, port: 80 });
            vec![api::PortForwardData { start, ..Default::default() }.encode_to_vec()]
        }
        ("Access", "Review") => {
            vec![api::ReviewRequest { kind: "TokenReview".into(), ..Default::default() }.encode_to_vec()]
        }
        _ => vec![Vec::new()],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_grpc_method_is_open_to_invalid_or_unprivileged_credentials() {
    let (bed, admin) = start().await;
    let mut client = Client::new(&bed, &admin).await;
    let (invalid, unprivileged) = (client.invalid.clone(), client.unprivileged.clone());
    let account = super::object("v1", "ServiceAccount", "urls", json!({}));
    admin.post(&format!("{CORE}/serviceaccounts"), &account).await.expect(201);
    let wildcards = json!([{"verbs": ["*"], "nonResourceURLs": ["*", "/*", "/trellis*", "/trellis.api.v1.*"]}]);
    super::grant(&admin, "system:serviceaccount:default:urls", true, wildcards).await;
    let any_url = Some(token(&admin, "urls", json!({})).await);
    assert_eq!(client.rest("GET", "/", &any_url).await, 200, "the rule is in force");
    assert_eq!(client.rest("GET", "/api/v1/secrets", &any_url).await, 403);
    let mut tried = 0;
    for file in Descriptors::decode(trellis_proto::DESCRIPTORS).unwrap().files {
        for (service, method) in file.services.iter().flat_map(|s| s.methods.iter().map(|m| (&*s.name, &*m.name))) {
            let (path, messages) = (format!("/{}.{service}/{method}", file.package), messages(service, method));
            if (service, method) == ("Cluster", "Join") {
                continue;
            }
            // Its proof is in the message, whatever the caller's credential.
            let has_own_proof = (service, method) == ("Certificates", "RenewExpired");
            let refusal = if has_own_proof { Code::PermissionDenied } else { Code::Unauthenticated };
            for (i, token) in invalid.iter().enumerate() {
                let code = client.grpc(&path, token, &messages[0]).await;
                assert!(code == refusal || code == Code::Unauthenticated, "{path}, credential {i}: {code:?}");
            }
            let is_open = matches!(
                (service, method),
                ("Cluster", "Status")
                    | ("KeyRotation" | "Restores", "Get")
                    | ("Discovery", "Discover" | "GetSchema")
                    | ("RestoreChecks", "CheckOrigin")
            );
            for message in messages {
                let expected = if is_open { Code::Ok } else { Code::PermissionDenied };
                assert_eq!(client.grpc(&path, &unprivileged, &message).await, expected, "{path} {message:?}");
                assert_eq!(client.grpc(&path, &any_url, &message).await, expected, "{path} with wildcard URLs");
            }
            tried += 1;
        }
    }
    assert!(tried > 30, "{tried}");
}
