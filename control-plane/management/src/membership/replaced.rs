//! A machine whose name another one has joined with since. Its certificates are good until they end, and say the
//! name alone; its keys tell it from the other one, for which it must not speak.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use trellis_apiserver::cluster_config::Registration;
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_model::Resource;
use trellis_proto::identity::Identity;
use trellis_proto::server::PeerInfo;
use trellis_store::{Command, Op, Store, SysWhen};

use crate::ClusterOps;

/// Such a machine's daemons ask again and again: the log hears of them so often.
const TELL_EVERY: Duration = Duration::from_secs(60);
static TOLD: Mutex<Option<Instant>> = Mutex::new(None);

/// Refuses the agent and the netd of a machine that was replaced, and [revoked](crate::pki::refuse_revoked) certificates.
/// For every call before it is read, each write of a stream,
/// and what an agent's watches tell; of others it costs a look into the store at most.
///
/// # Errors
/// [`ApiError::Forbidden`], and [`ApiError::Unavailable`] while it cannot be known.
pub async fn refuse_replaced(ops: &Ops, peer: Option<&PeerInfo>) -> Result<(), ApiError> {
    let Some(peer) = peer else { return Ok(()) };
    crate::pki::refuse_revoked(ops, peer).await?;
    if replaced(ops.store(), peer).is_none() {
        return Ok(());
    }
    // Perhaps it is the new one, which has joined through another member a moment ago.
    ops.backend().read_barrier().await?;
    let Some(name) = replaced(ops.store(), peer) else { return Ok(()) };
    tell(name, &peer.address);
    Err(ApiError::Forbidden {
        what: format!("acting as machine {name:?}"),
        why: "this one was removed from the cluster, or replaced: another one has joined under its name. Run `trellis \
              node reset` here; then it may join under a name of its own"
            .into(),
    })
}

/// [`refuse_replaced`] for each message of a stream. It parses the node's registration only when that has changed.
pub struct RegistrationCheck {
    ops: Ops,
    peer: PeerInfo,
    accepted: Option<Accepted>,
}

/// A stored registration that includes the peer's key.
struct Accepted {
    key: String,
    value: Bytes,
}

impl Accepted {
    fn read(store: &Store, peer: &PeerInfo) -> Option<Self> {
        let Some(Identity::Agent(name) | Identity::Netd(name)) = &peer.identity else { return None };
        let key = names::registration(name);
        let value = store.sys_get(&key)?.value;
        let registration: Registration = serde_json::from_slice(&value).ok()?;
        registration.has(peer.key.as_deref()?).then_some(Self { key, value })
    }

    fn is_current(&self, store: &Store) -> bool {
        store.sys_get(&self.key).is_some_and(|stored| stored.value == self.value)
    }
}

impl RegistrationCheck {
    pub fn new(ops: Ops, peer: PeerInfo) -> Self {
        Self { ops, peer, accepted: None }
    }

    /// # Errors
    /// Those of [`refuse_replaced`].
    pub async fn refuse_replaced(&mut self) -> Result<(), ApiError> {
        if self.accepted.as_ref().is_some_and(|accepted| accepted.is_current(self.ops.store())) {
            return Ok(());
        }
        self.accepted = Accepted::read(self.ops.store(), &self.peer);
        refuse_replaced(&self.ops, Some(&self.peer)).await
    }
}

impl ClusterOps {
    /// Lets the next machine that joins under this name take over the Node.
    pub async fn mark_replaceable(&self, node: &str) -> Result<(), ApiError> {
        self.ops.backend().read_barrier().await?;
        let store = self.ops.store();
        if self.member_record(node).is_some() {
            return Err(ApiError::Precondition(format!(
                "{node:?} is a control-plane member; remove it first with `trellis cluster remove {node}`"
            )));
        }
        let joined = store.sys_get(&names::registration(node)).is_some();
        if !joined && store.get(&key_of(Resource::Node, "", node)).is_none() {
            return Err(ApiError::not_found(Resource::Node, node));
        }
        let mark = Op::SysPut { key: names::replaceable(node), when: SysWhen::Always, value: Bytes::new() };
        self.ops.backend().propose(Command::new(now_millis(), vec![mark])).await.map(drop)
    }
}

/// The name that this peer's certificate is for, if another machine has it now.
fn replaced<'a>(store: &Store, peer: &'a PeerInfo) -> Option<&'a str> {
    let Some(Identity::Agent(name) | Identity::Netd(name)) = &peer.identity else { return None };
    let joined = Registration::last(store, name)?;
    (!joined.has(peer.key.as_deref()?)).then_some(name.as_str())
}

fn tell(name: &str, address: &str) {
    let mut told = TOLD.lock().unwrap_or_else(PoisonError::into_inner);
    if told.is_none_or(|at| at.elapsed() >= TELL_EVERY) {
        *told = Some(Instant::now());
        tracing::warn!(name, address, "refused a machine that was replaced by another with the same name; reset it");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn a_stream_trusts_a_registration_only_until_it_changes() {
        let store = Store::default();
        let register = |json: &'static str| {
            let put = Op::SysPut { key: names::registration("n1"), when: SysWhen::Always, value: json.into() };
            store.apply([(1, &Command::new(0, vec![put]).encode().unwrap()[..])]);
        };
        let (identity, key) = (Some(Identity::Agent("n1".into())), Some("first".into()));
        let peer = PeerInfo { identity, address: String::new(), certificate: None, key };
        register(r#"{"keys": ["first"]}"#);
        let accepted = Accepted::read(&store, &peer).unwrap();
        assert!(accepted.is_current(&store));
        register(r#"{"keys": ["second"]}"#);
        assert!(!accepted.is_current(&store));
        assert!(Accepted::read(&store, &peer).is_none());
    }

    #[test]
    fn a_machine_is_replaced_once_its_name_is_anothers_by_key() {
        let store = Store::default();
        let record = |node: &str, json: &'static str| {
            let (key, when) = (names::registration(node), SysWhen::Always);
            let put = Op::SysPut { key, when, value: json.as_bytes().into() };
            store.apply([(1, &Command::new(0, vec![put]).encode().unwrap()[..])]);
        };
        record("first", "{}");
        record("n1", r#"{"keys": ["agent", "netd"]}"#);
        let is_replaced = |identity: Identity, key: &str| {
            let (identity, key) = (Some(identity), Some(key.into()));
            let peer = PeerInfo { identity, address: String::new(), certificate: None, key };
            replaced(&store, &peer).is_some()
        };
        let (agent, netd) = (|n: &str| Identity::Agent(n.into()), |n: &str| Identity::Netd(n.into()));
        assert!(is_replaced(agent("n1"), "old") && is_replaced(netd("n1"), "old"));
        assert!(!is_replaced(agent("n1"), "agent") && !is_replaced(netd("n1"), "netd"), "the one that joined");
        assert!(!is_replaced(agent("first"), "any"), "it joined when no keys were kept, or made the cluster");
        assert!(!is_replaced(agent("gone"), "any"), "nobody has joined since");
        for _ in 0..2 {
            store.apply([(1, &Command::new(0, names::freed(&store, "n1")).encode().unwrap()[..])]);
            assert!(Registration::read(&store, "n1").is_none(), "another one may join");
            assert!(is_replaced(agent("n1"), "old"), "its time does not come back");
            assert!(!is_replaced(agent("n1"), "agent"), "an agent that runs on registers its Node again");
        }
        for other in [Identity::Member("n1".into()), Identity::Admin("n1".into())] {
            assert!(!is_replaced(other, "old"));
        }
    }
}
