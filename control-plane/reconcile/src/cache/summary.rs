//! The form in which Pods are cached. A decoded Pod takes 10 kB or more, most of it for fields that are not set.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trellis_apiserver::ops::ownership::without_managed_fields;
use trellis_apiserver::raw_spec::RawSpec;
use trellis_model::apply::LAST_APPLIED;
use trellis_model::capabilities::Capabilities;
use trellis_model::evacuation::{self, Evacuation};
use trellis_model::failover::LocalData;
use trellis_model::resources::is_finished;
use trellis_model::{AnyObject, ObjectError, Typed as _, conditions, node_loss, pod_resources, storage, workload};

use super::templates::Templates;
use crate::Cached;

/// What controllers often read of a Pod. [`PodSummary::decode`] has the rest.
#[derive(Debug, Clone)]
pub struct PodSummary {
    /// Without the last applied configuration.
    pub metadata: ObjectMeta,
    /// Holds only [`PodSummary::spec`]: a function that reads more of a Pod gives wrong answers for it.
    pub template: Arc<Pod>,
    /// `spec.nodeName`, once it is bound.
    pub node: Option<String>,
    /// `spec.hostname`, which the template lacks.
    pub hostname: Option<String>,
    /// From `spec.volumes`, including ephemeral volumes.
    pub claims: Box<[PodClaim]>,
    /// What its node must support.
    pub capabilities: Capabilities,
    /// From `status.phase`.
    pub phase: Phase,
    /// Its Ready condition is True, and it is not `lost`.
    pub ready: bool,
    /// The last transition of its Ready condition.
    pub ready_changed: Option<Time>,
    /// When it was bound, or created if it came with a node.
    pub bound_since: Option<Time>,
    /// From `status.startTime`.
    pub start_time: Option<Time>,
    /// The latest exit among the containers that are terminated.
    pub last_exit: Option<Time>,
    /// See [`node_loss::is_lost`].
    pub lost: bool,
    /// See [`node_loss::is_replaced`].
    pub replaced: bool,
    /// See [`node_loss::start_allowed`].
    pub start_allowed: Option<bool>,
    /// False from when it is marked as lost until its agent writes its status again.
    pub reported: bool,
    /// It is marked with [`node_loss::PAUSED`].
    pub failover_paused: bool,
    /// Its agent last reported it as ready, and its node has not been dead since. Also if it is `lost`.
    pub serving: bool,
    /// See [`evacuation::is_stopped`].
    pub stopped_by_shutdown: bool,
    /// Its node did not admit it: it has failed with a reason, and never had containers.
    pub refused: bool,
    /// See [`LocalData::of`].
    pub local_data: Option<LocalData>,
    /// See [`storage::detach::is_awaited_by`].
    pub awaits_detach: bool,
    /// See [`workload::awaits_stop`]. Also for a Pod that was evicted from a failed disk, until it is `replaced`, and
    /// while it `awaits_detach`.
    pub awaits_stop: bool,
    /// The address of an unfinished Pod; a finished Pod's may already belong to another. One that endpoint validation
    /// refuses counts as none, so that one Pod's status cannot block its whole Service.
    pub ip: Option<Ipv4Addr>,
    /// Like `ip`.
    pub ipv6: Option<Ipv6Addr>,
    /// Of any one container, except init containers.
    pub max_restarts: i32,
    /// Of all containers together.
    pub restarts: i64,
    /// Shares its memory with the store.
    json: Bytes,
}

/// The values of a Pod's `status.phase`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "Kubernetes defines them")]
pub enum Phase {
    Pending,
    Running,
    Succeeded,
    Failed,
    Unknown,
}

/// A PersistentVolumeClaim that a Pod uses.
#[derive(Debug, Clone)]
pub struct PodClaim {
    /// In the namespace of the Pod.
    pub name: String,
    /// It is created for this Pod.
    pub ephemeral: bool,
}

/// When a Pod was bound to its node, or its creation time if it was created with a node.
pub fn bound_since(pod: &Pod) -> Option<&Time> {
    let scheduled = conditions::find(pod.status.as_ref().and_then(|s| s.conditions.as_ref()), "PodScheduled");
    let bound_at = scheduled.filter(|c| c.status == "True").and_then(|c| c.last_transition_time.as_ref());
    bound_at.or(pod.metadata.creation_timestamp.as_ref())
}

impl PodSummary {
    /// Summarizes a stored Pod, whose spec is decoded only if `previous` does not cover it.
    pub(super) fn read(json: &Bytes, templates: &mut Templates, previous: Option<&Self>) -> Result<Self, ObjectError> {
        let lean = without_managed_fields(json.clone());
        if let Some(summary) = previous.and_then(|previous| previous.with_same_spec(&lean, json)) {
            return Ok(summary);
        }
        let template = previous.map(|previous| &previous.template);
        Ok(Self::new(Pod::from_json(&lean)?, json.clone(), &mut |spec| templates.intern(spec, template)))
    }

