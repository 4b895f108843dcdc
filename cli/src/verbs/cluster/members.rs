//! `cluster members`, `add`, `remove`, `transfer-leader`, `status` and `token`.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use tonic::Response;
use trellis_diagnose::health::{ClusterProblem, Health};
use trellis_proto::api::{
    AddMemberRequest, CreateTokenRequest, Member, RemoveMemberRequest, StatusReply, StatusRequest,
    TransferLeaderRequest, cluster_client::ClusterClient,
};
use trellis_proto::patience::stretched;
use trellis_proto::round_trips::{self, RoundTrips};

use crate::duration;
use crate::error::CliError;
use crate::global::Global;
use crate::output::{self, Format, table};
use crate::session::Session;
use crate::yaml;

/// A new member first catches up as a learner, for a minute at most; and the call may have waited
/// for another change and an election before.
const CHANGE_LIMIT: Duration = Duration::from_secs(90);
/// Between distant members, a handover and the status before and after it take about ten round trips.
const TRANSFER_LIMIT: Duration = Duration::from_secs(20);

/// How to print.
#[derive(clap::Args, Debug)]
pub(crate) struct List {
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Format>,
}

/// Arguments of `cluster status`.
#[derive(clap::Args, Debug)]
pub(crate) struct Status {
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Format>,
    /// Exit with 1 if the cluster has a problem, or a part of it cannot be checked; warnings do not count
    #[arg(long)]
    check: bool,
}

/// A member to add.
#[derive(clap::Args, Debug)]
pub(crate) struct Add {
    /// Name of the member's node
    name: String,
    /// API address, HOST:PORT [default: the address that it joined with]
    #[arg(long, default_value = "", hide_default_value = true)]
    api_address: String,
    /// Raft peer address, HOST:PORT [default: the address that it joined with]
    #[arg(long, default_value = "", hide_default_value = true)]
    peer_address: String,
}

/// What to do with tokens.
#[derive(clap::Subcommand, Debug)]
pub enum Token {
    /// Create a single-use join token
    Create {
        /// How long the token is valid
        #[arg(long, value_parser = duration::seconds, default_value = "1h")]
        ttl: u64,
        /// Allow the machine to join the control plane
        #[arg(long)]
        control_plane: bool,
    },
}

/// The leader's view. A member that finds none may be the one that is cut off: the others are asked as well, each
/// once, before its own view is taken.
pub(crate) async fn ask(session: &Session) -> Result<StatusReply, CliError> {
    Ok(ask_with_round_trips(session).await?.0)
}

async fn ask_with_round_trips(session: &Session) -> Result<(StatusReply, RoundTrips), CliError> {
    let reply = ask_any(session).await?;
    let round_trips = round_trips::read(reply.metadata());
    let status = reply.into_inner();
    if let Some(endpoints) = session.take_endpoints() {
        endpoints.update(session.conn()?, &status).await;
    }
    Ok((status, round_trips))
}

async fn ask_any(session: &Session) -> Result<Response<StatusReply>, CliError> {
    let conn = session.conn()?;
    let status = || {
        conn.call(|chan| async move {
            let member = conn.in_use();
            Ok((member, ClusterClient::new(chan).status(StatusRequest {}).await?))
        })
    };
    let (mut asked, first) = status().await?;
    for _ in 1..conn.endpoints().len() {
        if first.get_ref().note.is_empty() {
            break;
        }
        conn.leave(asked);
        match status().await {
            Ok((_, reply)) if reply.get_ref().note.is_empty() => return Ok(reply),
            Ok((member, _)) => asked = member,
            // The first has answered, after all.
            Err(_) => break,
        }
    }
    Ok(first)
}

pub(super) fn value(m: &Member) -> Value {
    json!({"id": m.id, "name": m.name, "role": m.role, "apiAddress": m.api_address,
        "peerAddress": m.peer_address, "reachable": m.reachable, "matchedLogIndex": m.matched_log_index,
        "featureLevel": m.feature_level})
}

const COLUMNS: [&str; 7] = ["ID", "NAME", "ROLE", "REACHABLE", "LOG", "API", "PEER"];

fn row(m: &Member) -> Vec<String> {
    let reachable = m.reachable.map_or("-", |r| if r { "yes" } else { "no" });
    vec![
        m.id.to_string(),
        m.name.clone(),
        m.role.clone(),
        reachable.to_owned(),
        m.matched_log_index.map_or_else(|| "-".to_owned(), |index| index.to_string()),
        m.api_address.clone(),
        m.peer_address.clone(),
    ]
}

