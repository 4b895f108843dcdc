//! A node that loses its address, alone and in a larger cluster.

use std::net::Ipv4Addr;
use std::os::unix::net::UnixDatagram;

use trellis_proto::address::is_assigned;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::service::READY;

use super::*;

const LIMIT: Duration = Duration::from_secs(30);
const ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 11);
const PORT: u16 = 6443;

/// n1, stopped, with only so many members and saved Nodes; and the other machine of its network.
fn stopped(members: usize, nodes: usize) -> (Daemon, Daemon) {
    let [mut n1, mut neighbour] = two();
    n1.stop(Signal::SIGKILL);
    neighbour.stop(Signal::SIGKILL);
    let etc = n1.folder.path().join("etc");
    NodeConfig::store_members(&etc, &NodeConfig::load(&etc).unwrap().members[..members]).unwrap();
    let store = Store::open(&n1.folder.path().join("data")).unwrap();
    let mut cluster = store.load_cluster().unwrap().unwrap();
    cluster.restored();
    cluster.reset(Kind::Node, 6, &NODES.map(|(name, ip, cidr)| node_object(name, ip, cidr))[..nodes]);
    store.save_cluster(&cluster).unwrap();
    n1.netns.echo(PORT);
    (n1, neighbour)
}

/// Returns the socket of the service manager.
fn boot_offline(daemon: &mut Daemon) -> UnixDatagram {
    shell(&daemon.netns, "ip address flush dev eth0");
    let manager = UnixDatagram::bind(daemon.folder.path().join("notify.sock")).unwrap();
    manager.set_nonblocking(true).unwrap();
    daemon.start();
    manager
}

fn is_told_ready(manager: &UnixDatagram) -> bool {
    let mut message = [0; 256];
    while let Ok(length) = manager.recv(&mut message) {
        if message[..length] == *READY.as_bytes() {
            return true;
        }
    }
    false
}

fn has_route(daemon: &Daemon) -> bool {
    !shell(&daemon.netns, "ip route show table local proto 84").is_empty()
}

fn has_table(daemon: &Daemon) -> bool {
    nft_in(&daemon.netns, "list tables").contains("trellis-offline")
}

#[test]
fn the_only_node_serves_its_lost_address_to_itself_alone() {
    if cannot_run("the_only_node_serves_its_lost_address_to_itself_alone") {
        return;
    }
    let (mut n1, neighbour) = stopped(1, 1);
    let manager = boot_offline(&mut n1);
    eventually("readiness", LIMIT, || is_told_ready(&manager));
    drop(manager);
    let pod = Netns::new();
    assert_eq!(hand_over(&n1, "pod-of-n1", &[pod.fd(), pod.route_socket()]), "ok");
    attach(&n1, "pod-of-n1").unwrap();
    let mut connection = pod.connect_within(LIMIT, ADDRESS, PORT).unwrap();
    assert!(!n1.netns.run(|| is_assigned(ADDRESS.into())));
    nft_in(&Netns::new(), &nft_in(&n1.netns, "list table arp trellis-offline"));

    // With a route back, only the table keeps the kernel from answering ARP.
    shell(&n1.netns, "ip address add 172.30.0.99/24 dev eth0");
    assert!(neighbour.netns.connect(ADDRESS, PORT).is_err());
    assert!(!shell(&neighbour.netns, "ip neighbour show 172.30.0.11").contains("lladdr"));

    for loss in ["ip address flush dev eth0", "ip link set eth0 down; ip address flush dev eth0", "ip link del eth0"] {
        shell(&n1.netns, "ip link set eth0 up; ip address flush dev eth0; ip address add 172.30.0.11/24 dev eth0");
        eventually("the end of the route and the table", LIMIT, || !has_route(&n1) && !has_table(&n1));
        eventually("the neighbour's connection", LIMIT, || neighbour.netns.reaches(ADDRESS, PORT));
        shell(&n1.netns, loss);
        eventually(loss, LIMIT, || pod.reaches(ADDRESS, PORT) && n1.netns.reaches(ADDRESS, PORT));
        crate::support::round_trip(&mut connection).unwrap();
    }

    n1.stop(Signal::SIGKILL);
    assert!(has_route(&n1) && !has_table(&n1));
    shell(&n1.netns, "ip address add 172.30.0.11/32 dev lo");
    assert!(n1.netns.run(|| is_assigned(ADDRESS.into())));
    n1.start();
    eventually("the end of the crash's route", LIMIT, || !has_route(&n1));
    shell(&n1.netns, "ip address del 172.30.0.11/32 dev lo");
    eventually("the route", LIMIT, || has_route(&n1));
    assert!(n1.stop(Signal::SIGTERM).success());
    assert!(!has_route(&n1) && !has_table(&n1));
}

#[test]
fn a_node_of_a_larger_cluster_waits_for_its_address() {
    if cannot_run("a_node_of_a_larger_cluster_waits_for_its_address") {
        return;
    }
    for (members, nodes) in [(1, 2), (2, 1)] {
        let (mut n1, _neighbour) = stopped(members, nodes);
        let manager = boot_offline(&mut n1);
        // The first view is published after netd has decided about the address.
        eventually("the first view", LIMIT, || sees(&n1, "n1").is_some());
        assert!(!has_route(&n1) && !is_told_ready(&manager), "{members} members, {nodes} nodes");
        shell(&n1.netns, "ip address add 172.30.0.11/24 dev eth0");
        eventually("readiness", LIMIT, || is_told_ready(&manager));
    }
}
