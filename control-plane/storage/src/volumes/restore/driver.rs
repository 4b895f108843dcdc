//! Carries out the steps of a restore on the leader. It keeps no state, and every step can be repeated.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use tokio::time::{sleep, timeout};
use tonic::Code;
use trellis_base::agents::AgentError;
use trellis_base::reader;
use trellis_base::reader::next_change;
use trellis_model::{Resource, backup, storage};
use trellis_proto::api::SurveyRequest;

use super::nodes::staged;
use super::plan::{self, Call, Step};
use super::record::{Decision, Delay, Entry, Record, State};
use super::strays::{self, Stray};
use crate::volumes::agent::Detail;
use crate::volumes::disks::is_disk;
use crate::volumes::placement::{self, Scope};
use crate::volumes::snapshot::{node_of_pod, running_users};
use crate::volumes::{Refusal, Volume, VolumeError, VolumeOps, claim_name, node_of, refuse_if_moving};

const POLL_PERIOD: Duration = Duration::from_millis(200);
const FIRST_POLL_PERIOD: Duration = Duration::from_millis(20);
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// Half of what one agent accepts.
const CONCURRENT_CALLS: usize = 8;

enum Next {
    Now,
    After(Duration),
    /// The client's next step changes the record. A volume can be deleted meanwhile.
    OnRecordChange,
    /// Most Pods stop at once, so the first waits are short.
    Waiting,
    /// A restore begins by annotating its volumes.
    OnVolumeChange,
}

pub(super) async fn run(ops: &VolumeOps) {
    let mut record_changes = ops.ops().store().watch_system();
    let mut poll_period = FIRST_POLL_PERIOD;
    loop {
        record_changes.mark_unchanged();
        let change = next_change(ops.ops().store(), Resource::PersistentVolume);
        match take_step(ops).await {
            Ok(Next::Now) => tokio::task::yield_now().await,
            Ok(Next::After(delay)) => sleep(delay).await,
            Ok(Next::OnRecordChange) => {
                sleep(FIRST_POLL_PERIOD).await;
                let _ = timeout(POLL_PERIOD, record_changes.changed()).await;
            }
            Ok(Next::Waiting) => {
                sleep(poll_period).await;
                poll_period = (poll_period * 3 / 2).min(POLL_PERIOD);
            }
            Ok(Next::OnVolumeChange) => {
                poll_period = FIRST_POLL_PERIOD;
                sleep(POLL_PERIOD).await;
                change.await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot continue the restore; retrying");
                sleep(RETRY_PERIOD).await;
            }
        }
    }
}

async fn take_step(ops: &VolumeOps) -> Result<Next, VolumeError> {
    let fence = ops.ops().store().revision();
    // Nodes are called only once every volume has its annotations.
    let synced = ops.edit_restore(|_| Ok(())).await?;
    if synced.changed {
        return Ok(Next::Now);
    }
    let round = Round { ops, record: &synced.record, fence };
    let mut after = synced.record.clone();
    match plan::next_step(round.record) {
        Step::Done => return Ok(Next::OnVolumeChange),
        Step::AwaitClient => return Ok(Next::OnRecordChange),
        Step::Decide(Decision::Stop) => {
            // No Pod is stopped for a restore that could not release it.
            let mut strays = strays::find(ops, round.record).await?;
            strays.retain(|stray| matches!(stray, Stray::SilentNode(_) | Stray::UnisolatedNode(_)));
            advance_unless(strays.first(), &mut after, State::Staged);
            if strays.is_empty() {
                after.decision = Decision::Stop;
            }
        }
        Step::Decide(decision) => after.decision = decision,
        Step::Call(call) => after.volumes.extend(round.call_all(call).await),
        Step::Open => advance_unless(strays::find(ops, round.record).await?.first(), &mut after, State::Releasing),
    }
    // If a client has changed the record meanwhile, the step is planned again.
    let store_outcome = |record: &mut Record| {
        if record == round.record {
            record.clone_from(&after);
        }
        Ok(())
    };
    let stored = ops.edit_restore(store_outcome).await?.record;
    if stored.phase() != round.record.phase() {
        tracing::info!(id = stored.id, phase = ?stored.phase(), "the restore has reached its next phase");
    }
    let delays: Vec<Delay> = stored.volumes.values().filter_map(|entry| entry.delay).collect();
    if delays.is_empty() {
        return Ok(Next::Now);
    }
    Ok(if delays.contains(&Delay::Waiting) { Next::Waiting } else { Next::After(RETRY_PERIOD) })
}

