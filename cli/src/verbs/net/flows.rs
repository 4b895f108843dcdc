//! `net flows`: the connections that the nodes recorded.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::{Value, json};
use trellis_diagnose::net::flows::dual_stack::{End, Flow, Observed};
use trellis_diagnose::net::flows::{DnsFailure, Peer, Verdict};
use trellis_proto::api::ListFlowsRequest;

use super::observed::{self, Explanation, Selection, Visible, human};
use super::render;
use crate::error::CliError;
use crate::output::table::{self, Table};
use crate::output::{self, escaped};
use crate::session::Session;

const WATCH_PERIOD: Duration = Duration::from_secs(2);
/// Each poll of a watch overlaps the previous one by this much, in case a node missed that.
const WATCH_OVERLAP: Duration = Duration::from_secs(60);
/// Below one table. JSON explains every flow.
const MAX_EXPLANATIONS: usize = 20;
const HEADERS: [&str; 8] = ["SOURCE", "WORKLOAD", "DESTINATION", "WORKLOAD", "PORT", "VERDICT", "COUNT", "LAST SEEN"];

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Only flows that a NetworkPolicy dropped
    #[arg(long)]
    denied: bool,
    /// Keep printing the flows that have new connections
    #[arg(short, long)]
    watch: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// One row for each flow
    Table,
    /// {flows, dnsFailures, observedSeconds, warnings}; with --watch, one flow on each line
    Json,
}

impl Args {
    fn gaps(&self, observed: &Observed) -> Vec<String> {
        let mut gaps =
            observed.gaps(if self.denied { &[Verdict::Denied] } else { &[Verdict::Allowed, Verdict::Denied] });
        gaps.extend(observed.tunnel_note());
        gaps
    }
}

pub(crate) async fn run(session: &Session, args: &Args) -> Result<(), CliError> {
    let request = args.selection.request(session)?;
    let request = ListFlowsRequest { denied_only: args.denied, include_idle: !args.denied, ..request };
    let (observed, policies) = poll(session, request.clone()).await?;
    if args.watch {
        return watch(session, args, request, (observed, policies)).await;
    }
    let (gaps, window) = (args.gaps(&observed), observed.window().unwrap_or_default());
    if args.output == Format::Json {
        output::print(&render::json(&json!({
            "flows": observed.flows.iter().map(|flow| flow_json(flow, &policies.explain(flow))).collect::<Value>(),
            "dnsFailures": observed.dns_failures.iter().map(failure_json).collect::<Value>(),
            "observedSeconds": window.as_secs(),
            "warnings": gaps,
        })))?;
    } else if observed.flows.is_empty() {
        let what = if args.denied { "denied flows" } else { "flows" };
        let place = if request.namespace.is_empty() {
            "any namespace".to_owned()
        } else {
            format!("namespace {}", request.namespace)
        };
        output::print_message(&format!("No {what} in {} in the last {}.", escaped(&place), human(window)));
    } else {
        output::print(&table::render(HEADERS, &observed.flows.iter().map(row).collect::<Vec<_>>()))?;
        output::print(&explanations(&observed.flows, &policies, &mut BTreeSet::new()))?;
        if !args.denied && !observed.dns_failures.is_empty() {
            let rows: Vec<_> = observed.dns_failures.iter().map(failure_row).collect();
            output::print(&format!(
                "\n{}",
                table::render(["POD", "FAILED DNS NAME", "RESULT", "COUNT", "LAST SEEN"], &rows)
            ))?;
        }
    }
    gaps.iter().for_each(|gap| warn(gap));
    Ok(())
}

fn warn(warning: &str) {
    output::print_message(&format!("Warning: {}", escaped(warning)));
}

async fn watch(
    session: &Session,
    args: &Args,
    mut request: ListFlowsRequest,
    first: (Observed, Visible),
) -> Result<(), CliError> {
    let (mut observed, mut policies) = first;
    let (mut table, mut has_header) = (Table::new(HEADERS), false);
    let (mut printed, mut explained, mut warned) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    let state = |flow: &Flow| {
        (flow.source.address, flow.destination.address, flow.protocol, flow.port, flow.verdict, flow.count)
    };
    let overlap = if request.since_seconds == 0 {
        WATCH_OVERLAP
    } else {
        WATCH_OVERLAP.min(Duration::from_secs(request.since_seconds))
    };
    request.include_idle = false;
    loop {
        let polled = Instant::now();
        // The destination's node may have answered just before the packet arrived.
        observed.flows.retain(|flow| flow.verdict != Verdict::Unconfirmed || flow.age > WATCH_PERIOD / 2);
        let changed: Vec<Flow> =
            observed.flows.iter().rev().filter(|flow| !printed.contains(&state(flow))).cloned().collect();
        printed = observed.flows.iter().map(state).collect();
        if args.output == Format::Json {
            for flow in &changed {
                output::print(&format!("{}\n", flow_json(flow, &policies.explain(flow))))?;
            }
        } else if !changed.is_empty() {
            let rows: Vec<_> = changed.iter().map(row).collect();
            output::print(&table.more(&rows, !std::mem::replace(&mut has_header, true)))?;
            output::print(&explanations(&changed, &policies, &mut explained))?;
        }
        let current: BTreeSet<String> = observed.flows.iter().map(heading).collect();
        explained.retain(|heading| current.contains(heading));
        let gaps = args.gaps(&observed);
        gaps.iter().filter(|gap| !warned.contains(*gap)).for_each(|gap| warn(gap));
        warned = gaps;

        (observed, policies) = loop {
            tokio::time::sleep(WATCH_PERIOD).await;
            request.since_seconds = (polled.elapsed() + overlap).as_secs();
            match poll(session, request.clone()).await {
                Err(error) if error.is_unreachable() => warn("cannot read the flows; trying again"),
                result => break result?,
            }
        };
    }
}

