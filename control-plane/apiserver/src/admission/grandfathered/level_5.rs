//! Workloads from below feature level 5, whose Pods keep the behavior of that time where the kubelet's could stop them.
//! Only the node knows the image, so every such Pod is marked.

use trellis_model::AnyObject;
use trellis_model::capabilities::LEVEL_4_BEHAVIOR;
use trellis_store::Store;

use super::lineage;
use crate::admission::Request;
use crate::names::LEVEL_5_SINCE;

/// Marks a controller's new Pod.
pub(super) fn adapt(store: &Store, object: &mut AnyObject) {
    if matches!(object, AnyObject::Pod(_)) && !lineage::owners_before(store, object, LEVEL_5_SINCE).is_empty() {
        mark(object);
    }
}

/// Marks a Pod that an operator creates for one of its earlier objects.
pub(super) fn adapt_for_operator(request: &Request<'_>, object: &mut AnyObject) {
    let is_new_pod = matches!(object, AnyObject::Pod(_)) && request.old.is_none();
    if is_new_pod && lineage::has_operator_owner_before(request.store, object.meta(), LEVEL_5_SINCE) {
        mark(object);
    }
}

fn mark(pod: &mut AnyObject) {
    let annotations = pod.meta_mut().annotations.get_or_insert_default();
    annotations.entry(LEVEL_4_BEHAVIOR.to_owned()).or_insert_with(|| "true".to_owned());
}
