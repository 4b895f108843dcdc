//! `autoscale`: a HorizontalPodAutoscaler for a workload.

use serde_json::{Value, json};
use trellis_model::Quantity;

use super::choice::Choice;
use super::{Failures, select, write};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::{Loaded, Source};
use crate::session::{Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis autoscale deployment web --min=2 --max=10     # at 80% of the CPU requests
  trellis autoscale deploy/web --max=5 --cpu=500m --memory=70%";

/// Arguments of `autoscale`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Name of the autoscaler [default: the resource's]
    #[arg(long)]
    name: Option<String>,
    /// Fewest replicas
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u32).range(1..))]
    min: u32,
    /// Most replicas
    #[arg(long)]
    max: u32,
    /// Average CPU usage to aim for: a share of the requests (70%) or an amount (500m)
    #[arg(long, value_name = "TARGET", value_parser = cpu_target)]
    cpu: Option<Value>,
    /// Average memory usage to aim for: a share of the requests (70%) or an amount (200Mi)
    #[arg(long, value_name = "TARGET", value_parser = memory_target)]
    memory: Option<Value>,
    /// The same as --cpu=PERCENT%
    #[arg(long, value_name = "PERCENT", conflicts_with = "cpu")]
    cpu_percent: Option<u32>,
    #[command(flatten)]
    options: write::Options,
}

fn utilization(percent: u32) -> Value {
    json!({"type": "Utilization", "averageUtilization": percent})
}

/// As in kubectl, a bare number is in `default_unit`.
fn target(text: &str, default_unit: &str) -> Result<Value, String> {
    if let Some(Ok(percent @ 1..)) = text.strip_suffix('%').map(str::parse::<u32>) {
        return Ok(utilization(percent));
    }
    let amount = if text.parse::<f64>().is_ok() { format!("{text}{default_unit}") } else { text.to_owned() };
    match Quantity::parse(&amount) {
        Ok(quantity) if quantity.nano() > 0 => Ok(json!({"type": "AverageValue", "averageValue": amount})),
        _ => Err(format!("expected a positive percentage or amount, such as 70% or 500{default_unit}")),
    }
}

fn cpu_target(text: &str) -> Result<Value, String> {
    target(text, "m")
}

fn memory_target(text: &str) -> Result<Value, String> {
    target(text, "Mi")
}

/// Creates an autoscaler for each resource.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    if args.max < args.min {
        return Err(CliError::Usage(format!("--max={} is less than --min={}", args.max, args.min)));
    }
    let (targets, unusable) =
        Choice::default().targets_or_manifests("autoscale", &args.resources, &args.source, &session).await?;
    if let Some(t) = targets.iter().find(|t| !t.kind.has_subresource("scale")) {
        return Err(CliError::Usage(format!("{} cannot be scaled", t.kind.qualified_plural())));
    }
    let mut failures = Failures::of(&unusable);
    let mut loaded = Loaded::default();
    for (kind, object) in select(&session, &targets, None, &mut failures).await? {
        let (namespace, name) = identity(&object);
        let mut manifest = args.options.manifest(&session, Kind::AUTOSCALER, autoscaler(kind, name, &args));
        if namespace != session.namespace {
            manifest.object["metadata"]["namespace"] = json!(namespace);
        }
        loaded.manifests.push(manifest);
    }
    write::all(&session, loaded, write::Action::create("kubectl-autoscale", "autoscaled"), &args.options).await?;
    failures.end()
}

fn autoscaler(kind: Kind, name: &str, args: &Args) -> Value {
    let mut spec = json!({
        "scaleTargetRef": {"apiVersion": kind.api_version(), "kind": kind.name(), "name": name},
        "minReplicas": args.min,
        "maxReplicas": args.max,
    });
    let targets = [("cpu", args.cpu.clone().or(args.cpu_percent.map(utilization))), ("memory", args.memory.clone())];
    let metric = |(name, target): (&str, Option<Value>)| {
        target.map(|target| json!({"type": "Resource", "resource": {"name": name, "target": target}}))
    };
    let metrics: Vec<Value> = targets.into_iter().filter_map(metric).collect();
    if !metrics.is_empty() {
        spec["metrics"] = Value::Array(metrics);
    }
    json!({"metadata": {"name": args.name.as_deref().unwrap_or(name)}, "spec": spec})
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_target_is_a_percentage_or_an_amount() {
        assert_eq!(cpu_target("70%").unwrap(), utilization(70));
        assert_eq!(cpu_target("500").unwrap()["averageValue"], "500m");
        assert_eq!(memory_target("1Gi").unwrap()["averageValue"], "1Gi");
        for bad in ["0%", "-1", "much", "1.5%", ""] {
            assert!(cpu_target(bad).is_err(), "{bad}");
        }
    }
}
