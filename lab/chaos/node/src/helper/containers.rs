//! Finds a Pod's cgroups on the node, and freezes or kills its containers.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};
use trellis_proto::patience::stretched;

use crate::{
    Result,
    cgroup::{self, CgroupDir},
    process::Process,
    wait,
};

/// How far below a hierarchy's root a Pod's cgroup may be.
const MAX_POD_DEPTH: usize = 6;
const EXIT_LIMIT: Duration = Duration::from_secs(10);
const KILL_POLL_PERIOD: Duration = Duration::from_millis(100);

/// Some containers of one Pod.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Containers {
    pub pod_uid: String,
    pub ids: Vec<String>,
}

impl Containers {
    /// The cgroups of each container that has processes. Beside cgroup v1, a container may have none in v2.
    fn cgroups(&self) -> Vec<Vec<CgroupDir>> {
        let pod = pod_cgroups(&self.pod_uid);
        let is_populated = |dir: &CgroupDir| !cgroup::processes(std::slice::from_ref(dir)).is_empty();
        let populated =
            |id: &String| pod.iter().filter_map(|pod| container_cgroup(pod, id)).filter(is_populated).collect();
        self.ids.iter().map(populated).filter(|dirs: &Vec<CgroupDir>| !dirs.is_empty()).collect()
    }

    pub(super) fn processes(&self) -> Vec<i32> {
        cgroup::processes(&self.cgroups().concat())
    }

    /// The Pod's shim is not frozen, so it can still enforce `fence-after`.
    pub(super) fn freeze(&self) -> Result<()> {
        for container in self.cgroups() {
            cgroup::freeze(&container, true)?;
            thread::spawn(move || thaw_when_killed(&container));
        }
        Ok(())
    }

    pub(super) fn thaw(&self) -> Result<()> {
        cgroup::thaw_all(&self.cgroups().concat());
        Ok(())
    }

    pub(super) fn count_frozen(&self) -> usize {
        let frozen = self.cgroups().into_iter().filter(|container| cgroup::is_frozen(container));
        frozen.map(|container| cgroup::processes(&container).len()).sum()
    }

    /// Returns the number of processes that there were, when none is left.
    pub(super) fn kill(&self) -> Result<usize> {
        let cgroups = self.cgroups().concat();
        let count = cgroup::processes(&cgroups).len();
        wait::until("the killed processes to exit", stretched(EXIT_LIMIT), || {
            let left = cgroup::processes(&cgroups);
            for pid in &left {
                // It may have exited meanwhile.
                let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
            }
            // The freezer of cgroup v1 holds back SIGKILL. Thawing last means that no process runs again.
            cgroup::thaw_all(&cgroups);
            if left.is_empty() { Ok(count) } else { Err(format!("{left:?} still run")) }
        })
    }
}

/// The oldest process of each container, by its ID. One that is just starting still has the node's root, and is left out.
pub(super) fn running(pod_uid: &str) -> BTreeMap<String, i32> {
    let root = |pid: i32| fs::metadata(format!("/proc/{pid}/root")).ok().map(|root| (root.dev(), root.ino()));
    let container = |path: PathBuf| {
        let id = path.file_stem()?.to_str()?.rsplit('-').next().filter(|name| *name != "shim")?.to_owned();
        let pid = Process::oldest(cgroup::processes(&[CgroupDir { path, controllers: String::new() }]))?.pid;
        (root(pid)? != root(1)?).then_some((id, pid))
    };
    pod_cgroups(pod_uid).iter().flat_map(|pod| subdirectories(&pod.path)).filter_map(container).collect()
}

/// The freezer of cgroup v1 holds back SIGKILL, unlike that of v2. This lets the agent end a frozen container on both.
fn thaw_when_killed(container: &[CgroupDir]) {
    let Some(first) = cgroup::processes(container).into_iter().next() else { return };
    let Ok(process) = procfs::process::Process::new(first) else { return };
    while let Ok(status) = process.status() {
        let has_pending_kill = status.shdpnd & (1 << (Signal::SIGKILL as u32 - 1)) != 0;
        if has_pending_kill {
            return cgroup::thaw_all(container);
        }
        thread::sleep(KILL_POLL_PERIOD);
    }
}

