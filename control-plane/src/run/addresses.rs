//! Finds members whose addresses have changed, and records their new ones.
//!
//! A member that has moved or lost its quorum calls every address that it can learn of: from the membership,
//! `node.json`, gossip, and the members that answer. Each call also announces its own address, which the other side
//! then calls. An address is believed only once its member has answered there.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tonic::transport::Endpoint;
use trellis_apiserver::cluster_config::MemberRecord;
use trellis_apiserver::cluster_config::to_json;
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_management::locator::locate;
use trellis_proto::netd::{WatchRequest, membership_client::MembershipClient};
use trellis_proto::node_config::NodeConfig;
use trellis_proto::patience::stretched;
use trellis_proto::peer::LocateRequest;
use trellis_proto::{address, ports};
use trellis_store::raft::{Consensus, Member, MemberStatus};
use trellis_store::{Command, Op, SysWhen};
use trellis_transport::grpc::cluster::locator::LocatorService;

use crate::config::Settings;

const PERIOD: Duration = Duration::from_secs(1);
/// The pause between two searches doubles up to this.
const MAX_BACKOFF: Duration = Duration::from_secs(8);
/// The leader looks for a member that it has not heard for this long.
const SILENCE: Duration = Duration::from_secs(3);
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_HINTS: usize = 32;

/// Peer addresses at which a member may be, oldest first.
#[derive(Default)]
struct Hints(VecDeque<String>);

impl Hints {
    /// Returns whether one of them is new.
    fn extend(&mut self, addresses: impl IntoIterator<Item = String>) -> bool {
        let mut has_news = false;
        for address in addresses {
            if !self.0.contains(&address) {
                self.0.push_back(address);
                has_news = true;
            }
        }
        self.0.drain(..self.0.len().saturating_sub(MAX_HINTS));
        has_news
    }
}

/// How far a member looks for the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// It leads and misses a member: only addresses that Raft does not dial anyway.
    Hints,
    /// The others may not know where it is.
    Everywhere,
}

fn scope(consensus: &Consensus, members: &[MemberStatus]) -> Option<Scope> {
    let id = consensus.id();
    let has_moved = consensus.moved_members().iter().any(|member| member.id == id);
    let own = members.iter().find(|status| status.member.id == id);
    if has_moved || own.is_none() || consensus.cut_off().is_some() {
        return Some(Scope::Everywhere);
    }
    let is_silent = |status: &MemberStatus| {
        status.silent_millis.is_none_or(|millis| Duration::from_millis(millis) >= stretched(SILENCE))
    };
    (own.is_some_and(|own| own.leader) && members.iter().any(is_silent)).then_some(Scope::Hints)
}

struct Search<'a> {
    settings: &'a Settings,
    consensus: &'a Consensus,
    locator: &'a LocatorService,
    hints: Hints,
    backoff: Duration,
    due: Instant,
}

impl Search<'_> {
    async fn round(&mut self) {
        let members = self.consensus.members();
        let mut targets: BTreeSet<String> = self.locator.take_announced().into_iter().collect();
        match scope(self.consensus, &members) {
            Some(scope) => targets.extend(self.due_targets(scope, &members).await),
            None => self.backoff = Duration::ZERO,
        }
        let own = &self.locator.own().peer_address;
        targets.remove(own);
        let request = LocateRequest { peer_address: own.clone() };
        let calls = targets.iter().map(|target| locate(&self.settings.credentials, target, request.clone()));
        for (target, reply) in targets.iter().zip(join_all(calls).await) {
            let Ok(reply) = reply else { continue };
            if self.hints.extend(reply.other_peer_addresses.into_iter().chain([reply.peer_address.clone()])) {
                self.due = Instant::now();
            }
            if reply.peer_address == *target {
                let (id, name, api_address) = (reply.id, reply.name, reply.api_address);
                self.consensus.found_member(&Member { id, name, api_address, peer_address: reply.peer_address });
            }
        }
    }

    async fn due_targets(&mut self, scope: Scope, members: &[MemberStatus]) -> BTreeSet<String> {
        let configured = NodeConfig::load(&self.settings.config_dir).map(|node| node.members).unwrap_or_default();
        let configured = configured.into_iter().map(|member| member.peer_address);
        let has_news = self.hints.extend(configured.chain(gossiped(&self.settings.run_dir, members).await));
        if !has_news && Instant::now() < self.due {
            return BTreeSet::new();
        }
        self.backoff = (self.backoff * 2).clamp(PERIOD, MAX_BACKOFF);
        self.due = Instant::now() + self.backoff;
        let hints: BTreeSet<String> = self.hints.0.iter().cloned().collect();
        let dialed: BTreeSet<String> = members.iter().map(|status| status.member.peer_address.clone()).collect();
        match scope {
            Scope::Hints => &hints - &dialed,
            Scope::Everywhere => &hints | &dialed,
        }
    }
}

