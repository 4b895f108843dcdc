//! ServiceAccount tokens: JSON Web Tokens with Kubernetes' claims, signed with ES256 by the [key ring](super::key_ring).
//!
//! Releases before 0.3 signed them with HS256, under a key derived from the CA's. Such tokens stay valid until they
//! expire, or the token key or the CA is rotated.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde::{Deserialize, Serialize};
use trellis_model::Resource;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_proto::pki;
use trellis_store::Versioned;

use super::Auth;
pub use super::claims::{Bound, Claims, ObjectRef};
use super::user::UserInfo;
use crate::clock::now_seconds;
use crate::encode::key_of;
use crate::error::ApiError;
use crate::names;

/// The issuer of all tokens, and the audience of those that the API server accepts.
pub const API_AUDIENCE: &str = "https://kubernetes.default.svc.cluster.local";
/// The longest token that is issued or read.
pub(crate) const MAX_TOKEN_BYTES: usize = 8 * 1024;
/// `{"alg":"HS256","typ":"JWT"}`. Any other header must be that of a key in the ring, so a token cannot choose its algorithm.
const HS256_HEADER: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9";
/// How long a token outlasts the deletion time of an object that finalizers hold back, as in Kubernetes.
const DELETION_LEEWAY_SECONDS: i64 = 60;

pub(super) fn invalid(why: &str) -> ApiError {
    ApiError::Unauthenticated(format!("invalid bearer token: {why}"))
}

