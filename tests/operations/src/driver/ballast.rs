//! ConfigMaps that are too large for one transaction, so that a Namespace restore needs several.

use std::fs;

use anyhow::Result;

use super::lab::Lab;
use crate::action::Claim;

const COUNT: usize = 8;
const BYTES: usize = 900_000;

fn names() -> impl Iterator<Item = String> {
    (1..=COUNT).map(|number| format!("ballast-{number}"))
}

/// Only the replicas' Namespace has them.
pub fn create(lab: &Lab) -> Result<()> {
    fs::write(lab.output.join("ballast"), "x".repeat(BYTES))?;
    for name in names() {
        lab.run(&format!("trellis -n {} create configmap {name} --from-file=ballast", Claim::Db0.namespace()))
            .success()?;
    }
    Ok(())
}

/// A restore writes only what differs from the backup. If this fails under a fault, it has less to write.
pub fn delete(lab: &Lab, namespace: &str) {
    let names = names().collect::<Vec<_>>().join(" ");
    lab.run(&format!("trellis -n {namespace} delete configmaps {names} --ignore-not-found"));
}
