//! Dual-stack Nodes, Pods and Services for a [`Pair`].

use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::process::Command;

use serde_json::{Value, json};
use trellis_model::dual_stack::Ranges;
use trellis_netd::state::cluster::{Incoming, Kind};

pub use crate::services::fixture::{LIMIT, Pair, TARGET_PORT, VIP, ask, edited, nft, nft_in, udp};
use crate::services::fixture::{service, slice};
use crate::support::{NODES, Netns, TestNode, namespace_object, node_object, pod_object};

pub const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd43, 0, 0, 0, 0, 0, 0, 0x307);
/// A machine outside of the cluster, and n1's address on the network between.
pub const OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9);
pub const AS_SEEN_OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

pub fn ranges() -> Ranges {
    "fd42::/96,fd43::/112".parse().unwrap()
}

/// Of n1 or n2.
pub fn gateway(node: u8) -> Ipv6Addr {
    ranges().pod_address(Ipv4Addr::new(10, 244, node, 1))
}

pub struct Pod {
    pub netns: Netns,
    pub ipv4: Ipv4Addr,
    pub ipv6: Option<Ipv6Addr>,
    node: &'static str,
}

impl Pod {
    pub fn ip(&self) -> Ipv6Addr {
        self.ipv6.expect("the Pod has IPv6")
    }
}

