//! Writes the allocations in the background, one write at a time and always the newest state.

use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use crate::state::ipam::Ipam;
use crate::state::store::{Store, StoreError};

struct Write {
    ipam: Ipam,
    done: oneshot::Receiver<Result<(), StoreError>>,
}

pub(super) struct AllocationWriter {
    store: Store,
    /// What the file holds. `None` after a failed write, which may or may not have replaced it.
    saved: Option<Ipam>,
    writing: Option<Write>,
    /// A write was asked for while another was in progress.
    is_due: bool,
}

impl AllocationWriter {
    pub(super) fn new(store: Store, saved: Option<Ipam>) -> Self {
        Self { store, saved, writing: None, is_due: false }
    }

    /// Whether the Pod would have this address after a power failure, whenever that comes.
    pub(super) fn is_durable(&self, uid: &str, address: Ipv4Addr) -> bool {
        let has_it = |ipam: &Ipam| ipam.address_of(uid) == Some(address);
        self.saved.as_ref().is_some_and(has_it) && self.writing.as_ref().is_none_or(|write| has_it(&write.ipam))
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Starts a write unless the file is current. During another write, it only notes that one is due.
    pub(super) fn save(&mut self, ipam: &Ipam) {
        self.is_due = self.writing.is_some();
        if self.is_due || self.saved.as_ref() == Some(ipam) {
            return;
        }
        let (sender, done) = oneshot::channel();
        let (store, copy) = (self.store.clone(), ipam.clone());
        let write = move || drop(sender.send(store.save_ipam(&copy)));
        // Without a thread the sender is dropped, which counts as a failed write.
        drop(std::thread::Builder::new().name("save".into()).spawn(write));
        self.writing = Some(Write { ipam: ipam.clone(), done });
    }

    /// Ready once for each write, with its result.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StoreError>> {
        let Some(write) = &mut self.writing else { return Poll::Pending };
        let received = ready!(Pin::new(&mut write.done).poll(context));
        let result = received.unwrap_or_else(|_| Err(self.error("cannot start a thread to write it")));
        self.saved = self.writing.take().filter(|_| result.is_ok()).map(|write| write.ipam);
        Poll::Ready(result)
    }

    /// Blocks until the write in progress has ended.
    pub(super) fn wait(&mut self) {
        if let Some(Write { ipam, done }) = self.writing.take() {
            self.saved = matches!(done.blocking_recv(), Ok(Ok(()))).then_some(ipam);
        }
    }

    /// Blocks until `ipam` is on disk.
    pub(super) fn flush(&mut self, ipam: &Ipam) -> Result<(), StoreError> {
        self.wait();
        if self.saved.as_ref() == Some(ipam) { Ok(()) } else { self.store.save_ipam(ipam) }
    }

    pub(super) fn error(&self, cause: &'static str) -> StoreError {
        StoreError::Io { path: self.store.ipam_path(), source: std::io::Error::other(cause) }
    }
}
