//! Holding the feature level during an upgrade, and finalizing it.

mod verdict;
mod versions;

use std::path::PathBuf;
use std::time::Duration;

use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_proto::api::UpgradeStatus;
use trellis_proto::patience::stretched;
use trellis_store::raft::Hold;
use trellis_store::{Command, FEATURE_LEVEL, Op, Outcome};

use crate::ClusterOps;

const RAISE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many daemons a refusal names.
const MAX_NAMED: usize = 5;

/// Holds the cluster at its current level, and returns that.
pub async fn hold(ops: &Ops) -> Result<u32, ApiError> {
    ops.backend().read_barrier().await?;
    let level = ops.store().feature_level();
    commit(ops, Hold::set(level)).await?;
    ops.backend().read_barrier().await?;
    match ops.store().feature_level() {
        now if now == level => Ok(level),
        now => Err(ApiError::Precondition(format!("the feature level rose to {now} before the hold took effect"))),
    }
}

async fn commit(ops: &Ops, write: Op) -> Result<(), ApiError> {
    match ops.backend().propose(Command::new(now_millis(), vec![write])).await? {
        Outcome::Done { .. } => Ok(()),
        Outcome::Failed { .. } => Err(ApiError::Precondition("the hold was changed concurrently; try again".into())),
        other => Err(ApiError::Internal(format!("changing the upgrade hold: {other:?}"))),
    }
}

#[derive(Clone)]
pub struct UpgradeOps {
    cluster: ClusterOps,
    /// Where netd's socket is.
    run_dir: PathBuf,
}

impl UpgradeOps {
    pub fn new(cluster: ClusterOps, run_dir: PathBuf) -> Self {
        Self { cluster, run_dir }
    }

    /// Names no nodes.
    pub async fn status_for_node(&self) -> Result<UpgradeStatus, ApiError> {
        let status = self.status().await?;
        Ok(UpgradeStatus { nodes: Vec::new(), finalize_obstacles: Vec::new(), ..status })
    }

    pub async fn status(&self) -> Result<UpgradeStatus, ApiError> {
        let nodes = versions::collect(&self.cluster, &self.run_dir).await?;
        let store = self.cluster.ops.store();
        let supported = nodes.iter().filter_map(|node| Some(node.member.as_ref()?.feature_level));
        let mut status = UpgradeStatus {
            held: Hold::read(store).is_active(),
            feature_level: store.feature_level(),
            target_level: supported.max().unwrap_or(FEATURE_LEVEL),
            nodes,
            ..UpgradeStatus::default()
        };
        status.finalize_obstacles = [verdict::members_behind(&status), verdict::workers_behind(&status)].concat();
        let (rollback, obstacles) = verdict::rollback(&status);
        Ok(UpgradeStatus { rollback: rollback.into(), rollback_obstacles: obstacles, ..status })
    }

    /// Removes the hold, and waits until the leader has raised the level.
    pub async fn finalize(&self, force: bool) -> Result<UpgradeStatus, ApiError> {
        let status = self.status().await?;
        let (ops, target) = (&self.cluster.ops, status.target_level);
        if !status.held && status.feature_level >= target {
            return Ok(status);
        }
        refuse(&verdict::members_behind(&status), "upgrade or remove these members first; --force cannot skip them")?;
        if !force {
            refuse(&verdict::workers_behind(&status), "upgrade these nodes first, or use --force")?;
        }
        let hold = Hold::read(ops.store());
        if hold.is_active() {
            commit(ops, hold.clear()).await?;
        }
        let mut levels = ops.store().watch_feature_level();
        let raised = async { levels.wait_for(|level| *level >= target).await.is_ok() };
        if !tokio::time::timeout(stretched(RAISE_TIMEOUT), raised).await.unwrap_or(false) {
            return Err(ApiError::Precondition(format!(
                "the hold was removed, but the feature level has not risen to {target} yet; see `trellis cluster \
                 upgrade status`"
            )));
        }
        self.status().await
    }
}

fn refuse(obstacles: &[String], advice: &str) -> Result<(), ApiError> {
    if obstacles.is_empty() {
        return Ok(());
    }
    let (named, others) = obstacles.split_at(obstacles.len().min(MAX_NAMED));
    let more = if others.is_empty() { String::new() } else { format!(", and {} more", others.len()) };
    Err(ApiError::Precondition(format!("cannot finalize the upgrade: {}{more}; {advice}", named.join(", "))))
}
