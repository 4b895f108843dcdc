//! The review APIs: questions about a user, a permission or a token. Nothing is stored.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use trellis_model::k8s_openapi::api::authentication::v1::{self as authn, TokenReviewSpec, TokenReviewStatus};
use trellis_model::k8s_openapi::api::authorization::v1::{
    NonResourceRule, ResourceAttributes, ResourceRule, SelfSubjectRulesReviewSpec, SubjectAccessReviewSpec,
    SubjectAccessReviewStatus, SubjectRulesReviewStatus,
};

use super::ops::{ApiError, Ops, admit};
use crate::auth::token::API_AUDIENCE;
use crate::auth::{Access, Caller, ResourceAccess, User, UserInfo};

/// The group of reviews about identity, and of TokenRequest.
pub const AUTHENTICATION: &str = "authentication.k8s.io";
/// The group of reviews about permissions.
pub const AUTHORIZATION: &str = "authorization.k8s.io";
const MAX_REQUEST_BYTES: usize = 64 * 1024;

/// A kind of review, all of version `v1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Review {
    /// May the caller do this?
    SelfSubjectAccess,
    /// What may the caller do in a Namespace?
    SelfSubjectRules,
    /// May a user do this?
    SubjectAccess,
    /// May a user do this in one Namespace?
    LocalSubjectAccess,
    /// Who is the caller?
    SelfSubject,
    /// Whose token is this?
    Token,
}

impl Review {
    /// Every review.
    pub const ALL: [Self; 6] = [
        Self::SelfSubjectAccess,
        Self::SelfSubjectRules,
        Self::SubjectAccess,
        Self::LocalSubjectAccess,
        Self::SelfSubject,
        Self::Token,
    ];

    /// Its API group, kind and plural.
    pub const fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::SelfSubjectAccess => (AUTHORIZATION, "SelfSubjectAccessReview", "selfsubjectaccessreviews"),
            Self::SelfSubjectRules => (AUTHORIZATION, "SelfSubjectRulesReview", "selfsubjectrulesreviews"),
            Self::SubjectAccess => (AUTHORIZATION, "SubjectAccessReview", "subjectaccessreviews"),
            Self::LocalSubjectAccess => (AUTHORIZATION, "LocalSubjectAccessReview", "localsubjectaccessreviews"),
            Self::SelfSubject => (AUTHENTICATION, "SelfSubjectReview", "selfsubjectreviews"),
            Self::Token => (AUTHENTICATION, "TokenReview", "tokenreviews"),
        }
    }

    /// Whether its requests name a Namespace.
    pub const fn namespaced(self) -> bool {
        matches!(self, Self::LocalSubjectAccess)
    }
}

/// The request's object, with its type filled in, and its spec.
pub(super) fn parse<T: DeserializeOwned>(group: &str, kind: &str, json: &[u8]) -> Result<(Value, T), ApiError> {
    let bad = |why: String| ApiError::BadRequest(format!("invalid {kind}: {why}"));
    if json.len() > MAX_REQUEST_BYTES {
        return Err(bad(format!("it has {} bytes; the limit is {MAX_REQUEST_BYTES}", json.len())));
    }
    let sent = admit::parse_json(kind, json)?;
    if !sent.is_object() {
        return Err(bad("it must be a JSON object".into()));
    }
    let mut object = json!({"apiVersion": format!("{group}/v1"), "kind": kind});
    for field in ["apiVersion", "kind"] {
        if !sent[field].is_null() && sent[field] != "" && sent[field] != object[field] {
            return Err(bad(format!("{field} must be {}", object[field])));
        }
    }
    let or_empty = |value: &Value| if value.is_null() { json!({}) } else { value.clone() };
    (object["metadata"], object["spec"]) = (or_empty(&sent["metadata"]), or_empty(&sent["spec"]));
    // A derived struct also decodes from an array, and setting a field of an array panics.
    if !object["spec"].is_object() {
        return Err(bad("spec must be a JSON object".into()));
    }
    let spec = T::deserialize(&object["spec"]).map_err(|e| bad(format!("spec: {e}")))?;
    Ok((object, spec))
}

pub(super) fn with_status(mut object: Value, status: impl Serialize) -> Result<Value, ApiError> {
    object["status"] = serde_json::to_value(status).map_err(|e| ApiError::Internal(e.to_string()))?;
    Ok(object)
}

fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

fn shown(user: UserInfo) -> authn::UserInfo {
    authn::UserInfo {
        username: Some(user.name),
        uid: Some(user.uid).filter(|uid| !uid.is_empty()),
        groups: Some(user.groups),
        extra: Some(user.extra).filter(|extra| !extra.is_empty()),
    }
}

