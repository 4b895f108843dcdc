//! Undo steps that run on this machine. Each is kept in the lab's directory from before its fault until it has run,
//! so that the next test can heal what a killed one left behind.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use serde_json::json;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::patience::stretched;

use super::rollout::ContainerImage;
use crate::{
    Error, Result, backend::ChaosTarget, cluster::Api, environment::host, flood::Account, job, lifecycle,
    reversal::Reversal, wait,
};

const DIRECTORY: &str = "chaos-undo";
const LIMIT: Duration = Duration::from_secs(60);

/// On a user's cluster, `Reverse` takes the place of `Uncordon` and `RollBack`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Undo {
    Uncordon { node: String },
    DeleteFloodAccount,
    RestoreLabels(Box<Node>),
    RollBack { to: ContainerImage, replaced: String },
    Reverse(Reversal),
    Command { argv: Vec<String>, directory: PathBuf, env: BTreeMap<String, String> },
}

impl Undo {
    fn run(&self, lab: &dyn ChaosTarget) -> Result<()> {
        let limit = stretched(LIMIT);
        match self {
            // The control plane may be electing a leader.
            Self::Uncordon { node } => wait::until(&format!("the uncordoning of {node}"), limit, || {
                job::run(host::cli(lab, &["uncordon", node]), limit).map(drop).map_err(|error| error.to_string())
            }),
            Self::DeleteFloodAccount => {
                let api = Api::open(&lab.lab_layout().contexts())?;
                wait::until("the deletion of the overload fault's objects", limit, || {
                    Account::delete(&api).map_err(|error| error.to_string())
                })
            }
            Self::RestoreLabels(old) => lifecycle::restore_labels(&Api::open(&lab.lab_layout().contexts())?, old),
            Self::RollBack { to, replaced } => {
                wait::until("the rollback", limit, || to.roll_back(lab, replaced).map_err(|error| error.to_string()))
            }
            Self::Reverse(reversal) => lab.kubectl().map_or(Ok(()), |kubectl| reversal.finish(kubectl)),
            Self::Command { argv, .. } if argv.is_empty() => Ok(()),
            Self::Command { argv, directory, env } => {
                let mut command = host::command(lab, argv, directory);
                command.envs(env);
                job::run(command, limit).map(drop)
            }
        }
    }
}

pub(super) struct Entry {
    undo: Undo,
    file: PathBuf,
}

impl Entry {
    /// Call it before the change.
    pub fn record(lab: &dyn ChaosTarget, undo: Undo) -> Result<Self> {
        let directory = lab.lab_layout().root.join(DIRECTORY);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let file = directory.join(format!("{:020}.json", now.as_nanos()));
        let written = fs::create_dir_all(&directory).and_then(|()| {
            // A command may contain a password.
            trellis_proto::node_config::write_private(&file, json!(undo).to_string().as_bytes())
        });
        written.map_err(Error::io(file.display().to_string()))?;
        if let (Undo::Reverse(reversal), Some(kubectl)) = (&undo, lab.kubectl()) {
            reversal.publish(kubectl)?;
        }
        Ok(Self { undo, file })
    }

    /// After a failure, [`heal`] tries once more.
    pub fn run(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if let (Undo::Reverse(reversal), Some(kubectl)) = (&self.undo, lab.kubectl()) {
            reversal.require_in_effect(kubectl)?;
        }
        self.undo.run(lab)?;
        fs::remove_file(&self.file).map_err(Error::io(self.file.display().to_string()))
    }

    /// Forgets the step without running it.
    pub(crate) fn withdraw(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if let (Undo::Reverse(reversal), Some(kubectl)) = (&self.undo, lab.kubectl()) {
            reversal.withdraw(kubectl)?;
        }
        fs::remove_file(&self.file).map_err(Error::io(self.file.display().to_string()))
    }
}

/// Runs the pending steps, the latest first. One that fails is reported and forgotten, or it would block every test.
/// While a context cannot be reached, the steps are kept.
pub(super) fn heal(lab: &dyn ChaosTarget) -> Result<()> {
    let entries = fs::read_dir(lab.lab_layout().root.join(DIRECTORY)).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.sort();
    let is_reachable = || lab.kubectl().is_none_or(|kubectl| kubectl.run(&["get", "namespace", "default"]).is_ok());
    let mut healed = Ok(());
    for file in files.iter().rev() {
        let undo = fs::read(file).ok().and_then(|bytes| serde_json::from_slice::<Undo>(&bytes).ok());
        let failed = |error: Error| Error::format("cannot undo an earlier fault", error);
        let was_reachable = is_reachable();
        let undone = undo.map_or(Ok(()), |undo| undo.run(lab)).map_err(failed);
        if undone.is_err() && !(was_reachable && is_reachable()) {
            return undone;
        }
        healed = healed.and(undone);
        let _ = fs::remove_file(file);
    }
    healed
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// See `tests/fixtures/README.md`.
    #[test]
    fn a_released_undo_step_opens() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/level-6/chaos/context/undo.json");
        let undo: Undo = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        let Undo::Reverse(reversal) = undo else { panic!("not a reversal") };
        assert_eq!(reversal.to_string(), "the rollback of Deployment default/chaos-front to trellis.local/demo/web:1");
    }
}
