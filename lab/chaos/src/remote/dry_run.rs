//! `--dry-run`: what a test would do to the cluster, and the permissions that it needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    net::Ipv4Addr,
};

use super::permissions::Permissions;
use crate::{
    Error, Result,
    admission::{adapt, guard, review},
    application::manifests::Manifests,
    backend::{
        ChaosTarget, KubeContext,
        context::{NAMESPACE, helpers},
    },
    cluster::Client,
    dependencies::Graph,
    derive::{Subject, preview},
    faults::dns_server,
    report::printable,
    runner,
    scenario::{Action, Check, Probe, Scenario, document},
};

const DURING_DRAIN: &str =
    "during a drain, a ConfigMap, ClusterRole and ClusterRoleBinding: the helpers may get and patch that Node";
const DURING_ROLLOUT: &str = "during a rollout, a ConfigMap, Role and RoleBinding: the helpers may get and patch that \
                              workload, and get and delete a StatefulSet's Pods";

/// Like [`dry_run`], for an application without a scenario.
pub fn dry_run_derived(context: &KubeContext, subject: &Subject, out: &mut dyn Write) -> Result<()> {
    dry_run(context, &subject.deployment(context.topology())?, Some(subject), out)
}

/// Changes nothing, and fails if the test would be refused. Further checks would be derived from `subject`.
pub fn dry_run(
    context: &KubeContext,
    scenario: &Scenario,
    subject: Option<&Subject>,
    out: &mut dyn Write,
) -> Result<()> {
    let (allowed, manifests) = review(context, scenario)?;
    context.namespaces().clone_from(&allowed.namespaces);
    let older = runner::list_objects(context, &Client::open(context)?)?;
    let all = preview::with_manifests(&older, scenario)?;
    let explored = match subject {
        _ if !scenario.faults.is_empty() => BTreeSet::new(),
        Some(subject) => subject.workloads(scenario, &all, &older)?,
        None => {
            let graph = Graph(all.clone());
            graph.neighbors(&graph.of_texts(scenario.document.0.values().flat_map(document::strings)).into_all())
        }
    };
    guard::check_placement(scenario, &explored, &all, &allowed)?;
    let has_name =
        |check: &Check| matches!(&check.probe, Probe::Request(request) if request.host.parse::<Ipv4Addr>().is_err());
    if subject.is_some() || scenario.checks.iter().any(has_name) {
        dns_server(&all)?;
    }
    let only = subject.and_then(|subject| subject.namespace.clone());
    let namespaces = only.map_or_else(|| allowed.namespaces.clone(), |name| BTreeSet::from([name]));
    let mut needed = Permissions::of(scenario, &namespaces);
    needed.add_objects(context.api(), "get create delete", &manifests.new)?;
    needed.add_objects(context.api(), "get", &manifests.existing)?;
    let mut checks = checks(&adapt(context, scenario)?);
    if let Some(subject) = subject {
        checks.extend(subject.preview(context)?);
        if !subject.hooks.is_empty() {
            namespaces.iter().for_each(|namespace| needed.add_hooks(namespace));
        }
        if subject.allow_writes && !subject.read_only {
            namespaces.iter().for_each(|namespace| needed.add_data_checks(namespace));
        }
    }
    let denied = needed.denied(context.api())?;
    let sections = [
        ("Context", vec![format!("{} at {}", context.topology().name, context.server())]),
        ("Allowed Nodes", vec![join(&allowed.nodes)]),
        ("Allowed Namespaces", vec![join(&allowed.namespaces)]),
        ("Would create", created(context, scenario, &manifests)),
        ("Would use as they are", manifests.existing.iter().map(ToString::to_string).collect()),
        ("Would check", checks),
        ("Would inject", faults(context, scenario)),
        ("Permissions needed", rows(&needed)),
        ("Permissions missing", rows(&denied)),
    ];
    for (title, lines) in sections.iter().filter(|(_, lines)| !lines.is_empty()) {
        let lines: Vec<String> = lines.iter().map(|line| printable(line)).collect();
        writeln!(out, "{title}:\n  {}", lines.join("\n  ")).map_err(Error::io("print the plan"))?;
    }
    if denied.0.is_empty() {
        return Ok(());
    }
    Err(Error::Lacking { what: "permissions are missing".to_owned(), how: "see the list above".to_owned() })
}

