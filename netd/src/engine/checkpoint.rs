//! Writes the cluster state to disk in the background, so that a node can reboot without a control plane.
//!
//! The whole state grows with the cluster, and is written less often the larger it is. A newly attached Pod goes to a
//! small file at once, unless the saved policies are out of date: after a reboot it would start without them.
//! Other changes of Pods matter only to policies, so without a policy they alone wait for the longest interval.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use crate::state::cluster::Cluster;
use crate::state::store::{self, Saving, Store};

/// The shortest interval between writes of the whole state.
const PERIOD: Duration = Duration::from_secs(2);
/// In a large cluster that interval is this long for each object, up to the maximum.
const PERIOD_PER_OBJECT: Duration = Duration::from_millis(2);
const MAX_PERIOD: Duration = Duration::from_secs(60);
/// The interval after a Pod was attached: if power fails now, netd has to know that Pod when it restarts.
const URGENT_PERIOD: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Write {
    Whole,
    LocalPods(NonZeroU64),
}

pub(super) struct CheckpointWriter {
    store: Store,
    /// [`Cluster::changes`] of the whole state that is on disk or being written; `None` after a failed write.
    saved: Option<u64>,
    /// [`Cluster::changes_except_pods`] of that state.
    saved_except_pods: u64,
    /// The ID of that state, if this process wrote it.
    id: Option<NonZeroU64>,
    /// A Pod was attached since the last write.
    pub(super) urgent: bool,
    /// A NetworkPolicy or a Namespace may have changed since the whole state was written.
    pub(super) policy_changed: bool,
    last_write: Instant,
    last_whole_write: Instant,
    writing: Option<Saving>,
}

impl CheckpointWriter {
    pub(super) fn new(store: Store) -> Self {
        let now = Instant::now();
        Self {
            store,
            saved: Some(0),
            saved_except_pods: 0,
            id: None,
            urgent: false,
            policy_changed: false,
            last_write: now,
            last_whole_write: now,
            writing: None,
        }
    }

    /// Starts a write if one is due. Called after every batch of events, so at least once a tick.
    pub(super) fn poll(&mut self, cluster: &Cluster) {
        if self.writing.as_ref().is_some_and(|writing| !writing.is_finished()) {
            return;
        }
        self.wait();
        self.start_due(cluster, Instant::now());
    }

    fn due(&self, cluster: &Cluster, now: Instant) -> Option<Write> {
        if self.saved == Some(cluster.changes()) || now < self.last_write + URGENT_PERIOD {
            return None;
        }
        if now >= self.last_whole_write + self.period(cluster) {
            return Some(Write::Whole);
        }
        let base = self.id.filter(|_| !self.policy_changed);
        self.urgent.then(|| base.map_or(Write::Whole, Write::LocalPods))
    }

    fn period(&self, cluster: &Cluster) -> Duration {
        if self.policy_changed {
            return PERIOD;
        }
        if !cluster.has_policies() && cluster.changes_except_pods() == self.saved_except_pods {
            return MAX_PERIOD;
        }
        let objects = u32::try_from(cluster.size()).unwrap_or(u32::MAX);
        (PERIOD_PER_OBJECT * objects).clamp(PERIOD, MAX_PERIOD)
    }

    fn start_due(&mut self, cluster: &Cluster, now: Instant) -> Option<Write> {
        let write = self.due(cluster, now)?;
        (self.last_write, self.urgent) = (now, false);
        let started = match write {
            Write::LocalPods(id) => self.store.save_local_in_background(cluster, id),
            Write::Whole => {
                let id = rand::random();
                (self.saved, self.id) = (Some(cluster.changes()), Some(id));
                self.saved_except_pods = cluster.changes_except_pods();
                (self.last_whole_write, self.policy_changed) = (now, false);
                self.store.save_cluster_in_background(cluster, id)
            }
        };
        match started {
            Ok(writing) => self.writing = Some(writing),
            Err(error) => self.failed(&error),
        }
        Some(write)
    }

    /// Waits for the write in progress, if any.
    pub(super) fn wait(&mut self) {
        if let Some(Err(error)) = self.writing.take().map(store::finish) {
            self.failed(&error);
        }
    }

