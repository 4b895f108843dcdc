//! Services: throughput compared with Pod to Pod, and connection rate and update latency as their number grows.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    str::FromStr,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_model::Resource;

use super::{
    LENGTH, in_turn,
    netpath::{Path, Reference},
    traffic::Ends,
};
use crate::{
    Bench, Error, Result,
    api::pods,
    backend::Backend,
    cluster::Api,
    load, netns, network,
    report::{Aim, Figure},
    wait,
};

/// Not `default`, whose Pods would get environment variables for every Service.
pub(crate) const NAMESPACE: &str = "bench-services";
const MANY: usize = 5000;
const PORT: u16 = 9000;
const CHANGES: usize = 31;
const CREATED_AT_ONCE: usize = 64;
const LIMIT: Duration = Duration::from_secs(300);
const CONNECT_LIMIT: Duration = Duration::from_secs(1);

pub(crate) fn throughput(bench: &mut Bench<'_>) -> Result<()> {
    in_namespace(bench, |bench| {
        let direct = network::pod_pair(bench)?;
        let through = through_service(bench.api, "measured", direct)?;
        let what = "throughput, 1 TCP stream";
        let (ours, theirs) = in_turn(bench, what, through, direct, |ends| ends.throughput(1, LENGTH))?;
        let name = format!("Pod to Service across nodes, {what}");
        bench.report.add(Figure::beside(name, "Gbit/s", ours, "Pod to Pod", theirs, Aim::RatioAtLeast(0.85)).paired());
        Ok(())
    })
}

pub(crate) fn scale(bench: &mut Bench<'_>) -> Result<()> {
    in_namespace(bench, |bench| {
        let direct = network::pod_pair(bench)?;
        let reference = Reference::build(bench.lab.underlay()?, bench.lab.topology().subnet, Path::Direct)?;
        // The two sizes cannot be measured in turn, so each is measured in turn with a path that has no rules.
        let measure = |bench: &mut Bench<'_>, name: &str, size: &str| -> Result<Vec<f64>> {
            let through = through_service(bench.api, name, direct)?;
            let what = format!("connection rate, {size}");
            let (ours, plain) = in_turn(bench, &what, through, reference.ends(), |ends| ends.connections(LENGTH / 2))?;
            let millis = endpoint_changes(bench.api, name, through)?;
            bench.report.add(Figure::limit(
                format!("endpoint change to new rules, {size}"),
                "ms",
                millis,
                Aim::AtMost(100.0),
            ));
            Ok(ours.iter().zip(plain).map(|(ours, plain)| ours / plain * 100.0).collect())
        };
        let one = measure(bench, "first", "1 Service")?;
        bench.progress.now(&format!("creating {MANY} Services"));
        create_many(bench.api, MANY - 2, SocketAddr::new(direct.address, PORT))?;
        let many = measure(bench, "last", &format!("{MANY} Services"))?;
        let name = format!("connection rate, {MANY} Services");
        bench.report.add(Figure::beside(name, "% of routed veth", many, "1 Service", one, Aim::RatioAtLeast(0.9)));
        Ok(())
    })
}

/// Runs `work` with [`NAMESPACE`], and removes that and the Pods whether or not it succeeds.
pub(crate) fn in_namespace(bench: &mut Bench<'_>, work: impl FnOnce(&mut Bench<'_>) -> Result<()>) -> Result<()> {
    bench.api.apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}))?;
    let measured = work(bench);
    bench.progress.now("removing the Services");
    bench.api.remove(Resource::Namespace, "", NAMESPACE, None)?;
    pods::remove_all(bench.api)?;
    let is_gone = || matches!(bench.api.wait(bench.api.objects(Resource::Namespace, "").get_opt(NAMESPACE)), Ok(None));
    measured.and(wait::until_true("the removal of the Services", LIMIT, is_gone))
}

