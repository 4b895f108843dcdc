//! The kinds that a server serves, as its discovery call describes them.
//!
//! Verbs are generic over [`Kind`], so a kind that this build has never heard of works too.

pub mod builtin;

use std::fmt;

use serde_json::Value;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as K8sSelector;
use trellis_model::rbac::GROUP as RBAC;
use trellis_model::selector::LabelSelector;
use trellis_proto::api::{ApiResource, DiscoverReply};

use crate::error::CliError;

/// A column of `get`.
#[derive(Debug)]
pub struct Column {
    /// Its header, in any case.
    pub name: String,
    /// Shown only with `-o wide`.
    pub wide: bool,
}

/// What discovery says about a kind. It lives as long as the process, which makes [`Kind`] `Copy`.
#[derive(Debug)]
struct Info {
    group: &'static str,
    version: &'static str,
    name: &'static str,
    plural: &'static str,
    /// Empty if it is the name in lower case.
    singular: &'static str,
    namespaced: bool,
    /// False during an upgrade, until every control-plane member supports the kind.
    served: bool,
    short_names: &'static [String],
    categories: &'static [String],
    subresources: &'static [String],
    /// JSON pointer to the Pod spec.
    pod_spec: Option<&'static str>,
    /// JSON pointer to the selector of its Pods.
    selector: Option<&'static str>,
    /// Field names that lead to the replica count; empty for `spec.replicas`.
    replicas_path: &'static [String],
    columns: &'static [Column],
}

impl Info {
    const fn named(group: &'static str, name: &'static str, plural: &'static str, namespaced: bool) -> Info {
        let (short_names, categories, subresources, columns) = (&[], &[], &[], &[]);
        let (version, pod_spec, selector) = ("v1", None, None);
        Info {
            group,
            version,
            name,
            plural,
            singular: "",
            replicas_path: &[],
            namespaced,
            served: true,
            short_names,
            categories,
            subresources,
            pod_spec,
            selector,
            columns,
        }
    }
}

/// A field path as a JSON pointer. `None` for an empty path.
fn pointer(path: &[impl AsRef<str>]) -> Option<&'static str> {
    let text: String = path.iter().map(|p| format!("/{}", p.as_ref().replace('~', "~0").replace('/', "~1"))).collect();
    (!text.is_empty()).then(|| &*text.leak())
}

