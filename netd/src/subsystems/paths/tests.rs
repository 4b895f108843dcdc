#![allow(clippy::unwrap_used)]

use serde_json::json;
use trellis_gossip::View;
use trellis_model::forwarding::FEATURES_ANNOTATION;
use trellis_model::forwarding::Forwarding::{Blocked, Isolated, Working};

use super::*;
use crate::state::cluster::{Cluster, Incoming, Kind, NodeRecord};
use crate::state::inputs::Config;
use crate::state::store::Store;

/// The numbers of the nodes that n0 avoids, and whether it counts as cut off, if it reaches no other node.
fn avoided(states: [Forwarding; 3], features: &str, tunnel: &Tunnel) -> (Vec<u8>, bool) {
    let mut cluster = Cluster::default();
    let json = json!({"metadata": {"annotations": {FEATURES_ANNOTATION: features}}}).to_string().into();
    cluster.upsert(Kind::Namespace, &Incoming { namespace: String::new(), name: "kube-system".into(), json }).unwrap();
    for (number, state) in (0..).zip(states) {
        let node = NodeRecord {
            pod_cidrs: vec![format!("10.244.{number}.0/24").parse().unwrap()],
            address: Some(Ipv4Addr::new(192, 0, 2, number)),
            forwarding: Some(state),
            ..NodeRecord::default()
        };
        cluster.nodes.insert(format!("n{number}"), node);
    }
    let mut paths = Paths::default();
    let verdict = Verdict { forwarding: Some(states[0]), unreachable: ["n1".into(), "n2".into()].into() };
    paths.channels.verdict.send_replace(Some(verdict));
    let config = Config {
        node_name: "n0".into(),
        advertise: Ipv4Addr::new(192, 0, 2, 0),
        short_path: false,
        record_flows: false,
    };
    let view = View::default();
    let inputs =
        Inputs { config: &config, cluster: &cluster, view: &view, ipam: None, api_is_fresh: true, synced: true };
    let avoided = paths.sync(&inputs, tunnel).unwrap();
    (avoided.cidrs.iter().map(|cidr| cidr.ip().octets()[2]).collect(), avoided.is_cut_off)
}

#[test]
fn probes_mean_nothing_if_those_of_most_nodes_fail_or_they_are_turned_off() {
    let folder = tempfile::tempdir().unwrap();
    let tunnel = Tunnel::open(Store::open(folder.path()).unwrap()).unwrap();
    assert_eq!(avoided([Blocked, Working, Working], "{}", &tunnel), (vec![1, 2], true));
    assert_eq!(avoided([Isolated; 3], "{}", &tunnel), (vec![], false));
    assert_eq!(avoided([Working, Blocked, Blocked], "{}", &tunnel), (vec![], false));
    assert_eq!(avoided([Blocked, Working, Working], r#"{"noPathProbes": true}"#, &tunnel), (vec![], false));
}
