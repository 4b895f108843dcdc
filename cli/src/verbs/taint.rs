//! `taint`: add, change and remove taints of nodes.

use futures::StreamExt;
use serde_json::{Value, json};
use trellis_client::{Patch, Written};

use super::choice::Choice;
use super::concurrent::{self, Subject};
use super::printer::Printer;
use super::{DryRun, Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{Output, OutputParser};
use crate::selector::SelectorFlag;
use crate::session::{self, Session, identity};
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis taint nodes n1 dedicated=gpu:NoSchedule
  trellis taint node n1 dedicated:NoSchedule-    # remove one taint
  trellis taint node n1 dedicated-               # remove every taint with the key";

/// Arguments of `taint`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// node NAME… and KEY[=VALUE]:EFFECT to add, KEY[:EFFECT]- to remove
    #[arg(value_name = "NODE|TAINT", required = true)]
    args: Vec<String>,
    /// Overwrite existing taints
    #[arg(long)]
    overwrite: bool,
    /// All nodes
    #[arg(long)]
    all: bool,
    /// Label selector for nodes, such as zone=a
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, value_parser = OutputParser::Write)]
    output: Option<Output>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Edit {
    Add { key: String, value: String, effect: String },
    Remove { key: String, effect: Option<String> },
}

fn edit(text: &str) -> Result<Edit, CliError> {
    let bad = || {
        CliError::Usage(format!(
            "invalid taint {text:?}: write KEY=VALUE:EFFECT or KEY:EFFECT to add, KEY:EFFECT- or KEY- to remove; EFFECT is NoSchedule, PreferNoSchedule or NoExecute"
        ))
    };
    let known = |e: &str| matches!(e, "NoSchedule" | "PreferNoSchedule" | "NoExecute");
    let (body, remove) = text.strip_suffix('-').map_or((text, false), |t| (t, true));
    let (left, effect) = match body.split_once(':') {
        Some((l, e)) if known(e) => (l, Some(e.to_owned())),
        Some(_) => return Err(bad()),
        None => (body, None),
    };
    let (key, value) = left.split_once('=').unwrap_or((left, ""));
    if key.is_empty() {
        return Err(bad());
    }
    match (remove, effect) {
        (true, effect) => Ok(Edit::Remove { key: key.to_owned(), effect }),
        (false, Some(effect)) => Ok(Edit::Add { key: key.to_owned(), value: value.to_owned(), effect }),
        (false, None) => Err(bad()),
    }
}

/// The taints after the edits, or why they cannot be made.
fn edited(before: &[Value], edits: &[Edit], overwrite: bool) -> Result<Vec<Value>, String> {
    let mut out = before.to_vec();
    for e in edits {
        match e {
            Edit::Remove { key, effect } => {
                let count = out.len();
                out.retain(|t| t["key"] != *key || effect.as_ref().is_some_and(|e| t["effect"] != **e));
                if out.len() == count {
                    let shown = effect.as_ref().map_or(key.clone(), |e| format!("{key}:{e}"));
                    return Err(format!("taint {shown:?} not found"));
                }
            }
            Edit::Add { key, value, effect } => {
                let mut taint = json!({"key": key, "effect": effect});
                if !value.is_empty() {
                    taint["value"] = json!(value);
                }
                match out.iter_mut().find(|t| t["key"] == **key && t["effect"] == **effect) {
                    Some(_) if !overwrite => {
                        return Err(format!("already has {key} taint(s) with same effect(s) and --overwrite is false"));
                    }
                    Some(t) => *t = taint,
                    None => out.push(taint),
                }
            }
        }
    }
    Ok(out)
}

