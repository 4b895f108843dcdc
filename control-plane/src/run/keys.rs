//! A member's part in key rotations: it makes its files and memory match the replicated record, and reports that.
//!
//! `keys/kek` holds the encryption key that seals. During a rotation, `keys/kek.secondary` holds the other one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::keys::{KeyState, Kind, Step};
use trellis_apiserver::ops::{ApiError, Ops, Sealer};
use trellis_management::pki::authority;
use trellis_management::rotation::{record_report, saved};
use trellis_proto::api::GetEncryptionKeyRequest;
use trellis_proto::api::key_rotation_client::KeyRotationClient;
use trellis_proto::client::Connection;
use trellis_proto::identity::Identity;
use trellis_proto::patience::stretched;
use trellis_proto::pki::{self, Key};
use trellis_proto::rotation::{KeyFileError, adopt_cas, read_keys, write_keys};
use trellis_proto::tls::ClientTls;
use trellis_store::raft::Consensus;

use super::{rebuild, serving_names};
use crate::config::Settings;

const PRIMARY_FILE: &str = "keys/kek";
const SECONDARY_FILE: &str = "keys/kek.secondary";
/// It has the first CA's key, sealed with the first encryption key.
const USED_BOOTSTRAP_FILE: &str = "bootstrap.json.done";
const RETRY: Duration = Duration::from_millis(500);
const SAVE_PERIOD: Duration = Duration::from_secs(2);
const FETCH_WITHIN: Duration = Duration::from_secs(3);

/// A sealer with the keys in the member's files.
pub(super) fn sealer(settings: &Settings) -> Result<Sealer, KeyFileError> {
    let sealer = Sealer::new(settings.kek.clone());
    read_keys(&settings.config_dir.join(SECONDARY_FILE))?.into_iter().for_each(|key| sealer.add(key));
    Ok(sealer)
}

struct Follower<'a> {
    settings: &'a Settings,
    consensus: &'a Consensus,
    ops: &'a Ops,
    identity: Identity,
    applied: u64,
}