async fn poll(session: &Session, request: ListFlowsRequest) -> Result<(Observed, Visible), CliError> {
    let observed = observed::fetch(session, request).await?.observed;
    let policies = Visible::for_denied(session, &observed).await?;
    Ok((observed, policies))
}

fn row(flow: &Flow) -> Vec<String> {
    let workload = |end: &End| match end.pod().map(|pod| &pod.workload).filter(|workload| workload.kind != "Pod") {
        Some(workload) => format!("{}/{}", workload.kind.to_lowercase(), workload.name),
        None => "-".to_owned(),
    };
    let (count, seen) =
        if flow.count == 0 { ("-".into(), "open".into()) } else { (flow.count.to_string(), human(flow.age)) };
    let Flow { source, destination, verdict, .. } = flow;
    let cells = [
        source.to_string(),
        workload(source),
        destination.to_string(),
        workload(destination),
        flow.port_text(),
        verdict.to_string(),
        count,
        seen,
    ];
    cells.iter().map(|cell| escaped(cell)).collect()
}

/// The same for all Pods of two workloads.
pub(crate) fn heading(flow: &Flow) -> String {
    let name = |end: &End| match end.pod() {
        Some(pod) => format!("{}/{}", pod.workload.namespace, pod.workload.name),
        None => end.to_string(),
    };
    format!("{} to {} on {}", name(&flow.source), name(&flow.destination), flow.port_text())
}

/// Explains the denied flows whose heading is not in `explained` yet.
fn explanations(flows: &[Flow], policies: &Visible, explained: &mut BTreeSet<String>) -> String {
    let mut denied = flows.iter().filter(|flow| flow.verdict == Verdict::Denied && explained.insert(heading(flow)));
    let mut lines = Vec::new();
    for flow in denied.by_ref().take(MAX_EXPLANATIONS) {
        let Explanation { denials, note, .. } = policies.explain(flow);
        lines.extend([String::new(), format!("Denied: {}", heading(flow))]);
        for denial in denials {
            lines.push(format!("  {denial}"));
            lines.extend(
                denial.rule.map(|rule| format!("  this rule in spec.{} would admit it: {rule}", denial.direction)),
            );
        }
        lines.extend(note.map(|note| format!("  {note}")));
    }
    let more = denied.count();
    if more > 0 {
        lines.extend([String::new(), format!("{more} more are explained with -o json.")]);
    }
    lines.iter().map(|line| escaped(line) + "\n").collect()
}

fn timestamp(age: Duration) -> String {
    format!("{:.0}", Timestamp::now().checked_sub(age).unwrap_or_default())
}

fn flow_json(flow: &Flow, explanation: &Explanation) -> Value {
    let mut json = json!({
        "source": end_json(&flow.source),
        "destination": end_json(&flow.destination),
        "protocol": flow.protocol_name(),
        "port": (flow.port != 0).then_some(flow.port),
        "verdict": flow.verdict,
        "count": flow.count,
        "lastSeen": timestamp(flow.age),
        "node": flow.node,
    });
    if flow.verdict == Verdict::Denied {
        let denials = explanation.denials.iter();
        json["deniedBy"] = denials
            .map(|by| json!({"direction": by.direction.to_string(), "policies": by.policies, "rule": by.rule}))
            .collect();
        json["note"] = json!(explanation.note);
    }
    json
}

fn end_json(End { address, peer }: &End) -> Value {
    match peer {
        Peer::Pod(pod) => json!({
            "kind": "Pod",
            "address": address,
            "namespace": pod.view.namespace,
            "name": pod.view.name,
            "workload": {"kind": pod.workload.kind, "name": pod.workload.name},
        }),
        Peer::UnknownPod => json!({"kind": "Pod", "address": address}),
        Peer::Node(name) => json!({"kind": "Node", "address": address, "name": name}),
        Peer::ClusterDns => json!({"kind": "ClusterDNS", "address": address}),
        Peer::External => json!({"kind": "External", "address": address}),
    }
}

fn result(failure: &DnsFailure) -> &'static str {
    if failure.server_failure { "SERVFAIL" } else { "NXDOMAIN" }
}

fn failure_row(failure: &DnsFailure) -> Vec<String> {
    let pod = format!("{}/{}", failure.pod.view.namespace, failure.pod.view.name);
    vec![
        escaped(&pod),
        escaped(&failure.name),
        result(failure).to_owned(),
        failure.count.to_string(),
        human(failure.age),
    ]
}

fn failure_json(failure: &DnsFailure) -> Value {
    json!({
        "namespace": failure.pod.view.namespace,
        "pod": failure.pod.view.name,
        "name": failure.name,
        "result": result(failure),
        "count": failure.count,
        "lastSeen": timestamp(failure.age),
    })
}
