//! Which workloads a check depends on, judged by the names that it and the Pods behind it mention.

use std::{collections::BTreeSet, net::IpAddr, sync::LazyLock};

use regex::Regex;
use serde::{Deserialize, Serialize};
use trellis_model::k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Service};

use super::objects::{self, Metadata, Objects, Workload, items, text};

pub(crate) const SYSTEM_NAMESPACE: &str = "kube-system";

/// A host in a URL, before a port, after a word such as `host`, or alone in its line.
static HOST: LazyLock<Regex> = LazyLock::new(|| {
    let forms = [
        r"://(?:[^ /@]*@)?NAME",
        r#"NAME(?::| |["'], ?)[0-9]{2}"#,
        r#"(?i:host|hostname|server|addr|address| -h)["' =:]+NAME(?:$|[ "',;)]|:[0-9])"#,
        "^NAME$",
    ];
    Regex::new(&forms.join("|").replace("NAME", "([A-Za-z0-9_.-]+)")).expect("the pattern is a valid constant")
});

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependencies {
    /// The workloads that the check names, or that are behind a Service that it names.
    pub direct: BTreeSet<Workload>,
    /// Those behind the Services that their Pods name in commands, variables and ConfigMaps, and so on.
    pub indirect: BTreeSet<Workload>,
}

impl Dependencies {
    pub fn contains(&self, workload: &Workload) -> bool {
        self.direct.contains(workload) || self.indirect.contains(workload)
    }

    pub fn into_all(mut self) -> BTreeSet<Workload> {
        self.direct.append(&mut self.indirect);
        self.direct
    }
}

/// Whether the test itself created the Pod.
pub fn belongs_to_test(pod: &Pod) -> bool {
    pod.namespace() == objects::CANARY_NAMESPACE || objects::is_client(&pod.metadata)
}

/// The Secrets that a Pod's variables come from.
pub fn secret_names(pod: &Pod) -> impl Iterator<Item = &str> {
    objects::pod_spec(pod).containers.iter().flat_map(|container| {
        let keys = items(&container.env).filter_map(|variable| variable.value_from.as_ref()?.secret_key_ref.as_ref());
        let whole = items(&container.env_from).filter_map(|source| source.secret_ref.as_ref());
        keys.map(|key| key.name.as_str()).chain(whole.map(|secret| secret.name.as_str()))
    })
}

/// The cluster's objects before the first fault, with its ConfigMaps.
#[derive(Clone, Debug, Default)]
pub struct Graph(pub Objects);

impl Graph {
    /// The dependencies of a request to `host` from the namespace `default`.
    pub fn of_host(&self, host: &str) -> Dependencies {
        self.closure(self.behind_services(&Words::new("default", [host])))
    }

    /// The dependencies of a command or a manifest, which may also name Pods and workloads.
    pub fn of_texts<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> Dependencies {
        let words = Words::new("default", texts);
        let mut direct = self.behind_services(&words);
        for pod in self.pods() {
            let workload = Workload::of(pod);
            if words.name(pod.name(), &workload.namespace) || words.name(&workload.name, &workload.namespace) {
                direct.insert(workload);
            }
        }
        self.closure(direct)
    }

    /// Every workload that is neither the cluster's nor the test's.
    pub fn user_workloads(&self) -> BTreeSet<Workload> {
        self.pods().filter(|pod| pod.namespace() != SYSTEM_NAMESPACE).map(Workload::of).collect()
    }

    fn pods(&self) -> impl Iterator<Item = &Pod> {
        self.0.pods().filter(|pod| !belongs_to_test(pod))
    }

    pub fn closure(&self, direct: BTreeSet<Workload>) -> Dependencies {
        let mut pending: Vec<Workload> = direct.iter().cloned().collect();
        let mut found = Dependencies { direct, indirect: BTreeSet::new() };
        while let Some(workload) = pending.pop() {
            for other in self.named_by(&workload) {
                if !found.contains(&other) {
                    pending.push(other.clone());
                    found.indirect.insert(other);
                }
            }
        }
        found
    }

    /// The workloads behind the Services that this one's configuration names.
    pub fn named_by(&self, workload: &Workload) -> BTreeSet<Workload> {
        let pod = self.pods().find(|pod| Workload::of(pod) == *workload);
        let Some(pod) = pod else { return BTreeSet::new() };
        let mut named = self.behind_services(&Words::new(&workload.namespace, self.configuration(pod)));
        named.extend(self.addressed_in(pod, self.secrets(pod)));
        named
    }

    /// Like [`Graph::named_by`], for only the names that are written like an address.
    pub(crate) fn addressed_by(&self, pod: &Pod) -> BTreeSet<Workload> {
        self.addressed_in(pod, [self.configuration(pod), self.secrets(pod)].concat())
    }

