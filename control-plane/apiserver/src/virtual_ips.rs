//! Checks the settings for virtual IPs against the cluster, and allocations against the settings.
//!
//! A guard entry orders the two. Each allocation rewrites it on condition that it exists. Each change of the settings
//! replaces it under a new key, on condition that it is unchanged. So allocations do not conflict with each other.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnetwork::Ipv4Network;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::k8s_openapi::api::networking::v1::ServiceCIDR;
use trellis_model::service::ipv4_range;
use trellis_model::settings::{API_ADDRESS, LOAD_BALANCER_POOL, Settings};
use trellis_model::virtual_ip::API_SERVICE;
use trellis_store::{Op, Store, SysWhen};

use crate::cluster_config::{ClusterConfig, MemberRecord};
use crate::error::ApiError;
use crate::stored::stored_in;
use crate::uid::random_uid;
use crate::{names, settings};

/// Followed by the address. The value is `namespace/name` of each of its Services, separated by commas.
pub(crate) const ALLOCATIONS: &str = "allocations/virtual-ip/";
const GUARD: &str = "virtual-ip-guard/";

/// The operations that must commit with a change of the settings. Call it before reading what [`check_settings`] needs.
pub fn guard_settings(store: &Store) -> Vec<Op> {
    let create = |key| Op::SysPut { key, when: SysWhen::Absent, value: Default::default() };
    match store.sys_list(GUARD).pop() {
        Some((key, guard)) => vec![
            Op::SysDelete { key, when: SysWhen::Revision(guard.revision) },
            create(format!("{GUARD}{}", random_uid())),
        ],
        None => vec![create(GUARD.to_owned())],
    }
}

/// The operation that must commit with an allocation. Call it before [`is_allowed`].
pub(crate) fn guard_allocation(store: &Store) -> Option<Op> {
    let (key, _) = store.sys_list(GUARD).pop()?;
    Some(Op::SysPut { key, when: SysWhen::Exists, value: random_uid().to_string().into() })
}

/// Whether the settings allow the Service, given as `namespace/name`, to have the address.
pub(crate) fn is_allowed(store: &Store, service: &str, address: Ipv4Addr) -> bool {
    let settings = settings::read(store);
    if service == API_SERVICE {
        return settings.get(&API_ADDRESS) == Some(address);
    }
    settings.get(&LOAD_BALANCER_POOL).addresses().contains(&address)
}

/// The setting `api-address`.
pub fn api_address(store: &Store) -> Option<Ipv4Addr> {
    settings::read(store).get(&API_ADDRESS)
}

/// Each address that the settings name, with its setting.
pub(crate) fn configured(settings: &Settings) -> Vec<(&'static str, Ipv4Addr)> {
    let pool = settings.get(&LOAD_BALANCER_POOL);
    let pooled = pool.addresses().iter().map(|address| (LOAD_BALANCER_POOL.name, *address));
    pooled.chain(settings.get(&API_ADDRESS).map(|address| (API_ADDRESS.name, address))).collect()
}

/// Checks the settings as they would be after a change.
///
/// # Errors
/// [`ApiError::BadRequest`] if an address has another use, or if a Service would lose its address.
pub fn check_settings(store: &Store, after: &Settings) -> Result<(), ApiError> {
    let refuse = |why: String| Err(ApiError::BadRequest(why));
    let pool = after.get(&LOAD_BALANCER_POOL);
    if let Some(address) = after.get(&API_ADDRESS).filter(|address| pool.addresses().contains(address)) {
        return refuse(format!("api-address {address} must be outside load-balancer-pool"));
    }
    let used = used_networks(store)?;
    for (setting, address) in configured(after) {
        if let Some((_, user)) = used.iter().find(|(network, _)| network.contains(address)) {
            return refuse(format!("{setting} cannot use {address}: it overlaps {user}"));
        }
    }
    for (key, allocation) in store.sys_list(ALLOCATIONS) {
        let Ok(address) = key.trim_start_matches(ALLOCATIONS).parse::<Ipv4Addr>() else { continue };
        let service = String::from_utf8_lossy(&allocation.value);
        if service != API_SERVICE && !pool.addresses().contains(&address) {
            return refuse(format!(
                "load-balancer-pool must keep {address}, which is in use by Service {service}; first delete that \
                 Service, or move it with spec.loadBalancerIP"
            ));
        }
    }
    Ok(())
}

/// The cluster's other addresses, each with a description.
fn used_networks(store: &Store) -> Result<Vec<(Ipv4Network, String)>, ApiError> {
    let mut used = Vec::new();
    let range = |kind: &str, text: &str| Some((text.parse::<Ipv4Network>().ok()?, format!("the {kind} range {text}")));
    if let Some(config) = ClusterConfig::read(store) {
        used.extend(config.pod_cidrs.iter().filter_map(|text| range("Pod", text)));
        used.extend(range("Service", &config.service_cidr));
    }
    for (_, object) in stored_in::<ServiceCIDR>(store, "")? {
        used.extend(ipv4_range(&object).map(|network| (network, format!("the Service range {network}"))));
    }
    for (_, node) in stored_in::<Node>(store, "")? {
        let name = node.metadata.name.unwrap_or_default();
        let listed = node.status.and_then(|status| status.addresses).unwrap_or_default();
        for address in listed.iter().filter_map(|entry| entry.address.parse::<Ipv4Addr>().ok()) {
            used.push((address.into(), format!("the address of node {name}")));
        }
    }
    let members = names::member("");
    for (key, entry) in store.sys_list(&members) {
        let api = MemberRecord::decode(&entry.value).and_then(|member| member.api_address.parse::<SocketAddr>().ok());
        if let Some(IpAddr::V4(address)) = api.map(|api| api.ip()) {
            used.push((address.into(), format!("the address of member {}", key.trim_start_matches(&members))));
        }
    }
    Ok(used)
}
