//! Finds a Pod's cgroups on the node, and freezes or kills its containers.

use std::{
    fs, io,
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
    Error, Result,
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

    pub(super) fn changed_file(&self, since: i64) -> Result<Option<String>> {
        let mut processes =
            self.cgroups().into_iter().filter_map(|container| cgroup::processes(&container).into_iter().min());
        let found = processes.find_map(|pid| changed_file(format!("/proc/{pid}").as_ref(), since).transpose());
        found.transpose().map_err(Error::io("list a container's files"))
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

/// Searches a process's root file system, without links and other mounts. Python rebuilds its bytecode.
fn changed_file(process: &Path, since: i64) -> io::Result<Option<String>> {
    let table = fs::read_to_string(process.join("mountinfo"))?;
    let mounts = Vec::from_iter(table.lines().filter_map(|line| line.split(' ').nth(4)?.strip_prefix('/')));
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(process.join("root").join(&directory))?.flatten() {
            let path = directory.join(entry.file_name());
            if path.ends_with("__pycache__") || mounts.iter().any(|mount| path.as_os_str() == *mount) {
                continue;
            }
            match entry.metadata() {
                Ok(file) if file.is_dir() => directories.push(path),
                Ok(file) if file.is_file() && file.ctime() >= since => return Ok(Some(format!("/{}", path.display()))),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// The freezer of cgroup v1 holds back SIGKILL, unlike that of v2. This lets the agent end a frozen container on both.
fn thaw_when_killed(container: &[CgroupDir]) {
    let Some(first) = cgroup::processes(container).into_iter().next() else { return };
    while let Ok(status) = fs::read_to_string(format!("/proc/{first}/status")) {
        if has_pending_kill(&status) {
            return cgroup::thaw_all(container);
        }
        thread::sleep(KILL_POLL_PERIOD);
    }
}

fn has_pending_kill(status: &str) -> bool {
    let pending = status.lines().find_map(|line| line.strip_prefix("ShdPnd:")).unwrap_or_default();
    u64::from_str_radix(pending.trim(), 16).is_ok_and(|mask| mask & (1 << (Signal::SIGKILL as u32 - 1)) != 0)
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

    #[test]
    fn only_a_new_file_outside_the_volumes_would_be_lost() -> io::Result<()> {
        let process = tempfile::tempdir()?;
        let process = process.path();
        fs::create_dir_all(process.join("root/www/data"))?;
        fs::write(process.join("mountinfo"), "1 0 0:1 / / rw\n2 1 0:2 / /www/data rw\n")?;
        fs::write(process.join("root/www/data/safe"), "a")?;
        assert_eq!(changed_file(process, 0)?, None);
        fs::write(process.join("root/www/upload"), "a")?;
        assert_eq!(changed_file(process, 0)?.as_deref(), Some("/www/upload"));
        assert_eq!(changed_file(process, i64::MAX)?, None);
        Ok(())
    }
}
