//! Which PersistentVolumes fit a claim, and how the others differ.

use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use trellis_model::k8s_openapi::api::storage::v1::StorageClass;
use trellis_model::selector::LabelSelector;
use trellis_model::storage;

use crate::context::Context;
use crate::object::{Named, Parts, items, text};
use crate::text::{labels_text, quoted, some_of};

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Whether only an existing volume can satisfy the claim.
pub(super) fn is_static(cx: Context<'_>, claim: &PersistentVolumeClaim) -> bool {
    let name = storage::claim_class(claim).unwrap_or_default();
    let class = cx.get::<StorageClass>(name);
    name.is_empty()
        || storage::volume_name(claim).is_some()
        || claim.spec().selector.is_some()
        || class.is_missing()
        || class.object().is_some_and(|class| class.provisioner == NO_PROVISIONER)
}

/// The one volume that an unbound claim can get.
pub(super) fn only_candidate<'a>(cx: Context<'a>, claim: &PersistentVolumeClaim) -> Option<&'a PersistentVolume> {
    let mut fitting = cx.all::<PersistentVolume>();
    fitting.retain(|volume| mismatches(claim, volume).is_empty());
    fitting.pop().filter(|_| fitting.is_empty() && is_static(cx, claim))
}

/// Among the volumes that the claim may have been written for.
pub(super) fn closest_volume<'a>(
    cx: Context<'a>,
    claim: &PersistentVolumeClaim,
) -> Option<(&'a PersistentVolume, Vec<(String, String)>)> {
    let is_of_class =
        |volume: &PersistentVolume| storage::volume_class(volume) == storage::claim_class(claim).unwrap_or_default();
    let volumes = cx.all::<PersistentVolume>().into_iter().filter(|volume| match storage::volume_name(claim) {
        Some(name) => volume.name() == name,
        None => {
            volume.annotation(storage::PROVISIONED_BY).is_none()
                && (is_of_class(volume) || volume.spec().claim_ref.is_none())
        }
    });
    let compared = volumes.map(|volume| (volume, mismatches(claim, volume)));
    let plausible = compared.filter(|(volume, mismatches)| {
        is_of_class(volume) || mismatches.len() == 1 || claim.spec().volume_name.is_some()
    });
    plausible.min_by_key(|(volume, mismatches)| {
        (!is_of_class(volume), storage::volume_phase(volume) == "Bound", mismatches.len())
    })
}

/// Each difference, with its fix.
fn mismatches(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Vec<(String, String)> {
    let (wanted, offered) = (claim.spec(), volume.spec());
    let mut found = Vec::new();
    let mut differs = |fact: String, change: String| {
        found.push((fact, format!("recreate the claim with {change}, or change the volume")))
    };
    let (ours, theirs) = (storage::claim_class(claim).unwrap_or_default(), storage::volume_class(volume));
    if ours != theirs {
        differs(
            format!("its storageClassName is {theirs:?}, and the claim's is {ours:?}"),
            format!("storageClassName: {theirs:?}"),
        );
    }
    let (request, capacity) = (storage::requested(claim), storage::capacity(volume));
    if request > capacity {
        differs(
            format!("its capacity is {capacity}, and the claim requests {request}"),
            format!("a request of at most {capacity}"),
        );
    }
    if let Some(mode) = items(&wanted.access_modes).find(|mode| items(&offered.access_modes).all(|has| has != *mode)) {
        differs(
            format!("it lacks the access mode {mode}"),
            format!("accessModes: [{}]", some_of(items(&offered.access_modes))),
        );
    }
    if wanted.volume_mode != offered.volume_mode {
        differs(format!("its volumeMode is {}", text(&offered.volume_mode)), "that volumeMode".to_owned());
    }
    let selector = wanted.selector.as_ref().and_then(|selector| LabelSelector::from_k8s(selector).ok());
    if let Some(selector) = selector.filter(|selector| !selector.matches(volume.labels())) {
        differs(
            format!("its labels ({}) do not match the selector {selector}", labels_text(volume.labels())),
            "a selector for them".to_owned(),
        );
    }
    let holder = offered.claim_ref.as_ref().map(|to| (text(&to.namespace), text(&to.name)));
    if storage::volume_phase(volume) == "Released" {
        found.push((
            "it is Released, and its claimRef still names a deleted claim".to_owned(),
            reuse(volume, claim.namespace(), claim.name()),
        ));
    } else if let Some((namespace, name)) = holder.filter(|holder| *holder != (claim.namespace(), claim.name())) {
        let fix = "a volume binds one claim: use that claim, or create another volume";
        found.push((format!("its claimRef names the claim {namespace}/{name}"), fix.to_owned()));
    }
    found
}

/// Without a `claimRef`, any claim could take the volume and overwrite or delete its data.
pub(super) fn reuse(volume: &PersistentVolume, namespace: &str, claim: &str) -> String {
    let holder = serde_json::json!({"namespace": namespace, "name": claim, "uid": null});
    let patch = serde_json::json!({"spec": {"persistentVolumeReclaimPolicy": "Retain", "claimRef": holder}});
    format!(
        "to reuse it with its data for the claim {}, run `trellis patch pv/{} --type=merge -p {}`",
        quoted(&format!("{namespace}/{claim}")),
        quoted(volume.name()),
        quoted(&patch.to_string())
    )
}
