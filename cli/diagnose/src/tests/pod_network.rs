use trellis_proto::api::ProbeOutcome::{self, Answered, Refused, TimedOut};

use super::*;
use crate::gather::pods::Connects;
use crate::report::Reason;

/// The causes for n2, whose Pod gets these outcomes from the gateways of n2, n3 and n4.
fn causes(outcomes: [ProbeOutcome; 3], others: &[AnyObject]) -> Vec<String> {
    let node = |number: u8| {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let spec = json!({"podCIDR": format!("10.244.{number}.0/24")});
        object(Resource::Node, &format!("n{number}"), json!({"spec": spec, "status": status}))
    };
    let mut running = pod(json!({}), json!({"running": {}}));
    running["spec"]["nodeName"] = "n2".into();
    let mut case = Case::new(&[&[node(2), node(3), node(4), object(Resource::Pod, "app", running)], others].concat());
    for (number, outcome) in (2..).zip(outcomes) {
        let address = [10, 244, number, 1].into();
        case.facts.insert(Connects { namespace: "shop".into(), pod: "app".into(), address, port: 553 }, Ok(outcome));
    }
    let findings = judge(&case.facts, &case.subject).0.unwrap().findings.into_iter();
    findings.filter(|finding| finding.reason == Reason::PodNetworkBroken).map(|finding| finding.cause).collect()
}

#[test]
fn a_broken_path_between_nodes_is_reported_only_on_evidence() {
    let broken = [Refused, TimedOut, Refused];
    assert_eq!(causes(broken, &[]), ["Pods on node n2 cannot reach the Pods on n3, although the nodes are Ready"]);
    for outcomes in [[Refused; 3], [TimedOut; 3], [Answered; 3]] {
        assert_eq!(causes(outcomes, &[]), [""; 0], "{outcomes:?}");
    }
    let isolating = json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    assert_eq!(causes(broken, &[object(Resource::NetworkPolicy, "deny", isolating)]), [""; 0]);
}
