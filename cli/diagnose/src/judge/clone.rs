//! Why a claim with a data source is not bound, and why its source is not deleted.

use trellis_model::k8s_openapi::api::core::v1::PersistentVolumeClaim;
use trellis_model::k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::storage::data_source::source_claim;
use trellis_model::storage::{self, SELECTED_NODE, csi};

use crate::context::Context;
use crate::object::{Named, text};
use crate::report::{Finding, Reason};

/// Whether only the built-in provisioner's copy of a source could bind the claim.
pub(super) fn is_pending(cx: Context<'_>, claim: &PersistentVolumeClaim) -> bool {
    if source_claim(claim) == Ok(None) || storage::volume_name(claim).is_some() {
        return false;
    }
    let class = cx.get::<StorageClass>(storage::claim_class(claim).unwrap_or_default());
    class.object().is_some_and(|class| !csi::is_external_provisioner(&class.provisioner))
}

/// `None` while the claim only waits for a Pod.
pub(super) fn examine(cx: Context<'_>, claim: &PersistentVolumeClaim) -> Option<Finding> {
    let name = match source_claim(claim) {
        Ok(name) => name?,
        Err(error) => {
            let fix = "recreate the claim with the class of a CSI driver that supports this source, or without the \
                       source, and load the data with `trellis volume import`";
            return Some(Finding::new(Reason::UnboundClaim, error.to_string(), fix));
        }
    };
    let source = cx.get::<PersistentVolumeClaim>(&name);
    if source.is_missing() {
        let fix = "create or undelete that claim, or recreate this one with another dataSource";
        return Some(Finding::new(Reason::UnboundClaim, format!("its source claim {name:?} does not exist"), fix));
    }
    if let Some(event) = cx.warnings(claim.uid()).first() {
        let fix = "the copy starts by itself once that is resolved; to change the clone's size, class or source, \
                   recreate the clone, which has no data yet";
        return Some(Finding::new(Reason::UnboundClaim, text(&event.message).to_owned(), fix));
    }
    let cause = format!("claim {name:?} is being copied to node {:?}", claim.annotation(SELECTED_NODE)?);
    Some(Finding::new(Reason::UnboundClaim, cause, "wait; the claim is bound when the copy is complete"))
}

/// For a deleted claim that no Pod uses.
pub(super) fn holding(cx: Context<'_>, source: &str) -> Option<Finding> {
    let is_copying = |claim: &&PersistentVolumeClaim| {
        let has_begun = claim.annotation(SELECTED_NODE).is_some() && is_pending(cx, claim);
        has_begun && source_claim(claim).is_ok_and(|name| name.as_deref() == Some(source))
    };
    let clone = cx.all::<PersistentVolumeClaim>().into_iter().find(is_copying)?.name();
    let cause = format!("claim {source} was deleted, and remains until its clone {clone} is bound");
    let command = cx.command(&format!("why pvc/{clone}"));
    Some(Finding::new(Reason::Terminating, cause, format!("wait for the copy; {command} shows its state")))
}
