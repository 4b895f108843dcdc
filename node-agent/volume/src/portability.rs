//! Mounts that work here, but keep a container from starting under a kubelet.

use std::path::Path;

use k8s_openapi::api::core::v1::{Volume, VolumeMount};

use crate::mounts::Resolved;
use crate::payload;

/// Warnings for the Pod's Events. Looks at the volumes before their mount points are created.
pub(crate) fn warnings(mounts: &[Resolved<'_>]) -> Vec<String> {
    let mut warnings = Vec::new();
    for mount in mounts {
        let problems = [mount.problem, of_fields(mount.spec), of_source(mount), of_nesting(mount, mounts)];
        let (name, path) = (&mount.volume.name, mount.destination.display());
        let describe = |problem| format!("Kubernetes would not mount volume {name:?} at {path}: {problem}");
        warnings.extend(problems.into_iter().flatten().map(describe));
    }
    warnings
}

fn of_fields(mount: &VolumeMount) -> Option<&'static str> {
    let is_recursive = mount.recursive_read_only.as_deref().is_some_and(|mode| !matches!(mode, "" | "Disabled"));
    let propagates = mount.mount_propagation.as_deref().is_some_and(|mode| mode != "None");
    let conflicts = is_recursive && (mount.read_only != Some(true) || propagates);
    conflicts.then_some("recursiveReadOnly needs readOnly, and no mountPropagation")
}

fn of_source(mount: &Resolved<'_>) -> Option<&'static str> {
    match mount.volume {
        Volume { image: Some(_), .. } if !mount.source.is_dir() => Some("the subPath of an image must be a directory"),
        Volume { empty_dir: Some(source), .. } => {
            let medium = source.medium.as_deref().unwrap_or_default();
            let is_known = matches!(medium, "" | "Memory") || medium.starts_with("HugePages");
            (!is_known).then_some("its medium is unknown")
        }
        _ => None,
    }
}

fn of_nesting(inner: &Resolved<'_>, mounts: &[Resolved<'_>]) -> Option<&'static str> {
    let above =
        mounts.iter().filter_map(|outer| Some((outer, inner.destination.strip_prefix(&outer.destination).ok()?)));
    let (outer, inside) =
        above.filter(|(_, rest)| *rest != Path::new("")).min_by_key(|(_, rest)| rest.iter().count())?;
    if payload::is_payload(outer.volume) && outer.sub_path.is_none() {
        // The kubelet creates every mount point in these as a directory.
        return (!inner.source.is_dir()).then_some("a file cannot be mounted inside this kind of volume");
    }
    let is_missing = outer.read_only && outer.is_pod_owned() && outer.source.join(inside).symlink_metadata().is_err();
    is_missing.then_some("its mount point does not exist in the read-only volume around it")
}
