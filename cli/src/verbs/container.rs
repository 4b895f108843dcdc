//! Which container of a Pod a call is about, as kubectl has it.

use trellis_client::k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use trellis_client::object::{Named, Parts, containers, items};
use trellis_model::ephemeral;

use crate::error::CliError;

/// Names the container of calls that name none.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// The init, regular and ephemeral containers.
pub(crate) fn all(pod: &Pod) -> impl Iterator<Item = Container> {
    containers(pod.spec()).cloned().chain(ephemeral::containers(pod.spec()))
}

/// The status of a container of any type.
pub(crate) fn status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let all = pod.status();
    let lists = [&all.init_container_statuses, &all.container_statuses, &all.ephemeral_container_statuses];
    lists.into_iter().flat_map(items).find(|status| status.name == name)
}

/// The container asked for, be it an init container or a sidecar; else the annotation's; else the first, and a
/// line on stderr when it is one of several.
pub(crate) fn meant(pod: &Pod, asked: Option<&str>) -> Result<String, CliError> {
    let own: Vec<&str> = pod.spec().containers.iter().map(|container| container.name.as_str()).collect();
    let (name, all) = (pod.name(), Vec::from_iter(all(pod).map(|container| container.name)));
    let known = |c: &str| all.iter().any(|n| n == c);
    if let Some(asked) = asked {
        return match known(asked) {
            true => Ok(asked.to_owned()),
            false => Err(CliError::Usage(format!(
                "container {asked:?} is not in pod {name:?}, which has: {}",
                all.join(", ")
            ))),
        };
    }
    match pod.annotation(DEFAULT_CONTAINER) {
        Some(default) if known(default) => return Ok(default.to_owned()),
        Some(default) => eprintln!("Default container name {default:?} not found in pod {name}"),
        None => {}
    }
    let first = own.first().copied().unwrap_or_default().to_owned();
    if own.len() > 1 {
        let init: String = items(&pod.spec().init_containers).map(|i| format!(", {} (init)", i.name)).collect();
        eprintln!("Defaulted container {first:?} out of: {}{init}", own.join(", "));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    #[test]
    fn asked_for_annotated_or_first() {
        let pod = |annotation: Option<&str>| {
            let mut pod = json!({"metadata": {"name": "p"}, "spec": {
                "initContainers": [{"name": "proxy", "restartPolicy": "Always"}],
                "containers": [{"name": "a"}, {"name": "b"}]}});
            if let Some(a) = annotation {
                pod["metadata"]["annotations"] = json!({DEFAULT_CONTAINER: a});
            }
            crate::object::typed::<Pod>(&pod).unwrap()
        };
        for (annotation, asked, want) in [
            (None, None, Some("a")),
            (None, Some("b"), Some("b")),
            (None, Some("proxy"), Some("proxy")),
            (None, Some("c"), None),
            (Some("b"), None, Some("b")),
            (Some("b"), Some("a"), Some("a")),
            (Some("proxy"), None, Some("proxy")),
            (Some("gone"), None, Some("a")),
        ] {
            let got = meant(&pod(annotation), asked);
            assert_eq!(got.as_ref().ok().map(String::as_str), want, "{annotation:?} {asked:?}: {got:?}");
        }
        let told = meant(&pod(None), Some("c")).unwrap_err().to_string();
        assert!(told.contains("which has: proxy, a, b"), "{told}");
    }
}
