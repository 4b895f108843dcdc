//! Established connections skip routing and filtering, and nothing passes that way that may not.
//!
//! The proof is the kernel's own counter: what takes the fast path is no datagram forwarded by IP.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use serde_json::json;

use crate::services::dual_stack::fixture::{self, Pair, VIP6, ask, dual_stack_node, edited, run};
use crate::support::{Netns, TestNode, eventually, node_object, policy_object, round_trip};
use trellis_netd::kernel::{short, sysctl};
use trellis_netd::state::cluster::Kind;

const LIMIT: Duration = Duration::from_secs(15);
/// Loading the programs parses all of the kernel's types, which is slow in a debug build on a busy machine.
const LOAD_LIMIT: Duration = Duration::from_secs(90);
const ROUNDS: u64 = 300;

/// Two nodes, and the family in which their Pods talk. For IPv4 the nodes have no IPv6.
struct Site {
    pair: Pair,
    is_ipv6: bool,
}

impl Site {
    /// `None` if the test cannot run here.
    fn new(test: &str, is_ipv6: bool) -> Option<Self> {
        let pair = Pair::new(test)?;
        if is_ipv6 {
            fixture::turn_on(&pair, "auto");
        }
        Some(Self { pair, is_ipv6 })
    }

    /// A Pod with the label `app=NAME`.
    fn pod(&self, node: &TestNode, name: &'static str) -> (Netns, IpAddr) {
        let pod = fixture::pod(&self.pair, node, name);
        let address = if self.is_ipv6 { pod.ip().into() } else { pod.ipv4.into() };
        (pod.netns, address)
    }
}

macro_rules! in_both_families {
    ($($test:ident),* $(,)?) => {
        $(mod $test {
            #[test]
            fn ipv4() {
                let Some(site) = super::Site::new(stringify!($test), false) else { return };
                super::$test(site);
            }

            #[test]
            fn ipv6() {
                let Some(site) = super::Site::new(stringify!($test), true) else { return };
                super::$test(site);
            }
        })*
    };
}

in_both_families!(
    established_connections_skip_the_nodes_ip_and_it_comes_back_when_removed,
    a_policy_ends_a_connection_on_the_short_path_and_spares_another,
    a_forged_source_does_not_pass_for_the_flow_that_it_imitates,
    when_a_nodes_address_changes_nothing_more_goes_to_the_old_one,
    connections_outlive_its_coming_and_going_with_netd,
    a_connection_may_be_silent_and_half_closed_after_it_was_short,
    the_hop_limit_is_counted_down_and_obeyed,
    fragments_and_packets_above_the_mtu_take_the_slow_path,
);

/// Does most of a connection's traffic skip the node's IP? (Without, each round is two datagrams.)
fn skips(node: &TestNode, stream: &mut TcpStream) -> bool {
    let before = node.forwarded();
    for _ in 0..ROUNDS {
        round_trip(stream).unwrap();
    }
    node.forwarded() - before < ROUNDS / 2
}

fn becomes_short(nodes: &[&TestNode], stream: &mut TcpStream) {
    for node in nodes {
        eventually(&format!("{} has the short path", node.name), LOAD_LIMIT, || skips(node, stream));
    }
}

fn established_connections_skip_the_nodes_ip_and_it_comes_back_when_removed(site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, _) = site.pod(n1, "a");
    let (b, b_ip) = site.pod(n2, "b");
    b.echo_on(b_ip, 80);
    let mut stream = a.connect(b_ip, 80).unwrap();
    becomes_short(&[n1, n2], &mut stream);
    let repairs = n1.status().repairs;
    // Again and again: netd's own look may come in between.
    eventually("the positive control", LIMIT, || {
        n1.netns.run(|| short::detach("eth0").unwrap()) && !skips(n1, &mut stream)
    });
    eventually("it is back", LIMIT, || n1.status().repairs > repairs && skips(n1, &mut stream));
}