    /// The values of those of the Pod's Secrets that the graph has.
    fn secrets(&self, pod: &Pod) -> Vec<&str> {
        let secrets = secret_names(pod).filter_map(|name| self.0.get::<Secret>(pod.namespace(), name)?.data.as_ref());
        secrets.flat_map(|data| data.values()).filter_map(|value| str::from_utf8(&value.0).ok()).collect()
    }

    fn addressed_in(&self, pod: &Pod, texts: Vec<&str>) -> BTreeSet<Workload> {
        let lines = texts.into_iter().flat_map(str::lines);
        let lines = lines.map(str::trim).filter(|line| !line.starts_with('#') && !line.starts_with("//"));
        let hosts =
            lines.flat_map(|line| HOST.captures_iter(line)).filter_map(|found| found.iter().skip(1).flatten().next());
        let hosts = BTreeSet::from_iter(hosts.map(|host| host.as_str()));
        hosts.into_iter().flat_map(|host| self.behind_services(&Words::new(pod.namespace(), [host]))).collect()
    }

    /// The workloads, and all others of their namespaces.
    pub fn neighbors(&self, workloads: &BTreeSet<Workload>) -> BTreeSet<Workload> {
        let all = self.pods().map(Workload::of);
        all.filter(|other| workloads.iter().any(|workload| workload.namespace == other.namespace)).collect()
    }

    pub fn pods_of(&self, service: &Service) -> Vec<&Pod> {
        // A Service without a selector, such as Patroni's, has only its endpoints.
        let endpoints = self.0.slices_of(service).flat_map(|slice| &slice.endpoints).flatten();
        let addresses = endpoints.flat_map(|endpoint| &endpoint.addresses);
        let addresses: Vec<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();
        let serves = |pod: &&Pod| {
            objects::selects(service, pod)
                || (pod.namespace() == service.namespace()
                    && objects::pod_ips(pod).iter().any(|own| addresses.contains(own)))
        };
        self.pods().filter(serves).collect()
    }

    fn behind_services(&self, words: &Words) -> BTreeSet<Workload> {
        let mut found = BTreeSet::new();
        for service in self.0.of::<Service>().filter(|service| words.name_service(service)) {
            found.extend(self.pods_of(service).into_iter().map(Workload::of));
        }
        let by_address = self.pods().filter(|pod| words.name_any(&objects::pod_ips(pod)));
        found.extend(by_address.filter(|pod| !objects::uses_host_network(pod)).map(Workload::of));
        found
    }

    /// The texts of a Pod in which it may name another Service.
    fn configuration<'a>(&'a self, pod: &'a Pod) -> Vec<&'a str> {
        let (mut texts, mut maps) = (Vec::new(), Vec::<&String>::new());
        for container in objects::containers(objects::pod_spec(pod)) {
            texts.extend(items(&container.command).chain(items(&container.args)).map(String::as_str));
            for variable in items(&container.env) {
                texts.push(text(&variable.value));
                maps.extend(
                    variable.value_from.iter().flat_map(|source| &source.config_map_key_ref).map(|map| &map.name),
                );
            }
            maps.extend(items(&container.env_from).flat_map(|source| &source.config_map_ref).map(|map| &map.name));
        }
        for volume in objects::volumes(pod) {
            maps.extend(volume.config_map.as_ref().map(|map| &map.name));
            let projections = volume.projected.iter().flat_map(|projected| items(&projected.sources));
            maps.extend(projections.flat_map(|source| &source.config_map).map(|map| &map.name));
        }
        for map in maps.into_iter().filter_map(|name| self.0.get::<ConfigMap>(pod.namespace(), name)) {
            texts.extend(map.data.iter().flat_map(|data| data.values()).map(String::as_str));
        }
        texts
    }
}

/// The words of some texts that could be names or addresses.
struct Words {
    /// The namespace in which a name without one is looked up.
    home: String,
    all: BTreeSet<String>,
}

