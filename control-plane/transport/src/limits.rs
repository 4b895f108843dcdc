//! Who calls, how much each caller may have under way at once, and whose turn it is.

mod class;
pub(crate) mod metrics;
mod queue;
mod scheduler;

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tonic::{Request, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_management::membership;
use trellis_proto::identity::Identity;
use trellis_proto::server::{PeerInfo, peer};

pub(crate) use self::class::{Class, Client, source};
use self::metrics::Shed;
pub(crate) use self::scheduler::{Access, Scheduler, Ticket};
use crate::status::status;

/// Largest message read by the Resources service: several times what an object may have, so that
/// it is validation that refuses an object, naming it.
pub const MAX_REQUEST_BYTES: usize = 8 * 1024 * 1024;
/// Calls of one client at once, writes in streams among them: four times what a busy benchmark uses, and small enough that
/// a client gone wild cannot starve the others of memory.
const MAX_CALLS: usize = 1_024;
/// Watches of one client at once: an administrator's tools and dashboards share one identity.
const MAX_WATCHES: usize = 1_024;
/// Bytes of one client's requests at once, from a message's first byte on until it is answered: eight of the largest.
/// Beyond that it is refused, not held up: what waits unread would fill its connection's window, and the rest of those
/// that are to make room could not come.
const MAX_BYTES: usize = 8 * MAX_REQUEST_BYTES;
/// Calls without a certificate at once (joins): each costs a signature or two.
pub(super) const MAX_ANONYMOUS: usize = 16;

/// What of a client is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum What {
    Calls,
    Watches,
    Bytes,
    Unread,
}

impl What {
    fn limit(self, caller: Option<&Caller>) -> usize {
        match (self, caller) {
            (_, None) => MAX_ANONYMOUS,
            (Self::Calls, _) => MAX_CALLS,
            (Self::Watches, _) => MAX_WATCHES,
            (Self::Bytes | Self::Unread, _) => MAX_BYTES,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Calls => "calls",
            Self::Watches => "watches",
            Self::Bytes => "bytes of requests",
            Self::Unread => "bytes of answers",
        }
    }
}

/// Who, and what of it.
type Counted = (Option<Caller>, What);
/// A count lives as long as somebody holds it.
type Counts = Mutex<HashMap<Arc<Counted>, Weak<Count>>>;

/// Counts what each client has under way. Holds an entry for each client that has something.
#[derive(Debug, Clone, Default)]
pub struct Limits {
    counts: Arc<Counts>,
    scheduler: Scheduler,
}

/// What one client has under way of one thing.
#[derive(Debug)]
struct Count {
    counts: Arc<Counts>,
    key: Arc<Counted>,
    taken: AtomicUsize,
}

impl Drop for Count {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        // Another may have taken its place already.
        if counts.get(&self.key).is_some_and(|count| count.strong_count() == 0) {
            counts.remove(&self.key);
        }
    }
}

impl Count {
    fn take(self: &Arc<Self>, places: usize) -> Result<Permit, ApiError> {
        let (caller, what) = &*self.key;
        let limit = what.limit(caller.as_ref());
        let sum = |taken: usize| taken.checked_add(places).filter(|sum| *sum <= limit);
        if self.taken.fetch_update(Ordering::Relaxed, Ordering::Relaxed, sum).is_err() {
            metrics::shed(Class::of(caller.as_ref()), Shed::Limit);
            let who = caller.as_ref().map_or_else(|| "without a certificate,".into(), Caller::to_string);
            return Err(ApiError::TooMany { who, what: what.name(), limit });
        }
        Ok(Permit { count: Arc::clone(self), places })
    }
}

/// Places under the limit, given back when dropped.
#[derive(Debug)]
pub struct Permit {
    count: Arc<Count>,
    places: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.count.taken.fetch_sub(self.places, Ordering::Relaxed);
    }
}

impl Limits {
    pub(crate) fn scheduler(&self) -> &Scheduler {
        &self.scheduler
    }

    fn count(&self, caller: Option<Caller>, what: What) -> Arc<Count> {
        let key = Arc::new((caller, what));
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get(&key).and_then(Weak::upgrade) {
            return count;
        }
        let new = Count { counts: Arc::clone(&self.counts), key: Arc::clone(&key), taken: AtomicUsize::new(0) };
        let count = Arc::new(new);
        counts.insert(key, Arc::downgrade(&count));
        count
    }

    fn take(&self, caller: Option<Caller>, what: What) -> Result<Permit, ApiError> {
        self.count(caller, what).take(1)
    }

    /// The caller of a call that needs a certificate, and its place among its calls.
    ///
    /// # Errors
    /// UNAUTHENTICATED, RESOURCE_EXHAUSTED.
    pub fn call<T>(&self, request: &Request<T>) -> Result<(Caller, Permit), Status> {
        let caller = caller(request)?;
        let permit = self.take(Some(caller.clone()), What::Calls).map_err(status)?;
        Ok((caller, permit))
    }

    /// Counts a REST request as a call or, if it is long-running, as a watch.
    pub(crate) fn request(&self, caller: Caller, long_running: bool) -> Result<Permit, ApiError> {
        self.take(Some(caller), if long_running { What::Watches } else { What::Calls })
    }