/// The members' peer addresses according to this machine's netd, if it answers.
async fn gossiped(run_dir: &Path, members: &[MemberStatus]) -> Vec<String> {
    let socket = format!("unix://{}", run_dir.join("netd-public/membership.sock").display());
    let first_view = async {
        let channel = Endpoint::from_shared(socket).ok()?.connect().await.ok()?;
        let mut views = MembershipClient::new(channel).watch(WatchRequest {}).await.ok()?.into_inner();
        views.message().await.ok()?
    };
    let view = tokio::time::timeout(stretched(GOSSIP_TIMEOUT), first_view).await.ok().flatten();
    let addresses = view.into_iter().flat_map(|view| view.members).filter_map(|node| {
        let api = node.api_addresses.first()?.parse::<SocketAddr>().ok()?;
        let known = members.iter().find(|status| status.member.name == node.node);
        let known = known.and_then(|status| status.member.peer_address.parse::<SocketAddr>().ok());
        Some(SocketAddr::new(api.ip(), known.map_or(ports::PEER, |known| known.port())).to_string())
    });
    addresses.collect()
}

/// Runs for ever.
pub(super) async fn follow(settings: Settings, consensus: Consensus, ops: Ops, locator: LocatorService) {
    let (settings, consensus, ops, locator) = (&settings, &consensus, &ops, &locator);
    let mut hints = Hints::default();
    hints.extend(settings.node.members.iter().map(|member| member.peer_address.clone()));
    let mut search = Search { settings, consensus, locator, hints, backoff: Duration::ZERO, due: Instant::now() };
    let searching = async {
        loop {
            search.round().await;
            trellis_proto::thread::tick(PERIOD).await;
        }
    };
    // Apart from the search, because a write waits for the quorum that the search restores.
    let recording = async {
        loop {
            if let Err(error) = record_moves(consensus, ops).await {
                tracing::warn!(%error, "cannot record the members' new addresses; will retry");
            }
            trellis_proto::thread::tick(PERIOD).await;
        }
    };
    tokio::join!(searching, recording);
}

async fn record_moves(consensus: &Consensus, ops: &Ops) -> Result<(), ApiError> {
    let mut moved = consensus.moved_members();
    // No other member verifies the leader's own address.
    let is_local =
        |member: &Member| member.peer_address.parse().is_ok_and(|at: SocketAddr| address::is_assigned(at.ip()));
    moved.retain(|member| member.id != consensus.id() || is_local(member));
    if moved.is_empty() || !consensus.leadership().borrow().is_leader || consensus.cut_off().is_some() {
        return Ok(());
    }
    // The records first: nothing is left to repeat once the membership has changed.
    let mut writes = Vec::new();
    for member in &moved {
        let key = names::member(&member.name);
        let Some(stored) = ops.store().sys_get(&key) else { continue };
        let Some(record) = MemberRecord::decode(&stored.value).filter(|record| record.id == member.id) else {
            continue;
        };
        let (api_address, peer_address) = (member.api_address.clone(), member.peer_address.clone());
        let value = to_json(&MemberRecord { api_address, peer_address, ..record })?;
        writes.push(Op::SysPut { key, when: SysWhen::Revision(stored.revision), value });
    }
    if !writes.is_empty() && ops.backend().propose(Command::new(now_millis(), writes)).await?.done().is_none() {
        return Ok(());
    }
    Ok(consensus.record_addresses(&moved).await?)
}