fn family(endpoint: SocketAddr) -> &'static str {
    if endpoint.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn service(name: &str, protocol: &str, endpoint: SocketAddr) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {"ipFamilies": [family(endpoint)], "ports": [{"port": endpoint.port(), "protocol": protocol}]}})
}

fn slice(name: &str, protocol: &str, endpoint: SocketAddr) -> Value {
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family(endpoint),
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": name}},
        "ports": [{"port": endpoint.port(), "protocol": protocol}],
        "endpoints": [{"addresses": [endpoint.ip().to_string()]}]})
}

/// Creates a Service with one endpoint and returns its address.
pub(crate) fn create(api: &Api, name: &str, protocol: &str, endpoint: SocketAddr) -> Result<SocketAddr> {
    api.apply(&service(name, protocol, endpoint))?;
    api.apply(&slice(name, protocol, endpoint))?;
    let created = api.wait(api.objects(Resource::Service, NAMESPACE).get_opt(name))?.unwrap_or_default();
    Ok(SocketAddr::new(parse_cluster_ip(&created)?, endpoint.port()))
}

/// Creates the Services `s0`, `s1`, … with one endpoint each.
pub(crate) fn create_many(api: &Api, count: usize, endpoint: SocketAddr) -> Result<()> {
    let objects = (0..count).map(|n| format!("s{n}")).flat_map(|name| {
        [(Resource::Service, service(&name, "TCP", endpoint)), (Resource::EndpointSlice, slice(&name, "TCP", endpoint))]
    });
    api.runtime().block_on(load::each(objects, CREATED_AT_ONCE, |(kind, object)| async move {
        let created = api.objects(kind, NAMESPACE).create(&object).await;
        created.map(drop).map_err(|error| error.to_string())
    }))
}

pub(crate) fn cluster_ip(service: &Value) -> Result<Ipv4Addr> {
    parse_cluster_ip(service)
}

fn parse_cluster_ip<Address: FromStr>(service: &Value) -> Result<Address> {
    let address = service["spec"]["clusterIP"].as_str().and_then(|address| address.parse().ok());
    address.ok_or_else(|| Error::Format { what: "a Service".to_owned(), why: format!("no ClusterIP in {service}") })
}

/// The same two ends, connected through a new Service once that works.
pub(super) fn through_service(api: &Api, name: &str, direct: Ends) -> Result<Ends> {
    let service = create(api, name, "TCP", SocketAddr::new(direct.address, PORT))?;
    let ends = Ends { service: Some(service), ..direct };
    wait::until(&format!("Service {name}"), LIMIT, || ends.round_trip(Duration::ZERO).map_err(|e| e.to_string()))?;
    Ok(ends)
}

/// Milliseconds from sending a changed EndpointSlice until a connection reaches the new endpoint.
fn endpoint_changes(api: &Api, name: &str, ends: Ends) -> Result<Vec<f64>> {
    let service = ends.service.ok_or_else(|| Error::Topology("no Service".to_owned()))?;
    let mut millis = Vec::new();
    for port in (PORT + 1..).take(CHANGES) {
        // Only the new endpoint listens, so the old rules lead to a refusal.
        let endpoint = SocketAddr::new(ends.address, port);
        let _listener = netns::inside(ends.server, move || TcpListener::bind(endpoint).map_err(Error::io("listen")))?;
        let begin = Instant::now();
        api.apply(&slice(name, "TCP", endpoint))?;
        let reached = netns::inside(ends.client, move || {
            loop {
                match TcpStream::connect_timeout(&service, CONNECT_LIMIT) {
                    Ok(_) => return Ok(begin.elapsed()),
                    Err(error) if begin.elapsed() > LIMIT => return Err(Error::io("reach the new endpoint")(error)),
                    Err(_) => thread::sleep(Duration::from_millis(1)),
                }
            }
        })?;
        millis.push(reached.as_secs_f64() * 1e3);
        // Each change should meet an idle netd.
        thread::sleep(LENGTH);
    }
    Ok(millis)
}