/// A kind of object. Two are equal if group and name are.
#[derive(Clone, Copy, Debug)]
pub struct Kind(&'static Info);

impl PartialEq for Kind {
    fn eq(&self, other: &Kind) -> bool {
        self.id() == other.id()
    }
}

impl Eq for Kind {}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Kinds that verbs name directly. They are enough to address objects; [`Kinds::complete`] adds the rest.
#[allow(missing_docs, reason = "each constant is the kind of that name")]
impl Kind {
    pub const AUTOSCALER: Kind = Kind(&Info {
        version: "v2",
        ..Info::named("autoscaling", "HorizontalPodAutoscaler", "horizontalpodautoscalers", true)
    });
    pub const CLAIM: Kind = Kind(&Info::named("", "PersistentVolumeClaim", "persistentvolumeclaims", true));
    pub const CONFIG_MAP: Kind = Kind(&Info::named("", "ConfigMap", "configmaps", true));
    pub const CONTROLLER_REVISION: Kind = Kind(&Info::named("apps", "ControllerRevision", "controllerrevisions", true));
    pub const CRON_JOB: Kind = Kind(&Info::named("batch", "CronJob", "cronjobs", true));
    pub const DEPLOYMENT: Kind = Kind(&Info::named("apps", "Deployment", "deployments", true));
    pub const EVENT: Kind = Kind(&Info::named("", "Event", "events", true));
    pub const DAEMON_SET: Kind = Kind(&Info::named("apps", "DaemonSet", "daemonsets", true));
    pub const INGRESS: Kind = Kind(&Info::named("networking.k8s.io", "Ingress", "ingresses", true));
    pub const STATEFUL_SET: Kind = Kind(&Info::named("apps", "StatefulSet", "statefulsets", true));
    pub const JOB: Kind = Kind(&Info::named("batch", "Job", "jobs", true));
    pub const NAMESPACE: Kind = Kind(&Info::named("", "Namespace", "namespaces", false));
    pub const NETWORK_POLICY: Kind = Kind(&Info::named("networking.k8s.io", "NetworkPolicy", "networkpolicies", true));
    pub const NODE: Kind = Kind(&Info::named("", "Node", "nodes", false));
    pub const POD: Kind = Kind(&Info::named("", "Pod", "pods", true));
    pub const REPLICA_SET: Kind = Kind(&Info::named("apps", "ReplicaSet", "replicasets", true));
    pub const SECRET: Kind = Kind(&Info::named("", "Secret", "secrets", true));
    pub const SERVICE: Kind = Kind(&Info::named("", "Service", "services", true));
    pub const POD_DISRUPTION_BUDGET: Kind =
        Kind(&Info::named("policy", "PodDisruptionBudget", "poddisruptionbudgets", true));
    pub const PRIORITY_CLASS: Kind = Kind(&Info::named("scheduling.k8s.io", "PriorityClass", "priorityclasses", false));
    pub const RESOURCE_QUOTA: Kind = Kind(&Info::named("", "ResourceQuota", "resourcequotas", true));
    pub const ROLE: Kind = Kind(&Info::named(RBAC, "Role", "roles", true));
    pub const ROLE_BINDING: Kind = Kind(&Info::named(RBAC, "RoleBinding", "rolebindings", true));
    pub const CLUSTER_ROLE: Kind = Kind(&Info::named(RBAC, "ClusterRole", "clusterroles", false));
    pub const CLUSTER_ROLE_BINDING: Kind = Kind(&Info::named(RBAC, "ClusterRoleBinding", "clusterrolebindings", false));
    pub const SERVICE_ACCOUNT: Kind = Kind(&Info::named("", "ServiceAccount", "serviceaccounts", true));
    pub const VOLUME: Kind = Kind(&Info::named("", "PersistentVolume", "persistentvolumes", false));
}

impl Kind {
    /// Group and name, for `match`: `("apps", "Deployment")`.
    pub fn id(self) -> (&'static str, &'static str) {
        (self.0.group, self.0.name)
    }

    /// The API group; empty for the core group.
    pub fn group(self) -> &'static str {
        self.0.group
    }

    /// `Deployment`
    pub fn name(self) -> &'static str {
        self.0.name
    }

    /// `deployments`
    pub fn plural(self) -> &'static str {
        self.0.plural
    }

    /// False for cluster-scoped kinds.
    pub fn namespaced(self) -> bool {
        self.0.namespaced
    }

    /// Abbreviations, such as `po`.
    pub fn short_names(self) -> &'static [String] {
        self.0.short_names
    }

    /// Names that select several kinds, such as `all`.
    pub fn categories(self) -> &'static [String] {
        self.0.categories
    }

    /// The columns of `get`.
    pub fn columns(self) -> &'static [Column] {
        self.0.columns
    }

    /// Whether the server offers a subresource such as `scale`.
    pub fn has_subresource(self, name: &str) -> bool {
        self.0.subresources.iter().any(|s| s == name)
    }

    /// The error that the server returns for a missing object of this kind.
    pub fn not_found(self, name: &str) -> CliError {
        tonic::Status::not_found(format!("{} {name:?} not found", self.qualified_plural())).into()
    }

    /// `v1`, `apps/v1`
    pub fn api_version(self) -> String {
        match self.0.group {
            "" => self.0.version.to_owned(),
            group => format!("{group}/{}", self.0.version),
        }
    }

    /// `pods`, `deployments.apps`
    pub fn qualified_plural(self) -> String {
        self.qualified(self.0.plural)
    }

    /// `pod`, `deployment.apps`
    pub fn qualified_singular(self) -> String {
        self.qualified(&self.0.name.to_ascii_lowercase())
    }

    fn qualified(self, word: &str) -> String {
        if self.0.group.is_empty() { word.to_owned() } else { format!("{word}.{}", self.0.group) }
    }

    /// JSON pointer to the Pod spec that objects of this kind contain.
    pub fn pod_spec_pointer(self) -> Option<&'static str> {
        self.0.pod_spec
    }

    /// Field names that lead to the replica count of a kind that scales.
    pub fn replicas_path(self) -> Vec<&'static str> {
        match self.0.replicas_path {
            [] => vec!["spec", "replicas"],
            path => path.iter().map(String::as_str).collect(),
        }
    }

    /// The selector of an object's Pods, if the kind has one and the object sets it.
    pub fn selector_of(self, object: &Value) -> Option<&Value> {
        object.pointer(self.0.selector?).filter(|s| s.as_object().is_some_and(|m| !m.is_empty()))
    }

    /// Whether a user means this kind by `po`, `pod`, `pods`, `deployments.apps` or `deployments.v1.apps`.
    fn is_called(self, word: &str) -> bool {
        let info = self.0;
        let (bare, suffix) = word.split_once('.').map_or((word, None), |(bare, suffix)| (bare, Some(suffix)));
        let in_group = suffix.is_none_or(|s| s == info.group || s.split_once('.') == Some((info.version, info.group)));
        in_group
            && (bare == info.plural
                || (!bare.is_empty() && bare == info.singular)
                || info.name.eq_ignore_ascii_case(bare)
                || info.short_names.iter().any(|s| s == bare))
    }
}

