//! `create role` and `create clusterrole`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trellis_model::rbac::GROUP as RBAC;

use crate::error::CliError;
use crate::kinds::Kinds;

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

/// A plural and its API group.
type Type<'a> = (&'a str, &'a str);

/// Resources that only the REST API serves, so that gRPC's discovery lacks them.
const REST_ONLY: [Type<'_>; 10] = [
    ("bindings", ""),
    ("events", "events.k8s.io"),
    ("localsubjectaccessreviews", AUTHORIZATION),
    ("nodes", "metrics.k8s.io"),
    ("pods", "metrics.k8s.io"),
    ("selfsubjectaccessreviews", AUTHORIZATION),
    ("selfsubjectreviews", AUTHENTICATION),
    ("selfsubjectrulesreviews", AUTHORIZATION),
    ("subjectaccessreviews", AUTHORIZATION),
    ("tokenreviews", AUTHENTICATION),
];

const STANDARD_VERBS: [&str; 10] =
    ["*", "get", "list", "watch", "create", "update", "patch", "delete", "deletecollection", "proxy"];

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the role
    name: String,
    /// Verbs that it allows, such as get,list,watch
    #[arg(long = "verb", value_name = "VERB", value_delimiter = ',', required = true)]
    verbs: Vec<String>,
    /// Types that it applies to, such as pods,pods/log,deployments.apps
    #[arg(long = "resource", value_name = "TYPE[.GROUP][/SUBRESOURCE]", value_delimiter = ',', required = true)]
    resources: Vec<String>,
    /// Limit it to the objects of this name (repeatable)
    #[arg(long = "resource-name", value_name = "NAME")]
    names: Vec<String>,
}

impl Args {
    /// Whether `kinds` lacks one of the resources.
    pub(crate) fn needs_more_than(&self, kinds: &Kinds) -> bool {
        self.resources.iter().any(|text| served(split_subresource(text).0, kinds).is_none())
    }
}

/// The only resources to which a verb applies, if it is limited.
fn resources_of(verb: &str) -> Option<&'static [Type<'static>]> {
    match verb {
        "bind" | "escalate" => Some(&[("roles", RBAC), ("clusterroles", RBAC)]),
        "impersonate" => {
            Some(&[("users", ""), ("groups", ""), ("serviceaccounts", ""), ("userextras", AUTHENTICATION)])
        }
        _ => None,
    }
}

/// A role with one rule for each API group.
pub(crate) fn object(args: &Args, kinds: &Kinds) -> Result<Value, CliError> {
    let verbs = distinct_or_all(&args.verbs);
    for verb in verbs.iter().filter(|verb| !STANDARD_VERBS.contains(verb) && resources_of(verb).is_none()) {
        eprintln!("Warning: {verb:?} is not a standard resource verb");
    }
    let mut by_group = BTreeMap::<&str, Vec<String>>::new();
    for text in distinct_or_all(&args.resources) {
        let (word, subresource) = split_subresource(text);
        let (plural, group) = resolve(word, &verbs, kinds)?;
        let resource = format!("{plural}{}", subresource.trim_end_matches('/'));
        let resources = by_group.entry(group).or_default();
        if !resources.contains(&resource) {
            resources.push(resource);
        }
    }
    let rule = |(group, resources)| {
        let mut rule = json!({"apiGroups": [group], "resources": resources, "verbs": verbs});
        if !args.names.is_empty() {
            rule["resourceNames"] = json!(distinct(&args.names));
        }
        rule
    };
    Ok(json!({"metadata": {"name": args.name}, "rules": by_group.into_iter().map(rule).collect::<Vec<_>>()}))
}

/// `pods/log` as `pods` and `/log`.
fn split_subresource(text: &str) -> (&str, &str) {
    text.split_at(text.find('/').unwrap_or(text.len()))
}

fn distinct(words: &[String]) -> Vec<&str> {
    let is_first = |(at, word): &(usize, &String)| !words[..*at].contains(word);
    words.iter().enumerate().filter(is_first).map(|(_, word)| word.as_str()).collect()
}

fn distinct_or_all(words: &[String]) -> Vec<&str> {
    if words.iter().any(|word| word == "*") { vec!["*"] } else { distinct(words) }
}

fn resolve<'a>(word: &'a str, verbs: &[&str], kinds: &Kinds) -> Result<Type<'a>, CliError> {
    let written = word.split_once('.').unwrap_or((word, ""));
    if written.0 == "*" {
        return Ok(written);
    }
    let found = served(word, kinds);
    let (plural, group) = found.unwrap_or(written);
    let mut is_known = found.is_some();
    for verb in verbs {
        let Some(allowed) = resources_of(verb) else { continue };
        if !allowed.contains(&(plural, group)) {
            return Err(CliError::Usage(format!("the verb {verb:?} does not apply to {word:?}")));
        }
        is_known = true;
    }
    // Without a server, a type with a group may be a custom resource.
    if is_known || !kinds.discovered && !group.is_empty() {
        return Ok((plural, group));
    }
    kinds.named(word).map(|kind| (kind.plural(), kind.group()))
}

/// The served resource that a word names. As in kubectl, the beginning of its group is enough.
fn served(word: &str, kinds: &Kinds) -> Option<Type<'static>> {
    let (name, group) = word.split_once('.').unwrap_or((word, ""));
    let groups = kinds.iter().map(|kind| kind.group()).filter(|full| !group.is_empty() && full.starts_with(group));
    let mut spellings = std::iter::once(word.to_owned()).chain(groups.map(|full| format!("{name}.{full}")));
    match spellings.find_map(|spelling| kinds.named(&spelling).ok()) {
        Some(kind) => Some((kind.plural(), kind.group())),
        None => REST_ONLY.into_iter().find(|(plural, full)| *plural == name && full.starts_with(group)),
    }
}
