//! Keeps the Service `default/kubernetes`, through which Pods reach the API, and its Endpoints: the live members.
//! One that is shutting down or has a full disk is listed only if there is no other.

use std::any::Any;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Namespace, Node, Service, ServicePort, ServiceSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::Resource;
use trellis_model::evacuation::is_shutting_down;
use trellis_proto::patience::stretched;
use trellis_store::raft::{Consensus, Member};

use crate::reconcile::{Cache, Change, Context, Controller, InputSource, ObjectKey, Plan, Priority, Watch, Write};

const NAMESPACE: &str = "default";
const NAME: &str = "kubernetes";
const PORT_NAME: &str = "https";
/// A member that has not answered the leader for this long leaves the Endpoints.
const SILENCE: Duration = Duration::from_secs(2);
/// How often the members are looked at.
const PERIOD: Duration = Duration::from_secs(1);

/// The API addresses of the live members, by node name.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ApiServers(BTreeMap<String, SocketAddr>);

/// The input of [`ApiServiceController`].
#[derive(Debug)]
pub struct ApiServerSource {
    consensus: Consensus,
    leading_since: Mutex<Instant>,
}

impl ApiServerSource {
    /// Reads the leader's view of the members.
    pub fn new(consensus: Consensus) -> Self {
        Self { consensus, leading_since: Mutex::new(Instant::now()) }
    }
}

impl InputSource for ApiServerSource {
    fn read(&self, cache: &Cache) -> Box<dyn Any + Send> {
        let leading = self.leading_since.lock().unwrap_or_else(PoisonError::into_inner).elapsed();
        let live = self.consensus.members().into_iter().filter(|status| {
            status.voter && status.silent_millis.map_or(leading, Duration::from_millis) < stretched(SILENCE)
        });
        let members = live.map(|status| status.member).collect();
        let staying = unless_all(members, |member| {
            cache.get::<Node>("", &member.name).is_some_and(|node| is_shutting_down(&node.object))
        });
        let writable = unless_all(staying, |member| self.consensus.has_full_disk(member.id));
        let servers = writable.into_iter().filter_map(|member| Some((member.name, member.api_address.parse().ok()?)));
        Box::new(ApiServers(servers.collect()))
    }

    fn begin(&self, _: u64) {
        *self.leading_since.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }
}

/// Removes the impaired members, unless none would be left.
fn unless_all(members: Vec<Member>, is_impaired: impl Fn(&Member) -> bool) -> Vec<Member> {
    let (impaired, sound): (Vec<_>, Vec<_>) = members.into_iter().partition(is_impaired);
    if sound.is_empty() { impaired } else { sound }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ApiServiceController(Option<ApiServers>);

pub(super) fn key() -> ObjectKey {
    ObjectKey::new(Resource::Service, NAMESPACE, NAME)
}

impl Controller for ApiServiceController {
    fn name(&self) -> &'static str {
        "kubernetes-service-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<Service>(), Watch::observed::<Endpoints>(), Watch::observed::<Namespace>()]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if matches!((&*change.key.namespace, &*change.key.name), ("", NAMESPACE) | (NAMESPACE, NAME)) {
            cx.enqueue(key());
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(servers) = input.downcast_ref::<ApiServers>() else { return };
        if self.0.replace(servers.clone()).as_ref() != Some(servers) {
            cx.enqueue(key());
        }
        if servers.0.len() > 1 {
            cx.request_input::<ApiServers>(cx.now.mono + PERIOD);
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(servers) = self.0.as_ref().filter(|_| cx.cache.active_namespace(NAMESPACE).is_some()) else {
            return Plan::default();
        };
        if cx.cache.by_key::<Service>(key).is_none() {
            return Plan::new([Write::Create(service().into())]);
        }
        let subsets = subsets(servers);
        Plan::new(match cx.cache.get::<Endpoints>(NAMESPACE, NAME) {
            None => Some(Write::Create(Endpoints { metadata: metadata(), subsets }.into())),
            Some(item) if item.object.subsets == subsets => None,
            Some(item) => Some(item.update(Endpoints { subsets, ..item.object.clone() })),
        })
    }
}

fn metadata() -> ObjectMeta {
    let labels = Some([("component".into(), "apiserver".into()), ("provider".into(), NAME.into())].into());
    ObjectMeta { name: Some(NAME.into()), namespace: Some(NAMESPACE.into()), labels, ..ObjectMeta::default() }
}

/// Admission assigns the first address of the Service range.
fn service() -> Service {
    let target_port = Some(IntOrString::Int(trellis_proto::ports::API.into()));
    let port = ServicePort { name: Some(PORT_NAME.into()), port: 443, target_port, ..ServicePort::default() };
    Service {
        metadata: metadata(),
        spec: Some(ServiceSpec { ports: Some(vec![port]), ..Default::default() }),
        status: None,
    }
}

/// One subset per port. With the node's name, netd avoids a member as soon as gossip reports its machine dead.
fn subsets(servers: &ApiServers) -> Option<Vec<EndpointSubset>> {
    let is_routable = |ip: IpAddr| !ip.is_loopback() && !matches!(ip, IpAddr::V4(ip) if ip.is_link_local());
    let mut by_port = BTreeMap::<u16, Vec<EndpointAddress>>::new();
    for (node, address) in servers.0.iter().filter(|(_, address)| is_routable(address.ip())) {
        let endpoint =
            EndpointAddress { ip: address.ip().to_string(), node_name: Some(node.clone()), ..Default::default() };
        by_port.entry(address.port()).or_default().push(endpoint);
    }
    let subset = |(port, addresses): (u16, Vec<EndpointAddress>)| {
        let (name, protocol) = (Some(PORT_NAME.into()), Some("TCP".into()));
        let ports = Some(vec![EndpointPort { name, port: port.into(), protocol, app_protocol: None }]);
        EndpointSubset { addresses: Some(addresses), ports, not_ready_addresses: None }
    };
    (!by_port.is_empty()).then(|| by_port.into_iter().map(subset).collect())
}