fn join(words: &BTreeSet<impl AsRef<str>>) -> String {
    Vec::from_iter(words.iter().map(AsRef::as_ref)).join(", ")
}

fn created(context: &KubeContext, scenario: &Scenario, manifests: &Manifests) -> Vec<String> {
    let (name, image) = (helpers::NAME, context.settings().image());
    let mut lines = vec![
        format!("Namespace {NAMESPACE}, with a Lease"),
        format!("DaemonSet {NAMESPACE}/{name} from {image}: privileged, with hostPID and hostNetwork"),
        format!("Role and RoleBinding in {NAMESPACE}: the helpers may get the Lease, and list and delete ConfigMaps"),
    ];
    let has = |test: fn(&Action) -> bool| scenario.faults.iter().any(|fault| test(&fault.action));
    let explores = scenario.faults.is_empty();
    if (explores && !scenario.resilience) || has(|action| matches!(action, Action::Drain | Action::RestartNodes)) {
        lines.push(DURING_DRAIN.to_owned());
    }
    if explores || has(|action| matches!(action, Action::Rollout(_))) {
        lines.push(DURING_ROLLOUT.to_owned());
    }
    lines.extend(manifests.new.iter().map(ToString::to_string));
    lines
}

fn checks(scenario: &Scenario) -> Vec<String> {
    let mut lines = vec![format!("that the workloads converge within {:?}", scenario.converge_within)];
    for check in &scenario.checks {
        let probe = match &check.probe {
            Probe::Request(request) => {
                let method = request.http.as_ref().and_then(|http| http.method.as_ref());
                method.map_or_else(|| request.to_string(), |method| format!("{method} {request}"))
            }
            Probe::Command { argv, .. } => format!("`{}` on this machine", argv.join(" ")),
        };
        lines.push(format!("{probe}, which may fail for {:?}", check.max_outage));
    }
    for check in &scenario.data {
        lines.push(format!("{:?}, which writes test data from a DaemonSet in {}", check.name, check.namespace));
    }
    for hook in &scenario.hooks {
        lines.push(format!("the {} command, in a Pod in {}", hook.when, hook.namespace()));
    }
    lines
}

fn faults(context: &KubeContext, scenario: &Scenario) -> Vec<String> {
    let mut lines: Vec<String> = scenario.document.tables("fault").map(document::inline).collect();
    let explores_nodes = lines.is_empty() && !scenario.resilience;
    if lines.is_empty() {
        lines
            .push("the faults that `explore` chooses: failed and delayed calls, restarts and kills of Pods".to_owned());
    }
    if explores_nodes {
        lines.push("also freezes, partitions, disk and clock faults of Pods, pressure, and drains".to_owned());
    }
    if let Some(program) = &context.settings().power_command
        && (explores_nodes || scenario.faults.iter().any(|fault| fault.action.cuts_power()))
    {
        lines.push(format!("power cuts with `{} off NODE`", program.display()));
    }
    lines
}

fn rows(permissions: &Permissions) -> Vec<String> {
    let mut resources: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for (scope, verbs) in &permissions.0 {
        resources.entry((scope.namespace.as_str(), verbs)).or_default().insert(&scope.resource);
    }
    let mut lines = Vec::new();
    for ((namespace, verbs), resources) in resources {
        let place = if namespace.is_empty() { "(cluster)" } else { namespace };
        lines.push(format!("{place:21} {:26} {}", join(verbs), join(&resources)));
    }
    lines
}