impl Words {
    fn new<'a>(home: &str, texts: impl IntoIterator<Item = &'a str>) -> Self {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '.' | '_');
        // The groups of an IPv6 address are not names.
        let words = texts.into_iter().flat_map(|text| match text.parse::<IpAddr>() {
            Ok(_) => vec![text],
            Err(_) => text.split(is_separator).map(|word| word.trim_matches('.')).collect(),
        });
        Self { home: home.to_owned(), all: words.filter(|word| !word.is_empty()).map(str::to_owned).collect() }
    }

    /// A name in another namespace counts only together with that namespace, as in `-n shop db-0`.
    fn name(&self, name: &str, namespace: &str) -> bool {
        self.all.contains(name) && (namespace == self.home || (namespace != name && self.all.contains(namespace)))
    }

    fn name_any(&self, addresses: &[IpAddr]) -> bool {
        addresses.iter().any(|address| self.all.contains(&address.to_string()))
    }

    fn name_service(&self, service: &Service) -> bool {
        let (name, namespace) = (service.name(), service.namespace());
        let is_host = |word: &String| {
            let host = word.split_once(".svc.").map_or(word.trim_end_matches(".svc"), |(host, _)| host);
            match host.split('.').collect::<Vec<_>>()[..] {
                [first, second] if first == name && second == namespace => true,
                // A Pod of a headless Service, such as db-0.db.
                [_, second] => second == name && namespace == self.home,
                [_, second, third] => second == name && third == namespace,
                _ => false,
            }
        };
        let has_address = self.name_any(&objects::cluster_ips(service));
        self.name(name, namespace) || has_address || self.all.iter().any(is_host)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A Service and its one Pod, `NAME-0` of a StatefulSet.
    fn application(namespace: &str, name: &str, container: &Value) -> [Value; 2] {
        let service = json!({"kind": "Service",
            "metadata": {"name": name, "namespace": namespace, "uid": format!("{namespace}/{name}")},
            "spec": {"selector": {"app": name}, "clusterIP": "None"}});
        let pod = json!({"kind": "Pod",
            "metadata": {"name": format!("{name}-0"), "namespace": namespace, "uid": format!("{namespace}/{name}-0"),
                "labels": {"app": name},
                "ownerReferences": [{"kind": "StatefulSet", "name": name, "controller": true}]},
            "spec": {"containers": [container]}});
        [service, pod]
    }

    fn graph() -> Graph {
        let settings = json!({"kind": "ConfigMap", "metadata": {"name": "settings", "namespace": "shop", "uid": "map"},
            "data": {"url": "postgres://db-0.db:5432/orders"}});
        let applications = [
            application("default", "web", &json!({"env": [{"name": "API", "value": "http://api.shop.svc:80/"}]})),
            application("shop", "api", &json!({"envFrom": [{"configMapRef": {"name": "settings"}}]})),
            application("shop", "db", &json!({"args": ["--peers", "db-1.db"]})),
            application("default", "db", &json!({})),
            application("default", "etcd", &json!({"args": ["--web-root", "None"]})),
        ];
        Graph(Objects::with(applications.into_iter().flatten().chain([settings])))
    }

    fn names(workloads: &BTreeSet<Workload>) -> Vec<String> {
        workloads.iter().map(|workload| format!("{}/{}", workload.namespace, workload.name)).collect()
    }

    #[test]
    fn a_request_depends_on_its_service_and_on_what_that_mentions() {
        for host in ["web", "web.default", "web.default.svc.cluster.local", "web-0.web"] {
            let found = graph().of_host(host);
            assert_eq!(names(&found.direct), ["default/web"], "{host}");
            assert_eq!(names(&found.indirect), ["shop/api", "shop/db"], "{host}");
        }
        assert_eq!(graph().of_host("api"), Dependencies::default());
    }

    #[test]
    fn only_a_name_that_is_written_like_an_address_is_a_call() {
        let calls = |text: &str| {
            let [_, pod] = application("shop", "worker", &json!({"args": [text]}));
            names(&graph().addressed_by(&objects::fixtures::typed(&pod)))
        };
        for text in [
            "db",
            "sql://api:12@db/api",
            "nc db 7000",
            "connect(('db', 5432))",
            "host: db",
            "server: tcp://db.shop.svc",
        ] {
            assert_eq!(calls(text), ["shop/db"], "{text}");
        }
        for text in ["location /api {", "# http://api/", "import db", "the db is slow", "https://api.example/"] {
            assert!(calls(text).is_empty(), "{text}");
        }
    }

    #[test]
    fn a_command_depends_only_on_what_it_names() {
        let all = |command: &str| names(&graph().of_texts([command]).into_all());
        assert_eq!(all("trellis exec etcd-0 -- etcdctl put a b"), ["default/etcd"]);
        assert_eq!(all("kubectl -n shop exec statefulset/api -- true"), ["shop/api", "shop/db"]);
        assert!(all("test -e webhook.txt").is_empty());
    }

    #[test]
    fn an_ipv6_address_leads_to_its_service() {
        let [mut service, pod] = application("default", "web", &json!({}));
        service["spec"]["clusterIP"] = json!("10.96.0.7");
        service["spec"]["clusterIPs"] = json!(["10.96.0.7", "fd00::db"]);
        let graph = Graph(Objects::with([[service, pod], application("default", "db", &json!({}))].concat()));
        assert_eq!(names(&graph.of_host("fd00::db").direct), ["default/web"]);
    }

    #[test]
    fn a_service_without_a_selector_leads_to_its_endpoints() {
        let [mut service, mut pod] = application("default", "patroni", &json!({}));
        service["metadata"]["name"] = json!("primary");
        service["spec"]["selector"] = Value::Null;
        pod["status"]["podIP"] = json!("10.244.1.2");
        let slice = json!({"kind": "EndpointSlice",
            "metadata": {"uid": "slice", "namespace": "default", "labels": {"kubernetes.io/service-name": "primary"}},
            "endpoints": [{"addresses": ["10.244.1.2"]}]});
        let graph = Graph(Objects::with([service, pod, slice]));
        assert_eq!(names(&graph.of_host("primary").direct), ["default/patroni"]);
    }
}
