//! `cluster support-bundle`.
//!
//! Each member is asked on a connection of its own and for its own replica, so no call needs a quorum. Nodes are reached
//! through the members. The filtering is done here, so that it also covers what older daemons have logged.

mod allowed;
mod bundle;
mod logs;
mod phrases;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use serde_json::{Value, json};
use tonic::{Code, Status};
use trellis_diagnose::health::{ClusterProblem, Health};
use trellis_proto::api::cluster_settings_client::ClusterSettingsClient;
use trellis_proto::api::support_client::SupportClient;
use trellis_proto::api::{
    CollectSupportReply, CollectSupportRequest, Consistency, ListSettingsRequest, StatusReply, StatusRequest,
};
use trellis_proto::client::{Connection, MESSAGE_LIMIT_BYTES};
use trellis_proto::patience::stretched;

use self::bundle::Bundle;
use super::destination::Destination;
use super::location::Location;
use super::members;
use crate::error::CliError;
use crate::global::Global;
use crate::kinds::Kind;
use crate::session::{Query, Session, identity};
use crate::{duration, output};

const CONCURRENT_NODES: usize = 8;
/// Longer than an agent waits for one file.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The .tar.gz file to write
    file: PathBuf,
    /// Ask only these nodes, besides the members (repeatable, or comma-separated)
    #[arg(long = "node", value_name = "NAME", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Leave out the nodes that have not answered by then
    #[arg(long, value_parser = duration::seconds, default_value = "5m")]
    timeout: u64,
    /// Replace an existing file
    #[arg(long)]
    force: bool,
}

/// A member that has answered.
struct Member {
    endpoint: String,
    conn: Connection,
    status: StatusReply,
    reply: Result<CollectSupportReply, Status>,
}

impl Member {
    async fn ask(cluster: &Connection, endpoint: String) -> Result<Self, Status> {
        let conn = cluster.for_bulk();
        conn.set_endpoints(vec![endpoint.clone()]);
        let status = once(conn.cluster().status(StatusRequest {})).await?;
        let reply = collect(&conn, "").await;
        Ok(Self { endpoint, conn, status, reply })
    }

    /// Unknown for a member before 0.6.0 that is reached under another address than its own.
    fn name(&self) -> Option<&str> {
        if let Ok(reply) = &self.reply {
            return Some(&reply.node);
        }
        let address = self.endpoint.strip_prefix("https://")?;
        self.status.members.iter().find(|member| member.api_address == address).map(|member| member.name.as_str())
    }

    async fn list(&self, kind: Kind) -> Result<Vec<Value>, CliError> {
        let mut session = Session::with_connection(self.conn.clone());
        session.consistency = Consistency::Stale;
        Ok(session.list(kind, &Query::default()).await?.0)
    }
}

/// Does not retry, because machines that are down are expected here.
async fn once<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    let limit = stretched(CALL_TIMEOUT);
    match tokio::time::timeout(limit, call).await {
        Ok(reply) => Ok(reply?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded(format!("no answer within {} s", limit.as_secs()))),
    }
}

async fn collect(conn: &Connection, node: &str) -> Result<CollectSupportReply, Status> {
    let mut client = SupportClient::new(conn.chan()).max_decoding_message_size(MESSAGE_LIMIT_BYTES);
    once(client.collect(CollectSupportRequest { node: node.to_owned() })).await
}

pub(crate) async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    if args.file.as_os_str() == "-" {
        return Err(CliError::Usage("a support bundle cannot be written to standard output; name a file".into()));
    }
    Destination::check(&Location::File(args.file.clone()), args.force)?;
    let mut bundle = Bundle::default();
    let members = ask_members(Session::open(global).conn()?, &mut bundle).await?;
    let newest = members.first().ok_or_else(|| Status::unavailable("no member answers"))?;
    let nodes = newest.list(Kind::NODE).await?;
    let names = chosen_nodes(&nodes, &args.nodes)?;
    add_members(&mut bundle, &members);
    let mut silent = Vec::new();
    for name in silent_members(&newest.status, &members) {
        let why = "it did not answer at any endpoint that this context can reach";
        bundle.add_missing(&format!("members/{}", bundle::file_name(name)), why);
        silent.push(format!("member {name} did not answer"));
    }
    silent.extend(add_nodes(&mut bundle, &members, names, Duration::from_secs(args.timeout)).await);
    add_cluster(&mut bundle, newest, nodes, silent).await;

    let missing = bundle.missing(str::to_owned);
    let file = args.file.display();
    bundle.write(&args.file).map_err(|error| CliError::Local(format!("{file}: {error}")))?;
    missing.lines().for_each(|line| output::print_message(&format!("Warning: missing {line}")));
    output::print(&format!("Wrote {file}. It contains names and addresses; read it before you share it.\n"))
}

/// The members that answer, the most up-to-date one first.
async fn ask_members(conn: &Connection, bundle: &mut Bundle) -> Result<Vec<Member>, CliError> {
    let known = conn.call(|_| async { conn.cluster().status(StatusRequest {}).await }).await?.into_inner().members;
    let mut endpoints = BTreeSet::from_iter(conn.endpoints());
    // A context may list only some members. One with sockets, as for a lab, has no route to their addresses.
    if endpoints.iter().all(|endpoint| endpoint.starts_with("https://")) {
        endpoints.extend(known.iter().map(|member| format!("https://{}", member.api_address)));
    }
    let answers = join_all(endpoints.iter().map(|endpoint| Member::ask(conn, endpoint.clone()))).await;
    let mut members: Vec<Member> = Vec::new();
    for (endpoint, answer) in endpoints.iter().zip(answers) {
        match answer {
            Ok(Member { reply: Err(status), .. }) if status.code() == Code::PermissionDenied => {
                return Err(status.into());
            }
            Ok(member) if member.name().is_some() && members.iter().any(|seen| seen.name() == member.name()) => {}
            Ok(member) => members.push(member),
            Err(status) => bundle.add_missing(&format!("the member at {endpoint}"), status.message()),
        }
    }
    members.sort_by_key(|member| Reverse((member.status.leader_id != 0, member.status.revision)));
    Ok(members)
}