fn a_policy_ends_a_connection_on_the_short_path_and_spares_another(site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, _) = site.pod(n1, "a");
    let (web, web_ip) = site.pod(n2, "web");
    let (other, other_ip) = site.pod(n2, "other");
    web.echo_on(web_ip, 80);
    other.echo_on(other_ip, 80);
    let [mut stream, mut spared] = [web_ip, other_ip].map(|ip| a.connect(ip, 80).unwrap());
    becomes_short(&[n1, n2], &mut stream);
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
    n2.change(Kind::NetworkPolicy, 100, policy_object("deny", deny));
    n2.settled(100);
    let settled = Instant::now();
    talker.join().unwrap();
    let last = answered.iter().last().unwrap();
    assert!(last <= settled, "answered {:?} after the policy was in the kernel", last - settled);
    becomes_short(&[n1, n2], &mut spared);
}

fn udp(pod: &Netns, address: IpAddr, port: u16) -> UdpSocket {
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
    eventually("the flow is short", LOAD_LIMIT, || {
        let before = node.forwarded();
        for _ in 0..ROUNDS {
            for (from, to) in [(one, other), (other, one)] {
                from.send_to(b"so", to.local_addr().unwrap()).unwrap();
                to.recv(&mut [0; 64]).unwrap();
            }
        }
        node.forwarded() - before < ROUNDS / 2
    });
}

fn a_forged_source_does_not_pass_for_the_flow_that_it_imitates(site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, a_ip) = site.pod(n1, "a");
    let (thief, thief_ip) = site.pod(n1, "thief");
    let (b, b_ip) = site.pod(n2, "b");
    let (honest, target) = (udp(&a, a_ip, 5000), udp(&b, b_ip, 7000));
    short_flow(n1, &honest, &target);
    let flags = if site.is_ipv6 { " nodad" } else { "" };
    run(&thief, &format!("ip address add {a_ip} dev eth0{flags}"));
    let to = target.local_addr().unwrap();
    let (forger, own) = (udp(&thief, a_ip, 5000), udp(&thief, thief_ip, 5000));
    for _ in 0..100 {
        forger.send_to(b"forged", to).unwrap();
    }
    let heard = heard_before("in its own name", |word| assert!(own.send_to(word, to).is_ok()), &target);
    assert!(heard.is_empty(), "{heard:?}");
    short_flow(n1, &honest, &target);
}

fn when_a_nodes_address_changes_nothing_more_goes_to_the_old_one(site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, a_ip) = site.pod(n1, "a");
    let (b, b_ip) = site.pod(n2, "b");
    let (sender, target) = (udp(&a, a_ip, 5000), udp(&b, b_ip, 7000));
    short_flow(n1, &sender, &target);
    let to = target.local_addr().unwrap();
    let move_n2 = |revision, address: &str| {
        let node = if site.is_ipv6 { dual_stack_node(1) } else { node_object("n2", address, "10.244.2.0/24") };
        n1.change(
            Kind::Node,
            revision,
            edited(node, |json| json["status"]["addresses"][0]["address"] = json!(address)),
        );
        n1.settled(revision);
    };
    move_n2(100, "172.30.0.99");
    for _ in 0..100 {
        // Told that nobody is there, at some point.
        let _ = sender.send_to(b"astray", to);
    }
    move_n2(101, "172.30.0.12");
    let heard = heard_before("at home", |word| drop(sender.send_to(word, to)), &target);
    assert!(heard.is_empty(), "{heard:?}");
}

fn the_hop_limit_is_counted_down_and_obeyed(site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, a_ip) = site.pod(n1, "a");
    let (b, b_ip) = site.pod(n2, "b");
    let (sender, target) = (udp(&a, a_ip, 5000), udp(&b, b_ip, 7000));
    short_flow(n1, &sender, &target);
    short_flow(n2, &sender, &target);
    let send = |hops: u8, word: &[u8]| {
        if site.is_ipv6 {
            rustix::net::sockopt::set_ipv6_unicast_hops(&sender, Some(hops)).unwrap();
        } else {
            sender.set_ttl(hops.into()).unwrap();
        }
        sender.send_to(word, target.local_addr().unwrap()).unwrap();
    };
    send(1, b"ends at n1");
    send(2, b"ends at n2");
    let heard = heard_before("just enough", |word| send(3, word), &target);
    assert!(heard.is_empty(), "{heard:?}");
}

