//! User namespaces for Pods with `hostUsers: false`.

pub(crate) mod ranges;

use std::path::{Path, PathBuf};
use std::process::Command;

use k8s_openapi::api::core::v1::{Container, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, Pod};
use oci_spec::runtime::Spec;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_shim_protocol::userns::{self, IdRange};

/// What a node does with `hostUsers: false`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Mode {
    /// The Pod runs in a user namespace, or not at all
    Enforce,
    /// The Pod runs with the node's user IDs, and gets a warning Event
    Ignore,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error("user or group ID {0} is outside the Pod's user namespace: hostUsers: false allows 0 to 65535")]
    Id(u32),
    #[error("cannot mount {} with Bidirectional propagation when hostUsers is false", .0.display())]
    Bidirectional(PathBuf),
}

pub(crate) fn is_requested(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false))
}

/// Whether a running sandbox has a user namespace, whichever release or [`Mode`] started it.
pub(crate) fn is_active(shim_dir: &Path) -> bool {
    shim_dir.join(userns::FILE).exists()
}

/// What this node declares. Blocks while the shim's program tests the kernel.
pub(crate) fn node_capabilities(mode: Mode, shim: &Path, data_dir: &Path) -> Capabilities {
    let all = Capabilities::supported();
    if mode == Mode::Ignore {
        return all;
    }
    let why = match Command::new(shim).arg(userns::CHECK_COMMAND).arg(data_dir).output() {
        Ok(output) if output.status.success() => return all,
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("cannot run {}: {error}", shim.display()),
    };
    tracing::warn!(why, "this node does not support user namespaces, and takes no Pods with hostUsers: false");
    all.without(Capability::UserNamespaces)
}

/// The default handler in the Node's `status.runtimeHandlers`, where Kubernetes' tools look for user namespaces.
pub(crate) fn runtime_handler(mode: Mode, declared: Capabilities) -> NodeRuntimeHandler {
    let features = NodeRuntimeHandlerFeatures {
        recursive_read_only_mounts: Some(true),
        user_namespaces: Some(mode == Mode::Enforce && declared.contains(Capability::UserNamespaces)),
    };
    NodeRuntimeHandler { name: Some(String::new()), features: Some(features) }
}

/// Completes the spec of a container whose sandbox [`is_active`].
pub(crate) fn apply(spec: &mut Spec, container: &Container) -> Result<(), Unsupported> {
    if let Some(process) = spec.process() {
        let user = process.user();
        let mut ids = [user.uid(), user.gid()].into_iter().chain(user.additional_gids().iter().flatten().copied());
        if let Some(id) = ids.find(|id| *id >= IdRange::LENGTH) {
            return Err(Unsupported::Id(id));
        }
    }
    let mut mounts = spec.mounts().iter().flatten();
    if let Some(shared) = mounts.find(|mount| mount.options().iter().flatten().any(|option| option == "rshared")) {
        return Err(Unsupported::Bidirectional(shared.destination().clone()));
    }
    let proc_mount = container.security_context.as_ref().and_then(|context| context.proc_mount.as_deref());
    if let (Some("Unmasked"), Some(linux)) = (proc_mount, spec.linux_mut()) {
        linux.set_masked_paths(None).set_readonly_paths(None);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_shim_protocol::defaults;

    use super::*;

    #[test]
    fn proc_is_unmasked_on_request() {
        for (mode, is_masked) in [("Default", true), ("Unmasked", false)] {
            let container = json!({"name": "c", "securityContext": {"procMount": mode}});
            let mut spec = defaults::base_spec(Vec::new());
            apply(&mut spec, &serde_json::from_value(container).unwrap()).unwrap();
            let linux = spec.linux().as_ref().unwrap();
            assert_eq!([linux.masked_paths().is_some(), linux.readonly_paths().is_some()], [is_masked; 2]);
        }
    }

    #[test]
    fn unmapped_ids_and_bidirectional_mounts_are_refused() {
        let (mut spec, container) = (defaults::base_spec(Vec::new()), Container::default());
        for (group, expected) in [(65_536, Err(Unsupported::Id(65_536))), (65_535, Ok(()))] {
            spec.process_mut().as_mut().unwrap().user_mut().set_additional_gids(Some(vec![group]));
            assert_eq!(apply(&mut spec, &container), expected);
        }
        spec.set_mounts(Some(vec![defaults::mount("/data", "bind", "/source", &["rbind", "rshared"])]));
        assert_eq!(apply(&mut spec, &container), Err(Unsupported::Bidirectional("/data".into())));
    }

    #[test]
    fn only_a_node_that_maps_ids_reports_the_runtime_feature() {
        let all = Capabilities::supported();
        let unable = all.without(Capability::UserNamespaces);
        for (mode, declared, expected) in
            [(Mode::Enforce, all, true), (Mode::Enforce, unable, false), (Mode::Ignore, all, false)]
        {
            assert_eq!(runtime_handler(mode, declared).features.unwrap().user_namespaces, Some(expected), "{mode:?}");
        }
    }

    #[test]
    fn a_node_that_fails_the_check_takes_such_pods_only_if_it_ignores_the_field() {
        for (mode, shim, expected) in
            [(Mode::Enforce, "true", true), (Mode::Enforce, "false", false), (Mode::Ignore, "false", true)]
        {
            let declared = node_capabilities(mode, Path::new(shim), Path::new("/"));
            assert_eq!(declared.contains(Capability::UserNamespaces), expected, "{mode:?} {shim}");
        }
    }
}
