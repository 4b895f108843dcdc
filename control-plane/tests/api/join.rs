//! Tokens: good once, in time, for this cluster.

use tonic::{Code, Status};
use trellis_proto::api;
use trellis_proto::client::Connection;
use trellis_proto::identity::Identity;
use trellis_proto::pki;
use trellis_proto::tls::{ClientTls, Credentials};

use crate::bed::*;

async fn token(bed: &Bed, ttl_seconds: u64, control_plane: bool) -> String {
    let request = api::CreateTokenRequest { ttl_seconds, control_plane };
    bed.admin().cluster().create_token(request).await.unwrap().into_inner().token
}

/// A connection as a machine makes it that has nothing but the token.
fn newcomer(bed: &Bed, token: &str) -> Connection {
    let tls = ClientTls::pinned(token.rsplit('.').next().unwrap()).unwrap();
    Connection::new(vec![bed.endpoint()], tls)
}

fn asking(node: &str, token: &str) -> (api::JoinRequest, pki::KeyAnd) {
    let agent = pki::request(&Identity::Agent(node.into())).unwrap();
    let netd = pki::request(&Identity::Netd(node.into())).unwrap();
    let request = api::JoinRequest {
        token: token.into(),
        node_name: node.into(),
        agent_csr: agent.pem.clone(),
        netd_csr: netd.pem,
        ..api::JoinRequest::default()
    };
    (request, agent)
}

