//! Established connections skip routing and filtering, and nothing passes that way that may not.
//!
//! The proof is the kernel's own counter: what takes the fast path is no datagram forwarded by IP.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Netns, TestNode, cannot_run, eventually, node_object, policy_object, round_trip};
use trellis_netd::kernel::{short, sysctl};
use trellis_netd::state::cluster::Kind;

const LIMIT: Duration = Duration::from_secs(15);
/// Loading the programs parses all of the kernel's types, which is slow in a debug build on a busy machine.
const LOAD_LIMIT: Duration = Duration::from_secs(90);
const ROUNDS: u64 = 300;

/// Datagrams that IP has forwarded in this node's namespace.
fn forwarded(node: &TestNode) -> u64 {
    node.netns.run(|| {
        let text = std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap();
        let mut lines = text.lines().filter(|line| line.starts_with("Ip:")).map(|line| line.split_whitespace());
        let (mut names, mut values) = (lines.next().unwrap(), lines.next().unwrap());
        values.nth(names.position(|name| name == "ForwDatagrams").unwrap()).unwrap().parse().unwrap()
    })
}

/// Does most of a connection's traffic skip the node's IP? (Without, each round is two datagrams.)
fn skips(node: &TestNode, stream: &mut TcpStream) -> bool {
    let before = forwarded(node);
    for _ in 0..ROUNDS {
        round_trip(stream).unwrap();
    }
    forwarded(node) - before < ROUNDS / 2
}

fn becomes_short(nodes: &[&TestNode], stream: &mut TcpStream) {
    for node in nodes {
        eventually(&format!("{} has the short path", node.name), LOAD_LIMIT, || skips(node, stream));
    }
}

#[test]
fn established_connections_skip_the_nodes_ip_and_it_comes_back_when_removed() {
    if cannot_run("established_connections_skip_the_nodes_ip_and_it_comes_back_when_removed") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    b.echo(80);
    let mut stream = a.connect(b_ip, 80).unwrap();
    becomes_short(&[&n1, &n2], &mut stream);
    let repairs = n1.status().repairs;
    // Again and again: netd's own look may come in between.
    eventually("the positive control", LIMIT, || {
        n1.netns.run(|| short::detach("eth0").unwrap()) && !skips(&n1, &mut stream)
    });
    eventually("it is back", LIMIT, || n1.status().repairs > repairs && skips(&n1, &mut stream));
}

#[test]
fn a_policy_ends_a_connection_on_the_short_path_and_spares_another() {
    if cannot_run("a_policy_ends_a_connection_on_the_short_path_and_spares_another") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (web, web_ip) = n2.attach("web", json!({"app": "web"}));
    let (other, other_ip) = n2.attach("other", json!({}));
    web.echo(80);
    other.echo(80);
    let [mut stream, mut spared] = [web_ip, other_ip].map(|ip| a.connect(ip, 80).unwrap());
    becomes_short(&[&n1, &n2], &mut stream);
    // It talks on without a pause, and tells when each answered question was asked.
    let (asked, answered) = mpsc::channel();
    let talker = std::thread::spawn(move || {
        loop {
            let now = Instant::now();
            if round_trip(&mut stream).is_err() {
                return;
            }
            asked.send(now).unwrap();
        }
    });
    answered.recv().unwrap();
    let deny = json!({"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"]});
    n2.change(Kind::NetworkPolicy, 10, policy_object("deny", deny));
    n2.settled(10);
    let settled = Instant::now();
    talker.join().unwrap();
    let last = answered.iter().last().unwrap();
    assert!(last <= settled, "answered {:?} after the policy was in the kernel", last - settled);
    becomes_short(&[&n1, &n2], &mut spared);
}

fn udp(pod: &Netns, address: Ipv4Addr, port: u16) -> UdpSocket {
    let socket = pod.run(move || UdpSocket::bind((address, port)).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(700))).unwrap();
    socket
}

/// What comes before the last word, which is sent until it arrives.
fn heard_before(word: &str, send: impl Fn(&[u8]), receiver: &UdpSocket) -> Vec<String> {
    let mut heard = Vec::new();
    eventually(word, LIMIT, || {
        send(word.as_bytes());
        let mut buffer = [0; 64];
        while let Ok(length) = receiver.recv(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if text == word {
                return true;
            }
            heard.push(text);
        }
        false
    });
    heard
}

/// A UDP flow between two Pods, and that node's counter says that it is short.
fn short_flow(node: &TestNode, one: &UdpSocket, other: &UdpSocket) {
    eventually("the flow is short", LIMIT, || {
        let before = forwarded(node);
        for _ in 0..ROUNDS {
            for (from, to) in [(one, other), (other, one)] {
                from.send_to(b"so", to.local_addr().unwrap()).unwrap();
                to.recv(&mut [0; 64]).unwrap();
            }
        }
        forwarded(node) - before < ROUNDS / 2
    });
}

