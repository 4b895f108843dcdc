//! How a Pod gets the token of its ServiceAccount: facts that admission, the API server and the node agent share.

use k8s_openapi::api::core::v1::{PodSpec, ServiceAccountTokenProjection, Volume};

/// The ServiceAccount of a Pod that names none.
pub const DEFAULT: &str = "default";
/// The ConfigMap in every Namespace that holds the cluster's CA certificate.
pub const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";
/// The certificate's key in that ConfigMap.
pub const ROOT_CA_KEY: &str = "ca.crt";
/// The lifetime of a token whose request names none.
pub const DEFAULT_TOKEN_SECONDS: i64 = 3600;
/// The shortest lifetime of a token.
pub(crate) const MIN_TOKEN_SECONDS: i64 = 600;
/// The longest lifetime of a token.
pub(crate) const MAX_TOKEN_SECONDS: i64 = 1 << 32;

/// The name of the Pod's ServiceAccount.
pub fn name_of(spec: &PodSpec) -> &str {
    let named = [&spec.service_account_name, &spec.service_account].into_iter().flatten().find(|name| !name.is_empty());
    named.map_or(DEFAULT, String::as_str)
}

/// The tokens that a volume projects.
pub fn tokens_in(volume: &Volume) -> impl Iterator<Item = &ServiceAccountTokenProjection> {
    let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    sources.filter_map(|source| source.service_account_token.as_ref())
}

/// The tokens that a Pod's volumes project.
pub fn tokens_of(spec: &PodSpec) -> impl Iterator<Item = &ServiceAccountTokenProjection> {
    spec.volumes.iter().flatten().flat_map(tokens_in)
}

/// The user who owns a Pod's token files: the `runAsUser` that all of its containers have in common.
pub fn token_owner(spec: &PodSpec) -> Option<i64> {
    let of_pod = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let regular = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|c| &c.security_context);
    let contexts = regular.chain(spec.ephemeral_containers.iter().flatten().map(|c| &c.security_context));
    let mut users = contexts.map(|context| context.as_ref().and_then(|context| context.run_as_user).or(of_pod));
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)
}

/// Whether only the [`token_owner`] and the `fsGroup` may read a Pod's token files.
pub fn has_private_tokens(spec: &PodSpec) -> bool {
    token_owner(spec).is_some() || spec.security_context.as_ref().is_some_and(|context| context.fs_group.is_some())
}

/// Why a token cannot have this lifetime, if it cannot.
pub fn lifetime_problem(seconds: i64) -> Option<&'static str> {
    match seconds {
        ..MIN_TOKEN_SECONDS => Some("may not specify a duration less than 10 minutes"),
        MIN_TOKEN_SECONDS..=MAX_TOKEN_SECONDS => None,
        _ => Some("may not specify a duration larger than 2^32 seconds"),
    }
}
