//! Which Raft id this member has. It is kept beside the log it belongs to: whoever loses the
//! log loses the id with it, and is given another one, since Raft must never see a member
//! forget what it has promised.

use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use trellis_proto::api::{AddMemberRequest, MembersReply, cluster_client::ClusterClient};
use trellis_proto::client::Connection;
use trellis_proto::file;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::patience::stretched;
use trellis_proto::tls::{ClientTls, TlsError};
use trellis_store::raft::LogStore;
use trellis_store::raft::disk::RealDisk;
use trellis_store::{FEATURE_LEVEL, FIRST_FEATURE_LEVEL, Store};

use super::RunError;
use crate::config::Settings;

pub(super) const FILE: &str = "member.json";
/// Between two rounds of asking the other members.
const ASK_PAUSE: Duration = Duration::from_millis(500);
/// How long one round may take. With distant members it needs about ten round trips.
pub(super) const ASK_WITHIN: Duration = Duration::from_secs(15);
/// The first round is shorter, so that the log soon says what is waited for.
const FIRST_ASK_WITHIN: Duration = Duration::from_secs(5);
/// How often the log says what is waited for.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// What a member knows of itself: `member.json` in its data folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    /// The cluster's feature level. Every release refuses a version above its own, which prevents a downgrade.
    version: u32,
    /// Its Raft id.
    pub id: u64,
    /// It made the cluster.
    #[serde(default)]
    pub bootstrap: bool,
}

/// Reads the id, or finds one: the cluster's maker has node.json's, everybody else asks the
/// other members, for as long as it takes.
pub(super) async fn resolve(settings: &Settings) -> Result<Identity, RunError> {
    let path = settings.data_dir.join(FILE);
    if let Some(known) = beside_log(file::read(&path, FEATURE_LEVEL)?, &settings.data_dir.join("raft/log")) {
        return Ok(known);
    }
    let me = settings.me()?;
    let alone = settings.node.members.iter().all(|m| m.name == me.name);
    let identity = if settings.bootstrap.is_some() && alone {
        Identity { version: FIRST_FEATURE_LEVEL, id: me.id, bootstrap: true }
    } else {
        let id = ask(settings, None).await?;
        Identity { version: FIRST_FEATURE_LEVEL, id, bootstrap: false }
    };
    file::write_compact(&path, &identity)?;
    Ok(identity)
}

/// Writes the ID of a member that did not create its cluster.
pub(super) fn record(data_dir: &Path, id: u64) -> Result<Identity, RunError> {
    let identity = Identity { version: FIRST_FEATURE_LEVEL, id, bootstrap: false };
    file::write_compact(&data_dir.join(FILE), &identity)?;
    Ok(identity)
}

/// The feature level that this member last saw, if it has a readable record.
pub(super) fn recorded_level(data_dir: &Path) -> Option<u32> {
    file::read::<Identity>(&data_dir.join(FILE), FEATURE_LEVEL).ok().flatten().map(|identity| identity.version)
}

/// Records each rise of the cluster's feature level in `member.json`. A release at level 1 ignores the level in the log
/// and in snapshots; as leader it would delete a Namespace without deleting the kinds that it does not know.
pub(super) async fn record_feature_level(settings: &Settings, mut identity: Identity, store: &Store) {
    let path = settings.data_dir.join(FILE);
    let mut levels = store.watch_feature_level();
    loop {
        let Ok(level) = levels.wait_for(|level| *level > identity.version).await.map(|level| *level) else { return };
        let raised = Identity { version: level, ..identity };
        match file::write_compact(&path, &raised) {
            Ok(()) => identity = raised,
            Err(error) => {
                tracing::warn!(%error, "cannot record the cluster's feature level; will retry");
                tokio::time::sleep(SAY_EVERY).await;
            }
        }
    }
}

/// What is remembered counts for the log that it was made for: without that, this is a new member.
fn beside_log(known: Option<Identity>, log: &Path) -> Option<Identity> {
    let known = known?;
    // A folder that cannot be read is no lost log: opening it says what is wrong.
    if LogStore::exists(&RealDisk, log).unwrap_or(true) {
        return Some(known);
    }
    tracing::warn!(id = known.id, log = %log.display(), "the Raft log is missing; rejoining with a new member ID");
    None
}