/// The root of each cgroup hierarchy, as the node sees it.
pub(super) fn node_cgroups() -> Vec<CgroupDir> {
    let hierarchies = cgroup::hierarchies().unwrap_or_default().into_iter();
    hierarchies.map(|hierarchy| CgroupDir { controllers: hierarchy.controllers, path: hierarchy.mount_point }).collect()
}

/// The Pod's cgroup in each hierarchy. There is none if the Pod is gone.
pub(super) fn pod_cgroups(pod_uid: &str) -> Vec<CgroupDir> {
    let find_in = |root: CgroupDir| Some(CgroupDir { path: find_pod(&root.path, pod_uid)?, ..root });
    node_cgroups().into_iter().filter_map(find_in).collect()
}

/// Trellis and the kubelet's cgroupfs driver use `podUID`. The systemd driver prefixes the names of the parent slices.
fn find_pod(root: &Path, uid: &str) -> Option<PathBuf> {
    let (plain, slice) = (format!("/pod{uid}"), format!("-pod{}.slice", uid.replace('-', "_")));
    let is_pod = |path: &&PathBuf| path.to_str().is_some_and(|path| path.ends_with(&plain) || path.ends_with(&slice));
    let mut level = vec![root.to_owned()];
    for _ in 0..MAX_POD_DEPTH {
        level = level.iter().flat_map(|parent| subdirectories(parent)).collect();
        if let Some(pod) = level.iter().find(is_pod) {
            return Some(pod.clone());
        }
    }
    None
}

pub(super) fn subdirectories(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

fn container_cgroup(pod: &CgroupDir, id: &str) -> Option<CgroupDir> {
    let is_container = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let runtime = name.strip_suffix(".scope").unwrap_or(&name).strip_suffix(id);
        matches!(runtime, Some("" | "cri-containerd-" | "crio-" | "docker-"))
    };
    Some(CgroupDir { path: subdirectories(&pod.path).find(is_container)?, controllers: pod.controllers.clone() })
}

/// The Pod's oldest process that is not in the node's network namespace: its shim or pause process, which outlives
/// containers.
pub(crate) fn process_in_pod_network(pod_uid: &str) -> Option<i32> {
    let node = fs::read_link("/proc/self/ns/net").ok()?;
    let has_own_network = |pid: &i32| fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|own| own != node);
    Some(Process::oldest(cgroup::processes(&pod_cgroups(pod_uid)).into_iter().filter(has_own_network))?.pid)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn containers_are_found_under_trellis_and_both_drivers_of_the_kubelet() {
        for container in [
            "a/b/c/d/trellis/pod1-2/c0de",
            "kubepods/pod1-2/c0de",
            "kubepods/burstable/pod1-2/crio-c0de",
            "kubepods.slice/kubepods-pod1_2.slice/crio-c0de.scope",
            "kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-pod1_2.slice/cri-containerd-c0de.scope",
            "kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-pod1_2.slice/docker-c0de.scope",
        ] {
            let root = tempfile::tempdir().unwrap();
            let expected = root.path().join(container);
            fs::create_dir_all(expected.with_file_name("crio-conmon-c0de.scope")).unwrap();
            let pod = CgroupDir { controllers: String::new(), path: find_pod(root.path(), "1-2").unwrap() };
            assert_eq!(container_cgroup(&pod, "c0de"), None, "{container}");
            fs::create_dir(&expected).unwrap();
            assert_eq!(container_cgroup(&pod, "c0de").unwrap().path, expected);
            assert_eq!((find_pod(root.path(), "1"), container_cgroup(&pod, "de")), (None, None), "{container}");
        }
    }
}
