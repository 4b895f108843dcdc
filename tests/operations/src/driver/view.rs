//! Reads the cluster's state from the CLI's JSON output.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::lab::Lab;
use crate::action::{CLAIMS, Claim, Node};
use crate::history::Observation;
use crate::plan::RestorePhase;

pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const USAGE_ERROR: i32 = 2;

#[derive(Deserialize)]
struct List {
    items: Vec<Object>,
}

/// The fields that matter here, of any kind.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Object {
    pub kind: String,
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub name: String,
    pub uid: String,
    pub annotations: BTreeMap<String, String>,
    pub deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub volume_name: String,
    persistent_volume_reclaim_policy: String,
    replicas: usize,
    pub unschedulable: bool,
    pub resources: Resources,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub requests: Size,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Status {
    pub capacity: Size,
    phase: String,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Size {
    storage: String,
}

impl Size {
    pub fn bytes(&self) -> u64 {
        let (number, unit) = self.storage.strip_suffix("Mi").map_or((self.storage.as_str(), 1), |mib| (mib, 1 << 20));
        number.parse::<u64>().unwrap_or(0) * unit
    }
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

impl Object {
    pub fn has(&self, condition: &str) -> bool {
        self.status.conditions.iter().any(|found| found.r#type == condition && found.status == "True")
    }

    pub fn awaits_reclaim(&self) -> bool {
        self.status.phase == "Released" && self.spec.persistent_volume_reclaim_policy == "Delete"
    }

    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ControlPlane {
    pub members: Vec<Member>,
    key_rotation: Rotation,
}

#[derive(Deserialize)]
pub struct Member {
    pub name: String,
    pub role: String,
    pub reachable: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rotation {
    in_progress: Option<serde::de::IgnoredAny>,
    last_finished: BTreeMap<String, String>,
}

impl ControlPlane {
    pub fn read(lab: &Lab) -> Result<Self> {
        json(lab, "trellis cluster status -o json")
    }

    pub fn leader(&self) -> Option<Node> {
        Node::parse(&self.members.iter().find(|member| member.role == "leader")?.name)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreStatus {
    pub id: Option<String>,
    pub phase: RestorePhase,
    pub in_progress: bool,
    pub pending_volumes: Vec<serde_json::Value>,
}

impl RestoreStatus {
    pub fn read(lab: &Lab) -> Result<Self> {
        let output = lab.query("trellis cluster restore-status -o json");
        // Earlier releases do not record restores.
        if output.code == Some(USAGE_ERROR) {
            return Ok(Self::default());
        }
        Ok(serde_json::from_str(&output.success()?)?)
    }
}

pub fn json<T: DeserializeOwned>(lab: &Lab, line: &str) -> Result<T> {
    let text = lab.query(line).success().with_context(|| format!("`{line}` failed"))?;
    serde_json::from_str(&text).with_context(|| format!("unexpected output of `{line}`"))
}

pub struct View {
    pub objects: Vec<Object>,
    pub control_plane: ControlPlane,
}

impl View {
    pub fn read(lab: &Lab) -> Result<Self> {
        Self::of_kinds(lab, "nodes,pv,pvc,statefulsets,pods")
    }

    pub fn of_kinds(lab: &Lab, kinds: &str) -> Result<Self> {
        let List { items } = json(lab, &format!("trellis get {kinds} -A -o json"))?;
        let control_plane = ControlPlane::read(lab)?;
        control_plane.leader().context("the control plane has no leader")?;
        Ok(Self { objects: items, control_plane })
    }

    pub fn find(&self, kind: &str, name: impl ToString) -> Option<&Object> {
        let name = name.to_string();
        self.objects.iter().find(|object| object.kind == kind && object.metadata.name == name)
    }

    pub fn claim(&self, claim: Claim) -> Option<&Object> {
        self.find("PersistentVolumeClaim", claim)
    }

    pub fn node_of(&self, claim: Claim) -> Option<Node> {
        self.node_of_volume(&self.claim(claim)?.spec.volume_name)
    }

    pub fn node_of_volume(&self, name: &str) -> Option<Node> {
        Node::parse(self.find("PersistentVolume", name)?.metadata.annotations.get(SELECTED_NODE)?)
    }

    pub fn observation(&self) -> Observation {
        let ControlPlane { members, key_rotation } = &self.control_plane;
        let voters = members.iter().filter(|member| member.role != "learner");
        Observation {
            volumes: CLAIMS.into_iter().filter_map(|claim| Some((claim, self.node_of(claim)?))).collect(),
            capacity_bytes: self.claim(Claim::Full).map_or(0, |claim| claim.status.capacity.bytes()),
            replicas: self.find("StatefulSet", "db").map_or(0, |set| set.spec.replicas),
            voters: voters.filter_map(|member| Node::parse(&member.name)).collect(),
            rotated: key_rotation.last_finished.clone(),
            is_rotating: key_rotation.in_progress.is_some(),
        }
    }
}
