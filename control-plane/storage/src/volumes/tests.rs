//! Which moves are refused, and where volumes go.
#![allow(clippy::unwrap_used)]

mod admitted;
mod bed;
mod budgets;
mod captures;
mod clones;
mod disks;
mod outdated;
mod trash;

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use trellis_model::capabilities::Capabilities;

use super::placement::{self, Scope};
use super::snapshot::Snapshot;
use super::*;

fn item<T: DeserializeOwned>(object: Value) -> Item<T> {
    Item { revision: 1, object: serde_json::from_value(object).unwrap() }
}

fn node(name: &str) -> Item<Node> {
    item(json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}],
            "allocatable": {"cpu": "2", "memory": "1Gi", "pods": "10"},
            "declaredFeatures": Capabilities::supported().names()}}))
}

fn volume(claim: &str, node: &str) -> Volume {
    let name = format!("pv-{claim}");
    let mut volume: Volume = item(json!({
        "metadata": {"name": name, "annotations": {storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER}},
        "spec": {"claimRef": {"namespace": "a", "name": claim}, "local": {"path": storage::provisioned_path(&name)}},
        "status": {"phase": "Bound"}}));
    volume_move::relocate(&mut volume.object, node);
    volume
}

/// `extra` is merged into the Pod.
fn pod(name: &str, node: &str, claims: &[&str], extra: Value) -> Arc<Item<Pod>> {
    let mount = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "s", "uid": "s", "controller": true});
    let mut object = json!({
        "metadata": {"namespace": "a", "name": name, "uid": name, "labels": {"app": "db"}, "ownerReferences": [owner]},
        "spec": {"nodeName": node, "containers": [{"name": "c"}], "volumes": claims.iter().map(mount).collect::<Vec<_>>()}});
    for (part, fields) in extra.as_object().into_iter().flatten() {
        object[part].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    }
    Arc::new(item(object))
}

fn cluster(extra: Value) -> Snapshot {
    Snapshot {
        volumes: vec![volume("data", "n1")],
        pods: vec![pod("db", "n1", &["data"], extra)],
        nodes: ["n1", "n2", "n3"].map(node).into(),
        ..Snapshot::default()
    }
}

/// The target and the volumes of a move of the first volume.
fn plan(snapshot: &Snapshot, wanted: &str) -> Result<(String, Vec<String>), Refusal> {
    let group = placement::group(snapshot, snapshot.volumes[0].clone(), Scope::WithSiblings);
    placement::check_movable(snapshot, &group, false)?;
    let candidates = placement::candidates(snapshot, &group, wanted)?;
    Ok((placement::choose(snapshot, &group, &candidates, wanted)?, names(&group.volumes)))
}

#[test]
fn volumes_that_share_a_pod_move_together() {
    let mut snapshot = cluster(Value::Null);
    snapshot.volumes.extend([volume("wal", "n1"), volume("logs", "n1"), volume("unrelated", "n1")]);
    snapshot.pods = vec![pod("db", "n1", &["data", "wal"], Value::Null), pod("x", "n1", &["wal", "logs"], Value::Null)];
    assert_eq!(plan(&snapshot, "n2").unwrap().1, ["pv-data", "pv-wal", "pv-logs"]);
}

#[test]
fn the_claims_of_a_stopped_stateful_set_member_move_together() {
    let templates = json!([{"metadata": {"name": "data"}}, {"metadata": {"name": "wal"}}]);
    let set = json!({"metadata": {"name": "db"}, "spec": {"selector": {}, "template": {}, "volumeClaimTemplates": templates}});
    let volumes = ["data-db-0", "wal-db-0", "wal-db-1"].map(|claim| volume(claim, "n1")).into();
    let mut snapshot = Snapshot { volumes, pods: Vec::new(), stateful_sets: vec![item(set)], ..cluster(Value::Null) };
    snapshot.nodes[1].object.spec = serde_json::from_value(json!({"unschedulable": true})).unwrap();
    assert_eq!(plan(&snapshot, "").unwrap(), ("n3".into(), vec!["pv-data-db-0".into(), "pv-wal-db-0".into()]));
}

#[test]
fn the_target_respects_anti_affinity() {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let mut snapshot = cluster(json!({"spec": {"affinity": affinity}}));
    snapshot.pods.push(pod("peer", "n2", &[], Value::Null));
    assert_eq!(plan(&snapshot, "").unwrap().0, "n3");
    assert!(matches!(plan(&snapshot, "n2"), Err(Refusal::DoesNotFit { why, .. }) if why.contains("anti-affinity")));
}

#[test]
fn a_move_that_cannot_work_is_refused() {
    let refusal = |snapshot: &Snapshot| plan(snapshot, "n2").unwrap_err().to_string();
    let big = json!([{"name": "c", "resources": {"requests": {"cpu": "3"}}}]);
    for (extra, expected) in [
        (json!({"metadata": {"ownerReferences": []}}), "has no controller"),
        (json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "n1"}}}), "nodeSelector"),
        (json!({"spec": {"containers": big}}), "Insufficient cpu"),
    ] {
        let found = refusal(&cluster(extra));
        assert!(found.contains(expected), "{found}");
    }
    type Edit = fn(&mut Snapshot);
    let edits: [(Edit, &str); 7] = [
        (|s| s.pinned = ["db".into()].into(), "pinned to node n1"),
        (|s| drop(s.nodes.remove(1)), "does not exist"),
        (|s| s.nodes[1].object.status.as_mut().unwrap().conditions = None, "not Ready"),
        (|s| s.nodes[1].object.status.as_mut().unwrap().declared_features = None, "must be upgraded"),
        (|s| Move::new("1".into(), "n3".into()).store(&mut s.volumes[0].object), "is being moved to node n3"),
        (
            |s| {
                s.volumes.push(volume("far", "n3"));
                s.pods = vec![pod("db", "", &["data", "far"], Value::Null)];
            },
            "also mounts claim far",
        ),
        (
            |s| {
                let mut alias = volume("data", "n2");
                alias.object.metadata.name = Some("alias".into());
                s.volumes.push(alias);
            },
            "same directory",
        ),
    ];
    for (edit, expected) in edits {
        let mut snapshot = cluster(Value::Null);
        assert_eq!(plan(&snapshot, "n2").unwrap().0, "n2");
        edit(&mut snapshot);
        assert!(refusal(&snapshot).contains(expected), "{}", refusal(&snapshot));
    }
}
