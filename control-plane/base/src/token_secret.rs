//! Secrets of type `kubernetes.io/service-account-token`, which the leader fills in and a restore must not take back.

use k8s_openapi::api::core::v1::Secret;
use trellis_apiserver::auth::secret_token::{SecretClaims, TOKEN_KEY, value_of};
use trellis_model::service_account::ROOT_CA_KEY;

pub const TYPE: &str = "kubernetes.io/service-account-token";
pub const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
pub const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

pub fn annotation<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    secret.metadata.annotations.as_ref()?.get(key).map(String::as_str).filter(|value| !value.is_empty())
}

/// Whether the control plane has issued the Secret's token. Any other is the user's data, and may be the only copy.
fn is_issued(secret: &Secret) -> bool {
    let token = String::from_utf8_lossy(value_of(secret, TOKEN_KEY));
    is_token(secret) && SecretClaims::read(&token).is_some()
}

pub fn is_token(secret: &Secret) -> bool {
    secret.type_.as_deref() == Some(TYPE)
}

/// The keys may have been rotated since the backup, so an issued token is not put back. Returns whether the control
/// plane has to issue a new one.
pub fn keep_current(secret: &mut Secret, current: Option<&Secret>) -> bool {
    if !is_issued(secret) {
        return false;
    }
    let data = secret.data.get_or_insert_default();
    for key in [TOKEN_KEY, ROOT_CA_KEY] {
        match current.and_then(|current| current.data.as_ref()?.get(key)) {
            Some(value) => data.insert(key.to_owned(), value.clone()),
            None => data.remove(key),
        };
    }
    !data.contains_key(TOKEN_KEY)
}
