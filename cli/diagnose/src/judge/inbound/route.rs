//! The rules of Ingresses and HTTPRoutes in one form, and which of them a URL matches.

use trellis_model::k8s_openapi::api::networking::v1::{Ingress, IngressBackend};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::Url;
use crate::context::Context;
use crate::gateway_api::{self, HTTP_ROUTE};
use crate::judge::gateway;
use crate::judge::inbound::controller::Product;
use crate::judge::ingress::annotations::{MIDDLEWARES, REWRITE_TARGET};
use crate::object::{Named, Parts, items, map, text};

pub(crate) const PATTERN_CHARACTERS: [char; 7] = ['*', '|', '(', '[', '{', '$', '?'];

#[derive(Clone, Copy)]
pub(crate) enum Owner<'a> {
    Ingress(&'a Ingress),
    HttpRoute(&'a gateway_api::Object),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathType {
    Exact,
    Prefix,
    /// The controller decides.
    Other,
}

#[derive(Clone)]
pub(crate) struct Route<'a> {
    pub owner: Owner<'a>,
    /// Empty for any.
    pub host: &'a str,
    /// Empty for a default backend.
    pub path: &'a str,
    pub path_type: PathType,
    /// `None` for a redirect, or a backend that is not a Service.
    pub target: Option<Target<'a>>,
    pub has_filters: bool,
    /// A test request may miss this backend: the rule also matches on headers or the like, or has several backends.
    pub is_conditional: bool,
}

#[derive(Clone, PartialEq)]
pub(crate) struct Target<'a> {
    pub namespace: &'a str,
    pub service: &'a str,
    pub port: IntOrString,
}

/// The URL that the user has asked about, and the rule that it matches.
#[derive(Clone, Copy)]
pub(crate) struct Asked<'r, 'a> {
    pub url: &'r Url,
    pub route: &'r Route<'a>,
}

fn path_type(name: &str) -> PathType {
    match name {
        "Exact" => PathType::Exact,
        "Prefix" | "PathPrefix" | "" => PathType::Prefix,
        _ => PathType::Other,
    }
}

pub(crate) fn of_ingress<'a>(ingress: &'a Ingress) -> Vec<Route<'a>> {
    let route = |host, path, path_type, backend: &'a IngressBackend| {
        let target = backend.service.as_ref().and_then(|service| {
            let port = service.port.clone()?;
            let port = port.name.map(IntOrString::String).or(port.number.map(IntOrString::Int))?;
            Some(Target { namespace: ingress.namespace(), service: &service.name, port })
        });
        Route {
            owner: Owner::Ingress(ingress),
            host,
            path,
            path_type,
            target,
            has_filters: false,
            is_conditional: false,
        }
    };
    let mut routes = Vec::new();
    for rule in items(&ingress.spec().rules) {
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            routes.push(route(
                text(&rule.host),
                path.path.as_deref().unwrap_or("/"),
                path_type(&path.path_type),
                &path.backend,
            ));
        }
    }
    routes.extend(ingress.spec().default_backend.iter().map(|backend| route("", "", PathType::Prefix, backend)));
    routes
}

pub(crate) fn of_http_route(object: &gateway_api::Object) -> Vec<Route<'_>> {
    let mut hosts: Vec<&str> = object.spec.hostnames.iter().map(String::as_str).collect();
    if hosts.is_empty() {
        hosts.push("");
    }
    let mut routes = Vec::new();
    for rule in &object.spec.rules {
        let backend = rule.backend_refs.iter().find(|to| to.is("", "Service") && to.weight != Some(0));
        let target = backend.and_then(|to| {
            Some(Target {
                namespace: to.namespace_or(object.namespace()),
                service: &to.name,
                port: IntOrString::Int(to.port?),
            })
        });
        for matcher in rule.matches.iter().map(Some).chain(rule.matches.is_empty().then_some(None)) {
            routes.extend(hosts.iter().map(|host| Route {
                owner: Owner::HttpRoute(object),
                host,
                path: matcher.and_then(|matcher| matcher.path.value.as_deref()).unwrap_or("/"),
                path_type: path_type(matcher.map_or("", |matcher| &matcher.path.type_)),
                target: target.clone(),
                has_filters: !rule.filters.is_empty(),
                is_conditional: rule.backend_refs.len() > 1
                    || matcher.is_some_and(|matcher| !matcher.others.is_empty()),
            }));
        }
    }
    routes
}

