//! The calls that a node makes for each Pod, apart from its Events.
use super::objects;
use crate::object::{Named, Parts};
use crate::{Error, PostParams};
use serde_json::{Value, json};
use std::time::Duration;
use tonic::{Code, Status};
use trellis_model::k8s_openapi::api::core::v1::{Pod, ServiceAccountTokenProjection};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::service_account::{self, DEFAULT_TOKEN_SECONDS};
use trellis_proto::api::{ServiceAccountTokenRequest, access_client::AccessClient};
use trellis_proto::client::Connection;

const ACCOUNT_WAIT: Duration = Duration::from_secs(2);
const FIRST_RETRY: Duration = Duration::from_millis(50);

/// Stores the status of `pod` if its UID and resource version still match, and returns the whole stored Pod.
pub async fn write_status(conn: &Connection, pod: &Pod) -> Result<Pod, Error> {
    let ObjectMeta { name, namespace, uid, resource_version, .. } = pod.metadata.clone();
    let metadata = ObjectMeta { name, namespace, uid, resource_version, ..ObjectMeta::default() };
    let report = Pod { metadata, spec: None, status: pod.status.clone() };
    let written =
        objects::<Pod>(conn, pod.namespace()).replace_status(pod.name(), &PostParams::default(), &report).await?;
    Ok(written.object)
}

/// For a token that is bound to `pod`. An empty audience means the API's.
pub fn token_request(pod: &Pod, audience: &str, seconds: Option<i64>) -> ServiceAccountTokenRequest {
    let audiences = Vec::from_iter(Some(audience).filter(|audience| !audience.is_empty()));
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name(), "uid": pod.uid()});
    let seconds = seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
    let spec = json!({"audiences": audiences, "expirationSeconds": seconds, "boundObjectRef": bound});
    let (namespace, name) = (pod.namespace().to_owned(), service_account::name_of(pod.spec()).to_owned());
    ServiceAccountTokenRequest { namespace, name, json: json!({"spec": spec}).to_string().into() }
}

/// Requests the token that a volume of `pod` projects.
pub async fn request_token(
    conn: &Connection,
    pod: &Pod,
    source: &ServiceAccountTokenProjection,
    wait: Duration,
) -> Result<String, Status> {
    let request = token_request(pod, source.audience.as_deref().unwrap_or_default(), source.expiration_seconds);
    let (started, mut pause) = (tokio::time::Instant::now(), FIRST_RETRY);
    let reply = loop {
        let call =
            conn.call_within(wait, |channel| async { AccessClient::new(channel).request_token(request.clone()).await });
        match call.await {
            // The ServiceAccount may be a moment younger than the Pod.
            Err(status) if status.code() == Code::NotFound && started.elapsed() + pause < ACCOUNT_WAIT => {
                tokio::time::sleep(pause).await;
                pause *= 2;
            }
            other => break other?.into_inner(),
        }
    };
    let reply: Value = serde_json::from_slice(&reply.json).unwrap_or_default();
    reply["status"]["token"].as_str().map(str::to_owned).ok_or_else(|| Status::internal("the reply has no token"))
}
