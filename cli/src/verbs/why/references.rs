//! Finds the ConfigMaps, Secrets, keys and claims that a Pod needs and does not have.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::lookup::{Found, Lookup, containers, items, some_of, text};
use super::report::{Finding, Reason};
use super::{claim, volume};
use crate::error::CliError;
use crate::kinds::Kind;

/// The required objects by kind and name, each with its required keys.
#[derive(Debug, Default)]
struct Required<'a>(BTreeMap<(&'static str, &'a str), BTreeSet<&'a str>>);

impl<'a> Required<'a> {
    fn of(spec: &'a Value) -> Self {
        let mut all = Self::default();
        for container in containers(spec) {
            for from in items(&container["env"]).map(|variable| &variable["valueFrom"]) {
                all.add(&from["configMapKeyRef"], &from["secretKeyRef"]);
            }
            items(&container["envFrom"]).for_each(|from| all.add(&from["configMapRef"], &from["secretRef"]));
        }
        for volume in items(&spec["volumes"]) {
            for source in items(&volume["projected"]["sources"]).chain([volume]) {
                all.add(&source["configMap"], &source["secret"]);
            }
        }
        all
    }

    fn add(&mut self, config_map: &'a Value, secret: &'a Value) {
        for (kind, reference) in [("ConfigMap", config_map), ("Secret", secret)] {
            let name = reference["name"].as_str().or(reference["secretName"].as_str());
            if let Some(name) = name.filter(|_| reference["optional"] != true) {
                let keys = items(&reference["items"]).chain([reference]).filter_map(|item| item["key"].as_str());
                self.0.entry((kind, name)).or_default().extend(keys);
            }
        }
    }
}

/// What is wrong with the Pod's claims and their volumes.
pub async fn examine_claims(lookup: Lookup<'_>, spec: &Value, unscheduled: bool) -> Result<Vec<Finding>, CliError> {
    let mut findings = Vec::new();
    for name in items(&spec["volumes"]).filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str()) {
        match lookup.get(Kind::CLAIM, name).await? {
            Found::Object(object) => {
                let mut report = claim::examine_for_pod(lookup, &object).await?;
                if unscheduled && report.findings.is_empty() && object["status"]["phase"] == "Bound" {
                    report.findings.extend(volume::stranded(lookup, &object).await?);
                }
                findings.extend(report.into_causes());
            }
            Found::Missing => {
                let cause = format!("PersistentVolumeClaim {name:?} does not exist");
                findings.push(Finding::new(Reason::MissingObject, cause, "create the claim, or correct claimName"));
            }
            Found::Hidden => {}
        }
    }
    Ok(findings)
}

/// An unscheduled Pod waits only for its claims.
pub async fn examine(lookup: Lookup<'_>, spec: &Value, unscheduled: bool) -> Result<Vec<Finding>, CliError> {
    let mut findings = examine_claims(lookup, spec, unscheduled).await?;
    if unscheduled {
        return Ok(findings);
    }
    for ((kind, name), keys) in Required::of(spec).0 {
        let (resource, create) =
            if kind == "Secret" { (Kind::SECRET, "secret generic") } else { (Kind::CONFIG_MAP, "configmap") };
        match lookup.get(resource, name).await? {
            Found::Missing => {
                let command = lookup.command(&format!("create {create} {name} --from-literal=KEY=VALUE"));
                let fix = format!("create it with {command}, correct the name, or mark the reference optional");
                findings.push(Finding::new(Reason::MissingObject, format!("{kind} {name:?} does not exist"), fix));
            }
            Found::Object(object) => {
                let maps = ["data", "binaryData"].into_iter().filter_map(|field| object[field].as_object());
                let present: BTreeSet<&str> = maps.flat_map(|map| map.keys().map(String::as_str)).collect();
                findings.extend(keys.difference(&present).map(|key| {
                    let cause = format!("{kind} {:?} has no key {key:?}", text(&object["metadata"]["name"]));
                    Finding::new(Reason::MissingKey, cause, "add the key, or correct its name in the Pod")
                        .with([format!("its keys: {}", some_of(present.iter().copied()))])
                }));
            }
            Found::Hidden => {}
        }
    }
    Ok(findings)
}