fn members_table(members: &[Member]) -> String {
    table::render(COLUMNS, &members.iter().map(row).collect::<Vec<_>>())
}

fn round_trip_millis(round_trips: &RoundTrips, member: &Member) -> Option<f64> {
    round_trips.get(&member.id).map(|time| time.as_micros() as f64 / 1_000.0)
}

fn status_table(members: &[Member], round_trips: &RoundTrips) -> String {
    let with_round_trip = |member: &Member| {
        let mut cells = row(member);
        cells.push(round_trip_millis(round_trips, member).map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}ms")));
        cells
    };
    table::render(COLUMNS.into_iter().chain(["ROUND-TRIP"]), &members.iter().map(with_round_trip).collect::<Vec<_>>())
}

fn problem_lines(problems: &[ClusterProblem]) -> String {
    if problems.is_empty() {
        return String::new();
    }
    let lines: String = problems.iter().map(ClusterProblem::to_string).collect();
    format!("\n{lines}")
}

/// Why figures are missing, for a person.
fn tell(note: &str) {
    if !note.is_empty() {
        eprintln!("Warning: no leader was found, so this is only one member's view: {note}");
    }
}

/// `cluster members`
pub(crate) async fn list(global: &Global, args: &List) -> Result<(), CliError> {
    let reply = ask(&Session::open(global)).await?;
    tell(&reply.note);
    let all = || json!({"members": reply.members.iter().map(value).collect::<Vec<_>>(), "leaderId": reply.leader_id});
    output::print(&match args.output {
        Some(Format::Json) => output::json_text(&all()),
        Some(Format::Yaml) => yaml::write(&all()),
        Some(Format::Name) => reply.members.iter().map(|m| format!("{}\n", m.name)).collect(),
        _ => members_table(&reply.members),
    })
}

/// `cluster status`
pub(crate) async fn status(global: &Global, args: &Status) -> Result<(), CliError> {
    let session = Session::open(global);
    let (r, round_trips) = ask_with_round_trips(&session).await?;
    tell(&r.note);
    let conn = session.conn()?;
    let (rotations, health) = tokio::join!(super::rotate::Summary::get(conn), Health::check(conn, &r));
    let problems = health.problems();
    let pause = super::check::failover_pause(health.nodes());
    let pause_line =
        pause.as_ref().map(|pause| format!("Failover:  paused for {}: {}\n", pause.nodes.join(", "), pause.reason));
    let feature_level = r.feature_level;
    let (release, commit) = trellis_proto::version::split(&r.version);
    let member_value = |member: &Member| {
        let mut fields = value(member);
        fields["roundTripMillis"] = json!(round_trip_millis(&round_trips, member));
        fields
    };
    let all = || {
        json!({"clusterName": r.cluster_name, "version": release, "commit": commit, "term": r.term,
            "leaderId": r.leader_id,
            "revision": r.revision, "lastLogIndex": r.last_log_index, "appliedLogIndex": r.applied_log_index,
            "featureLevel": feature_level, "keyRotation": rotations.to_json(),
            "failoverPause": pause.as_ref().map(|pause| json!({"nodes": pause.nodes, "reason": pause.reason})),
            "problems": problems,
            "members": r.members.iter().map(member_value).collect::<Vec<_>>()})
    };
    let leader = r.members.iter().find(|m| m.id == r.leader_id).map_or("none", |m| m.name.as_str());
    output::print(&match args.output {
        Some(Format::Json) => output::json_text(&all()),
        Some(Format::Yaml) => yaml::write(&all()),
        _ => format!(
            "Cluster:   {}\nVersion:   {} (feature level {feature_level})\nLeader:    {leader} (term {})\nRevision:  {}\nLog:       {} applied of {}\n{}{}\n{}{}",
            r.cluster_name,
            r.version,
            r.term,
            r.revision,
            r.applied_log_index,
            r.last_log_index,
            pause_line.unwrap_or_default(),
            rotations.to_lines(),
            status_table(&r.members, &round_trips),
            problem_lines(&problems)
        ),
    })?;
    if args.check { super::check::verdict(&problems) } else { Ok(()) }
}

