//! The files and fields that a bundle may contain. Whatever is not listed here is left out.

use std::net::SocketAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;
use trellis_proto::api::ClusterSetting;

use super::logs;
use super::phrases::{OMITTED, is_known, keep_known};
use crate::output;
use crate::verbs::cluster::settings;

/// Paths, separated by spaces. A path applies to each item of an array.
pub(super) struct Fields {
    copied: &'static str,
    /// Copied if Trellis itself uses that value.
    keywords: &'static str,
    /// Reduced to Trellis's own phrases.
    messages: &'static str,
}

pub(super) const NODE: Fields = Fields {
    copied: "apiVersion kind metadata.name metadata.uid metadata.creationTimestamp metadata.deletionTimestamp \
        spec.podCIDR spec.podCIDRs spec.unschedulable spec.taints.effect spec.taints.timeAdded status.addresses \
        status.capacity.cpu status.capacity.memory status.capacity.pods status.capacity.ephemeral-storage \
        status.allocatable.cpu status.allocatable.memory status.allocatable.pods status.allocatable.ephemeral-storage \
        status.conditions.lastHeartbeatTime status.conditions.lastTransitionTime \
        status.nodeInfo.architecture status.nodeInfo.kernelVersion status.nodeInfo.osImage \
        status.nodeInfo.kubeletVersion status.nodeInfo.containerRuntimeVersion",
    keywords: "spec.taints.key status.conditions.type status.conditions.status status.conditions.reason",
    messages: "status.conditions.message",
};

pub(super) const EVENT: Fields = Fields {
    copied: "apiVersion kind metadata.name metadata.namespace metadata.creationTimestamp count firstTimestamp \
        lastTimestamp eventTime series involvedObject.namespace involvedObject.name",
    keywords: "type reason involvedObject.kind source.component reportingComponent",
    messages: "message",
};

const NODE_CONFIG: Fields =
    Fields { copied: "version node_name cluster_name advertise_address members roles", keywords: "", messages: "" };

impl Fields {
    pub(crate) fn list(&self, objects: &[Value]) -> Value {
        output::together(objects.iter().map(|object| self.of(object)).collect(), false)
    }

    pub(crate) fn of(&self, object: &Value) -> Value {
        self.select("", object).unwrap_or_default()
    }

    fn select(&self, path: &str, value: &Value) -> Option<Value> {
        let is_in = |paths: &str| paths.split_whitespace().any(|listed| Some(listed) == path.strip_prefix('.'));
        match value {
            _ if is_in(self.copied) => Some(value.clone()),
            Value::String(word) if is_in(self.keywords) => Some(if is_known(word) { word } else { OMITTED }.into()),
            Value::String(message) if is_in(self.messages) => Some(keep_known(message).into()),
            Value::Array(items) => {
                let kept: Vec<Value> = items.iter().filter_map(|item| self.select(path, item)).collect();
                (!kept.is_empty()).then(|| kept.into())
            }
            Value::Object(fields) => {
                let mut kept = serde_json::Map::new();
                for (name, field) in fields {
                    kept.extend(self.select(&format!("{path}.{name}"), field).map(|field| (name.clone(), field)));
                }
                (!kept.is_empty()).then(|| kept.into())
            }
            _ => None,
        }
    }
}

/// Keeps a switch, number, duration or address.
fn plain(value: &str) -> &str {
    let is_numeric = value.starts_with(|c: char| c.is_ascii_digit())
        && value.chars().all(|c| c.is_ascii_digit() || "hms.:/,-".contains(c));
    let is_address = |entry: &str| entry.parse::<IpNetwork>().is_ok() || entry.parse::<SocketAddr>().is_ok();
    if is_numeric || value.split(',').all(is_address) || ["true", "false", "off"].contains(&value) {
        value
    } else {
        OMITTED
    }
}

pub(super) fn setting(mut setting: ClusterSetting) -> Value {
    if setting.value != setting.default_value && !["pod-network", "backup-schedule"].contains(&&*setting.name) {
        setting.value = if setting.name.starts_with("oidc-") { OMITTED } else { plain(&setting.value) }.to_owned();
    }
    settings::to_json(&setting)
}

/// A line of `process.txt`: the version, the clock, the command or a variable.
fn process_line(line: &str) -> String {
    if line.starts_with("version: ") || line.starts_with("unix time: ") {
        return format!("{line}\n");
    }
    let word = |word: &str| {
        let is_name = ["--", "TRELLIS_", "RUST_LOG="].iter().any(|start| word.starts_with(start)) || word == "command:";
        match word.split_once('=') {
            Some((name, value)) if is_name => format!("{name}={}", plain(value)),
            None if is_name => word.to_owned(),
            _ => plain(word).to_owned(),
        }
    };
    Vec::from_iter(line.split(' ').map(word)).join(" ") + "\n"
}

/// What remains of a file from a member or a node.
pub(super) fn file(name: &str, text: &str) -> String {
    match name {
        "process.txt" => text.lines().map(process_line).collect(),
        "node.json" => output::json_text(&NODE_CONFIG.of(&serde_json::from_str(text).unwrap_or_default())),
        // Another program may have taken the port.
        _ if name.ends_with(".metrics") && text.contains("\ntrellis_build_info") => text.to_owned(),
        _ if text == "ok\n" => text.to_owned(),
        _ => logs::filter(text),
    }
}