/// A connection to the other members; `None` when there are none.
pub(super) fn others(settings: &Settings) -> Result<Option<Connection>, TlsError> {
    let endpoints = endpoints_of_others(&settings.node);
    if endpoints.is_empty() {
        return Ok(None);
    }
    Ok(Some(Connection::new(endpoints, ClientTls::to_member(&settings.credentials)?)))
}

fn endpoints_of_others(node: &NodeConfig) -> Vec<String> {
    let others = node.members.iter().filter(|member| member.name != node.node_name);
    others.map(|member| format!("https://{}", member.api_address)).collect()
}

/// Takes the other members' addresses from `node.json` as it is now.
pub(super) fn refresh_endpoints(settings: &Settings, others: &Connection) {
    if let Ok(node) = NodeConfig::load(&settings.config_dir) {
        others.set_endpoints(endpoints_of_others(&node));
    }
}

/// Asks the others to add this member. This is one round.
pub(super) async fn add_self(
    settings: &Settings,
    others: &Connection,
    fresh: bool,
    limit: Duration,
) -> tonic::Result<MembersReply> {
    let name = settings.node.node_name.clone();
    let (api_address, peer_address) =
        settings.me().map(|m| (m.api_address.clone(), m.peer_address.clone())).unwrap_or_default();
    let feature_level = settings.tuning.feature_level;
    let request = &AddMemberRequest { name, api_address, peer_address, fresh, feature_level };
    let send = |channel| async move { ClusterClient::new(channel).add_member(request.clone()).await };
    Ok(others.call_within(stretched(limit), send).await?.into_inner())
}

/// Asks the others for an unused ID until they answer. Meanwhile `problem` is logged as an error.
pub(super) async fn ask(settings: &Settings, problem: Option<&str>) -> Result<u64, RunError> {
    let others = others(settings)?;
    let mut said: Option<Instant> = None;
    loop {
        let why = match &others {
            None if problem.is_some() => "node.json names no other member".to_owned(),
            None => "node.json names no other member, and there is no bootstrap.json: refusing to create a second \
                     cluster. Put the data directory back, or run `sudo trellis cluster restore BACKUP` here"
                .to_owned(),
            Some(others) => {
                refresh_endpoints(settings, others);
                let limit = if said.is_none() { FIRST_ASK_WITHIN } else { ASK_WITHIN };
                match add_self(settings, others, true, limit).await {
                    Ok(answer) => return Ok(answer.your_id),
                    Err(refused) => refused.message().to_owned(),
                }
            }
        };
        if said.is_none_or(|at| at.elapsed() >= SAY_EVERY) {
            match problem {
                Some(problem) => tracing::error!(waiting_because = why, "{problem}"),
                None => tracing::info!(why, "asking the other members to be added"),
            }
            said = Some(Instant::now());
        }
        tokio::time::sleep(ASK_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    /// See `tests/fixtures/README.md`.
    #[test]
    fn released_identities_open() {
        for (level, id) in [(1, 2), (2, 2), (4, 3), (5, 3), (6, 3), (7, 2), (8, 2), (9, 3)] {
            let path = format!("{}/../tests/fixtures/level-{level}/control-plane/{FILE}", env!("CARGO_MANIFEST_DIR"));
            let identity = file::read(Path::new(&path), FEATURE_LEVEL).unwrap();
            assert_eq!(identity, Some(Identity { version: level, id, bootstrap: false }));
        }
    }

    #[test]
    fn an_id_counts_beside_its_log_alone() {
        let dir = tempfile::tempdir().unwrap();
        let known = Identity { version: FIRST_FEATURE_LEVEL, id: 1, bootstrap: true };
        std::fs::write(dir.path().join("1-1.spare"), "").unwrap();
        assert_eq!(beside_log(Some(known), dir.path()), None, "the folder was emptied, and left in its place");
        LogStore::open(std::sync::Arc::new(RealDisk), dir.path(), &trellis_store::raft::Tuning::default()).unwrap();
        assert_eq!(beside_log(Some(known), dir.path()), Some(known));
        assert_eq!(beside_log(Some(known), &dir.path().join("log")), None);
        assert_eq!(beside_log(None, dir.path()), None);
    }
}
