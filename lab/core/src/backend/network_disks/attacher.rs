//! Attaches each disk to the node of its VolumeAttachment, and detaches every other.

use std::collections::BTreeMap;

use serde_json::json;
use trellis_client::{Api, Connection, Patch, PatchParams, object::Named};
use trellis_model::{
    k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::VolumeAttachment},
    storage::csi,
};
use trellis_proto::csi::attachment_name;

use super::{
    DRIVER,
    controller::{API_TIMEOUT, api_error, log, unless_outdated},
};
use crate::{
    Error, Result,
    disk::{csi::objects, images::Images, nbd::Export},
};

/// One pass. A failure with one disk holds up no other.
pub(super) async fn reconcile(connection: &Connection, images: &Images) -> Result<()> {
    let attacher = Attacher {
        attachments: Api::all(connection).timeout(API_TIMEOUT),
        volumes: Api::all(connection).timeout(API_TIMEOUT),
        images,
    };
    let mut attachments = attacher.attachments.list().await.map_err(api_error("list VolumeAttachments"))?.items;
    attachments.retain(|attachment| attachment.spec.attacher == DRIVER);
    let (deleted, wanted): (Vec<_>, Vec<_>) = attachments.iter().partition(|attachment| attachment.is_deleted());

    let mut outcome = Ok(());
    // The handles of the disks that are on a node, by the name of their attachment.
    let mut in_effect = BTreeMap::new();
    for (handle, node) in images.attachments()? {
        let name = attachment_name(DRIVER, &handle, &node);
        // A restore can lose a VolumeAttachment. Nobody has then asked to cut the node off.
        let is_unrecorded = attachments.iter().all(|attachment| attachment.name() != name);
        if is_unrecorded && images.is_in_use(&handle).unwrap_or(true) {
            outcome = Err(Error::format(format!("disk {handle}"), format!("node {node} has yet to unmount it")));
        } else if wanted.iter().all(|attachment| attachment.name() != name) {
            match images.detach(&handle, &node) {
                Ok(()) => {
                    log(&format!("detached {handle} from {node}"));
                    continue;
                }
                Err(error) => outcome = Err(error),
            }
        }
        in_effect.insert(name, handle);
    }
    // The control plane takes the end of the finalizer as proof that the node is fenced.
    for attachment in deleted.into_iter().filter(|attachment| !in_effect.contains_key(attachment.name())) {
        outcome = outcome.and(attacher.release(attachment).await);
    }
    for attachment in wanted {
        let context = attachment.status.as_ref().and_then(|status| status.attachment_metadata.as_ref());
        let is_reachable = in_effect.get(attachment.name()).is_some_and(|disk| images.is_reachable_by(disk, context));
        if !(is_reachable && objects::is_attached(attachment)) {
            outcome = outcome.and(attacher.attach(attachment.clone()).await);
        }
    }
    outcome
}

struct Attacher<'a> {
    attachments: Api<VolumeAttachment>,
    volumes: Api<PersistentVolume>,
    images: &'a Images,
}

impl Attacher<'_> {
    async fn release(&self, attachment: &VolumeAttachment) -> Result<()> {
        let finalizer = objects::attacher_finalizer(DRIVER);
        let Some(patch) = objects::remove_finalizer(&attachment.metadata, &finalizer) else { return Ok(()) };
        let patched = self.attachments.patch(attachment.name(), &PatchParams::default(), &Patch::Merge(patch)).await;
        unless_outdated(patched, "remove a finalizer").map(drop)
    }

    async fn attach(&self, mut attachment: VolumeAttachment) -> Result<()> {
        if let Some(patch) = objects::add_finalizer(&attachment.metadata, &objects::attacher_finalizer(DRIVER)) {
            let patched =
                self.attachments.patch(attachment.name(), &PatchParams::default(), &Patch::Merge(patch)).await;
            let Some(written) = unless_outdated(patched, "add a finalizer")? else { return Ok(()) };
            attachment = written.object;
        }
        let volume_name = attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default();
        let volume = match volume_name {
            "" => None,
            name => self.volumes.get_opt(name).await.map_err(api_error(format!("get PersistentVolume {name}")))?,
        };
        let status = match self.attach_disk(&attachment, volume.as_ref()) {
            Ok(export) => {
                let context = export.as_ref().map(Export::to_context);
                json!({"attached": true, "attachError": null, "attachmentMetadata": context})
            }
            Err(error) => {
                let message = error.to_string();
                let reported = attachment.status.as_ref().and_then(|status| status.attach_error.as_ref());
                if reported.is_some_and(|reported| reported.message.as_ref() == Some(&message)) {
                    return Ok(());
                }
                log(&format!("cannot attach to {}: {message}", attachment.spec.node_name));
                json!({"attached": false, "attachError": {"message": message, "time": format!("{:.0}", jiff::Timestamp::now())}})
            }
        };
        let patch = objects::status_patch(&attachment.metadata, &status);
        let patched =
            self.attachments.patch_status(attachment.name(), &PatchParams::default(), &Patch::Merge(patch)).await;
        unless_outdated(patched, "update a VolumeAttachment").map(drop)
    }

    fn attach_disk(&self, attachment: &VolumeAttachment, volume: Option<&PersistentVolume>) -> Result<Option<Export>> {
        let node = &attachment.spec.node_name;
        let invalid = |why: &str| Error::format(format!("VolumeAttachment {}", attachment.name()), why);
        let source = volume.and_then(csi::source).filter(|source| source.driver == DRIVER);
        let handle = &source.ok_or_else(|| invalid("it names no PersistentVolume of this driver"))?.volume_handle;
        // The next pass finds the attachment by this name.
        if attachment.name() != attachment_name(DRIVER, handle, node) {
            return Err(invalid("only the control plane's VolumeAttachments are supported"));
        }
        let export = self.images.attach(handle, node)?;
        log(&format!("attached {handle} to {node}"));
        Ok(export)
    }
}
