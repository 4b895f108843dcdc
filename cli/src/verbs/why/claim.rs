//! Why a PersistentVolumeClaim is not bound, or its data is out of reach.

use serde_json::Value;

use super::cache::Key;
use super::lookup::{Found, Lookup, some_of, text};
use super::report::{Finding, Reason, Report};
use super::{csi, pod, volume};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, identity};

/// A claim that is merely waiting for its first Pod leads on to that Pod.
pub async fn examine(lookup: Lookup<'_>, claim: &Value) -> Result<Report, CliError> {
    let mut report = examine_for_pod(lookup, claim).await?;
    if report.findings.is_empty() && claim["status"]["phase"] == "Pending" {
        let Some(pods) = lookup.all(Kind::POD).await? else { return Ok(report) };
        let users: Vec<Value> = pods.find(&Key::Claim(identity(claim).1.to_owned())).into_iter().cloned().collect();
        report.findings = pod::examine_all(lookup, &users).await?;
        if users.is_empty() {
            let cause = "the claim gets its volume when a Pod first uses it, and no Pod does";
            report = Report::new(
                claim,
                "Pending",
                [Finding::new(Reason::UnboundClaim, cause, "create the Pod that mounts it")],
            );
        }
    }
    Ok(report)
}

/// Only what is wrong with the claim itself.
pub async fn examine_for_pod(lookup: Lookup<'_>, claim: &Value) -> Result<Report, CliError> {
    let phase = text(&claim["status"]["phase"]);
    let unbound = |cause: String, fix: &str| Some(Finding::new(Reason::UnboundClaim, cause, fix));
    let (class, volume) = (text(&claim["spec"]["storageClassName"]), text(&claim["spec"]["volumeName"]));
    let finding = if !claim["metadata"]["deletionTimestamp"].is_null() {
        let cause = "the claim was deleted, and remains until no Pod uses it";
        Some(Finding::new(Reason::Terminating, cause, "delete the Pods that mount it"))
    } else if phase == "Bound" {
        lookup.checked(format!("claim {} is bound to the volume {volume}", identity(claim).1));
        volume::examine(lookup, claim).await?
    } else if !volume.is_empty() && matches!(lookup.get(Kind::VOLUME, volume).await?, Found::Missing) {
        unbound(
            format!("PersistentVolume {volume:?} does not exist"),
            "create the volume, or recreate the claim without it",
        )
    } else if !class.is_empty() && matches!(lookup.get(Kind::STORAGE_CLASS, class).await?, Found::Missing) {
        let classes = lookup.list_if_allowed(Kind::STORAGE_CLASS, &Query::default()).await?.unwrap_or_default();
        let known = format!("the cluster has: {}", some_of(classes.iter().map(|class| identity(class).1)));
        let fix = "create the class or a matching PersistentVolume, or recreate the claim without storageClassName";
        unbound(format!("StorageClass {class:?} does not exist"), fix).map(|finding| finding.with([known]))
    } else if let Some(event) = lookup.warnings(claim).await?.first() {
        unbound(text(&event["message"]).to_owned(), "create a matching PersistentVolume, or recreate the claim to fit")
    } else if class.is_empty() {
        let cause = "the claim has no StorageClass, and no PersistentVolume matches it".to_owned();
        unbound(cause, "create a matching PersistentVolume, or recreate the claim with a class")
    } else {
        csi::provisioning(claim)
    };
    Ok(Report::new(claim, phase, finding))
}