/// Moves the slowest volumes to `next`, or records that they wait.
fn advance_unless(obstacle: Option<&Stray>, record: &mut Record, next: State) {
    let slowest = record.slowest();
    for entry in record.volumes.values_mut().filter(|entry| entry.state == slowest) {
        *entry = match obstacle {
            Some(stray) => entry.delayed(Delay::Waiting, stray.to_string()),
            None => entry.entering(next),
        };
    }
}

struct Round<'a> {
    ops: &'a VolumeOps,
    record: &'a Record,
    /// A revision from before the record was read.
    fence: u64,
}

impl Round<'_> {
    async fn call_all(&self, call: Call) -> Vec<(String, Entry)> {
        let slowest = self.record.slowest();
        let mut due = self.record.volumes.clone();
        due.retain(|_, entry| entry.state == slowest);
        let calls = stream::iter(due).map(|(name, mut entry): (String, Entry)| async move {
            let outcome = match self.call(call, &name, &mut entry).await {
                Ok(outcome) => outcome,
                Err(error) => after_error(call, &entry, &error),
            };
            (name, outcome)
        });
        calls.buffer_unordered(CONCURRENT_CALLS).collect().await
    }

    /// A check sets the node of `entry`, also if it fails.
    async fn call(&self, call: Call, name: &str, entry: &mut Entry) -> Result<Entry, VolumeError> {
        let ops = self.ops;
        let opened = ops.open(ops.transferable(name)?, Some(&entry.node)).await?;
        let volume = opened.volume.clone();
        if is_disk(&volume) {
            // What is staged is on the disk itself, so each step can take place on another node.
            node_of(&volume).clone_into(&mut entry.node);
        } else if call == Call::Check {
            entry.node = self.choose_node(&volume, entry).await?;
        }
        let node = entry.node.as_str();
        match ops.node(node) {
            None => return Err(Refusal::NoSuchNode(node.to_owned()).into()),
            Some(object) if !reader::is_ready(&object) => return Err(Refusal::NotReady(node.to_owned()).into()),
            Some(_) => {}
        }
        let target = staged(&self.record.id, &volume, self.fence)?;
        match call {
            Call::Check => self.check(&volume, entry).await,
            Call::Hold => {
                let others = ops.other_users(&volume, node);
                if let Some(other) = others.first() {
                    ops.stop_users_on(&volume, &others).await?;
                    let message = format!(
                        "waiting for the volume's Pods on node {other} to stop; delete those that have no controller"
                    );
                    return Ok(entry.delayed(Delay::Waiting, message));
                }
                let reply = ops.call_node(node, |mut client| async move { client.hold(target).await }).await?;
                Ok(match reply.running.first() {
                    Some(pod) => entry.delayed(Delay::Waiting, format!("waiting for Pod {pod} to stop")),
                    None => entry.entering(State::Stopped),
                })
            }
            Call::Swap => {
                ops.call_node(node, |mut client| async move { client.swap(target).await }).await?;
                if node != node_of(&volume) {
                    ops.announce_takeover(&volume, node).await?;
                }
                Ok(entry.entering(State::Swapped))
            }
            Call::Release | Call::Discard => {
                ops.call_node(node, |mut client| async move { client.release(target).await }).await?;
                if call == Call::Discard {
                    return Ok(entry.skipped(CANCELLED));
                }
                let has_data = ops.measure(node_of(&volume), &volume, Detail::Existence).await?.exists;
                Ok(if has_data { entry.entering(State::Restored) } else { entry.skipped(LOST) })
            }
        }
    }

    /// A volume leaves its node only if its data there is lost.
    async fn choose_node(&self, volume: &Volume, entry: &Entry) -> Result<String, VolumeError> {
        let (home, node_map) = (node_of(volume), &self.record.node_map);
        let mapped = node_map.get(&entry.node).or_else(|| node_map.get(home));
        let wanted = mapped.cloned().or_else(|| self.node_of_owner(volume));
        let Some(wanted) = wanted.filter(|wanted| wanted != home) else { return Ok(home.to_owned()) };
        match self.ops.confirm_loss(volume).await {
            Ok(_) => Ok(wanted),
            Err(VolumeError::Refused(Refusal::NotLost { .. })) if mapped.is_none() => Ok(wanted),
            // A committed restore cannot be cancelled to correct the mapping, and a moved volume does not need it.
            Err(VolumeError::Refused(Refusal::NotLost { .. }))
                if self.record.decision == Decision::Commit || !node_map.contains_key(home) =>
            {
                Ok(home.to_owned())
            }
            Err(error) => Err(error),
        }
    }

    /// An ephemeral volume follows its Pod, which may have followed another volume.
    fn node_of_owner(&self, volume: &Volume) -> Option<String> {
        let claim = claim_name(volume);
        let owns =
            |pod: &Pod| storage::claims_of(pod).any(|(source, name)| source.ephemeral.is_some() && name == claim);
        let users = running_users(self.ops.ops().store(), std::slice::from_ref(volume));
        node_of_pod(&users.iter().find(|pod| owns(&pod.object))?.object).map(str::to_owned)
    }

    async fn check(&self, volume: &Volume, entry: &Entry) -> Result<Entry, VolumeError> {
        let (ops, node) = (self.ops, entry.node.as_str());
        refuse_if_moving(volume)?;
        ops.survey(node, SurveyRequest::default()).await?;
        if node != node_of(volume) {
            let (snapshot, group) = ops.group(volume, Scope::Alone).await?;
            placement::check_location(&snapshot, &group, node)?;
        } else if backup::unlocated_since(&volume.object).is_some() {
            return Ok(entry.delayed(Delay::Waiting, "asking the nodes whether the volume has moved".to_owned()));
        }
        let mut disk = ops.measure_fully(node, volume, Detail::Existence).await?;
        if is_disk(volume) {
            // An archive can be larger than its data, and filling an empty disk harms no Pod.
            if disk.usage.available_bytes < entry.bytes && !backup::is_placeholder(&volume.object) {
                let needed_mib = entry.bytes.div_ceil(1 << 20);
                let free_mib = disk.usage.available_bytes >> 20;
                let advice = ops.advice_for_full_disk(volume);
                return Err(Refusal::DiskTooFull { claim: claim_name(volume), needed_mib, free_mib, advice }.into());
            }
            return Ok(entry.entering(State::AwaitingData));
        }
        if let Some(trash) = &mut disk.trash {
            trash.spare(|id| super::from_trash::may_undelete(self.record, id));
        }
        ops.check_bytes(node, volume, self.bytes_to_stage(volume, node), &disk)?;
        Ok(entry.entering(State::AwaitingData))
    }

    /// For this volume and the others that go to the same disk.
    fn bytes_to_stage(&self, volume: &Volume, node: &str) -> u64 {
        let disk = |volume: &Volume| storage::data_path(&volume.object).map(|path| path.with_file_name(""));
        let mut bytes = 0_u64;
        for (name, entry) in self.record.volumes.iter().filter(|(_, entry)| entry.state < State::Staged) {
            let goes_there = self.record.node_map.get(&entry.node).unwrap_or(&entry.node) == node;
            let shares_disk = goes_there && self.ops.provisioned(name).is_ok_and(|other| disk(&other) == disk(volume));
            if shares_disk || name == volume.name() {
                bytes = bytes.saturating_add(entry.bytes);
            }
        }
        bytes
    }
}

const CANCELLED: &str = "the restore was cancelled";
const LOST: &str = "its node or its directory was lost after the swap";

fn after_error(call: Call, entry: &Entry, error: &VolumeError) -> Entry {
    match (call, error) {
        // The agent cleans up when it next reaches the control plane.
        (Call::Discard, _) => entry.skipped(CANCELLED),
        (Call::Release, VolumeError::Refused(Refusal::NoSuchNode(_))) => entry.skipped(LOST),
        // The machine or its disk was replaced.
        (Call::Hold | Call::Swap, VolumeError::Agent(AgentError::Replied(status)))
            if status.code() == Code::NotFound =>
        {
            entry.entering(State::AwaitingData)
        }
        (_, VolumeError::Agent(AgentError::Unsupported { .. })) => entry.delayed(Delay::Unsupported, error.to_string()),
        _ => entry.delayed(Delay::Failing, error.to_string()),
    }
}
