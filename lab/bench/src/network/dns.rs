//! The cluster's DNS server compared with dnsmasq. Both run on the client Pod's node, have the same records and are
//! reached through a Service.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{SocketAddr, SocketAddrV4, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use trellis_model::Resource;

use super::{
    LENGTH, in_turn,
    services::{self, NAMESPACE},
};
use crate::{
    Bench, Error, Result,
    backend::Backend,
    netns, network,
    node::control::DaemonSpec,
    report::{Aim, Figure},
    wait, workload,
};

const DNSMASQ: &str = "/usr/sbin/dnsmasq";
const DNSMASQ_PORT: u16 = 5353;
const SERVICES: usize = 100;
/// Queries in flight.
const WINDOW: usize = 32;
const LIMIT: Duration = Duration::from_secs(60);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// A query, and the response code and number of answers that it must get.
struct Case {
    query: Vec<u8>,
    expected: (u8, u8),
}

/// What a resolver sends for `sN.NAMESPACE`: A and AAAA, first with a search domain that fails.
fn cases() -> Vec<Case> {
    const A: u8 = 1;
    const AAAA: u8 = 28;
    const NXDOMAIN: u8 = 3;
    let mut all = Vec::new();
    for n in 0..SERVICES {
        for (search, kind, expected) in [
            ("default.svc", A, (NXDOMAIN, 0)),
            ("default.svc", AAAA, (NXDOMAIN, 0)),
            ("svc", A, (0, 1)),
            ("svc", AAAA, (0, 0)),
        ] {
            // The id is the index of the case. Recursion is desired, and there is one question.
            let mut query = [&(all.len() as u16).to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
            for label in format!("s{n}.{NAMESPACE}.{search}.cluster.local.").split('.') {
                query.push(label.len() as u8);
                query.extend(label.bytes());
            }
            query.extend([0, kind, 0, 1]);
            all.push(Case { query, expected });
        }
    }
    all
}

/// Correct responses per second. A wrong or missing one is an error.
fn rate(socket: &UdpSocket, cases: &[Case], length: Duration) -> io::Result<f64> {
    let begin = Instant::now();
    let (mut sent, mut received) = (0, 0);
    let mut response = [0; 512];
    loop {
        while sent < received + WINDOW && begin.elapsed() < length {
            socket.send(&cases[sent % cases.len()].query)?;
            sent += 1;
        }
        if received == sent {
            return Ok(received as f64 / begin.elapsed().as_secs_f64());
        }
        socket.recv(&mut response)?;
        let id = usize::from(u16::from_be_bytes([response[0], response[1]]));
        let got = (response[3] & 0x0f, response[7]);
        if cases.get(id).is_none_or(|case| case.expected != got) {
            return Err(io::Error::other(format!("query {id} got response code {} and {} answers", got.0, got.1)));
        }
        received += 1;
    }
}

/// A socket in the Pod, once the server answers correctly.
fn connect(pod: i32, server: SocketAddr, cases: &[Case]) -> Result<UdpSocket> {
    let open = move || -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(server)?;
        socket.set_read_timeout(Some(ANSWER_LIMIT))?;
        Ok(socket)
    };
    wait::until(&format!("answers from {server}"), LIMIT, || {
        let socket =
            netns::inside(pod, move || open().map_err(Error::io("open a socket"))).map_err(|e| e.to_string())?;
        rate(&socket, cases, LENGTH).map(|_| socket).map_err(|e| e.to_string())
    })
}

fn start_dnsmasq(bench: &Bench<'_>, node: &str, address: SocketAddrV4) -> Result<()> {
    let mut hosts = String::new();
    for service in bench.api.wait(bench.api.objects(Resource::Service, NAMESPACE).list())?.items {
        let name = service["metadata"]["name"].as_str().unwrap_or_default();
        hosts += &format!("{} {name}.{NAMESPACE}.svc.cluster.local\n", services::cluster_ip(&service)?);
    }
    let path = bench.lab.layout().node(node).path("data").join("dnsmasq.hosts");
    fs::write(&path, hosts).map_err(Error::io(path.display().to_string()))?;
    let command = format!(
        "{DNSMASQ} -k --conf-file=/dev/null --pid-file= --user=root --no-resolv --no-hosts --bind-interfaces \
         --local=/cluster.local/ --addn-hosts=/var/lib/trellis/dnsmasq.hosts --listen-address={} --port={}",
        address.ip(),
        address.port()
    );
    let argv = command.split(' ').map(str::to_owned).collect();
    bench.lab.start_daemon(node, DaemonSpec { name: "dnsmasq".to_owned(), argv, env: BTreeMap::new(), user: None })
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    if !Path::new(DNSMASQ).exists() {
        return Err(Error::lacking("dnsmasq is not installed", "apt-get install dnsmasq-base"));
    }
    let node = bench.lab.topology().nodes.last().ok_or_else(|| Error::Topology("no node".to_owned()))?;
    let (node, dnsmasq) = (node.name.clone(), SocketAddrV4::new(node.address, DNSMASQ_PORT));
    let measured = services::in_namespace(bench, |bench| {
        workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
        let (pod, _) = network::start(bench, "dns-client", &node)?;
        services::create_many(bench.api, SERVICES, dnsmasq.into())?;
        start_dnsmasq(bench, &node, dnsmasq)?;
        let cases = cases();
        let all_services = bench.api.objects(Resource::Service, "kube-system");
        let kube_dns = services::cluster_ip(&bench.api.wait(all_services.get_opt("kube-dns"))?.unwrap_or_default())?;
        let theirs = connect(pod, services::create(bench.api, "dnsmasq", "UDP", dnsmasq.into())?, &cases)?;
        let ours = connect(pod, (kube_dns, 53).into(), &cases)?;
        let measure = |socket| rate(socket, &cases, LENGTH).map_err(Error::io("DNS queries"));
        let (ours, theirs) = in_turn(bench, "DNS queries", &ours, &theirs, measure)?;
        let name = "DNS queries from a Pod";
        bench.report.add(Figure::beside(name, "/s", ours, "dnsmasq", theirs, Aim::RatioAtLeast(0.8)).paired());
        Ok(())
    });
    measured.and(bench.lab.stop_daemon(&node, "dnsmasq"))
}