    fn failed(&mut self, error: &store::StoreError) {
        tracing::error!(%error, "cannot save the cluster state");
        (self.saved, self.id, self.urgent) = (None, None, true);
    }

    /// Writes synchronously.
    pub(super) fn flush(&mut self, cluster: &Cluster) {
        self.wait();
        if let Err(error) = self.store.save_cluster(cluster) {
            tracing::error!(%error, "cannot save the cluster state");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::state::cluster::{Incoming, Kind};

    fn add(cluster: &mut Cluster, kind: Kind, name: &str) {
        let object = json!({"metadata": {"name": name, "namespace": "default", "uid": name}});
        let incoming = Incoming { namespace: "default".into(), name: name.into(), json: object.to_string().into() };
        cluster.upsert(kind, &incoming).unwrap();
    }

    fn attach(writer: &mut CheckpointWriter, cluster: &mut Cluster, name: &str) -> Option<Write> {
        add(cluster, Kind::Pod, name);
        cluster.remember_local([name]);
        writer.urgent = true;
        let write = writer.start_due(cluster, writer.last_write + URGENT_PERIOD);
        writer.wait();
        write
    }

    #[test]
    fn a_saved_pod_is_never_newer_than_the_saved_policies() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let (mut writer, mut cluster) = (CheckpointWriter::new(store.clone()), Cluster::default());
        let loaded = || {
            let mut loaded = store.load_cluster().unwrap().unwrap();
            assert!(loaded.restored().is_empty());
            (loaded.local.keys().cloned().collect::<String>(), loaded.policies().len())
        };
        assert_eq!(attach(&mut writer, &mut cluster, "a"), Some(Write::Whole));
        assert!(matches!(attach(&mut writer, &mut cluster, "b"), Some(Write::LocalPods(_))));
        assert_eq!(loaded(), ("ab".to_owned(), 0));
        add(&mut cluster, Kind::NetworkPolicy, "deny");
        writer.policy_changed = true;
        assert_eq!(attach(&mut writer, &mut cluster, "c"), Some(Write::Whole));
        assert_eq!(loaded(), ("abc".to_owned(), 1), "the older file of local Pods is ignored");
    }

    #[test]
    fn changes_of_pods_alone_wait_unless_there_is_a_policy() {
        let folder = tempfile::tempdir().unwrap();
        let mut writer = CheckpointWriter::new(Store::open(folder.path()).unwrap());
        let mut cluster = Cluster::default();
        let mut writes_after = |cluster: &Cluster, delay: Duration| {
            let write = writer.start_due(cluster, writer.last_whole_write + delay);
            writer.wait();
            write == Some(Write::Whole)
        };
        add(&mut cluster, Kind::Pod, "a");
        cluster.remember_local(["a"]);
        cluster.forget_local("a");
        assert!(!writes_after(&cluster, PERIOD));
        assert!(writes_after(&cluster, MAX_PERIOD));
        for (kind, name) in [(Kind::Namespace, "shop"), (Kind::NetworkPolicy, "deny"), (Kind::Pod, "b")] {
            add(&mut cluster, kind, name);
            assert!(writes_after(&cluster, PERIOD), "{name}");
        }
    }

    #[test]
    fn the_objects_written_per_minute_do_not_grow_with_the_cluster() {
        let written = |pods: usize| {
            let folder = tempfile::tempdir().unwrap();
            let mut writer = CheckpointWriter::new(Store::open(folder.path()).unwrap());
            let mut cluster = Cluster::default();
            add(&mut cluster, Kind::NetworkPolicy, "deny");
            (0..pods).for_each(|number| add(&mut cluster, Kind::Pod, &format!("remote{number}")));
            let (start, mut written) = (writer.last_write, 0);
            for second in 1..=60 {
                add(&mut cluster, Kind::Pod, &format!("new{second}"));
                let write = writer.start_due(&cluster, start + Duration::from_secs(second));
                writer.wait();
                written += write.map_or(0, |_| cluster.size());
            }
            written
        };
        let (small, large) = (written(900), written(9_000));
        assert!(small > 20_000 && large > 20_000 && large < small * 2, "{small} and {large}");
    }
}
