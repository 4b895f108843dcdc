//! Discovery: the served groups, versions and resources, both per group and aggregated. Works without a quorum.

use std::cmp::Reverse;

use axum::body::Body;
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use trellis_apiserver::crd::version_priority;
use trellis_apiserver::reviews::{AUTHENTICATION, Review};
use trellis_model::{Resource, Subresource};
use trellis_proto::version::{KUBERNETES_MINOR, git_version};

use super::route::api_version;
use super::{Error, Request, Response, Result, State, delete, metrics, response};

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

const ALL_VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const SINGLE_VERBS: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];
const PART_VERBS: &[&str] = &["get", "patch", "update"];

/// One resource or subresource.
#[derive(Clone, Copy, Debug)]
struct Entry {
    group: &'static str,
    version: &'static str,
    /// The plural.
    resource: &'static str,
    subresource: &'static str,
    namespaced: bool,
    kind: &'static str,
    /// The singular of a custom resource, which need not be its kind.
    singular: Option<&'static str>,
    /// The group and version of `kind`, if they are not the resource's.
    kind_in: Option<(&'static str, &'static str)>,
    /// `None` for a subresource, and for what is not stored.
    stored_as: Option<Resource>,
    verbs: &'static [&'static str],
    short_names: &'static [&'static str],
    categories: &'static [&'static str],
}

/// A namespaced resource of the core group that only accepts POST.
const CORE: Entry = Entry {
    group: "",
    version: "v1",
    resource: "",
    subresource: "",
    namespaced: true,
    kind: "",
    singular: None,
    kind_in: None,
    stored_as: None,
    verbs: &["create"],
    short_names: &[],
    categories: &[],
};
const POD: Entry = Entry { resource: "pods", ..CORE };
const CONNECT_VERBS: &[&str] = &["create", "get"];
const PROXY: Entry = Entry { subresource: "proxy", verbs: &["create", "delete", "get", "patch", "update"], ..CORE };
const METRICS: Entry = Entry { group: metrics::GROUP, version: metrics::VERSION, verbs: &["get", "list"], ..CORE };

/// What is served besides the registry's kinds and their subresources.
const EXTRA: &[Entry] = &[
    Entry { resource: "bindings", kind: "Binding", ..CORE },
    Entry { subresource: "binding", kind: "Binding", ..POD },
    Entry { subresource: "eviction", kind: "Eviction", kind_in: Some(("policy", "v1")), ..POD },
    Entry { subresource: "log", kind: "Pod", verbs: &["get"], ..POD },
    Entry { subresource: "attach", kind: "PodAttachOptions", verbs: CONNECT_VERBS, ..POD },
    Entry { subresource: "exec", kind: "PodExecOptions", verbs: CONNECT_VERBS, ..POD },
    Entry { subresource: "portforward", kind: "PodPortForwardOptions", verbs: CONNECT_VERBS, ..POD },
    Entry { resource: "pods", kind: "PodProxyOptions", ..PROXY },
    Entry { resource: "services", kind: "ServiceProxyOptions", ..PROXY },
    Entry { resource: "nodes", kind: "NodeProxyOptions", namespaced: false, verbs: &["get"], ..PROXY },
    Entry {
        resource: "namespaces",
        subresource: "finalize",
        namespaced: false,
        kind: "Namespace",
        verbs: &["update"],
        ..CORE
    },
    Entry {
        resource: "serviceaccounts",
        subresource: "token",
        kind: "TokenRequest",
        kind_in: Some((AUTHENTICATION, "v1")),
        ..CORE
    },
    review(Review::SelfSubjectAccess),
    review(Review::SelfSubjectRules),
    review(Review::SubjectAccess),
    review(Review::LocalSubjectAccess),
    review(Review::SelfSubject),
    review(Review::Token),
    Entry {
        group: super::events::GROUP,
        resource: "events",
        kind: "Event",
        stored_as: Some(Resource::Event),
        verbs: ALL_VERBS,
        short_names: &["ev"],
        ..CORE
    },
    Entry { resource: "nodes", kind: "NodeMetrics", namespaced: false, ..METRICS },
    Entry { resource: "pods", kind: "PodMetrics", ..METRICS },
    Entry { version: metrics::BETA_VERSION, resource: "nodes", kind: "NodeMetrics", namespaced: false, ..METRICS },
    Entry { version: metrics::BETA_VERSION, resource: "pods", kind: "PodMetrics", ..METRICS },
];

const fn review(review: Review) -> Entry {
    let (group, kind, resource) = review.names();
    Entry { group, resource, kind, namespaced: review.namespaced(), ..CORE }
}

