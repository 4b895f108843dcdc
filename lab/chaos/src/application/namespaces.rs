//! A Namespace that the test has created is deleted only if nothing has been added to it.

use std::time::Duration;

use serde::Deserialize;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_proto::patience::stretched;

use super::run_cli;
use crate::{
    Error, Result,
    backend::ChaosTarget,
    objects::{self, items, text},
    output::console::say,
};

const CALL_LIMIT: Duration = Duration::from_secs(120);
/// These are not stored, or only describe other objects.
const WITHOUT_DATA: [&str; 7] = [
    "bindings",
    "endpoints",
    "events",
    "events.events.k8s.io",
    "leases.coordination.k8s.io",
    "localsubjectaccessreviews.authorization.k8s.io",
    "pods.metrics.k8s.io",
];
/// Every Namespace gets these.
const DEFAULT_OBJECTS: [(&str, &str); 2] = [("ConfigMap", "kube-root-ca.crt"), ("ServiceAccount", "default")];

#[derive(Deserialize)]
struct List {
    items: Vec<Listed>,
}

#[derive(Deserialize)]
struct Listed {
    kind: String,
    metadata: ObjectMeta,
}

impl Listed {
    /// An object with an owner goes with that, or is found through it.
    fn is_added(&self) -> bool {
        let meta = &self.metadata;
        let is_going = meta.deletion_timestamp.is_some() || items(&meta.owner_references).next().is_some();
        let is_default = DEFAULT_OBJECTS.contains(&(self.kind.as_str(), text(&meta.name)));
        !is_going && !is_default && !objects::is_client(meta)
    }
}

/// Call it after the test's objects in it were deleted. It says why a Namespace stays.
pub(super) fn may_delete(lab: &dyn ChaosTarget, namespace: &str) -> bool {
    let why = match find_added(lab, namespace) {
        Ok(None) => return true,
        Ok(Some(one)) => format!("it has {} {}, which the test did not create", one.kind, text(&one.metadata.name)),
        Err(error) => format!("its objects cannot be listed: {error}"),
    };
    say(&format!("Namespace {namespace} stays, because {why}"));
    false
}

fn find_added(lab: &dyn ChaosTarget, namespace: &str) -> Result<Option<Listed>> {
    let call = |args: &[&str]| run_cli(lab, args, "", stretched(CALL_LIMIT));
    let served = call(&["api-resources", "--namespaced=true", "--output=name"])?;
    let resources = Vec::from_iter(served.lines().filter(|name| !WITHOUT_DATA.contains(name)));
    let printed = call(&["get", &resources.join(","), "--namespace", namespace, "--output=json"])?;
    let list: List = serde_json::from_str(&printed).map_err(|error| Error::format("the output of `get`", error))?;
    Ok(list.items.into_iter().find(Listed::is_added))
}
