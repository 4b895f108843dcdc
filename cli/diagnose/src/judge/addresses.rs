//! A node that has no Pod address left.

use trellis_model::k8s_openapi::api::core::v1::Pod;

use crate::object::{Parts, text};
use crate::report::{Finding, Reason};

/// How netd's error begins, in every release. It goes on with `CIDR: COUNTS`.
const EXHAUSTED: &str = "no free address in ";

/// `message` is that of the Pod's Event `FailedCreatePodSandBox`.
pub(super) fn exhausted(pod: &Pod, message: &str) -> Option<Finding> {
    let (_, details) = message.split_once(EXHAUSTED)?;
    let (range, counts) = details.split_once(": ")?;
    let cause = format!("node {} has no free Pod address in its range {range}", text(&pod.spec().node_name));
    let fix = "run fewer Pods on that node, for example with a lower parallelism of its Jobs, or add a node. The \
               address of an ended Pod is reused within seconds if every node answers, and otherwise after a minute";
    Some(Finding::new(Reason::CannotStart, cause, fix).with([counts.to_owned()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exhausted_range_is_named() {
        let mut pod = Pod::default();
        pod.spec.get_or_insert_default().node_name = Some("n2".into());
        let cause = |message| exhausted(&pod, message).map(|finding| finding.cause);
        let refused = "Failed to create pod sandbox: netd: no free address in 10.244.1.0/24: 253 in use, 0 released";
        assert_eq!(cause(refused).as_deref(), Some("node n2 has no free Pod address in its range 10.244.1.0/24"));
        assert_eq!(cause("Failed to create pod sandbox: netd: timed out"), None);
    }
}
