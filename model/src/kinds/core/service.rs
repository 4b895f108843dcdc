//! Service. Admission allocates its cluster IP and node ports.

mod defaults;
mod families;
#[cfg(test)]
mod tests;
mod validation;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec, ServiceStatus};
use serde_json::Value;

use crate::field::FieldError;
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy, Subresource};
use crate::service::ServiceType;
use crate::table;
use crate::warnings::{host_bits, items, unsupported};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("TYPE"),
    Column::new("CLUSTER-IP"),
    Column::new("EXTERNAL-IP"),
    Column::new("PORT(S)"),
    Column::new("AGE"),
    Column::wide("SELECTOR"),
];

impl Strategy for Service {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["svc"],
        categories: &["all"],
        name_rule: NameRule::Label,
        subresources: &[Subresource::Status],
        selector_path: &["spec", "selector"],
        selectable_fields: &["spec.clusterIP", "spec.type"],
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        defaults::set(self.spec.get_or_insert_default());
    }

    fn prepare_create(&mut self) {
        self.status = Some(ServiceStatus { load_balancer: Some(Default::default()), conditions: None });
    }

    fn prepare_update(&mut self, old: &Self) {
        let spec = self.spec.get_or_insert_default();
        if let Some(old) = &old.spec {
            defaults::carry_over(spec, old);
        }
        if let Some(status) = self.status.as_mut().filter(|_| ServiceType::of(spec) != ServiceType::LoadBalancer) {
            status.load_balancer = Some(Default::default());
        }
    }

    standard_methods!(copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        validation::service(self, out);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if let (Some(old), Some(new)) = (&old.spec, &self.spec) {
            validation::update(old, new, out);
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let spec = &manifest["spec"];
        let is_set = |field: &str| spec[field].as_str().is_some_and(|text| !text.is_empty());
        if is_set("trafficDistribution") {
            out.push(unsupported("spec.trafficDistribution"));
        }
        for (i, _) in items(&spec["ports"]).filter(|(_, port)| port["protocol"] == "SCTP") {
            out.push(format!("spec.ports[{i}].protocol: SCTP is not forwarded; Trellis supports TCP and UDP"));
        }
        for (i, range) in items(&spec["loadBalancerSourceRanges"]) {
            out.extend(host_bits(range).map(|why| format!("spec.loadBalancerSourceRanges[{i}]: {why}")));
        }
        if is_set("externalName") && spec["type"].as_str().is_some_and(|type_| type_ != "ExternalName") {
            out.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_owned());
        }
        if items(&spec["externalIPs"]).next().is_some() {
            let state = if spec["clusterIP"] == "None" {
                "ignored for headless services"
            } else if spec["type"] == "ExternalName" {
                "ignored when spec.type is \"ExternalName\""
            } else {
                "deprecated in Kubernetes, although Trellis implements it; prefer the type LoadBalancer"
            };
            out.push(format!("spec.externalIPs is {state}"));
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        let Some(spec) = &self.spec else { return Vec::new() };
        vec![("spec.clusterIP", table::text(&spec.cluster_ip)), ("spec.type", table::text(&spec.type_))]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let empty = ServiceSpec::default();
        let spec = self.spec.as_ref().unwrap_or(&empty);
        vec![
            table::name(&self.metadata),
            table::text(&spec.type_),
            table::or_none(table::text(&spec.cluster_ip)),
            external_addresses(spec, self.status.as_ref()),
            table::or_none(spec.ports.iter().flatten().map(port_cell).collect::<Vec<_>>().join(",")),
            table::age_of(&self.metadata, now),
            table::labels(spec.selector.as_ref()),
        ]
    }
}

/// `80:31234/TCP`
fn port_cell(port: &ServicePort) -> String {
    let node_port = port.node_port.map(|n| format!(":{n}")).unwrap_or_default();
    format!("{}{node_port}/{}", port.port, table::text(&port.protocol))
}

fn external_addresses(spec: &ServiceSpec, status: Option<&ServiceStatus>) -> String {
    let ingress = status.and_then(|s| s.load_balancer.as_ref()?.ingress.as_ref()).into_iter().flatten();
    let ingress = ingress.filter_map(|i| i.ip.as_deref().or(i.hostname.as_deref()));
    let all = ingress.chain(spec.external_ips.iter().flatten().map(String::as_str)).collect::<Vec<_>>().join(",");
    match ServiceType::of(spec) {
        ServiceType::ExternalName => table::text(&spec.external_name),
        ServiceType::LoadBalancer if all.is_empty() => "<pending>".to_owned(),
        _ => table::or_none(all),
    }
}
