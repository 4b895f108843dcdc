//! Protects volumes when controllers run on a half-restored Namespace, after a restore has ended early.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use trellis_apiserver::ops::{ApiError, Ops};

use super::ATTEMPTS;
use super::claims::{DELETE, RETAIN, bound_volume, has_delete_policy, set_policy};
use super::contents::{Contents, name_of};
use super::selection::{is_pod, owners};
use super::writes::{self, Write};

/// The annotation of a PersistentVolume whose policy was `Delete`, until a later restore sets that again.
const RETAINED: &str = "trellis.dev/retained-by-restore";

/// Whether a StatefulSet deletes claims, when it is deleted or scaled down.
fn has_deleting_set(contents: &Contents) -> bool {
    let sets = contents.all::<StatefulSet>();
    let mut policies = sets.filter_map(|set| set.spec.persistent_volume_claim_retention_policy.as_ref());
    policies
        .any(|policy| policy.when_deleted.as_deref() == Some(DELETE) || policy.when_scaled.as_deref() == Some(DELETE))
}

/// The volumes that a controller could delete with their claims.
fn endangered(current: &Contents) -> Vec<&PersistentVolume> {
    let has_deleting_set = has_deleting_set(current);
    let claims = current.all::<PersistentVolumeClaim>().filter(|claim| {
        let owners = owners(&claim.metadata);
        !owners.iter().any(is_pod) && (has_deleting_set || !owners.is_empty())
    });
    claims.filter_map(|claim| bound_volume(claim, current)).filter(|volume| has_delete_policy(volume)).collect()
}

/// Gives the endangered volumes the policy `Retain` if the Namespace `is_half_restored`.
pub(super) async fn retain_endangered(
    ops: &Ops,
    namespace: &str,
    is_half_restored: impl Fn(&Contents) -> bool,
) -> Result<(), ApiError> {
    'attempts: for _ in 0..ATTEMPTS {
        ops.backend().read_barrier().await?;
        let current = Contents::load(ops, namespace).await?;
        if !is_half_restored(&current) {
            return Ok(());
        }
        for volume in endangered(&current) {
            let mut retained = volume.clone();
            set_policy(&mut retained, RETAIN);
            retained.metadata.annotations.get_or_insert_default().insert(RETAINED.to_owned(), "true".to_owned());
            let write = Write::Update(retained.into()).into_op(ops.admission(), writes::now())?;
            if !writes::commit(ops, vec![write]).await? {
                continue 'attempts;
            }
            tracing::warn!(namespace, volume = name_of(volume), "retaining a volume of a half-restored Namespace");
        }
        return Ok(());
    }
    Err(ApiError::Precondition(format!("the volumes of Namespace {namespace} keep changing")))
}

/// Reverts [`retain_endangered`].
pub(super) fn restore_policy(volume: &mut PersistentVolume) {
    if volume.metadata.annotations.as_mut().is_some_and(|all| all.remove(RETAINED).is_some()) {
        set_policy(volume, DELETE);
    }
}
