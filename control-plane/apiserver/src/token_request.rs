//! The `token` subresource of ServiceAccounts.

use serde::Deserialize;
use serde_json::{Value, json};
use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::authentication::v1::BoundObjectReference;
use trellis_model::k8s_openapi::api::core::v1::{Pod, PodSpec};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::service_account::{self, DEFAULT_TOKEN_SECONDS};
use trellis_model::{FieldError, Resource};
use trellis_proto::identity::Identity;
use trellis_store::Store;

use super::ops::{ApiError, Ops, Target};
use super::reviews::{AUTHENTICATION, parse, with_status};
use crate::auth::token::{API_AUDIENCE, Bound, Claims, ObjectRef};
use crate::auth::{Caller, access_to, pod_volumes};
use crate::stored::stored;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    attestations: Option<serde_json::Map<String, Value>>,
    audiences: Option<Vec<String>>,
    expiration_seconds: Option<i64>,
    bound_object_ref: Option<BoundObjectReference>,
}

/// Authorizes and answers a TokenRequest for the ServiceAccount `namespace/name`.
///
/// # Errors
/// [`ApiError::Forbidden`], [`ApiError::NotFound`] for the ServiceAccount or the bound object, [`ApiError::Invalid`].
pub async fn create(ops: &Ops, caller: &Caller, namespace: &str, name: &str, json: &[u8]) -> Result<Value, ApiError> {
    let target = Target::new(Resource::ServiceAccount, namespace, name);
    ops.authorize(caller, &access_to("create", &target, "token")).await?;
    let (mut object, spec) = parse::<Spec>(AUTHENTICATION, "TokenRequest", json)?;
    if spec.attestations.is_some_and(|claims| !claims.is_empty()) {
        return Err(ApiError::BadRequest("spec.attestations is not supported".into()));
    }
    let seconds = spec.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
    if let Some(why) = service_account::lifetime_problem(seconds) {
        let causes = vec![FieldError::invalid(&Path::new("spec.expirationSeconds"), seconds, why)];
        return Err(ApiError::Invalid { kind: target.kind, name: name.to_owned(), causes });
    }
    let audiences = spec.audiences.filter(|list| !list.is_empty()).unwrap_or_else(|| vec![API_AUDIENCE.to_owned()]);
    let bind = || bind(ops.store(), caller, &target, spec.bound_object_ref.as_ref(), &audiences);
    // A Pod waits for this, so the read barrier is skipped when the replica has all objects. A token for an object that
    // has been deleted meanwhile is never valid.
    let bound = match bind() {
        Ok(bound) if matches!(caller, Caller::Peer(Identity::Agent(_))) => bound,
        _ => {
            ops.backend().read_barrier().await?;
            bind()?
        }
    };
    let claims = Claims { aud: audiences, ..Claims::new(bound, seconds) };
    let expires = Timestamp::from_second(claims.exp).map_err(|e| ApiError::Internal(e.to_string()))?;
    object["metadata"] = json!({"name": name, "namespace": namespace});
    object["spec"]["audiences"] = json!(claims.aud);
    object["spec"]["expirationSeconds"] = seconds.into();
    let token = ops.auth().sign_token(&claims).await?;
    with_status(object, json!({"token": token, "expirationTimestamp": expires.to_string()}))
}

fn find(store: &Store, target: &Target) -> Result<ObjectRef, ApiError> {
    let found = store.get(&target.key()).ok_or_else(|| ApiError::not_found(target.kind, &target.name))?;
    Ok(ObjectRef { name: target.name.clone(), uid: found.object.index.uid.clone() })
}

/// An agent gets only the tokens that the volumes of its own Pods, or their CSI drivers, ask for.
fn is_asked_for(store: &Store, pod: &Pod, node: &str, audiences: &[String]) -> bool {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.node_name.as_deref() == Some(node)) else { return false };
    audiences.iter().all(|audience| {
        let matches = |asked: &str| audience == if asked.is_empty() { API_AUDIENCE } else { asked };
        service_account::tokens_of(spec).any(|token| matches(token.audience.as_deref().unwrap_or_default()))
            || pod_volumes::driver_audiences(store, pod).iter().any(|asked| matches(asked))
    })
}

fn bind(
    store: &Store,
    caller: &Caller,
    account: &Target,
    reference: Option<&BoundObjectReference>,
    audiences: &[String],
) -> Result<Bound, ApiError> {
    let reference = reference.cloned().unwrap_or_default();
    let (kind, name) = (reference.kind.unwrap_or_default(), reference.name.unwrap_or_default());
    let pod = if kind == "Pod" { stored::<Pod>(store, &account.namespace, &name)? } else { None };
    let runs_as_account = |spec: &PodSpec| service_account::name_of(spec) == account.name;
    if let Caller::Peer(Identity::Agent(node)) = caller
        && !pod.as_ref().is_some_and(|pod| {
            pod.spec.as_ref().is_some_and(runs_as_account) && is_asked_for(store, pod, node, audiences)
        })
    {
        tracing::warn!(%caller, %account, "refused a token request");
        let why = "a node agent can only request the tokens that are projected into the Pods bound to its node, or \
                   that their CSI drivers ask for";
        return Err(ApiError::forbidden(account.kind, &account.name, why));
    }
    let mut bound =
        Bound { namespace: account.namespace.clone(), serviceaccount: find(store, account)?, ..Bound::default() };
    let (kind, slot) = match &*kind {
        "" if name.is_empty() => return Ok(bound),
        "Pod" => (Resource::Pod, &mut bound.pod),
        "Secret" => (Resource::Secret, &mut bound.secret),
        "Node" => (Resource::Node, &mut bound.node),
        other => {
            return Err(ApiError::BadRequest(format!("a token can be bound to a Pod, Secret or Node, not {other:?}")));
        }
    };
    let object = find(store, &Target::new(kind, &*account.namespace, &*name))?;
    if reference.uid.is_some_and(|uid| !uid.is_empty() && uid != object.uid) {
        return Err(ApiError::conflict(kind, &name, "it has another UID; it may have been deleted and recreated"));
    }
    *slot = Some(object);
    if let Some(spec) = pod.and_then(|pod| pod.spec) {
        if !runs_as_account(&spec) {
            let other = service_account::name_of(&spec);
            return Err(ApiError::BadRequest(format!("Pod {name:?} runs as ServiceAccount {other:?}")));
        }
        bound.node = spec.node_name.map(|name| {
            find(store, &Target::new(Resource::Node, "", &*name)).unwrap_or(ObjectRef { name, uid: String::new() })
        });
    }
    Ok(bound)
}
