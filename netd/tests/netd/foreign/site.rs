//! A host, its LAN and its guests as network namespaces, set up with `ip` and `nft` as their owner would.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;

use nix::net::if_::if_nametoindex;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, sockopt};

use super::plan::{self, Addresses, FORBIDDEN_PORT, Feature, GATEWAY, HOST, LAN, NIC, Plan, Stage};
use super::plan::{guest, internet, on_lan, on_network, published_port};
use super::tun::Tunnel;
use crate::other_software::shell;
use crate::services::fixture::{LIMIT, nft_in};
use crate::support::{Netns, eventually};

const FORWARD: &str = "echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding";

#[derive(Default)]
pub struct Site {
    machines: BTreeMap<String, Netns>,
    tunnels: Vec<Tunnel>,
}

fn configure(interface: &str, [ipv4, ipv6]: Addresses) -> String {
    format!(
        "ip link set {interface} up; ip address add {ipv4}/24 dev {interface}; ip address add {ipv6}/64 dev {interface}"
    )
}

fn default_via([ipv4, ipv6]: Addresses) -> String {
    format!("ip route add default via {ipv4}; ip route add default via {ipv6}")
}

impl Site {
    pub fn new(plan: &Plan) -> Self {
        let mut site = Self::default();
        site.add_machine(HOST);
        if plan::has_bridge_netfilter() {
            // A bridge can still ask for it.
            site.sh(HOST, "for file in /proc/sys/net/bridge/bridge-nf-call-*; do echo 0 >$file; done");
        }
        if plan.lan_is_bridge {
            site.add_bridge(LAN, plan::has_bridge_netfilter());
            site.plug(GATEWAY, "port", Some(LAN));
        } else {
            site.plug(GATEWAY, LAN, None);
        }
        site.sh(HOST, &format!("ip link set {LAN} down; ip link set {LAN} address 02:00:00:00:00:11"));
        site.sh(HOST, &configure(LAN, on_lan(11)));
        site.sh(HOST, &format!("ip address add 169.254.0.11/24 dev {LAN} scope link"));
        site.sh(HOST, &format!("ip route add default via {}", on_lan(1)[0]));

        let [far_ipv4, far_ipv6] = internet();
        let [host_ipv4, host_ipv6] = on_lan(11);
        site.sh(GATEWAY, &configure(NIC, on_lan(1)));
        let script = format!(
            "{FORWARD}
            ip address add fe80::1/64 dev {NIC}; ip address add 169.254.0.1/24 dev {NIC} scope link
            ip address add {far_ipv4} dev lo; ip address add {far_ipv6} dev lo
            ip route add 192.168.0.0/16 via {host_ipv4}; ip route add fd70::/16 via {host_ipv6}"
        );
        site.sh(GATEWAY, &script);
        if plan.autoconfigures {
            eventually("an advertised route", LIMIT, || {
                site.machine(GATEWAY).run(advertise_router);
                site.sh(HOST, "ip -6 route show default").contains("fe80::1")
            });
        } else {
            site.sh(HOST, &format!("ip route add default via fe80::1 dev {LAN}"));
        }
        site
    }

    pub fn machine(&self, name: &str) -> &Netns {
        &self.machines[name]
    }

    fn sh(&self, machine: &str, script: &str) -> String {
        shell(self.machine(machine), script)
    }

    fn add_machine(&mut self, name: &str) {
        self.machines.insert(name.into(), Netns::new());
        // A new namespace may inherit the IPv4 settings of the machine that runs the test.
        let script = "cd /proc/sys/net; echo 0 >ipv4/ip_forward
            for all in all default; do echo 0 >ipv4/conf/$all/rp_filter; echo 0 >ipv6/conf/$all/accept_dad; done";
        self.sh(name, script);
    }

    fn add_bridge(&self, name: &str, netfilter: bool) {
        let options = if netfilter { "nf_call_iptables 1 nf_call_ip6tables 1" } else { "" };
        self.sh(HOST, &format!("ip link add {name} type bridge {options}; ip link set {name} up"));
    }

    /// Makes a machine, and connects it to a new interface of the host.
    fn plug(&mut self, machine: &str, interface: &str, bridge: Option<&str>) {
        self.add_machine(machine);
        let thread = self.machine(machine).run(nix::unistd::gettid);
        let master = bridge.map(|bridge| format!("master {bridge}")).unwrap_or_default();
        let script = format!(
            "ip link add {interface} type veth peer name {NIC} netns {thread}; ip link set {interface} {master} up"
        );
        self.sh(HOST, &script);
    }

    pub fn install(&mut self, plan: &Plan, stage: Stage) {
        for installation in plan.installations.iter().filter(|installation| installation.stage == stage) {
            self.install_feature(installation.number, installation.feature);
        }
    }

