//! What a seed installs on a host and when, and the flows to try. It knows nothing of Trellis but some port numbers.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

/// These hosts have every feature.
pub const COMPLETE_SEEDS: Range<u64> = 0..2;

pub const HOST: &str = "host";
/// The router of the host's LAN. It also has the addresses that stand for the internet.
pub const GATEWAY: &str = "gateway";
/// The host's interface in its LAN.
pub const LAN: &str = "lan";
/// The first interface of every other machine.
pub const NIC: &str = "nic";

/// An IPv4 and an IPv6 address.
pub type Addresses = [IpAddr; 2];

/// The owner's firewall drops it.
pub const FORBIDDEN_PORT: u16 = 9999;
/// Ports that mean something on a node, and nothing on another machine.
const NOTABLE_PORTS: [u16; 8] = [53, 80, 443, 4789, 7946, 7947, 30080, 51820];
/// Those of wg-quick, Tailscale, Mullvad and kube-proxy.
const MARKS: [u32; 5] = [0xca6c, 0x40000, 0x80000, 0x6d6f_6c65, 0x4000];

fn addresses(ipv4: &str, ipv6: &str) -> Addresses {
    [ipv4.parse().unwrap(), ipv6.parse().unwrap()]
}

pub fn on_lan(machine: u8) -> Addresses {
    addresses(&format!("172.30.0.{machine}"), &format!("2001:db8:1::{machine}"))
}

/// In the network of the feature with this number, in which the host is machine 1.
pub fn on_network(number: u8, machine: u8) -> Addresses {
    addresses(&format!("192.168.{number}.{machine}"), &format!("fd70:{number}::{machine}"))
}

pub fn internet() -> Addresses {
    addresses("203.0.113.1", "2001:db8:ffff::1")
}

pub fn guest(number: u8, machine: u8) -> String {
    format!("guest{number}-{machine}")
}

pub fn published_port(number: u8) -> u16 {
    9000 + u16::from(number)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    BeforeTrellis,
    AfterTrellis,
    AfterIpv6,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Two guests on a bridge on which the host has no address.
    Bridge { netfilter: bool },
    /// A guest on the host's LAN, if that is a bridge.
    LanGuest,
    /// A network on a second interface, for which the host turns forwarding on.
    Router,
    /// The same on a bridge, with masquerading and a published port, as Docker has it.
    NatBridge,
    /// The same through a tun device, as with a VPN or a Thread border router.
    Tun,
    /// An interface with only link-local addresses, and a network behind its gateway.
    LinkLocalUplink,
    /// A stateful firewall that drops by default.
    Firewall,
    /// Docker's `FORWARD` chains, which drop by default.
    DockerPolicy,
    /// Rules that mark every packet, and drop one that has lost its mark.
    Marks(u32),
}

impl Feature {
    /// Those that make a network or forbid a flow, as far as the kernel has them.
    pub fn available() -> Vec<Self> {
        let mut features = vec![
            Self::Bridge { netfilter: false },
            Self::LanGuest,
            Self::Router,
            Self::NatBridge,
            Self::LinkLocalUplink,
            Self::Firewall,
        ];
        if has_bridge_netfilter() {
            features.push(Self::Bridge { netfilter: true });
        }
        if Path::new("/dev/net/tun").exists() {
            features.push(Self::Tun);
        }
        features
    }

    pub fn routes(self) -> bool {
        matches!(self, Self::Router | Self::NatBridge | Self::Tun)
    }

    pub fn topic(self) -> Topic {
        match self {
            Self::Bridge { netfilter: false } => Topic::Bridged,
            Self::Bridge { netfilter: true } => Topic::BridgedWithNetfilter,
            Self::LanGuest => Topic::BridgedToLan,
            Self::Router => Topic::Routed,
            Self::NatBridge => Topic::Masqueraded,
            Self::Tun => Topic::Tun,
            Self::LinkLocalUplink => Topic::LinkLocal,
            Self::Firewall | Self::DockerPolicy | Self::Marks(_) => Topic::Forbidden,
        }
    }
}

