//! Authentication and authorization of gRPC calls by users and ServiceAccounts.
//!
//! Methods that work on objects authorize each call with its verb and target. Every other method, and so every new
//! one, needs `cluster-admin` or a ClusterRole that grants `post` on its service by name; see `auth/methods.rs`.

use serde::Deserialize;
use tonic::Status;
use tonic::body::Body;
use trellis_apiserver::audit;
use trellis_apiserver::auth::rules::{NodeRole, speaks_for};
use trellis_apiserver::auth::{Access, Caller, access_to};
use trellis_apiserver::ops::{Ops, Target};

use super::status::status;
use crate::limits::forbidden;

/// Services and methods, after `/trellis.api.v1.`, that authorize by themselves or are open to every caller.
const SELF_AUTHORIZING: &[&str] = &[
    "Resources/",
    "ManagedWrites/",
    "Watches/",
    "Discovery/",
    "Evictions/",
    "Pods/",
    "Probes/",
    "Paths/",
    "Flows/",
    "DualStackFlows/",
    "Metrics/",
    "Volumes/",
    "VolumeTrash/",
    "Restores/",
    "RestoreChecks/CheckOrigin",
    "Access/Review",
    "Access/RequestToken",
    "Cluster/Status",
    "Cluster/Join",
    "KeyRotation/Get",
];

fn is_self_authorizing(path: &str) -> bool {
    let listed = |method: &str| {
        SELF_AUTHORIZING.iter().any(|entry| method == *entry || entry.ends_with('/') && method.starts_with(entry))
    };
    path.strip_prefix("/trellis.api.v1.").is_some_and(listed)
        || matches!(path, "/trellis.evidence.v1.Inspections/Inspect" | "/trellis.evidence.v1.Refusals/List")
        || path.starts_with("/grpc.health.")
}

/// Adds the [`Caller`] to the extensions of a request from a user or ServiceAccount.
///
/// # Errors
/// UNAUTHENTICATED for a bad credential, PERMISSION_DENIED.
pub(crate) async fn log_in(ops: &Ops, request: http::Request<Body>) -> Result<http::Request<Body>, Status> {
    let (mut head, body) = request.into_parts();
    let caller = ops.authenticate(&head.headers, &head.extensions).await.map_err(status)?;
    let path = head.uri.path();
    let is_named_by_path = !is_self_authorizing(path);
    if is_named_by_path {
        audit::start();
    }
    if let Some(mut caller @ Caller::User(_)) = caller {
        if is_named_by_path {
            caller = ops.authorize(&caller, &Access::Path { verb: "post", path }).await.map_err(status)?;
        }
        head.extensions.insert(caller);
    }
    Ok(http::Request::from_parts(head, body))
}

/// The caller to pass to the operation. The operations themselves check the certificates of nodes.
pub(super) async fn authorized(
    ops: &Ops,
    caller: &Caller,
    verb: &str,
    target: &Target,
    subresource: &str,
) -> Result<Caller, Status> {
    let access = access_to(verb, target, subresource);
    audit::start_with(&access, Some(target.kind.version()));
    match caller {
        // Boxed, so that the futures of all other callers stay small.
        Caller::User(_) => Box::pin(ops.authorize(caller, &access)).await.map_err(status),
        other => {
            if audit::is_logged() {
                audit::decision(Box::pin(ops.auth().decide(other, &access)).await.as_deref());
            }
            Ok(other.clone())
        }
    }
}

/// Like [`authorized`], and reports the body of the write to the audit log.
pub(super) async fn authorized_write(
    ops: &Ops,
    caller: &Caller,
    verb: &str,
    (target, subresource): (&Target, &str),
    json: &[u8],
) -> Result<Caller, Status> {
    if !matches!(caller, Caller::User(_)) && audit::current().is_none() {
        return Ok(caller.clone());
    }
    authorized(ops, caller, verb, target, subresource).await.inspect(|_| audit::request_body(json))
}

/// Takes what the key leaves out from the object.
pub(super) fn completed(target: &Target, json: &[u8]) -> Target {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Metadata {
        name: Option<String>,
        namespace: Option<String>,
    }
    if !target.name.is_empty() && (!target.namespace.is_empty() || !target.kind.namespaced()) {
        return target.clone();
    }
    let Metadata { name, namespace } = serde_json::from_slice::<Object>(json).unwrap_or_default().metadata;
    let first = |key: &str, object: Option<String>| [key.to_owned()].into_iter().chain(object).find(|s| !s.is_empty());
    let namespace = first(&target.namespace, namespace).unwrap_or_else(|| "default".to_owned());
    Target::new(target.kind, namespace, first(&target.name, name).unwrap_or_default())
}

/// Refuses the certificates of nodes, before the message is read that says what to authorize a user for.
pub(super) fn refuse_nodes(caller: &Caller, what: &str) -> Result<(), Status> {
    if caller.is_trusted() || matches!(caller, Caller::User(_)) { Ok(()) } else { Err(forbidden(caller, what)) }
}

/// Refuses everybody but the netd of `node`.
pub(super) fn require_netd(caller: &Caller, node: &str, what: &str) -> Result<(), Status> {
    if speaks_for(caller, NodeRole::Netd, node) { Ok(()) } else { Err(forbidden(caller, what)) }
}
