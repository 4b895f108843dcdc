//! `net suggest`: NetworkPolicies from the recorded flows.

use std::collections::BTreeSet;
use std::io::IsTerminal;

use ipnetwork::Ipv4Network;
use trellis_client::object::Named;
use trellis_diagnose::net::flows::{Scope, Verdict};
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};

use super::observed::{self, Selection, Visible, human};
use super::policies::{Policies, refuse_if_labels_matter};
use crate::error::CliError;
use crate::output::{self, escaped};
use crate::session::{Query, Session, identity};
use crate::yaml;

const MAX_NAMED_PODS: usize = 10;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// The Pod network, which a rule for all outside addresses excludes
    #[arg(long, value_name = "CIDR", default_value = "10.244.0.0/16")]
    pod_cidr: Ipv4Network,
}

pub(crate) async fn run(session: &Session, args: &Args) -> Result<(), CliError> {
    let request = args.selection.request(session)?;
    let mut recorded = observed::fetch(session, request.clone()).await?;
    let observed = &mut recorded.observed;
    let (visible, none) = (Visible::read(session, observed).await?, Policies::default());
    // Without the right to read it, the policies allow the built-in server.
    let dns = session.get_typed::<Service>("kube-system", "kube-dns").await.ok();
    // Without the labels of the Namespaces that a policy selects, an allowed flow can look forbidden.
    let can_judge = visible.is_complete || refuse_if_labels_matter(&visible.policies, "").is_ok();
    let scope = Scope {
        namespace: Some(request.namespace.as_str()).filter(|namespace| !namespace.is_empty()),
        policies: if can_judge { &visible.policies } else { &none },
        pod_cidr: args.pod_cidr,
        dns: dns.as_ref(),
    };
    let mut warnings = observed.gaps(&[Verdict::Allowed]);
    if !can_judge {
        let why = "they select Namespaces by labels that you may not read";
        warnings.push(format!("these rules may allow what the current policies forbid, because {why}"));
    }
    if !visible.is_complete && observed.flows.iter().any(|flow| flow.verdict == Verdict::Unconfirmed) {
        observed.flows.retain(|flow| flow.verdict != Verdict::Unconfirmed);
        warnings.push("no rules for unconfirmed flows: they may have been denied".to_owned());
    }
    let suggestion = recorded.suggest(scope);
    let observed = &recorded.observed;
    warnings.extend(suggestion.notes);
    warnings.extend(observed.tunnel_note());
    if !suggestion.policies.is_empty() {
        warnings.push(same_node_warning(session, scope.namespace).await);
    }
    let written: BTreeSet<(&str, &str)> = suggestion.policies.iter().map(identity).collect();
    let others = visible.policies.list.iter().filter(|policy| {
        let has_rules = policy.ingress.iter().chain(&policy.egress).any(|rules| !rules.is_empty());
        let is_replaced = written.contains(&(policy.namespace.as_str(), policy.name.as_str()));
        has_rules && !is_replaced && scope.namespace.is_none_or(|namespace| namespace == policy.namespace)
    });
    let others: Vec<String> = others.map(|policy| format!("{}/{}", policy.namespace, policy.name)).collect();
    if !others.is_empty() {
        warnings.push(format!("what these existing policies allow stays allowed: {}", others.join(", ")));
    }

    let window = human(observed.window().unwrap_or_default());
    let mut lines: Vec<String> = warnings.iter().map(|warning| format!("Warning: {}", escaped(warning))).collect();
    if suggestion.policies.is_empty() {
        lines.iter().for_each(|line| output::print_message(line));
        let advice = "use the application first, or choose a namespace with -n";
        return Err(CliError::Local(format!("no policy follows from the flows of the last {window}; {advice}")));
    }
    lines.insert(
        0,
        format!("Flows were observed for {window}. These policies deny any traffic that did not occur in that time."),
    );
    if !std::io::stdout().is_terminal() {
        lines.iter().for_each(|line| output::print_message(line));
    }
    // YAML also ends a line at some characters beyond ASCII.
    let comment = |line: &String| format!("# {}\n", line.replace(|c: char| !c.is_ascii_graphic(), " "));
    let documents: Vec<String> = suggestion.policies.iter().map(yaml::write).collect();
    output::print(&(lines.iter().map(comment).collect::<String>() + &documents.join("---\n")))
}

/// Policy does not apply between a Pod and its node, so nothing records those connections.
async fn same_node_warning(session: &Session, namespace: Option<&str>) -> String {
    let warning = "connections from a Pod's own node, as from a hostNetwork Pod, are not recorded and get no rule; \
                   they are denied once the Pod moves to another node";
    let fields = "spec.hostNetwork=true,status.phase=Running".to_owned();
    let everywhere = Query { fields, ..Query::default() };
    let mut listed = session.list_typed::<Pod>(&everywhere).await;
    if listed.is_err() && namespace.is_some() {
        listed = session.list_typed::<Pod>(&Query { namespace: namespace.map(str::to_owned), ..everywhere }).await;
    }
    let owner = |pod: &Pod| format!("{}/{}", pod.namespace(), pod.controller().map_or(pod.name(), |owner| &owner.name));
    let owners = listed.iter().flatten().map(owner);
    let names: Vec<String> = owners.collect::<BTreeSet<_>>().into_iter().take(MAX_NAMED_PODS).collect();
    if names.is_empty() { warning.to_owned() } else { format!("{warning}. Possible clients: {}", names.join(", ")) }
}
