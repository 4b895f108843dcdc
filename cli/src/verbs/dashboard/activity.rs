//! The recent changes that are worth a line: faults, node health, the leader, volumes that move, and Pods that fail or
//! replace others.

use std::collections::VecDeque;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// For the cluster and for Pods separately, so that a burst of Pod changes does not push out its cause.
const MAX_ENTRIES: usize = 30;

#[derive(Debug, Serialize)]
struct Entry {
    id: u64,
    /// Milliseconds since the Unix epoch.
    time: i64,
    #[serde(flatten)]
    change: Change,
}

#[derive(Debug, Serialize)]
struct Change {
    /// The object that a click selects.
    key: String,
    health: String,
    text: String,
}

impl Change {
    fn of_node(name: &str, health: &str, text: String) -> Self {
        Self { key: format!("Node//{name}"), health: health.to_owned(), text }
    }
}

/// The fields of a store entry whose changes are recorded.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Shown {
    name: String,
    health: String,
    status: String,
    node: Option<String>,
    restarts: i64,
    replaces: Option<String>,
    leader: Option<String>,
    nodes: Vec<Shown>,
    power: String,
    faults: Vec<String>,
    wiped: bool,
    previous: Option<String>,
    mobility: String,
    progress: Option<String>,
    loss: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Activity {
    cluster: VecDeque<Entry>,
    pods: VecDeque<Entry>,
    next_id: u64,
}

impl Activity {
    /// Returns whether the change of a store entry was recorded.
    pub(crate) fn observe(&mut self, key: &str, old: &Value, new: &Value) -> bool {
        let (Ok(old), Ok(new)) = (&Shown::deserialize(old), &Shown::deserialize(new)) else { return false };
        let changes = match key.split('/').next() {
            Some("Pod") => Vec::from_iter(pod_change(key, old, new)),
            Some("volume") => Vec::from_iter(volume_change(key, old, new)),
            Some("Node") => Vec::from_iter(node_change(old, new)),
            Some("cluster") => Vec::from_iter(leader_change(old, new)),
            Some("lab") => lab_changes(old, new),
            _ => return false,
        };
        self.record(changes)
    }

    /// Records a crash, the only fault that leaves no trace in the lab's state. Returns whether it was one.
    pub(crate) fn observe_fault(&mut self, fault: &Value) -> bool {
        let (Some(node), Some(daemon)) = (fault["node"].as_str(), fault["daemon"].as_str()) else { return false };
        self.record(vec![Change::of_node(node, "fault", format!("Lab: {daemon} on {node} crashed"))])
    }

    fn record(&mut self, changes: Vec<Change>) -> bool {
        let first_id = self.next_id;
        for change in changes {
            let entries = if change.key.starts_with("Node/") { &mut self.cluster } else { &mut self.pods };
            entries.push_front(Entry { id: self.next_id, time: Timestamp::now().as_millisecond(), change });
            entries.truncate(MAX_ENTRIES);
            self.next_id += 1;
        }
        self.next_id > first_id
    }

    /// Newest first.
    pub(crate) fn to_json(&self) -> Value {
        let mut entries: Vec<&Entry> = self.cluster.iter().chain(&self.pods).collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.id));
        json!(entries)
    }
}

fn pod_change(key: &str, old: &Shown, new: &Shown) -> Option<Change> {
    let Shown { name, health, .. } = new;
    let line = match (health.as_str(), &new.replaces) {
        _ if old.health == *health => return None,
        ("ok", Some(original)) if new.restarts == 0 => format!("{name} on {} replaces {original}", new.node.as_ref()?),
        ("ok", _) if old.health == "bad" || old.health == "lost" => format!("{name} is Ready"),
        ("bad", _) => format!("{name}: {}", new.status),
        _ => return None,
    };
    Some(Change { key: key.to_owned(), health: health.clone(), text: line })
}

fn volume_change(key: &str, old: &Shown, new: &Shown) -> Option<Change> {
    let name = &new.name;
    // One that follows is awaited only until its Pod is evicted.
    let stays = |shown: &Shown| shown.progress.as_deref() == Some("awaited") && shown.mobility != "follows";
    let (health, text) = match (&new.loss, &new.node) {
        (Some(loss), _) if old.loss.is_none() => ("bad", format!("Volume {name}: {loss}")),
        (None, Some(node)) if old.node != new.node => {
            ("ok", format!("Volume {name} moves from {} to {node}", new.previous.as_ref()?))
        }
        (None, Some(node)) if stays(new) && !stays(old) => {
            let pod = if new.mobility == "tied" { "may run nowhere else" } else { "waits" };
            ("bad", format!("Volume {name} stays on {node}, and its Pod {pod}"))
        }
        _ => return None,
    };
    let kind = if key.starts_with("volume//") { "PersistentVolume" } else { "PersistentVolumeClaim" };
    Some(Change { key: key.replacen("volume", kind, 1), health: health.to_owned(), text })
}

fn node_change(old: &Shown, Shown { name, health, status, .. }: &Shown) -> Option<Change> {
    (old.status != *status).then(|| Change::of_node(name, health, format!("Node {name}: {status}")))
}

fn leader_change(old: &Shown, new: &Shown) -> Option<Change> {
    match &new.leader {
        _ if old.leader == new.leader => None,
        Some(leader) => Some(Change::of_node(leader, "ok", format!("{leader} is the leader"))),
        None => Some(Change::of_node(old.leader.as_ref()?, "bad", "The control plane has no leader".to_owned())),
    }
}

fn lab_changes(old: &Shown, new: &Shown) -> Vec<Change> {
    let mut changes = Vec::new();
    for Shown { name, power, faults, wiped, .. } in &new.nodes {
        let Some(before) = old.nodes.iter().find(|before| before.name == *name) else { continue };
        if *wiped && !before.wiped && power == "off" {
            changes.push(Change::of_node(name, "fault", format!("Lab: {name} is off, and its disk is wiped")));
        } else if before.power != *power {
            let state = if power == "on" { "running" } else { power };
            changes.push(Change::of_node(name, "fault", format!("Lab: {name} is {state}")));
        }
        if before.faults != *faults {
            let state = if faults.is_empty() { "network healed".to_owned() } else { faults.join(", ") };
            changes.push(Change::of_node(name, "fault", format!("Lab: {name}: {state}")));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_death_stays_listed_behind_many_replacements() {
        let mut activity = Activity::default();
        let node = |status: &str| json!({"name": "n4", "status": status, "health": "bad"});
        assert!(!activity.observe("Node//n4", &node("Ready"), &node("Ready")));
        assert!(activity.observe("Node//n4", &node("Ready"), &node("Unreachable")));
        let pod = |health: &str| json!({"name": "b", "node": "n2", "health": health, "restarts": 0, "replaces": "a"});
        for _ in 0..100 {
            activity.observe("Pod/default/b", &pod("pending"), &pod("ok"));
        }
        let entries = activity.to_json();
        assert_eq!(entries[0]["text"], "b on n2 replaces a");
        assert_eq!(entries[MAX_ENTRIES]["text"], "Node n4: Unreachable");
        assert_eq!(crate::verbs::items(&entries).count(), MAX_ENTRIES + 1);
    }
}
