//! Which writes may use a member's reserved space while its disk is full.

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::{Command, Key, Op, Stored};

/// An update may add this much to an object: enough for a status, a taint or a finalizer.
pub(super) const MAX_GROWTH_BYTES: usize = 8 << 10;

/// How much a write is needed to recover from a full disk, in rising order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// Creates or enlarges an object.
    Growth,
    /// Changes what exists, such as a node condition or a number of replicas, or records an Event.
    Update,
    /// Deletes something, or is a step of a deletion or an eviction.
    Removal,
}

/// Classifies a transaction. `stored_bytes` returns the size of an existing object.
pub(super) fn classify(command: &Command, stored_bytes: impl Fn(&Key) -> Option<usize>) -> Need {
    let mut need = Need::Update;
    let mut large_system_entry = false;
    for op in &command.ops {
        match op {
            Op::Delete { .. } | Op::SysDelete { .. } => need = Need::Removal,
            Op::Put { key, .. } if is_core(key, "Event") => {}
            Op::Put { key, object, .. } => {
                let Some(before) = stored_bytes(key) else { return Need::Growth };
                if object.json.len() > before + MAX_GROWTH_BYTES {
                    return Need::Growth;
                }
                if is_step_of_removal(key, object) {
                    need = Need::Removal;
                }
            }
            Op::SysPut { value, .. } if value.len() > MAX_GROWTH_BYTES => large_system_entry = true,
            Op::SetFeatureLevel(_) => return Need::Growth,
            Op::SysPut { .. } | Op::Check { .. } => {}
        }
    }
    if need == Need::Update && large_system_entry { Need::Growth } else { need }
}

fn is_core(key: &Key, kind: &str) -> bool {
    key.group.is_empty() && key.kind == kind
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Terminating {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    deletion_timestamp: Option<IgnoredAny>,
}

fn is_step_of_removal(key: &Key, object: &Stored) -> bool {
    // A volume is released and its directory reported deleted before the object is. A Secret cannot be read here.
    if is_core(key, "PersistentVolume") || object.sealed {
        return true;
    }
    if is_core(key, "Pod") && matches!(object.index.field("status.phase"), Some("Failed" | "Succeeded")) {
        return true;
    }
    let parsed = serde_json::from_slice::<Terminating>(&object.json);
    parsed.is_ok_and(|object| object.metadata.deletion_timestamp.is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{Index, SysWhen, When};

    fn key(kind: &str, name: &str) -> Key {
        Key::new("", kind, "default", name)
    }

    fn put(kind: &str, name: &str, object: &Value) -> Op {
        let phase = object["status"]["phase"].as_str().unwrap_or_default();
        let index = Index { fields: vec![("status.phase".into(), phase.into())], ..Index::default() };
        let object = Stored { json: object.to_string().into(), splice_at: 0, index, sealed: false };
        Op::Put { key: key(kind, name), when: When::Always, object }
    }

    #[test]
    fn only_deletions_and_what_follows_them_are_removals() {
        let delete = || Op::Delete { key: key("Pod", "old"), when: When::Always };
        let system = |bytes| Op::SysPut { key: "k".into(), when: SysWhen::Always, value: vec![0; bytes].into() };
        let plain = json!({"metadata": {"annotations": {"deletionTimestamp": "no"}}});
        let terminating = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let large = json!({"data": "x".repeat(2 * MAX_GROWTH_BYTES), "metadata": terminating["metadata"]});
        let cases = [
            (vec![delete()], Need::Removal),
            (vec![delete(), put("ResourceQuota", "old", &plain), put("Event", "new", &plain)], Need::Removal),
            (vec![put("Namespace", "old", &terminating)], Need::Removal),
            (vec![put("Pod", "old", &json!({"status": {"phase": "Failed"}}))], Need::Removal),
            (vec![put("PersistentVolume", "old", &plain)], Need::Removal),
            (vec![put("Pod", "old", &json!({"status": {"phase": "Running"}}))], Need::Update),
            (vec![put("Node", "old", &plain)], Need::Update),
            (vec![put("Event", "new", &plain)], Need::Update),
            (vec![system(100)], Need::Update),
            (vec![system(2 * MAX_GROWTH_BYTES)], Need::Growth),
            (vec![put("ConfigMap", "new", &plain)], Need::Growth),
            (vec![put("ConfigMap", "new", &terminating)], Need::Growth),
            (vec![put("ConfigMap", "old", &large)], Need::Growth),
            (vec![delete(), put("Job", "new", &plain)], Need::Growth),
        ];
        for (ops, expected) in cases {
            let command = Command::new(0, ops);
            let found = classify(&command, |key| (key.name == "old").then_some(100));
            assert_eq!(found, expected, "{:?}", command.ops);
        }
    }
}