fn fragments_and_packets_above_the_mtu_take_the_slow_path(mut site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, a_ip) = site.pod(n1, "a");
    let (b, b_ip) = site.pod(n2, "b");
    let (sender, target) = (udp(&a, a_ip, 5000), udp(&b, b_ip, 7000));
    sender.connect(target.local_addr().unwrap()).unwrap();
    short_flow(n1, &sender, &target);
    let before = n1.forwarded();
    for _ in 0..ROUNDS {
        sender.send(&[7; 2000]).unwrap();
        assert_eq!(target.recv(&mut [0; 4000]).unwrap(), 2000);
    }
    assert!(n1.forwarded() - before >= ROUNDS);

    // Otherwise netd would adapt the Pod's MTU.
    let n1 = &mut site.pair.n1;
    n1.die();
    run(&n1.netns, "ip link set eth0 mtu 1300");
    short_flow(n1, &sender, &target);
    sender.send(&[7; 1400]).unwrap();
    sender.set_read_timeout(Some(LIMIT)).unwrap();
    assert_eq!(sender.recv(&mut [0; 64]).unwrap_err().raw_os_error(), Some(nix::libc::EMSGSIZE));
}

/// For the netd that starts next. CAP_SYS_ADMIN goes too, because it includes CAP_BPF and CAP_PERFMON.
fn drop_capability(node: &TestNode, capability: CapabilitySet) {
    node.netns.run(move || {
        let mut sets = capabilities(None).unwrap();
        let without = capability | CapabilitySet::SYS_ADMIN;
        sets.effective.remove(without);
        sets.permitted.remove(without);
        set_capabilities(None, sets).unwrap();
    });
}

fn connections_outlive_its_coming_and_going_with_netd(mut site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    let (a, _) = site.pod(n1, "a");
    let (b, b_ip) = site.pod(n2, "b");
    b.echo_on(b_ip, 80);
    let mut stream = a.connect(b_ip, 80).unwrap();
    becomes_short(&[n1], &mut stream);
    let n1 = &mut site.pair.n1;
    n1.die();
    assert!(skips(n1, &mut stream), "what is in the kernel works on");
    n1.short_path = false;
    n1.start();
    // With its first look at the kernel, a moment after it answers.
    eventually("one that does not want it removes it", LIMIT, || !skips(n1, &mut stream));
    assert_eq!(n1.status().attached.len(), 1);
    n1.stop();
    n1.short_path = true;
    // As under systemd. The verifier is stricter then.
    drop_capability(n1, CapabilitySet::PERFMON);
    n1.start();
    becomes_short(&[n1], &mut stream);
    n1.stop();
    // As an ordinary user's netd is.
    drop_capability(n1, CapabilitySet::BPF);
    n1.start();
    n1.status();
    let begin = Instant::now();
    while begin.elapsed() < Duration::from_secs(5) {
        assert!(!skips(n1, &mut stream), "works as before, on the long path");
    }
}

/// Longer than conntrack is told to wait, in seconds, for what it may miss.
const PATIENCE: &str = "2";
const SILENCE: Duration = Duration::from_secs(4);

