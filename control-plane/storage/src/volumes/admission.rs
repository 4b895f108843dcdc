//! Shows a volume operation to admission policies, webhooks and the audit log, before it has any effect.
//!
//! The mover's later writes are not admitted again: the move may have stopped the webhook's own Pod.

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};
use trellis_apiserver::audit;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Target, WriteOptions};
use trellis_model::{Resource, storage};

use super::abandon::{self, Contents};
use super::{Volume, VolumeOps, claim_of, names, node_of};

/// The subresource of exports and imports.
pub const CONTENT: &str = "content";
/// The subresource of operations that can change a volume's node.
pub const LOCATION: &str = "location";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Export,
    Backup,
    Import { replace: bool },
    Move { force: bool },
    CancelMove,
    Abandon,
    Undelete { replace: bool },
    Purge,
}

pub(super) struct Operation<'a> {
    pub caller: &'a Caller,
    pub action: Action,
    pub dry_run: bool,
}

impl<'a> Operation<'a> {
    /// Adds the flags to the request's audit event.
    pub fn begin(caller: &'a Caller, action: Action, dry_run: bool) -> Self {
        let operation = Self { caller, action, dry_run };
        for (flag, is_set) in [("force", operation.forces()), ("replace", operation.replaces()), ("dry-run", dry_run)] {
            if is_set {
                annotate(flag, "true");
            }
        }
        operation
    }

    fn forces(&self) -> bool {
        matches!(self.action, Action::Move { force: true })
    }

    fn replaces(&self) -> bool {
        matches!(self.action, Action::Import { replace: true } | Action::Undelete { replace: true })
    }

    fn updates_volume(&self) -> bool {
        !matches!(self.action, Action::Export | Action::Backup | Action::Undelete { replace: false } | Action::Purge)
    }

    fn subresources(&self, source: &str, target: &str) -> &'static [&'static str] {
        match self.action {
            Action::Import { .. } if source != target => &[CONTENT, LOCATION],
            Action::Export | Action::Backup | Action::Import { .. } => &[CONTENT],
            Action::Undelete { .. } | Action::Purge => &[CONTENT],
            Action::Move { .. } | Action::CancelMove | Action::Abandon => &[LOCATION],
        }
    }

    fn connect_options(&self, volume: &Volume, target: &str) -> Value {
        let action = match self.action {
            Action::Export => "Export",
            Action::Backup => "Backup",
            Action::Import { .. } => "Import",
            Action::Move { .. } => "Move",
            Action::CancelMove => "CancelMove",
            Action::Abandon => "Abandon",
            Action::Undelete { .. } => "Undelete",
            Action::Purge => "Purge",
        };
        json!({"apiVersion": "trellis.dev/v1", "kind": "VolumeOperationOptions", "action": action,
            "volume": volume.name(), "sourceNode": node_of(volume), "targetNode": target,
            "force": self.forces(), "replace": self.replaces()})
    }

    /// A webhook may itself be waiting for its volume, so it cannot hold up an administrator's restore.
    fn completes_restore(&self, volume: &Volume) -> bool {
        matches!(self.action, Action::Import { .. })
            && self.caller.is_trusted()
            && trellis_model::backup::awaits_restore(&volume.object)
    }
}

impl VolumeOps {
    /// For an operation that brings back a volume's data. A webhook may be down for want of this very data, so only
    /// its verdict, and not its failure, stops an administrator.
    pub(super) async fn admit_replacement(
        &self,
        operation: &Operation<'_>,
        volume: &Volume,
        target: &str,
    ) -> Result<(), ApiError> {
        let outcome = |object: &mut PersistentVolume| abandon::assign(object, target, Contents::Imported);
        match self.admit(operation, std::slice::from_ref(volume), target, &outcome).await {
            Err(ApiError::Denied(denial)) if denial.is_failure() && operation.caller.is_trusted() => {
                annotate("ignored-webhook-failure", &denial.message);
                Ok(())
            }
            verdict => verdict,
        }
    }

    /// `volumes` are on one node. When the operation ends they are on `target`, and changed as by `outcome`.
    pub(super) async fn admit(
        &self,
        operation: &Operation<'_>,
        volumes: &[Volume],
        target: &str,
        outcome: &(dyn Fn(&mut PersistentVolume) + Sync),
    ) -> Result<(), ApiError> {
        let source = volumes.first().map(node_of).unwrap_or_default();
        annotate("volumes", &names(volumes).join(","));
        annotate("source-node", source);
        annotate("target-node", target);
        let (ops, caller) = (self.ops(), operation.caller);
        let options = WriteOptions { dry_run: operation.dry_run, ..WriteOptions::default() };
        for volume in volumes {
            if operation.completes_restore(volume) {
                continue;
            }
            for object in volume_and_claim(volume) {
                for subresource in operation.subresources(source, target) {
                    let body = operation.connect_options(volume, target);
                    ops.admit_connect(caller, &object, subresource, body, &options).await?;
                }
            }
            if operation.updates_volume() {
                let mut old = volume.object.clone();
                old.metadata.resource_version = Some(volume.revision.to_string());
                let mut new = old.clone();
                outcome(&mut new);
                ops.review_update(caller, &old.into(), &new.into(), &options).await?;
            }
        }
        Ok(())
    }
}

/// Only the claim lets a rule select by Namespace.
fn volume_and_claim(volume: &Volume) -> Vec<Target> {
    let mut objects = vec![Target::new(Resource::PersistentVolume, "", volume.name())];
    if let (Some((namespace, name)), "Bound") = (claim_of(volume), storage::volume_phase(&volume.object)) {
        objects.push(Target::new(Resource::PersistentVolumeClaim, namespace, name));
    }
    objects
}

pub(super) fn annotate(key: &str, value: &str) {
    audit::annotate(&format!("volume.trellis.dev/{key}"), value);
}