/// Whether a selector is a metav1.LabelSelector rather than a plain map of labels, as a Service has.
pub fn is_label_selector(selector: &Value) -> bool {
    selector["matchLabels"].is_object() || selector["matchExpressions"].is_array()
}

/// Either form of selector in the syntax of `-l`. Empty if it selects everything.
pub fn selector_text(selector: &Value) -> Result<String, CliError> {
    let typed = match is_label_selector(selector) {
        true => serde_json::from_value(selector.clone()),
        false => serde_json::from_value(selector.clone())
            .map(|match_labels| K8sSelector { match_labels, match_expressions: None }),
    };
    let typed = typed.map_err(|e| CliError::Local(format!("invalid selector: {e}")))?;
    let parsed = LabelSelector::from_k8s(&typed).map_err(|e| CliError::Local(format!("invalid selector: {e}")))?;
    Ok(if parsed.is_everything() { String::new() } else { parsed.to_string() })
}

/// A set of kinds, in the server's order of preference.
#[derive(Clone, Debug)]
pub struct Kinds {
    all: Vec<Kind>,
    /// False if the server has no discovery call, or was not asked.
    pub discovered: bool,
}

impl From<DiscoverReply> for Kinds {
    fn from(reply: DiscoverReply) -> Kinds {
        let kind = |r: ApiResource| {
            let columns: Vec<Column> = r.columns.into_iter().map(|c| Column { name: c.name, wide: c.wide }).collect();
            Kind(Box::leak(Box::new(Info {
                group: r.group.leak(),
                version: r.version.leak(),
                name: r.kind.leak(),
                plural: r.plural.leak(),
                singular: r.singular.leak(),
                replicas_path: r.replicas_path.leak(),
                namespaced: r.namespaced,
                served: r.served,
                short_names: r.short_names.leak(),
                categories: r.categories.leak(),
                subresources: r.subresources.leak(),
                pod_spec: pointer(&r.pod_spec_path),
                selector: pointer(&r.selector_path),
                columns: columns.leak(),
            })))
        };
        Kinds { all: reply.resources.into_iter().map(kind).collect(), discovered: true }
    }
}

impl Kinds {
    /// The kinds that are served now, each in its preferred version. The others can still be named, so that the server explains its refusal.
    pub fn iter(&self) -> impl Iterator<Item = Kind> {
        self.all.chunk_by(|a, b| a == b).map(|versions| versions[0]).filter(|k| k.0.served)
    }

    fn find(&self, is_wanted: impl Fn(&Kind) -> bool) -> Option<Kind> {
        self.all.iter().copied().find(is_wanted)
    }

