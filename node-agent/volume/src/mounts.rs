//! A container's volumeMounts as mounts of its OCI spec, parents before children.
use super::{Places, VolumeError, atomic::MountPoints, subpath};
use crate::variables::expand_whole;
use k8s_openapi::api::core::v1::{Container, Pod};
use oci_spec::runtime::Mount;
use std::path::{Component, Path, PathBuf};
use trellis_shim_protocol::{
    SubPath, defaults,
    volumes::{Volume, Volumes},
};

/// What a container's volumeMounts amount to.
#[derive(Debug, Default)]
pub struct Mounts {
    /// Sorted so that one below another comes after it.
    pub mounts: Vec<Mount>,
    /// Those of `mounts` that are a part of their volume: the shim looks for it again.
    pub sub_paths: Vec<SubPath>,
    /// The volume behind each of `mounts`.
    pub volumes: Volumes,
}

/// A mount path as the kubelet reads it: relative to the root, without `.`, `..` and extra slashes.
pub fn clean(path: &str) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            _ => {}
        }
    }
    clean
}

/// The paths in `volume` on which some container of the Pod mounts another volume.
pub fn nested_in(pod: &Pod, volume: &str) -> MountPoints {
    let mut nested = MountPoints::new();
    let Some(spec) = &pod.spec else { return nested };
    let is_host_path = |name: &str| spec.volumes.iter().flatten().any(|v| v.name == name && v.host_path.is_some());
    let is_set = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
    for c in spec.init_containers.iter().flatten().chain(&spec.containers) {
        let mounts = c.volume_mounts.as_deref().unwrap_or_default();
        for inner in mounts {
            let path = clean(&inner.mount_path);
            let above = mounts.iter().filter_map(|m| Some((m, path.strip_prefix(clean(&m.mount_path)).ok()?)));
            let closest = above.filter(|(_, rest)| *rest != Path::new("")).min_by_key(|(_, rest)| rest.iter().count());
            if let Some((outer, rest)) = closest.filter(|(m, _)| m.name == volume && !is_set(&m.sub_path_expr)) {
                let inside = Path::new(outer.sub_path.as_deref().unwrap_or_default()).join(rest);
                let is_dir = !(is_set(&inner.sub_path) || is_set(&inner.sub_path_expr) || is_host_path(&inner.name));
                nested.insert(inside, is_dir);
            }
        }
    }
    nested
}

/// All mounts of `c`.
pub fn of(pod: &Pod, c: &Container, places: &Places, env: &[(String, String)]) -> Result<Mounts, VolumeError> {
    let volumes = pod.spec.as_ref().and_then(|s| s.volumes.as_deref()).unwrap_or_default();
    let mut out = Vec::new();
    let mut sub_paths = Vec::new();
    let mut named = Volumes::new();
    for m in c.volume_mounts.iter().flatten() {
        let volume = volumes.iter().find(|v| v.name == m.name).ok_or_else(|| VolumeError::Unknown(m.name.clone()))?;
        let root = places.of(volume);
        let destination = clean(&m.mount_path);
        let pod_owned = volume.host_path.is_none() && volume.persistent_volume_claim.is_none() && volume.csi.is_none();
        named.insert(destination.clone(), Volume::new(&m.name, pod_owned));
        let sub = match (&m.sub_path_expr, &m.sub_path) {
            (Some(text), _) if !text.is_empty() => {
                let lacking = |variable| VolumeError::NoValue { volume: m.name.clone(), variable, expr: text.clone() };
                expand_whole(text, env).map_err(lacking)?
            }
            (_, Some(text)) => text.clone(),
            _ => String::new(),
        };
        let source = if sub.is_empty() {
            root
        } else {
            // A missing subPath is created, except in an image.
            let exists = if volume.image.is_some() {
                trellis_sandbox::subpath::open(&root, Path::new(&sub)).map(drop)
            } else {
                Ok(())
            };
            let real = exists.and_then(|()| subpath::resolve(&root, &sub)).map_err(|source| VolumeError::SubPath {
                volume: m.name.clone(),
                // Unexpanded: a variable may hold a Secret's value.
                sub_path: m.sub_path_expr.clone().filter(|expr| !expr.is_empty()).unwrap_or_else(|| sub.clone()),
                source,
            })?;
            sub_paths.push(SubPath { destination: destination.clone(), volume: root, path: sub.into() });
            real
        };
        // What the control plane writes is not the container's to change, as in Kubernetes.
        let payload = volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.projected.is_some()
            || volume.downward_api.is_some();
        let read_only_claim = volume.persistent_volume_claim.as_ref().is_some_and(|c| c.read_only == Some(true));
        let read_only_source = read_only_claim || volume.csi.as_ref().is_some_and(|c| c.read_only == Some(true));
        let read_only = payload || volume.image.is_some() || read_only_source || m.read_only == Some(true);
        let in_run = volume.secret.is_some() || volume.projected.is_some();
        out.push(mount(&source, &destination.to_string_lossy(), read_only, in_run, m.mount_propagation.as_deref()));
    }
    out.sort_by_key(|m: &Mount| m.destination().components().count());
    Ok(Mounts { mounts: out, sub_paths, volumes: named })
}

