//! Two nodes, servers that say who they are and whom they see, and builders for Services.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::{Incoming, Kind};

use crate::support::{NODES, Netns, TestNode, cannot_masquerade, namespace_object, node_object, pod_object};

pub const LIMIT: Duration = Duration::from_secs(15);
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 3, 7);
pub const TARGET_PORT: u16 = 8080;

pub struct Pair {
    pub n1: TestNode,
    pub n2: TestNode,
    revision: Cell<u64>,
}

pub struct Pod {
    pub netns: Netns,
    pub ip: Ipv4Addr,
    pub node: &'static str,
}

impl Pair {
    /// `None` if the test cannot run here.
    pub fn new(test: &str) -> Option<Self> {
        if cannot_masquerade(test) {
            return None;
        }
        let (n1, n2) = TestNode::two();
        for node in [&n1, &n2] {
            Kind::OPTIONAL.into_iter().for_each(|kind| node.list(kind, Vec::new()));
        }
        Some(Self { n1, n2, revision: Cell::new(10) })
    }

    /// Sends an event to both nodes and waits until it is in their kernels.
    pub fn send(&self, event: impl Fn(u64) -> Event) {
        let revision = self.revision.get() + 1;
        self.revision.set(revision);
        for node in [&self.n1, &self.n2] {
            node.send(event(revision));
            node.send(Event::Bookmark { revision });
            node.settled(revision);
        }
    }

    pub fn put(&self, kind: Kind, object: &Incoming) {
        self.send(|revision| Event::Changed { kind, revision, object: object.clone() });
    }

    /// A Pod with the label `app=NAME` that both nodes know, serving on [`TARGET_PORT`].
    pub fn pod(&self, node: &TestNode, name: &'static str) -> Pod {
        let (netns, ip) = node.attach(name, json!({"app": name}));
        self.put(Kind::Pod, &pod_object(name, "default", json!({"app": name}), Some(ip)));
        serve(&netns, name, TARGET_PORT);
        Pod { netns, ip, node: node.name }
    }

    /// The Service `web` with these additions to its spec.
    pub fn service(&self, spec: Value) {
        self.put(Kind::Service, &service("default", "web", VIP, spec));
    }

    /// Sets `pod-network`, and makes both nodes publish the VXLAN device.
    pub fn pod_network(&self, mode: &str) {
        let annotations = json!({"trellis.dev/pod-network": mode, "trellis.dev/pod-cidrs": "10.244.0.0/16"});
        let namespace = namespace_object("kube-system");
        self.put(Kind::Namespace, &edited(namespace, |json| json["metadata"]["annotations"] = annotations));
        for (name, address, cidr) in NODES {
            let annotations = json!({"trellis.dev/tunnel": r#"{"device":"vxlan"}"#});
            let node = node_object(name, address, cidr);
            self.put(Kind::Node, &edited(node, |json| json["metadata"]["annotations"] = annotations));
        }
    }

    pub fn endpoints(&self, pods: &[&Pod]) {
        let endpoints = pods.iter().map(|pod| json!({"addresses": [pod.ip], "nodeName": pod.node}));
        self.put(Kind::EndpointSlice, &slice("web", endpoints.collect()));
    }
}

pub fn incoming(json: &Value) -> Incoming {
    let text = |field: &str| json["metadata"][field].as_str().unwrap().to_owned();
    Incoming { namespace: text("namespace"), name: text("name"), json: serde_json::to_vec(json).unwrap() }
}

pub fn edited(mut object: Incoming, edit: impl FnOnce(&mut Value)) -> Incoming {
    let mut json = serde_json::from_slice(&object.json).unwrap();
    edit(&mut json);
    object.json = serde_json::to_vec(&json).unwrap();
    object
}

/// Port 80 and node port 30080 for TCP and UDP. A LoadBalancer gets the addresses in `extra["ingress"]`.
pub fn service(namespace: &str, name: &str, ip: Ipv4Addr, extra: Value) -> Incoming {
    let port = |name: &str, protocol: &str| json!({"name": name, "protocol": protocol, "port": 80, "nodePort": 30080});
    let mut spec = json!({"clusterIP": ip, "ports": [port("tcp", "TCP"), port("udp", "UDP")]});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    let ingress: Vec<Value> = extra["ingress"].as_array().into_iter().flatten().map(|ip| json!({"ip": ip})).collect();
    let status = json!({"loadBalancer": {"ingress": ingress}});
    incoming(&json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec, "status": status}))
}

