//! Ingress. An ingress controller that runs in the cluster acts on it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressLoadBalancerIngress};

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::validate::common::{name_or_empty, required_name, valid_name};
use crate::validate::{complain, port_number, shown};
use crate::{names, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("CLASS"),
    Column::new("HOSTS"),
    Column::new("ADDRESS"),
    Column::new("PORTS"),
    Column::new("AGE"),
];
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const NOT_AN_ADDRESS: &str = "must be a DNS name, not an IP address";

impl Strategy for Ingress {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["ing"],
        subresources: &[Subresource::Status],
        has_generation: true,
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        self.spec.get_or_insert_default();
        self.status.get_or_insert_default().load_balancer.get_or_insert_default();
    }

    fn prepare_create(&mut self) {
        self.status.insert(Default::default()).load_balancer = Some(Default::default());
        self.set_defaults();
    }

    standard_methods!(copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (Some(spec), path) = (&self.spec, Path::new("spec")) else { return };
        match &spec.default_backend {
            Some(default) => backend(default, &path.child("defaultBackend"), out),
            None if spec.rules.as_ref().is_none_or(Vec::is_empty) => {
                out.push(FieldError::invalid(
                    &path,
                    shown(spec),
                    "either `defaultBackend` or `rules` must be specified",
                ));
            }
            None => {}
        }
        valid_name(out, &path.child("ingressClassName"), class(self), names::check_dns1123_subdomain);
        for (i, rule) in spec.rules.iter().flatten().enumerate() {
            let path = path.child("rules").index(i);
            if let Some(name) = rule.host.as_deref().filter(|name| !name.is_empty()) {
                if name.parse::<IpAddr>().is_ok() {
                    out.push(FieldError::invalid(&path.child("host"), name, NOT_AN_ADDRESS));
                }
                host(name, &path.child("host"), out);
            }
            let (Some(http), path) = (&rule.http, path.child("http.paths")) else { continue };
            if http.paths.is_empty() {
                out.push(FieldError::required(&path, ""));
            }
            http.paths.iter().enumerate().for_each(|(i, route)| http_path(route, &path.index(i), out));
        }
        for (i, tls) in spec.tls.iter().flatten().enumerate() {
            let path = path.child("tls").index(i);
            tls.hosts.iter().flatten().enumerate().for_each(|(i, name)| host(name, &path.child("hosts").index(i), out));
            name_or_empty(out, &path.child("secretName"), tls.secret_name.as_deref(), names::check_dns1123_subdomain);
        }
        for (i, address) in addresses(self).iter().enumerate() {
            let path = Path::new("status.loadBalancer.ingress").index(i);
            if let Some(ip) = address.ip.as_deref().filter(|ip| !ip.is_empty() && ip.parse::<IpAddr>().is_err()) {
                out.push(FieldError::invalid(&path.child("ip"), ip, "must be a valid IP address"));
            }
            if let Some(name) = address.hostname.as_deref().filter(|name| !name.is_empty()) {
                complain(out, &path.child("hostname"), name, names::check_dns1123_subdomain(name));
                if name.parse::<IpAddr>().is_ok() {
                    out.push(FieldError::invalid(&path.child("hostname"), name, NOT_AN_ADDRESS));
                }
            }
        }
    }

    fn validate_create(&self, out: &mut Vec<FieldError>) {
        let annotated = self.metadata.annotations.as_ref().and_then(|all| all.get(CLASS_ANNOTATION));
        if let (Some(annotated), Some(class)) = (annotated, class(self))
            && annotated != class
        {
            let (path, why) = (Path::new("annotations"), "must match `ingressClassName` when both are specified");
            out.push(FieldError::invalid(&path.child(CLASS_ANNOTATION), annotated.as_str(), why));
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.as_ref();
        let rules = spec.and_then(|spec| spec.rules.as_deref()).unwrap_or_default();
        let hosts: Vec<String> = rules.iter().filter_map(|rule| rule.host.clone()).filter(|h| !h.is_empty()).collect();
        let addresses: BTreeSet<&str> = addresses(self)
            .iter()
            .filter_map(|address| address.ip.as_deref().filter(|ip| !ip.is_empty()).or(address.hostname.as_deref()))
            .collect();
        let has_tls = spec.and_then(|spec| spec.tls.as_ref()).is_some_and(|tls| !tls.is_empty());
        vec![
            table::name(&self.metadata),
            class(self).unwrap_or(table::NONE).to_owned(),
            if hosts.is_empty() { "*".to_owned() } else { table::abbreviated(&hosts) },
            Vec::from_iter(addresses).join(","),
            if has_tls { "80, 443" } else { "80" }.to_owned(),
            table::age_of(&self.metadata, now),
        ]
    }
}

fn class(ingress: &Ingress) -> Option<&str> {
    ingress.spec.as_ref()?.ingress_class_name.as_deref()
}

fn addresses(ingress: &Ingress) -> &[IngressLoadBalancerIngress] {
    ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}

fn host(name: &str, path: &Path, out: &mut Vec<FieldError>) {
    complain(out, path, name, names::check_dns1123_subdomain(name.strip_prefix("*.").unwrap_or(name)));
}

