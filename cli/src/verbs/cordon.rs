//! `cordon` and `uncordon`: whether a node takes new Pods.

use serde_json::{Value, json};
use trellis_client::Patch;

use super::{DryRun, Failures, select_all};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::selector::SelectorFlag;
use crate::session::{Session, identity};
use crate::target::Target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis cordon n1
  trellis cordon -l zone=a";
pub(crate) const UNCORDON_EXAMPLES: &str = "Examples:
  trellis uncordon n1 n2";

/// Arguments of `cordon` and `uncordon`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Node names
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Label selector for nodes, such as zone=a
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
}

/// Nodes by name or label; one of the two must be given.
pub(crate) fn targets(nodes: &[String], selector: Option<&SelectorFlag>) -> Result<Vec<Target>, CliError> {
    let strip = |n: &String| n.split_once('/').map_or(n.clone(), |(_, n)| n.to_owned());
    if nodes.is_empty() {
        selector.map(|flag| flag.required("-l")).transpose()?;
    }
    match (nodes.is_empty(), selector.and_then(SelectorFlag::get).is_none()) {
        (true, true) => Err(CliError::Usage("specify a node name or a selector (-l)".into())),
        (false, false) => Err(CliError::Usage("cannot specify both node names and a selector (-l)".into())),
        (true, false) => Ok(vec![Target::new(Kind::NODE, None)]),
        (false, true) => Ok(nodes.iter().map(|n| Target::new(Kind::NODE, Some(strip(n)))).collect()),
    }
}

/// Cordons or uncordons.
pub(crate) async fn run(session: Session, args: Args, on: bool) -> Result<(), CliError> {
    let mut failures = Failures::new();
    let targets = targets(&args.nodes, args.selector.as_ref())?;
    // As kubectl: here, and for a drain, a name that means nothing stops everything.
    for (_, node) in select_all(&session, &targets, args.selector.as_ref()).await? {
        failures.take(set(&session, &node, on, args.dry_run).await)?;
    }
    failures.end()
}

/// Sets spec.unschedulable of a node, and says so.
pub(crate) async fn set(session: &Session, node: &Value, on: bool, dry_run: DryRun) -> Result<(), CliError> {
    let name = identity(node).1;
    let word = if on { "cordoned" } else { "uncordoned" };
    if (node["spec"]["unschedulable"] == true) == on {
        return output::print(&format!("node/{name} already {word}\n"));
    }
    let value = if on { Value::Bool(true) } else { Value::Null };
    let patch = json!({"spec": {"unschedulable": value}});
    let nodes = session.api(Kind::NODE, "")?;
    session.run_and_warn(nodes.patch(name, &dry_run.patch_params("kubectl"), &Patch::Merge(patch))).await?;
    output::print(&format!("node/{name} {word}{}\n", dry_run.suffix()))
}
