//! API writes of 256 bytes, three members, fsync on: against etcd with three members on the same
//! disk. Creates, not updates: nothing can be answered without a log entry. Ours go through mutual
//! TLS, between members too, and through authorisation, defaulting and validation; etcd's are plain.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use trellis_client::key_of;
use trellis_model::Resource;
use trellis_proto::{
    api::{CreateRequest, ObjectKey},
    client::{Connection, request_id},
};

use super::etcd::{self, Etcd};
use crate::{
    Bench, Error, Result,
    backend::{Backend, Namespaces},
    cluster::contexts,
    load::{self, Load},
    report::{Aim, Figure},
};

/// Each of ours and of the peer's.
const LENGTH: Duration = Duration::from_secs(4);
const ROUNDS: usize = 3;
/// Many short rounds, because the machine's speed changes within seconds.
const UNARY_LENGTH: Duration = Duration::from_secs(1);
const UNARY_ROUNDS: usize = 15;
const VALUE_BYTES: usize = 256;
/// HTTP/2 connections that the clients share, ours and the peer's alike. Ours send their writes down
/// one stream of each, as node agents do.
pub(crate) const CONNECTIONS: usize = 6;

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let runtime = load::runtime()?;
    let connections = connections(bench.lab, CONNECTIONS)?;
    let etcd = Etcd::start(bench.lab, bench.exe)?;
    let channels = etcd.connect(&runtime, CONNECTIONS)?;
    let serial = Arc::new(AtomicU64::new(0));
    for clients in [1, 64, 256] {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        let rounds = bench.rounds(ROUNDS);
        for round in 0..rounds {
            bench.progress.now(&format!("{clients} clients, round {} of {rounds}", round + 1));
            ours.push(runtime.block_on(create_numbered(config_map, &connections, &serial, clients, LENGTH))?);
            let channels = channels.clone();
            theirs.push(runtime.block_on(load::run(clients, LENGTH, move |client, n| {
                let key = format!("{round}-{clients}-{client}-{n}").into_bytes();
                etcd::put(channels[client % CONNECTIONS].clone(), key, vec![b'x'; VALUE_BYTES])
            }))?);
        }
        add(bench, clients, &ours, &theirs);
    }
    Ok(())
}

/// Like for like: one unary call for each write, sent straight to the leader, on both sides.
pub(crate) fn unary(bench: &mut Bench<'_>) -> Result<()> {
    const CLIENTS: usize = 64;
    let runtime = load::runtime()?;
    let status = bench.api.status()?;
    let leader = status.members.iter().find(|member| member.id == status.leader_id);
    let leader = leader.ok_or_else(|| Error::Topology("the cluster has no leader".to_owned()))?;
    let connections = connections(bench.lab, CONNECTIONS)?;
    connections.iter().for_each(|connection| connection.set_endpoints(vec![bench.lab.api_endpoint(&leader.name)]));
    let etcd = Etcd::start(bench.lab, bench.exe)?;
    let channels = etcd.connect_to_leader(&runtime, CONNECTIONS)?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for round in 0..UNARY_ROUNDS {
        bench.progress.now(&format!("round {} of {UNARY_ROUNDS}", round + 1));
        let (connections, channels) = (connections.clone(), channels.clone());
        let trellis = load::run(CLIENTS, UNARY_LENGTH, move |client, n| {
            let (connection, request) =
                (connections[client % CONNECTIONS].clone(), request(&format!("u{round}-{client}-{n}")));
            async move { connection.resources().create(request).await.map(drop).map_err(|e| e.message().to_owned()) }
        });
        let etcd = load::run(CLIENTS, UNARY_LENGTH, move |client, n| {
            let key = format!("u{round}-{client}-{n}").into_bytes();
            etcd::put(channels[client % CONNECTIONS].clone(), key, vec![b'x'; VALUE_BYTES])
        });
        let (trellis, etcd) = runtime.block_on(load::in_turn(round, trellis, etcd));
        ours.push(trellis?.per_second);
        theirs.push(etcd?.per_second);
    }
    let name = format!("unary API writes to the leader, {CLIENTS} clients");
    let peer = "etcd's leader on loopback without TLS, 3 members";
    bench.report.add(Figure::beside(name, "/s", ours, peer, theirs, Aim::RatioAtLeast(1.0)).paired());
    Ok(())
}

/// What is told of a load: its name's end, its unit, how it is read off, its aim.
type Part = (&'static str, &'static str, fn(&Load) -> f64, Aim);

fn add(bench: &mut Bench<'_>, clients: usize, ours: &[Load], theirs: &[Load]) {
    let aim = match clients {
        1 => 0.8,
        64 => 3.5,
        _ => 3.2,
    };
    let of = |loads: &[Load], f: fn(&Load) -> f64| loads.iter().map(f).collect::<Vec<_>>();
    let name = |what: &str| format!("API writes, {clients} clients{what}");
    let peer = "etcd on loopback without TLS, 3 members";
    let parts: [Part; 3] = [
        ("", "/s", |l| l.per_second, Aim::RatioAtLeast(aim)),
        (", p50", "ms", |l| l.p50_millis, Aim::RatioAtMost(1.0)),
        (", p99", "ms", |l| l.p99_millis, Aim::RatioAtMost(1.0)),
    ];
    for (what, unit, f, aim) in parts {
        bench.report.add(Figure::beside(name(what), unit, of(ours, f), peer, of(theirs, f), aim));
    }
}

/// Connections, each to one member first, in turn.
pub(crate) fn connections(lab: &Namespaces, count: usize) -> Result<Arc<[Connection]>> {
    let context = contexts::read(&lab.layout().contexts())?;
    (0..count)
        .map(|i| {
            let mut context = context.clone();
            let members = context.endpoints.len().max(1);
            context.endpoints.rotate_left(i % members);
            context.connect("bench").map_err(|e| Error::format("the bench's context", e))
        })
        .collect::<Result<Vec<_>>>()
        .map(Into::into)
}

pub(crate) async fn create_numbered(
    request: fn(u64) -> CreateRequest,
    connections: &Arc<[Connection]>,
    serial: &Arc<AtomicU64>,
    clients: usize,
    length: Duration,
) -> Result<Load> {
    let (connections, serial) = (Arc::clone(connections), Arc::clone(serial));
    let create = move |client: usize, _| {
        let (connection, number) = (connections[client % CONNECTIONS].clone(), serial.fetch_add(1, Ordering::Relaxed));
        async move { connection.chan().create(request(number)).await.map(drop).map_err(|e| e.message().to_owned()) }
    };
    load::run(clients, length, create).await
}

pub(crate) fn config_map(serial: u64) -> CreateRequest {
    request(&format!("w{serial}"))
}

fn request(name: &str) -> CreateRequest {
    let json = format!(
        r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}","namespace":"default"}},"data":{{"v":"{}"}}}}"#,
        "x".repeat(VALUE_BYTES)
    );
    create_request(key_of(Resource::ConfigMap, "default", name), json)
}

pub(crate) fn create_request(key: ObjectKey, json: String) -> CreateRequest {
    CreateRequest { key: Some(key), json: json.into(), request_id: request_id(), dry_run: false }
}