fn entries_of(kind: Resource) -> impl Iterator<Item = Entry> {
    let info = kind.info();
    let main = Entry {
        group: kind.group(),
        version: kind.version(),
        resource: kind.plural(),
        namespaced: kind.namespaced(),
        kind: kind.name(),
        stored_as: Some(kind),
        singular: if let Resource::Custom(custom) = kind { Some(custom.info().singular.as_str()) } else { None },
        verbs: if delete::supports_collection(kind) { ALL_VERBS } else { SINGLE_VERBS },
        short_names: info.short_names,
        categories: info.categories,
        ..CORE
    };
    let parts = info.subresources.iter().map(move |part| {
        let entry = Entry {
            subresource: part.name(),
            stored_as: None,
            verbs: PART_VERBS,
            short_names: &[],
            categories: &[],
            ..main
        };
        match part {
            Subresource::Scale => Entry { kind: "Scale", kind_in: Some(("autoscaling", "v1")), ..entry },
            _ => entry,
        }
    });
    let older = (kind == Resource::HorizontalPodAutoscaler).then_some(Entry { version: "v1", ..main });
    std::iter::once(main).chain(parts).chain(older)
}

/// Everything that is served.
struct Catalog(Vec<Entry>);

impl Catalog {
    fn new(state: &State) -> Self {
        Self(state.ops.served().into_iter().flat_map(entries_of).chain(EXTRA.iter().copied()).collect())
    }

    /// The named groups. Clients resolve an ambiguous name to the first group that has it, so built-in groups lead.
    fn groups(&self) -> Vec<&'static str> {
        let mut groups: Vec<_> = self.0.iter().map(|entry| entry.group).filter(|group| !group.is_empty()).collect();
        groups.sort_unstable_by_key(|group| (group.contains('.') && !group.ends_with(".k8s.io"), *group));
        groups.dedup();
        groups
    }

    /// The preferred version comes first.
    fn versions(&self, group: &str) -> Vec<&'static str> {
        let mut versions: Vec<_> = self.0.iter().filter(|e| e.group == group).map(|e| e.version).collect();
        versions.sort_unstable_by_key(|version| (Reverse(version_priority(version)), *version));
        versions.dedup();
        versions
    }

    fn entries(&self, group: &str, version: &str) -> Vec<&Entry> {
        let mut entries: Vec<_> = self.0.iter().filter(|e| e.group == group && e.version == version).collect();
        entries.sort_unstable_by_key(|entry| (entry.resource, entry.subresource));
        entries
    }

    fn group(&self, name: &str) -> Option<Value> {
        let version = |version| json!({"groupVersion": api_version(name, version), "version": version});
        let versions: Vec<Value> = self.versions(name).into_iter().map(version).collect();
        let preferred = versions.first()?;
        Some(json!({"name": name, "versions": versions, "preferredVersion": preferred}))
    }

    fn aggregated(&self, groups: &[&str]) -> Response {
        let version = |group: &str, version: &str| {
            let entries = self.entries(group, version);
            let resources = entries.chunk_by(|a, b| a.resource == b.resource).filter_map(aggregated_resource);
            json!({"version": version, "resources": resources.collect::<Vec<_>>(), "freshness": "Current"})
        };
        let group = |name: &&str| {
            let versions: Vec<Value> = self.versions(name).into_iter().map(|v| version(name, v)).collect();
            json!({"metadata": {"name": name}, "versions": versions})
        };
        let list = json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {},
            "items": groups.iter().map(group).collect::<Vec<_>>()});
        let mut response = response::with_type(StatusCode::OK, AGGREGATED, Body::from(list.to_string()));
        response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
        response
    }
}

impl Entry {
    fn singular(&self) -> String {
        if self.subresource.is_empty() {
            self.singular.unwrap_or(self.kind).to_ascii_lowercase()
        } else {
            String::new()
        }
    }

    fn response_kind(&self) -> Value {
        let (group, version) = self.kind_in.unwrap_or((self.group, self.version));
        json!({"group": group, "version": version, "kind": self.kind})
    }

    fn add_aliases(&self, resource: &mut Value) {
        for (field, names) in [("shortNames", self.short_names), ("categories", self.categories)] {
            if !names.is_empty() {
                resource[field] = json!(names);
            }
        }
    }

