//! Finds the trash entry of a deleted or abandoned volume. One that is missing before it expires is lost data.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::lab::Lab;
use super::view::{View, json};
use crate::action::{Claim, Node};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Listing {
    /// Newest first.
    items: Vec<Entry>,
    unreachable_nodes: Vec<serde_json::Value>,
}

#[derive(Deserialize)]
pub struct Entry {
    pub id: String,
    pub claim: String,
    pub node: String,
    volume: String,
    reason: String,
}

/// A restore of the cluster can bring a deleted volume's name back, so the name alone may match several entries.
#[derive(Serialize, Deserialize)]
pub struct Expected {
    volume: String,
    /// `None` for a deleted claim.
    abandoned_on: Option<Node>,
    earlier_entries: Vec<String>,
}

pub fn is_supported(lab: &Lab) -> bool {
    lab.query("trellis volume trash --help").code == Some(0)
}

pub fn list(lab: &Lab) -> Result<Vec<Entry>> {
    let Listing { items, unreachable_nodes } = json(lab, "trellis volume trash -A -o json")?;
    ensure!(unreachable_nodes.is_empty(), "cannot list the whole trash: {unreachable_nodes:?}");
    Ok(items)
}

impl Expected {
    /// For a claim that is about to be deleted.
    pub fn read(lab: &Lab, claim: Claim) -> Result<Self> {
        let view = View::of_kinds(lab, "pvc")?;
        let volume = view.claim(claim).with_context(|| format!("{claim} does not exist"))?.spec.volume_name.clone();
        let earlier_entries = list(lab)?.into_iter().map(|entry| entry.id).collect();
        Ok(Self { volume, abandoned_on: None, earlier_entries })
    }

    /// The PersistentVolume stays until its node has moved the data to the trash.
    pub fn check_volume_is_gone(&self, lab: &Lab) -> Result<()> {
        let view = View::of_kinds(lab, "pv")?;
        ensure!(view.find("PersistentVolume", &self.volume).is_none(), "volume {} still exists", self.volume);
        Ok(())
    }

    /// Returns the entry's ID.
    pub fn find(&self, lab: &Lab) -> Result<Option<String>> {
        let is_expected = |entry: &Entry| {
            let has_reason = match self.abandoned_on {
                Some(node) => entry.reason == "Superseded" && entry.node == node.to_string(),
                None => entry.reason == "Deleted",
            };
            entry.volume == self.volume && has_reason && !self.earlier_entries.contains(&entry.id)
        };
        Ok(list(lab)?.into_iter().rfind(is_expected).map(|entry| entry.id))
    }
}

/// Records in `file` how to recognize the entry of a claim that is about to be deleted or abandoned.
pub fn expect_entry(lab: &Lab, claim: Claim, abandoned_on: Option<Node>, file: &str) -> Result<()> {
    let expected = Expected { abandoned_on, ..Expected::read(lab, claim)? };
    Ok(fs::write(lab.output.join(file), serde_json::to_vec(&expected)?)?)
}

/// Returns the entry's ID.
pub fn find_entry(lab: &Lab, file: &str) -> Result<String> {
    let expected: Expected = serde_json::from_slice(&fs::read(lab.output.join(file))?)?;
    expected.find(lab)?.with_context(|| format!("the data of volume {} is not in the trash", expected.volume))
}
