//! Warns about the CSI drivers whose volumes `fence-after` moves in release 0.8.0, and no longer from 0.9.0 on.

use std::collections::{BTreeSet, HashSet};

use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use trellis_model::k8s_openapi::api::storage::v1::CSIDriver;
use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_model::storage::detach::{self, Fencing};
use trellis_model::storage::{self, csi};

use crate::error::CliError;
use crate::output;
use crate::session::{Query, Session};

/// Does nothing unless the upgrade takes a cluster from below that feature level to it, or beyond.
pub(super) async fn warn(session: &Session, level: u32, target_level: Option<u32>) -> Result<(), CliError> {
    if level >= detach::FEATURE_LEVEL || target_level.is_some_and(|target| target < detach::FEATURE_LEVEL) {
        return Ok(());
    }
    let volumes: Vec<PersistentVolume> = session.list_typed(&Query::default()).await?;
    if volumes.iter().all(|volume| csi::source(volume).is_none()) {
        return Ok(());
    }
    let drivers: Vec<CSIDriver> = session.list_typed(&Query::default()).await?;
    let pods: Vec<Pod> = session.list_typed(&Query::default()).await?;
    for driver in affected(&volumes, &drivers, &pods) {
        let advice = detach::advice(driver);
        let warning =
            format!("Warning: {FENCE_AFTER} will no longer move the volumes of CSI driver {driver}. {advice}");
        eprintln!("{}", output::escaped(&warning));
    }
    Ok(())
}

/// The undeclared drivers that have a single-node volume of a Pod with `fence-after`.
fn affected<'a>(volumes: &'a [PersistentVolume], drivers: &[CSIDriver], pods: &[Pod]) -> BTreeSet<&'a str> {
    let mut fenced_claims = HashSet::new();
    for pod in pods.iter().filter(|pod| node_loss::fence_after(&pod.metadata).is_some()) {
        fenced_claims.extend(storage::claims_of(pod).map(|(_, claim)| (pod.metadata.namespace.clone(), Some(claim))));
    }
    let is_fenced = |volume: &&PersistentVolume| {
        let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        claim.is_some_and(|claim| fenced_claims.contains(&(claim.namespace.clone(), claim.name.clone())))
    };
    let is_undeclared = |name: &&str| {
        let object = drivers.iter().find(|driver| driver.metadata.name.as_deref() == Some(name));
        Fencing::of(name, object) == Fencing::None
    };
    let moved = volumes.iter().filter(|volume| csi::is_single_node(volume)).filter(is_fenced);
    moved.filter_map(|volume| Some(csi::source(volume)?.driver.as_str())).filter(is_undeclared).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn only_an_undeclared_driver_with_a_fenced_pod_is_affected() -> serde_json::Result<()> {
        let cases = [
            ("plain.test", "ReadWriteOnce", true),
            ("declared.test", "ReadWriteOnce", true),
            ("driver.longhorn.io", "ReadWriteOnce", true),
            ("shared.test", "ReadWriteMany", true),
            ("unfenced.test", "ReadWriteOnce", false),
        ];
        let volumes = cases.map(|(driver, mode, _)| {
            json!({"spec": {"accessModes": [mode], "csi": {"driver": driver, "volumeHandle": "h"},
                "claimRef": {"namespace": "shop", "name": driver}}})
        });
        let pods = cases.map(|(driver, _, is_fenced)| {
            json!({"metadata": {"namespace": "shop", "annotations": is_fenced.then(|| json!({FENCE_AFTER: "10s"}))},
                "spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": driver}}]}})
        });
        let declared = json!({"name": "declared.test", "annotations": {detach::DETACH_FENCES: "true"}});
        let drivers: [CSIDriver; 1] = [from_value(json!({"metadata": declared, "spec": {}}))?];
        let volumes: Vec<PersistentVolume> = from_value(Value::from(volumes))?;
        let pods: Vec<Pod> = from_value(Value::from(pods))?;
        assert_eq!(affected(&volumes, &drivers, &pods), BTreeSet::from(["plain.test"]));
        Ok(())
    }
}
