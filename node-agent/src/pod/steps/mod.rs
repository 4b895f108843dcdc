//! The steps of a Pod's life that wait for something: each a function from a snapshot of the Pod
//! to an event for its machine. Each has a deadline of its own, or leans on one below it.
mod cni;
pub mod container;
pub mod dns;
mod expose;
mod failure;
pub mod fence;
pub mod foreign;
pub(crate) mod hooks;
pub mod image_volumes;
mod images;
mod last_pull;
pub(crate) mod late_volumes;
mod nfs;
pub mod probe;
pub(crate) mod runtime_class;
pub mod sandbox;
mod user_namespace;
pub mod volumes;

use super::event::{Event, Note};
pub use crate::context::Context;
use crate::{
    api,
    runtime::{
        shim::Shim,
        spec::env::{self, RefKind},
    },
    state::{mailbox::Mailbox, persist::PodDir},
    volume,
};
use k8s_openapi::api::core::v1::Pod;
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// All ConfigMaps and Secrets that a Pod refers to: volumes, env, pull secrets, and the one that holds its tokens.
pub(crate) fn references(pod: &Pod) -> BTreeSet<(RefKind, String)> {
    let mut all = volume::references(pod);
    all.extend(api::tokens::are_needed(pod).then(|| (RefKind::Secret, api::tokens::secret_name(pod))));
    if let Some(spec) = &pod.spec {
        for c in spec.init_containers.iter().flatten().chain(&spec.containers) {
            all.extend(env::references(c));
        }
        all.extend(spec.image_pull_secrets.iter().flatten().map(|r| (RefKind::Secret, r.name.clone())));
    }
    all
}

/// A Pod as it was when the step began.
#[derive(Clone, Debug)]
pub struct Step {
    /// What all share.
    pub ctx: Arc<Context>,
    /// The object.
    pub pod: Arc<Pod>,
    /// Its folder.
    pub dir: PodDir,
    /// Its shim.
    pub shim: Shim,
    /// Its addresses, once attached.
    pub addresses: Vec<String>,
    /// An agent of 0.5.0 or earlier started the Pod, and ignored `hostUsers`.
    pub(crate) predates_level_6: bool,
    /// The [`late_volumes`] that are ready.
    pub(crate) late_volumes: tokio::sync::watch::Sender<BTreeSet<String>>,
    /// Its worker.
    pub tx: Mailbox,
}

impl Step {
    /// metadata.uid
    pub fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or_default()
    }

    /// metadata.namespace
    pub fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// spec.hostNetwork
    pub(crate) fn host_network(&self) -> bool {
        self.pod.spec.as_ref().and_then(|s| s.host_network).unwrap_or(false)
    }

    /// The addresses its processes see: the node's on the node's network.
    pub(crate) fn pod_ips(&self) -> Vec<String> {
        if self.host_network() { self.ctx.host_ips(&self.pod) } else { self.addresses.clone() }
    }

    fn attach_request(&self) -> trellis_proto::netd::AttachRequest {
        trellis_proto::netd::AttachRequest {
            pod_uid: self.uid().into(),
            namespace: self.namespace().into(),
            pod: self.pod.metadata.name.clone().unwrap_or_default(),
            after_plugins: false,
        }
    }

    pub(crate) fn record(&self, container: &str, change: impl FnOnce(&mut crate::evidence::ContainerHistory)) {
        self.ctx.registry.history.update(self.uid(), container, change);
    }

    /// Waits until no transfer holds the Pod's claims, and keeps transfers waiting until the result is dropped.
    pub(crate) async fn after_transfers(&self) -> impl Send + use<> {
        let mut admitted = std::pin::pin!(self.ctx.registry.transfers.admit(&self.pod));
        if let Ok(guards) = tokio::time::timeout(Duration::from_secs(1), &mut admitted).await {
            return guards;
        }
        let message = "a backup, export, import or move is using one of the Pod's volumes".to_owned();
        self.note(true, "VolumeBusy", message, None);
        admitted.await
    }

    /// Warns about something that works here, and that a kubelet refuses or does differently. What a manifest shows
    /// belongs in the model's `warnings::portability` instead.
    pub(crate) fn warn_not_portable(&self, container: Option<&str>, message: String) {
        self.note(true, "NotPortable", message, container);
    }

    /// Tells people.
    pub fn note(&self, warning: bool, reason: &'static str, message: String, container: Option<&str>) {
        let container = container.map(str::to_owned);
        self.ctx.recorder.note(&self.pod, Note { warning, reason, message, container });
    }
}

/// Takes the object out of the API.
pub(crate) async fn delete_from_api(step: Step) -> Event {
    match api::delete_pod(&step.ctx.conn, &step.pod).await {
        Ok(()) => Event::ApiDeleted,
        Err(error) => Event::TeardownFailed { message: error.to_string() },
    }
}