/// `cluster add`
pub(crate) async fn add(global: &Global, args: Add) -> Result<(), CliError> {
    let session = Session::open(global);
    let request = AddMemberRequest {
        name: args.name.clone(),
        api_address: args.api_address,
        peer_address: args.peer_address,
        ..AddMemberRequest::default()
    };
    let send = |chan| async { ClusterClient::new(chan).add_member(request.clone()).await };
    let reply = session.conn()?.call_within(CHANGE_LIMIT, send).await?.into_inner();
    if reply.unchanged {
        eprintln!("{:?} is already a member; nothing was changed", args.name);
    } else {
        eprintln!("member {:?} added", args.name);
    }
    tell(&reply.note);
    output::print(&members_table(&reply.members))
}

/// `cluster remove`
pub(crate) async fn remove(global: &Global, member: String) -> Result<(), CliError> {
    let session = Session::open(global);
    let request = RemoveMemberRequest { member: member.clone() };
    let send = |chan| async { ClusterClient::new(chan).remove_member(request.clone()).await };
    let reply = session.conn()?.call_within(CHANGE_LIMIT, send).await?.into_inner();
    eprintln!(
        "{member:?} removed; stop trellis-control-plane there if it runs. The machine can rejoin after `trellis node \
         reset`, which keeps its backups, once its Node, if there is one, is deleted (`trellis delete node {member}`) or kept for it \
         (`trellis cluster replace {member}`)"
    );
    tell(&reply.note);
    output::print(&members_table(&reply.members))
}

/// `cluster transfer-leader`
pub(crate) async fn transfer(global: &Global, member: String) -> Result<(), CliError> {
    let session = Session::open(global);
    let request = TransferLeaderRequest { member };
    let send = |chan| async { ClusterClient::new(chan).transfer_leader(request.clone()).await };
    let reply = session.conn()?.call_within(stretched(TRANSFER_LIMIT), send).await?.into_inner();
    let leader = reply.members.iter().find(|m| m.id == reply.leader_id);
    output::print(&format!("leader is {}\n", leader.map_or("not known yet", |m| m.name.as_str())))
}

/// `cluster token`
pub async fn token(global: &Global, action: Token) -> Result<(), CliError> {
    let Token::Create { ttl, control_plane } = action;
    let session = Session::open(global);
    let request = CreateTokenRequest { ttl_seconds: ttl, control_plane };
    let reply =
        session.conn()?.call(|c| async move { ClusterClient::new(c).create_token(request).await }).await?.into_inner();
    output::print_secret(&format!("{}\n", reply.token))?;
    let until = i64::try_from(reply.expires_unix_seconds).ok().and_then(|s| Timestamp::from_second(s).ok());
    let until = until.map_or_else(String::new, |t| format!(" until {t}"));
    let member = session.conn()?.endpoints().into_iter().find_map(|e| e.strip_prefix("https://").map(str::to_owned));
    let server = crate::api_address::advertised(&session).await.map(|address| address.to_string()).or(member);
    let more = if control_plane { " --control-plane" } else { "" };
    eprintln!(
        "Valid for one machine{until}. Run on that machine:\n  sudo trellis cluster join --token TOKEN --server {}{more}",
        server.unwrap_or_else(|| "ADDRESS".to_owned())
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact() {
        let m = |id, name: &str, role: &str, reachable| Member {
            id,
            name: name.into(),
            role: role.into(),
            reachable,
            matched_log_index: reachable.map(|_| 7),
            api_address: "a:1".into(),
            peer_address: "a:2".into(),
            feature_level: reachable.map(|_| 2),
            disk_full: false,
        };
        let all = [m(1, "n1", "leader", Some(true)), m(2, "n2", "follower", Some(false)), m(3, "n3", "follower", None)];
        assert_eq!(
            members_table(&all),
            "ID   NAME   ROLE       REACHABLE   LOG   API   PEER\n\
             1    n1     leader     yes         7     a:1   a:2\n\
             2    n2     follower   no          7     a:1   a:2\n\
             3    n3     follower   -           -     a:1   a:2\n"
        );
        let round_trips = RoundTrips::from([(1, Duration::ZERO), (2, Duration::from_micros(600_420))]);
        assert_eq!(
            status_table(&all, &round_trips),
            "ID   NAME   ROLE       REACHABLE   LOG   API   PEER   ROUND-TRIP\n\
             1    n1     leader     yes         7     a:1   a:2    0.0ms\n\
             2    n2     follower   no          7     a:1   a:2    600.4ms\n\
             3    n3     follower   -           -     a:1   a:2    -\n"
        );
    }
}
