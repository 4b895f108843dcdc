//! `top`: the CPU and memory usage of Pods and nodes.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use serde_json::Value;
use trellis_model::Quantity;
use trellis_proto::api::{NodeSample, ResourceUsage, SampleRequest};

use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, table::Table};
use crate::selector::{SelectorFlag, query_text};
use crate::session::{Query, Session, identity, warn};
use crate::target::Target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis top nodes
  trellis top pods -A --sort-by=memory
  trellis top pod web-1 --containers";

const CPU: &str = "CPU(cores)";
const MEMORY: &str = "MEMORY(bytes)";

/// Arguments of `top`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(subcommand)]
    subject: Subject,
    /// Label selector, such as app=web
    #[arg(short = 'l', long, global = true)]
    selector: Option<SelectorFlag>,
    /// Show the highest usage first
    #[arg(long, global = true, value_enum)]
    sort_by: Option<SortBy>,
    /// Omit the header line
    #[arg(long, global = true)]
    no_headers: bool,
}

#[derive(clap::Subcommand, Debug)]
enum Subject {
    /// Show the usage of Pods
    #[command(aliases = ["pods", "po"])]
    Pod {
        /// Only this Pod
        name: Option<String>,
        /// Show Pods of all namespaces
        #[arg(short = 'A', long, conflicts_with = "name")]
        all_namespaces: bool,
        /// Show one line for each container
        #[arg(long)]
        containers: bool,
    },
    /// Show the usage of nodes, and its share of what is allocatable
    #[command(aliases = ["nodes", "no"])]
    Node {
        /// Only this node
        name: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SortBy {
    Cpu,
    Memory,
}

/// A line of the table, and what it is sorted by.
struct Line {
    cells: Vec<String>,
    usage: ResourceUsage,
}

fn amounts(usage: &ResourceUsage) -> [String; 2] {
    [format!("{}m", usage.cpu_nanocores.div_ceil(1_000_000)), format!("{}Mi", usage.memory_bytes >> 20)]
}

/// Prints the table. Nodes that do not answer get a warning.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (kind, name, all_namespaces) = match &args.subject {
        Subject::Pod { name, all_namespaces, .. } => (Kind::POD, name, *all_namespaces),
        Subject::Node { name } => (Kind::NODE, name, false),
    };
    let namespace = session.namespace_for(kind, all_namespaces);
    let objects = match name {
        Some(_) if args.selector.as_ref().and_then(SelectorFlag::get).is_some() => {
            return Err(CliError::Usage("give a name or --selector, not both".into()));
        }
        Some(name) => vec![session.get(kind, &session.namespace, name).await?],
        None => {
            let query =
                Query { namespace: namespace.clone(), labels: query_text(args.selector.as_ref()), ..Query::default() };
            session.list(kind, &query).await?.0
        }
    };
    if objects.is_empty() {
        super::nothing_found(&session, &[Target::new(kind, None)], all_namespaces);
        return Ok(());
    }
    let node = if kind == Kind::POD { "/spec/nodeName" } else { "/metadata/name" };
    let nodes: BTreeSet<&str> = objects.iter().filter_map(|object| object.pointer(node)?.as_str()).collect();
    let nodes = nodes.into_iter().map(str::to_owned).collect();
    let request = SampleRequest { nodes, namespace: namespace.unwrap_or_default(), omit_pods: kind == Kind::NODE };
    let samples = sample(&session, request).await?;
    let (headers, mut lines) = match args.subject {
        Subject::Pod { containers, .. } => pod_table(&objects, &samples, all_namespaces, containers),
        Subject::Node { .. } => node_table(&objects, &samples),
    };
    if lines.is_empty() {
        return Err(CliError::Local("metrics not available: none of the Pods has a running container".into()));
    }
    lines.sort_by_cached_key(|line| {
        let amount = args.sort_by.map(|by| match by {
            SortBy::Cpu => line.usage.cpu_nanocores,
            SortBy::Memory => line.usage.memory_bytes,
        });
        (Reverse(amount), line.cells.clone())
    });
    let rows: Vec<Vec<String>> = lines.into_iter().map(|line| line.cells).collect();
    output::print(&output::escaped(&Table::new(headers).render(&rows, !args.no_headers)))
}

async fn sample(session: &Session, request: SampleRequest) -> Result<Vec<NodeSample>, CliError> {
    if request.nodes.is_empty() {
        return Ok(Vec::new());
    }
    let conn = session.conn()?;
    let call = conn.call(|_| async { conn.metrics().sample(request.clone()).await });
    let samples = call.await?.into_inner().nodes;
    let errors: Vec<String> = samples.iter().map(|node| node.error.clone()).filter(|error| !error.is_empty()).collect();
    if errors.len() == samples.len() {
        return Err(CliError::Local(format!("metrics not available: {}", errors.join("; "))));
    }
    warn(&errors);
    Ok(samples)
}

