//! Throughput between Pods and through a Service over IPv6, against a bare IPv6 path and against IPv4.

use trellis_model::Resource;

use super::{
    LENGTH, LIMIT, PEER, in_turn,
    netpath::{Path, Reference},
    pod_pair,
    services::{in_namespace, through_service},
    traffic::Ends,
};
use crate::{
    Bench, Error, Result,
    backend::{Backend, Namespaces},
    cluster::{Api, contexts, up},
    layout::Layout,
    report::{Aim, Figure},
    topology::Topology,
    wait,
};

/// It has a lab of its own, because IPv6 cannot be turned off for the other groups.
pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let name = format!("{}-ipv6", bench.request.name);
    let topology = Topology { dual_stack: true, ..Topology::simple(&name, 1, 2)? };
    let lab = Namespaces::new(topology, bench.programs.bin_dir(&Layout::of(&name)), bench.exe.to_owned())?;
    lab.create()?;
    let measured = bench.programs.gather(lab.bin_dir()).and_then(|()| {
        up::bring_up(&lab, lab.layout(), bench.progress)?;
        let api = Api::open(&lab.layout().contexts())?;
        in_namespace(&mut Bench { lab: &lab, api: &api, report: &mut *bench.report, ..*bench }, measure)
    });
    lab.destroy().and(contexts::remove_from_users(&name)).and(measured)
}

fn measure(bench: &mut Bench<'_>) -> Result<()> {
    let ipv4 = pod_pair(bench)?;
    let server = bench.api.wait(bench.api.objects(Resource::Pod, "default").get_opt("net-b"))?.unwrap_or_default();
    let address = server["status"]["podIPs"][1]["ip"].as_str().and_then(|address| address.parse().ok());
    let address = address.ok_or_else(|| Error::format("Pod net-b", "it has no IPv6 address"))?;
    let ipv6 = Ends { address, ..ipv4 };

    let subnet = bench.lab.topology().subnet;
    let reference = Reference::build(bench.lab.underlay()?, subnet, Path::Direct)?;
    let bare = reference.add_ipv6(subnet)?;
    // A new link forwards IPv6 only after duplicate address detection.
    wait::until("the bare IPv6 path", LIMIT, || bare.round_trip(LENGTH).map_err(|error| error.to_string()))?;

    let ipv4_service = through_service(bench.api, "ipv4", ipv4)?;
    let ipv6_service = through_service(bench.api, "ipv6", ipv6)?;

    for (what, ours, peer, theirs) in [
        ("Pod to Pod over IPv6", ipv6, PEER, bare),
        ("Pod to Pod over IPv6 against IPv4", ipv6, "the same Pods over IPv4", ipv4),
        ("Pod to Service over IPv6 against IPv4", ipv6_service, "an IPv4 Service", ipv4_service),
    ] {
        let name = format!("{what}, throughput, 1 TCP stream");
        let (a, b) = in_turn(bench, &name, ours, theirs, |ends| ends.throughput(1, LENGTH))?;
        bench.report.add(Figure::beside(name, "Gbit/s", a, peer, b, Aim::None).paired());
    }
    Ok(())
}
