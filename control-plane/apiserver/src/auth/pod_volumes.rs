//! The Secrets and tokens that a node agent needs for a Pod's CSI volumes.

use trellis_model::k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod,
};
use trellis_model::k8s_openapi::api::storage::v1::CSIDriver;
use trellis_model::storage::{self, csi};
use trellis_store::Store;

use crate::stored::{stored, stored_in};

/// Whether a PersistentVolume of the Pod names this Secret for the node's calls. It can be in any namespace.
pub(crate) fn names_secret(store: &Store, pod: &Pod, namespace: &str, name: &str) -> bool {
    persistent_sources(store, pod).any(|source| has_secret(&source, namespace, name))
}

/// The same for the volumes that the node has been asked to mount for a transfer.
pub(crate) fn transfer_names_secret(store: &Store, node: &str, namespace: &str, name: &str) -> bool {
    let volumes = stored_in::<PersistentVolume>(store, "").unwrap_or_default();
    let requested = volumes.iter().filter(|(_, volume)| csi::transfer_node(volume) == Some(node));
    requested.filter_map(|(_, volume)| csi::source(volume)).any(|source| has_secret(source, namespace, name))
}

fn has_secret(source: &CSIPersistentVolumeSource, namespace: &str, name: &str) -> bool {
    csi::node_secrets(source)
        .any(|secret| secret.namespace.as_deref() == Some(namespace) && secret.name.as_deref() == Some(name))
}

/// The audiences in the `tokenRequests` of the Pod's drivers.
pub(crate) fn driver_audiences(store: &Store, pod: &Pod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let inline = volumes.filter_map(|volume| Some(volume.csi.as_ref()?.driver.clone()));
    let names = inline.chain(persistent_sources(store, pod).map(|source| source.driver));
    let drivers = names.filter_map(|name| stored::<CSIDriver>(store, "", &name).ok().flatten());
    drivers.flat_map(|driver| driver.spec.token_requests.unwrap_or_default()).map(|request| request.audience).collect()
}

fn persistent_sources(store: &Store, pod: &Pod) -> impl Iterator<Item = CSIPersistentVolumeSource> {
    storage::claims_of(pod).filter_map(|(_, name)| {
        let claim = stored::<PersistentVolumeClaim>(store, pod.metadata.namespace.as_deref()?, &name).ok()??;
        let volume = stored::<PersistentVolume>(store, "", storage::volume_name(&claim)?).ok()??;
        // Any user can write a volume's name into a claim.
        let is_bound = storage::claim_uid(&volume) == claim.metadata.uid.as_deref();
        volume.spec?.csi.filter(|_| is_bound)
    })
}
