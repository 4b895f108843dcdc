//! Pod-level resources: the requests and limits in `spec.resources`, which all containers of a Pod share.
//!
//! Releases before 0.5.0 stored the field and ignored it, and it stays without effect in the Pods that they created. A
//! Pod in which it applies has `status.resources`: a copy from its creation, which its node updates after a resize.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as K8sQuantity;

use crate::field::{FieldError, Path};
use crate::quota::{Usage, amounts, parsed};
use crate::resources::container_requests;
use crate::validate::quantities;

const SHARED: [&str; 2] = ["cpu", "memory"];

/// `spec.resources`, if it has a request or a limit.
pub(crate) fn of_spec(spec: &PodSpec) -> Option<&ResourceRequirements> {
    let resources = spec.resources.as_ref()?;
    let is_set = [&resources.requests, &resources.limits].into_iter().flatten().any(|list| !list.is_empty());
    is_set.then_some(resources)
}

/// The Pod-level resources that are in effect for a stored Pod.
pub fn of_pod(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.status.as_ref()?.resources.as_ref()?;
    of_spec(pod.spec.as_ref()?)
}

/// A stored Pod's spec, without a `resources` that has no effect.
pub fn effective_spec(pod: &Pod) -> Option<Cow<'_, PodSpec>> {
    let spec = pod.spec.as_ref()?;
    if spec.resources.is_none() || of_pod(pod).is_some() {
        return Some(Cow::Borrowed(spec));
    }
    Some(Cow::Owned(PodSpec { resources: None, ..spec.clone() }))
}

/// The Pod-level requests with their defaults. If the Pod has any limit, a missing request is what its containers
/// request together, or else the limit.
pub(crate) fn requests(spec: &PodSpec) -> Option<BTreeMap<String, K8sQuantity>> {
    let resources = of_spec(spec)?;
    let mut requests = resources.requests.clone().unwrap_or_default();
    let Some(limits) = resources.limits.as_ref().filter(|limits| !limits.is_empty()) else { return Some(requests) };
    let together = amounts(&container_requests(spec));
    for name in SHARED.into_iter().filter(|name| is_requested(spec, name)) {
        let amount = together.get(name).copied().unwrap_or_default();
        requests.entry(name.to_owned()).or_insert_with(|| K8sQuantity(amount.to_string()));
    }
    for (name, limit) in limits.iter().filter(|(name, _)| is_supported(name)) {
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }
    Some(requests)
}

fn is_requested(spec: &PodSpec, name: &str) -> bool {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    containers.filter_map(|c| c.resources.as_ref()?.requests.as_ref()).any(|requests| requests.contains_key(name))
}

fn is_supported(name: &str) -> bool {
    SHARED.contains(&name) || name.starts_with("hugepages-")
}

/// Fills in the default requests of a new Pod, and returns its `status.resources`. An update must not get these
/// defaults: it would change the immutable spec of a Pod from an earlier release.
pub(crate) fn prepare_create(spec: &mut PodSpec) -> Option<ResourceRequirements> {
    let requests = requests(spec)?;
    let resources = spec.resources.as_mut()?;
    resources.requests = Some(requests).filter(|requests| !requests.is_empty());
    Some(resources.clone())
}

/// Whether the Pod has Pod-level resources that have no effect.
pub(crate) fn are_ignored(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(of_spec).is_some() && of_pod(pod).is_none()
}

/// Replaces `spec.resources` in a resize. A Pod that had none gets an empty `status.resources`, which puts them in effect.
pub(crate) fn resize(pod: &mut Pod, wanted: Option<&ResourceRequirements>) {
    let ignored = are_ignored(pod);
    let Some(spec) = &mut pod.spec else { return };
    spec.resources = wanted.cloned();
    if !ignored && prepare_create(spec).is_some() {
        pod.status.get_or_insert_default().resources.get_or_insert_default();
    }
}

pub(crate) fn validate(spec: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    let Some(resources) = &spec.resources else { return };
    let path = path.child("resources");
    if resources.claims.as_ref().is_some_and(|claims| !claims.is_empty()) {
        out.push(FieldError::forbidden(&path.child("claims"), "claims may not be set for Resources at pod-level"));
    }
    let mut checked = |side: &str, list: Option<&BTreeMap<String, K8sQuantity>>| -> Usage {
        let path = path.child(side);
        for name in list.into_iter().flat_map(BTreeMap::keys).filter(|name| !is_supported(name)) {
            out.push(FieldError::not_supported(&path.key(name), name, &["cpu", "hugepages-", "memory"]));
        }
        quantities(list, &path, out).into_iter().map(|(name, amount)| (name.to_owned(), amount)).collect()
    };
    let limits = checked("limits", resources.limits.as_ref());
    let requests = checked("requests", resources.requests.as_ref());
    let together = amounts(&container_requests(spec));
    for (name, request) in &requests {
        if let Some(limit) = limits.get(name).filter(|limit| request > *limit) {
            let why = format!("must be less than or equal to {name} limit of {limit}");
            out.push(FieldError::invalid(&path.child("requests"), request.to_string(), &why));
        }
        if let Some(sum) = together.get(name).filter(|sum| *sum > request) {
            let why = format!("must be greater than or equal to aggregate container requests of {sum}");
            out.push(FieldError::invalid(&path.child("requests").key(name), request.to_string(), &why));
        }
    }
    for (i, container) in spec.containers.iter().enumerate() {
        for (name, own) in parsed(container.resources.as_ref().and_then(|r| r.limits.as_ref())) {
            if let Some(limit) = limits.get(&name).filter(|limit| own > **limit) {
                let path = path.child("containers").index(i).key(&name).child("limits");
                let why = format!("must be less than or equal to pod limits of {limit}");
                out.push(FieldError::invalid(&path, own.to_string(), &why));
            }
        }
    }
}
