//! NetworkPolicy.

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::names;
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::common::within;
use crate::validate::endpoints::network;
use crate::validate::{complain, meta, one_of, port_number};
use crate::warnings::{host_bits, items};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("POD-SELECTOR"), Column::new("AGE")];

impl Strategy for NetworkPolicy {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["netpol"],
        has_generation: true,
        ..ResourceInfo::new(Scope::Namespaced, 1, COLUMNS)
    };

    /// A policy without a spec selects every Pod and denies all ingress.
    fn set_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        if spec.policy_types.as_ref().is_none_or(Vec::is_empty) {
            let mut types = vec!["Ingress".to_owned()];
            if spec.egress.as_ref().is_some_and(|e| !e.is_empty()) {
                types.push("Egress".to_owned());
            }
            spec.policy_types = Some(types);
        }
        spec.pod_selector.get_or_insert_default();
        let ingress = spec.ingress.iter_mut().flatten().map(|rule| &mut rule.ports);
        let egress = spec.egress.iter_mut().flatten().map(|rule| &mut rule.ports);
        for port in ingress.chain(egress).flatten().flatten() {
            port.protocol.get_or_insert_with(|| "TCP".to_owned());
        }
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec");
        let Some(s) = &self.spec else {
            out.push(FieldError::required(&path, ""));
            return;
        };
        meta::optional_selector(&s.pod_selector, &path.child("podSelector"), out);
        for (i, r) in s.ingress.iter().flatten().enumerate() {
            let p = path.child("ingress").index(i);
            ports(r.ports.as_deref(), &p.child("ports"), out);
            peers(r.from.as_deref(), &p.child("from"), out);
        }
        for (i, r) in s.egress.iter().flatten().enumerate() {
            let p = path.child("egress").index(i);
            ports(r.ports.as_deref(), &p.child("ports"), out);
            peers(r.to.as_deref(), &p.child("to"), out);
        }
        let types = s.policy_types.as_deref().unwrap_or_default();
        let p = path.child("policyTypes");
        if types.len() > 2 {
            out.push(FieldError::invalid(&p, types.to_vec(), "may not specify more than two policyTypes"));
            return;
        }
        for (i, t) in types.iter().enumerate() {
            one_of(out, &p.index(i), Some(t), &["Egress", "Ingress"]);
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        for (direction, side) in [("ingress", "from"), ("egress", "to")] {
            for (i, rule) in items(&manifest["spec"][direction]) {
                for (j, peer) in items(&rule[side]) {
                    let (block, path) = (&peer["ipBlock"], format!("spec.{direction}[{i}].{side}[{j}].ipBlock"));
                    out.extend(host_bits(&block["cidr"]).map(|why| format!("{path}.cidr: {why}")));
                    for (k, except) in items(&block["except"]) {
                        out.extend(host_bits(except).map(|why| format!("{path}.except[{k}]: {why}")));
                    }
                }
            }
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let selector = self.spec.as_ref().and_then(|s| s.pod_selector.clone()).unwrap_or_default();
        vec![table::name(&self.metadata), table::selector(&selector), table::age_of(&self.metadata, now)]
    }
}

fn ports(list: Option<&[NetworkPolicyPort]>, path: &Path, out: &mut Vec<FieldError>) {
    for (i, port) in list.into_iter().flatten().enumerate() {
        let p = path.index(i);
        one_of(out, &p.child("protocol"), port.protocol.as_deref(), &["SCTP", "TCP", "UDP"]);
        match &port.port {
            Some(IntOrString::Int(n)) => port_number(out, &p.child("port"), *n),
            Some(IntOrString::String(name)) => complain(out, &p.child("port"), name, names::check_port_name(name)),
            None => {}
        }
        let Some(end) = port.end_port else { continue };
        let at = p.child("endPort");
        match &port.port {
            Some(IntOrString::Int(n)) => {
                port_number(out, &at, end);
                within(out, &at, Some(end), *n.., "must be greater than or equal to `port`");
            }
            Some(IntOrString::String(_)) => {
                out.push(FieldError::invalid(&at, end, "may not be specified when `port` is non-numeric"));
            }
            None => out.push(FieldError::invalid(&at, end, "may not be specified when `port` is not specified")),
        }
    }
}

fn peers(list: Option<&[NetworkPolicyPeer]>, path: &Path, out: &mut Vec<FieldError>) {
    for (i, peer) in list.into_iter().flatten().enumerate() {
        let p = path.index(i);
        meta::optional_selector(&peer.pod_selector, &p.child("podSelector"), out);
        meta::optional_selector(&peer.namespace_selector, &p.child("namespaceSelector"), out);
        let selectors = peer.pod_selector.is_some() || peer.namespace_selector.is_some();
        match &peer.ip_block {
            None if !selectors => out.push(FieldError::required(&p, "must specify a peer")),
            None => {}
            Some(_) if selectors => {
                out.push(FieldError::forbidden(&p, "may not specify both ipBlock and another peer"));
            }
            Some(b) => ip_block(b, &p.child("ipBlock"), out),
        }
    }
}

fn ip_block(b: &IPBlock, path: &Path, out: &mut Vec<FieldError>) {
    if b.cidr.is_empty() {
        out.push(FieldError::required(&path.child("cidr"), ""));
        return;
    }
    let Some(cidr) = network(&b.cidr, &path.child("cidr"), out) else { return };
    for (i, text) in b.except.iter().flatten().enumerate() {
        let p = path.child("except").index(i);
        let Some(hole) = network(text, &p, out) else { continue };
        let inside = cidr.contains(hole.ip()) && hole.prefix() > cidr.prefix();
        if !inside {
            out.push(FieldError::invalid(&p, text.as_str(), "must be a strict subset of `cidr`"));
        }
    }
}
