//! Where an ingress controller sends a check's requests.

use trellis_model::k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressRule};

use crate::scenario::Request;

/// The Service, as `NAME.NAMESPACE`, of the longest path that matches the request.
pub(crate) fn backend(ingresses: &[Ingress], request: &Request) -> Option<String> {
    let path = &request.http.as_ref()?.path;
    let mut matches = Vec::new();
    for ingress in ingresses {
        let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
        let rules = rules.filter(|rule| matches_host(ingress, rule, request));
        for route in rules.flat_map(|rule| &rule.http).flat_map(|http| &http.paths) {
            let prefix = route.path.as_deref().unwrap_or_default();
            if path.starts_with(prefix) {
                matches.extend(service(ingress, &route.backend).map(|service| (prefix.len(), service)));
            }
        }
    }
    matches.into_iter().max().map(|(_, service)| service)
}

fn matches_host(ingress: &Ingress, rule: &IngressRule, request: &Request) -> bool {
    let name = request.server_name();
    let Some(host) = &rule.host else {
        let balancer = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let mut addresses = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
        return addresses.any(|address| address.ip.as_ref() == Some(&request.host));
    };
    match host.strip_prefix("*.") {
        Some(domain) => name.split_once('.').is_some_and(|(_, rest)| rest == domain),
        None => host.eq_ignore_ascii_case(name),
    }
}

fn service(ingress: &Ingress, backend: &IngressBackend) -> Option<String> {
    Some(format!("{}.{}", backend.service.as_ref()?.name, ingress.metadata.namespace.as_ref()?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn the_host_header_and_the_longest_path_choose_the_backend() {
        let route = |path, name| json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": name}}});
        let rule = json!({"host": "*.example", "http": {"paths": [route("/", "web"), route("/api", "api")]}});
        let ingress = json!({"metadata": {"namespace": "shop"}, "spec": {"rules": [rule]}});
        let ingresses = [serde_json::from_value(ingress).unwrap()];
        for (host, path, expected) in
            [("a.example", "/api/x", Some("api.shop")), ("a.example:80", "/x", Some("web.shop")), ("a.test", "/", None)]
        {
            let mut request = Request::http(&format!("http://controller.edge{path}")).unwrap();
            request.http.as_mut().unwrap().headers.insert("Host".to_owned(), host.to_owned());
            assert_eq!(backend(&ingresses, &request).as_deref(), expected);
        }
    }
}