pub(super) fn deleted_at(object: &Versioned) -> Option<i64> {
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
            stored_copy: None,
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
        if !self.jti.is_empty() {
            add("credential-id", format!("JTI={}", self.jti));
        }
        for (prefix, object) in [("pod", pod), ("node", node)] {
            if let Some(object) = object {
                add(&format!("{prefix}-name"), object.name.clone());
                add(&format!("{prefix}-uid"), object.uid.clone());
            }
        }
        user
    }

    fn check_objects(&self, auth: &Auth, now: i64) -> Result<(), ApiError> {
        let (store, bound) = (auth.store(), &self.bound);
        if let Some(copy) = &self.stored_copy {
            auth.check_stored_copy(bound, copy)?;
        }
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

pub(super) fn payload(claims: &impl Serialize) -> Result<String, ApiError> {
    let json = serde_json::to_vec(claims).map_err(|e| ApiError::Internal(e.to_string()))?;
    Ok(URL_SAFE_NO_PAD.encode(json))
}

/// Nothing of the token is parsed before its signature is verified.
fn verify_hs256(key: &hmac::Key, token: &str) -> Option<Claims> {
    let (signed, signature) = token.rsplit_once('.')?;
    hmac::verify(key, signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
    let payload = signed.strip_prefix(HS256_HEADER)?.strip_prefix('.')?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
}

impl Auth {
    fn hs256_key(&self) -> Result<hmac::Key, ApiError> {
        // Not Unauthenticated: a client must not discard a good token because this member is still catching up.
        let sealed = self.store().sys_get(names::CA_KEY).ok_or_else(|| ApiError::Unavailable {
            why: "this member cannot verify tokens yet; try again".into(),
            leader: None,
        })?;
        let key = pki::token_key(&sealed.value, &self.sealer.key_of(&sealed.value))
            .map_err(|e| ApiError::Internal(format!("the CA's key: {e}")))?;
        Ok(hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()))
    }

    /// Signs claims without checking them.
    ///
    /// # Errors
    /// [`ApiError::Unavailable`] if the keys must be created and there is no quorum; [`ApiError::BadRequest`] if the token
    /// is too long.
    pub async fn sign_token(&self, claims: &Claims) -> Result<String, ApiError> {
        let token = self.ensure_key_ring().await?.sign(&payload(claims)?)?;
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
        self.verify_shared(token, audiences).await.map(Arc::unwrap_or_clone)
    }

    pub(super) async fn verify_shared(&self, token: &str, audiences: &[&str]) -> Result<Arc<Claims>, ApiError> {
        let claims = self
            .verify_signature(token)
            .await?
            .ok_or_else(|| invalid("this cluster did not issue it, nor did the provider in oidc-issuer-url"))?;
        if !claims.aud.iter().any(|audience| audiences.contains(&audience.as_str())) {
            // Linkerd retries with the default audience only if the error contains "token audiences".
            return Err(invalid(&format!("token audiences {:?} include none of {audiences:?}", claims.aud)));
        }
        self.check_claims(&claims).await?;
        Ok(claims)
    }

    async fn verify_signature(&self, token: &str) -> Result<Option<Arc<Claims>>, ApiError> {
        let Some((header, _)) = token.split_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES) else {
            return Ok(None);
        };
        if header == HS256_HEADER {
            if self.key_ring()?.is_some_and(|ring| ring.hs256_retired) {
                return Ok(None);
            }
            return Ok(verify_hs256(&self.hs256_key()?, token).map(Arc::new));
        }
        let mut ring = self.key_ring()?;
        if ring.is_none() {
            // Another member may have created it for this very token.
            self.backend.read_barrier().await?;
            ring = self.key_ring()?;
        }
        Ok(ring.and_then(|ring| ring.verify(token)))
    }

    /// Refuses a token that has expired, or that is bound to a deleted object.
    pub(super) async fn check_claims(&self, claims: &Claims) -> Result<(), ApiError> {
        let now = now_seconds();
        if now >= claims.exp {
            return Err(invalid("it has expired"));
        }
        if claims.check_objects(self, now).is_ok() {
            return Ok(());
        }
        // The objects may be newer than this replica.
        self.backend.read_barrier().await?;
        claims.check_objects(self, now)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
    use serde_json::{Value, json};
    use trellis_proto::pki::{CertificateAuthority, Key};
    use trellis_store::{Command, Op, SysWhen};

    use super::*;
    use crate::backend::InMemory;
    use crate::seal::Sealer;

    async fn apply(auth: &Auth, op: Op) {
        auth.backend.propose(Command::new(0, vec![op])).await.unwrap().done().unwrap();
    }

    async fn cluster() -> Auth {
        let kek = Key::generate();
        let value = CertificateAuthority::create("test").unwrap().seal_key(&kek).into();
        let auth = Auth::new(Arc::new(InMemory::new()), Sealer::new(kek));
        apply(&auth, Op::SysPut { key: names::CA_KEY.into(), when: SysWhen::Absent, value }).await;
        auth
    }

    fn claims() -> Claims {
        Claims::new(Bound { namespace: "default".into(), ..Bound::default() }, 600)
    }

    async fn issue(auth: &Auth) -> String {
        auth.sign_token(&claims()).await.unwrap()
    }

    /// As releases before 0.3 did.
    fn issue_hs256(auth: &Auth) -> String {
        let signed = format!("{HS256_HEADER}.{}", payload(&claims()).unwrap());
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&auth.hs256_key().unwrap(), signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    async fn is_accepted(auth: &Auth, token: &str) -> bool {
        auth.verify_signature(token).await.unwrap().is_some()
    }

    fn header(token: &str) -> Value {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').next().unwrap()).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn tokens_use_es256_and_older_tokens_stay_valid() {
        let auth = cluster().await;
        let old = issue_hs256(&auth);
        assert_eq!(header(&old), json!({"alg": "HS256", "typ": "JWT"}));

        let new = issue(&auth).await;
        assert!(is_accepted(&auth, &old).await && is_accepted(&auth, &new).await);
        let set = auth.token_key_set().await.unwrap();
        let key = &set["keys"][0];
        assert_eq!(header(&new), json!({"alg": "ES256", "kid": key["kid"], "typ": "JWT"}));
        let coordinate = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str().unwrap()).unwrap();
        let public_key = [vec![4], coordinate("x"), coordinate("y")].concat();
        let (signed, signature) = new.rsplit_once('.').unwrap();
        let verifier = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &public_key);
        verifier.verify(signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature).unwrap()).unwrap();

        let stored = auth.store().sys_get(names::TOKEN_KEYS).unwrap().value;
        assert!(memchr::memmem::find(&stored, b"keys").is_none(), "the record is sealed");

        // The header does not choose the algorithm.
        let claims = signed.split_once('.').unwrap().1;
        for algorithm in ["HS256", "none"] {
            let header = URL_SAFE_NO_PAD.encode(json!({"alg": algorithm, "kid": key["kid"], "typ": "JWT"}).to_string());
            let signed = format!("{header}.{claims}");
            let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &public_key), signed.as_bytes());
            for signature in [URL_SAFE_NO_PAD.encode(tag), String::new()] {
                assert!(!is_accepted(&auth, &format!("{signed}.{signature}")).await, "{algorithm}");
            }
        }
    }

    #[tokio::test]
    async fn a_changed_or_foreign_token_is_not_read() {
        let auth = cluster().await;
        let other = cluster().await;
        for (token, foreign) in [(issue_hs256(&auth), issue_hs256(&other)), (issue(&auth).await, issue(&other).await)] {
            assert!(is_accepted(&auth, &token).await);
            assert!(!is_accepted(&auth, &foreign).await);
            for at in 0..token.len() {
                let letter = if &token[at..=at] == "A" { "B" } else { "A" };
                let changed = format!("{}{letter}{}", &token[..at], &token[at + 1..]);
                assert!(!is_accepted(&auth, &changed).await, "{token}, byte {at}");
                assert!(!is_accepted(&auth, &token[..at]).await, "{token}, cut at {at}");
            }
        }
    }
}
