//! What a controller reports about a Gateway API object.

use crate::gateway_api::{Condition, Object};
use crate::report::{Finding, Reason};

/// The types that are a problem when they are False, and those that are one when they are True.
const POSITIVE: [&str; 4] = ["Accepted", "ResolvedRefs", "Programmed", "SupportedVersion"];
const NEGATIVE: [&str; 2] = ["Conflicted", "PartiallyInvalid"];

/// A new object has conditions of status Unknown from its definition's defaults.
fn is_fresh(object: &Object, condition: &Condition) -> bool {
    condition.status != "Unknown"
        && condition.observed_generation.is_none_or(|seen| Some(seen) >= object.metadata.generation)
}

/// Whether a controller has reported on the object as it is now.
pub(super) fn is_current(object: &Object, conditions: &[Condition]) -> bool {
    conditions.iter().any(|condition| is_fresh(object, condition))
}

pub(super) fn unreported(subject: &str) -> Finding {
    let cause = format!("no controller has reported on the current version of {subject}");
    let fix = "wait if it has just changed; otherwise read the controller's log, and check that it runs, watches this \
               namespace and may update the status";
    Finding::new(Reason::NoGatewayController, cause, fix).likely()
}

/// Adds the failing conditions to the first finding as evidence. Without a finding, they become one.
pub(super) fn explain(
    mut findings: Vec<Finding>,
    object: &Object,
    subject: &str,
    conditions: &[Condition],
) -> Vec<Finding> {
    let failing = conditions.iter().filter(|condition| {
        let types = if condition.status == "False" { &POSITIVE[..] } else { &NEGATIVE[..] };
        is_fresh(object, condition) && types.contains(&condition.type_.as_str())
    });
    for Condition { type_, status, reason, message, .. } in failing {
        let said = format!("{subject} has {type_}={status}, {reason}: {message}");
        let said = said.trim_end_matches([':', ' ']).to_owned();
        match findings.first_mut() {
            Some(first) if first.details.contains(&said) => {}
            Some(first) => first.details.push(said),
            None => findings.push(match advice(reason) {
                Some(fix) => Finding::new(Reason::NotAccepted, said, fix),
                None => Finding::unknown(Reason::NotAccepted, said),
            }),
        }
    }
    findings
}

/// For the reasons that Gateway API defines.
fn advice(reason: &str) -> Option<&'static str> {
    Some(match reason {
        "PortUnavailable" => "use a port that the controller listens on; for Traefik, that of an entry point",
        "HostnameConflict" | "ProtocolConflict" => "give the conflicting listeners different ports or hostnames",
        "UnsupportedProtocol" | "UnsupportedValue" | "IncompatibleFilters" | "UnsupportedAddress" => {
            "change the field that the message names to a value that this controller supports"
        }
        "InvalidKind" | "InvalidRouteKinds" => "use a group and kind that this controller supports",
        "InvalidCertificateRef" => "name a Secret with a valid certificate and key in certificateRefs",
        "InvalidParameters" => "correct the object that parametersRef names",
        "BackendNotFound" => "create the backend, or correct backendRefs",
        "RefNotPermitted" => "create a ReferenceGrant in the namespace of the target",
        "NotAllowedByListeners" => "allow the route in the listener's allowedRoutes",
        "NoMatchingListenerHostname" => "correct spec.hostnames of the route, or the listener's hostname",
        "NoMatchingParent" => "correct sectionName and port in spec.parentRefs",
        "AddressNotAssigned" | "AddressNotUsable" => {
            "check spec.addresses, and run `trellis why` on the controller's Service"
        }
        "UnsupportedVersion" => "install the version of Gateway API's definitions that the controller supports",
        _ => return None,
    })
}
