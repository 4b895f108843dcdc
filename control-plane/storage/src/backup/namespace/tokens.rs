//! Secrets of type `kubernetes.io/service-account-token`.

use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use trellis_apiserver::auth::secret_token::{TOKEN_KEY, value_of};
use trellis_base::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, annotation, is_token};

use super::contents::Contents;

/// Whether the Secret once had a token for an account that exists, and has none now.
pub(super) fn awaits_token(secret: &Secret, contents: &Contents) -> bool {
    let account = annotation(secret, ACCOUNT_NAME).and_then(|name| contents.get::<ServiceAccount>(name));
    let has_account = account.is_some_and(|account| account.metadata.uid.as_deref() == annotation(secret, ACCOUNT_UID));
    is_token(secret) && has_account && value_of(secret, TOKEN_KEY).is_empty()
}
