//! Where projected volumes find a Pod's ServiceAccount tokens: in a Secret that exists only on the node.
use k8s_openapi::api::core::v1::{Pod, ServiceAccountTokenProjection};
use trellis_model::service_account::DEFAULT_TOKEN_SECONDS;

/// The name of the Secret that holds a Pod's tokens. No object of the API can have it.
pub fn secret_name(pod: &Pod) -> String {
    format!("Tokens_{}", pod.metadata.uid.as_deref().unwrap_or_default())
}

/// The key of a token in that Secret.
pub fn secret_key(source: &ServiceAccountTokenProjection) -> String {
    format!("{}/{}", lifetime(source), source.audience.as_deref().unwrap_or_default())
}

/// The requested lifetime in seconds.
pub fn lifetime(source: &ServiceAccountTokenProjection) -> i64 {
    source.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS)
}
