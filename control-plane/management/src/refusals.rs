//! Collects from all members the requests of Pods that RBAC refused.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use trellis_proto::client::Connection;
use trellis_proto::evidence::refusals_client::RefusalsClient;
use trellis_proto::evidence::{Refusal, RefusalsReply, RefusalsRequest};
use trellis_proto::patience::stretched;
use trellis_proto::tls::ClientTls;

use crate::ClusterOps;

const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REFUSALS: usize = 2048;

pub async fn collect(cluster: &ClusterOps, request: &RefusalsRequest) -> RefusalsReply {
    let mut others = cluster.consensus.members();
    others.retain(|other| !request.local && other.member.id != cluster.consensus.id());
    let calls = others.iter().map(|other| ask(cluster, &other.member.api_address, &request.namespace));
    let answers = join_all(calls).await;
    let mut refusals = cluster.ops.auth().refusals(&request.namespace);
    let mut unreachable_members = Vec::new();
    for (other, answer) in others.into_iter().zip(answers) {
        match answer {
            Some(reply) => refusals.extend(reply.refusals),
            None => unreachable_members.push(other.member.name),
        }
    }
    RefusalsReply { refusals: merged(refusals), unreachable_members }
}

async fn ask(cluster: &ClusterOps, address: &str, namespace: &str) -> Option<RefusalsReply> {
    let tls = ClientTls::to_member(&cluster.credentials).ok()?;
    let connection = Connection::to_distant_member(format!("https://{address}"), tls);
    let mut client = RefusalsClient::new(connection.chan());
    let call = client.list(RefusalsRequest { namespace: namespace.to_owned(), local: true });
    let limit = stretched(MEMBER_TIMEOUT) + cluster.consensus.distance_allowance();
    Some(tokio::time::timeout(limit, call).await.ok()?.ok()?.into_inner())
}

/// A Pod's requests are spread over the members.
fn merged(refusals: Vec<Refusal>) -> Vec<Refusal> {
    let mut totals: HashMap<Refusal, (u64, i64)> = HashMap::new();
    for refusal in refusals {
        let (count, last) = (refusal.count, refusal.last_unix_millis);
        let total = totals.entry(Refusal { count: 0, last_unix_millis: 0, ..refusal }).or_default();
        *total = (total.0.saturating_add(count), total.1.max(last));
    }
    let with_total = |(request, (count, last_unix_millis))| Refusal { count, last_unix_millis, ..request };
    let mut merged: Vec<Refusal> = totals.into_iter().map(with_total).collect();
    merged.sort_by_key(|refusal| Reverse(refusal.last_unix_millis));
    merged.truncate(MAX_REFUSALS);
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_request_on_two_members_is_one_refusal() {
        let refusal = |verb: &str, count, last_unix_millis| Refusal {
            verb: verb.into(),
            count,
            last_unix_millis,
            ..Refusal::default()
        };
        let all = vec![refusal("list", 1, 5), refusal("get", 2, 9), refusal("get", 3, 1)];
        assert_eq!(merged(all), [refusal("get", 5, 9), refusal("list", 1, 5)]);
    }
}