    /// For a caller who is known and has many calls.
    pub fn of(&self, caller: Caller) -> Calls {
        Calls { calls: self.count(Some(caller.clone()), What::Calls), room: self.room(caller) }
    }

    /// For a caller who is known and sends something.
    pub(crate) fn room(&self, caller: Caller) -> Room {
        Room(self.count(Some(caller), What::Bytes))
    }

    /// Room for an answer until it was sent; people and members need none.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED.
    pub(crate) fn unread(&self, caller: Caller, bytes: usize) -> Result<Option<Permit>, Status> {
        let counted = !caller.is_trusted();
        counted.then(|| self.count(Some(caller), What::Unread).take(bytes).map_err(status)).transpose()
    }

    /// The same as [`Limits::call`] for a watch, or another stream that stays.
    ///
    /// # Errors
    /// UNAUTHENTICATED, RESOURCE_EXHAUSTED.
    pub fn watch<T>(&self, request: &Request<T>) -> Result<(Caller, Permit), Status> {
        let caller = caller(request)?;
        let permit = self.take(Some(caller.clone()), What::Watches).map_err(status)?;
        Ok((caller, permit))
    }

    /// A call that is for administrators, members, and users whom RBAC grants its method.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED, RESOURCE_EXHAUSTED.
    pub(crate) fn trusted<T>(&self, request: &Request<T>, what: &'static str) -> Result<(Caller, Permit), Status> {
        let (caller, permit) = self.call(request)?;
        if !caller.may_administer() {
            return Err(forbidden(&caller, what));
        }
        Ok((caller, permit))
    }

    /// A place for a call without a certificate.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED.
    pub fn anonymous(&self) -> Result<Permit, Status> {
        self.take(None, What::Calls).map_err(status)
    }
}

/// The calls of one caller.
#[derive(Debug)]
pub struct Calls {
    calls: Arc<Count>,
    room: Room,
}

impl Calls {
    /// A place for one more that is there, and room for its bytes.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED.
    pub fn another(&self, bytes: usize) -> Result<[Permit; 2], Status> {
        Ok([self.calls.take(1).map_err(status)?, self.room.take(bytes)?])
    }
}

/// Room for what one caller sends.
#[derive(Debug)]
pub(crate) struct Room(Arc<Count>);

impl Room {
    /// For so many more bytes.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED.
    pub fn take(&self, bytes: usize) -> Result<Permit, Status> {
        self.0.take(bytes).map_err(status)
    }
}

/// Refuses, and logs it.
pub fn forbidden(caller: &Caller, what: &str) -> Status {
    tracing::warn!(%caller, what, "refused");
    let why = format!("{caller} is not authorized");
    status(ApiError::Forbidden { what: what.to_owned(), why })
}

/// The user who has logged in, or else the holder of the connection's certificate.
///
/// # Errors
/// UNAUTHENTICATED when there is none.
pub fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    match request.extensions().get::<Caller>() {
        Some(user) => Ok(user.clone()),
        None => identity(request.extensions()).map(Caller::Peer),
    }
}

/// Anybody with a certificate; others are refused before their message is read. For all services but
/// Cluster, whose Join goes without one.
///
/// # Errors
/// UNAUTHENTICATED when there is none.
pub fn require_identity(request: Request<()>) -> Result<Request<()>, Status> {
    caller(&request)?;
    Ok(request)
}

/// Who the certificate of a connection is for.
///
/// # Errors
/// UNAUTHENTICATED when there is none.
pub fn identity(extensions: &tonic::Extensions) -> Result<Identity, Status> {
    let info = extensions.get::<trellis_proto::server::PeerInfo>();
    match info.and_then(|i| i.identity.clone()) {
        Some(identity) => Ok(identity),
        None => {
            let address = info.map_or("unknown", |i| &i.address);
            tracing::warn!(address, "refused: a call without a client certificate");
            let message =
                "a client certificate of this cluster, or a token, is required for every call except Cluster.Join";
            Err(status(ApiError::Unauthenticated(message.into())))
        }
    }
}

/// Where a request came from, for the log.
pub(crate) fn address_of<T>(request: &Request<T>) -> String {
    peer(request).map(|p| p.address.clone()).unwrap_or_default()
}

/// See [`membership::refuse_replaced`].
///
/// # Errors
/// PERMISSION_DENIED or UNAUTHENTICATED, and UNAVAILABLE while it cannot be known.
pub async fn refuse_replaced(ops: &Ops, peer: Option<&PeerInfo>) -> Result<(), Status> {
    membership::refuse_replaced(ops, peer).await.map_err(status)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn the_limit_is_per_client_and_is_given_back() {
        let limits = Limits::default();
        let one = Caller::Peer(Identity::Agent("n1".into()));
        let held: Vec<_> = (0..MAX_CALLS).map(|_| limits.take(Some(one.clone()), What::Calls).unwrap()).collect();
        let refused = limits.take(Some(one.clone()), What::Calls).unwrap_err().to_string();
        assert!(refused.contains("agent:n1 has 1024 calls at once"), "{refused}");
        limits.take(Some(one.clone()), What::Watches).unwrap();
        limits.take(Some(Caller::Peer(Identity::Agent("n2".into()))), What::Calls).unwrap();
        drop(held);
        limits.take(Some(one), What::Calls).unwrap();
        assert!(limits.counts.lock().unwrap().is_empty());
    }
}
