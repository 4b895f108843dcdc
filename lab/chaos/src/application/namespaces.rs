//! A Namespace that the test has created is deleted only if nothing of value has been added to it.

use trellis_model::{AnyObject, Resource};

use crate::{
    cluster::Client,
    objects::{self, items},
    output::console::say,
};

/// The kinds that hold data, or run an application.
const KINDS: [Resource; 10] = [
    Resource::PersistentVolumeClaim,
    Resource::ConfigMap,
    Resource::Secret,
    Resource::Deployment,
    Resource::StatefulSet,
    Resource::DaemonSet,
    Resource::CronJob,
    Resource::Job,
    Resource::Pod,
    Resource::Service,
];
/// Every Namespace gets this ConfigMap.
const ROOT_CA: &str = "kube-root-ca.crt";

/// Call it after the test's objects in it were deleted. It says why a Namespace stays.
pub(super) fn may_delete(api: &Client, namespace: &str) -> bool {
    for kind in KINDS {
        let why = match api.list_any(kind, namespace, "") {
            Ok(all) => match all.iter().find(|object| is_left(object)) {
                Some(object) => format!("it has {} {}, which the test did not create", kind.name(), object.name()),
                None => continue,
            },
            Err(error) => format!("its objects cannot be listed: {error}"),
        };
        say(&format!("Namespace {namespace} stays, because {why}"));
        return false;
    }
    true
}

/// An object with an owner goes with that, or is found through it.
fn is_left(object: &AnyObject) -> bool {
    let meta = object.meta();
    let is_going = meta.deletion_timestamp.is_some() || items(&meta.owner_references).next().is_some();
    !is_going && !objects::is_client(meta) && object.name() != ROOT_CA
}
