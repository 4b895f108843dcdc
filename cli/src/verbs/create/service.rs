//! `create service`.

use std::num::NonZeroU16;

use serde_json::{Value, json};

use crate::error::CliError;
use crate::verbs::expose::{ServiceType, port_or_name};

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Type of the Service
    #[arg(value_enum, ignore_case = true, value_name = "TYPE")]
    service_type: ServiceType,
    /// Name of the Service
    name: String,
    /// A port, and the number or name of its target port (repeatable, or comma-separated)
    #[arg(long, value_name = "PORT[:TARGET]", value_delimiter = ',')]
    tcp: Vec<String>,
    /// Cluster IP to request, or None for a headless Service (clusterip only)
    #[arg(long, value_name = "IP")]
    clusterip: Option<String>,
    /// Node port to request for the first port (nodeport only)
    #[arg(long, value_name = "PORT")]
    node_port: Option<u16>,
    /// DNS name that the Service resolves to (externalname only)
    #[arg(long, value_name = "NAME")]
    external_name: Option<String>,
}

pub(crate) fn object(args: &Args) -> Result<Value, CliError> {
    for (flag, given, only_for) in [
        ("--clusterip", args.clusterip.is_some(), ServiceType::ClusterIp),
        ("--node-port", args.node_port.is_some(), ServiceType::NodePort),
        ("--external-name", args.external_name.is_some(), ServiceType::ExternalName),
    ] {
        if given && args.service_type != only_for {
            return Err(CliError::Usage(format!("{flag} is only for Services of type {}", only_for.name())));
        }
    }
    let labels = json!({"app": args.name});
    let mut spec = json!({"type": args.service_type.name(), "selector": labels});
    if args.service_type == ServiceType::ExternalName {
        let name = args.external_name.as_ref().ok_or_else(|| CliError::Usage("--external-name is required".into()))?;
        spec["externalName"] = json!(name);
    } else if args.tcp.is_empty() && args.clusterip.as_deref() != Some("None") {
        return Err(CliError::Usage("at least one --tcp=PORT[:TARGET] is required".into()));
    }
    if let Some(ip) = &args.clusterip {
        spec["clusterIP"] = json!(ip);
    }
    let mut ports = args.tcp.iter().map(|text| port(text)).collect::<Result<Vec<_>, _>>()?;
    if let (Some(first), Some(node_port)) = (ports.first_mut(), args.node_port) {
        first["nodePort"] = json!(node_port);
    }
    if !ports.is_empty() {
        spec["ports"] = Value::Array(ports);
    }
    Ok(json!({"metadata": {"name": args.name, "labels": labels}, "spec": spec}))
}

fn port(text: &str) -> Result<Value, CliError> {
    let (port, target) = text.split_once(':').unwrap_or((text, text));
    let invalid = |_| CliError::Usage(format!("--tcp={text}: the port must be a number from 1 to 65535"));
    let port: NonZeroU16 = port.parse().map_err(invalid)?;
    Ok(json!({"name": text.replace(':', "-"), "port": port, "protocol": "TCP", "targetPort": port_or_name(target)}))
}