fn pod_table(
    pods: &[Value],
    samples: &[NodeSample],
    namespaces: bool,
    containers: bool,
) -> (Vec<&'static str>, Vec<Line>) {
    let wanted: HashSet<&str> = pods.iter().filter_map(|pod| pod["metadata"]["uid"].as_str()).collect();
    let mut lines = Vec::new();
    for pod in samples.iter().flat_map(|node| &node.pods).filter(|pod| wanted.contains(pod.uid.as_str())) {
        let line = |container: Option<&String>, usage: ResourceUsage| {
            let names = namespaces.then_some(&pod.namespace).into_iter().chain([&pod.name]).chain(container);
            Line { cells: names.cloned().chain(amounts(&usage)).collect(), usage }
        };
        let each = pod.containers.iter().map(|container| (&container.name, container.usage.unwrap_or_default()));
        if containers {
            lines.extend(each.map(|(name, usage)| line(Some(name), usage)));
        } else {
            let total = each.fold(ResourceUsage::default(), |sum, (_, usage)| ResourceUsage {
                cpu_nanocores: sum.cpu_nanocores.saturating_add(usage.cpu_nanocores),
                memory_bytes: sum.memory_bytes.saturating_add(usage.memory_bytes),
                ..usage
            });
            lines.push(line(None, total));
        }
    }
    let optional = [namespaces.then_some("NAMESPACE"), containers.then_some("POD")];
    (optional.into_iter().flatten().chain(["NAME", CPU, MEMORY]).collect(), lines)
}

fn node_table(nodes: &[Value], samples: &[NodeSample]) -> (Vec<&'static str>, Vec<Line>) {
    let line = |node: &Value| {
        let name = identity(node).1.to_owned();
        let unknown = || "<unknown>".to_owned();
        let Some(usage) = samples.iter().find(|sample| sample.name == name).and_then(|sample| sample.usage) else {
            return Line {
                cells: vec![name, unknown(), unknown(), unknown(), unknown()],
                usage: ResourceUsage::default(),
            };
        };
        let share = |resource: &str, nano: i128| {
            let allocatable = node["status"]["allocatable"][resource].as_str().and_then(|q| Quantity::parse(q).ok());
            allocatable.and_then(|all| (nano * 100).checked_div(all.nano())).map_or_else(unknown, |n| format!("{n}%"))
        };
        let [cpu, memory] = amounts(&usage);
        let cpu_share = share("cpu", usage.cpu_nanocores.into());
        let memory_share = share("memory", i128::from(usage.memory_bytes) * 1_000_000_000);
        Line { cells: vec![name, cpu, cpu_share, memory, memory_share], usage }
    };
    (vec!["NAME", CPU, "CPU(%)", MEMORY, "MEMORY(%)"], nodes.iter().map(line).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trellis_proto::api::{ContainerSample, PodSample};

    use super::*;

    fn text((headers, lines): (Vec<&str>, Vec<Line>)) -> Vec<String> {
        std::iter::once(headers.join(" ")).chain(lines.iter().map(|line| line.cells.join(" "))).collect()
    }

    #[test]
    fn pods_sum_their_containers_and_nodes_show_a_share() {
        let usage = Some(ResourceUsage { cpu_nanocores: 250_000_000, memory_bytes: 64 << 20, window_millis: 1000 });
        let containers = ["a", "b"].map(|name| ContainerSample { name: name.into(), usage }).to_vec();
        let pod = |uid: &str| PodSample {
            namespace: "ns".into(),
            name: "web".into(),
            uid: uid.into(),
            containers: containers.clone(),
        };
        let samples =
            [NodeSample { name: "n1".into(), usage, pods: vec![pod("u1"), pod("other")], error: String::new() }];
        let pods = [json!({"metadata": {"uid": "u1"}})];
        assert_eq!(text(pod_table(&pods, &samples, false, false)), ["NAME CPU(cores) MEMORY(bytes)", "web 500m 128Mi"]);
        assert_eq!(text(pod_table(&pods, &samples, true, true))[1..], ["ns web a 250m 64Mi", "ns web b 250m 64Mi"]);
        let node = |name: &str| json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "2", "memory": "256Mi"}}});
        let table = text(node_table(&[node("n1"), node("n2")], &samples));
        assert_eq!(table[1..], ["n1 250m 12% 64Mi 25%", "n2 <unknown> <unknown> <unknown> <unknown>"]);
    }
}
