//! Creates a disk for each claim that asks for one, and deletes those of released volumes.

use serde_json::{Value, json};
use trellis_client::{
    Api, Connection, DeleteParams, Patch, PatchParams, Preconditions, key_of,
    object::{Named, Parts, items},
};
use trellis_model::{
    Resource,
    k8s_openapi::{
        api::{
            core::v1::{CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim},
            storage::v1::StorageClass,
        },
        apimachinery::pkg::api::resource::Quantity,
    },
    names::event_name,
    storage::{self, PROVISIONED_BY, csi},
};

use super::{
    DRIVER,
    controller::{API_TIMEOUT, api_error, log, unless_outdated},
};
use crate::{
    Result,
    disk::{
        csi::objects,
        images::{Images, MAX_BYTES, MIN_BYTES},
    },
};

/// Keeps a volume until its disk is deleted. The name is that of Kubernetes' provisioners.
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const MIB: u64 = 1 << 20;

/// Why a claim cannot have a network disk.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Unsupported {
    #[error(
        "a network disk is attached to one node at a time, so it cannot be {0}; use ReadWriteOnce, or a class of local \
         volumes such as local-path"
    )]
    AccessMode(String),
    #[error("network disks do not support {0}")]
    Field(&'static str),
    #[error("a network disk can have at most {}Ti", MAX_BYTES >> 40)]
    TooLarge,
    #[error("a network disk has at least {}Mi, which exceeds the claim's limit", MIN_BYTES / MIB)]
    TooSmall,
}

/// One pass. A failure with one volume holds up no other.
pub(super) async fn reconcile(connection: &Connection, images: &Images) -> Result<()> {
    let provisioner = Provisioner { connection, volumes: Api::all(connection).timeout(API_TIMEOUT), images };
    let claims = Api::<PersistentVolumeClaim>::all(connection).timeout(API_TIMEOUT);
    let claims = claims.list().await.map_err(api_error("list PersistentVolumeClaims"))?.items;
    let volumes = provisioner.volumes.list().await.map_err(api_error("list PersistentVolumes"))?.items;
    let mut outcome = Ok(());
    for volume in volumes.iter().filter(|volume| volume.annotation(PROVISIONED_BY) == Some(DRIVER)) {
        outcome = outcome.and(provisioner.reclaim(volume).await);
    }
    for claim in claims.iter().filter(|claim| objects::is_requested_from(claim, DRIVER)) {
        let name = objects::volume_name(claim);
        let has_volume = storage::volume_name(claim).is_some() || volumes.iter().any(|volume| volume.name() == name);
        if !has_volume && !claim.is_deleted() {
            outcome = outcome.and(provisioner.provision(claim).await);
        }
    }
    outcome
}

struct Provisioner<'a> {
    connection: &'a Connection,
    volumes: Api<PersistentVolume>,
    images: &'a Images,
}

impl Provisioner<'_> {
    async fn provision(&self, claim: &PersistentVolumeClaim) -> Result<()> {
        let Some(class_name) = storage::claim_class(claim) else { return Ok(()) };
        let classes = Api::<StorageClass>::all(self.connection).timeout(API_TIMEOUT);
        let class = classes.get_opt(class_name).await.map_err(api_error(format!("get StorageClass {class_name}")))?;
        // The class may have been replaced since the claim asked.
        let Some(class) = class.filter(|class| class.provisioner == DRIVER) else { return Ok(()) };
        let wanted_bytes = match disk_bytes(claim, &class) {
            Ok(bytes) => bytes,
            Err(unsupported) => return self.report_failure(claim, &unsupported.to_string()).await,
        };
        let name = objects::volume_name(claim);
        let size_bytes = match self.images.create(&name, wanted_bytes) {
            Ok(bytes) => bytes,
            Err(error) => return self.report_failure(claim, &error.to_string()).await,
        };
        let source = CSIPersistentVolumeSource {
            driver: DRIVER.to_owned(),
            fs_type: Some("ext4".to_owned()),
            ..CSIPersistentVolumeSource::default()
        };
        let mut volume = objects::volume_for(claim, source, Quantity(format!("{}Mi", size_bytes / MIB)));
        volume.metadata.finalizers = Some(vec![FINALIZER.to_owned()]);
        let spec = volume.spec.get_or_insert_default();
        spec.persistent_volume_reclaim_policy = class.reclaim_policy;
        spec.mount_options = class.mount_options;
        self.volumes.create(&volume).await.map_err(api_error(format!("create PersistentVolume {name}")))?;
        log(&format!("created {name} for claim {}/{}", claim.namespace(), claim.name()));
        Ok(())
    }

    /// Records one Event for each claim and message.
    async fn report_failure(&self, claim: &PersistentVolumeClaim, message: &str) -> Result<()> {
        let name = event_name(claim.name(), &trellis_proto::csi::digest(&[claim.uid(), message])[..16]);
        let now = format!("{:.0}", jiff::Timestamp::now());
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"namespace": claim.namespace(), "name": name},
            "involvedObject": {"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "namespace": claim.namespace(), "name": claim.name(), "uid": claim.uid()},
            "type": "Warning", "reason": "ProvisioningFailed", "message": message, "source": {"component": DRIVER},
            "count": 1, "firstTimestamp": now, "lastTimestamp": now,
        });
        let events = Api::<Value>::dynamic(self.connection, key_of(Resource::Event, claim.namespace(), ""));
        match events.timeout(API_TIMEOUT).create(&event).await {
            Ok(_) | Err(trellis_client::Error::AlreadyExists(_)) => Ok(()),
            Err(error) => Err(api_error("create an Event")(error)),
        }
    }

    /// A volume that is to be deleted first loses its disk, then the finalizer, and then its object.
    async fn reclaim(&self, volume: &PersistentVolume) -> Result<()> {
        let Some(source) = csi::source(volume).filter(|source| source.driver == DRIVER) else { return Ok(()) };
        let is_retained = volume.is_deleted() && storage::volume_phase(volume) != "Bound";
        if storage::awaits_deletion(volume) {
            if !self.images.delete(&source.volume_handle)? {
                // The detach changes the volume's assignment, which brings another pass.
                return Ok(());
            }
        } else if !is_retained {
            return Ok(());
        }
        if let Some(patch) = objects::remove_finalizer(&volume.metadata, FINALIZER) {
            let patched = self.volumes.patch(volume.name(), &PatchParams::default(), &Patch::Merge(patch)).await;
            unless_outdated(patched, "remove a finalizer")?;
        }
        if !volume.is_deleted() {
            let params = DeleteParams { preconditions: Preconditions::uid(volume.uid()), ..DeleteParams::default() };
            unless_outdated(self.volumes.delete(volume.name(), &params).await, "delete a PersistentVolume")?;
            log(&format!("deleted {}", volume.name()));
        }
        Ok(())
    }
}

