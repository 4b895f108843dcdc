//! `create ingress`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trellis_model::k8s_openapi::api::networking::v1::{
    HTTPIngressPath, IngressBackend, IngressRule, IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};

use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the Ingress
    name: String,
    /// HOST/PATH=SERVICE:PORT, then ,tls or ,tls=SECRET for HTTPS. A path that ends in * is a prefix (repeatable)
    #[arg(long, value_name = "RULE", required_unless_present = "default_backend")]
    rule: Vec<String>,
    /// Name of the IngressClass
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Where requests go that match no rule
    #[arg(long, value_name = "SERVICE:PORT")]
    default_backend: Option<String>,
    /// An annotation (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<String>,
}

struct Rule {
    host: Option<String>,
    path: HTTPIngressPath,
    /// With the Secret's name, but no hosts.
    tls: Option<IngressTLS>,
}

pub(crate) fn object(args: &Args) -> Result<Value, CliError> {
    let invalid = |flag: &str, text: &str, form: &str| CliError::Usage(format!("--{flag}={text:?}: expected {form}"));
    let mut spec = IngressSpec { ingress_class_name: args.class.clone(), ..IngressSpec::default() };
    if let Some(text) = &args.default_backend {
        spec.default_backend = Some(backend(text).ok_or_else(|| invalid("default-backend", text, "SERVICE:PORT"))?);
    }
    for text in &args.rule {
        let rule = rule(text).ok_or_else(|| invalid("rule", text, "HOST/PATH=SERVICE:PORT[,tls[=SECRET]]"))?;
        add(&mut spec, rule);
    }
    let mut annotations = BTreeMap::new();
    for text in &args.annotation {
        let (key, value) = text.split_once('=').ok_or_else(|| invalid("annotation", text, "KEY=VALUE"))?;
        annotations.insert(key, value);
    }
    let mut metadata = json!({"name": args.name});
    if !annotations.is_empty() {
        metadata["annotations"] = json!(annotations);
    }
    Ok(json!({"metadata": metadata, "spec": spec}))
}

/// Rules of one host share an entry, and so do hosts with one Secret. A host keeps its first Secret.
fn add(spec: &mut IngressSpec, Rule { host, path, tls }: Rule) {
    if let Some(tls) = tls.filter(|tls| host.is_some() || tls.secret_name.is_some()) {
        let entries = spec.tls.get_or_insert_default();
        let mut listed = entries.iter().flat_map(|entry| entry.hosts.iter().flatten());
        if !listed.any(|listed| Some(listed) == host.as_ref()) {
            let entry = find_or_push(entries, |entry| entry.secret_name == tls.secret_name, tls.clone());
            if let Some(host) = &host {
                entry.hosts.get_or_insert_default().push(host.clone());
            }
        }
    }
    let new = IngressRule { host: host.clone(), http: None };
    let rule = find_or_push(spec.rules.get_or_insert_default(), |rule| rule.host == host, new);
    rule.http.get_or_insert_default().paths.push(path);
}

fn find_or_push<T>(items: &mut Vec<T>, is_it: impl Fn(&T) -> bool, new: T) -> &mut T {
    let index = items.iter().position(is_it).unwrap_or(items.len());
    if index == items.len() {
        items.push(new);
    }
    &mut items[index]
}

fn rule(text: &str) -> Option<Rule> {
    let (route, tls) = match text.split_once(',') {
        None => (text, None),
        Some((route, "tls" | "tls=")) => (route, Some(IngressTLS::default())),
        Some((route, option)) => {
            let secret_name = Some(option.strip_prefix("tls=")?.to_owned());
            (route, Some(IngressTLS { secret_name, hosts: None }))
        }
    };
    let (location, service) = route.rsplit_once('=')?;
    let (host, path) = location.split_at(location.find('/')?);
    let (path, path_type) = path.strip_suffix('*').map_or((path, "Exact"), |prefix| (prefix, "Prefix"));
    let path = HTTPIngressPath { backend: backend(service)?, path: Some(path.into()), path_type: path_type.into() };
    Some(Rule { host: (!host.is_empty()).then(|| host.to_owned()), path, tls })
}

fn backend(text: &str) -> Option<IngressBackend> {
    let (name, port) = text.split_once(':').filter(|(name, port)| !name.is_empty() && !port.is_empty())?;
    let number = port.parse().ok();
    let port = ServiceBackendPort { name: number.is_none().then(|| port.to_owned()), number };
    let service = IngressServiceBackend { name: name.to_owned(), port: Some(port) };
    Some(IngressBackend { service: Some(service), resource: None })
}
