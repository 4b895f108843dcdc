//! Virtual IPs: addresses on the nodes' LAN that move between nodes.
//!
//! Two conditions of a Service record its address and the node that holds it. The API address is the virtual IP of
//! the Service `default/kubernetes`.

mod pool;
mod request;
pub mod sharing;

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Service, ServiceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

pub use self::pool::{MAX_POOL_ADDRESSES, Pool, PoolError, parse_address};
pub use self::request::{Request, requests};

/// While this condition is True, its message is the address. While it is False, the message says why there is none.
pub const ASSIGNED: &str = "trellis.dev/VirtualIPAssigned";
/// The message of this condition is the node that answers ARP for the address. It is absent if none does.
pub const HELD: &str = "trellis.dev/VirtualIPHeld";
/// The reason of [`ASSIGNED`], and of an Event, when the pool has no free address.
pub const POOL_EXHAUSTED: &str = "AddressPoolExhausted";
/// The reason of [`ASSIGNED`], and of an Event, when the requested address is in use or outside the pool.
pub const ADDRESS_UNAVAILABLE: &str = "AddressUnavailable";
/// A Node with this label holds no LoadBalancer Service's address.
pub const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// `namespace/name` of the Service that has the API address.
pub const API_SERVICE: &str = "default/kubernetes";

fn find<'a>(service: &'a Service, type_: &str, status: &str) -> Option<&'a Condition> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_ && condition.status == status)
}

/// The Service's virtual IP.
pub fn address(service: &Service) -> Option<Ipv4Addr> {
    find(service, ASSIGNED, "True")?.message.parse().ok()
}

/// The node that last reported holding the Service's virtual IP.
pub fn holder(service: &Service) -> Option<&str> {
    find(service, HELD, "True").map(|condition| condition.message.as_str())
}

/// The condition that says why the Service is waiting for a virtual IP.
pub fn pending(service: &Service) -> Option<&Condition> {
    find(service, ASSIGNED, "False")
}

/// Records the address. A new one has no holder yet.
pub fn assign(status: &mut ServiceStatus, address: Ipv4Addr, now: Time) {
    if set(status, condition(ASSIGNED, "Assigned", address.to_string(), now)) {
        remove(status, HELD);
    }
}

/// Records why there is no address.
pub fn set_pending(status: &mut ServiceStatus, reason: &str, message: String, now: Time) {
    set(status, Condition { status: "False".into(), ..condition(ASSIGNED, reason, message, now) });
    remove(status, HELD);
}

/// Records the holder, or that there is none.
pub fn set_holder(status: &mut ServiceStatus, node: Option<&str>, now: Time) {
    if let Some(node) = node {
        set(status, condition(HELD, "Elected", node.to_owned(), now));
    } else {
        remove(status, HELD);
    }
}

/// Removes both conditions, which frees the address.
pub fn release(status: &mut ServiceStatus) {
    remove(status, ASSIGNED);
    remove(status, HELD);
}

fn condition(type_: &str, reason: &str, message: String, now: Time) -> Condition {
    Condition {
        type_: type_.into(),
        status: "True".into(),
        reason: reason.into(),
        message,
        last_transition_time: now,
        observed_generation: None,
    }
}

/// Returns whether anything changed.
fn set(status: &mut ServiceStatus, new: Condition) -> bool {
    let conditions = status.conditions.get_or_insert_default();
    match conditions.iter_mut().find(|old| old.type_ == new.type_) {
        Some(old) if old.status == new.status && old.message == new.message => return false,
        Some(old) => *old = new,
        None => conditions.push(new),
    }
    true
}

fn remove(status: &mut ServiceStatus, type_: &str) {
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| condition.type_ != type_);
    }
    status.conditions.take_if(|conditions| conditions.is_empty());
}
