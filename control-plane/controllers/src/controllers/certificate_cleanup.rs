//! Deletes a CertificateSigningRequest an hour after it was issued, denied or failed, and any other after a day.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_apiserver::certificates::{APPROVED, DENIED, FAILED, condition, issued};

use crate::reconcile::{Context, Controller, ObjectKey, Plan, Priority, Watch, Write};

const KEEP_FINISHED: Duration = Duration::from_secs(3600);
const KEEP_UNFINISHED: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug)]
pub(super) struct CertificateCleanupController;

/// From when on the request is kept, and for how long.
fn retention(request: &CertificateSigningRequest) -> (Option<&Time>, Duration) {
    let refused = condition(request, DENIED).or_else(|| condition(request, FAILED));
    let decision = refused.or_else(|| condition(request, APPROVED));
    let since = decision.and_then(|decision| decision.last_update_time.as_ref());
    let is_finished = refused.is_some() || (decision.is_some() && issued(request).is_some());
    (since.or(request.metadata.creation_timestamp.as_ref()), if is_finished { KEEP_FINISHED } else { KEEP_UNFINISHED })
}

impl Controller for CertificateCleanupController {
    fn name(&self) -> &'static str {
        "certificate-cleanup-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<CertificateSigningRequest>()]
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let mut plan = Plan::default();
        let Some(item) = cx.cache.by_key::<CertificateSigningRequest>(key).filter(|item| !item.deleting()) else {
            return plan;
        };
        let (since, keep) = retention(&item.object);
        let left = keep.saturating_sub(since.map_or(keep, |since| cx.now.since(since)));
        if left.is_zero() {
            plan.writes.push(Write::Terminate { key: key.clone(), revision: item.revision, foreground: false });
        } else {
            plan.requeue(cx.now.mono + left);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_proto::identity::Identity;
    use trellis_proto::pki;

    use super::*;
    use crate::simulation::Sim;

    #[test]
    fn finished_requests_go_after_an_hour_and_the_others_after_a_day() {
        let mut sim = Sim::new();
        let request = pki::base64(pki::request(&Identity::admin()).unwrap().pem.as_bytes());
        let certificate = pki::base64(pki::CertificateAuthority::create("test").unwrap().certificate_pem().as_bytes());
        let decided = |name: &str| json!([{"type": name, "status": "True", "lastUpdateTime": sim.now.time()}]);
        let statuses = [
            ("approved", json!({"conditions": decided(APPROVED)})),
            ("denied", json!({"conditions": decided(DENIED)})),
            ("issued", json!({"conditions": decided(APPROVED), "certificate": certificate})),
            ("pending", json!({})),
        ];
        for (name, status) in statuses {
            sim.apply(json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
                "metadata": {"name": name},
                "spec": {"request": request, "signerName": "example.com/a", "usages": ["any"]}}));
            sim.update::<CertificateSigningRequest>("", name, |r| r.status = serde_json::from_value(status).unwrap());
        }
        let mut after = |minutes: u64| -> Vec<String> {
            sim.pass(Duration::from_secs(60 * minutes));
            sim.settle();
            let names = sim.list::<CertificateSigningRequest>().into_iter().filter_map(|r| r.metadata.name).collect();
            sim.restart_leader();
            names
        };
        assert_eq!(after(59).len(), 4);
        assert_eq!(after(2), ["approved", "pending"]);
        assert_eq!(after(22 * 60).len(), 2);
        assert_eq!(after(60).len(), 0);
    }
}