/// Of the cluster, or else of the namespace.
pub(crate) fn ingresses(cx: Context<'_>) -> Vec<&Ingress> {
    cx.everywhere().unwrap_or_else(|| {
        cx.skipped("the Ingresses of other namespaces: you may not read them");
        cx.all()
    })
}

pub(crate) fn all(cx: Context<'_>) -> Vec<Route<'_>> {
    let http_routes = gateway::list(cx, HTTP_ROUTE, "").or_else(|| gateway::list(cx, HTTP_ROUTE, cx.namespace));
    let http_routes = http_routes.into_iter().flatten().flat_map(of_http_route);
    ingresses(cx).into_iter().flat_map(of_ingress).chain(http_routes).collect()
}

/// The most specific host wins, then the longest path.
pub(crate) fn best<'r, 'a>(routes: &'r [Route<'a>], url: &Url) -> Option<&'r Route<'a>> {
    let matching = routes.iter().rev().filter(|route| route.matches_host(&url.host) && route.matches_path(&url.path));
    matching.max_by_key(|route| {
        (
            route.host == url.host,
            route.host.len(),
            route.prefix().len(),
            route.path_type == PathType::Exact,
            !route.is_conditional,
        )
    })
}

/// As in certificates and Ingresses, where `*` stands for exactly one label.
pub(crate) fn covers(pattern: &str, host: &str) -> bool {
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, rest))) => domain.eq_ignore_ascii_case(rest),
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

impl<'a> Route<'a> {
    pub fn matches_host(&self, host: &str) -> bool {
        match (self.owner, self.host.strip_prefix('*')) {
            (Owner::HttpRoute(_), Some(suffix)) => host.ends_with(suffix),
            _ => self.host.is_empty() || covers(self.host, host),
        }
    }

    /// A pattern is taken to match whatever starts with its literal part.
    pub(crate) fn matches_path(&self, path: &str) -> bool {
        if self.is_pattern() || self.path_type == PathType::Other {
            return path.starts_with(self.prefix());
        }
        if self.path_type == PathType::Exact {
            return path == self.path;
        }
        path.strip_prefix(self.path.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    pub(crate) fn is_pattern(&self) -> bool {
        self.path.contains(PATTERN_CHARACTERS)
    }

    /// The path up to any pattern.
    pub fn prefix(&self) -> &'a str {
        match self.path.split_once(PATTERN_CHARACTERS).map(|(literal, _)| literal.trim_end_matches(['.', '/'])) {
            Some("") => "/",
            Some(literal) => literal,
            None => self.path,
        }
    }

    pub fn annotation(&self, key: &str) -> Option<&'a str> {
        match self.owner {
            Owner::Ingress(ingress) => ingress.annotation(key),
            Owner::HttpRoute(_) => None,
        }
    }

    /// Whether the application may get another path than the client sent.
    pub(crate) fn may_rewrite(&self, product: Product) -> bool {
        match (self.owner, product) {
            (Owner::HttpRoute(_), _) => self.has_filters,
            (_, Product::Traefik) => self.annotation(MIDDLEWARES).is_some(),
            (_, Product::IngressNginx) => self.annotation(REWRITE_TARGET).is_some(),
            (Owner::Ingress(ingress), Product::Other) => {
                map(&ingress.metadata.annotations).keys().any(|key| key.contains("rewrite") || key.contains("strip"))
            }
        }
    }

    /// A URL that the rule matches.
    pub fn example(&self, is_https: bool) -> Option<Url> {
        let host = if self.host.is_empty() { "localhost".to_owned() } else { self.host.replace('*', "trellis-why") };
        let url = format!("http://{host}{}", self.prefix()).parse().ok()?;
        Some(Url { is_https, ..url })
    }

    pub fn title(&self) -> String {
        match self.owner {
            Owner::Ingress(ingress) => format!("Ingress {}/{}", ingress.namespace(), ingress.name()),
            Owner::HttpRoute(route) => format!("HTTPRoute {}/{}", route.namespace(), route.name()),
        }
    }
}
