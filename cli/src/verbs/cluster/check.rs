//! `cluster status --check`: the cluster's health as an exit code.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use trellis_client::object::{Named, Parts};
use trellis_diagnose::certificates::{self, ControlPlane};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::{conditions, node_loss};
use trellis_proto::TEST_WRITE_METADATA;
use trellis_proto::api::cluster_client::ClusterClient;
use trellis_proto::api::{StatusReply, StatusRequest};
use trellis_proto::client::Chan;

use crate::error::CliError;
use crate::output;
use crate::session::{Query, Session};

const NODES_TIMEOUT: Duration = Duration::from_secs(2);
/// Three for a read through a follower, and the client may be as far away.
const ROUND_TRIPS_PER_LIST: u32 = 4;
/// The member gives the write 5 s.
const TEST_WRITE_TIMEOUT: Duration = Duration::from_secs(8);

/// Fails with every problem of the control plane, the nodes and their certificates.
pub async fn run(session: &Session, status: &StatusReply) -> Result<(), CliError> {
    let mut problems = of_control_plane(session, status).await?;
    let nodes = if status.leader_id == 0 { Vec::new() } else { session.list_typed(&Query::default()).await? };
    problems.extend(nodes.iter().filter_map(of_node));
    problems.extend(of_certificates(&ControlPlane::fetch(session.conn()?).await?, &nodes));
    if problems.is_empty() {
        return Ok(());
    }
    Err(CliError::Local(format!("the cluster is unhealthy:\n  {}", problems.join("\n  "))))
}

/// The nodes whose Pods are not failed over, and why.
pub(super) struct FailoverPause {
    pub nodes: Vec<String>,
    pub reason: String,
}

/// `None` also if the Nodes cannot be read: the status must be shown without quorum, and without that permission.
pub(super) async fn failover_pause(session: &Session, round_trip: Duration) -> Option<FailoverPause> {
    let limit = NODES_TIMEOUT + round_trip * ROUND_TRIPS_PER_LIST;
    let query = Query::default();
    let nodes: Vec<Node> = tokio::time::timeout(limit, session.list_typed(&query)).await.ok()?.ok()?;
    let paused =
        nodes.iter().filter_map(|node| Some((node.metadata.name.clone()?, node_loss::failover_pause(&node.metadata)?)));
    let (nodes, reasons): (Vec<_>, Vec<_>) = paused.unzip();
    Some(FailoverPause { nodes, reason: reasons.first()?.escape_debug().to_string() })
}

/// What is wrong with the members of the control plane.
pub async fn member_problems(session: &Session) -> Result<Vec<String>, CliError> {
    of_control_plane(session, &super::members::ask(session).await?).await
}

async fn of_control_plane(session: &Session, status: &StatusReply) -> Result<Vec<String>, CliError> {
    let mut problems = of_members(status);
    problems.extend(session.conn()?.call(test_write).await?);
    Ok(problems)
}

/// Why a write cannot commit. A member of release 0.7.0 does not try one.
async fn test_write(chan: Chan) -> Result<Vec<String>, Status> {
    let mut request = Request::new(StatusRequest {});
    request.metadata_mut().insert_bin(TEST_WRITE_METADATA, MetadataValue::from_bytes(b"1"));
    let reply = ClusterClient::new(chan).status(request).await?;
    let problems =
        reply.metadata().get_all_bin(TEST_WRITE_METADATA).into_iter().filter_map(|text| text.to_bytes().ok());
    Ok(problems.map(|text| output::escaped(&String::from_utf8_lossy(&text))).collect())
}

/// Why writes do not commit, or may stop doing so. It asks one member, once.
pub async fn write_problems(session: &Session) -> Vec<String> {
    let Ok(conn) = session.conn() else { return Vec::new() };
    let answer = tokio::time::timeout(TEST_WRITE_TIMEOUT, test_write(conn.chan())).await;
    answer.ok().and_then(Result::ok).unwrap_or_default()
}

/// A set, because a member's certificate is also in its Node.
fn of_certificates(control_plane: &ControlPlane, nodes: &[Node]) -> BTreeSet<String> {
    let now = Timestamp::now();
    let of_nodes = nodes.iter().flat_map(|node| certificates::of_node(node, now));
    let of_daemons = control_plane.of_members(now).chain(of_nodes).map(|finding| finding.cause);
    let of_authorities = control_plane.of_authorities(now).map(|ca| format!("{}: {}", ca.cause, ca.fix));
    of_daemons.chain(of_authorities).collect()
}

pub(super) fn of_members(status: &StatusReply) -> Vec<String> {
    if status.leader_id == 0 {
        return vec!["the control plane has no leader: a majority of its members is down or cut off".to_owned()];
    }
    let problems = status.members.iter().filter_map(|member| match (member.reachable(), member.role.as_str()) {
        (false, _) => Some(format!("member {} is unreachable", member.name)),
        (true, "learner") => Some(format!("member {} is still catching up and does not vote", member.name)),
        (true, _) => None,
    });
    problems.collect()
}

pub(super) fn of_node(node: &Node) -> Option<String> {
    let (name, is_true) = (node.name(), |kind: &str| conditions::is_true(node.status().conditions.as_ref(), kind));
    if !is_true("Ready") {
        return Some(format!("node {name} is not Ready"));
    }
    let bad = ["NetworkUnavailable", "DiskPressure", "MemoryPressure", "PIDPressure"];
    let bad: Vec<&str> = bad.into_iter().filter(|kind| is_true(kind)).collect();
    (!bad.is_empty()).then(|| format!("node {name} has {}", bad.join(" and ")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_proto::api::Member;

    use super::*;

    #[test]
    fn a_missing_leader_and_members_that_cannot_vote_are_problems() {
        let member = |name: &str, role: &str, reachable| Member {
            name: name.into(),
            role: role.into(),
            reachable: Some(reachable),
            ..Member::default()
        };
        let members = vec![member("a", "leader", true), member("b", "follower", false), member("c", "learner", true)];
        let status = StatusReply { leader_id: 1, members, ..StatusReply::default() };
        assert_eq!(of_members(&status), ["member b is unreachable", "member c is still catching up and does not vote"]);
        assert!(of_members(&StatusReply { leader_id: 0, ..status })[0].contains("no leader"));
    }

    #[test]
    fn a_node_must_be_ready_and_without_pressure_but_may_be_cordoned() {
        let problem = |ready: &str, pressure: &str| {
            let conditions = json!([{"type": "Ready", "status": ready}, {"type": "DiskPressure", "status": pressure}]);
            of_node(&crate::object::typed(
                &json!({"metadata": {"name": "n"}, "spec": {"unschedulable": true}, "status": {"conditions": conditions}}),
            ).unwrap())
        };
        assert_eq!(problem("True", "False"), None);
        assert_eq!(problem("Unknown", "False").as_deref(), Some("node n is not Ready"));
        assert_eq!(problem("True", "True").as_deref(), Some("node n has DiskPressure"));
    }
}