pub fn slice(service: &str, endpoints: Vec<Value>) -> Incoming {
    let port = |name: &str, protocol: &str| json!({"name": name, "protocol": protocol, "port": TARGET_PORT});
    incoming(&json!({
        "metadata": {"namespace": "default", "name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [port("tcp", "TCP"), port("udp", "UDP")], "endpoints": endpoints,
    }))
}

/// Answers every line and every datagram with `NAME CLIENT-ADDRESS`.
pub fn serve(netns: &Netns, name: &'static str, port: u16) {
    serve_on(netns, name, Ipv4Addr::UNSPECIFIED, port);
}

pub fn serve_on(netns: &Netns, name: &'static str, address: Ipv4Addr, port: u16) {
    let (tcp, udp) =
        netns.run(move || (TcpListener::bind((address, port)).unwrap(), UdpSocket::bind((address, port)).unwrap()));
    std::thread::spawn(move || {
        for stream in tcp.incoming().flatten() {
            std::thread::spawn(move || -> io::Result<()> {
                let answer = format!("{name} {}\n", stream.peer_addr()?.ip());
                BufReader::new(&stream)
                    .lines()
                    .try_for_each(|line| line.and_then(|_| (&stream).write_all(answer.as_bytes())))
            });
        }
    });
    std::thread::spawn(move || {
        while let Ok((_, from)) = udp.recv_from(&mut [0; 16]) {
            let _ = udp.send_to(format!("{name} {}", from.ip()).as_bytes(), from);
        }
    });
}

pub fn ask(mut stream: &std::net::TcpStream) -> io::Result<String> {
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(b"\n")?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer)?;
    Ok(answer.trim().into())
}

pub fn tcp(from: &Netns, to: Ipv4Addr, port: u16) -> String {
    let answer = from.connect_within(LIMIT, to, port).and_then(|stream| ask(&stream));
    answer.unwrap_or_else(|error| panic!("tcp {to}:{port}: {error}"))
}

pub fn udp_flow(from: &Netns, to: Ipv4Addr, port: u16) -> UdpSocket {
    let socket = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.connect((to, port)).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    socket
}

pub fn udp(flow: &UdpSocket) -> io::Result<String> {
    flow.send(b"?")?;
    let mut answer = [0; 64];
    let length = flow.recv(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[..length]).into())
}

/// Asserts the answer over both protocols.
#[track_caller]
pub fn expect(from: &Netns, to: Ipv4Addr, port: u16, server: &str, seen_as: Ipv4Addr) {
    let expected = format!("{server} {seen_as}");
    assert_eq!(tcp(from, to, port), expected, "tcp {to}:{port}");
    assert_eq!(udp(&udp_flow(from, to, port)).unwrap(), expected, "udp {to}:{port}");
}

/// The servers that 40 connections reach. The chance of missing one of two is 2^-39.
pub fn servers(from: &Netns, to: Ipv4Addr, port: u16) -> Vec<String> {
    let names: BTreeSet<String> = (0..40).map(|_| tcp(from, to, port).split(' ').next().unwrap().into()).collect();
    names.into_iter().collect()
}

pub fn is_refused(from: &Netns, to: Ipv4Addr, port: u16) -> bool {
    from.connect_within(LIMIT, to, port).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

pub fn is_dropped(from: &Netns, to: Ipv4Addr, port: u16) -> bool {
    from.connect(to, port).is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
}

pub fn nft(node: &TestNode, command: &str) -> String {
    nft_in(&node.netns, command)
}

pub fn nft_in(netns: &Netns, command: &str) -> String {
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, format!("{command}\n")).unwrap();
    let output = netns.run(move || Command::new("nft").arg("-f").arg(script.path()).output());
    let output = output.expect("nft is installed");
    assert!(output.status.success(), "nft {command}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into()
}
