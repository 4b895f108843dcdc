//! Sends queries to the cluster's DNS server from the network namespaces of this node's Pods. Needs root.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::thread;
use std::time::Duration;

use ipnetwork::Ipv4Network;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use trellis_proto::netd::pod_network_client::PodNetworkClient;
use trellis_proto::netd::{Attached, StatusReply, StatusRequest};
use trellis_proto::patience::stretched;

use super::facts::{Grade, Line};
use super::{peers, ufw};

/// A NetworkPolicy may deny DNS to some Pods, so several are tried.
const MAX_PODS: usize = 16;
const ATTEMPTS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(1);
/// The TXT record of dns-version.cluster.local, which every cluster has.
const QUERY: &[u8] = b"\x74\x72\0\0\0\x01\0\0\0\0\0\0\x0bdns-version\x07cluster\x05local\0\0\x10\0\x01";

/// Asks netd about this node's Pods; `None` if it does not answer.
pub async fn netd_status(run_dir: &Path) -> Option<StatusReply> {
    let call = async |netd| PodNetworkClient::new(netd).status(StatusRequest {}).await.ok();
    Some(peers::ask(&run_dir.join("netd/attach.sock"), call).await?.into_inner())
}

/// Blocks for some seconds if there is no answer. `pods` is the range to name in a firewall rule.
pub fn check(status: &StatusReply, pods: Ipv4Network) -> Line {
    let Some(address) = status.cluster_dns.as_ref().and_then(|address| address.parse::<Ipv4Addr>().ok()) else {
        return untested("netd does not know the Service kube-system/kube-dns");
    };
    let server = SocketAddr::from((address, 53));
    let results: Vec<Option<&str>> = thread::scope(|scope| {
        let namespaces = status.attached.iter().filter_map(namespace_of).take(MAX_PODS);
        let threads: Vec<_> = namespaces.map(|netns| scope.spawn(move || ask_from(&netns, server))).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()?.ok()).collect()
    });
    if results.contains(&None) {
        return Line { grade: Grade::Ok, text: format!("cluster DNS answers a Pod at {address}") };
    }
    let Some(protocol) = results.into_iter().flatten().next() else {
        return untested("no Pod with its own address runs on this node");
    };
    let port = ufw::DNS_PORT;
    let text = format!(
        "cluster DNS: Pods get no answer from {address} over {protocol}. The host's firewall must accept UDP and TCP from \
         {pods} to port {port} (with ufw: `sudo ufw {}`), and a NetworkPolicy that limits egress must allow DNS",
        ufw::dns_rule(pods)
    );
    Line { grade: Grade::Fail, text }
}

/// The warning for a check that could not run.
pub fn untested(why: &str) -> Line {
    Line { grade: Grade::Warn, text: format!("cluster DNS was not tested: {why}") }
}

/// The network namespace that has the Pod's address, found through the processes in the Pod's cgroup.
fn namespace_of(pod: &Attached) -> Option<File> {
    let (cgroup, local_route) = (format!("/pod{}", pod.pod_uid), format!("-- {}\n", pod.addresses.first()?));
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let has = |file, text| fs::read_to_string(process.path().join(file)).is_ok_and(|all| all.contains(text));
        let is_inside = has("cgroup", &cgroup) && has("net/fib_trie", &local_route);
        let netns = process.path().join("ns/net");
        // The node has a route to that address too.
        let is_own = fs::read_link(&netns).ok() == fs::read_link("/proc/self/ns/net").ok();
        (is_inside && !is_own).then(|| File::open(netns).ok())?
    })
}

/// Moves the calling thread into the namespace for good. Returns the protocol over which no answer came, if any.
fn ask_from(netns: &File, server: SocketAddr) -> io::Result<Option<&'static str>> {
    move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network))?;
    let answers = |ask: fn(SocketAddr) -> io::Result<()>| (0..ATTEMPTS).any(|_| ask(server).is_ok());
    if !answers(ask_over_udp) {
        return Ok(Some("UDP"));
    }
    Ok((!answers(ask_over_tcp)).then_some("TCP"))
}

fn ask_over_udp(server: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(stretched(TIMEOUT)))?;
    socket.connect(server)?;
    socket.send(QUERY)?;
    socket.recv(&mut [0; 512]).map(drop)
}

fn ask_over_tcp(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, stretched(TIMEOUT))?;
    stream.set_read_timeout(Some(stretched(TIMEOUT)))?;
    stream.write_all(&[&(QUERY.len() as u16).to_be_bytes(), QUERY].concat())?;
    stream.read_exact(&mut [0; 2])
}
