//! A router on the lab's network that advertises a prefix, and an outside host behind it.

use std::{
    io::{BufRead, BufReader, Write},
    net::{IpAddr, Ipv6Addr, SocketAddrV6, TcpListener, UdpSocket},
    process::Command,
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread,
    time::Duration,
};

use rustix::net::{AddressFamily, SocketType, ipproto, sockopt};
use trellis_lab_core::{backend::namespaces::outside::client::OutsideClient, cluster::workload::web};

use super::{await_page, start, url};
use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::Outcome,
    own_lab::{OwnLab, until},
};

const FIRST_PREFIX: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 0);
const SECOND_PREFIX: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 0);
/// In neither prefix, so only a default route leads there.
const OUTSIDE_HOST: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const LIFETIME_SECONDS: u16 = 600;
const PERIOD: Duration = Duration::from_millis(200);
const NODES: [&str; 2] = ["n1", "n2"];

struct Router {
    namespace: OutsideClient,
    /// Dropping it stops the advertisements.
    advertisements: Sender<Vec<u8>>,
    current: Option<Ipv6Addr>,
}

impl Router {
    fn start(cluster: &Cluster) -> Self {
        let namespace = OutsideClient::connect(&cluster.lab).unwrap();
        let (advertisements, next) = mpsc::channel::<Vec<u8>>();
        let router = Self { namespace, advertisements, current: None };
        router.sh(&format!(
            "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
             ip address add fe80::1/64 dev eth0 nodad
             ip address add {OUTSIDE_HOST}/128 dev lo nodad"
        ));
        let (socket, all_nodes) = router.inside(|| {
            let raw = rustix::net::socket(AddressFamily::INET6, SocketType::RAW, Some(ipproto::ICMPV6)).unwrap();
            // Hosts ignore an advertisement with any other hop limit.
            sockopt::set_ipv6_multicast_hops(&raw, 255).unwrap();
            let interface = nix::net::if_::if_nametoindex("eth0").unwrap();
            (UdpSocket::from(raw), SocketAddrV6::new(ALL_NODES, 0, 0, interface))
        });
        thread::spawn(move || {
            let Ok(mut packet) = next.recv() else { return };
            loop {
                // It fails while the link comes up.
                let _ = socket.send_to(&packet, all_nodes);
                match next.recv_timeout(PERIOD) {
                    Ok(changed) => packet = changed,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        });
        router
    }

    /// Deprecates the previous prefix and stops routing it, as after a provider's change.
    fn advertise(&mut self, prefix: Ipv6Addr) {
        self.sh(&format!("ip route add {prefix}/64 dev eth0"));
        let mut packet = advertisement_header();
        packet.extend(prefix_option(prefix, LIFETIME_SECONDS));
        if let Some(previous) = self.current.replace(prefix) {
            self.sh(&format!("ip route del {previous}/64 dev eth0"));
            packet.extend(prefix_option(previous, 0));
        }
        self.advertisements.send(packet).unwrap();
    }

    /// Starts the outside host's web server, whose page is the client's address. Returns its URL.
    fn serve(&self) -> String {
        let listener = self.inside(|| TcpListener::bind((OUTSIDE_HOST, 0)).unwrap());
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            while let Ok((mut client, peer)) = listener.accept() {
                BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
                let _ = write!(client, "HTTP/1.0 200 OK\r\n\r\n{}", peer.ip());
            }
        });
        url(address.ip(), address.port())
    }

    fn sh(&self, script: &str) {
        self.inside(|| run(Command::new("sh").args(["-ec", script]), LIMIT)).ok();
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter_and_work = || {
            self.namespace.enter().unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(enter_and_work).join().unwrap())
    }
}

/// RFC 4861, section 4.2. The kernel fills in the checksum.
fn advertisement_header() -> Vec<u8> {
    const ROUTER_ADVERTISEMENT: u8 = 134;
    const HOP_LIMIT: u8 = 64;
    let unspecified_timers = [0; 8];
    [&[ROUTER_ADVERTISEMENT, 0, 0, 0, HOP_LIMIT, 0][..], &LIFETIME_SECONDS.to_be_bytes(), &unspecified_timers].concat()
}

/// RFC 4861, section 4.6.2, for a /64.
fn prefix_option(prefix: Ipv6Addr, preferred_seconds: u16) -> Vec<u8> {
    const PREFIX_INFORMATION: u8 = 3;
    const ON_LINK_AND_AUTONOMOUS: u8 = 0xc0;
    let mut option = vec![PREFIX_INFORMATION, 4, 64, ON_LINK_AND_AUTONOMOUS];
    for word in [LIFETIME_SECONDS, preferred_seconds, 0] {
        option.extend(u32::from(word).to_be_bytes());
    }
    option.extend(prefix.octets());
    option
}

fn is_in(prefix: Ipv6Addr, address: &str) -> bool {
    address.parse().is_ok_and(|address: Ipv6Addr| address.segments()[..4] == prefix.segments()[..4])
}

/// The lab starts without IPv6, so the nodes have the router's default route before they begin to forward.
pub fn prefix_change(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up_with("ra", &["--control-planes", "1", "--workers", "1"]);
    let mut router = Router::start(&lab);
    router.advertise(FIRST_PREFIX);
    let outside = router.serve();
    let default_route = |node: &str| {
        let route = lab.on_node(node, "ip -6 route show default proto ra");
        if route.contains("via fe80::") { Ok(()) } else { Err(lab.on_node(node, "ip -6 route")) }
    };
    for node in NODES {
        until("the advertised default route", || default_route(node));
    }

    lab.trellis(&["cluster", "settings", "set", "ipv6=auto"]).ok();
    lab.import_web_image();
    for node in NODES {
        until("the node to forward IPv6", || {
            let forwarding = lab.on_node(node, "cat /proc/sys/net/ipv6/conf/all/forwarding");
            if forwarding.trim() == "1" { Ok(()) } else { Err(forwarding) }
        });
        default_route(node).unwrap();
    }
    // Each Pod has the name of its node.
    let pods = NODES.map(|node| start(&lab, node, node, None));
    let check = |prefix: Ipv6Addr| {
        for (pod, address) in &pods {
            until(&format!("{} to reach the outside host from {prefix}/64", pod.name), || {
                let ran = lab.ask_from_pod("default", &pod.name, &outside);
                if is_in(prefix, &ran.stdout) { Ok(()) } else { Err(format!("{ran:?}")) }
            });
            default_route(&pod.node).unwrap();
            await_page(&lab, "n1", &url(*address, web::PORT), &pod.name);
            until("the Node's address to be in the prefix", || {
                let node = lab.api.get("Node", "", &pod.node).unwrap().unwrap();
                let addresses = &node["status"]["addresses"];
                let mut all = addresses.as_array().unwrap().iter().filter_map(|entry| entry["address"].as_str());
                if all.any(|address| is_in(prefix, address)) { Ok(()) } else { Err(addresses.to_string()) }
            });
        }
    };
    check(FIRST_PREFIX);
    router.advertise(SECOND_PREFIX);
    check(SECOND_PREFIX);

    for (pod, address) in &pods {
        let ipv4: IpAddr = pod.address.parse().unwrap();
        assert_eq!(lab.addresses("default", &pod.name), [ipv4, *address]);
        let on_link = lab.in_pod(&pod.name, "ip -6 address show dev eth0");
        assert!(on_link.contains(&format!(" {address}/")) && !on_link.contains("2001:db8:"), "{on_link}");
    }
    Outcome::Passed
}