async fn join(bed: &Bed, request: &api::JoinRequest) -> Result<api::JoinReply, Status> {
    let client = newcomer(bed, &request.token);
    client.cluster().join(request.clone()).await.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_redeemed_for_certificates_that_work_once() {
    let bed = Bed::start().await;
    let text = token(&bed, 600, false).await;
    let (request, key) = asking("w1", &text);
    // A refusal costs neither the token nor the name.
    for (subnet, why) in [("10.244.3.0/24", "Pod range"), ("10.64.0.0/10", "Service range"), ("x", "CIDR notation")] {
        let mut clashing = tonic::Request::new(asking("w1", &text).0);
        clashing.metadata_mut().insert(trellis_proto::address::SUBNET_METADATA_KEY, subnet.parse().unwrap());
        let refused = newcomer(&bed, &text).cluster().join(clashing).await.unwrap_err();
        assert!(refused.message().contains(why), "{refused}");
    }
    let reply = join(&bed, &request).await.unwrap();
    assert_eq!(reply.cluster_name, "test");
    assert_eq!(reply.gossip_key.as_ref(), bed.gossip.as_bytes());
    assert!(reply.key_encryption_key.is_empty(), "a worker does not get it");
    assert_eq!(reply.members[0].name, "n1");
    let agent = Credentials::from_pem(&reply.ca_certificate, &reply.agent_certificate, &key.key_pem);
    let agent = bed.connect(&agent.unwrap());
    call_as_agent(&agent).await.unwrap();
    // The same machine whose answer was lost is answered again; anybody else is refused.
    join(&bed, &request).await.unwrap();
    let (replayed, _) = asking("w2", &text);
    let logged = crate::log::mark();
    let refused = join(&bed, &replayed).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert!(refused.message().contains("was already used"), "{refused}");
    let said = crate::log::since(logged);
    assert!(
        said.contains("refused a join request") && said.contains("was already used") && said.contains("w2"),
        "{said}"
    );
    let (same_name, _) = asking("w1", &text);
    let refused = join(&bed, &same_name).await.unwrap_err();
    assert!(refused.message().contains("was already used"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_wrong_and_misused_tokens_are_refused() {
    let bed = Bed::start().await;
    // Expired: true within a second.
    let short = token(&bed, 1, false).await;
    let logged = crate::log::mark();
    eventually("the token expires", || async {
        // A name that is refused later than the token: until it expires, nothing is used up.
        let mut request = asking("w1", &short).0;
        request.node_name = "Not_A_Name".into();
        join(&bed, &request).await.unwrap_err().message().contains("has expired")
    })
    .await;
    let (request, _) = asking("w1", &short);
    let refused = join(&bed, &request).await.unwrap_err();
    assert!(refused.message().contains("has expired"), "{refused}");
    let text = crate::log::since(logged);
    assert!(text.contains("refused a join request") && text.contains("has expired"), "{text}");
    // A wrong secret.
    let good = token(&bed, 600, false).await;
    let parts: Vec<&str> = good.split('.').collect();
    let forged = [parts[0], parts[1], parts[2], &"0".repeat(64), parts[4]].join(".");
    let (request, _) = asking("w1", &forged);
    assert_eq!(code(join(&bed, &request).await), Code::Unauthenticated);
    // A pin of another CA: the client does not even speak to this server.
    let elsewhere = [parts[0], parts[1], parts[2], parts[3], &"0".repeat(64)].join(".");
    let (request, _) = asking("w1", &elsewhere);
    assert!(join(&bed, &request).await.is_err());
    // A worker's token does not make members.
    let (mut request, _) = asking("w1", &good);
    request.member_csr = pki::request(&Identity::Member("w1".into())).unwrap().pem;
    request.api_address = "127.0.0.1:1".into();
    request.peer_address = "127.0.0.1:2".into();
    let refused = join(&bed, &request).await.unwrap_err();
    assert!(refused.message().contains("does not admit control-plane members"), "{refused}");
    // A request for somebody else's identity costs nothing but the attempt.
    let (mut request, _) = asking("w1", &good);
    request.agent_csr = pki::request(&Identity::Agent("w9".into())).unwrap().pem;
    assert_eq!(code(join(&bed, &request).await), Code::InvalidArgument);
    let (mut request, _) = asking("Not_A_Name", &good);
    request.netd_csr.clear();
    assert_eq!(code(join(&bed, &request).await), Code::InvalidArgument);
    let (request, _) = asking("w1", &good);
    join(&bed, &request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_joins_once_until_its_node_is_deleted() {
    let bed = Bed::start().await;
    let admin = bed.admin();
    let (first, _) = asking("w1", &token(&bed, 600, false).await);
    join(&bed, &first).await.unwrap();
    let (second, _) = asking("w1", &token(&bed, 600, false).await);
    let refused = join(&bed, &second).await.unwrap_err();
    assert!(refused.message().contains("has joined as \"w1\" already"), "{refused}");
    // It never became a Node: nothing but its name can be removed, which ends what it joined with, too.
    assert!(refused.message().contains("`trellis cluster remove w1` if it is a member or never"), "{refused}");
    let remove = || async {
        let request = api::RemoveMemberRequest { member: "w1".into() };
        admin.cluster().remove_member(request).await
    };
    remove().await.unwrap();
    let refused = join(&bed, &first).await.unwrap_err();
    assert!(refused.message().contains("was removed since"), "{refused}");
    join(&bed, &second).await.unwrap();
    let refused = join(&bed, &first).await.unwrap_err();
    assert!(refused.message().contains("was removed since"), "another machine's name now: {refused}");
    let (own, _) = asking("n1", &token(&bed, 600, false).await);
    assert!(join(&bed, &own).await.is_err());
    let node = serde_json::json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}});
    create(&admin, "Node", &node).await.unwrap();
    assert_eq!(code(remove().await), Code::FailedPrecondition, "a Node is deleted");
    let delete = api::DeleteRequest { key: key("", "Node", "", "w1"), ..Default::default() };
    admin.resources().delete(delete).await.unwrap();
    let (third, _) = asking("w1", &token(&bed, 600, false).await);
    join(&bed, &third).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_whose_node_was_deleted_stays_if_it_registers_again_and_not_if_it_was_replaced() {
    let bed = Bed::start().await;
    let admin = bed.admin();
    let joined = || async {
        let (request, key) = asking("w1", &token(&bed, 600, false).await);
        let reply = join(&bed, &request).await.unwrap();
        let agent = Credentials::from_pem(&reply.ca_certificate, &reply.agent_certificate, &key.key_pem);
        (bed.connect(&agent.unwrap()), key)
    };
    let renew = |(agent, key): &(Connection, pki::KeyAnd)| {
        let csr = pki::request_with(&Identity::Agent("w1".into()), &key.key_pem).unwrap();
        let mut client = agent.cluster();
        async move { client.renew_certificate(api::RenewCertificateRequest { csr }).await }
    };
    let node = serde_json::json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}});
    let delete = || async {
        let delete = api::DeleteRequest { key: key("", "Node", "", "w1"), ..Default::default() };
        admin.resources().delete(delete).await.unwrap()
    };
    let first = joined().await;
    create(&first.0, "Node", &node).await.unwrap();
    renew(&first).await.unwrap();
    delete().await;
    assert_eq!(code(renew(&first).await), Code::PermissionDenied);
    create(&first.0, "Node", &node).await.unwrap();
    renew(&first).await.expect("it runs on, and has registered again");
    // What it has open ends, too, when it says or hears something.
    let pods = api::WatchRequest {
        key: key("", "Pod", "", ""),
        field_selector: "spec.nodeName=w1".into(),
        ..api::WatchRequest::default()
    };
    let mut watch = first.0.resources().watch(pods).await.unwrap().into_inner();
    let (writes, requests) = futures::channel::mpsc::unbounded();
    let mut answers = first.0.resources().write(requests).await.unwrap().into_inner();
    delete().await;
    let second = joined().await;
    create(&second.0, "Node", &node).await.unwrap();
    renew(&second).await.unwrap();
    let refused = renew(&first).await.unwrap_err();
    assert!(refused.message().contains("or replaced"), "{refused}");
    let mut bound = pod("late");
    bound["spec"]["nodeName"] = "w1".into();
    create(&admin, "Pod", &bound).await.unwrap();
    let ended = loop {
        match watch.message().await {
            Ok(event) => assert!(event.expect("an error ends it").object.is_none(), "a Pod was shown"),
            Err(ended) => break ended,
        }
    };
    assert!(ended.message().contains("or replaced"), "{ended}");
    writes.unbounded_send(api::WriteRequest { id: 1, write: None }).unwrap();
    let answer = loop {
        let reply = answers.message().await.unwrap().unwrap();
        if reply.leads.is_none() {
            break reply.result.unwrap();
        }
    };
    let api::write_reply::Result::Refused(refusal) = answer else { panic!("{answer:?}") };
    assert!(refusal.message.contains("or replaced"), "{}", refusal.message);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_cannot_join_under_the_name_of_a_member_whose_node_was_deleted() {
    let bed = Bed::start().await;
    let node = serde_json::json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}});
    create(&bed.admin(), "Node", &node).await.unwrap();
    let delete = api::DeleteRequest { key: key("", "Node", "", "n1"), ..Default::default() };
    bed.admin().resources().delete(delete).await.unwrap();
    let (request, _) = asking("n1", &token(&bed, 600, false).await);
    let refused = join(&bed, &request).await.unwrap_err();
    assert!(refused.message().contains("as a control-plane member"), "{refused}");
}
