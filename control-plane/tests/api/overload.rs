//! Load shedding over each transport. Each test has one thread, so that its flood is too much on any machine.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::join_all;
use http_body_util::Full;
use serde_json::Value;
use trellis_proto::api;
use trellis_proto::client::Connection;
use trellis_proto::identity::Identity;
use trellis_proto::status::throttled;

use crate::bed::{Bed, config, create, get, key};
use crate::rest_client::Rest;

/// Below the limit on requests in flight, so that only the queue can refuse them.
const FLOOD: usize = 900;

fn flooder() -> Identity {
    Identity::Admin("flood".into())
}

/// Slow to decode and validate, and small enough for a stream of writes.
fn expensive(number: usize) -> Value {
    let mut object = config(&format!("flood-{number}"));
    object["metadata"]["labels"]["app"] = "flood".into();
    object["data"] = (0..2500).map(|key| (key.to_string(), Value::from(""))).collect();
    object
}

fn bodies() -> Vec<Bytes> {
    let first = expensive(0).to_string();
    (0..FLOOD).map(|number| first.replace("flood-0", &format!("flood-{number}")).into()).collect()
}

/// `flood` yields, for each of [`bodies`], whether it was accepted.
async fn check(bed: &Bed, flood: impl Future<Output = Vec<bool>>) {
    // The clients share the flooded thread, which can delay a handshake or a ping beyond the usual timeouts.
    let (admin, node) = (bed.admin().for_bulk(), bed.client(&Identity::Netd("n1".into())).for_bulk());
    for client in [&admin, &node] {
        get(client, "", "Namespace", "", "default").await.unwrap();
    }
    let bystanders = async {
        for number in 0.. {
            create(&admin, "ConfigMap", &config(&format!("bystander-{number}"))).await.unwrap();
            get(&node, "", "Namespace", "", "default").await.unwrap();
        }
    };
    let accepted = tokio::select! {
        accepted = flood => accepted,
        () = bystanders => unreachable!(),
    };
    let expected: BTreeSet<_> = (0..FLOOD).filter(|n| accepted[*n]).map(|n| format!("flood-{n}")).collect();
    assert!((1..FLOOD).contains(&expected.len()), "{} were accepted", expected.len());
    assert_eq!(stored(&admin).await, expected, "a shed write has no effect");
}

async fn stored(admin: &Connection) -> BTreeSet<String> {
    let (mut names, mut continue_token) = (BTreeSet::new(), String::new());
    loop {
        let (key, label_selector) = (key("", "ConfigMap", "default", ""), "app=flood".to_owned());
        let request = api::ListRequest { key, label_selector, continue_token, ..Default::default() };
        let page = admin.resources().list(request).await.unwrap().into_inner();
        names.extend(page.items.into_iter().map(|item| item.key.unwrap().name));
        continue_token = page.continue_token;
        if continue_token.is_empty() {
            return names;
        }
    }
}

#[tokio::test]
async fn excess_calls_and_streamed_writes_are_shed_and_others_are_served() {
    for streamed in [false, true] {
        let mut bed = Bed::start().await;
        let connections: Vec<_> = (0..8).map(|_| bed.client(&flooder()).for_bulk()).collect();
        let write = async |(json, connection): (Bytes, &Connection)| {
            let request = api::CreateRequest { key: key("", "ConfigMap", "", ""), json, ..Default::default() };
            let result = if streamed {
                connection.chan().create(request).await.map(drop)
            } else {
                connection.resources().create(request).await.map(drop)
            };
            result.inspect_err(|status| assert!(throttled(status), "{status}")).is_ok()
        };
        check(&bed, join_all(bodies().into_iter().zip(connections.iter().cycle()).map(write))).await;
        bed.stop().await;
    }
}

#[tokio::test]
async fn excess_rest_requests_get_retry_after_and_others_are_served() {
    let bed = Bed::start().await;
    let rest = Rest::as_identity(&bed, &flooder());
    let connections = join_all((0..8).map(|_| rest.http2())).await;
    let writes = bodies().into_iter().zip(connections.into_iter().cycle()).map(|(json, mut connection)| async move {
        let request = http::Request::post("https://trellis/api/v1/namespaces/default/configmaps").body(Full::new(json));
        let response = connection.send_request(request.unwrap()).await.unwrap();
        if response.status() != 201 {
            assert_eq!(response.status(), 429);
            assert_eq!(response.headers()["retry-after"], "1");
        }
        response.status() == 201
    });
    check(&bed, join_all(writes)).await;
}
