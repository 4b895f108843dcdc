//! The lease table behind a lock, shared by the API's calls and the controllers.
//!
//! A renewal wakes the controllers only when it ends a gap, a report only when it says something new
//! of routes; 1,000 nodes renewing every 400 ms
//! wake nobody.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;
use trellis_store::raft::{LeaderHooks, LeaseGrant, NetworkReport};

use super::leases::{LeaseError, LeaseTable, lease_ttl};
use super::reach::{Reach, Reports};

/// The leases of this member while it leads. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct NodeRegistry {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    table: Mutex<LeaseTable>,
    news: Notify,
}

impl NodeRegistry {
    /// An empty one; it grants nothing that counts until [`NodeRegistry::begin`].
    pub fn new() -> Self {
        Self::default()
    }

    /// This member leads from now on: every lease starts afresh.
    pub fn begin(&self, term: u64) {
        self.with(|t| t.begin(term));
    }

    /// This member leads no longer.
    pub fn end(&self) {
        self.with(LeaseTable::end);
    }

    /// Gives each existing node without a lease a whole one, and forgets strangers.
    pub fn adopt<'a>(&self, nodes: impl Iterator<Item = &'a Arc<str>> + Clone) {
        self.with(|t| t.adopt(nodes, Instant::now()));
    }

    /// When each lease was renewed.
    pub fn renewals(&self) -> BTreeMap<Arc<str>, Instant> {
        self.with(|t| t.renewals())
    }

    /// What each netd says of its routes.
    pub fn reach(&self) -> Reports {
        self.with(|t| t.reach())
    }

    /// The least revision that all live netds have in their kernels.
    pub fn network_floor(&self) -> u64 {
        self.with(|t| t.floor(Instant::now()))
    }

    /// Resolves when a lease that was overdue is renewed, or a netd says something new of its routes.
    pub async fn news(&self) {
        self.inner.news.notified().await;
    }

    fn with<R>(&self, f: impl FnOnce(&mut LeaseTable) -> R) -> R {
        // Every critical section leaves the table whole, so a poisoned lock is still good.
        f(&mut self.inner.table.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl LeaderHooks for NodeRegistry {
    fn renew_lease(&self, node: &str, instance: &str) -> LeaseGrant {
        let ttl_millis = u64::try_from(lease_ttl().as_millis()).unwrap_or(u64::MAX);
        match self.with(|t| t.renew(node, instance, Instant::now())) {
            Ok(grant) => {
                if grant.recovered {
                    self.inner.news.notify_one();
                }
                LeaseGrant { ttl_millis, term: grant.term }
            }
            // Between winning the election and starting the table: nothing is lost, since the
            // table then begins with a whole lease for everybody.
            Err(LeaseError::NotLeader) => LeaseGrant { ttl_millis, term: 0 },
            Err(error @ LeaseError::Full { .. }) => {
                tracing::warn!(%error, "lease refused");
                LeaseGrant { ttl_millis: 0, term: 0 }
            }
        }
    }

    fn report_network(&self, node: &str, report: NetworkReport) -> u64 {
        let reach = (!report.network.is_empty())
            .then(|| Reach { network: report.network, unrouted: report.unrouted.into_iter().collect() });
        let (floor, news) = self.with(|t| {
            let floor = t.report(node, report.applied_revision, Instant::now());
            (floor, t.set_reach(node, reach))
        });
        if news {
            self.inner.news.notify_one();
        }
        floor.unwrap_or_else(|error| {
            tracing::debug!(node, %error, "network report not counted");
            0
        })
    }
}
