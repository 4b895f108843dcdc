//! `expose`: a Service for the Pods of a workload, a Pod or another Service.

use serde_json::{Map, Value, json};

use super::choice::Choice;
use super::{Failures, select, write};
use crate::error::CliError;
use crate::kinds::{self, Kind};
use crate::manifest::{Loaded, Source};
use crate::output;
use crate::session::{Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis expose deployment web --port=80 --target-port=8080
  trellis expose deploy/web --type=NodePort        # every port that its containers declare
  trellis expose service/web --name=web-tls --port=443 --target-port=8443";

/// The values of `spec.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "lower")]
pub(crate) enum ServiceType {
    ClusterIp,
    NodePort,
    LoadBalancer,
    ExternalName,
}

impl ServiceType {
    pub fn name(self) -> &'static str {
        match self {
            ServiceType::ClusterIp => "ClusterIP",
            ServiceType::NodePort => "NodePort",
            ServiceType::LoadBalancer => "LoadBalancer",
            ServiceType::ExternalName => "ExternalName",
        }
    }
}

/// Arguments of `expose`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Name of the Service [default: the resource's]
    #[arg(long)]
    name: Option<String>,
    /// Ports of the Service [default: the resource's]
    #[arg(long, value_delimiter = ',')]
    port: Vec<u16>,
    /// Number or name of the container port [default: the same as the port]
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol of the ports [default: the resource's, or TCP]
    #[arg(long, value_parser = ["TCP", "UDP", "SCTP"], ignore_case = true)]
    protocol: Option<String>,
    /// Type of the Service [default: clusterip]
    #[arg(long = "type", value_name = "TYPE", value_enum, ignore_case = true)]
    service_type: Option<ServiceType>,
    /// Labels of the Pods to select [default: the resource's selector]
    #[arg(long, value_name = "KEY=VALUE,…")]
    selector: Option<String>,
    /// Labels of the Service [default: the resource's]
    #[arg(short, long, value_name = "KEY=VALUE,…")]
    labels: Option<String>,
    /// Cluster IP to request, or None for a headless Service
    #[arg(long, value_name = "IP")]
    cluster_ip: Option<String>,
    /// Additional IP on which nodes accept traffic for the Service
    #[arg(long, value_name = "IP")]
    external_ip: Option<String>,
    /// Load balancer IP to request
    #[arg(long, value_name = "IP")]
    load_balancer_ip: Option<String>,
    /// Whether each client keeps reaching the same Pod
    #[arg(long, value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
    #[command(flatten)]
    options: write::Options,
}

/// Creates a Service for each resource.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (targets, unusable) =
        Choice::default().targets_or_manifests("expose", &args.resources, &args.source, &session).await?;
    if let Some(t) = targets.iter().find(|t| t.kind != Kind::SERVICE && t.kind.pod_spec_pointer().is_none()) {
        return Err(CliError::Usage(format!("cannot expose a {}", t.kind)));
    }
    let mut failures = Failures::of(&unusable);
    let mut loaded = Loaded::default();
    for (kind, object) in select(&session, &targets, None, &mut failures).await? {
        let failed = |why| CliError::Local(format!("cannot expose {}: {why}", output::name_of(kind, &object)));
        if let Some(service) = failures.take(service(kind, &object, &args).map_err(failed))? {
            let mut manifest = args.options.manifest(&session, Kind::SERVICE, service);
            if identity(&object).0 != session.namespace {
                manifest.object["metadata"]["namespace"] = json!(identity(&object).0);
            }
            loaded.manifests.push(manifest);
        }
    }
    write::all(&session, loaded, write::Action::create("kubectl-expose", "exposed"), &args.options).await?;
    failures.end()
}

/// A target port: a number if it is one, otherwise a name.
pub(crate) fn port_or_name(text: &str) -> Value {
    text.parse::<u32>().map_or_else(|_| json!(text), Value::from)
}

/// Parses `a=b,c=d`, the value of `flag`.
pub(crate) fn label_map(flag: &str, text: &str) -> Result<Value, String> {
    let pair = |pair: &str| match pair.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.trim().to_owned(), json!(value.trim()))),
        _ => Err(format!("{flag}={pair}: expected KEY=VALUE")),
    };
    text.split(',').filter(|p| !p.is_empty()).map(pair).collect::<Result<Map<_, _>, _>>().map(Value::Object)
}

fn service(kind: Kind, object: &Value, args: &Args) -> Result<Value, String> {
    let selector = match &args.selector {
        Some(text) if text.split(',').all(|pair| pair.trim().is_empty()) => return Err("the selector is empty".into()),
        Some(text) => label_map("--selector", text)?,
        None => selector(kind, object)?,
    };
    let mut spec = json!({"selector": selector});
    let ports = ports(&declared_ports(kind, object), args);
    if !ports.is_empty() {
        spec["ports"] = Value::Array(ports);
    } else if args.cluster_ip.as_deref() != Some("None") {
        return Err("it declares no ports; specify --port".into());
    }
    let optional = [
        ("type", json!(args.service_type.map(ServiceType::name))),
        ("clusterIP", json!(args.cluster_ip)),
        ("externalIPs", json!(args.external_ip.as_ref().map(|ip| [ip]))),
        ("loadBalancerIP", json!(args.load_balancer_ip)),
        ("sessionAffinity", json!(args.session_affinity)),
    ];
    for (field, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
        spec[field] = value;
    }
    let name = args.name.clone().unwrap_or_else(|| identity(object).1.chars().take(63).collect());
    let mut service = json!({"metadata": {"name": name}, "spec": spec});
    let labels = args.labels.as_ref().map(|text| label_map("--labels", text)).transpose()?;
    if let Some(labels) = labels.or_else(|| object["metadata"].get("labels").cloned()) {
        service["metadata"]["labels"] = labels;
    }
    Ok(service)
}

