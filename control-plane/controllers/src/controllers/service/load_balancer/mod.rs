//! Publishes the addresses of LoadBalancer Services; netd serves them there.
//!
//! With a pool, each Service gets a virtual IP, which those with the same sharing key can have in common. Without
//! one, they all share the nodes' addresses, so each port is assigned to only one. Virtual IPs are IPv4 only, so a
//! Service without that family always gets the nodes' addresses.
//! A Service that needs a port of another, or one of Trellis's own, is pending and gets an Event.
//! A Service that has an address from another controller is left to that one.

mod nodes;
mod ownership;
mod pool;
mod ports;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::net::{IpAddr, Ipv4Addr};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service, ServiceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use trellis_model::dual_stack::IpFamily;
use trellis_model::service::families;
use trellis_model::settings::{BUILTIN_LOAD_BALANCER, LOAD_BALANCER_POOL, Settings};
use trellis_model::virtual_ip::{self, sharing};

use self::nodes::{BY_HOST_PORT, Candidate};
use self::ownership::{Ownership, PUBLISHED};
use self::pool::{Allocator, BY_ADDRESS, BY_REQUEST};
use self::ports::{Assignment, BY_PORT, PORTS_ASSIGNED, SEPARATOR};
use super::slices;
use crate::controllers::api_service;
use crate::controllers::backoff::Backoff;
use crate::reconcile::{Cache, Change, Context, Controller, EventRecord, Item, ObjectKey, Plan, PodSummary, Watch};

const COMPONENT: &str = "service-controller";

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct LoadBalancerController {
    disabled: bool,
    overwrites: Backoff,
    allocator: Allocator,
}

/// What a Service's ingress lists.
enum Addresses {
    None,
    OfNodes,
    Virtual(Ipv4Addr),
}

impl LoadBalancerController {
    /// A Service that cannot get what it needs keeps what it has, so that neither an edit nor a new pool cuts it off.
    fn assign_virtual_ip(
        &mut self,
        service: &Item<Service>,
        status: &mut ServiceStatus,
        cx: &mut Context<'_>,
    ) -> Addresses {
        let shortage = match self.allocator.allocate(service, cx.cache) {
            Ok(address) => {
                virtual_ip::assign(status, address, cx.now.time());
                pool::mark_allocated(status);
                return Addresses::Virtual(address);
            }
            Err(shortage) => shortage,
        };
        let message = shortage.to_string();
        if virtual_ip::pending(&service.object).is_none_or(|known| known.message != message) {
            warn(service, shortage.reason(), message.clone(), cx);
        }
        if let Some(current) = pool::kept_address(service, cx.cache) {
            return Addresses::Virtual(current);
        }
        virtual_ip::set_pending(status, shortage.reason(), message, cx.now.time());
        if ports::assigned(service).is_empty() { Addresses::None } else { Addresses::OfNodes }
    }

    fn enqueue_waiting(&self, cx: &mut Context<'_>) {
        self.allocator.waiting.iter().for_each(|key| cx.enqueue(key.clone()));
    }
}