#[test]
fn a_forged_source_does_not_pass_for_the_flow_that_it_imitates() {
    if cannot_run("a_forged_source_does_not_pass_for_the_flow_that_it_imitates") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, a_ip) = n1.attach("a", json!({}));
    let (thief, thief_ip) = n1.attach("thief", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    let (honest, target) = (udp(&a, a_ip, 5000), udp(&b, b_ip, 7000));
    short_flow(&n1, &honest, &target);
    thief.rtnl(move |rtnl| {
        let index = rtnl.link("eth0").unwrap().unwrap().index;
        rtnl.add_address(index, a_ip.into()).unwrap();
    });
    let to = target.local_addr().unwrap();
    let (forger, own) = (udp(&thief, a_ip, 5000), udp(&thief, thief_ip, 5000));
    for _ in 0..100 {
        forger.send_to(b"forged", to).unwrap();
    }
    let heard = heard_before("in its own name", |word| assert!(own.send_to(word, to).is_ok()), &target);
    assert!(heard.is_empty(), "{heard:?}");
    short_flow(&n1, &honest, &target);
}

#[test]
fn when_a_nodes_address_changes_nothing_more_goes_to_the_old_one() {
    if cannot_run("when_a_nodes_address_changes_nothing_more_goes_to_the_old_one") {
        return;
    }
    let (n1, n2) = TestNode::two();
    let (a, a_ip) = n1.attach("a", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    let (sender, target) = (udp(&a, a_ip, 5000), udp(&b, b_ip, 7000));
    short_flow(&n1, &sender, &target);
    let to = target.local_addr().unwrap();
    n1.change(Kind::Node, 10, node_object("n2", "172.30.0.99", "10.244.2.0/24"));
    n1.settled(10);
    for _ in 0..100 {
        // Told that nobody is there, at some point.
        let _ = sender.send_to(b"astray", to);
    }
    n1.change(Kind::Node, 11, node_object("n2", "172.30.0.12", "10.244.2.0/24"));
    n1.settled(11);
    let heard = heard_before("at home", |word| drop(sender.send_to(word, to)), &target);
    assert!(heard.is_empty(), "{heard:?}");
}

#[test]
fn connections_outlive_its_coming_and_going_with_netd() {
    if cannot_run("connections_outlive_its_coming_and_going_with_netd") {
        return;
    }
    let (mut n1, n2) = TestNode::two();
    let (a, _) = n1.attach("a", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    b.echo(80);
    let mut stream = a.connect(b_ip, 80).unwrap();
    becomes_short(&[&n1], &mut stream);
    n1.die();
    assert!(skips(&n1, &mut stream), "what is in the kernel works on");
    n1.short_path = false;
    n1.start();
    // With its first look at the kernel, a moment after it answers.
    eventually("one that does not want it removes it", LIMIT, || !skips(&n1, &mut stream));
    assert_eq!(n1.status().attached.len(), 1);
    n1.stop();
    n1.short_path = true;
    n1.start();
    becomes_short(&[&n1], &mut stream);
    n1.stop();
    // As an ordinary user's netd is without CAP_BPF; CAP_SYS_ADMIN includes it.
    n1.netns.run(|| {
        use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
        let mut sets = capabilities(None).unwrap();
        let without = CapabilitySet::BPF | CapabilitySet::SYS_ADMIN;
        sets.effective.remove(without);
        sets.permitted.remove(without);
        set_capabilities(None, sets).unwrap();
    });
    n1.start();
    n1.status();
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(5) {
        assert!(!skips(&n1, &mut stream), "works as before, on the long path");
    }
}

/// Longer than conntrack is told to wait, in seconds, for what it may miss.
const PATIENCE: &str = "2";
const SILENCE: Duration = Duration::from_secs(4);

#[test]
fn a_connection_may_be_silent_and_half_closed_after_it_was_short() {
    if cannot_run("a_connection_may_be_silent_and_half_closed_after_it_was_short") {
        return;
    }
    let (n1, n2) = TestNode::two();
    for node in [&n1, &n2] {
        node.netns.run(|| {
            for name in ["unacknowledged", "fin_wait"] {
                sysctl::set(&format!("netfilter/nf_conntrack_tcp_timeout_{name}"), PATIENCE).unwrap();
            }
        });
    }
    let (a, _) = n1.attach("a", json!({}));
    let (b, b_ip) = n2.attach("b", json!({}));
    let server = b.run(|| TcpListener::bind(("0.0.0.0", 80)).unwrap());
    let (mut client, (mut served, _)) = (a.connect(b_ip, 80).unwrap(), server.accept().unwrap());
    let mut echo = served.try_clone().unwrap();
    let echoing = std::thread::spawn(move || {
        let mut buffer = [0; 64];
        loop {
            match echo.read(&mut buffer).unwrap() {
                0 => return,
                length => echo.write_all(&buffer[..length]).unwrap(),
            }
        }
    });
    becomes_short(&[&n1, &n2], &mut client);
    std::thread::sleep(SILENCE);
    round_trip(&mut client).expect("after a silence");
    becomes_short(&[&n1, &n2], &mut client);
    client.shutdown(Shutdown::Write).unwrap();
    echoing.join().unwrap();
    std::thread::sleep(SILENCE);
    served.write_all(b"late").unwrap();
    let mut answer = [0; 4];
    client.read_exact(&mut answer).expect("of what is half closed");
    assert_eq!(&answer, b"late");
}
