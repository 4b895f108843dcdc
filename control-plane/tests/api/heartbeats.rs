//! The heartbeat stream of a node against a real member.

use std::time::{Duration, Instant};

use serde_json::json;
use tonic::Code;
use trellis_proto::api::{self, FencedPod, FencedPodState, heartbeats_client::HeartbeatsClient};
use trellis_proto::heartbeat::{Heartbeat, Urgency};
use trellis_proto::identity::Identity;
use trellis_proto::thread::{DEFAULT_STACK_BYTES, RuntimeThread};

use crate::bed::{Bed, code, create, eventually, get, key, pod};

/// Registers node `w1`, and sends its heartbeats from a thread of their own.
async fn node(bed: &Bed) -> (Heartbeat, RuntimeThread) {
    let agent = bed.client(&Identity::Agent("w1".into()));
    let thread = RuntimeThread::start("agent", DEFAULT_STACK_BYTES).await.unwrap();
    let (heartbeat, sending) = Heartbeat::new(agent.clone(), "w1".into());
    thread.handle().spawn(sending);
    create(&agent, "Node", &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}})).await.unwrap();
    eventually("the lease is renewed", || async { heartbeat.status().borrow().renewal.is_some() }).await;
    (heartbeat, thread)
}

async fn bound_pod(bed: &Bed, name: &str, node: &str) -> FencedPod {
    let mut bound = pod(name);
    bound["spec"]["nodeName"] = json!(node);
    let uid = create(&bed.admin(), "Pod", &bound).await.unwrap()["metadata"]["uid"].as_str().unwrap().to_owned();
    FencedPod { namespace: "default".into(), name: name.into(), uid }
}

/// The test's only thread is also the API's, so blocking it stalls the API.
#[tokio::test]
async fn a_stalled_api_delays_no_lease_confirmation_or_new_stream() {
    let bed = Bed::start().await;
    let (first, first_thread) = node(&bed).await;
    let fenced = bound_pod(&bed, "a", "w1").await;
    let consensus = &bed.running.as_ref().unwrap().consensus;
    let term = consensus.stats().term;
    drop(first);
    first_thread.stop().await;
    let thread = RuntimeThread::start("agent", DEFAULT_STACK_BYTES).await.unwrap();

    let (heartbeat, sending) = Heartbeat::new(bed.client(&Identity::Agent("w1".into())), "w1".into());
    thread.handle().spawn(sending);
    let (report, reports) = std::sync::mpsc::channel();
    let asking = heartbeat.clone();
    thread.handle().spawn(async move {
        while report.send(asking.confirm(fenced.clone(), Urgency::NextHeartbeat).await).is_ok() {}
    });
    // Longer than a node may be silent.
    let end = Instant::now() + Duration::from_secs(3);
    loop {
        let answer = reports.recv_timeout(Duration::from_secs(30)).unwrap();
        if answer.is_ok_and(|answer| answer.state == FencedPodState::Confirmed && answer.asked > end) {
            break;
        }
    }
    assert!(heartbeat.status().borrow().renewal.as_ref().unwrap().at > end - Duration::from_secs(2));
    assert_eq!(consensus.stats().term, term);
    let node = get(&bed.admin(), "", "Node", "", "w1").await.unwrap();
    assert!(!node.to_string().contains("AgentLease"), "{node}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unmarked_pod_of_the_node_is_confirmed() {
    let bed = Bed::start().await;
    let (heartbeat, _thread) = node(&bed).await;
    let state = async |pod: &FencedPod| loop {
        let before = Instant::now();
        if let Ok(answer) = heartbeat.confirm(pod.clone(), Urgency::Now).await {
            assert!((before..Instant::now()).contains(&answer.asked));
            return answer.state;
        }
    };
    let own = bound_pod(&bed, "a", "w1").await;
    assert_eq!(state(&own).await, FencedPodState::Confirmed);
    assert_eq!(state(&FencedPod { uid: "earlier".into(), ..own.clone() }).await, FencedPodState::Gone);
    assert_eq!(state(&FencedPod { name: "absent".into(), ..own.clone() }).await, FencedPodState::Gone);
    assert_eq!(state(&bound_pod(&bed, "b", "w2").await).await, FencedPodState::Gone);

    let mark =
        json!({"status": {"reason": "NodeLost", "conditions": [{"type": "trellis.dev/NodeLost", "status": "True"}]}});
    let request = api::PatchRequest {
        key: key("", "Pod", "default", "a"),
        merge_patch: mark.to_string().into(),
        subresource: "status".into(),
        ..api::PatchRequest::default()
    };
    bed.admin().resources().patch(request).await.unwrap();
    assert_eq!(state(&own).await, FencedPodState::Lost, "the first read after the mark shows it");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stream_carries_the_report_and_survives_a_restart() {
    let mut bed = Bed::start().await;
    let (heartbeat, _thread) = node(&bed).await;
    for applied_revision in [7, 9] {
        eventually("the leader answers with the report's revision", || async {
            heartbeat.report(api::ReportNetworkRequest { applied_revision, ..Default::default() });
            heartbeat.status().borrow().renewal.as_ref().unwrap().min_applied_revision == applied_revision
        })
        .await;
        bed.stop().await;
        bed.run().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_agent_can_send_heartbeats_and_only_on_their_own_connection() {
    let bed = Bed::start().await;
    for identity in [Identity::Netd("w1".into()), Identity::admin()] {
        let (heartbeat, sending) = Heartbeat::new(bed.client(&identity), "w1".into());
        let sending = tokio::spawn(sending);
        let status = heartbeat.status().wait_for(|status| status.failures >= 2).await.unwrap().clone();
        assert_eq!(status.renewal, None, "{identity:?}");
        sending.abort();
    }
    let mut client = HeartbeatsClient::new(bed.client(&Identity::Agent("w1".into())).chan());
    assert_eq!(code(client.stream(futures::stream::empty()).await), Code::Unimplemented);
}