/// Can a file of the agent's be mounted where it should be, given the volume that is mounted above it? What is there
/// must be a file, or else the volume take a new one; the node's `/dev` is no place for that.
pub fn has_place(file: &Mount, volumes: &[Mount]) -> bool {
    let above = volumes.iter().filter(|v| v.destination() != file.destination());
    let above = above.filter_map(|v| Some((v, file.destination().strip_prefix(v.destination()).ok()?)));
    let Some((volume, inside)) = above.min_by_key(|(_, inside)| inside.components().count()) else { return true };
    let source = volume.source().as_deref().unwrap_or(Path::new("/"));
    match source.join(inside).symlink_metadata() {
        Ok(there) => there.is_file(),
        Err(_) => {
            let read_only = volume.options().iter().flatten().any(|o| o == "ro");
            !read_only && volume.destination() != Path::new("/dev")
        }
    }
}

/// `in_run`: its source lies in `/run`, where Debian and Ubuntu let nothing be executed. A container's scripts are.
fn mount(source: &Path, destination: &str, read_only: bool, in_run: bool, propagation: Option<&str>) -> Mount {
    let propagation = match propagation {
        Some("HostToContainer") => "rslave",
        Some("Bidirectional") => "rshared",
        _ => "rprivate",
    };
    let mode = if read_only { "ro" } else { "rw" };
    let mut options = vec!["rbind", propagation, mode];
    options.extend(in_run.then_some("rexec"));
    defaults::mount(destination, "bind", &source.to_string_lossy(), &options)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_is_mounted_in_a_volume_where_that_has_a_place_for_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("hosts"), "").unwrap();
        std::os::unix::fs::symlink("/run/resolv.conf", dir.path().join("resolv.conf")).unwrap();
        let source = dir.path().to_str().unwrap();
        let volume = |at: &str, read_only| defaults::bind(source, at, read_only);
        let fits = |place: &str, volumes: &[Mount]| has_place(&defaults::bind("/x", place, false), volumes);
        for (place, volumes, wanted) in [
            ("/etc/hosts", vec![], true),
            ("/etc/hosts", vec![volume("/data", true), volume("/etc/hosts", true)], true),
            ("/etc/hosts", vec![volume("/etc", true)], true),
            ("/etc/hostname", vec![volume("/etc", true)], false),
            ("/etc/hostname", vec![volume("/etc", false)], true),
            ("/etc/resolv.conf", vec![volume("/etc", false)], false),
            ("/dev/termination-log", vec![volume("/dev", false)], false),
            ("/var/log/last", vec![volume("/var", true), volume("/var/log", false)], true),
            ("/var/log/last", vec![volume("/var", false), volume("/var/log", true)], false),
        ] {
            assert_eq!(fits(place, &volumes), wanted, "{place} {volumes:?}");
        }
    }

    #[test]
    fn scripts_of_volumes_that_lie_in_run_can_be_executed() {
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": {
            "containers": [{"name": "c", "volumeMounts": [
                {"name": "s", "mountPath": "/s"}, {"name": "p", "mountPath": "/p"}, {"name": "e", "mountPath": "/e"}]}],
            "volumes": [{"name": "s", "secret": {"secretName": "x"}}, {"name": "p", "projected": {"sources": []}},
                {"name": "e", "emptyDir": {}}]}}))
        .unwrap();
        let places = Places { disk: "/disk".into(), memory: "/run/memory".into(), ..Places::default() };
        let mounts = of(&pod, &pod.spec.as_ref().unwrap().containers[0], &places, &[]).unwrap().mounts;
        for m in &mounts {
            let freed = m.options().iter().flatten().any(|o| o == "rexec");
            assert_eq!(freed, m.source().as_ref().unwrap().starts_with("/run"), "{m:?}");
        }
        assert_eq!(mounts.len(), 3);
    }

    #[test]
    fn nested_mounts_are_found_however_their_paths_are_written() {
        let pod: Pod =
            serde_json::from_value(serde_json::json!({"spec": {"containers": [{"name": "c", "volumeMounts": [
            {"name": "outer", "mountPath": "conf/"}, {"name": "inner", "mountPath": "/x/../conf//tls"},
            {"name": "other", "mountPath": "/conf/tls/deeper"}, {"name": "other", "mountPath": "/config"},
            {"name": "other", "mountPath": "/conf/a", "subPath": "a"}]}]}}))
            .unwrap();
        assert_eq!(nested_in(&pod, "outer"), MountPoints::from([("a".into(), false), ("tls".into(), true)]));
        assert_eq!(nested_in(&pod, "inner"), MountPoints::from([("deeper".into(), true)]));
    }

    #[test]
    fn an_error_does_not_show_what_a_sub_path_expands_to() {
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": {"volumes": [{"name": "e", "emptyDir": {}}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "e", "mountPath": "/e", "subPathExpr": "$(KEY)"}]}]}}))
        .unwrap();
        let places = Places { disk: "/disk".into(), memory: "/run/memory".into(), ..Places::default() };
        let env = [("KEY".to_owned(), "../hidden".to_owned())];
        let error = of(&pod, &pod.spec.as_ref().unwrap().containers[0], &places, &env).unwrap_err().to_string();
        assert!(error.contains("$(KEY)") && !error.contains("hidden"), "{error}");
    }
}
