//! Certificates that have expired or soon will.

use std::collections::BTreeMap;

use jiff::Timestamp;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::CertificateValidity;
use trellis_proto::renewal::{VALIDITY_ANNOTATION, Validity};

use crate::gather::cluster::ControlPlane;
use crate::object::Named;
use crate::report::{Finding, Reason};

const DAY_SECONDS: i64 = 86_400;
/// A daemon renews with a third of the lifetime left, so one with a fifth left is overdue.
const OVERDUE_FRACTION: i64 = 5;
/// The most notice that is given of a daemon's certificate, and of the CA.
const DAEMON_NOTICE_SECONDS: i64 = 30 * DAY_SECONDS;
const CA_NOTICE_SECONDS: i64 = 90 * DAY_SECONDS;

/// A daemon that holds a certificate.
struct Daemon {
    /// In the Node's annotation.
    key: &'static str,
    title: &'static str,
    unit: &'static str,
}

const MEMBER: Daemon = Daemon { key: "member", title: "member", unit: "trellis-control-plane" };
const DAEMONS: [Daemon; 3] = [
    Daemon { key: "agent", title: "the agent of node", unit: "trellis-node-agent" },
    Daemon { key: "netd", title: "netd on node", unit: "trellis-netd" },
    MEMBER,
];

/// The reason, and the end of a sentence about the certificate.
fn expiry(validity: Validity, notice_seconds: i64, now: Timestamp) -> Option<(Reason, String)> {
    let end = Timestamp::from_second(validity.not_after).ok()?;
    let left = validity.not_after - now.as_second();
    if left < 0 {
        return Some((Reason::CertificateExpired, format!("expired at {end}")));
    }
    let lifetime = validity.not_after.saturating_sub(validity.not_before);
    let is_soon = left < notice_seconds.min(lifetime / OVERDUE_FRACTION);
    is_soon.then(|| (Reason::CertificateExpiring, format!("expires at {end}")))
}

fn of_daemon(daemon: &Daemon, machine: &str, validity: Validity, now: Timestamp) -> Option<Finding> {
    let (reason, when) = expiry(validity, DAEMON_NOTICE_SECONDS, now)?;
    let Daemon { title, unit, .. } = daemon;
    let fix = format!(
        "it is renewed automatically once {machine} runs and reaches the control plane, also after it has expired. If \
         it is not, check the clock and `journalctl -u {unit}` there"
    );
    Some(Finding::new(reason, format!("the certificate of {title} {machine} {when}"), fix))
}

/// What the Node's agent last published. An agent of an earlier release publishes nothing.
pub fn of_node(node: &Node, now: Timestamp) -> Vec<Finding> {
    let annotation = node.annotation(VALIDITY_ANNOTATION).unwrap_or_default();
    let published: BTreeMap<String, Validity> = serde_json::from_str(annotation).unwrap_or_default();
    // A machine that was removed from the control plane keeps a certificate that nothing renews.
    let is_member = node.labels().contains_key(trellis_model::node_labels::CONTROL_PLANE);
    let daemons = DAEMONS.iter().filter(|daemon| is_member || daemon.key != MEMBER.key);
    daemons.filter_map(|daemon| of_daemon(daemon, node.name(), *published.get(daemon.key)?, now)).collect()
}

fn validity(listed: &CertificateValidity) -> Validity {
    Validity::new(listed.not_before_unix_seconds, listed.not_after_unix_seconds)
}

impl ControlPlane {
    /// A CA that has expired or soon will.
    pub(crate) fn of_authorities(&self, now: Timestamp) -> impl Iterator<Item = Finding> {
        self.0.authorities.iter().filter_map(move |ca| {
            let (reason, when) = expiry(validity(ca), CA_NOTICE_SECONDS, now)?;
            let fix = "run `trellis cluster rotate ca`. kubectl and Pods do not trust a CA that has expired";
            Some(Finding::new(reason, format!("the certificate of the cluster's CA {when}"), fix))
        })
    }

    /// The members whose renewal is overdue.
    pub fn of_members(&self, now: Timestamp) -> impl Iterator<Item = Finding> {
        self.0.members.iter().filter_map(move |listed| of_daemon(&MEMBER, &listed.member, validity(listed), now))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use trellis_proto::api::ListValidityReply;

    use super::*;

    fn annotated(validity: &str) -> Node {
        let mut node = Node::default();
        node.metadata.name = Some("n2".to_owned());
        node.metadata.annotations = Some([(VALIDITY_ANNOTATION.to_owned(), validity.to_owned())].into());
        node
    }

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second(number * DAY_SECONDS).unwrap()
    }

    #[test]
    fn a_nodes_certificate_is_named_once_its_renewal_is_long_overdue() {
        let until = |days: i64| json!({"notBefore": 0, "notAfter": days * DAY_SECONDS});
        let annotation = json!({"agent": until(365), "netd": until(730), "member": until(1)}).to_string();
        let node = annotated(&annotation);
        let causes = |now| of_node(&node, day(now)).into_iter().map(|finding| finding.cause).collect::<Vec<_>>();
        assert!(causes(300).is_empty());
        assert_eq!(causes(340), ["the certificate of the agent of node n2 expires at 1971-01-01T00:00:00Z"]);
        assert_eq!(causes(366), ["the certificate of the agent of node n2 expired at 1971-01-01T00:00:00Z"]);
        assert_eq!(causes(731).len(), 2);
        for nonsense in ["", "[", r#"{"agent": {"notBefore": 0, "notAfter": -9223372036854775808}}"#] {
            assert!(of_node(&annotated(nonsense), day(1)).is_empty());
        }
    }

    #[test]
    fn the_ca_is_named_ninety_days_ahead() {
        let ca = CertificateValidity { not_after_unix_seconds: 3650 * DAY_SECONDS, ..CertificateValidity::default() };
        let listed = ControlPlane(ListValidityReply { authorities: vec![ca], members: Vec::new() });
        let reason = |now| listed.of_authorities(day(now)).next().map(|finding| finding.reason);
        assert_eq!(reason(3550), None);
        assert_eq!(reason(3570), Some(Reason::CertificateExpiring));
        assert_eq!(reason(3651), Some(Reason::CertificateExpired));
    }
}
