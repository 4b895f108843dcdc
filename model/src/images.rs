//! Which images Pods use and Nodes have, and the annotations for spare copies.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ContainerImage, Node, PodSpec};

/// The annotation of a Node with the images that it is to keep as spare copies. Only the control plane sets it.
pub const SPARE_IMAGES: &str = "trellis.dev/spare-images";
/// The annotation of a Node with the spare copies that its agent has no room for.
pub const DECLINED_IMAGES: &str = "trellis.dev/declined-images";
/// The most entries in a Node's `status.images`, and in each of the annotations.
pub const MAX_PER_NODE: usize = 200;

const DEFAULT_REGISTRY: &str = "docker.io";

/// A reference with its registry and tag, as nodes list it. It is not validated.
pub fn full_name(reference: &str) -> String {
    let (registry, path) = match reference.split_once('/') {
        Some(("index.docker.io", path)) => (DEFAULT_REGISTRY, path),
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
        _ => (DEFAULT_REGISTRY, reference),
    };
    let library = if registry == DEFAULT_REGISTRY && !path.contains('/') { "library/" } else { "" };
    let tag = if path.contains(':') { "" } else { ":latest" };
    format!("{registry}/{library}{path}{tag}")
}

/// A name without its tag and digest.
pub fn repository(name: &str) -> &str {
    let name = name.split_once('@').map_or(name, |(name, _)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// The full names of the images that a Pod needs to start: those of its containers, init containers and volumes.
pub fn of_pod(spec: &PodSpec) -> BTreeSet<String> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    containers.filter_map(|container| container.image.as_deref()).chain(volumes).map(full_name).collect()
}

/// Like [`of_pod`], with the images of ephemeral containers.
pub fn used_by_pod(spec: &PodSpec) -> BTreeSet<String> {
    let ephemeral = spec.ephemeral_containers.iter().flatten().filter_map(|container| container.image.as_deref());
    let mut names = of_pod(spec);
    names.extend(ephemeral.map(full_name));
    names
}

/// A Node's `status.images`.
pub fn of_node(node: &Node) -> &[ContainerImage] {
    node.status.as_ref().and_then(|status| status.images.as_deref()).unwrap_or_default()
}

/// The full names, names with digests, and IDs of a Node's images.
pub fn names_on(node: &Node) -> impl Iterator<Item = &str> {
    let images = of_node(node).iter().take(MAX_PER_NODE);
    images.flat_map(|image| image.names.iter().flatten()).map(String::as_str)
}

/// The names in a Node's [`SPARE_IMAGES`] or [`DECLINED_IMAGES`].
pub fn listed(node: &Node, annotation: &str) -> BTreeSet<String> {
    let text = node.metadata.annotations.as_ref().and_then(|all| all.get(annotation));
    let names = text.into_iter().flat_map(|text| text.split(',')).filter(|name| !name.is_empty());
    names.take(MAX_PER_NODE).map(str::to_owned).collect()
}

/// Sets [`SPARE_IMAGES`] or [`DECLINED_IMAGES`], or removes it if there are no names.
pub fn set_listed(node: &mut Node, annotation: &str, names: &BTreeSet<String>) {
    let annotations = node.metadata.annotations.get_or_insert_default();
    if names.is_empty() {
        annotations.remove(annotation);
    } else {
        let names: Vec<&str> = names.iter().take(MAX_PER_NODE).map(String::as_str).collect();
        annotations.insert(annotation.to_owned(), names.join(","));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_completed_and_reduced_to_their_repository() {
        for (written, full, bare) in [
            ("nginx", "docker.io/library/nginx:latest", "docker.io/library/nginx"),
            ("index.docker.io/team/app:1", "docker.io/team/app:1", "docker.io/team/app"),
            ("host:5000/app", "host:5000/app:latest", "host:5000/app"),
            ("host:5000/app@sha256:ab", "host:5000/app@sha256:ab", "host:5000/app"),
            ("localhost/app:1@sha256:ab", "localhost/app:1@sha256:ab", "localhost/app"),
        ] {
            assert_eq!((full_name(written).as_str(), repository(full)), (full, bare));
        }
    }
}
