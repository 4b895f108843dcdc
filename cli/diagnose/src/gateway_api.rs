//! The fields of Gateway API's custom resources that a diagnosis reads. They are the same in all versions.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use crate::object::text;

/// The API group of Gateway API.
pub const GROUP: &str = "gateway.networking.k8s.io";
pub(crate) const CLASS: &str = "GatewayClass";
pub(crate) const GATEWAY: &str = "Gateway";
pub(crate) const GRANT: &str = "ReferenceGrant";
pub(crate) const HTTP_ROUTE: &str = "HTTPRoute";
pub(crate) const ROUTES: [&str; 5] = [HTTP_ROUTE, "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute"];

/// A GatewayClass, Gateway, route or ReferenceGrant. The fields of the other kinds are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Object {
    pub(crate) kind: String,
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

impl Object {
    pub(crate) fn name(&self) -> &str {
        text(&self.metadata.name)
    }

    pub(crate) fn namespace(&self) -> &str {
        text(&self.metadata.namespace)
    }
}

/// Whether [`examine_gateway_api`](crate::examine_gateway_api) knows this kind of [`GROUP`].
pub fn is_supported(kind: &str) -> bool {
    [CLASS, GATEWAY].contains(&kind) || ROUTES.contains(&kind)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec {
    // GatewayClass
    pub controller_name: String,
    // Gateway
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    // Routes
    pub parent_refs: Vec<Ref>,
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
    // ReferenceGrant
    pub from: Vec<Ref>,
    pub to: Vec<Ref>,
}

/// A reference to a parent, backend or certificate, or an entry of a ReferenceGrant.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Ref {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
    pub section_name: Option<String>,
    pub port: Option<i32>,
    pub weight: Option<i32>,
}

impl Ref {
    /// Whether it names this group and kind, which are the field's defaults.
    pub fn is(&self, group: &str, kind: &str) -> bool {
        self.group.as_deref().is_none_or(|own| own == group) && self.kind.as_deref().is_none_or(|own| own == kind)
    }

    pub(crate) fn namespace_or<'a>(&'a self, home: &'a str) -> &'a str {
        self.namespace.as_deref().unwrap_or(home)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Rule {
    pub backend_refs: Vec<Ref>,
    pub matches: Vec<Match>,
    pub filters: Vec<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Match {
    pub path: PathMatch,
    /// Headers, query parameters and the method.
    #[serde(flatten)]
    pub others: BTreeMap<String, IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PathMatch {
    #[serde(rename = "type")]
    pub type_: String,
    pub value: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Listener {
    pub name: String,
    pub hostname: Option<String>,
    pub port: i32,
    pub protocol: String,
    pub tls: Tls,
    pub allowed_routes: AllowedRoutes,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Tls {
    pub mode: String,
    pub certificate_refs: Vec<Ref>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AllowedRoutes {
    pub namespaces: RouteNamespaces,
    pub kinds: Vec<Ref>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RouteNamespaces {
    /// `All`, `Selector`, or by default `Same`.
    pub from: String,
    pub selector: Option<LabelSelector>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    pub conditions: Vec<Condition>,
    pub listeners: Vec<PartStatus>,
    pub parents: Vec<PartStatus>,
}

/// The status of a Gateway's listener, or of a route on one parent.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PartStatus {
    pub name: String,
    pub parent_ref: Ref,
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub type_: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub observed_generation: Option<i64>,
}
