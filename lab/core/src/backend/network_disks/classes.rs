//! The CSIDriver and the StorageClasses that go with a lab's storage.

use serde_json::{Value, json};
use trellis_client::object::Named;
use trellis_model::{
    Resource,
    k8s_openapi::api::storage::v1::StorageClass,
    storage::{IS_DEFAULT_CLASS, LOCAL_PROVISIONER, detach::DETACH_FENCES, is_local_provisioner},
};

use super::{CLASS, DRIVER};
use crate::{
    Result,
    base::topology::{Storage, Topology},
    client::Api,
};

/// The default class of a new cluster.
const LOCAL_CLASS: &str = "local-path";
const BETA_IS_DEFAULT_CLASS: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// The annotation of [`CLASS`] that names the default class for `storage local` to return to.
const PREVIOUS_DEFAULT: &str = "trellis.dev/previous-default-class";

pub(super) fn driver() -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIDriver",
        "metadata": {"name": DRIVER, "annotations": {DETACH_FENCES: "true"}},
        "spec": {"attachRequired": true, "fsGroupPolicy": "File"},
    })
}

/// The classes as they should be. Applying it again after an interruption gives the same result.
#[derive(Debug, PartialEq, Eq)]
struct Plan {
    /// The classes that must exist, and have the provisioner of the lab's storage.
    classes: Vec<String>,
    default: String,
    /// For [`PREVIOUS_DEFAULT`].
    previous_default: Option<String>,
}

fn is_default(class: &StorageClass) -> bool {
    [IS_DEFAULT_CLASS, BETA_IS_DEFAULT_CLASS].into_iter().any(|key| class.annotation(key) == Some("true"))
}

fn serves(class: &StorageClass, storage: Storage) -> bool {
    match storage {
        Storage::Local => is_local_provisioner(&class.provisioner),
        Storage::Network => class.provisioner == DRIVER,
    }
}

fn plan(existing: &[StorageClass], storage: Storage, added: &[String]) -> Plan {
    let find = |name: &str| existing.iter().find(|class| class.name() == name);
    let is_local =
        |class: &&StorageClass| serves(class, Storage::Local) || added.iter().any(|name| name == class.name());
    let current = existing.iter().filter(is_local).find(|class| is_default(class));
    let recorded = find(CLASS).and_then(|class| find(class.annotation(PREVIOUS_DEFAULT)?)).filter(is_local);
    let local_default = current.or(recorded).map(|class| class.name().to_owned());
    let default = match storage {
        Storage::Local => local_default.clone().unwrap_or_else(|| LOCAL_CLASS.to_owned()),
        Storage::Network => CLASS.to_owned(),
    };
    let others = added.iter().filter(|name| **name != default).cloned();
    let classes = [default.clone()].into_iter().chain(others).collect();
    let previous_default = if storage == Storage::Network { local_default } else { None };
    Plan { classes, default, previous_default }
}

/// Returns lines for the user.
pub(super) fn apply(api: &Api, topology: &Topology) -> Result<Vec<String>> {
    let existing: Vec<StorageClass> = api.list_typed()?;
    let storage = topology.storage;
    let plan = plan(&existing, storage, &topology.storage_classes);
    let annotate = |name: &str, annotations: Value| {
        api.patch("StorageClass", "", name, &json!({"metadata": {"annotations": annotations}}))
    };
    let mut lines = Vec::new();
    for name in &plan.classes {
        match existing.iter().find(|class| class.name() == name) {
            Some(class) if serves(class, storage) => {}
            Some(class) => {
                // A provisioner cannot be changed.
                api.remove(Resource::StorageClass, "", name, None)?;
                api.apply(&new_class(name, storage, class.reclaim_policy.as_deref()))?;
                lines.push(format!("replaced StorageClass {name}, which had the provisioner {}", class.provisioner));
            }
            None => api.apply(&new_class(name, storage, None))?,
        }
        // The new default comes first, so that a claim always finds one.
        if *name == plan.default {
            annotate(name, json!({IS_DEFAULT_CLASS: "true", PREVIOUS_DEFAULT: plan.previous_default}))?;
        }
    }
    for class in existing.iter().filter(|class| is_default(class) && class.name() != plan.default) {
        annotate(class.name(), json!({IS_DEFAULT_CLASS: "false", BETA_IS_DEFAULT_CLASS: null}))?;
    }
    let volumes = if storage == Storage::Network { "network disks" } else { "local volumes" };
    let others: String = plan.classes.iter().skip(1).map(|name| format!(", {name}")).collect();
    lines.push(format!("new claims get {volumes}: StorageClass {} (default){others}", plan.default));
    Ok(lines)
}

fn new_class(name: &str, storage: Storage, reclaim_policy: Option<&str>) -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
        "provisioner": if storage == Storage::Network { DRIVER } else { LOCAL_PROVISIONER },
        "reclaimPolicy": reclaim_policy.unwrap_or("Delete"),
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": storage == Storage::Local,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(name: &str, provisioner: &str, annotations: &[(&str, &str)]) -> StorageClass {
        let mut class = StorageClass { provisioner: provisioner.to_owned(), ..StorageClass::default() };
        class.metadata.name = Some(name.to_owned());
        let annotations = annotations.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        class.metadata.annotations = Some(annotations.collect());
        class
    }

    #[test]
    fn local_returns_to_the_default_that_network_replaced() {
        let default = (IS_DEFAULT_CLASS, "true");
        let before = [class(LOCAL_CLASS, LOCAL_PROVISIONER, &[]), class("sized", LOCAL_PROVISIONER, &[default])];
        let network = plan(&before, Storage::Network, &["gp3".to_owned()]);
        assert_eq!(network.classes, [CLASS, "gp3"]);
        assert_eq!(network.previous_default.as_deref(), Some("sized"));

        let ours = class(CLASS, DRIVER, &[default, (PREVIOUS_DEFAULT, "sized")]);
        let after = [ours.clone(), class("sized", LOCAL_PROVISIONER, &[])];
        assert_eq!(plan(&after, Storage::Network, &["gp3".to_owned()]), network, "a repetition changes nothing");
        assert_eq!(plan(&after, Storage::Local, &["gp3".to_owned()]).classes, ["sized", "gp3"]);

        let taken_over = [ours.clone(), class("sized", DRIVER, &[])];
        assert_eq!(plan(&taken_over, Storage::Local, &["sized".to_owned()]).classes, ["sized"]);
        assert_eq!(plan(&[ours], Storage::Local, &[]).default, LOCAL_CLASS, "the earlier default was deleted");
    }
}
