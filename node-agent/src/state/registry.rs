//! What runs on this node, for those who ask by name: the server on 10250.
use super::mailbox::{Mailbox, Message};
use k8s_openapi::api::core::v1::Pod;
use std::{
    collections::HashMap,
    sync::{Arc, PoisonError, RwLock},
};
use trellis_pod_machine::event::Event;

/// A container, as far as a server needs it.
#[derive(Clone, Debug)]
pub struct ContainerView {
    /// Its name.
    pub name: String,
    /// The runtime's id of the present run; empty if there is none.
    pub id: String,
    /// Its process runs.
    pub running: bool,
    /// Its next run is being begun: it may have no log yet, and may come to nothing.
    pub starting: bool,
    /// It waits for its next start: its last run, if there was one, is the previous one.
    pub between_runs: bool,
    /// Where it is, for messages.
    pub state: String,
    /// The reason in its status, if it waits for anything but its own start.
    pub waiting_reason: Option<String>,
    /// How often it was started: its logs are 0 … attempts-1.
    pub attempts: u32,
    /// One of spec.containers.
    pub main: bool,
}

/// A Pod, likewise.
#[derive(Clone, Debug)]
pub struct PodView {
    /// The object.
    pub pod: Arc<Pod>,
    /// Its containers.
    pub containers: Vec<ContainerView>,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// Those of them that it has taken off its interfaces.
    pub removed_addresses: Vec<String>,
    /// It has a sandbox with a network.
    pub attached: bool,
}

impl PodView {
    /// metadata.uid
    pub fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }
}

/// All Pods with a worker, by uid.
#[derive(Debug, Default)]
pub struct Registry {
    pods: RwLock<HashMap<String, Arc<PodView>>>,
    mailboxes: RwLock<HashMap<String, Mailbox>>,
    /// Which of them a volume transfer has frozen, or keeps from starting.
    pub(crate) transfers: Arc<crate::transfer::Gate>,
    pub(crate) terminations: trellis_pod_machine::terminations::Terminations,
    pub(crate) metrics: super::metrics::PodMetrics,
    pub(crate) history: crate::evidence::History,
}

impl Registry {
    /// Replaces what is known of a Pod.
    pub fn publish(&self, view: PodView) {
        let uid = view.uid().to_owned();
        self.pods.write().unwrap_or_else(PoisonError::into_inner).insert(uid, Arc::new(view));
    }

    /// Forgets a Pod.
    pub fn remove(&self, uid: &str) {
        self.history.remove(uid);
        self.pods.write().unwrap_or_else(PoisonError::into_inner).remove(uid);
        self.mailboxes.write().unwrap_or_else(PoisonError::into_inner).remove(uid);
    }

    pub(crate) fn set_mailbox(&self, uid: &str, mailbox: Mailbox) {
        self.mailboxes.write().unwrap_or_else(PoisonError::into_inner).insert(uid.to_owned(), mailbox);
    }

    /// Drops the event if the Pod has no worker, or its mailbox is full.
    pub(crate) fn try_send(&self, uid: &str, event: Event) {
        if let Some(mailbox) = self.mailboxes.read().unwrap_or_else(PoisonError::into_inner).get(uid) {
            drop(mailbox.try_send(Message::Event(event)));
        }
    }

    /// By name. Of two with the same name (one being removed) the newer one.
    pub fn find(&self, namespace: &str, name: &str) -> Option<Arc<PodView>> {
        let pods = self.pods.read().unwrap_or_else(PoisonError::into_inner);
        let of = |v: &&Arc<PodView>| {
            let meta = &v.pod.metadata;
            meta.namespace.as_deref() == Some(namespace) && meta.name.as_deref() == Some(name)
        };
        pods.values().filter(of).max_by_key(|v| v.pod.metadata.creation_timestamp.clone()).cloned()
    }

    /// All.
    pub fn all(&self) -> Vec<Arc<PodView>> {
        self.pods.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// By uid.
    pub fn get(&self, uid: &str) -> Option<Arc<PodView>> {
        self.pods.read().unwrap_or_else(PoisonError::into_inner).get(uid).cloned()
    }
}