    fn install_feature(&mut self, number: u8, feature: Feature) {
        let interface = format!("net{number}");
        let first = guest(number, 2);
        let port = |machine: u8| format!("port{number}-{machine}");
        match feature {
            Feature::Bridge { netfilter } => {
                self.add_bridge(&interface, netfilter);
                for machine in [2, 3] {
                    self.plug(&guest(number, machine), &port(machine), Some(&interface));
                    self.sh(&guest(number, machine), &configure(NIC, on_network(number, machine)));
                }
            }
            Feature::LanGuest => {
                self.plug(&first, &port(2), Some(LAN));
                self.sh(&first, &configure(NIC, on_lan(50)));
            }
            Feature::Router => self.plug(&first, &interface, None),
            Feature::NatBridge => {
                self.add_bridge(&interface, plan::has_bridge_netfilter());
                self.plug(&first, &port(2), Some(&interface));
                nft_in(self.machine(HOST), &translation(number));
            }
            Feature::Tun => {
                self.add_machine(&first);
                self.tunnels.push(Tunnel::new((self.machine(HOST), &interface), (self.machine(&first), NIC)));
            }
            Feature::LinkLocalUplink => self.add_link_local_uplink(number, &interface),
            Feature::Firewall => drop(nft_in(self.machine(HOST), &firewall())),
            Feature::DockerPolicy => drop(nft_in(self.machine(HOST), &docker_policy())),
            Feature::Marks(mark) => drop(nft_in(self.machine(HOST), &marks(mark))),
        }
        if feature.routes() {
            self.sh(HOST, &format!("{}; {FORWARD}", configure(&interface, on_network(number, 1))));
            self.sh(&first, &configure(NIC, on_network(number, 2)));
            self.sh(&first, &default_via(on_network(number, 1)));
        }
    }

    /// The host has no address there that it could send from, so it borrows that of its LAN.
    fn add_link_local_uplink(&mut self, number: u8, interface: &str) {
        let peer = guest(number, 2);
        self.plug(&peer, interface, None);
        let [far_ipv4, far_ipv6] = on_network(number, 2);
        let script = format!(
            "ip address add 169.254.{number}.2/24 dev {interface} scope link; ip address add fe80::2/64 dev {interface}
            ip route add {far_ipv4} via 169.254.{number}.1; ip route add {far_ipv6} via fe80::1 dev {interface}"
        );
        self.sh(HOST, &script);
        let [host_ipv4, host_ipv6] = on_lan(11);
        let script = format!(
            "ip link set {NIC} up
            ip address add 169.254.{number}.1/24 dev {NIC} scope link; ip address add fe80::1/64 dev {NIC}
            ip address add {far_ipv4} dev lo; ip address add {far_ipv6} dev lo
            ip route add {host_ipv4} via 169.254.{number}.2; ip route add {host_ipv6} via fe80::2 dev {NIC}"
        );
        self.sh(&peer, &script);
    }
}

fn translation(number: u8) -> String {
    let port = published_port(number);
    let table = |(family, guest): (&str, std::net::IpAddr)| {
        format!(
            "table {family} nat {{
                chain PREROUTING {{ type nat hook prerouting priority -100
                    fib daddr type local tcp dport {port} dnat to {guest}; }}
                chain POSTROUTING {{ type nat hook postrouting priority 100
                    {family} saddr {guest} oifname {LAN} masquerade; }}
            }}\n"
        )
    };
    ["ip", "ip6"].into_iter().zip(on_network(number, 2)).map(table).collect()
}

fn firewall() -> String {
    let chain = |hook: &str| {
        format!(
            "chain {hook} {{ type filter hook {hook} priority 10; policy drop
                meta l4proto ipv6-icmp accept
                ct state established,related accept
                ct state invalid drop
                tcp dport {FORBIDDEN_PORT} drop
                ip saddr {{ 169.254.0.0/16, 172.30.0.0/24, 192.168.0.0/16 }} accept
                ip6 saddr {{ fe80::/64, 2001:db8::/32, fd70::/16 }} accept
            }}\n"
        )
    };
    format!("table inet owner {{\n{}{}}}", chain("input"), chain("forward"))
}

fn docker_policy() -> String {
    let table = |(family, networks): (&str, &str)| {
        format!(
            "table {family} filter {{
                chain DOCKER-USER {{ {family} saddr {{ {networks} }} accept; }}
                chain FORWARD {{ type filter hook forward priority 0; policy drop; jump DOCKER-USER; }}
            }}\n"
        )
    };
    [("ip", "172.30.0.0/24, 192.168.0.0/16, 203.0.113.0/24"), ("ip6", "fe80::/64, 2001:db8::/32, fd70::/16")]
        .map(table)
        .concat()
}

fn marks(mark: u32) -> String {
    format!(
        "table inet vpn {{
            chain prerouting {{ type filter hook prerouting priority -150; meta mark set {mark}; }}
            chain input {{ type filter hook input priority 200; meta mark != {mark} drop; }}
            chain forward {{ type filter hook forward priority 200; meta mark != {mark} drop; }}
        }}"
    )
}

/// Tells the LAN that `fe80::1` is its default router for 30 minutes (RFC 4861, section 4.2).
fn advertise_router() {
    let index = if_nametoindex(NIC).unwrap();
    let address = |ip: &str| SockaddrIn6::from(SocketAddrV6::new(ip.parse::<Ipv6Addr>().unwrap(), 0, 0, index));
    let raw =
        socket::socket(AddressFamily::Inet6, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::IcmpV6).unwrap();
    socket::setsockopt(&raw, sockopt::Ipv6MulticastHops, &255).unwrap();
    let message = [134, 0, 0, 0, 64, 0, 0x07, 0x08, 0, 0, 0, 0, 0, 0, 0, 0];
    // Both fail until the link is ready, and the caller tries again.
    let _ = socket::bind(raw.as_raw_fd(), &address("fe80::1"))
        .and_then(|()| socket::sendto(raw.as_raw_fd(), &message, &address("ff02::1"), MsgFlags::empty()));
}