fn selector(kind: Kind, object: &Value) -> Result<Value, String> {
    let own = if kind == Kind::POD { object["metadata"].get("labels") } else { kind.selector_of(object) };
    match own.filter(|s| s.as_object().is_some_and(|m| !m.is_empty())) {
        None if kind == Kind::POD => Err("the Pod has no labels; add one, or specify --selector".into()),
        None => Err("it has no selector; specify --selector".into()),
        Some(s) if s["matchExpressions"].as_array().is_some_and(|e| !e.is_empty()) => {
            Err("a Service cannot select by matchExpressions; specify --selector".into())
        }
        Some(s) if kinds::is_label_selector(s) => Ok(s["matchLabels"].clone()),
        Some(s) => Ok(s.clone()),
    }
}

/// The distinct ports of a Service or of a Pod spec's containers, with their protocols.
fn declared_ports(kind: Kind, object: &Value) -> Vec<(u64, String)> {
    let list = |v: &Value| v.as_array().cloned().unwrap_or_default();
    let (entries, field) = match kind.pod_spec_pointer().and_then(|at| object.pointer(at)) {
        Some(spec) => (list(&spec["containers"]).iter().flat_map(|c| list(&c["ports"])).collect(), "containerPort"),
        None => (list(&object["spec"]["ports"]), "port"),
    };
    let mut out = Vec::new();
    for entry in entries {
        let port = entry[field].as_u64().map(|n| (n, entry["protocol"].as_str().unwrap_or("TCP").to_owned()));
        out.extend(port.filter(|port| !out.contains(port)));
    }
    out
}

fn ports(declared: &[(u64, String)], args: &Args) -> Vec<Value> {
    let mut chosen = if args.port.is_empty() { declared.to_vec() } else { Vec::new() };
    for port in args.port.iter().map(|p| u64::from(*p)) {
        let same: Vec<_> = declared.iter().filter(|(p, _)| *p == port).cloned().collect();
        chosen.extend(if same.is_empty() { vec![(port, "TCP".to_owned())] } else { same });
    }
    if let Some(protocol) = &args.protocol {
        chosen.iter_mut().for_each(|(_, p)| *p = protocol.to_uppercase());
        chosen.dedup();
    }
    let entry = |(i, (port, protocol)): (usize, &(u64, String))| {
        let target = args.target_port.as_deref().map_or(json!(port), port_or_name);
        let mut entry = json!({"port": port, "protocol": protocol, "targetPort": target});
        if chosen.len() > 1 {
            entry["name"] = json!(format!("port-{}", i + 1));
        }
        entry
    };
    chosen.iter().enumerate().map(entry).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    fn exposed(kind: Kind, object: &Value, flags: &str) -> Result<Value, String> {
        let args = P::parse_from(["x"].into_iter().chain(flags.split_whitespace())).a;
        service(kinds::builtin::all().complete(kind), object, &args)
    }

    #[test]
    fn ports_selector_and_labels_come_from_the_resource() {
        let containers =
            json!([{"ports": [{"containerPort": 80}]}, {"ports": [{"containerPort": 53, "protocol": "UDP"}]}]);
        let mut web = json!({"metadata": {"name": "web", "labels": {"tier": "a"}},
            "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": {"spec": {"containers": containers}}}});
        let ports = json!([{"name": "port-1", "port": 80, "protocol": "TCP", "targetPort": 80},
            {"name": "port-2", "port": 53, "protocol": "UDP", "targetPort": 53}]);
        let service = exposed(Kind::DEPLOYMENT, &web, "").unwrap();
        assert_eq!(service, json!({"metadata": web["metadata"], "spec": {"selector": {"app": "web"}, "ports": ports}}));
        assert_eq!(exposed(Kind::SERVICE, &service, "").unwrap(), service);
        let one = exposed(Kind::DEPLOYMENT, &web, "--port=53 --target-port=dns --type=NodePort").unwrap();
        assert_eq!(one["spec"]["ports"], json!([{"port": 53, "protocol": "UDP", "targetPort": "dns"}]));
        assert_eq!(one["spec"]["type"], "NodePort");
        web["spec"]["selector"]["matchExpressions"] = json!([{"key": "a", "operator": "Exists"}]);
        assert!(exposed(Kind::DEPLOYMENT, &web, "").unwrap_err().contains("matchExpressions"));
    }

    #[test]
    fn a_pod_needs_labels_and_a_port_unless_the_service_is_headless() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{}]}});
        assert!(exposed(Kind::POD, &pod, "--port=1").unwrap_err().contains("no labels"));
        assert!(exposed(Kind::POD, &pod, "--selector=a=b").unwrap_err().contains("--port"));
        let headless = exposed(Kind::POD, &pod, "--selector=a=b --cluster-ip=None").unwrap();
        assert_eq!(headless["spec"], json!({"selector": {"a": "b"}, "clusterIP": "None"}));
    }
}