fn chosen_nodes(nodes: &[Value], wanted: &[String]) -> Result<BTreeSet<String>, CliError> {
    let all: BTreeSet<String> = nodes.iter().map(|node| identity(node).1.to_owned()).collect();
    if let Some(unknown) = wanted.iter().find(|name| !all.contains(*name)) {
        return Err(Status::not_found(format!("nodes {unknown:?} not found")).into());
    }
    Ok(if wanted.is_empty() { all } else { wanted.iter().cloned().collect() })
}

fn silent_members<'a>(status: &'a StatusReply, answered: &[Member]) -> Vec<&'a str> {
    let names = status.members.iter().map(|member| member.name.as_str());
    names.filter(|name| answered.iter().all(|member| member.name().is_some_and(|known| known != *name))).collect()
}

/// `silent` has the failures that the cluster's own state may not show yet.
async fn add_cluster(bundle: &mut Bundle, member: &Member, nodes: Vec<Value>, silent: Vec<String>) {
    let status = &member.status;
    let typed_nodes = nodes.iter().filter_map(|node| crate::object::typed(node).ok()).collect();
    let found = Health::of_members_and_nodes(status, typed_nodes).problems();
    let problems: Vec<String> = found.iter().map(shareable).chain(silent).collect();
    let summary = json!({
        "collected": jiff::Timestamp::now().to_string(),
        "clientVersion": trellis_proto::version::program(),
        "clusterName": status.cluster_name,
        "quorum": status.leader_id != 0,
        "problems": problems,
    });
    bundle.add_json("summary.json", summary);
    bundle.add_json("nodes.json", allowed::NODE.list(&nodes));
    match once(ClusterSettingsClient::new(member.conn.chan()).list(ListSettingsRequest { stale: true })).await {
        Ok(reply) => bundle.add_json("settings.json", reply.settings.into_iter().map(allowed::setting).collect()),
        Err(status) => bundle.add_missing("settings.json", status.message()),
    }
    match member.list(Kind::EVENT).await {
        Ok(events) => bundle.add_json("events.json", allowed::EVENT.list(&events)),
        Err(error) => bundle.add_missing("events.json", &error.to_string()),
    }
}

/// A node's problem may quote its conditions and annotations.
fn shareable(problem: &ClusterProblem) -> String {
    if problem.object.starts_with("node/") {
        return format!("{}: {}", problem.object, phrases::keep_known(&problem.cause));
    }
    problem.cause.clone()
}

fn add_members(bundle: &mut Bundle, members: &[Member]) {
    for (index, member) in members.iter().enumerate() {
        let name = member.name().map_or_else(|| format!("unnamed_{index}"), bundle::file_name);
        let directory = format!("members/{name}");
        let status = &member.status;
        let view = json!({
            "endpoint": member.endpoint,
            "version": status.version,
            "featureLevel": status.feature_level,
            "term": status.term,
            "leaderId": status.leader_id,
            "revision": status.revision,
            "lastLogIndex": status.last_log_index,
            "appliedLogIndex": status.applied_log_index,
            "note": phrases::keep_known(&status.note),
            "members": status.members.iter().map(members::value).collect::<Value>(),
        });
        bundle.add_json(&format!("{directory}/status.json"), view);
        match &member.reply {
            Ok(reply) => bundle.add_files(&directory, &reply.files),
            Err(status) => bundle.add_missing(&format!("{directory}/control-plane.log"), status.message()),
        }
    }
}

/// Returns a line for each agent that was asked in vain.
async fn add_nodes(
    bundle: &mut Bundle,
    members: &[Member],
    mut pending: BTreeSet<String>,
    timeout: Duration,
) -> Vec<String> {
    let mut silent = Vec::new();
    let calls =
        futures::stream::iter(pending.clone()).map(|node| async move { (ask_node(members, &node).await, node) });
    let mut answers = std::pin::pin!(calls.buffer_unordered(CONCURRENT_NODES).take_until(tokio::time::sleep(timeout)));
    let mut why = "--timeout has passed";
    while let Some((answer, node)) = answers.next().await {
        pending.remove(&node);
        let directory = format!("nodes/{}", bundle::file_name(&node));
        match answer {
            Ok(reply) => bundle.add_files(&directory, &reply.files),
            Err(status) => {
                bundle.add_missing(&directory, status.message());
                silent.push(format!("the agent of node {node} sent no files"));
            }
        }
        if bundle.is_full() {
            why = "the bundle has reached its limit of 256 MiB; choose nodes with --node";
            break;
        }
    }
    pending.iter().for_each(|node| bundle.add_missing(&format!("nodes/{node}"), why));
    silent
}

/// Tries every member, because a partition can separate the node from some of them.
async fn ask_node(members: &[Member], node: &str) -> Result<CollectSupportReply, Status> {
    let mut failure = Status::unavailable("no member of 0.6.0 or later answers; run `journalctl -u 'trellis*'` there");
    for member in members.iter().filter(|member| member.reply.is_ok()) {
        match collect(&member.conn, node).await {
            Ok(reply) => return Ok(reply),
            Err(status) => failure = status,
        }
    }
    Err(failure)
}
