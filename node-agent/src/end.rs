//! Ending all Pods of this machine from outside the daemon: before the machine goes down (their
//! processes belong to no service, so nobody else would ask them to end before they are killed),
//! and when it leaves its cluster. The daemon must not run: it would start them again.
mod announcement;

use self::announcement::Announcement;
use crate::{
    pod::{shutdown::RunningPod, steps::sandbox::cgroup_path},
    runtime::shim::{Shim, ShimError},
    state::persist::{self, PodDir},
    volume,
};
use k8s_openapi::api::core::v1::Pod;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::task::JoinSet;
use trellis_sandbox::{
    Cleanup,
    cgroup::{CgroupRoot, Cgroups},
    cleanup,
};

/// How long processes and cgroups may take to vanish.
const VANISH_WITHIN: Duration = Duration::from_secs(10);
/// Every container of a Pod is below it.
const ALL_PODS: &str = "trellis";

/// What to end, and how.
#[derive(Clone, Debug)]
pub struct Ending {
    /// `/etc/trellis`
    pub config_dir: PathBuf,
    /// `/run/trellis`
    pub run_dir: PathBuf,
    /// `/var/lib/trellis/node-agent`
    pub data_dir: PathBuf,
    /// As the daemon's.
    pub cgroup_root: String,
    /// The node's address, for the hooks of Pods on its network.
    pub host_ip: Option<String>,
    /// Caps each Pod's grace period.
    pub grace: Duration,
    /// Also remove what the Pods leave: cgroups, mounts, folders.
    pub remove: bool,
}

/// What happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ended {
    /// Pods that ran.
    pub pods: usize,
    /// Containers that were killed when the grace was over.
    pub killed: usize,
    /// Pods whose leftovers were removed.
    pub removed: usize,
}

/// Terminates all Pods, the critical ones after the others. Unless they are removed too, it first announces the
/// shutdown and lets their traffic move to other nodes, and it unmounts their CSI volumes. Idempotent.
///
/// # Errors
/// Those of the first Pod that cannot be ended or removed; the others are ended all the same.
pub(crate) fn end_pods(what: &Ending) -> anyhow::Result<Ended> {
    crate::transfer::thaw_abandoned(&what.run_dir, &what.cgroup_root);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut done, failed) = runtime.block_on(terminate_all(what));
    runtime.shutdown_background();
    if what.remove {
        // Whatever shims refused is killed by its cgroup now.
        done.removed = remove(what)?;
        return Ok(done);
    }
    volume::kubelet::unmount_nfs(&what.data_dir);
    failed.map_or(Ok(done), Err)
}

