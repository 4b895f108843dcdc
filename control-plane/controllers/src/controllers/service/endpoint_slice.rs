//! The EndpointSlices of Services that have a selector.

use k8s_openapi::api::core::v1::Service;
use trellis_model::service::families;

use super::backends::{self, Group};
use super::selection;
use super::slices::{self, Desired};
use crate::reconcile::{Change, Context, Controller, ObjectKey, Plan, Priority, Watch, Write, controller_ref};

const MANAGER: &str = "endpointslice-controller.k8s.io";

/// See the module. A reconcile costs O(the Service's Pods).
#[derive(Debug)]
pub(crate) struct EndpointSliceController;

impl Controller for EndpointSliceController {
    fn name(&self) -> &'static str {
        "endpoint-slice-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        selection::watches().into_iter().chain(slices::watches()).collect()
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    /// The addresses of the Pods that a restore stops may go to other Pods.
    fn pauses_for_restore(&self) -> bool {
        false
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        selection::observe_node(change, cx);
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let cache = cx.cache;
        let existing = slices::existing(cache, key, MANAGER);
        let Some(service) = cache.by_key::<Service>(key).filter(|s| selection::selector(&s.object).is_some()) else {
            return slices::delete_all(&existing);
        };
        let mut groups = Vec::new();
        for family in service.object.spec.iter().flat_map(families) {
            let found = backends::of_service(service, family, cache);
            if found.is_empty() {
                // Kubernetes' placeholder, which tells "no endpoints" from "not reconciled yet".
                groups.push(Group { address_type: family, ports: Vec::new(), endpoints: Vec::new() });
            }
            groups.extend(found);
        }
        let owner = controller_ref(key.kind, &service.object.metadata);
        let desired = Desired {
            service: key,
            manager: MANAGER,
            owner,
            labels: backends::labels(&service.object),
            groups,
            fixed_name: None,
        };
        let mut plan = slices::plan(desired, &existing, &mut || cx.random());
        if service.deleting() {
            // A Service that a finalizer holds still routes, but its dependents belong to the garbage collector.
            plan.writes.retain(|write| matches!(write, Write::Update { .. }));
        }
        plan
    }
}
