//! A clone lives for one round, whose audit reads it.

use std::fs;

use anyhow::Result;
use serde_json::json;

use super::command::Control;
use super::lab::Lab;
use super::view::SELECTED_NODE;
use crate::action::{Claim, EXPANDED_BYTES, Node};
use crate::history::{Exit, Outcome};

pub fn name(source: Claim) -> String {
    format!("clone-{source}")
}

/// Repeating it waits for the same clone.
pub fn create(lab: &Lab, source: Claim, node: Node, control: &Control) -> Result<Exit> {
    let (name, namespace) = (name(source), source.namespace());
    let (class, bytes) = if source == Claim::Full { ("limited", EXPANDED_BYTES) } else { ("replicated", 16 << 20) };
    let manifest = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": namespace, "annotations": {SELECTED_NODE: node.to_string()}},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "storageClassName": class,
            "resources": {"requests": {"storage": bytes.to_string()}},
            "dataSource": {"kind": "PersistentVolumeClaim", "name": source.to_string()},
        },
    });
    fs::write(lab.output.join(format!("{name}.json")), manifest.to_string())?;
    let applied = lab.run_with(&format!("trellis apply -f {name}.json"), control).exit();
    if applied.outcome != Outcome::Succeeded {
        return Ok(applied);
    }
    let wait = format!("trellis -n {namespace} wait pvc/{name} --for=jsonpath={{.status.phase}}=Bound --timeout=30s");
    Ok(lab.run_with(&wait, control).exit())
}

pub fn delete(lab: &Lab, source: Claim) -> Result<()> {
    let line = format!("trellis -n {} delete pvc {} --ignore-not-found", source.namespace(), name(source));
    lab.run(&line).success().map(drop)
}
