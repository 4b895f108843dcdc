//! Finds needs in documents whose schema is unknown, a chart's values or a custom resource, by the key names that they
//! take over from Kubernetes.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trellis_model::Resource;
use trellis_model::k8s_openapi::api::core::v1::PodSpec;
use trellis_model::warnings::rules::{self as shared, Finding};
use trellis_model::warnings::{self, host_path};

use crate::charts::elements;
use crate::inventory::Inventory;
use crate::{addresses, needs, placeholders, volumes};

const ADDRESS_KEYS: [&str; 6] = [
    "loadBalancerIP",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "kube-vip.io/loadbalancerIPs",
];

pub(crate) struct Scan<'a> {
    inventory: &'a Inventory<'a>,
    pub findings: Vec<Finding>,
    pub sets_kubelet_directory: bool,
}

impl<'a> Scan<'a> {
    pub fn new(inventory: &'a Inventory<'a>) -> Self {
        Self { inventory, findings: Vec::new(), sets_kubelet_directory: false }
    }

    pub(crate) fn walk(&mut self, value: &Value, path: &str) {
        for (i, item) in elements(value).enumerate() {
            self.walk(item, &format!("{path}[{i}]"));
        }
        let Some(fields) = value.as_object().filter(|_| value["enabled"] != false) else { return };
        for (key, item) in fields {
            let field = format!("{path}.{key}");
            // `--set` writes a whole path as one key.
            let name = if key.contains('/') { key.as_str() } else { key.rsplit('.').next().unwrap_or(key) };
            match item.as_str() {
                Some(text) if text.is_empty() || placeholders::in_string(text) => {}
                Some(text) => self.text(name, text, &field),
                None => self.structure(name, item, &field),
            }
            self.walk(item, &field);
        }
    }

    fn text(&mut self, key: &str, text: &str, field: &str) {
        let (inventory, out) = (self.inventory, &mut self.findings);
        match key {
            "kubeletRootDir" => self.sets_kubelet_directory = true,
            "type" if text == "nfs" => out.push(volumes::nfs(field)),
            "storageClass" | "storageClassName" if text != "-" => {
                out.extend(volumes::storage_class(field, text, inventory));
            }
            "runtimeClassName" => needs::runtime_class(field, text, inventory, out),
            "clusterIP" => out.extend(text.parse().ok().and_then(|ip| addresses::cluster_ip(field, ip, inventory))),
            "hostPath" => out.extend(host_path(field, text)),
            "path" if field.ends_with(".hostPath.path") => out.extend(host_path(field, text)),
            _ if ADDRESS_KEYS.contains(&key) => out.extend(addresses::balancer_address(field, text, inventory)),
            _ => {
                let annotation = needs::CNI_ANNOTATIONS.into_iter().find(|(name, _)| *name == key);
                out.extend(annotation.map(|(_, plugin)| needs::cni_plugin(field, plugin)));
            }
        }
    }

    fn structure(&mut self, key: &str, value: &Value, field: &str) {
        let (inventory, out) = (self.inventory, &mut self.findings);
        match key {
            "resourceClaims" if elements(value).next().is_some() => {
                out.push(shared::DEVICE_CLAIM.at(field, "Trellis does not allocate devices to resource claims"));
            }
            "hostUsers" if *value == false => {
                out.push(shared::USER_NAMESPACE.at(field, "a user namespace needs idmapped mounts"));
            }
            "nfs" if value["server"].is_string() => out.push(volumes::nfs(field)),
            "nodeSelector" => out.extend(node_selector(value, field, inventory)),
            "sysctls" => {
                let names = elements(value).filter_map(|sysctl| sysctl["name"].as_str());
                out.extend(names.filter_map(|name| needs::sysctl(field, name, inventory)));
            }
            "limits" => {
                let mut nodes = inventory.nodes.iter().flatten().collect();
                for (name, amount) in value.as_object().into_iter().flatten().filter(|(name, _)| name.contains('/')) {
                    let amount = amount.as_i64().or_else(|| amount.as_str()?.parse().ok()).filter(|amount| *amount > 0);
                    out.extend(amount.and_then(|amount| needs::device(field, name, amount, &mut nodes, inventory)));
                }
            }
            _ => {}
        }
    }
}

/// Judges a map of labels like a Pod's `nodeSelector`. Any other form, such as a label selector, is left alone.
fn node_selector(value: &Value, field: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let label = |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
    let labels: BTreeMap<String, String> = value.as_object()?.iter().map(label).collect::<Option<_>>()?;
    let about_role = warnings::findings(Resource::Pod, &json!({"spec": {"nodeSelector": value}})).pop();
    let spec = PodSpec { node_selector: Some(labels), ..PodSpec::default() };
    let finding = about_role.or_else(|| needs::eligible_nodes(&spec, "", inventory).1)?;
    Some(finding.rule.at(field, finding.message))
}