    /// The summary of the next version, if all that this one has derived from the spec still holds.
    fn with_same_spec(&self, lean: &[u8], json: &Bytes) -> Option<Self> {
        let ((mut pod, spec), before) = (RawSpec::split(lean)?, RawSpec::of(&self.json)?);
        // Pod-level resources count only with their status, and node affinity only without a node.
        let is_conditional = |name| name == "resources" || (name == "affinity" && spec.node != before.node);
        if !spec.fields().eq(before.fields()) || spec.fields().any(|(name, _)| is_conditional(name)) {
            return None;
        }
        pod.spec = Some(PodSpec { node_name: spec.node, hostname: self.hostname.clone(), ..PodSpec::default() });
        let next = Self::new(pod, json.clone(), &mut |_| self.template.clone());
        let Self { capabilities, local_data, .. } = *self;
        // Annotations can require or waive capabilities.
        (next.metadata.annotations == self.metadata.annotations).then(|| Self {
            claims: self.claims.clone(),
            capabilities,
            local_data,
            ..next
        })
    }

    /// A field that reads the spec must be carried over in [`Self::with_same_spec`].
    fn new(mut pod: Pod, json: Bytes, template: &mut dyn FnMut(Option<PodSpec>) -> Arc<Pod>) -> Self {
        if pod_resources::of_pod(&pod).is_none() {
            pod.spec.iter_mut().for_each(|spec| spec.resources = None);
        }
        let (spec, status) = (pod.spec.as_ref(), pod.status.as_ref());
        let condition = |type_: &str| conditions::find(status?.conditions.as_ref(), type_);
        let containers = status.and_then(|s| s.container_statuses.as_deref()).unwrap_or_default();
        let exits = container_statuses(&pod).filter_map(|c| c.state.as_ref()?.terminated.as_ref()?.finished_at.clone());
        let claims =
            storage::claims_of(&pod).map(|(volume, name)| PodClaim { name, ephemeral: volume.ephemeral.is_some() });
        let lost = node_loss::is_lost(&pod);
        let disruption = condition("DisruptionTarget").and_then(|c| c.reason.as_deref());
        let replaced = node_loss::is_replaced(&pod);
        let leaves_failed_disk =
            disruption == Some(Evacuation::DiskFailure.reason()) && !replaced && !is_finished(&pod);
        let has_failed_with_reason = status.is_some_and(|s| {
            s.phase.as_deref() == Some("Failed") && s.reason.as_deref().is_some_and(|r| r != node_loss::NODE_LOST)
        });
        let awaits_detach = storage::detach::is_awaited_by(&pod) && !is_finished(&pod);
        Self {
            node: spec.and_then(|s| s.node_name.clone()).filter(|name| !name.is_empty()),
            hostname: spec.and_then(|s| s.hostname.clone()).filter(|name| !name.is_empty()),
            claims: claims.collect(),
            capabilities: spec.map(Capabilities::required_by).unwrap_or_default(),
            phase: match status.and_then(|s| s.phase.as_deref()) {
                None | Some("Pending") => Phase::Pending,
                Some("Running") => Phase::Running,
                Some("Succeeded") => Phase::Succeeded,
                Some("Failed") => Phase::Failed,
                Some(_) => Phase::Unknown,
            },
            ready: condition("Ready").is_some_and(|c| c.status == "True") && !lost,
            ready_changed: condition("Ready").and_then(|c| c.last_transition_time.clone()),
            bound_since: bound_since(&pod).cloned(),
            start_time: status.and_then(|s| s.start_time.clone()),
            last_exit: exits.max(),
            lost,
            replaced,
            start_allowed: node_loss::start_allowed(&pod),
            reported: status.and_then(|s| s.reason.as_deref()) != Some(node_loss::NODE_LOST),
            failover_paused: !lost && condition(node_loss::CONDITION).is_some(),
            serving: condition("Ready")
                .is_some_and(|c| c.status == "True" || c.reason.as_deref() == Some(node_loss::AGENT_SILENT)),
            stopped_by_shutdown: evacuation::is_stopped(&pod),
            refused: has_failed_with_reason && containers.is_empty(),
            local_data: spec.and_then(LocalData::of),
            awaits_detach,
            awaits_stop: workload::awaits_stop(&pod) || leaves_failed_disk || awaits_detach,
            ip: routable_ip(&pod),
            ipv6: routable_ip(&pod),
            max_restarts: containers.iter().map(|c| c.restart_count).max().unwrap_or(0),
            restarts: restarts(&pod),
            json,
            template: template(pod.spec),
            metadata: compact(pod.metadata),
        }
    }

    /// The whole Pod except `managedFields`, for a write or a rare read.
    pub fn decode(&self) -> Pod {
        Pod::from_json(&without_managed_fields(self.json.clone())).expect("the summary was decoded from this JSON")
    }

