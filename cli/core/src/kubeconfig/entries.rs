//! Which entries of a kubeconfig a merge may change.
//!
//! A name is not proof: an entry is ours only while it has the CA or the credential that we wrote.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) const CURRENT: &str = "current-context";
/// Each list, and the key of its entries' content.
pub(super) const LISTS: [(&str, &str); 3] = [("clusters", "cluster"), ("contexts", "context"), ("users", "user")];
const CREDENTIALS: [&str; 3] = ["client-certificate-data", "client-key-data", "exec"];

/// Identifies the cluster and the user of a generated kubeconfig. It has no secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    cluster: Value,
    user: Value,
}

impl Fingerprint {
    pub fn of(generated: &Value) -> Self {
        Self { cluster: authority(&generated["clusters"][0]).clone(), user: credential(&generated["users"][0]).clone() }
    }

    fn matches(&self, list: &str, entry: &Value) -> bool {
        match list {
            "clusters" => *authority(entry) == self.cluster,
            "users" => *credential(entry) == self.user,
            _ => entry["context"]["cluster"] == entry["name"] && entry["context"]["user"] == entry["name"],
        }
    }
}

fn authority(entry: &Value) -> &Value {
    &entry["cluster"]["certificate-authority-data"]
}

fn credential(entry: &Value) -> &Value {
    entry["user"].get("client-certificate-data").unwrap_or(&entry["user"]["exec"]["args"])
}

pub(super) fn all<'a>(config: &'a Value, list: &str) -> &'a [Value] {
    config[list].as_array().map(Vec::as_slice).unwrap_or_default()
}

pub(super) fn has(config: &Value, list: &str, name: &str) -> bool {
    all(config, list).iter().any(|entry| entry["name"] == name)
}

/// Whether every entry of this name has one of the fingerprints.
pub(super) fn is_available(config: &Value, name: &str, ours: &[Fingerprint]) -> bool {
    LISTS.iter().all(|(list, _)| {
        let mut named = all(config, list).iter().filter(|entry| entry["name"] == name);
        named.all(|entry| ours.iter().any(|fingerprint| fingerprint.matches(list, entry)))
    })
}

/// Adds or updates the entries, and makes the context current. Fields that the user has added stay, and so does their
/// choice of a namespace unless `namespace` is given.
pub(super) fn insert(config: &mut Value, name: &str, generated: &Value, namespace: Option<&str>) {
    for (list, key) in LISTS {
        let mut entries = all(config, list).to_vec();
        let content = &generated[list][0][key];
        let index = entries.iter().position(|entry| entry["name"] == name).unwrap_or_else(|| {
            entries.push(json!({"name": name, key: content}));
            entries.len() - 1
        });
        if let Some(fields) = entries[index][key].as_object_mut() {
            if key == "context" {
                fields.extend(["cluster", "user"].map(|field| (field.to_owned(), json!(name))));
                fields.extend(namespace.map(|namespace| ("namespace".to_owned(), json!(namespace))));
            } else {
                fields.retain(|field, _| !CREDENTIALS.contains(&field.as_str()));
                fields.extend(content.as_object().cloned().unwrap_or_default());
            }
        }
        config[list] = entries.into();
    }
    config[CURRENT] = name.into();
}

/// Removes the entries, except a cluster or user that another context needs, here or in `others`.
pub(super) fn remove(config: &mut Value, name: &str, others: &[Value]) {
    for (list, key) in [("contexts", "context"), ("clusters", "cluster"), ("users", "user")] {
        let contexts = others.iter().chain([&*config]).flat_map(|file| all(file, "contexts"));
        let is_needed = contexts.filter(|entry| entry["name"] != name).any(|entry| entry["context"][key] == name);
        if !is_needed && let Some(entries) = config.get_mut(list).and_then(Value::as_array_mut) {
            entries.retain(|entry| entry["name"] != name);
        }
    }
}

pub(super) fn keys(config: &Value) -> impl Iterator<Item = &Value> {
    all(config, "users").iter().filter_map(|entry| entry["user"].get("client-key-data"))
}