/// Edits the taints of each node.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (resources, changes) = target::split_changes(&taint_words(&args.args));
    let choice = Choice { labels: args.selector.as_ref(), all: args.all, ..Choice::default() };
    let targets = choice.targets(&session, &resources).await?;
    if targets.iter().any(|t| t.kind != Kind::NODE) {
        return Err(CliError::Usage("only nodes have taints: `trellis taint node NAME …`".into()));
    }
    if changes.is_empty() {
        return Err(CliError::Usage("at least one taint update is required".into()));
    }
    let edits: Vec<Edit> = changes.iter().map(|c| edit(c)).collect::<Result<_, _>>()?;
    let only_removes = edits.iter().all(|e| matches!(e, Edit::Remove { .. }));
    let done = if only_removes { "untainted" } else { "tainted" };
    let mut printer = Printer::new(args.output.as_ref(), args.dry_run);
    let mut failures = Failures::new();
    let nodes = select(&session, &targets, args.selector.as_ref(), &mut failures).await?;
    let mut results = concurrent::calls(
        &nodes,
        |(kind, node)| Subject::of(*kind, node),
        |(_, node)| one(&session, identity(node).1, &edits, &args),
    );
    while let Some((_, result)) = results.next().await {
        if let Some(written) = failures.take(result)? {
            session::warn(&written.warnings);
            printer.add(Kind::NODE, written.object, done)?;
        }
    }
    printer.end()?;
    failures.end()
}

/// A taint to add without value (`k:NoSchedule`) has neither `=` nor a trailing `-`: mark it.
fn taint_words(args: &[String]) -> Vec<String> {
    args.iter()
        .map(|a| match a.split_once(':') {
            Some((k, e)) if !k.contains('=') && !e.ends_with('-') => format!("{k}=:{e}"),
            _ => a.clone(),
        })
        .collect()
}

async fn one(session: &Session, name: &str, edits: &[Edit], args: &Args) -> Result<Written, CliError> {
    let params = args.dry_run.patch_params("kubectl-taint");
    let nodes = session.api(Kind::NODE, "")?;
    unless_changed(async || {
        let node = session.get(Kind::NODE, "", name).await?;
        let before = node["spec"]["taints"].as_array().cloned().unwrap_or_default();
        let after =
            edited(&before, edits, args.overwrite).map_err(|e| CliError::Local(format!("node {name:?}: {e}")))?;
        // The revision makes a list that changed meanwhile a conflict instead of a lost taint.
        let patch = json!({
            "metadata": {"resourceVersion": node["metadata"]["resourceVersion"]},
            "spec": {"taints": if after.is_empty() { Value::Null } else { Value::Array(after) }},
        });
        session.run(nodes.patch(name, &params, &Patch::Merge(patch))).await
    })
    .await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn edits() {
        let add = |k: &str, v: &str, e: &str| Edit::Add { key: k.into(), value: v.into(), effect: e.into() };
        assert_eq!(edit("k=v:NoSchedule").unwrap(), add("k", "v", "NoSchedule"));
        assert_eq!(edit("k:NoExecute").unwrap(), add("k", "", "NoExecute"));
        assert_eq!(edit("k-").unwrap(), Edit::Remove { key: "k".into(), effect: None });
        assert_eq!(edit("k:NoExecute-").unwrap(), Edit::Remove { key: "k".into(), effect: Some("NoExecute".into()) });
        for bad in ["k", "k=v", ":NoSchedule", "k:Never", "-"] {
            assert!(edit(bad).is_err(), "{bad}");
        }
        assert_eq!(taint_words(&["k:NoSchedule".into(), "k:NoSchedule-".into()]), ["k=:NoSchedule", "k:NoSchedule-"]);
    }

    #[test]
    fn lists() {
        let a = json!({"key":"a","value":"1","effect":"NoSchedule"});
        let add = edit("a=2:NoSchedule").unwrap();
        assert!(edited(std::slice::from_ref(&a), std::slice::from_ref(&add), false).is_err());
        let got = edited(std::slice::from_ref(&a), &[add], true).unwrap();
        assert_eq!(got, [json!({"key":"a","effect":"NoSchedule","value":"2"})]);
        assert_eq!(edited(std::slice::from_ref(&a), &[edit("a-").unwrap()], false).unwrap(), Vec::<Value>::new());
        assert!(edited(&[a], &[edit("a:NoExecute-").unwrap()], false).is_err());
    }
}