/// Never returns.
pub(super) async fn follow(settings: &Settings, consensus: &Consensus, ops: &Ops) {
    let store = ops.store();
    super::until_seeded(store.clone()).await;
    let identity = Identity::Member(settings.node.node_name.clone());
    let mut follower = Follower { settings, consensus, ops, identity, applied: 0 };
    let (mut changes, mut logged) = (store.watch_key_state(), String::new());
    loop {
        changes.mark_unchanged();
        // While the log is replayed, the replica is older than the files.
        if consensus.read_barrier().await.is_ok() {
            let applied = follower.apply().await;
            let problem = applied.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default();
            if !problem.is_empty() && problem != logged {
                tracing::warn!(error = problem, "cannot apply the cluster's keys; will retry");
            }
            let reported = record_report(ops, &follower.identity, applied.ok(), &problem).await;
            logged = problem;
            if logged.is_empty() && reported.is_ok() {
                // The saved records must follow the nodes' new keys.
                let is_reissuing =
                    KeyState::read(store).is_ok_and(|state| state.step_of(Kind::Ca) == Some(Step::Switch));
                tokio::select! {
                    _ = changes.changed() => continue,
                    () = tokio::time::sleep(SAVE_PERIOD), if is_reissuing => continue,
                    // Here, so that it never rewrites the certificate during a step of a rotation.
                    () = serving_names::follow_api_address(follower.settings, ops, &follower.identity) => {}
                }
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

impl Follower<'_> {
    /// Returns the generation that it has applied.
    async fn apply(&mut self) -> anyhow::Result<u64> {
        let (store, config_dir) = (self.ops.store(), &self.settings.config_dir);
        let state = KeyState::read(store)?;
        if state.generation == 0 {
            return Ok(0);
        }
        if state.generation == self.applied {
            saved::save(config_dir, store, &state)?;
            return Ok(state.generation);
        }
        // The copy must never need a key that the files lack, so keys are added before it is saved and dropped after.
        let keys = self.collect_encryption_keys(&state).await?;
        saved::save(config_dir, store, &state)?;
        if let Some((primary, secondary)) = keys.split_first() {
            self.use_encryption_keys(primary, secondary)?;
        }
        if state.cas.is_some() {
            self.adopt_cas(&state).await?;
        }
        if state.step_of(Kind::EncryptionKey) == Some(Step::Retire) {
            remove(&config_dir.join(USED_BOOTSTRAP_FILE))?;
            self.consensus.compact().await?;
        }
        self.applied = state.generation;
        Ok(state.generation)
    }

    /// The keys that the record names, in its order. Afterwards they are all on disk.
    async fn collect_encryption_keys(&self, state: &KeyState) -> anyhow::Result<Vec<Key>> {
        let (sealer, mut keys) = (self.ops.admission().sealer(), Vec::new());
        for id in &state.encryption_keys {
            let key = match sealer.find(*id) {
                Some(key) => key,
                None => self.fetch_encryption_key(*id).await?,
            };
            sealer.add(key.clone());
            keys.push(key);
        }
        let held = sealer.keys();
        if held.len() > 1 {
            // Including the primary one, so that a crash while `keys/kek` is replaced loses neither.
            write_keys(&self.settings.config_dir.join(SECONDARY_FILE), &held)?;
        }
        Ok(keys)
    }

    async fn fetch_encryption_key(&self, id: [u8; 4]) -> anyhow::Result<Key> {
        let tls = ClientTls::to_member(&self.settings.credentials)?;
        let others = self.consensus.members().into_iter().filter(|other| other.member.id != self.consensus.id());
        let limit = stretched(FETCH_WITHIN) + self.consensus.distance_allowance();
        for other in others {
            let connection =
                Connection::to_distant_member(format!("https://{}", other.member.api_address), tls.clone());
            let mut client = KeyRotationClient::new(connection.chan());
            let call = client.get_encryption_key(GetEncryptionKeyRequest { id: pki::hex(&id) });
            let Ok(Ok(reply)) = tokio::time::timeout(limit, call).await else { continue };
            if let Some(key) = Key::from_bytes(&reply.get_ref().key).ok().filter(|key| key.id() == id) {
                return Ok(key);
            }
        }
        Err(anyhow!("no reachable member has the encryption key {}", pki::hex(&id)))
    }

    fn use_encryption_keys(&self, primary: &Key, secondary: &[Key]) -> anyhow::Result<()> {
        let (sealer, config_dir) = (self.ops.admission().sealer(), &self.settings.config_dir);
        if sealer.key().id() != primary.id() {
            write_keys(&config_dir.join(PRIMARY_FILE), std::slice::from_ref(primary))?;
            tracing::info!(id = pki::hex(&primary.id()), "switched to a new encryption key");
        }
        sealer.set_keys(primary.clone(), secondary.to_vec());
        let path = config_dir.join(SECONDARY_FILE);
        if secondary.is_empty() { remove(&path) } else { Ok(write_keys(&path, secondary)?) }
    }

    async fn adopt_cas(&self, state: &KeyState) -> anyhow::Result<()> {
        let (settings, ops, identity) = (self.settings, self.ops, &self.identity);
        let sign = |csr: String| {
            let internal = |error: pki::PkiError| ApiError::Internal(error.to_string());
            let signed = authority(ops, &settings.credentials).and_then(|ca| {
                let plain = ca.sign(&csr, identity, ClusterConfig::certificate_lifetime(ops.store()));
                let names = serving_names::wanted(settings, ops);
                plain.and_then(|plain| ca.sign_with_names(&csr, identity, &plain, &names)).map_err(internal)
            });
            std::future::ready(signed)
        };
        adopt_cas(&settings.credentials, identity, &state.ca_bundle(""), sign).await?;
        // A member that has just joined could not do this while its replica had an earlier CA.
        serving_names::complete(settings, ops, identity).map_err(|error| anyhow!("{error}"))
    }
}

fn remove(path: &Path) -> anyhow::Result<()> {
    rebuild::remove(path).with_context(|| format!("cannot remove {}", path.display()))
}
