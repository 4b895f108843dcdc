//! The network projection of Nodes. Most changes of a Node are to fields that netd does not read.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

#[derive(Serialize, Deserialize)]
struct NodeView<'a> {
    #[serde(rename = "apiVersion")]
    api_version: &'a str,
    kind: &'a str,
    #[serde(borrow)]
    metadata: MetadataView<'a>,
    #[serde(borrow, default)]
    spec: SpecView<'a>,
    #[serde(borrow, default)]
    status: StatusView<'a>,
}

#[derive(Serialize, Deserialize)]
struct MetadataView<'a> {
    #[serde(borrow)]
    name: &'a RawValue,
    #[serde(borrow, default)]
    annotations: AnnotationsView<'a>,
}

#[derive(Default, Serialize, Deserialize)]
struct AnnotationsView<'a> {
    #[serde(rename = "trellis.dev/tunnel", borrow, skip_serializing_if = "Option::is_none")]
    tunnel: Option<&'a RawValue>,
}

#[derive(Default, Serialize, Deserialize)]
struct SpecView<'a> {
    #[serde(rename = "podCIDR", borrow, skip_serializing_if = "Option::is_none")]
    pod_cidr: Option<&'a RawValue>,
    #[serde(rename = "podCIDRs", borrow, skip_serializing_if = "Option::is_none")]
    pod_cidrs: Option<&'a RawValue>,
}

#[derive(Default, Serialize, Deserialize)]
struct StatusView<'a> {
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    addresses: Option<&'a RawValue>,
    #[serde(default)]
    conditions: Vec<ConditionView>,
}

#[derive(Serialize, Deserialize)]
struct ConditionView {
    #[serde(rename = "type")]
    type_: String,
    status: String,
}

pub(super) fn project(json: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut view: NodeView<'_> = serde_json::from_slice(json)?;
    view.status.conditions.retain(|condition| condition.type_ == "Ready");
    serde_json::to_vec(&view)
}
