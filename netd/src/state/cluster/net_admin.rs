//! Which Pods can change their own network namespace.

use k8s_openapi::api::core::v1::{Pod, SecurityContext};

pub(super) fn is_granted(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let regular = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .map(|container| &container.security_context);
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|container| &container.security_context);
    regular.chain(ephemeral).flatten().any(grants)
}

fn grants(context: &SecurityContext) -> bool {
    let mut added = context.capabilities.iter().flat_map(|capabilities| capabilities.add.iter().flatten());
    let is_enough = |name: &String| matches!(name.to_ascii_uppercase().as_str(), "ALL" | "NET_ADMIN" | "CAP_NET_ADMIN");
    context.privileged == Some(true) || added.any(is_enough)
}
