//! Mistakes in a StatefulSet that leave its Pods Ready: its Service, its volumes and its updates.

use serde_json::Value;

use super::cache::selects;
use super::lookup::{Found, Lookup, containers, items, some_of, text};
use super::pod;
use super::report::{Finding, Reason};
use crate::error::CliError;
use crate::kinds::{self, Kind};
use crate::session::identity;

pub async fn examine(lookup: Lookup<'_>, set: &Value, pods: &[Value]) -> Result<Vec<Finding>, CliError> {
    let mut findings = Vec::new();
    match text(&set["spec"]["serviceName"]) {
        "" => lookup.skipped("the DNS names of a StatefulSet's Pods: it has no serviceName"),
        name => findings.extend(subdomain(lookup, "serviceName", name, &set["spec"]["template"]).await?),
    }
    findings.extend(unmounted_templates(lookup, set));
    findings.extend(shared_claims(lookup, set).await?);
    findings.extend(held_update(lookup, set, pods));
    findings.extend(held_ordinals(set, pods));
    Ok(findings)
}

/// Checks the Service that gives a Pod, or the Pods of a template, their DNS names. `field` names it.
pub async fn subdomain(lookup: Lookup<'_>, field: &str, name: &str, pod: &Value) -> Result<Option<Finding>, CliError> {
    let labels = &pod["metadata"]["labels"];
    let service = match lookup.get(Kind::SERVICE, name).await? {
        Found::Object(service) => service,
        Found::Hidden => return Ok(None),
        Found::Missing => {
            let services = lookup.all(Kind::SERVICE).await?.unwrap_or_default();
            let selecting = services.all.iter().filter(|service| selects(&service["spec"]["selector"], labels));
            let known = format!("Services that select the Pods: {}", some_of(selecting.map(|s| identity(s).1)));
            let cause = format!("Service {name:?} of {field} does not exist, so the Pods have no DNS names");
            let fix = format!("create a Service {name} with clusterIP: None that selects the Pods");
            return Ok(Some(Finding::new(Reason::MissingObject, cause, fix).with([known])));
        }
    };
    let selector = &service["spec"]["selector"];
    if !selects(selector, labels) {
        let cause = format!("Service {name:?} of {field} does not select the Pods, so they have no DNS names");
        let describe = |map: &Value| if map.is_null() { Ok("none".to_owned()) } else { kinds::selector_text(map) };
        let details =
            [format!("its selector: {}", describe(selector)?), format!("their labels: {}", describe(labels)?)];
        return Ok(Some(Finding::new(Reason::NoMatchingPods, cause, "correct the Service's selector").with(details)));
    }
    if service["spec"]["clusterIP"] != "None" {
        let cause = format!("Service {name:?} of {field} is not headless, so its name does not list the Pods");
        let fix = "recreate it with clusterIP: None, and use a second Service for clients that want one address";
        return Ok(Some(Finding::new(Reason::NotHeadless, cause, fix)));
    }
    lookup.checked(format!("Service {name} of {field} exists, is headless and selects the Pods"));
    Ok(None)
}

fn unmounted_templates(lookup: Lookup<'_>, set: &Value) -> Vec<Finding> {
    let spec = &set["spec"]["template"]["spec"];
    let mounts = containers(spec).flat_map(|c| items(&c["volumeMounts"]).chain(items(&c["volumeDevices"])));
    let mounted: Vec<&str> = mounts.map(|mount| text(&mount["name"])).collect();
    let mut findings = Vec::new();
    for name in items(&set["spec"]["volumeClaimTemplates"]).map(|template| identity(template).1) {
        if mounted.contains(&name) {
            lookup.checked(format!("a container mounts the volumeClaimTemplate {name}"));
            continue;
        }
        let cause = format!("no container mounts the volumeClaimTemplate {name:?}, so no data is kept on it");
        let fix = format!("copy the data out, then add a volumeMount named {name}: the update replaces the Pods");
        findings.push(Finding::new(Reason::VolumeNotMounted, cause, fix));
    }
    findings
}

async fn shared_claims(lookup: Lookup<'_>, set: &Value) -> Result<Vec<Finding>, CliError> {
    let mut findings = Vec::new();
    if set["spec"]["replicas"].as_i64().unwrap_or(1) < 2 {
        return Ok(findings);
    }
    let spec = &set["spec"]["template"]["spec"];
    for volume in items(&spec["volumes"]) {
        let source = &volume["persistentVolumeClaim"];
        let Some(name) = source["claimName"].as_str().filter(|_| source["readOnly"] != true) else { continue };
        let is_replaced = items(&set["spec"]["volumeClaimTemplates"]).any(|t| t["metadata"]["name"] == volume["name"]);
        let is_written = containers(spec)
            .flat_map(|container| items(&container["volumeMounts"]))
            .any(|m| m["name"] == volume["name"] && m["readOnly"] != true && m["subPathExpr"].is_null());
        if is_written
            && !is_replaced
            && let Found::Object(claim) = lookup.get(Kind::CLAIM, name).await?
            && !items(&claim["spec"]["accessModes"]).any(|mode| text(mode).ends_with("Many"))
        {
            let cause = format!("all replicas write to the single-node claim {name:?}");
            let fix = "give each its own with volumeClaimTemplates, or use ReadWriteMany if they are meant to share";
            findings.push(Finding::new(Reason::SharedClaim, cause, fix));
        }
    }
    Ok(findings)
}

fn ordinal(pod: &Value) -> i64 {
    identity(pod).1.rsplit('-').next().and_then(|suffix| suffix.parse().ok()).unwrap_or_default()
}

/// Pods that the update strategy leaves on an earlier template.
fn held_update(lookup: Lookup<'_>, set: &Value, pods: &[Value]) -> Option<Finding> {
    let revision = set["status"]["updateRevision"].as_str()?;
    let mut outdated: Vec<&Value> =
        pods.iter().filter(|pod| pod["metadata"]["labels"]["controller-revision-hash"] != revision).collect();
    if outdated.is_empty() {
        lookup.checked("all Pods have the current template");
    }
    let strategy = &set["spec"]["updateStrategy"];
    let (cause, fix) = if strategy["type"] == "OnDelete" {
        ("its updateStrategy is OnDelete".to_owned(), "delete those Pods one at a time, or use RollingUpdate")
    } else {
        let partition = strategy["rollingUpdate"]["partition"].as_i64()?;
        let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
        outdated.retain(|pod| ordinal(pod) < start + partition);
        (format!("its partition is {partition}"), "lower updateStrategy.rollingUpdate.partition to update them")
    };
    let names = some_of(outdated.iter().map(|pod| identity(pod).1));
    let cause = format!("these Pods keep an earlier template, because {cause}: {names}");
    (!outdated.is_empty()).then(|| Finding::new(Reason::UpdateHeld, cause, fix))
}

/// With `OrderedReady`, one Pod that is not Ready holds back all later ones.
fn held_ordinals(set: &Value, pods: &[Value]) -> Option<Finding> {
    let absent = set["spec"]["replicas"].as_u64()?.checked_sub(pods.len() as u64).filter(|absent| *absent > 0)?;
    if set["spec"]["podManagementPolicy"] == "Parallel" {
        return None;
    }
    let blocker = pods.iter().filter(|pod| !pod::is_ready(pod)).min_by_key(|pod| ordinal(pod))?;
    let cause = format!("the other Pods ({absent}) are not created until {} is Ready", identity(blocker).1);
    let fix =
        "fix that Pod. If it needs its peers to start, recreate the StatefulSet with podManagementPolicy: Parallel";
    Some(Finding::new(Reason::Starting, cause, fix).into_symptom())
}