impl Controller for LoadBalancerController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        let mut watches = vec![
            Watch::indexed(&BY_PORT),
            Watch::indexed(&BY_HOST_PORT),
            Watch::indexed(&BY_ADDRESS),
            Watch::indexed(&BY_REQUEST),
            Watch::observed::<Service>(),
            Watch::mapped::<Service>(|service, cache| services_on(&ports::on_nodes(service), cache)),
            Watch::mapped::<Service>(pool::at_same_address),
            Watch::mapped::<PodSummary>(|pod, cache| services_on(&nodes::host_ports(pod), cache)),
            Watch::observed::<Node>(),
        ];
        watches.extend(slices::watches());
        watches
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let versions = [change.before::<Service>(), change.after::<Service>()];
        if versions[1].is_some_and(|service| !ports::wanted(service).is_empty() || uses_pool(service)) {
            // A Service that is created right after the pool must not get the nodes' addresses first.
            cx.request_input::<Settings>(cx.now.mono);
            cx.enqueue(change.key.clone());
        }
        let [old, new] =
            versions.map(|service| service.map(|s| (virtual_ip::address(&s.object), pool::named_in_spec(s))));
        let may_share = versions[1].is_some_and(|s| uses_pool(s) && sharing::key(&s.object).is_some());
        if (old.is_some() && old != new) || may_share {
            self.enqueue_waiting(cx);
        }
        let [old, new] = [change.before::<Node>(), change.after::<Node>()].map(|node| Candidate::of(node?));
        if old != new {
            enqueue_all(cx);
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(settings) = input.downcast_ref::<Settings>() else { return };
        let disabled = !settings.get(&BUILTIN_LOAD_BALANCER);
        let pool = settings.get(&LOAD_BALANCER_POOL);
        if self.disabled != disabled || self.allocator.pool != pool {
            (self.disabled, self.allocator.pool) = (disabled, pool);
            enqueue_all(cx);
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let cache = cx.cache;
        if self.allocator.forget(key) {
            self.enqueue_waiting(cx);
        }
        let Some(service) = cache.by_key::<Service>(key) else { return Plan::default() };
        let is_wanted = !ports::wanted(service).is_empty();
        if !is_wanted && ports::assigned(service).is_empty() && !uses_pool(service) {
            return Plan::default();
        }
        let ownership = Ownership::of(&service.object, cache);
        let is_ours = is_wanted && !self.disabled && ownership != Ownership::Foreign;
        if is_ours
            && ownership == Ownership::Overwritten
            && let Some(due) = self.overwrites.postpone(key, service.revision, cx.now.mono)
        {
            cx.enqueue_at(key.clone(), due);
            return Plan::default();
        }
        let mut status = service.object.status.clone().unwrap_or_default();
        // The virtual IP of the API's Service is not from the pool.
        let is_api = *key == api_service::key();
        let has_ipv4 = service.object.spec.iter().flat_map(families).any(|family| family == IpFamily::V4);
        let source = if is_ours && !is_api && has_ipv4 && !self.allocator.pool.addresses().is_empty() {
            self.assign_virtual_ip(service, &mut status, cx)
        } else {
            if !is_api {
                virtual_ip::release(&mut status);
            }
            if is_ours { Addresses::OfNodes } else { Addresses::None }
        };
        let (ips, ports) = match source {
            Addresses::None => (Vec::new(), Vec::new()),
            Addresses::Virtual(ip) => (vec![ip.into()], Vec::new()),
            Addresses::OfNodes => match ports::assign(service, cache) {
                Assignment { ports, conflict: None } => (nodes::addresses(service, cache), ports),
                Assignment { ports, conflict: Some(message) } => {
                    warn(service, "SyncLoadBalancerFailed", message, cx);
                    (Vec::new(), ports)
                }
            },
        };
        let entry = |ip: IpAddr| LoadBalancerIngress {
            ip: Some(ip.to_string()),
            ip_mode: Some("VIP".into()),
            ..Default::default()
        };
        let addresses: Vec<_> = ips.into_iter().map(entry).collect();
        let is_published = !ports.is_empty() || !addresses.is_empty();
        set_condition(&mut status, PORTS_ASSIGNED, (!ports.is_empty()).then(|| ports.join(SEPARATOR)), cx.now.time());
        set_condition(&mut status, PUBLISHED, is_published.then(|| ownership::checksum(&addresses)), cx.now.time());
        if (is_ours || ownership == Ownership::Own) && addresses != ingress(&service.object) {
            status.load_balancer.get_or_insert_default().ingress = (!addresses.is_empty()).then_some(addresses);
        }
        if service.object.status.as_ref() == Some(&status) {
            return Plan::default();
        }
        Plan::new([service.update(Service { status: Some(status), ..service.object.clone() })])
    }
}

fn uses_pool(service: &Item<Service>) -> bool {
    condition(&service.object, virtual_ip::ASSIGNED).is_some()
}

fn warn(service: &Item<Service>, reason: &'static str, message: String, cx: &mut Context<'_>) {
    cx.record(EventRecord::new(service.key().kind, &service.object.metadata, COMPONENT, reason, message).warning());
}

fn enqueue_all(cx: &mut Context<'_>) {
    let cache = cx.cache;
    let services = cache.index_values(&BY_PORT).flat_map(|port| cache.indexed(&BY_PORT, port));
    services.for_each(|service| cx.enqueue(service.key()));
}

/// The message of a condition.
fn condition<'a>(service: &'a Service, type_: &str) -> Option<&'a str> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_).map(|condition| condition.message.as_str())
}

/// Without a message, the condition is removed.
fn set_condition(status: &mut ServiceStatus, type_: &str, message: Option<String>, now: Time) {
    let mut conditions = status.conditions.take().unwrap_or_default();
    match (conditions.iter_mut().find(|condition| condition.type_ == type_), message) {
        (_, None) => conditions.retain(|condition| condition.type_ != type_),
        (Some(condition), Some(message)) => condition.message = message,
        (None, Some(message)) => conditions.push(Condition {
            type_: type_.into(),
            status: "True".into(),
            reason: "Assigned".into(),
            message,
            last_transition_time: now,
            observed_generation: None,
        }),
    }
    status.conditions = (!conditions.is_empty()).then_some(conditions);
}

fn services_on(ports: &[String], cache: &Cache) -> Vec<ObjectKey> {
    ports.iter().flat_map(|port| cache.indexed(&BY_PORT, port)).map(|service| service.key()).collect()
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}