    fn api_resource(&self, state: &State) -> Value {
        let name = match self.subresource {
            "" => self.resource.to_owned(),
            subresource => format!("{}/{subresource}", self.resource),
        };
        let mut resource = json!({"name": name, "singularName": self.singular(), "namespaced": self.namespaced,
            "kind": self.kind, "verbs": self.verbs});
        if let Some((group, version)) = self.kind_in {
            resource["group"] = group.into();
            resource["version"] = version.into();
        }
        if let Some(hash) = self.stored_as.and_then(|kind| state.ops.storage_version_hash(kind)) {
            resource["storageVersionHash"] = hash.into();
        }
        self.add_aliases(&mut resource);
        resource
    }
}

/// Takes a resource followed by its subresources.
fn aggregated_resource(entries: &[&Entry]) -> Option<Value> {
    let (main, parts) = entries.split_first().filter(|(main, _)| main.subresource.is_empty())?;
    let part = |e: &&Entry| json!({"subresource": e.subresource, "responseKind": e.response_kind(), "verbs": e.verbs});
    let mut resource = json!({"resource": main.resource, "responseKind": main.response_kind(),
        "scope": if main.namespaced { "Namespaced" } else { "Cluster" }, "singularResource": main.singular(),
        "verbs": main.verbs, "subresources": parts.iter().map(part).collect::<Vec<_>>()});
    main.add_aliases(&mut resource);
    Some(resource)
}

fn wants_aggregated(request: &Request) -> bool {
    request.header("accept").unwrap_or_default().split(',').any(|range| {
        let has = |wanted: &str| range.split(';').any(|part| part.trim() == wanted);
        has("application/json") && has("as=APIGroupDiscoveryList") && has("v=v2")
    })
}

/// `/`
pub(super) fn paths(state: &State) -> Response {
    let catalog = Catalog::new(state);
    let mut paths =
        ["/api", "/api/v1", "/apis", "/healthz", "/livez", "/readyz", "/version"].map(String::from).to_vec();
    paths.extend(["/.well-known/openid-configuration", "/metrics", "/openid/v1/jwks"].map(String::from));
    for group in catalog.groups() {
        paths.push(format!("/apis/{group}"));
        paths.extend(catalog.versions(group).iter().map(|version| format!("/apis/{group}/{version}")));
    }
    paths.sort_unstable();
    response::value(StatusCode::OK, &json!({"paths": paths}))
}

/// `/api`
pub(super) fn core_versions(state: &State, request: &Request) -> Response {
    if wants_aggregated(request) {
        return Catalog::new(state).aggregated(&[""]);
    }
    let versions = json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []});
    response::value(StatusCode::OK, &versions)
}

/// `/apis`
pub(super) fn groups(state: &State, request: &Request) -> Response {
    let catalog = Catalog::new(state);
    if wants_aggregated(request) {
        return catalog.aggregated(&catalog.groups());
    }
    let groups: Vec<Value> = catalog.groups().into_iter().filter_map(|name| catalog.group(name)).collect();
    response::value(StatusCode::OK, &json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}))
}

/// `/apis/GROUP`
pub(super) fn group(state: &State, name: &str) -> Result<Response> {
    let mut group = Catalog::new(state).group(name).ok_or_else(Error::no_route)?;
    group["kind"] = "APIGroup".into();
    group["apiVersion"] = "v1".into();
    Ok(response::value(StatusCode::OK, &group))
}

/// `/api/v1` and `/apis/GROUP/VERSION`
pub(super) fn resources(state: &State, group: &str, version: &str) -> Result<Response> {
    let resources: Vec<Value> =
        Catalog::new(state).entries(group, version).into_iter().map(|entry| entry.api_resource(state)).collect();
    if resources.is_empty() {
        return Err(Error::no_route());
    }
    let list = json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": api_version(group, version),
        "resources": resources});
    Ok(response::value(StatusCode::OK, &list))
}

/// `/version`. Clients compare `gitVersion` with Kubernetes releases, so Trellis' own version is build metadata.
pub(super) async fn version() -> Response {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let version = json!({"major": "1", "minor": KUBERNETES_MINOR,
        "gitVersion": git_version(),
        "gitCommit": "", "gitTreeState": "", "buildDate": "", "goVersion": "", "compiler": "rustc",
        "platform": format!("linux/{architecture}")});
    response::value(StatusCode::OK, &version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ordered_as_in_kubernetes() {
        let expected = ["v10", "v2", "v1", "v11beta2", "v3beta1", "v12alpha1", "foo1", "foo10"];
        let entries = expected.iter().rev().map(|&version| Entry { version, ..CORE });
        assert_eq!(Catalog(entries.collect()).versions(""), expected);
    }
}
