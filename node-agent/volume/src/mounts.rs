//! A container's volumeMounts as mounts of its OCI spec, parents before children.
use super::{Places, VolumeError, atomic::MountPoints, local, payload, portability};
use crate::subpath::{self, OnNode};
use crate::variables::expand_whole;
use k8s_openapi::api::core::v1::{Container, Pod, Volume as PodVolume, VolumeMount};
use oci_spec::runtime::Mount;
use std::io;
use std::path::{Component, Path, PathBuf};
use trellis_sandbox::mountinfo::MountTable;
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
    /// What a kubelet would refuse.
    pub warnings: Vec<String>,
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

/// All mounts of `c`. Creates the missing host paths and subPaths.
pub fn of(pod: &Pod, c: &Container, places: &Places, env: &[(String, String)]) -> Result<Mounts, VolumeError> {
    let volumes = pod.spec.as_ref().and_then(|s| s.volumes.as_deref()).unwrap_or_default();
    let mut resolved: Vec<Resolved<'_>> = Vec::new();
    for m in c.volume_mounts.iter().flatten() {
        let volume = volumes.iter().find(|v| v.name == m.name).ok_or_else(|| VolumeError::Unknown(m.name.clone()))?;
        let mount = Resolved::new(m, volume, places, env)?;
        // Of two spellings of one path, the later covers the earlier.
        resolved.retain(|earlier| earlier.destination != mount.destination);
        resolved.push(mount);
    }
    resolved.sort_by_key(|mount| mount.destination.components().count());
    let mut all = Mounts { warnings: portability::warnings(&resolved), ..Mounts::default() };
    let mut ephemeral = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let is_ephemeral = ephemeral.any(|other| other.name == c.name);
    for mount in resolved {
        all.mounts.push(mount.to_oci(places, is_ephemeral));
        all.volumes.insert(mount.destination.clone(), Volume::new(&mount.volume.name, mount.is_pod_owned()));
        all.sub_paths.extend(mount.sub_path);
    }
    Ok(all)
}

/// A volumeMount, and what it refers to on the node.
pub(crate) struct Resolved<'a> {
    pub spec: &'a VolumeMount,
    pub volume: &'a PodVolume,
    pub source: PathBuf,
    pub destination: PathBuf,
    pub sub_path: Option<SubPath>,
    pub read_only: bool,
    /// Why the kubelet would not have found the source.
    pub problem: Option<&'static str>,
}

impl<'a> Resolved<'a> {
    fn new(
        spec: &'a VolumeMount,
        volume: &'a PodVolume,
        places: &Places,
        env: &[(String, String)],
    ) -> Result<Self, VolumeError> {
        let expression = spec.sub_path_expr.as_ref().filter(|text| !text.is_empty());
        let sub = match expression {
            Some(text) => {
                let lacking =
                    |variable| VolumeError::NoValue { volume: spec.name.clone(), variable, expr: text.clone() };
                expand_whole(text, env).map_err(lacking)?
            }
            None => spec.sub_path.clone().unwrap_or_default(),
        };
        let read_only_claim = volume.persistent_volume_claim.as_ref().is_some_and(|c| c.read_only == Some(true));
        let read_only_source = read_only_claim
            || volume.csi.as_ref().is_some_and(|c| c.read_only == Some(true))
            || volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only == Some(true));
        // What the control plane writes is not the container's to change, as in Kubernetes.
        let is_fixed = payload::is_payload(volume) || volume.image.is_some();
        let mut mount = Self {
            spec,
            volume,
            source: places.of(volume),
            destination: clean(&spec.mount_path),
            sub_path: None,
            read_only: is_fixed || read_only_source || spec.read_only == Some(true),
            problem: None,
        };
        if let Some(host) = &volume.host_path {
            let may_create = matches!(host.type_.as_deref(), None | Some("" | "DirectoryOrCreate"));
            if may_create && !mount.source.exists() {
                mount.problem = (!sub.is_empty()).then_some("a hostPath with a subPath must exist, or have a type");
                local::host_path(&volume.name, host)?;
            }
            // Here, so that /proc/self and /proc/net mean a process of the node.
            mount.source = mount.source.canonicalize().unwrap_or(mount.source);
        }
        if !sub.is_empty() {
            mount.descend(Path::new(&sub)).map_err(|source| VolumeError::SubPath {
                volume: spec.name.clone(),
                // Unexpanded: a variable may hold a Secret's value.
                sub_path: expression.unwrap_or(&sub).clone(),
                source,
            })?;
        }
        Ok(mount)
    }

    fn descend(&mut self, sub: &Path) -> io::Result<()> {
        let root = self.source.clone();
        let mut path = sub.to_owned();
        match subpath::on_node(&root, sub) {
            OnNode::Same => {}
            OnNode::Inside(inside) => path = inside,
            OnNode::Refused => self.problem = Some("a link in its subPath leads out of the volume"),
        }
        // A missing subPath is created, except in an image.
        if self.volume.image.is_some() {
            trellis_sandbox::subpath::open(&root, &path)?;
        }
        self.source = subpath::resolve(&root, &path)?;
        self.sub_path = Some(SubPath { destination: self.destination.clone(), volume: root, path });
        Ok(())
    }

    pub(crate) fn is_pod_owned(&self) -> bool {
        let PodVolume { host_path, persistent_volume_claim, csi, nfs, .. } = self.volume;
        host_path.is_none() && persistent_volume_claim.is_none() && csi.is_none() && nfs.is_none()
    }

    fn to_oci(&self, places: &Places, is_ephemeral: bool) -> Mount {
        let wants_recursion = matches!(self.spec.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
        let is_recursive = wants_recursion && self.spec.read_only == Some(true);
        let propagation = match self.spec.mount_propagation.as_deref() {
            Some("HostToContainer") => Some("rslave"),
            Some("Bidirectional") => Some("rshared"),
            _ if is_recursive => Some("rprivate"),
            // Its tmpfs may be newer than the sandbox, so the shim must take it from the node.
            _ if is_ephemeral && payload::is_payload(self.volume) => Some("rprivate"),
            // Nothing is ever mounted in it, and the shim has less to do.
            _ if payload::is_payload(self.volume) => None,
            _ if self.holds_other_volumes(places) => Some("rslave"),
            _ => Some("rprivate"),
        };
        // The kubelet leaves out the mounts inside a subPath.
        let is_shallow = self.sub_path.is_some();
        let mut options = vec![if is_shallow { "bind" } else { "rbind" }];
        options.extend(propagation);
        options.push(if self.read_only { "ro" } else { "rw" });
        options.extend(is_recursive.then_some("rro"));
        // These lie in `/run`, where Debian and Ubuntu let nothing be executed. A container's scripts are.
        options.extend((self.volume.secret.is_some() || self.volume.projected.is_some()).then_some("rexec"));
        defaults::mount(&self.destination.to_string_lossy(), "bind", &self.source.to_string_lossy(), &options)
    }

    /// A private copy of other Pods' mounts would keep their volumes busy after the node has unmounted them.
    fn holds_other_volumes(&self, places: &Places) -> bool {
        let holds = |path: &Path| path.starts_with(&self.source);
        let holds_disk_image = |table: MountTable| {
            let mut images = table.mounts().filter(|mount| mount.source.to_string_lossy().starts_with("/dev/loop"));
            images.any(|image| image.mount_point != self.source && holds(&image.mount_point))
        };
        self.volume.host_path.is_some()
            && (holds(&places.disk) || holds(&places.kubelet) || MountTable::own().is_ok_and(holds_disk_image))
    }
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
