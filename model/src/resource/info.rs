//! Static facts about a kind.

use crate::names;

/// Whether objects live in a Namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// In a Namespace.
    Namespaced,
    /// Cluster-wide.
    Cluster,
}

/// The syntax of `metadata.name`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NameRule {
    /// An RFC 1123 subdomain.
    Subdomain,
    /// An RFC 1123 label.
    Label,
    /// An RFC 1035 label, which starts with a letter.
    Dns1035Label,
    /// Anything that can be one segment of a URL path, such as `system:basic-user`.
    PathSegment,
    /// An IP address in canonical form.
    IpAddress,
}

impl NameRule {
    /// One message for each rule that the name breaks.
    pub fn check(self, name: &str) -> Vec<String> {
        match self {
            Self::Subdomain => names::check_dns1123_subdomain(name),
            Self::Label => names::check_dns1123_label(name),
            Self::Dns1035Label => names::check_dns1035_label(name),
            Self::PathSegment => names::check_path_segment(name),
            Self::IpAddress => match name.parse::<std::net::IpAddr>() {
                Ok(address) if address.to_canonical().to_string() == name => Vec::new(),
                _ => vec!["must be an IP address in canonical form, such as 10.9.8.7 or 2001:db8::ffff".to_owned()],
            },
        }
    }
}

/// The part of an object that a request addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subresource {
    /// Everything but the status.
    Main,
    /// Only the status.
    Status,
    /// `spec.replicas`. Listed in discovery so that clients know the kind scales; they patch the object.
    Scale,
    /// A Pod's `spec.ephemeralContainers`.
    EphemeralContainers,
    /// The resources of a Pod's containers.
    Resize,
    /// The `status.conditions` of a CertificateSigningRequest.
    Approval,
}

impl Subresource {
    /// The name in requests and discovery; empty for [`Subresource::Main`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Status => "status",
            Self::Scale => "scale",
            Self::EphemeralContainers => "ephemeralcontainers",
            Self::Resize => "resize",
            Self::Approval => "approval",
        }
    }
}

/// A column of `get`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// The header, in upper case.
    pub name: &'static str,
    /// Shown only with `-o wide`.
    pub wide: bool,
}

impl Column {
    /// A column that is always shown.
    pub const fn new(name: &'static str) -> Self {
        Self { name, wide: false }
    }

    /// A column of `-o wide`.
    pub const fn wide(name: &'static str) -> Self {
        Self { name, wide: true }
    }
}

/// What discovery and the generic code know about a kind. Build it with [`ResourceInfo::new`] and override fields.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ResourceInfo {
    /// Namespaced or cluster-wide.
    pub scope: Scope,
    /// The cluster feature level from which the kind is served.
    pub feature_level: u32,
    /// The columns of `get`.
    pub columns: &'static [Column],
    /// Abbreviations such as `po`.
    pub short_names: &'static [&'static str],
    /// Groups of kinds such as `all`.
    pub categories: &'static [&'static str],
    /// The syntax of names.
    pub name_rule: NameRule,
    /// Subresources other than [`Subresource::Main`].
    pub subresources: &'static [Subresource],
    /// Whether objects have a `metadata.generation`.
    pub has_generation: bool,
    /// The path to a Pod spec; empty if there is none.
    pub pod_spec_path: &'static [&'static str],
    /// The path to the selector of its Pods, a label selector or a plain map; empty if there is none.
    pub selector_path: &'static [&'static str],
    /// Field selectors other than `metadata.name` and `metadata.namespace`.
    pub selectable_fields: &'static [&'static str],
    /// Those of them that are stored beside the object. Objects written before a field was added here lack it.
    pub indexed_fields: &'static [&'static str],
}

impl ResourceInfo {
    /// A kind with subdomain names and nothing optional.
    pub const fn new(scope: Scope, feature_level: u32, columns: &'static [Column]) -> Self {
        Self {
            scope,
            feature_level,
            columns,
            short_names: &[],
            categories: &[],
            name_rule: NameRule::Subdomain,
            subresources: &[],
            has_generation: false,
            pod_spec_path: &[],
            selector_path: &[],
            selectable_fields: &[],
            indexed_fields: &[],
        }
    }

    /// A kind that runs Pods from `spec.template`, and selects them with `spec.selector`.
    pub(crate) const fn workload(feature_level: u32, columns: &'static [Column]) -> Self {
        Self {
            categories: &["all"],
            has_generation: true,
            pod_spec_path: &["spec", "template", "spec"],
            selector_path: &["spec", "selector"],
            ..Self::new(Scope::Namespaced, feature_level, columns)
        }
    }
}
