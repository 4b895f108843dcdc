//! Freezes the containers of Pods. Their shims keep running, so logs and exit codes are not lost.
//!
//! Each frozen Pod has a marker in the run directory, from which the next agent thaws it after a crash.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_proto::file::FileError;
use trellis_proto::patience::stretched;
use trellis_sandbox::cgroup::{Cgroup, CgroupRoot, Cgroups};
use trellis_shim_protocol::launch::cgroup_path;

use super::context::Context;
use super::error::TransferError;
use super::volume::{User, Volume, list};
use crate::nfs;
use crate::store::{create_marker, remove_record};

/// A process in a long `fsync` freezes or dies only when that returns.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const NFS_CHECK_PERIOD: Duration = Duration::from_secs(2);

fn markers(run_dir: &Path) -> PathBuf {
    run_dir.join("agent").join("frozen")
}

/// The cgroups of the Pod's running containers.
fn containers(ctx: &Context, pod: &User) -> Result<Vec<Cgroup>, TransferError> {
    let cgroups = Cgroups::detect(&CgroupRoot::parse(&ctx.cgroup_root))?;
    let mut groups = cgroups.group(&cgroup_path(&pod.uid)).children();
    groups.retain(|group| !group.path().ends_with("shim") && !group.processes().is_empty());
    Ok(groups)
}

/// The IDs of the processes in the volume's Pods.
pub(super) fn processes(ctx: &Context, volume: &Volume) -> Result<Vec<i32>, TransferError> {
    let mut all = Vec::new();
    for pod in volume.users(ctx)? {
        all.extend(containers(ctx, &pod)?.iter().flat_map(Cgroup::processes));
    }
    Ok(all)
}

pub(super) fn is_running(ctx: &Context, pod: &User) -> Result<bool, TransferError> {
    Ok(!containers(ctx, pod)?.is_empty())
}

/// Kills the Pod's containers. They restart according to its restart policy.
pub(super) fn kill(ctx: &Context, pod: &User) -> Result<(), TransferError> {
    for group in containers(ctx, pod)? {
        group.kill(stretched(STOP_TIMEOUT))?;
    }
    Ok(())
}

fn freeze(group: &Cgroup) -> Result<(), TransferError> {
    let deadline = Instant::now() + stretched(STOP_TIMEOUT);
    loop {
        let began = Instant::now();
        let Err(error) = group.freeze(NFS_CHECK_PERIOD) else { return Ok(()) };
        let has_timed_out = began.elapsed() >= NFS_CHECK_PERIOD;
        if has_timed_out && nfs::only_waits_for_server(group) {
            return Ok(());
        }
        if !has_timed_out || Instant::now() >= deadline {
            return Err(error.into());
        }
    }
}

/// A frozen Pod. Dropping this thaws it.
pub(super) struct Frozen {
    ctx: Arc<Context>,
    pod: User,
    groups: Vec<Cgroup>,
}

impl Frozen {
    /// The caller must keep the Pod from starting containers.
    pub fn new(ctx: &Arc<Context>, pod: User) -> Result<Self, TransferError> {
        let groups = containers(ctx, &pod)?;
        let directory = markers(&ctx.run_dir);
        std::fs::create_dir_all(&directory).map_err(FileError::io(&directory))?;
        create_marker(&directory.join(&pod.uid))?;
        ctx.gate.set_frozen(&pod.uid, true);
        let frozen = Self { ctx: Arc::clone(ctx), pod, groups };
        for group in &frozen.groups {
            freeze(group)?;
        }
        Ok(frozen)
    }

    pub fn has_containers(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Killing a container thaws it first, so it may have written in between.
    pub fn check(&self) -> Result<(), TransferError> {
        if self.groups.iter().all(|group| group.is_frozen() || nfs::only_waits_for_server(group)) {
            Ok(())
        } else {
            Err(TransferError::Thawed(self.pod.name.clone()))
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.groups.iter().for_each(Cgroup::thaw);
        self.ctx.gate.set_frozen(&self.pod.uid, false);
        // A leftover marker only causes a needless thaw.
        let _ = remove_record(&markers(&self.ctx.run_dir).join(&self.pod.uid));
    }
}

/// Thaws every Pod that is marked as frozen. For the start and the end of the agent.
pub fn thaw_abandoned(run_dir: &Path, cgroup_root: &str) {
    let thaw_all = || -> Result<(), TransferError> {
        for marker in list(&markers(run_dir))? {
            let uid = marker.file_name().to_string_lossy().into_owned();
            Cgroups::detect(&CgroupRoot::parse(cgroup_root))?.group(&cgroup_path(&uid)).thaw();
            tracing::info!(uid, "thawed a Pod after an interrupted volume export");
            remove_record(&marker.path())?;
        }
        Ok(())
    };
    if let Err(error) = thaw_all() {
        tracing::error!(%error, "cannot thaw the Pods of an interrupted volume export");
    }
}
