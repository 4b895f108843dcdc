//! ServiceAccount tokens: JSON Web Tokens with Kubernetes' claims, signed with HMAC-SHA256.
//!
//! Only members sign and verify them, with a key derived from the CA's. Others ask for a TokenReview.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde::{Deserialize, Serialize};
use trellis_model::Resource;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_proto::pki;
use trellis_store::{Store, Versioned};

use super::user::UserInfo;
use crate::names;
use crate::ops::encode::key_of;
use crate::ops::{ApiError, Ops, now_millis};

/// The issuer of all tokens, and the audience of those that the API server accepts.
pub const API_AUDIENCE: &str = "https://kubernetes.default.svc.cluster.local";
/// The longest token that is issued or read.
pub const MAX_TOKEN_BYTES: usize = 8 * 1024;
/// `{"alg":"HS256","typ":"JWT"}`. No other header is accepted, so a token cannot choose its algorithm.
const HEADER: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9";
/// How long a token outlasts the deletion time of an object that finalizers hold back, as in Kubernetes.
const DELETION_LEEWAY_SECONDS: i64 = 60;

/// What a token says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Who may accept it.
    pub aud: Vec<String>,
    /// When it expires, in Unix seconds.
    pub exp: i64,
    /// When it was issued. Not checked, so members' clocks need not agree to the second.
    pub iat: i64,
    /// [`API_AUDIENCE`].
    pub iss: String,
    /// Its unique id.
    pub jti: String,
    /// The objects that it is bound to.
    #[serde(rename = "kubernetes.io")]
    pub bound: Bound,
    /// The ServiceAccount's user name.
    pub sub: String,
}

/// The objects that must exist for a token to be valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// The ServiceAccount's Namespace.
    pub namespace: String,
    /// The ServiceAccount.
    pub serviceaccount: ObjectRef,
    /// A Pod that runs as the ServiceAccount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// A Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// A Node. Together with a Pod, it only says where the Pod runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
}

/// One object, which a later one of the same name does not replace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// Its name.
    pub name: String,
    /// Its uid.
    pub uid: String,
}

pub(crate) fn now_seconds() -> i64 {
    i64::try_from(now_millis() / 1000).unwrap_or(i64::MAX)
}

pub(super) fn invalid(why: &str) -> ApiError {
    ApiError::Unauthenticated(format!("invalid bearer token: {why}"))
}

fn deleted_at(object: &Versioned) -> Option<i64> {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        deletion_timestamp: Option<Time>,
    }
    memchr::memmem::find(&object.object.json, b"\"deletionTimestamp\"")?;
    Some(serde_json::from_slice::<Object>(&object.object.json).ok()?.metadata.deletion_timestamp?.0.as_second())
}

impl Claims {
    /// Claims for the API server's audience that are valid for `seconds` from now.
    pub fn new(bound: Bound, seconds: i64) -> Self {
        let now = now_seconds();
        Self {
            aud: vec![API_AUDIENCE.to_owned()],
            exp: now.saturating_add(seconds),
            iat: now,
            iss: API_AUDIENCE.to_owned(),
            jti: uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string(),
            sub: UserInfo::service_account(&bound.namespace, &bound.serviceaccount.name).name,
            bound,
        }
    }

    /// The user that the token stands for.
    pub fn user(&self) -> UserInfo {
        let Bound { namespace, serviceaccount, pod, node, .. } = &self.bound;
        let mut user =
            UserInfo { uid: serviceaccount.uid.clone(), ..UserInfo::service_account(namespace, &serviceaccount.name) };
        let mut add = |key: &str, value: String| {
            if !value.is_empty() {
                user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value]);
            }
        };
        add("credential-id", format!("JTI={}", self.jti));
        for (prefix, object) in [("pod", pod), ("node", node)] {
            if let Some(object) = object {
                add(&format!("{prefix}-name"), object.name.clone());
                add(&format!("{prefix}-uid"), object.uid.clone());
            }
        }
        user
    }

    fn check_objects(&self, store: &Store, now: i64) -> Result<(), ApiError> {
        let bound = &self.bound;
        let objects = [
            (Resource::ServiceAccount, Some(&bound.serviceaccount)),
            (Resource::Pod, bound.pod.as_ref()),
            (Resource::Secret, bound.secret.as_ref()),
            (Resource::Node, bound.node.as_ref().filter(|_| bound.pod.is_none())),
        ];
        for (kind, object) in objects {
            let Some(ObjectRef { name, uid }) = object else { continue };
            let found = store.get(&key_of(kind, if kind.namespaced() { &bound.namespace } else { "" }, name));
            let exists = found.is_some_and(|found| {
                found.object.index.uid == *uid && deleted_at(&found).is_none_or(|at| now < at + DELETION_LEEWAY_SECONDS)
            });
            if !exists {
                return Err(invalid(&format!("its {kind} {name:?} has been deleted")));
            }
        }
        Ok(())
    }
}