/// Runs `DEL` for every Pod that has CNI plugins, and removes the `trellis` plugin.
pub(crate) fn remove_cni_state(settings: &trellis_cni::Settings, data_dir: &Path) -> anyhow::Result<()> {
    let cni = trellis_cni::Runtime::new(settings.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for uid in persist::known_uids(data_dir) {
        if let Err(error) = runtime.block_on(cni.delete_once(PodDir::new(data_dir, &uid).path())) {
            tracing::warn!(uid, %error, "cannot clean up after a Pod's CNI plugins");
        }
    }
    Ok(trellis_cni::plugin::uninstall(settings)?)
}

async fn announce(what: &Ending) -> Option<Announcement> {
    let made = Announcement::make(&what.config_dir, &what.run_dir).await;
    let announcement = made.inspect_err(|error| tracing::warn!("cannot announce the shutdown: {error:#}")).ok()?;
    let shims = what.run_dir.join("shims");
    for uid in persist::entry_names(&shims) {
        if let Some(pod) = persist::read_json::<Pod>(&PodDir::new(&what.data_dir, &uid).object()) {
            tokio::spawn(announcement.clone().keep_confirming(pod.metadata, Shim::at(&shims.join(&uid))));
        }
    }
    announcement.drain(what.grace).await;
    Some(announcement)
}

/// Also returns the first failure.
async fn terminate_all(what: &Ending) -> (Ended, Option<anyhow::Error>) {
    let announcement = if what.remove { None } else { announce(what).await };
    let shims = what.run_dir.join("shims");
    let mut failed = None;
    let mut loading = JoinSet::new();
    // A Pod counts as running until its shim is known to have exited.
    let mut running: BTreeSet<String> = persist::entry_names(&shims).into_iter().collect();
    for uid in running.clone() {
        let (shim, data_dir, host_ip) = (Shim::at(&shims.join(&uid)), what.data_dir.clone(), what.host_ip.clone());
        loading.spawn(async move { (uid.clone(), RunningPod::load(shim, &uid, &data_dir, host_ip).await) });
    }
    let mut pods = Vec::new();
    for (uid, loaded) in join_all(loading, &mut failed).await {
        match loaded {
            Some(pod) => pods.push(pod),
            None => drop(running.remove(&uid)),
        }
    }
    let mut done = Ended { pods: pods.len(), ..Ended::default() };
    let mut volumes = volume::csi::Shutdown::new(&what.data_dir);
    let with_volumes = volumes.pods();
    // The Pods of a storage driver must outlive the volumes that they serve, whatever their priority.
    let may_serve =
        |pod: &RunningPod| !with_volumes.is_empty() && pod.is_privileged() && !with_volumes.contains(&pod.uid);
    let (last, first): (Vec<_>, Vec<_>) = pods.into_iter().partition(|pod| pod.is_critical() || may_serve(pod));
    let (critical_users, last): (Vec<_>, Vec<_>) = last.into_iter().partition(|pod| with_volumes.contains(&pod.uid));
    for group in [first, critical_users, last] {
        let mut terminating = JoinSet::new();
        for pod in group {
            let (grace, cgroup_root) = (what.grace, what.cgroup_root.clone());
            let (uid, metadata, announcement) = (pod.uid.clone(), pod.metadata().clone(), announcement.clone());
            let dir = PodDir::new(&what.data_dir, &uid);
            terminating.spawn(async move {
                let killed = pod.terminate(grace, cgroup_root).await;
                if let Some(announcement) = announcement.filter(|_| killed.is_ok()) {
                    announcement.report_stopped(&metadata, dir).await;
                }
                (uid, killed)
            });
        }
        for (uid, killed) in join_all(terminating, &mut failed).await {
            running.remove(&uid);
            done.killed += killed;
        }
        if !what.remove {
            release_volumes(&mut volumes, &running, announcement.as_ref()).await;
        }
    }
    (done, failed)
}

/// Lets other nodes have the CSI volumes that no running Pod uses.
async fn release_volumes(volumes: &mut volume::csi::Shutdown, running: &BTreeSet<String>, to: Option<&Announcement>) {
    let released = volumes.release(running).await;
    if let Some(announcement) = to
        && !released.is_empty()
    {
        announcement.report_unmounted(&released).await;
    }
}

/// The results of the tasks that succeed, each of which names its Pod's UID. Keeps the first failure.
async fn join_all<T: 'static>(
    mut tasks: JoinSet<(String, Result<T, ShimError>)>,
    failed: &mut Option<anyhow::Error>,
) -> Vec<(String, T)> {
    let mut results = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        let error = match joined {
            Ok((uid, Ok(result))) => {
                results.push((uid, result));
                continue;
            }
            Ok((uid, Err(error))) => anyhow::Error::from(error).context(format!("pod {uid}")),
            Err(panic) => panic.into(),
        };
        tracing::warn!("cannot terminate a Pod: {error:#}");
        failed.get_or_insert(error);
    }
    results
}

fn remove(what: &Ending) -> anyhow::Result<usize> {
    let root = CgroupRoot::parse(&what.cgroup_root);
    let uids = persist::uids_with_state(&what.run_dir, &what.data_dir);
    let (mut removed, mut failed) = (0, None);
    for uid in &uids {
        match remove_one(what, &root, uid) {
            Ok(()) => removed += 1,
            Err(error) => {
                tracing::warn!(uid, %error, "cannot clean up after a Pod");
                failed.get_or_insert(error.context(format!("pod {uid}")));
            }
        }
    }
    let all = Cgroups::detect(&root)?.group(ALL_PODS);
    let emptied = all.kill(VANISH_WITHIN).and_then(|_| all.remove(VANISH_WITHIN));
    match failed {
        Some(error) => Err(error),
        None => {
            emptied?;
            volume::csi::detach_all(&what.data_dir)?;
            volume::store::Store::new(&what.data_dir).unmount_all()?;
            Ok(removed)
        }
    }
}

fn remove_one(what: &Ending, root: &CgroupRoot, uid: &str) -> anyhow::Result<()> {
    cleanup(&Cleanup {
        cgroup_root: root.clone(),
        cgroup_path: cgroup_path(uid),
        dirs: vec![what.run_dir.join("shims").join(uid)],
        within: VANISH_WITHIN,
    })?;
    volume::kubelet::remove_recorded(&what.data_dir, uid)?;
    volume::local::remove(&volume::memory_dir(&what.run_dir, uid))?;
    Ok(volume::local::remove(&PodDir::new(&what.data_dir, uid).volumes())?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn where_nothing_runs_nothing_is_ended() {
        let dir = tempfile::tempdir().unwrap();
        let shim = dir.path().join("run/shims/a");
        std::fs::create_dir_all(&shim).unwrap();
        let what = Ending {
            config_dir: dir.path().join("etc"),
            run_dir: dir.path().join("run"),
            data_dir: dir.path().join("data"),
            cgroup_root: "own".to_owned(),
            host_ip: None,
            grace: Duration::from_secs(1),
            remove: false,
        };
        assert_eq!(end_pods(&what).unwrap(), Ended::default());
        assert!(shim.exists(), "nothing was to be removed");
    }
}
