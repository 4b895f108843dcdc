//! What a node confirms when another wants to reuse an address early.

use std::net::{Ipv4Addr, UdpSocket};

use serde_json::json;
use tokio::sync::oneshot;
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::{Incoming, Kind};
use trellis_netd::subsystems::pods::ReuseEvent;

use super::fixture::Pair;
use crate::support::{TestNode, pod_object};

/// The last bytes of the addresses of n2, from 10.244.2.2 to 10.244.2.5, that `node` confirms.
fn confirmed(node: &TestNode, revision: u64) -> Vec<u8> {
    let addresses = [2, 3, 4, 5].map(|host| Ipv4Addr::new(10, 244, 2, host));
    let question = serde_json::from_value(json!({"revision": revision, "addresses": addresses})).unwrap();
    let (reply, answer) = oneshot::channel();
    node.send(Event::Reuse(ReuseEvent::Confirm(question, reply)));
    let mut answer = json!(answer.blocking_recv().unwrap());
    let addresses: Vec<Ipv4Addr> = serde_json::from_value(answer["addresses"].take()).unwrap();
    addresses.iter().map(|address| address.octets()[3]).collect()
}

#[test]
fn an_address_is_confirmed_only_if_nothing_refers_to_it() {
    let Some(pair) = Pair::new("an_address_is_confirmed_only_if_nothing_refers_to_it") else { return };
    let client = pair.pod(&pair.n1, "client");
    assert_eq!(confirmed(&pair.n1, 1), [2, 3, 4, 5]);
    assert!(confirmed(&pair.n1, 1000).is_empty(), "it has not applied that revision");

    pair.put(Kind::Pod, &pod_object("old", "default", json!({}), Some(Ipv4Addr::new(10, 244, 2, 2))));
    assert_eq!(confirmed(&pair.n1, 1), [3, 4, 5], "a Pod");

    pair.service(json!({}));
    let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.2.3"]}]});
    let slice = Incoming { namespace: "default".into(), name: "web-1".into(), json: slice.to_string().into() };
    pair.put(Kind::EndpointSlice, &slice);
    assert_eq!(confirmed(&pair.n1, 1), [4, 5], "an endpoint");

    client.netns.run(|| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"?", "10.244.2.4:53").unwrap());
    assert_eq!(confirmed(&pair.n1, 1), [5], "a flow, whose replies would pass any policy");
}
