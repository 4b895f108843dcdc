//! Gives the Service `default/kubernetes` the API address, and reports virtual IPs that no node holds.
//!
//! A node reports when it takes or releases an address, but a dead one cannot.

use std::any::Any;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Service};
use trellis_model::settings::{API_ADDRESS, Settings};
use trellis_model::virtual_ip;
use trellis_proto::patience::stretched;

use crate::controllers::api_service;
use crate::reconcile::builtin::is_dead;
use crate::reconcile::{Context, Controller, EventRecord, Index, Item, ObjectKey, Plan, Watch};

const COMPONENT: &str = "virtual-ip-controller";
/// An election and its report take far less.
const WARN_AFTER: Duration = Duration::from_secs(15);
const BY_HOLDER: Index<Service> = Index::new("virtual-ip-holder", holder);

fn holder(service: &Item<Service>) -> Vec<String> {
    Vec::from_iter(virtual_ip::holder(&service.object).map(str::to_owned))
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct VirtualIpController {
    api_address: Option<Ipv4Addr>,
    /// When to warn about each Service whose address has no holder.
    warn_at: BTreeMap<ObjectKey, Instant>,
}

impl Controller for VirtualIpController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<Service>(),
            Watch::indexed(&BY_HOLDER),
            Watch::mapped::<Node>(|node, cache| {
                cache.indexed(&BY_HOLDER, node.name()).map(|held| held.key()).collect()
            }),
        ]
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(address) = input.downcast_ref::<Settings>().map(|settings| settings.get(&API_ADDRESS)) else { return };
        if std::mem::replace(&mut self.api_address, address) != address {
            cx.enqueue(api_service::key());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (cache, warn_at) = (cx.cache, self.warn_at.remove(key));
        let Some(service) = cache.by_key::<Service>(key) else { return Plan::default() };
        let before = service.object.status.clone().unwrap_or_default();
        let mut status = before.clone();
        if *key == api_service::key() {
            match self.api_address {
                Some(address) => virtual_ip::assign(&mut status, address, cx.now.time()),
                None => virtual_ip::release(&mut status),
            }
        }
        if let Some(node) = virtual_ip::holder(&service.object) {
            if cache.get::<Node>("", node).is_none_or(|node| is_dead(&node.object)) {
                virtual_ip::set_holder(&mut status, None, cx.now.time());
            }
        } else if let Some(address) = virtual_ip::address(&service.object) {
            let due = warn_at.unwrap_or(cx.now.mono + stretched(WARN_AFTER));
            if cx.now.mono < due {
                self.warn_at.insert(key.clone(), due);
                cx.enqueue_at(key.clone(), due);
            } else {
                let message = format!(
                    "No node holds {address}. A holder needs an interface in its subnet and, with \
                     externalTrafficPolicy Local, a ready Pod of the Service"
                );
                let metadata = &service.object.metadata;
                cx.record(EventRecord::new(key.kind, metadata, COMPONENT, "VirtualIPNotHeld", message).warning());
            }
        }
        if status == before {
            return Plan::default();
        }
        Plan::new([service.update(Service { status: Some(status), ..service.object.clone() })])
    }
}