/// Authorizes and answers a review: the request's object with its status.
///
/// # Errors
/// [`ApiError::Forbidden`]; [`ApiError::BadRequest`] for a malformed review.
pub async fn create(
    ops: &Ops,
    caller: &Caller,
    review: Review,
    namespace: &str,
    json: &[u8],
) -> Result<Value, ApiError> {
    let (group, kind, resource) = review.names();
    if review.namespaced() == namespace.is_empty() {
        let why = if review.namespaced() { "needs a namespace" } else { "has no namespace" };
        return Err(ApiError::BadRequest(format!("a {kind} {why}")));
    }
    let access = ResourceAccess { verb: "create", group, resource, namespace, ..ResourceAccess::default() };
    ops.authorize(caller, &Access::Resource(access)).await?;
    crate::audit::request_body(json);
    match review {
        Review::SelfSubject => {
            let object = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {}});
            parse::<Value>(group, kind, json)?;
            with_status(object, json!({"userInfo": shown(caller.user_info())}))
        }
        Review::Token => {
            let (object, spec) = parse(group, kind, json)?;
            with_status(object, review_token(ops, &spec).await?)
        }
        Review::SelfSubjectRules => {
            let (object, spec) = parse(group, kind, json)?;
            with_status(object, review_rules(ops, caller, &spec).await?)
        }
        Review::SelfSubjectAccess => {
            let (object, spec) = parse(group, kind, json)?;
            with_status(object, review_access(ops, caller, &spec, "").await?)
        }
        Review::SubjectAccess | Review::LocalSubjectAccess => {
            let (object, spec) = parse::<SubjectAccessReviewSpec>(group, kind, json)?;
            let (name, groups) = (text(&spec.user).to_owned(), spec.groups.clone().unwrap_or_default());
            if name.is_empty() && groups.is_empty() {
                return Err(ApiError::BadRequest("spec.user: at least one of user or group must be specified".into()));
            }
            let subject = Caller::User(User::new(UserInfo { name, groups, ..UserInfo::default() }));
            with_status(object, review_access(ops, &subject, &spec, namespace).await?)
        }
    }
}

/// Kubernetes compares rules with `RESOURCE/SUBRESOURCE` as one string, so clients may also send both in `resource`.
fn resource_access(wanted: &ResourceAttributes) -> ResourceAccess<'_> {
    let given = (text(&wanted.resource), text(&wanted.subresource));
    let (resource, subresource) = match given {
        (joined, "") => joined.split_once('/').filter(|(_, subresource)| !subresource.is_empty()).unwrap_or(given),
        _ => given,
    };
    ResourceAccess {
        verb: text(&wanted.verb),
        group: text(&wanted.group),
        resource,
        subresource,
        namespace: text(&wanted.namespace),
        name: text(&wanted.name),
    }
}

/// `only_in` is the Namespace of a local review.
async fn review_access(
    ops: &Ops,
    subject: &Caller,
    spec: &SubjectAccessReviewSpec,
    only_in: &str,
) -> Result<SubjectAccessReviewStatus, ApiError> {
    let access = match (&spec.resource_attributes, &spec.non_resource_attributes) {
        (Some(wanted), None) => Access::Resource(resource_access(wanted)),
        (None, Some(wanted)) => Access::Path { verb: text(&wanted.verb), path: text(&wanted.path) },
        _ => {
            let why = "spec: exactly one of nonResourceAttributes or resourceAttributes must be specified";
            return Err(ApiError::BadRequest(why.into()));
        }
    };
    if !only_in.is_empty() && access.namespace() != only_in {
        return Err(ApiError::BadRequest(format!("spec.resourceAttributes.namespace must be {only_in:?}")));
    }
    let reason = ops.auth().try_decide(subject, &access).await?;
    let allowed = reason.is_some();
    Ok(SubjectAccessReviewStatus { allowed, reason: reason.filter(|r| !r.is_empty()), ..Default::default() })
}

async fn review_rules(
    ops: &Ops,
    caller: &Caller,
    spec: &SelfSubjectRulesReviewSpec,
) -> Result<SubjectRulesReviewStatus, ApiError> {
    let namespace = text(&spec.namespace);
    if namespace.is_empty() {
        return Err(ApiError::BadRequest("spec.namespace is required".into()));
    }
    ops.backend().read_barrier().await?;
    let mut status = SubjectRulesReviewStatus::default();
    for rule in ops.auth().rules_of(caller, namespace) {
        let (verbs, non_resource_urls) = (rule.verbs, rule.non_resource_urls);
        if non_resource_urls.as_ref().is_some_and(|urls| !urls.is_empty()) {
            status.non_resource_rules.push(NonResourceRule { verbs, non_resource_urls });
        } else {
            let (api_groups, resources, resource_names) = (rule.api_groups, rule.resources, rule.resource_names);
            status.resource_rules.push(ResourceRule { verbs, api_groups, resources, resource_names });
        }
    }
    Ok(status)
}

/// The user of a token, and those of `audiences` that the token is valid for.
async fn token_holder(ops: &Ops, token: &str, audiences: &[&str]) -> Result<(UserInfo, Vec<String>), ApiError> {
    if let Some(user) = ops.auth().oidc_user(token).await? {
        if !audiences.contains(&API_AUDIENCE) {
            return Err(ApiError::Unauthenticated(format!(
                "token audiences: an ID token is valid only for {API_AUDIENCE}"
            )));
        }
        return Ok((user.info().clone(), vec![API_AUDIENCE.to_owned()]));
    }
    let claims = ops.auth().verify_token(token, audiences).await?;
    Ok((claims.user(), claims.aud.into_iter().filter(|audience| audiences.contains(&audience.as_str())).collect()))
}

async fn review_token(ops: &Ops, spec: &TokenReviewSpec) -> Result<TokenReviewStatus, ApiError> {
    let token = spec.token.as_str();
    if token.is_empty() {
        return Err(ApiError::BadRequest("spec.token is required".into()));
    }
    let mut audiences: Vec<&str> = spec.audiences.iter().flatten().map(String::as_str).collect();
    if audiences.is_empty() {
        audiences.push(API_AUDIENCE);
    }
    // The answer is passed on as a fact, so it must not come from before the deletion of the token's Pod.
    ops.backend().read_barrier().await?;
    match token_holder(ops, token, &audiences).await {
        Ok((user, audiences)) => Ok(TokenReviewStatus {
            authenticated: Some(true),
            user: Some(shown(user)),
            audiences: Some(audiences),
            error: None,
        }),
        Err(ApiError::Unauthenticated(why)) => {
            Ok(TokenReviewStatus { authenticated: Some(false), error: Some(why), ..TokenReviewStatus::default() })
        }
        Err(other) => Err(other),
    }
}