pub fn dual_stack_node(index: usize) -> Incoming {
    let (name, address, cidr) = NODES[index];
    edited(node_object(name, address, cidr), |json| {
        json["metadata"]["annotations"] = json!({"trellis.dev/tunnel": r#"{"device":"vxlan"}"#});
        json["spec"]["podCIDRs"] = json!([cidr, ranges().pod_range(cidr.parse().unwrap())]);
    })
}

/// Gives both nodes an IPv6 range, with this `pod-network`.
pub fn turn_on(pair: &Pair, mode: &str) {
    let annotations = json!({"trellis.dev/pod-network": mode, "trellis.dev/pod-cidrs": "10.244.0.0/16"});
    let namespace = edited(namespace_object("kube-system"), |json| json["metadata"]["annotations"] = annotations);
    pair.put(Kind::Namespace, &namespace);
    (0..NODES.len()).for_each(|index| pair.put(Kind::Node, &dual_stack_node(index)));
}

/// A Pod with the label `app=NAME` that both nodes know, serving on [`TARGET_PORT`] in both families.
pub fn pod(pair: &Pair, node: &TestNode, name: &'static str) -> Pod {
    pod_in(pair, node, name, Netns::new())
}

pub fn pod_in(pair: &Pair, node: &TestNode, name: &'static str, netns: Netns) -> Pod {
    pair.put(Kind::Pod, &pod_object(name, "default", json!({"app": name}), None));
    node.hand_over(name, &netns);
    let attachment = node.try_attach(name).unwrap();
    let pod = Pod { netns, ipv4: attachment.address, ipv6: attachment.ipv6, node: node.name };
    pair.put(Kind::Pod, &running(name, &pod));
    serve(&pod.netns, name, TARGET_PORT);
    pod
}

pub fn running(name: &str, pod: &Pod) -> Incoming {
    let addresses = [IpAddr::V4(pod.ipv4)].into_iter().chain(pod.ipv6.map(IpAddr::V6));
    edited(pod_object(name, "default", json!({"app": name}), Some(pod.ipv4)), |json| {
        json["status"]["podIPs"] = addresses.map(|ip| json!({"ip": ip})).collect();
    })
}

/// The Service `web` in both families, with these additions to its spec and these IPv6 endpoints.
pub fn expose(pair: &Pair, mut spec: Value, pods: &[&Pod]) {
    spec["clusterIPs"] = json!([VIP, VIP6]);
    pair.put(Kind::Service, &service("default", "web", VIP, spec));
    let endpoints = pods.iter().map(|pod| json!({"addresses": [pod.ip()], "nodeName": pod.node}));
    pair.put(
        Kind::EndpointSlice,
        &edited(slice("web", endpoints.collect()), |json| json["addressType"] = json!("IPv6")),
    );
}

/// A machine at [`OUTSIDE6`] on a second link of n1.
pub fn outside(pair: &Pair) -> Netns {
    let outside = pair.n1.outside();
    run(&pair.n1.netns, &format!("ip address add {AS_SEEN_OUTSIDE6}/64 dev lan0 nodad"));
    run(&outside, &format!("ip address add {OUTSIDE6}/64 dev eth0 nodad"));
    // The engine is not told of IPv6 addresses.
    pair.n1.send(trellis_netd::engine::Event::KernelChanged);
    pair.n1.status();
    pair.n1.status();
    serve(&outside, "outside", 80);
    outside
}

/// Runs a command whose words are separated by spaces, and returns its output.
pub fn run(netns: &Netns, command: &str) -> String {
    let words: Vec<String> = command.split(' ').map(str::to_owned).collect();
    let output = netns.run(move || Command::new(&words[0]).args(&words[1..]).output()).unwrap();
    assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into()
}

/// `name` is below `/proc/sys/net/ipv6/conf`.
pub fn sysctl(netns: &Netns, name: &str) -> String {
    let path = format!("/proc/sys/net/ipv6/conf/{name}");
    netns.run(|| std::fs::read_to_string(path)).unwrap().trim().into()
}

pub fn set_sysctl(netns: &Netns, name: &str, value: &'static str) {
    let path = format!("/proc/sys/net/ipv6/conf/{name}");
    netns.run(move || std::fs::write(path, value)).unwrap();
}

/// Answers every line and every datagram with `NAME CLIENT-ADDRESS`, in both families.
pub fn serve(netns: &Netns, name: &'static str, port: u16) {
    let (tcp, udp) =
        netns.run(move || (TcpListener::bind(("::", port)).unwrap(), UdpSocket::bind(("::", port)).unwrap()));
    std::thread::spawn(move || {
        for stream in tcp.incoming().flatten() {
            std::thread::spawn(move || -> io::Result<()> {
                let answer = format!("{name} {}\n", stream.peer_addr()?.ip().to_canonical());
                let mut lines = BufReader::new(&stream).lines();
                lines.try_for_each(|line| line.and_then(|_| (&stream).write_all(answer.as_bytes())))
            });
        }
    });
    std::thread::spawn(move || {
        while let Ok((_, from)) = udp.recv_from(&mut [0; 16]) {
            let _ = udp.send_to(format!("{name} {}", from.ip().to_canonical()).as_bytes(), from);
        }
    });
}

#[track_caller]
pub fn tcp(from: &Netns, to: impl Into<IpAddr>, port: u16) -> String {
    let to = to.into();
    let answer = from.connect_within(LIMIT, to, port).and_then(|stream| ask(&stream));
    answer.unwrap_or_else(|error| panic!("tcp {to} port {port}: {error}"))
}

pub fn udp_flow(from: &Netns, source: Ipv6Addr, to: Ipv6Addr, port: u16) -> UdpSocket {
    let socket = from.run(move || UdpSocket::bind((source, 0)).unwrap());
    socket.connect((to, port)).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    socket
}

/// Asserts the answer over both protocols.
#[track_caller]
pub fn expect(from: &Netns, to: Ipv6Addr, port: u16, server: &str, seen_as: Ipv6Addr) {
    let expected = format!("{server} {seen_as}");
    assert_eq!(tcp(from, to, port), expected, "tcp {to} port {port}");
    assert_eq!(udp(&udp_flow(from, Ipv6Addr::UNSPECIFIED, to, port)).unwrap(), expected, "udp {to} port {port}");
}

pub fn failure(from: &Netns, to: impl Into<IpAddr>, port: u16) -> Option<io::ErrorKind> {
    from.connect(to, port).err().map(|error| error.kind())
}
