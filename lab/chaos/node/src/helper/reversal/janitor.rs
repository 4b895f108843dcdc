//! The helpers' side. Every node does this, because a fault may switch one off.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use trellis_model::Resource;

use super::{Api, Key, pending};
use crate::{
    Error, Result,
    backend::context::{
        LEASE, NAMESPACE,
        helpers::{api::PodApi, node::HelperPod},
    },
};

/// With [`SILENT_POLLS`], this bounds how long a fault outlives its test. So neither scales with `TRELLIS_PATIENCE`.
const POLL_PERIOD: Duration = Duration::from_secs(2);
/// Counting answers needs no common clock, and does not take an outage of the API for the end of the test.
pub(super) const SILENT_POLLS: u32 = 8;

#[derive(Default)]
pub(super) struct Monitor {
    lease_version: Option<String>,
    silent_polls: u32,
}

impl Monitor {
    pub fn poll(&mut self, api: &dyn Api) -> Result<()> {
        let reversals = pending(api)?;
        if reversals.is_empty() {
            *self = Self::default();
            return Ok(());
        }
        let lease = api.read(&Key::new(Resource::Lease, NAMESPACE, LEASE))?;
        let version = lease.and_then(|lease| lease.meta().resource_version.clone());
        self.silent_polls = if version == self.lease_version { self.silent_polls + 1 } else { 0 };
        self.lease_version = version;
        if self.silent_polls < SILENT_POLLS {
            return Ok(());
        }
        // An object's earlier change can only be undone after its later one.
        let mut failed = BTreeSet::new();
        for reversal in reversals {
            if !failed.contains(&reversal.uid) && reversal.apply(api).is_err() {
                failed.insert(reversal.uid);
            }
        }
        Ok(())
    }
}

/// Runs until the process exits.
pub fn start(api: PodApi) {
    thread::spawn(move || {
        let mut monitor = Monitor::default();
        loop {
            let started = Instant::now();
            // The next poll tries again.
            let _ = monitor.poll(&api);
            thread::sleep(POLL_PERIOD.saturating_sub(started.elapsed()));
        }
    });
}

/// Fails unless this helper can read the records.
pub(crate) fn check_api() -> Result<()> {
    let outside = || Error::Format { what: "the helper".to_owned(), why: "it is not in a Pod".to_owned() };
    PodApi::of(&HelperPod::current().ok_or_else(outside)?)?.records().map(drop)
}