    /// The kind that a word on the command line means.
    pub fn named(&self, word: &str) -> Result<Kind, CliError> {
        let lower = word.to_ascii_lowercase();
        self.find(|k| k.is_called(&lower)).ok_or_else(|| {
            let plurals = self.iter().map(|kind| kind.plural().to_owned());
            let singulars = self.iter().map(|kind| kind.name().to_ascii_lowercase());
            let advice = match trellis_completion::closest(word, plurals.chain(singulars)) {
                Some(meant) => format!("did you mean {meant:?}?"),
                None => "see `trellis api-resources`".to_owned(),
            };
            CliError::Usage(format!("the server doesn't have a resource type {word:?}; {advice}"))
        })
    }

    /// Like [`Kinds::named`], but a category such as `all` gives each kind in it, in kubectl's order.
    pub fn expand(&self, word: &str) -> Result<Vec<Kind>, CliError> {
        let mut members: Vec<Kind> = self.iter().filter(|k| k.categories().iter().any(|c| c == word)).collect();
        members.sort_by_key(|k| (k.group(), k.plural()));
        if members.is_empty() { Ok(vec![self.named(word)?]) } else { Ok(members) }
    }

    /// The kind of a manifest.
    pub fn of_manifest(&self, api_version: &str, kind: &str) -> Option<Kind> {
        self.find(|k| k.name() == kind && k.api_version() == api_version)
    }

    /// One of the constants on [`Kind`], with the columns and paths that the server gives it.
    pub fn complete(&self, kind: Kind) -> Kind {
        self.find(|k| *k == kind).unwrap_or(kind)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    /// A kind that this build does not have.
    fn widget() -> Kind {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect();
        let column = |name: &str, wide| trellis_proto::api::TableColumn { name: name.into(), wide };
        let widget = ApiResource {
            group: "example.com".into(),
            version: "v2".into(),
            kind: "Widget".into(),
            plural: "widgets".into(),
            short_names: words("wg"),
            categories: words("all"),
            namespaced: true,
            subresources: words("status scale"),
            pod_spec_path: words("spec worker spec"),
            selector_path: words("spec pods"),
            columns: vec![column("Name", false), column("Shape", true), column("Size", false)],
            served: true,
            ..ApiResource::default()
        };
        let pending = ApiResource { kind: "Gadget".into(), plural: "gadgets".into(), served: false, ..widget.clone() };
        let kinds = Kinds::from(DiscoverReply { resources: vec![widget, pending] });
        assert_eq!(kinds.expand("all").unwrap(), [kinds.named("wg").unwrap()]);
        kinds.of_manifest("example.com/v2", "Widget").unwrap()
    }

    #[test]
    fn a_discovered_kind_needs_no_code() {
        let kind = widget();
        assert!(kind.has_subresource("scale") && !builtin::knows(kind));
        assert_eq!(kind.pod_spec_pointer(), Some("/spec/worker/spec"));
        assert_eq!(kind.selector_of(&json!({"spec": {"pods": {"a": "b"}}})), Some(&json!({"a": "b"})));
    }

    #[test]
    fn a_kind_has_many_names() {
        let kinds = builtin::all();
        for word in ["deploy", "Deployment", "deployments", "deployment.apps", "deployments.v1.apps"] {
            assert_eq!(kinds.named(word).unwrap(), Kind::DEPLOYMENT, "{word}");
        }
        for word in ["pods.apps", "deployments.v2.apps", "all", ""] {
            assert!(kinds.named(word).is_err(), "{word}");
        }
        let all = kinds.expand("all").unwrap();
        assert!(all.contains(&Kind::POD) && all.contains(&Kind::DEPLOYMENT) && !all.contains(&Kind::SECRET));
    }

    #[test]
    fn both_forms_of_selector_are_read() {
        for (selector, want) in [
            (json!({"app": "web"}), "app=web"),
            (json!({"matchLabels": "x"}), "matchLabels=x"),
            (json!({"matchLabels": {"app": "web"}}), "app=web"),
            (json!({"matchExpressions": [{"key": "a", "operator": "Exists"}]}), "a"),
            (json!({}), ""),
        ] {
            assert_eq!(selector_text(&selector).unwrap(), want);
        }
    }
}