/// The size of the claim's disk, in whole MiB.
fn disk_bytes(claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<u64, Unsupported> {
    let spec = claim.spec();
    if let Some(mode) = items(&spec.access_modes).find(|mode| !mode.starts_with("ReadWriteOnce")) {
        return Err(Unsupported::AccessMode(mode.clone()));
    }
    let fields = [
        ("volumeMode: Block", spec.volume_mode.as_deref() == Some("Block")),
        ("a dataSource", spec.data_source.is_some() || spec.data_source_ref.is_some()),
        ("a selector", spec.selector.is_some()),
        ("a volumeAttributesClassName", !storage::attributes_classes(claim).is_empty()),
        ("parameters in their StorageClass", class.parameters.as_ref().is_some_and(|all| !all.is_empty())),
    ];
    if let Some((field, _)) = fields.into_iter().find(|(_, is_set)| *is_set) {
        return Err(Unsupported::Field(field));
    }
    let requested = storage::requested(claim).bytes().unsigned_abs();
    if requested > MAX_BYTES {
        return Err(Unsupported::TooLarge);
    }
    let limit = spec.resources.as_ref().and_then(|resources| resources.limits.as_ref()?.get("storage"));
    let limit = limit.and_then(|limit| trellis_model::Quantity::try_from(limit).ok());
    if limit.is_some_and(|limit| limit.bytes().unsigned_abs() < MIN_BYTES) {
        return Err(Unsupported::TooSmall);
    }
    Ok(requested.next_multiple_of(MIB).max(MIN_BYTES))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::Value;
    use trellis_model::Typed;

    use super::*;

    fn size_of(request: &str, mut spec: Value) -> Result<u64, Unsupported> {
        spec["resources"]["requests"] = json!({"storage": request});
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {}, "spec": spec});
        disk_bytes(&PersistentVolumeClaim::from_json(claim.to_string().as_bytes()).unwrap(), &StorageClass::default())
    }

    #[test]
    fn a_claim_gets_at_least_what_it_asks_for_or_a_refusal() {
        assert_eq!(size_of("1", json!({"accessModes": ["ReadWriteOncePod"]})), Ok(MIN_BYTES));
        assert_eq!(size_of("1G", json!({})), Ok(954 * MIB));
        assert_eq!(size_of("4Ti", json!({})), Ok(MAX_BYTES));
        assert_eq!(size_of("7Ei", json!({})), Err(Unsupported::TooLarge));
        assert_eq!(size_of("1Mi", json!({"resources": {"limits": {"storage": "2Mi"}}})), Err(Unsupported::TooSmall));
        let shared = json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]});
        assert_eq!(size_of("1Gi", shared), Err(Unsupported::AccessMode("ReadWriteMany".to_owned())));
        let clone = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "other"}});
        assert_eq!(size_of("1Gi", clone), Err(Unsupported::Field("a dataSource")));
        assert_eq!(size_of("1Gi", json!({"volumeMode": "Block"})), Err(Unsupported::Field("volumeMode: Block")));
    }
}