fn encode(key: &hmac::Key, claims: &Claims) -> serde_json::Result<String> {
    let signed = format!("{HEADER}.{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(claims)?));
    let signature = URL_SAFE_NO_PAD.encode(hmac::sign(key, signed.as_bytes()));
    Ok(format!("{signed}.{signature}"))
}

/// Nothing of the token is parsed before its signature is verified.
fn decode(key: &hmac::Key, token: &str) -> Option<Claims> {
    let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES)?;
    hmac::verify(key, signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
    let payload = signed.strip_prefix(HEADER)?.strip_prefix('.')?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
}

impl Ops {
    fn token_key(&self) -> Result<hmac::Key, ApiError> {
        // Not Unauthenticated: a client must not discard a good token because this member is still catching up.
        let sealed = self.store().sys_get(names::CA_KEY).ok_or_else(|| ApiError::Unavailable {
            why: "this member cannot sign or verify tokens yet; try again".into(),
            leader: None,
        })?;
        let key = pki::token_key(&sealed.value, self.admission().sealer().key())
            .map_err(|e| ApiError::Internal(format!("the CA's key: {e}")))?;
        Ok(hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()))
    }

    /// Signs claims without checking them.
    ///
    /// # Errors
    /// [`ApiError::Unavailable`] before the cluster has its CA; [`ApiError::BadRequest`] if the token is too long.
    pub fn sign_token(&self, claims: &Claims) -> Result<String, ApiError> {
        let token = encode(&self.token_key()?, claims).map_err(|e| ApiError::Internal(e.to_string()))?;
        if token.len() > MAX_TOKEN_BYTES {
            let message = format!("the token would exceed {MAX_TOKEN_BYTES} bytes; request fewer or shorter audiences");
            return Err(ApiError::BadRequest(message));
        }
        Ok(token)
    }

    /// The claims of a token that is valid now for at least one of `audiences`.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`] with the reason; [`ApiError::Unavailable`] if this member cannot tell.
    pub async fn verify_token(&self, token: &str, audiences: &[&str]) -> Result<Claims, ApiError> {
        let claims = decode(&self.token_key()?, token).ok_or_else(|| invalid("this cluster did not issue it"))?;
        if !claims.aud.iter().any(|audience| audiences.contains(&audience.as_str())) {
            return Err(invalid(&format!("it is for the audiences {:?}", claims.aud)));
        }
        self.check_claims(&claims).await?;
        Ok(claims)
    }

    /// Refuses a token that has expired, or that is bound to a deleted object.
    pub(super) async fn check_claims(&self, claims: &Claims) -> Result<(), ApiError> {
        let now = now_seconds();
        if now >= claims.exp {
            return Err(invalid("it has expired"));
        }
        if claims.check_objects(self.store(), now).is_ok() {
            return Ok(());
        }
        // The objects may be newer than this replica.
        self.backend().read_barrier().await?;
        claims.check_objects(self.store(), now)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_changed_or_foreign_token_is_not_read() {
        let key = |byte| hmac::Key::new(hmac::HMAC_SHA256, &[byte; 32]);
        let claims = Claims::new(Bound { namespace: "default".into(), ..Bound::default() }, 600);
        let token = encode(&key(1), &claims).unwrap();
        assert_eq!(URL_SAFE_NO_PAD.decode(HEADER).unwrap(), br#"{"alg":"HS256","typ":"JWT"}"#);
        assert_eq!(decode(&key(1), &token), Some(claims));
        assert_eq!(decode(&key(2), &token), None);
        for at in 0..token.len() {
            let other = if &token[at..=at] == "A" { "B" } else { "A" };
            assert_eq!(decode(&key(1), &format!("{}{other}{}", &token[..at], &token[at + 1..])), None, "byte {at}");
            assert_eq!(decode(&key(1), &token[..at]), None, "cut at {at}");
        }
    }
}
