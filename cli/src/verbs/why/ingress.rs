//! Why an Ingress leads nowhere: its backends.

use std::collections::BTreeSet;

use serde_json::Value;

use super::lookup::{Found, Lookup, items, some_of, text};
use super::report::{Finding, Reason, Report};
use super::service;
use crate::error::CliError;
use crate::kinds::Kind;

/// The most Services that are followed from one Ingress.
const MAX_SERVICES: usize = 16;

pub async fn examine(lookup: Lookup<'_>, ingress: &Value) -> Result<Report, CliError> {
    let spec = &ingress["spec"];
    let paths = items(&spec["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
    let backends = paths.map(|path| &path["backend"]).chain([&spec["defaultBackend"]]);
    let backends: Vec<&Value> = backends.map(|backend| &backend["service"]).filter(|s| s.is_object()).collect();
    let names: BTreeSet<&str> = backends.iter().map(|backend| text(&backend["name"])).collect();
    if names.len() > MAX_SERVICES {
        lookup.skipped(format!("the Services of an Ingress after its first {MAX_SERVICES}"));
    }
    let mut findings = Vec::new();
    for name in names.iter().copied().take(MAX_SERVICES) {
        match lookup.get(Kind::SERVICE, name).await? {
            Found::Missing => {
                let cause = format!("Service {name:?} does not exist in namespace {}", lookup.0.namespace);
                findings.push(Finding::new(Reason::MissingObject, cause, "create it, or correct the backend's name"));
            }
            Found::Object(object) => {
                let own = backends.iter().filter(|backend| backend["name"] == name);
                findings.extend(own.filter_map(|backend| wrong_port(&object, &backend["port"])).take(1));
                findings.extend(service::examine(lookup, &object).await?.into_causes());
                lookup.checked(format!("Service {name} exists and has the backend's port"));
            }
            Found::Hidden => {}
        }
    }
    lookup.skipped("whether an ingress controller serves it");
    Ok(Report::new(ingress, format!("routes to {}", some_of(names)), findings))
}

fn wrong_port(service: &Value, port: &Value) -> Option<Finding> {
    let (field, wanted) = if port["name"].is_string() { ("name", &port["name"]) } else { ("port", &port["number"]) };
    let ports = items(&service["spec"]["ports"]);
    if service["spec"]["externalName"].is_string() || ports.clone().any(|port| port[field] == *wanted) {
        return None;
    }
    let cause = format!("Service {} has no port {wanted}", text(&service["metadata"]["name"]));
    let known = format!("its ports: {}", some_of(ports.map(|port| port["port"].to_string())));
    Some(Finding::new(Reason::WrongPort, cause, "name the Service's port, not its targetPort").with([known]))
}