    /// The spec as far as replicas share it. It lacks `nodeName`, `hostname`, ephemeral containers, all volumes but
    /// inline CSI and image ones, and a bound Pod's node affinity. Containers have only a name, image, ports, resources and
    /// restart policy.
    pub fn spec(&self) -> Option<&PodSpec> {
        self.template.spec.as_ref()
    }

    /// Whether it has succeeded or failed.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }

    /// Whether it counts as a replica: neither finished, terminating, nor replaced on a lost node.
    pub fn is_active(&self) -> bool {
        !self.is_finished() && self.metadata.deletion_timestamp.is_none() && !self.replaced
    }

    /// The names of [`PodSummary::claims`].
    pub fn claim_names(&self) -> impl Iterator<Item = &str> {
        self.claims.iter().map(|claim| claim.name.as_str())
    }

    /// The size of its JSON in the store.
    pub fn stored_bytes(&self) -> usize {
        self.json.len()
    }
}

/// For a Pod that does not come from the cache.
impl From<Pod> for PodSummary {
    fn from(pod: Pod) -> Self {
        let json = AnyObject::from(pod.clone()).encode().into();
        Self::new(pod, json, &mut |spec| Templates::default().intern(spec, None))
    }
}

impl Cached for PodSummary {
    type Object = Pod;

    fn object_meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn to_object(&self) -> Pod {
        self.decode()
    }

    fn from_object(pod: Pod) -> Self {
        pod.into()
    }
}

/// The statuses of all containers, init containers last.
pub fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses).flatten())
}

fn restarts(pod: &Pod) -> i64 {
    container_statuses(pod).map(|container| i64::from(container.restart_count)).sum()
}

/// Whether an endpoint may have this address.
pub fn is_routable(ip: impl Into<IpAddr>) -> bool {
    let ip = ip.into();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    !(ip.is_unspecified() || ip.is_loopback() || is_special || ip.is_multicast())
}

fn routable_ip<A: FromStr + Into<IpAddr> + Copy>(pod: &Pod) -> Option<A> {
    let status = pod.status.as_ref().filter(|_| !is_finished(pod))?;
    let ips = status.pod_ip.iter().chain(status.pod_ips.iter().flatten().map(|ip| &ip.ip));
    ips.filter_map(|ip| ip.parse().ok()).find(|ip| is_routable(*ip))
}

fn compact(mut metadata: ObjectMeta) -> ObjectMeta {
    if let Some(annotations) = &mut metadata.annotations {
        annotations.remove(LAST_APPLIED);
    }
    metadata.annotations.take_if(|annotations| annotations.is_empty());
    metadata.owner_references.iter_mut().for_each(Vec::shrink_to_fit);
    metadata
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_summary_from_the_previous_one_equals_that_of_the_decoded_pod() {
        let mount = json!({"name": "h", "mountPath": "/h", "mountPropagation": "Bidirectional"});
        let volumes = json!([{"name": "h", "hostPath": {"path": "/srv/data"}}, {"name": "e", "ephemeral": {}}]);
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "u", "controller": true});
        let fields = [
            ("metadata", "annotations", json!({"trellis.dev/fence-after": "30s"})),
            ("metadata", "annotations", json!({"trellis.dev/best-effort-propagation": "true"})),
            ("metadata", "labels", json!({"spec": "x"})),
            ("metadata", "managedFields", json!([{"manager": "m", "fieldsV1": {"f:spec": {}}}])),
            ("metadata", "ownerReferences", json!([owner])),
            ("spec", "affinity", json!({"nodeAffinity": {}})),
            ("spec", "hostname", json!("h")),
            ("spec", "nodeName", json!("n1")),
            ("spec", "nodeName", json!("")),
            ("spec", "resources", json!({"limits": {"cpu": "1"}})),
            ("spec", "volumes", volumes),
            ("status", "conditions", json!([{"type": "Ready", "status": "True"}])),
            ("status", "phase", json!("Failed")),
            ("status", "podIP", json!("10.0.0.1")),
            ("status", "resources", json!({"limits": {"cpu": "1"}})),
        ];
        let mut pod =
            json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "volumeMounts": [mount]}]}});
        let (mut rng, mut templates) = (StdRng::seed_from_u64(1), Templates::default());
        let (mut previous, mut reused) = (PodSummary::from(Pod::default()), 0);
        for _ in 0..1000 {
            let (part, name, value) = &fields[rng.random_range(..fields.len())];
            pod[part][name] = if pod[part][name] == *value { json!(null) } else { value.clone() };
            let json = Bytes::from(AnyObject::from(Pod::from_json(pod.to_string().as_bytes()).unwrap()).encode());
            reused += usize::from(previous.with_same_spec(&json, &json).is_some());
            previous = PodSummary::read(&json, &mut templates, Some(&previous)).unwrap();
            let decoded = PodSummary::read(&json, &mut Templates::default(), None).unwrap();
            assert_eq!(format!("{previous:?}"), format!("{decoded:?}"));
        }
        assert!(reused > 150, "{reused}");
    }
}
