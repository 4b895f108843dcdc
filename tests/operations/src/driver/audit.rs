//! Reads the data that no writer is using, from the disks of a settled cluster.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::lab::Lab;
use super::view::View;
use super::{clones, trash};
use crate::action::{CLAIMS, NODES, Node};
use crate::history::{Audit, Place, Segment, Stored};
use crate::journal::now;
use crate::writer;

pub fn read(lab: &Lab) -> Result<Audit> {
    let (at, view) = (now(), View::of_kinds(lab, "pv,pvc")?);
    let mut stored = Vec::new();
    for node in NODES {
        for (name, path) in lab.volumes_on(node) {
            if let Some(place) = place_of(&view, &name, node) {
                stored.push(Stored { place, node, state: state_of(lab, &path)? });
            }
        }
    }
    // Only what a user can list counts as being in the trash.
    for entry in trash::list(lab)? {
        let Some(node) = Node::parse(&entry.node) else { continue };
        let directory = lab.volumes(node).join(".trash").join(&entry.id);
        let path = ["data", "image"].map(|name| directory.join(name)).into_iter().find(|path| path.exists());
        let path = path.with_context(|| format!("the trash entry {} has no data", entry.id))?;
        stored.push(Stored { place: Place::Trash { claim: entry.claim }, node, state: state_of(lab, &path)? });
    }
    Ok(Audit { at, stored })
}

/// `None` for the volume of a writer.
fn place_of(view: &View, volume: &str, node: Node) -> Option<Place> {
    if view.node_of_volume(volume) != Some(node) {
        return Some(Place::Forgotten);
    }
    let is_bound_to =
        |name: String| view.find("PersistentVolumeClaim", name).is_some_and(|claim| claim.spec.volume_name == volume);
    if CLAIMS.iter().any(|claim| is_bound_to(claim.to_string())) {
        return None;
    }
    let source = CLAIMS.into_iter().find(|claim| is_bound_to(clones::name(*claim)));
    Some(source.map_or(Place::Retained, Place::CloneOf))
}

/// `path` is a directory, or the ext4 image of a size-limited volume.
fn state_of(lab: &Lab, path: &Path) -> Result<Option<Vec<Segment>>> {
    if path.is_dir() {
        return Ok(writer::verify(path)?);
    }
    let scratch = lab.output.join("audit");
    if scratch.exists() {
        fs::remove_dir_all(&scratch)?;
    }
    fs::create_dir(&scratch)?;
    fs::copy(path, scratch.join("image"))?;
    // After a power cut, the last writes may be only in the journal.
    for (program, args) in [("e2fsck", ["-yE", "journal_only"]), ("debugfs", ["-R", "rdump /data ."])] {
        let output = Command::new(program).args(args).arg("image").current_dir(&scratch).output();
        let output = output.with_context(|| format!("cannot run {program}"))?;
        ensure!(matches!(output.status.code(), Some(0 | 1)), "cannot read {}: {output:?}", path.display());
    }
    Ok(writer::verify(&scratch.join("data"))?)
}