fn http_path(route: &HTTPIngressPath, path: &Path, out: &mut Vec<FieldError>) {
    let text = route.path.as_deref().unwrap_or_default();
    let mut problems = Vec::new();
    let absolute = (!text.starts_with('/')).then(|| "must be an absolute path".to_owned());
    match route.path_type.as_str() {
        "" => out.push(FieldError::required(&path.child("pathType"), "pathType must be specified")),
        "Exact" | "Prefix" => {
            problems.extend(absolute);
            let inside = ["//", "/./", "/../", "%2f", "%2F"].into_iter().filter(|part| text.contains(part));
            problems.extend(inside.map(|part| format!("must not contain '{part}'")));
            let last = ["/..", "/."].into_iter().filter(|part| text.ends_with(part));
            problems.extend(last.map(|part| format!("cannot end with '{part}'")));
        }
        "ImplementationSpecific" => problems.extend(absolute.filter(|_| !text.is_empty())),
        other => {
            let supported = ["Exact", "ImplementationSpecific", "Prefix"];
            out.push(FieldError::not_supported(&path.child("pathType"), other, &supported));
        }
    }
    complain(out, &path.child("path"), text, problems);
    backend(&route.backend, &path.child("backend"), out);
}

fn backend(backend: &IngressBackend, path: &Path, out: &mut Vec<FieldError>) {
    match (&backend.resource, &backend.service) {
        (Some(_), Some(_)) => out.push(FieldError::invalid(path, "", "cannot set both resource and service backends")),
        (None, None) => out.push(FieldError::invalid(path, "", "resource or service backend is required")),
        (Some(to), None) => typed_reference(to.api_group.as_deref(), &to.kind, &to.name, &path.child("resource"), out),
        (None, Some(service)) => {
            required_name(out, &path.child("service.name"), &service.name, names::check_dns1123_label);
            let port = service.port.clone().unwrap_or_default();
            match (port.name.filter(|name| !name.is_empty()), port.number.filter(|number| *number != 0)) {
                (Some(_), Some(_)) => {
                    out.push(FieldError::invalid(path, "", "cannot set both port name & port number"))
                }
                (Some(name), None) => {
                    complain(out, &path.child("service.port.name"), &name, names::check_port_name(&name));
                }
                (None, Some(number)) => port_number(out, &path.child("service.port.number"), number),
                (None, None) => out.push(FieldError::required(path, "port name or number is required")),
            }
        }
    }
}

/// Rules for a reference to an object of any kind.
pub(super) fn typed_reference(group: Option<&str>, kind: &str, name: &str, path: &Path, out: &mut Vec<FieldError>) {
    valid_name(out, &path.child("apiGroup"), group, names::check_dns1123_subdomain);
    for (field, value) in [("kind", kind), ("name", name)] {
        if value.is_empty() {
            out.push(FieldError::required(&path.child(field), ""));
        } else if value.contains(['/', '%']) || value == "." || value == ".." {
            out.push(FieldError::invalid(&path.child(field), value, "may not be '.' or '..', or contain '/' or '%'"));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::{AnyObject, Resource};

    fn admitted(kind: Resource, spec: Value) -> (Vec<String>, Vec<String>) {
        let metadata = if kind.namespaced() { json!({"name": "x", "namespace": "n"}) } else { json!({"name": "x"}) };
        let (mut object, _) = AnyObject::from_value(kind, &json!({"metadata": metadata, "spec": spec})).unwrap();
        object.set_defaults();
        (object.validate_create().into_iter().map(|error| error.field).collect(), object.row(Timestamp::UNIX_EPOCH))
    }

    fn route(host: &str, path: &str, port: Value) -> Value {
        let route = json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": "web", "port": port}}});
        json!({"rules": [{"host": host, "http": {"paths": [route]}}]})
    }

    #[test]
    fn ingress_rules_are_validated() {
        let (errors, row) = admitted(Resource::Ingress, route("*.example.com", "/a", json!({"number": 80})));
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(row[..5], ["x", "<none>", "*.example.com", "", "80"]);
        for (spec, field) in [
            (json!({}), "spec"),
            (route("10.0.0.1", "/", json!({"name": "http"})), "spec.rules[0].host"),
            (route("a", "a", json!({"name": "http"})), "spec.rules[0].http.paths[0].path"),
            (route("a", "/a/../b", json!({"name": "http"})), "spec.rules[0].http.paths[0].path"),
            (route("a", "/", json!({})), "spec.rules[0].http.paths[0].backend"),
        ] {
            assert_eq!(admitted(Resource::Ingress, spec).0, [field]);
        }
    }

    #[test]
    fn an_ingress_class_needs_a_domain_prefixed_controller() {
        assert!(admitted(Resource::IngressClass, json!({"controller": "example.com/ingress"})).0.is_empty());
        assert_eq!(admitted(Resource::IngressClass, json!({"controller": "ingress"})).0, ["spec.controller"]);
        let spec = json!({"controller": "a.b/c", "parameters": {"kind": "K", "name": "n", "namespace": "n"}});
        assert_eq!(admitted(Resource::IngressClass, spec).0, ["spec.parameters.namespace"]);
    }
}
