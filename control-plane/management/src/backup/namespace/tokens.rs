//! Secrets of type `kubernetes.io/service-account-token`.

use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use trellis_apiserver::auth::secret_token::{SecretClaims, TOKEN_KEY, value_of};
use trellis_model::service_account::ROOT_CA_KEY;

use super::contents::Contents;
use crate::pki::token_secrets::{ACCOUNT_NAME, ACCOUNT_UID, TYPE, annotation};

/// Whether the control plane has issued the Secret's token. Any other is the user's data, and may be the only copy.
fn is_issued(secret: &Secret) -> bool {
    let token = String::from_utf8_lossy(value_of(secret, TOKEN_KEY));
    is_token(secret) && SecretClaims::read(&token).is_some()
}

pub(super) fn is_token(secret: &Secret) -> bool {
    secret.type_.as_deref() == Some(TYPE)
}

/// The keys may have been rotated since the backup, so an issued token is not put back. Returns whether the control
/// plane has to issue a new one.
pub(crate) fn keep_current(secret: &mut Secret, current: Option<&Secret>) -> bool {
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

/// Whether the Secret once had a token for an account that exists, and has none now.
pub(super) fn awaits_token(secret: &Secret, contents: &Contents) -> bool {
    let account = annotation(secret, ACCOUNT_NAME).and_then(|name| contents.get::<ServiceAccount>(name));
    let has_account = account.is_some_and(|account| account.metadata.uid.as_deref() == annotation(secret, ACCOUNT_UID));
    is_token(secret) && has_account && value_of(secret, TOKEN_KEY).is_empty()
}
