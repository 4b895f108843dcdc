//! The tokens in Secrets of type `kubernetes.io/service-account-token`. They never expire, and are valid only while
//! their Secret holds them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use trellis_model::k8s_openapi::api::core::v1::Secret;
use trellis_model::{AnyObject, Resource};

pub use super::claims::StoredCopy;
use super::token::{API_AUDIENCE, Bound, Claims, ObjectRef, deleted_at, invalid, payload};
use super::{Auth, UserInfo};
use crate::encode::{decode, key_of};
use crate::error::ApiError;

/// The key of the token in the Secret's data.
pub const TOKEN_KEY: &str = "token";
const ISSUER: &str = "kubernetes/serviceaccount";
/// A label that suspends the token.
pub const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Kubernetes' legacy claims, from which clients read the names of the account and the Secret.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    account_uid: String,
    sub: String,
}

impl SecretClaims {
    /// For the Secret `namespace/secret` and a ServiceAccount in the same Namespace.
    pub fn new(namespace: &str, secret: &str, account: &ObjectRef) -> Self {
        Self {
            iss: ISSUER.to_owned(),
            namespace: namespace.to_owned(),
            secret: secret.to_owned(),
            account: account.name.clone(),
            account_uid: account.uid.clone(),
            sub: UserInfo::service_account(namespace, &account.name).name,
        }
    }

    /// Does not check the signature.
    pub fn read(token: &str) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
    }

    pub(super) fn into_claims(self, digest: [u8; 32]) -> Claims {
        let serviceaccount = ObjectRef { name: self.account, uid: self.account_uid };
        Claims {
            aud: vec![API_AUDIENCE.to_owned()],
            exp: i64::MAX,
            iat: 0,
            iss: self.iss,
            jti: String::new(),
            bound: Bound { namespace: self.namespace, serviceaccount, ..Bound::default() },
            sub: self.sub,
            stored_copy: Some(StoredCopy { secret: self.secret, digest }),
        }
    }
}

/// One value of a Secret's data; empty if it is missing.
pub fn value_of<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    secret.data.as_ref().and_then(|data| data.get(key)).map(|value| value.0.as_slice()).unwrap_or_default()
}

impl Auth {
    /// A token for a Secret whose `current` one is empty, or was issued for it with a key that has been retired since.
    /// `None` for any other, which may be the user's own data.
    ///
    /// # Errors
    /// The signing keys cannot be created or read.
    pub async fn renew_secret_token(&self, claims: &SecretClaims, current: &[u8]) -> Result<Option<String>, ApiError> {
        let ring = self.ensure_key_ring().await?;
        let current = String::from_utf8_lossy(current);
        let is_retired = !ring.has_key_of(&current) && SecretClaims::read(&current).as_ref() == Some(claims);
        if current.is_empty() || is_retired { ring.sign(&payload(claims)?).map(Some) } else { Ok(None) }
    }

    /// Unlike a bound token, this one ends as soon as the deletion of its Secret or account begins.
    pub(super) fn check_stored_copy(&self, bound: &Bound, copy: &StoredCopy) -> Result<(), ApiError> {
        let find = |kind, name: &str| self.store().get(&key_of(kind, &bound.namespace, name));
        let account = &bound.serviceaccount.name;
        if find(Resource::ServiceAccount, account).is_none_or(|found| deleted_at(&found).is_some()) {
            return Err(invalid(&format!("its ServiceAccount {account:?} has been deleted")));
        }
        let refuse = |why: &str| Err(invalid(&format!("its Secret {:?} {why}", copy.secret)));
        let Some(stored) = find(Resource::Secret, &copy.secret) else { return refuse("has been deleted") };
        let secret = match decode(&stored, &self.sealer)? {
            AnyObject::Secret(secret) if secret.metadata.deletion_timestamp.is_none() => secret,
            _ => return refuse("has been deleted"),
        };
        if <[u8; 32]>::from(Sha256::digest(value_of(&secret, TOKEN_KEY))) != copy.digest {
            return refuse("no longer holds it");
        }
        if stored.object.index.label(INVALID_SINCE).is_some_and(|date| !date.is_empty()) {
            return refuse(&format!("has the label {INVALID_SINCE}"));
        }
        Ok(())
    }
}
