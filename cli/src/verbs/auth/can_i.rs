//! `auth can-i`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{Subject, bracketed};
use crate::error::CliError;
use crate::output::{self, table};
use crate::session::Session;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Such as get, list, create, patch or delete; * for all
    #[arg(required_unless_present = "list")]
    verb: Option<String>,
    /// A type, one object, or a URL such as /metrics; * for all types
    #[arg(required_unless_present = "list", value_name = "TYPE[/NAME]|/URL")]
    resource: Option<String>,
    /// Such as log, exec or scale
    #[arg(long)]
    subresource: Option<String>,
    /// Ask about all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Print everything that is allowed in the namespace
    #[arg(long, conflicts_with_all = ["verb", "subresource", "all_namespaces", "quiet"])]
    list: bool,
    /// Print nothing
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    subject: Subject,
}

pub(crate) async fn run(session: &Session, args: &Args) -> Result<(), CliError> {
    let (Some(verb), Some(resource)) = (&args.verb, &args.resource) else {
        let spec = json!({"namespace": session.namespace});
        let review = args.subject.review(session, "SelfSubjectRulesReview", spec).await?;
        return output::print(&rules_table(&review["status"]));
    };
    let spec = if !resource.starts_with('/') {
        json!({"resourceAttributes": attributes(session, args, verb, resource).await?})
    } else if args.subresource.is_none() {
        json!({"nonResourceAttributes": {"verb": verb, "path": resource}})
    } else {
        return Err(CliError::Usage("--subresource cannot be used with a URL".into()));
    };
    let allowed = args.subject.review(session, "SelfSubjectAccessReview", spec).await?["status"]["allowed"] == true;
    if !args.quiet {
        output::print(if allowed { "yes\n" } else { "no\n" })?;
    }
    if allowed { Ok(()) } else { Err(CliError::Exit(1)) }
}

async fn attributes(session: &Session, args: &Args, verb: &str, resource: &str) -> Result<Value, CliError> {
    let (word, name) = resource.split_once('/').unwrap_or((resource, ""));
    let (group, plural, namespaced) = match session.kinds().await?.named(word) {
        Ok(kind) => (kind.group(), kind.plural(), kind.namespaced()),
        Err(_) if word == "*" => ("*", "*", true),
        Err(_) if matches!(word, "users" | "groups") => ("", word, false),
        Err(_) => {
            eprintln!("Warning: the server doesn't have a resource type {word:?}");
            let (plural, group) = word.split_once('.').unwrap_or((word, ""));
            (group, plural, true)
        }
    };
    let namespace = match (group, plural) {
        ("", "namespaces") => name,
        _ if namespaced && !args.all_namespaces => &session.namespace,
        _ => "",
    };
    Ok(json!({"verb": verb, "group": group, "resource": plural, "subresource": args.subresource,
        "namespace": namespace, "name": name}))
}

/// One row for each resource or URL, with the verbs of all rules that name it.
fn rules_table(status: &Value) -> String {
    fn texts(list: &Value) -> impl Iterator<Item = &str> {
        list.as_array().into_iter().flatten().filter_map(Value::as_str)
    }
    let mut verbs = BTreeMap::<(bool, [String; 3]), BTreeSet<&str>>::new();
    for rule in ["resourceRules", "nonResourceRules"].iter().filter_map(|field| status[field].as_array()).flatten() {
        let mut add = |is_url, resource: String, url: &str| {
            let cells =
                [output::escaped(&resource), output::escaped(&format!("[{url}]")), bracketed(&rule["resourceNames"])];
            verbs.entry((is_url, cells)).or_default().extend(texts(&rule["verbs"]));
        };
        for group in texts(&rule["apiGroups"]) {
            for resource in texts(&rule["resources"]) {
                let (plural, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
                add(false, format!("{plural}{}{group}{subresource}", if group.is_empty() { "" } else { "." }), "");
            }
        }
        texts(&rule["nonResourceURLs"]).for_each(|url| add(true, String::new(), url));
    }
    let rows: Vec<Vec<String>> = verbs
        .into_iter()
        .map(|((_, cells), verbs)| cells.into_iter().chain([bracketed(&json!(verbs))]).collect())
        .collect();
    table::render(["Resources", "Non-Resource URLs", "Resource Names", "Verbs"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_for_one_resource_share_a_row() {
        let status = json!({"resourceRules": [
            {"verbs": ["list"], "apiGroups": ["apps"], "resources": ["deployments", "deployments/scale"]},
            {"verbs": ["get"], "apiGroups": ["apps"], "resources": ["deployments"]},
            {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["a", "b"]}],
            "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/metrics"]}]});
        let table = rules_table(&status);
        let rows: Vec<String> =
            table.lines().skip(1).map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "deployments.apps [] [] [get list]",
            "deployments.apps/scale [] [] [list]",
            "secrets [] [a b] [get]",
            "[/metrics] [] [get]",
        ];
        assert_eq!(rows, expected);
    }
}
