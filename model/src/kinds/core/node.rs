//! Node.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use crate::field::{FieldError, Path};
use crate::names;
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::table;
use crate::validate::common::{required_name, required_one_of, valid_name};
use crate::validate::{TAINT_EFFECTS, endpoints, shown};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("STATUS"),
    Column::new("ROLES"),
    Column::new("AGE"),
    Column::new("VERSION"),
    Column::wide("INTERNAL-IP"),
    Column::wide("EXTERNAL-IP"),
    Column::wide("OS-IMAGE"),
    Column::wide("KERNEL-VERSION"),
    Column::wide("CONTAINER-RUNTIME"),
];

impl Strategy for Node {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["no"],
        subresources: &[Subresource::Status],
        selectable_fields: &["spec.unschedulable"],
        indexed_fields: &["spec.unschedulable"],
        ..ResourceInfo::new(Scope::Cluster, 1, COLUMNS)
    };

    /// `podCIDR` and `podCIDRs` default to each other, and extended resources are allocatable in full, except
    /// those of device plugins, whose devices may be unhealthy.
    fn set_defaults(&mut self) {
        if let Some(status) = &mut self.status
            && let Some(allocatable) = &mut status.allocatable
        {
            let plugins = crate::devices::plugins(&self.metadata);
            let is_manual = |name: &String| name.contains('/') && !plugins.contains_key(name);
            let extended = status.capacity.iter().flatten().filter(|(name, _)| is_manual(name));
            allocatable.extend(extended.map(|(name, amount)| (name.clone(), amount.clone())));
        }
        let Some(spec) = self.spec.as_mut() else { return };
        let first = spec.pod_cidrs.as_ref().and_then(|c| c.first()).cloned();
        match (spec.pod_cidr.clone().filter(|c| !c.is_empty()), first) {
            (Some(cidr), None) => spec.pod_cidrs = Some(vec![cidr]),
            (None, Some(first)) => spec.pod_cidr = Some(first),
            _ => {}
        }
    }

    /// Agents register with their status, so it is kept.
    fn prepare_create(&mut self) {}

    standard_methods!(copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        crate::node_loss::validate_node(&self.metadata, out);
        let Some(s) = &self.spec else { return };
        let path = Path::new("spec");
        let mut seen = BTreeSet::new();
        for (i, t) in s.taints.iter().flatten().enumerate() {
            let p = path.child("taints").index(i);
            required_name(out, &p.child("key"), &t.key, names::check_qualified_name);
            valid_name(out, &p.child("value"), t.value.as_deref(), names::check_label_value);
            required_one_of(out, &p.child("effect"), &t.effect, TAINT_EFFECTS);
            if !seen.insert((&t.key, &t.effect)) {
                out.push(FieldError::duplicate(&p, format!("{}:{}", t.key, t.effect)));
            }
        }
        let cidrs = s.pod_cidrs.as_deref().unwrap_or_default();
        for (i, c) in cidrs.iter().enumerate() {
            endpoints::network(c, &path.child("podCIDRs").index(i), out);
        }
        let of_family =
            |v4: bool| cidrs.iter().filter(|c| c.parse::<IpNetwork>().is_ok_and(|c| c.is_ipv4() == v4)).count();
        if of_family(true) > 1 || of_family(false) > 1 {
            let m = "may specify no more than one CIDR for each IP family";
            out.push(FieldError::invalid(&path.child("podCIDRs"), shown(&cidrs), m));
        }
        // They default to each other, so they differ only if the client set both.
        let first = s.pod_cidr.as_deref().unwrap_or_default();
        if first != cidrs.first().map_or("", String::as_str) {
            out.push(FieldError::invalid(&path.child("podCIDR"), first, "must be the first of `podCIDRs`"));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let addresses = |node: &Node| node.status.as_ref().and_then(|status| status.addresses.clone());
        if let Some(new) = addresses(self).filter(|new| Some(new) != addresses(old).as_ref()) {
            let mut seen = BTreeSet::new();
            for (i, address) in new.iter().enumerate() {
                if !seen.insert((&address.type_, &address.address)) {
                    out.push(FieldError::duplicate(&Path::new("status.addresses").index(i), shown(address)));
                }
            }
        }
        let cidrs = |n: &Node| n.spec.as_ref().and_then(|s| s.pod_cidrs.clone()).unwrap_or_default();
        let (old, new) = (cidrs(old), cidrs(self));
        if !old.is_empty() && old != new {
            out.push(FieldError::forbidden(
                &Path::new("spec").child("podCIDRs"),
                "node updates may not change podCIDR except from \"\" to valid",
            ));
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("spec.unschedulable", unschedulable(self).to_string())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let status = self.status.as_ref();
        let info = status.and_then(|s| s.node_info.clone()).unwrap_or_default();
        let address = |type_: &str| {
            let found = status.and_then(|s| s.addresses.as_ref()).into_iter().flatten().find(|a| a.type_ == type_);
            table::or_none(found.map(|a| a.address.clone()).unwrap_or_default())
        };
        let or_unknown = |text: String| if text.is_empty() { "<unknown>".to_owned() } else { text };
        vec![
            table::name(&self.metadata),
            readiness(self),
            roles(self),
            table::age_of(&self.metadata, now),
            info.kubelet_version,
            address("InternalIP"),
            address("ExternalIP"),
            or_unknown(info.os_image),
            or_unknown(info.kernel_version),
            or_unknown(info.container_runtime_version),
        ]
    }
}

fn unschedulable(node: &Node) -> bool {
    node.spec.as_ref().and_then(|s| s.unschedulable).unwrap_or(false)
}

/// `Ready,SchedulingDisabled`
fn readiness(node: &Node) -> String {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_ref());
    let ready = match conditions.into_iter().flatten().find(|c| c.type_ == "Ready") {
        None => "Unknown",
        Some(c) if c.status == "True" => "Ready",
        Some(_) => "NotReady",
    };
    if unschedulable(node) { format!("{ready},SchedulingDisabled") } else { ready.to_owned() }
}

/// `control-plane,worker`
fn roles(node: &Node) -> String {
    let labels = node.metadata.labels.iter().flatten();
    let roles: BTreeSet<&str> = labels
        .filter_map(|(key, value)| match key.strip_prefix("node-role.kubernetes.io/") {
            Some(role) if !role.is_empty() => Some(role),
            _ => (key == "kubernetes.io/role").then_some(value.as_str()),
        })
        .collect();
    table::or_none(Vec::from_iter(roles).join(","))
}