fn a_connection_may_be_silent_and_half_closed_after_it_was_short(site: Site) {
    let Pair { n1, n2, .. } = &site.pair;
    for node in [n1, n2] {
        node.netns.run(|| {
            for name in ["unacknowledged", "fin_wait"] {
                sysctl::set(&format!("netfilter/nf_conntrack_tcp_timeout_{name}"), PATIENCE).unwrap();
            }
        });
    }
    let (a, _) = site.pod(n1, "a");
    let (b, b_ip) = site.pod(n2, "b");
    let server = b.run(move || TcpListener::bind((b_ip, 80)).unwrap());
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
    becomes_short(&[n1, n2], &mut client);
    std::thread::sleep(SILENCE);
    round_trip(&mut client).expect("after a silence");
    becomes_short(&[n1, n2], &mut client);
    client.shutdown(Shutdown::Write).unwrap();
    echoing.join().unwrap();
    std::thread::sleep(SILENCE);
    served.write_all(b"late").unwrap();
    let mut answer = [0; 4];
    client.read_exact(&mut answer).expect("of what is half closed");
    assert_eq!(&answer, b"late");
}

/// The number of maps that the underlay's programs use.
fn maps(node: &TestNode) -> usize {
    let mut maps = std::collections::BTreeSet::new();
    for side in ["ingress", "egress"] {
        let filters = run(&node.netns, &format!("tc filter show dev eth0 {side}"));
        // After a rollback, 0.9.0 removes this filter and would leave any other in place, to bypass its policy.
        assert_eq!(filters.matches(" handle ").count(), 1, "{filters}");
        assert!(filters.contains("protocol all pref 8400 bpf chain 0 handle 0x1 "), "{filters}");
        let id: u32 = filters.split_whitespace().skip_while(|word| *word != "id").nth(1).unwrap().parse().unwrap();
        let program = aya::programs::loaded_programs().flatten().find(|program| program.id() == id).unwrap();
        maps.extend(program.map_ids().unwrap().unwrap());
    }
    maps.len()
}

#[test]
fn ipv6_gets_its_map_only_when_it_is_turned_on() {
    let Some(pair) = Pair::new("ipv6_gets_its_map_only_when_it_is_turned_on") else { return };
    let Pair { n1, n2, .. } = &pair;
    let (a, b) = (fixture::pod(&pair, n1, "a"), fixture::pod(&pair, n2, "b"));
    b.netns.echo(80);
    let mut ipv4 = a.netns.connect(b.ipv4, 80).unwrap();
    becomes_short(&[n1, n2], &mut ipv4);
    assert_eq!(maps(n1), 2, "the generation and the IPv4 flows");

    fixture::turn_on(&pair, "auto");
    let (c, d) = (fixture::pod(&pair, n1, "c"), fixture::pod(&pair, n2, "d"));
    d.netns.echo_on(d.ip().into(), 80);
    becomes_short(&[n1, n2], &mut c.netns.connect_within(LIMIT, d.ip(), 80).unwrap());
    becomes_short(&[n1, n2], &mut ipv4);
    assert_eq!(maps(n1), 3);
}

#[test]
fn ipv6_services_are_still_translated_over_direct_routes_and_vxlan() {
    for mode in ["auto", "vxlan"] {
        let Some(pair) = Pair::new("ipv6_services_are_still_translated_over_direct_routes_and_vxlan") else { return };
        fixture::turn_on(&pair, mode);
        let client = fixture::pod(&pair, &pair.n1, "client");
        for (node, name) in [(&pair.n1, "near"), (&pair.n2, "far")] {
            let server = fixture::pod(&pair, node, name);
            server.netns.echo_on(server.ip().into(), 80);
            becomes_short(&[&pair.n1, node], &mut client.netns.connect_within(LIMIT, server.ip(), 80).unwrap());
            fixture::expose(&pair, json!({}), &[&server]);
            let stream = client.netns.connect_within(LIMIT, VIP6, 80).unwrap();
            let flow = fixture::udp_flow(&client.netns, client.ip(), VIP6, 80);
            let expected = format!("{name} {}", client.ip());
            // Enough packets for the fast path to learn the flow, if it wrongly could.
            for _ in 0..ROUNDS {
                assert_eq!(ask(&stream).unwrap(), expected, "{mode}");
                assert_eq!(fixture::udp(&flow).unwrap(), expected, "{mode}");
            }
        }
    }
}