pub fn has_bridge_netfilter() -> bool {
    Path::new("/proc/sys/net/bridge").exists()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Lan,
    LinkLocal,
    Bridged,
    BridgedWithNetfilter,
    BridgedToLan,
    Routed,
    Masqueraded,
    Published,
    Tun,
    Forbidden,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Tcp,
    Udp,
    FragmentedUdp,
}

#[derive(Clone, Debug)]
pub struct Flow {
    pub topic: Topic,
    /// It can pass from then on.
    pub stage: Stage,
    pub client: String,
    pub server: String,
    pub protocol: Protocol,
    pub dial: IpAddr,
    pub listen: IpAddr,
    pub port: u16,
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, client, server, protocol, dial, port, .. } = self;
        write!(f, "{topic:?}, {protocol:?} from {client} to {server} at {dial} port {port}")
    }
}

#[derive(Debug)]
pub struct Installation {
    pub number: u8,
    pub feature: Feature,
    pub stage: Stage,
}

pub struct Plan {
    pub seed: u64,
    pub lan_is_bridge: bool,
    /// The host's IPv6 default route comes from router advertisements.
    pub autoconfigures: bool,
    pub pod_network: &'static str,
    pub installations: Vec<Installation>,
    pub flows: Vec<Flow>,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, lan_is_bridge, autoconfigures, pod_network, installations, .. } = self;
        write!(f, "seed {seed}: {pod_network}, bridged LAN {lan_is_bridge}, advertised route {autoconfigures}")?;
        installations.iter().try_for_each(|installation| write!(f, "\n  {installation:?}"))
    }
}

impl Plan {
    pub fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let is_complete = COMPLETE_SEEDS.contains(&seed);
        // Every other host forwards no IPv6 until Trellis does.
        let routes_late = seed.is_multiple_of(2);
        let lan_is_bridge = if is_complete { !routes_late } else { rng.random() };
        let mut features = Feature::available();
        let mark = MARKS[usize::try_from(seed).unwrap() % MARKS.len()];
        features.extend([Feature::DockerPolicy, Feature::Marks(mark)]);
        features.retain(|feature| lan_is_bridge || *feature != Feature::LanGuest);
        features.retain(|_| is_complete || rng.random_bool(0.6));
        features.shuffle(&mut rng);
        let mut installations = Vec::new();
        for (number, feature) in (1..).zip(features) {
            let any = *[Stage::BeforeTrellis, Stage::AfterTrellis, Stage::AfterIpv6].choose(&mut rng).unwrap();
            let stage = if routes_late && feature.routes() { Stage::AfterIpv6 } else { any };
            installations.push(Installation { number, feature, stage });
        }
        Self {
            seed,
            lan_is_bridge,
            autoconfigures: if is_complete { routes_late } else { rng.random() },
            pod_network: if rng.random() { "auto" } else { "vxlan" },
            flows: flows(&installations, rng),
            installations,
        }
    }
}

#[derive(Clone, Copy)]
struct End<'a>(&'a str, Addresses);

/// Collects flows, each with a port of its own on its server, so that all can be tried at once.
struct Flows {
    rng: StdRng,
    all: Vec<Flow>,
    notable_ports: BTreeMap<(String, IpAddr), Vec<u16>>,
    stage: Stage,
}

impl Flows {
    fn port(&mut self, server: &str, address: IpAddr) -> u16 {
        let unused = self.notable_ports.entry((server.into(), address)).or_insert_with(|| {
            let mut ports = if server == HOST { Vec::new() } else { NOTABLE_PORTS.to_vec() };
            ports.shuffle(&mut self.rng);
            ports
        });
        unused.pop().unwrap_or(10_000 + u16::try_from(self.all.len()).unwrap())
    }

