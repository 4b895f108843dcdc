//! What the StatefulSet and DaemonSet controllers share: adoption, revision history, backoff and Pod availability.

mod backoff;
pub mod history;
pub(crate) mod settled;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

pub use backoff::FailureBackoff;
pub(crate) use backoff::taints;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::workload::REVISION_LABEL;
use trellis_model::{Resource, Typed};

use super::pods;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{
    Cache, Cached, Context, EventRecord, Item, MetaEdit, Now, ObjectKey, Plan, PodSummary, Write, Written,
    controller_ref,
};

/// Writes in one transaction, roughly; the rest follow in the next.
pub(crate) const BURST: usize = 100;

/// The workload being reconciled.
#[derive(Debug, Clone, Copy)]
pub struct Owner<'a> {
    /// Its kind.
    pub kind: Resource,
    /// Its metadata.
    pub meta: &'a ObjectMeta,
    /// The source of its Events.
    pub component: &'static str,
}

impl<'a> Owner<'a> {
    /// The view of a cached workload.
    pub fn of<T: Typed>(item: &'a Item<T>, component: &'static str) -> Self {
        Self { kind: T::RESOURCE, meta: item.object.meta(), component }
    }

    /// `metadata.name`.
    pub fn name(&self) -> &'a str {
        self.meta.name.as_deref().unwrap_or_default()
    }

    /// `metadata.namespace`.
    pub fn namespace(&self) -> &'a str {
        self.meta.namespace.as_deref().unwrap_or_default()
    }

    /// `metadata.uid`.
    pub fn uid(&self) -> &'a str {
        self.meta.uid.as_deref().unwrap_or_default()
    }

    /// A Normal Event about the workload.
    pub fn event(&self, reason: &'static str, message: String) -> EventRecord {
        EventRecord::new(self.kind, self.meta, self.component, reason, message)
    }

    /// Adopts the candidates that have no controller and belong to it, and releases those that no longer belong.
    pub fn claim<'c, T: Cached>(
        &self,
        candidates: impl Iterator<Item = &'c Arc<Item<T>>>,
        belongs: impl Fn(&Item<T>) -> bool,
    ) -> Vec<Write> {
        let write = |item: &Arc<Item<T>>| match item.controller() {
            None if belongs(item) => {
                let mut adopted = item.object.to_object();
                let owners = adopted.meta_mut().owner_references.get_or_insert_default();
                owners.retain(|owner| owner.uid != self.uid());
                owners.push(controller_ref(self.kind, self.meta));
                Some(item.update(adopted))
            }
            Some(owner) if owner.uid == self.uid() && !belongs(item) => Some(self.release(item)),
            _ => None,
        };
        candidates.filter(|item| !item.deleting()).filter_map(write).take(BURST).collect()
    }

    /// The write that removes an object's reference to this owner.
    pub fn release<T: Cached>(&self, item: &Item<T>) -> Write {
        let edit = MetaEdit { drop_owners: vec![self.uid().to_owned()], drop_finalizer: None };
        Write::EditMeta { key: item.key(), revision: item.revision, edit }
    }

    /// A Pod from a template, labelled with its revision.
    pub(crate) fn new_pod(&self, name: String, template: &PodTemplateSpec, revision: &str) -> Pod {
        let from = template.metadata.clone().unwrap_or_default();
        let mut labels = from.labels.unwrap_or_default();
        labels.insert(REVISION_LABEL.to_owned(), revision.to_owned());
        let metadata = ObjectMeta {
            name: Some(name),
            generate_name: Some(format!("{}-", self.name())),
            namespace: self.meta.namespace.clone(),
            labels: Some(labels),
            annotations: from.annotations,
            finalizers: from.finalizers,
            owner_references: Some(vec![controller_ref(self.kind, self.meta)]),
            ..ObjectMeta::default()
        };
        Pod { metadata, spec: template.spec.clone(), status: None }
    }
}

/// How far a Pod is from serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    /// Not Ready, terminating, finished, or on a lost node.
    NotReady,
    /// Ready for less than `minReadySeconds`.
    Ready,
    /// Ready for long enough.
    Available,
}

impl Readiness {
    /// Also requeues `plan` for when the Pod becomes available.
    pub fn of(
        pod: &Item<PodSummary>,
        min_ready_seconds: Option<i32>,
        cache: &Cache,
        now: &Now,
        plan: &mut Plan,
    ) -> Self {
        if !pods::active(pod) || node_of(pod).is_some_and(|node| cache.is_node_lost(node)) {
            return Self::NotReady;
        }
        match pods::availability(&pod.object, min_ready_seconds.unwrap_or(0), now) {
            Ok(()) => Self::Available,
            Err(None) => Self::NotReady,
            Err(Some(wait)) => {
                plan.requeue(now.mono + wait.max(Duration::from_millis(1)));
                Self::Ready
            }
        }
    }
}

/// Resolves a number, or a percentage of `total`.
pub fn scaled(value: Option<&IntOrString>, total: usize, round_up: bool) -> usize {
    match value {
        None => 0,
        Some(IntOrString::Int(n)) => usize::try_from(*n).unwrap_or(0),
        Some(IntOrString::String(percent)) => {
            let hundredths = percent.trim_end_matches('%').parse::<usize>().unwrap_or(0).saturating_mul(total);
            if round_up { hundredths.div_ceil(100) } else { hundredths / 100 }
        }
    }
}

/// A status counter that Kubernetes omits when it is zero.
pub(crate) fn nonzero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

/// Makes a plan conditional on the workload's revision: by its status update, or else by a check.
pub fn guard<T: Typed>(mut plan: Plan, workload: &Item<T>, updated: Option<T>) -> Plan {
    match updated {
        Some(object) => plan.writes.insert(0, workload.update(object)),
        None if plan.writes.is_empty() => {}
        None => plan.writes.insert(0, workload.check()),
    }
    plan.splittable()
}

/// A controller's memory of failures. A new leader starts without it and retries at once.
#[derive(Debug, Default)]
pub struct Failures {
    /// Delays the replacement of Pods that keep failing.
    pub backoff: FailureBackoff,
    /// The workloads whose last transaction admission refused.
    refused: HashSet<ObjectKey>,
}

impl Failures {
    /// Reports a refusal by admission as an Event.
    pub fn completed(&mut self, owner: Owner<'_>, result: &Written, cx: &mut Context<'_>) {
        let Some((object, reason)) = result.refusal() else { return };
        let mut message = format!("Error creating: {reason}");
        if owner.kind == Resource::DaemonSet && object.kind == Resource::Pod {
            // Each attempt generates another name; without it, the Events aggregate.
            message = message.replace(&*object.name, &format!("{}-", owner.name()));
        }
        cx.record(owner.event("FailedCreate", message).warning());
        self.refused.insert(ObjectKey::of(owner.kind, owner.meta));
    }

    /// Prepares a plan for the engine. After a refusal, its other writes go first, because they would be refused with
    /// the Pods and claims. Warnings are recorded even if there is nothing to write.
    pub fn finish(&mut self, key: &ObjectKey, mut plan: Plan, cx: &mut Context<'_>) -> Plan {
        let refusable = |write: &Write| matches!(write, Write::Create(o) if o.kind() != Resource::ControllerRevision);
        if self.refused.remove(key) && plan.writes.iter().any(|write| !refusable(write) && !write.is_check()) {
            plan.writes.retain(|write| !refusable(write));
            plan.events.retain(|event| event.reason != "SuccessfulCreate");
        }
        if plan.writes.is_empty() {
            std::mem::take(&mut plan.events).into_iter().for_each(|event| cx.record(event));
        }
        plan
    }
}
