//! Why a Pod waits for a CSI driver, or for the attachment of a volume.

use serde_json::Value;
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use trellis_model::storage::{self, csi};
use trellis_model::taints::OUT_OF_SERVICE;
use trellis_proto::csi::attachment_name;

use super::lookup::{Found, Lookup, items, text};
use super::node;
use super::report::{Finding, Reason};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::verbs::net::policies::typed;

/// For a Pod on a Ready node that has not started, or is terminating.
pub async fn examine(lookup: Lookup<'_>, pod: &Value) -> Result<Option<Finding>, CliError> {
    let node = text(&pod["spec"]["nodeName"]);
    let inline = items(&pod["spec"]["volumes"]).filter_map(|volume| volume["csi"]["driver"].as_str());
    let volumes = persistent_volumes(lookup, &typed(pod)?).await?;
    let persistent = volumes.iter().filter_map(|volume| Some(csi::source(volume)?.driver.as_str()));
    let drivers: Vec<&str> = inline.chain(persistent).collect();
    if let Some(driver) = missing_driver(lookup, node, &drivers).await? {
        let cause = format!("CSI driver {driver} is not registered on node {node}");
        let fix = format!("check the driver's Pod on {node}, and the log of its node-driver-registrar container");
        return Ok(Some(Finding::new(Reason::WaitingForDriver, cause, fix)));
    }
    for volume in volumes.iter().filter(|_| pod["metadata"]["deletionTimestamp"].is_null()) {
        let finding = match csi::Assignment::of(volume).filter(|assignment| assignment.node != node) {
            Some(assignment) => Some(held_elsewhere(lookup, volume, &assignment.node).await?),
            None => not_attached(lookup, volume, node).await?,
        };
        if finding.is_some() {
            return Ok(finding);
        }
    }
    Ok(None)
}

/// For a claim that is not bound and has no warning.
pub fn provisioning(claim: &Value) -> Option<Finding> {
    let provisioner = claim["metadata"]["annotations"][csi::STORAGE_PROVISIONER[0]].as_str()?;
    let cause = format!("the provisioner {provisioner} has not created a volume for the claim");
    Some(Finding::new(Reason::WaitingForDriver, cause, "check that the provisioner is running, and read its log"))
}

async fn persistent_volumes(lookup: Lookup<'_>, pod: &Pod) -> Result<Vec<PersistentVolume>, CliError> {
    let mut volumes = Vec::new();
    for (_, name) in storage::claims_of(pod) {
        if let Found::Object(claim) = lookup.get(Kind::CLAIM, &name).await?
            && let Some(name) = claim["spec"]["volumeName"].as_str()
            && let Found::Object(volume) = lookup.get(Kind::VOLUME, name).await?
        {
            volumes.push(typed(&volume)?);
        }
    }
    Ok(volumes)
}

async fn missing_driver<'a>(lookup: Lookup<'_>, node: &str, drivers: &[&'a str]) -> Result<Option<&'a str>, CliError> {
    if drivers.is_empty() {
        return Ok(None);
    }
    let registered = match lookup.get(Kind::CSI_NODE, node).await? {
        Found::Object(object) => object,
        Found::Missing => Value::Null,
        Found::Hidden => return Ok(None),
    };
    let is_registered = |driver: &str| items(&registered["spec"]["drivers"]).any(|entry| entry["name"] == driver);
    Ok(drivers.iter().copied().find(|driver| !is_registered(driver)))
}

async fn held_elsewhere(lookup: Lookup<'_>, volume: &PersistentVolume, holder: &str) -> Result<Finding, CliError> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let prefix = format!("volume {name} can be used by one node only, and node {holder}");
    if let Some(attachment) = attachment(lookup, volume, holder).await?
        && !attachment["metadata"]["deletionTimestamp"].is_null()
    {
        let error = attachment["status"]["detachError"]["message"].as_str().map(str::to_owned);
        let cause = format!("{prefix} is still being detached");
        return Ok(Finding::new(Reason::WaitingForAttachment, cause, "check the driver's attacher").with(error));
    }
    let (cause, fix) = match lookup.get(Kind::NODE, holder).await? {
        Found::Object(object) if !node::is_ready(&object) => (
            format!("{prefix} is down and may still be writing to it"),
            format!(
                "start the node, or make sure that it is off and run \
                 `trellis taint node {holder} {OUT_OF_SERVICE}=nodeshutdown:NoExecute`. With trellis.dev/fence-after, \
                 a volume follows its Pod automatically"
            ),
        ),
        _ => (
            format!("{prefix} is using it"),
            format!("delete the claim's Pods on {holder}, or run this Pod there. A Deployment needs strategy Recreate"),
        ),
    };
    Ok(Finding::new(Reason::WaitingForAttachment, cause, fix))
}

async fn not_attached(lookup: Lookup<'_>, volume: &PersistentVolume, node: &str) -> Result<Option<Finding>, CliError> {
    let Some(attachment) = attachment(lookup, volume, node).await? else { return Ok(None) };
    if attachment["status"]["attached"] == true {
        return Ok(None);
    }
    let (driver, name) = (text(&attachment["spec"]["attacher"]), volume.metadata.name.as_deref().unwrap_or_default());
    let cause = format!("CSI driver {driver} has not attached volume {name} to node {node}");
    let fix = "check the driver's attacher. A driver without one needs a CSIDriver object with attachRequired: false";
    let error = attachment["status"]["attachError"]["message"].as_str().map(str::to_owned);
    Ok(Some(Finding::new(Reason::WaitingForAttachment, cause, fix).with(error)))
}

async fn attachment(lookup: Lookup<'_>, volume: &PersistentVolume, node: &str) -> Result<Option<Value>, CliError> {
    let Some(source) = csi::source(volume) else { return Ok(None) };
    match lookup.get(Kind::VOLUME_ATTACHMENT, &attachment_name(&source.driver, &source.volume_handle, node)).await? {
        Found::Object(attachment) => Ok(Some(attachment)),
        Found::Missing | Found::Hidden => Ok(None),
    }
}