    fn one_way(&mut self, topic: Topic, client: &str, server: &str, addresses: &[IpAddr]) {
        for &address in addresses {
            for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::FragmentedUdp] {
                let port = self.port(server, address);
                let flow = self.flow(topic, client, server, address, port);
                self.all.push(Flow { protocol, ..flow });
            }
        }
    }

    fn both_ways(&mut self, topic: Topic, a: End<'_>, b: End<'_>) {
        self.one_way(topic, a.0, b.0, &b.1);
        self.one_way(topic, b.0, a.0, &a.1);
    }

    fn flow(&self, topic: Topic, client: &str, server: &str, address: IpAddr, port: u16) -> Flow {
        Flow {
            topic,
            stage: self.stage,
            client: client.into(),
            server: server.into(),
            protocol: Protocol::Tcp,
            dial: address,
            listen: address,
            port,
        }
    }

    fn add(&mut self, Installation { number, feature, stage }: &Installation) {
        self.stage = *stage;
        let (number, topic) = (*number, feature.topic());
        let (name, other) = (guest(number, 2), guest(number, 3));
        let first = End(&name, on_network(number, 2));
        match feature {
            Feature::Bridge { .. } => self.both_ways(topic, first, End(&other, on_network(number, 3))),
            Feature::LanGuest => {
                self.both_ways(topic, End(&name, on_lan(50)), End(GATEWAY, on_lan(1)));
                self.both_ways(topic, End(&name, on_lan(50)), End(HOST, on_lan(11)));
            }
            Feature::Router | Feature::Tun | Feature::NatBridge => {
                self.both_ways(topic, first, End(HOST, on_network(number, 1)));
                self.both_ways(topic, first, End(GATEWAY, on_lan(1)));
                self.one_way(topic, &name, GATEWAY, &internet());
            }
            Feature::LinkLocalUplink => self.both_ways(topic, first, End(HOST, on_lan(11))),
            Feature::Firewall => {
                for address in on_lan(11) {
                    self.all.push(self.flow(topic, GATEWAY, HOST, address, FORBIDDEN_PORT));
                }
            }
            Feature::DockerPolicy | Feature::Marks(_) => {}
        }
        if *feature == Feature::NatBridge {
            for (dial, listen) in on_lan(11).into_iter().zip(first.1) {
                let flow = self.flow(Topic::Published, GATEWAY, &name, listen, published_port(number));
                self.all.push(Flow { dial, ..flow });
            }
        }
    }
}

fn flows(installations: &[Installation], rng: StdRng) -> Vec<Flow> {
    let mut flows = Flows { rng, all: Vec::new(), notable_ports: BTreeMap::new(), stage: Stage::BeforeTrellis };
    flows.both_ways(Topic::Lan, End(HOST, on_lan(11)), End(GATEWAY, on_lan(1)));
    flows.one_way(Topic::Lan, HOST, GATEWAY, &internet());
    let host = End(HOST, addresses("169.254.0.11", "fe80::ff:fe00:11"));
    flows.both_ways(Topic::LinkLocal, host, End(GATEWAY, addresses("169.254.0.1", "fe80::1")));
    for installation in installations {
        flows.add(installation);
    }
    let routers: Vec<_> = installations.iter().filter(|installation| installation.feature.routes()).collect();
    for (a, b) in routers.iter().zip(routers.iter().skip(1)) {
        flows.stage = a.stage.max(b.stage);
        let names = [guest(a.number, 2), guest(b.number, 2)];
        let from = End(&names[0], on_network(a.number, 2));
        flows.both_ways(Topic::Routed, from, End(&names[1], on_network(b.number, 2)));
    }
    for router in routers {
        for firewall in installations.iter().filter(|installation| installation.feature == Feature::Firewall) {
            flows.stage = router.stage.max(firewall.stage);
            for address in on_network(router.number, 2) {
                let flow = flows.flow(Topic::Forbidden, GATEWAY, &guest(router.number, 2), address, FORBIDDEN_PORT);
                flows.all.push(flow);
            }
        }
    }
    flows.all
}
