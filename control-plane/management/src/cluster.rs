//! The state that the operations of [`membership`](crate::membership), [`pki`](crate::pki) and
//! [`rotation`](crate::rotation) share.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::ops::Ops;
use trellis_proto::pki::Key;
use trellis_proto::tls::Credentials;
use trellis_store::raft::Consensus;

use crate::token::ScanPace;

/// Members being added at once; a cluster has five at most.
pub(crate) const ADDING_AT_ONCE: usize = 8;

/// Operations on the cluster's machines, certificates and keys; cheap to clone.
#[derive(Clone)]
pub struct ClusterOps {
    pub(crate) ops: Ops,
    pub(crate) consensus: Consensus,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) gossip_key: Key,
    pub(crate) adding: Arc<Semaphore>,
    /// IDs of members that this one is adding because they asked.
    pub(crate) being_added: Arc<Mutex<BTreeSet<u64>>>,
    pub(crate) token_scans: Arc<ScanPace>,
    pub(crate) stop: CancellationToken,
}

impl ClusterOps {
    /// `gossip_key` is handed to machines that join.
    pub fn new(ops: Ops, consensus: Consensus, credentials: Arc<Credentials>, gossip_key: Key) -> Self {
        let adding = Arc::new(Semaphore::new(ADDING_AT_ONCE));
        let (being_added, token_scans, stop) = Default::default();
        Self { ops, consensus, credentials, gossip_key, adding, being_added, token_scans, stop }
    }

    /// Ends long polls when `stop` is cancelled.
    #[must_use]
    pub fn until(self, stop: CancellationToken) -> Self {
        Self { stop, ..self }
    }

    pub fn ops(&self) -> &Ops {
        &self.ops
    }

    pub fn voter_count(&self) -> usize {
        self.consensus.members().iter().filter(|member| member.voter).count()
    }

    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    pub fn gossip_key(&self) -> &Key {
        &self.gossip_key
    }
}
