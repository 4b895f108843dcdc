//! Tests of the pure parts: the zone, responses and the cache.
#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use trellis_model::policy::Protocol;

use super::cache::{self, Cache};
use super::respond::{Outcome, Question, Transport, respond};
use super::zone::{Endpoint, MAX_RECORDS, Port, Service, Slice, Target, Zone};

fn port(name: &str, protocol: Protocol, number: u16) -> Port {
    Port { name: name.into(), protocol, number }
}

/// A dual-stack Service's addresses are separated by a comma.
pub(crate) fn cluster_ip(addresses: &str) -> Option<Service> {
    let addresses = addresses.split(',').map(|address| address.parse().unwrap()).collect();
    let ports = vec![port("http", Protocol::Tcp, 80), port("stats", Protocol::Udp, 8125)];
    Some(Service { target: Target::ClusterIp(addresses), ports, slices: Vec::new() })
}

pub fn external(name: &str) -> Option<Service> {
    Some(Service { target: Target::ExternalName(name.into()), ports: Vec::new(), slices: Vec::new() })
}

fn headless(slices: Vec<Slice>) -> Option<Service> {
    Some(Service { target: Target::Headless, ports: vec![port("sql", Protocol::Tcp, 1)], slices })
}

fn slice(ports: Vec<Port>, endpoints: &[(&str, Option<&str>)]) -> Slice {
    let endpoint = |(address, hostname): &(&str, Option<&str>)| Endpoint {
        address: address.parse().unwrap(),
        hostname: hostname.map(Into::into),
    };
    Slice { ports, endpoints: endpoints.iter().map(endpoint).collect() }
}

pub fn large(count: u32) -> Option<Service> {
    let endpoints =
        (0..count).map(|n| Endpoint { address: Ipv4Addr::from_bits(0x0af4_0000 + n).into(), hostname: None });
    headless(vec![Slice { ports: vec![port("sql", Protocol::Tcp, 5432)], endpoints: endpoints.collect() }])
}

fn zone() -> Zone {
    let mut zone = Zone::default();
    zone.set("kube-system", "kube-dns", cluster_ip("10.96.0.10"));
    zone.set("shop", "web", cluster_ip("10.96.1.2"));
    let sql = |number| vec![port("sql", Protocol::Tcp, number)];
    let first = slice(sql(5432), &[("10.244.1.7", Some("db-0")), ("10.244.2.8", None)]);
    let second = slice(sql(5433), &[("10.244.3.9", Some("db-1"))]);
    zone.set("shop", "db", headless(vec![first.clone(), second, first]));
    zone.set("shop", "peers", headless(vec![slice(Vec::new(), &[("10.244.4.4", Some("p"))])]));
    zone.set("shop", "idle", headless(Vec::new()));
    zone.set("shop", "www", external("web.shop.svc.cluster.local."));
    zone.set("shop", "dangling", external("gone.shop.svc.cluster.local"));
    zone.set("shop", "loop", external("loop.shop.svc.cluster.local"));
    zone.set("shop", "pay", external("pay.example"));
    zone
}

pub(crate) fn query(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(format!("{name}.")).unwrap(), record_type));
    message
}

fn exchange(zone: &Zone, query: &[u8], transport: Transport) -> (Message, usize) {
    let Outcome::Respond(response) = respond(zone, query, transport, true) else { panic!("not answered locally") };
    let mut out = Vec::new();
    response.encode(&mut out);
    (Message::from_vec(&out).unwrap(), out.len())
}

pub fn ask(zone: &Zone, query: &Message) -> Message {
    exchange(zone, &query.to_vec().unwrap(), Transport::Udp).0
}

fn forwarded(zone: &Zone, name: &str, record_type: RecordType) -> Option<String> {
    match respond(zone, &query(name, record_type).to_vec().unwrap(), Transport::Udp, true) {
        Outcome::Forward(_, question) => Some(question.name.to_ascii()),
        _ => None,
    }
}

/// The response code if it is an error, then the sorted data of the answers.
pub(crate) fn summary(message: &Message) -> String {
    let mut parts: Vec<String> = message.answers.iter().map(|record| record.data.to_string()).collect();
    parts.sort();
    if message.response_code != ResponseCode::NoError {
        parts.insert(0, format!("{:?}", message.response_code));
    }
    parts.join(", ").replace(".svc.cluster.local.", "~")
}

#[test]
fn the_zone_follows_the_specification() {
    use RecordType::{A, AAAA, CNAME, NS, PTR, SRV, TXT};
    let zone = zone();
    for (name, record_type, expected) in [
        ("dns-version.cluster.local", TXT, "1.1.0"),
        ("cluster.local", NS, "ns.dns.cluster.local."),
        ("ns.dns.cluster.local", A, "10.96.0.10"),
        ("web.shop~", A, "10.96.1.2"),
        ("_http._tcp.web.shop~", SRV, "0 100 80 web.shop~"),
        ("_stats._udp.web.shop~", SRV, "0 100 8125 web.shop~"),
        ("web.shop~", SRV, "0 50 80 web.shop~, 0 50 8125 web.shop~"),
        ("2.1.96.10.in-addr.arpa", PTR, "web.shop~"),
        ("db.shop~", A, "10.244.1.7, 10.244.2.8, 10.244.3.9"),
        ("db-0.db.shop~", A, "10.244.1.7"),
        ("10-244-2-8.db.shop~", A, "10.244.2.8"),
        ("_sql._tcp.db.shop~", SRV, "0 33 5432 10-244-2-8.db.shop~, 0 33 5432 db-0.db.shop~, 0 33 5433 db-1.db.shop~"),
        ("peers.shop~", SRV, "0 100 0 p.peers.shop~"),
        ("7.1.244.10.in-addr.arpa", PTR, "db-0.db.shop~"),
        ("8.2.244.10.in-addr.arpa", PTR, "10-244-2-8.db.shop~"),
        ("10-244-9-9.shop.pod.cluster.local", A, "10.244.9.9"),
        ("www.shop~", A, "10.96.1.2, web.shop~"),
        ("www.shop~", CNAME, "web.shop~"),
        ("pay.shop~", CNAME, "pay.example."),
        ("dangling.shop~", A, "NXDomain, gone.shop~"),
        ("loop.shop~", A, "ServFail"),
        // NODATA. With NXDOMAIN, musl would discard the A record or stop searching.
        ("web.shop~", AAAA, ""),
        ("db.shop~", AAAA, ""),
        ("db-0.db.shop~", AAAA, ""),
        ("_http._tcp.web.shop~", A, ""),
        ("_tcp.web.shop~", SRV, ""),
        ("shop~", A, ""),
        ("svc.cluster.local", A, ""),
        ("cluster.local", A, ""),
        ("shop.pod.cluster.local", A, ""),
        ("2.1.96.10.in-addr.arpa", A, ""),
        ("nowhere~", A, "NXDomain"),
        ("web.other~", A, "NXDomain"),
        ("idle.shop~", A, "NXDomain"),
        ("idle.shop~", SRV, "NXDomain"),
        ("db-2.db.shop~", AAAA, "NXDomain"),
        ("a.db-0.db.shop~", A, "NXDomain"),
        ("_http._udp.web.shop~", SRV, "NXDomain"),
        ("_sctp.web.shop~", SRV, "NXDomain"),
        ("x.www.shop~", A, "NXDomain"),
        ("web\\.shop~", A, "NXDomain"),
        ("example.com.shop~", A, "NXDomain"),
        ("example.com.cluster.local", A, "NXDomain"),
        ("10-244-9-256.shop.pod.cluster.local", A, "NXDomain"),
        ("10.244.9.9.shop.pod.cluster.local", A, "NXDomain"),
    ] {
        let response = ask(&zone, &query(&name.replace('~', ".svc.cluster.local"), record_type));
        assert_eq!(summary(&response), expected, "{name} {record_type}");
        assert!(response.authoritative && response.recursion_available, "{name}");
        let has_soa = response.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
        assert_eq!(has_soa, expected.is_empty() || expected.starts_with("NXDomain"), "{name} {record_type}");
    }
    let srv = ask(&zone, &query("_sql._tcp.db.shop.svc.cluster.local", SRV));
    assert_eq!(srv.additionals.len(), 3);
}

fn reverse_name(address: &str) -> String {
    let name = Name::from(address.parse::<std::net::IpAddr>().unwrap());
    name.to_ascii().trim_end_matches('.').to_owned()
}

#[test]
fn ipv6_addresses_have_the_same_records_and_an_absent_family_is_no_error() {
    use RecordType::{A, AAAA, PTR, SRV};
    let mut zone = zone();
    zone.set("shop", "web", cluster_ip("10.96.1.2,fd00:1::12"));
    zone.set("shop", "six", cluster_ip("fd00:1::6"));
    let sql = || vec![port("sql", Protocol::Tcp, 5432)];
    let ipv4 = slice(sql(), &[("10.244.1.7", Some("db-0")), ("10.244.3.9", Some("db-1"))]);
    let ipv6 = slice(sql(), &[("fd00::af4:107", Some("db-0")), ("fd00::af4:208", None)]);
    zone.set("shop", "db", headless(vec![ipv4, ipv6]));
    zone.set("shop", "peers", headless(vec![slice(Vec::new(), &[("fd00:2::", None)])]));
    for (name, record_type, expected) in [
        ("web.shop~", A, "10.96.1.2"),
        ("web.shop~", AAAA, "fd00:1::12"),
        ("www.shop~", AAAA, "fd00:1::12, web.shop~"),
        ("six.shop~", AAAA, "fd00:1::6"),
        ("six.shop~", A, ""),
        ("_http._tcp.web.shop~", SRV, "0 100 80 web.shop~"),
        ("db.shop~", A, "10.244.1.7, 10.244.3.9"),
        ("db.shop~", AAAA, "fd00::af4:107, fd00::af4:208"),
        ("db-0.db.shop~", AAAA, "fd00::af4:107"),
        ("db-1.db.shop~", AAAA, ""),
        ("fd00--af4-208.db.shop~", AAAA, "fd00::af4:208"),
        ("fd00--af4-208.db.shop~", A, ""),
        ("fd00--af4-209.db.shop~", AAAA, "NXDomain"),
        ("db.shop~", SRV, "0 33 5432 db-0.db.shop~, 0 33 5432 db-1.db.shop~, 0 33 5432 fd00--af4-208.db.shop~"),
        ("peers.shop~", A, ""),
        ("fd00-2--0.peers.shop~", AAAA, "fd00:2::"),
        ("fd00--af4-909.shop.pod.cluster.local", AAAA, "fd00::af4:909"),
        ("fd00--af4-909.shop.pod.cluster.local", A, ""),
        ("fd00--af4--909.shop.pod.cluster.local", AAAA, "NXDomain"),
        (&reverse_name("fd00:1::12"), PTR, "web.shop~"),
        (&reverse_name("fd00:1::12").to_uppercase(), PTR, "web.shop~"),
        (&reverse_name("fd00::af4:107"), PTR, "db-0.db.shop~"),
        (&reverse_name("fd00:2::"), PTR, "fd00-2--0.peers.shop~"),
    ] {
        let response = ask(&zone, &query(&name.replace('~', ".svc.cluster.local"), record_type));
        assert_eq!(summary(&response), expected, "{name} {record_type}");
    }
    let srv = ask(&zone, &query("_http._tcp.web.shop.svc.cluster.local", SRV));
    assert_eq!(srv.additionals.iter().map(Record::record_type).collect::<Vec<_>>(), [A, AAAA]);

    let known = reverse_name("fd00:1::12");
    for name in [reverse_name("2001:db8::1"), known[2..].to_owned(), format!("0.{known}"), format!("0{known}")] {
        assert!(forwarded(&zone, &name, PTR).is_some(), "{name}");
    }
    zone.set("shop", "web", cluster_ip("10.96.1.2"));
    assert!(forwarded(&zone, &known, PTR).is_some());
}

#[test]
fn answers_keep_the_spelling_of_the_query() {
    let response = ask(&zone(), &query("WeB.ShOp.SVC.Cluster.LOCAL", RecordType::A));
    assert_eq!(response.answers[0].name.to_ascii(), "WeB.ShOp.SVC.Cluster.LOCAL.");
}

#[test]
fn only_names_outside_the_zone_are_forwarded() {
    let zone = zone();
    assert_eq!(forwarded(&zone, "Example.COM", RecordType::A).unwrap(), "example.com.");
    assert_eq!(forwarded(&zone, "mycluster.local", RecordType::A).unwrap(), "mycluster.local.");
    assert_eq!(forwarded(&zone, "pay.shop.svc.cluster.local", RecordType::A).unwrap(), "pay.example.");
    assert!(forwarded(&zone, "1.2.0.192.in-addr.arpa", RecordType::PTR).is_some());
}

#[test]
fn an_endpoint_has_a_reverse_record_and_its_hostname_hides_other_names() {
    let mut zone = zone();
    let slices = vec![slice(Vec::new(), &[("10.244.5.5", None), ("10.244.1.7", None), ("10.96.1.2", None)])];
    zone.set("shop", "api", cluster_ip("10.96.1.9").map(|service| Service { slices, ..service }));
    for (name, expected) in [
        ("5.5.244.10.in-addr.arpa", vec!["10-244-5-5.api"]),
        ("7.1.244.10.in-addr.arpa", vec!["db-0.db"]),
        ("2.1.96.10.in-addr.arpa", vec!["web"]),
    ] {
        let response = ask(&zone, &query(name, RecordType::PTR));
        let names =
            response.answers.iter().map(|record| record.data.to_string().replace(".shop.svc.cluster.local.", ""));
        assert_eq!(names.collect::<Vec<_>>(), expected);
    }
    zone.set("shop", "api", cluster_ip("10.96.1.9"));
    assert!(forwarded(&zone, "5.5.244.10.in-addr.arpa", RecordType::PTR).is_some());
}

#[test]
fn a_change_leaves_no_stale_record() {
    let mut zone = zone();
    zone.set("shop", "web", cluster_ip("10.96.1.3"));
    assert!(forwarded(&zone, "2.1.96.10.in-addr.arpa", RecordType::PTR).is_some());
    assert_eq!(summary(&ask(&zone, &query("3.1.96.10.in-addr.arpa", RecordType::PTR))), "web.shop~");
    for name in ["web", "db", "peers", "idle", "www", "dangling", "loop", "pay", "never-added"] {
        zone.set("shop", name, None);
    }
    assert_eq!(summary(&ask(&zone, &query("shop.svc.cluster.local", RecordType::A))), "NXDomain");
    assert!(forwarded(&zone, "7.1.244.10.in-addr.arpa", RecordType::PTR).is_some());
}

#[test]
fn responses_fit_the_transport() {
    let mut zone = Zone::default();
    for (endpoints, record_type, payload, transport, limit, truncated) in [
        (20, RecordType::A, None, Transport::Udp, 512, false),
        (50, RecordType::A, None, Transport::Udp, 512, true),
        (50, RecordType::A, Some(4096), Transport::Udp, 1232, false),
        (100, RecordType::A, Some(4096), Transport::Udp, 1232, true),
        // The answers fit without the additional section.
        (7, RecordType::SRV, None, Transport::Udp, 512, false),
        (3000, RecordType::A, None, Transport::Tcp, 65535, false),
    ] {
        zone.set("shop", "db", large(endpoints));
        let mut request = query("db.shop.svc.cluster.local", record_type);
        request.edns = payload.map(|bytes| Edns::new().set_max_payload(bytes).clone());
        let (response, length) = exchange(&zone, &request.to_vec().unwrap(), transport);
        assert!(length <= limit, "{endpoints} endpoints: {length} bytes");
        assert_eq!(response.truncation, truncated, "{endpoints} endpoints");
        assert_eq!(response.answers.len() == (endpoints as usize).min(MAX_RECORDS), !truncated);
        assert_eq!(response.edns.is_some(), payload.is_some());
    }
}

#[test]
fn bad_queries_get_the_matching_error() {
    let zone = zone();
    let code = |change: fn(&mut Message)| {
        let mut request = query("web.shop.svc.cluster.local", RecordType::A);
        change(&mut request);
        u16::from(ask(&zone, &request).response_code)
    };
    assert_eq!(code(|request| request.metadata.op_code = OpCode::Update), u16::from(ResponseCode::NotImp));
    assert_eq!(code(|request| request.queries.clear()), u16::from(ResponseCode::FormErr));
    assert_eq!(code(|request| request.queries[0].query_class = DNSClass::CH), u16::from(ResponseCode::Refused));
    assert_eq!(code(|request| request.queries[0].query_type = RecordType::AXFR), u16::from(ResponseCode::Refused));
    assert_eq!(code(|request| request.edns = Some(Edns::new().set_version(1).clone())), 16);

    let request = query("web.shop.svc.cluster.local", RecordType::A);
    let response = request.clone().into_response().to_vec().unwrap();
    assert!(matches!(respond(&zone, &response, Transport::Udp, true), Outcome::Ignore));
    for name in ["web.shop.svc.cluster.local", "example.com"] {
        let bytes = query(name, RecordType::A).to_vec().unwrap();
        let Outcome::Respond(refusal) = respond(&zone, &bytes, Transport::Udp, false) else { panic!("{name}") };
        let mut out = Vec::new();
        refusal.encode(&mut out);
        assert_eq!((summary(&Message::from_vec(&out).unwrap()).as_str(), out.len()), ("Refused", bytes.len()));
    }
}

#[test]
fn a_damaged_query_is_ignored_or_gets_a_valid_response() {
    let zone = zone();
    let mut rng = StdRng::seed_from_u64(53);
    let mut request = query("_sql._tcp.db.shop.svc.cluster.local", RecordType::SRV);
    request.set_edns(Edns::new());
    let intact = request.to_vec().unwrap();
    for _ in 0..3000 {
        let mut bytes = intact.clone();
        for _ in 0..rng.random_range(1..4) {
            bytes[rng.random_range(0..intact.len())] = rng.random();
        }
        bytes.truncate(rng.random_range(0..intact.len() * 4));
        let response = match respond(&zone, &bytes, Transport::Udp, true) {
            Outcome::Ignore => continue,
            Outcome::Respond(response) => response,
            Outcome::Forward(response, _) => response.complete(None),
        };
        let mut out = Vec::new();
        response.encode(&mut out);
        assert_eq!(Message::from_vec(&out).unwrap().id.to_be_bytes(), bytes[..2], "{bytes:?}");
    }
}

fn question(name: &str) -> Question {
    let name = Name::from_ascii(name).unwrap();
    Question { name, record_type: RecordType::A, dnssec_ok: false, checking_disabled: false }
}

fn upstream(code: ResponseCode, ttl: Option<u32>, soa_minimum: Option<u32>) -> Message {
    let mut message = Message::error_msg(1, OpCode::Query, code);
    message.add_answers(ttl.map(|ttl| Record::from_rdata(Name::root(), ttl, RData::A(A::new(192, 0, 2, 1)))));
    let soa = |minimum| RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, minimum));
    message.add_authorities(soa_minimum.map(|minimum| Record::from_rdata(Name::root(), 3600, soa(minimum))));
    message
}

#[test]
fn the_cache_respects_ttls() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let key = question("example.com.");
    for (message, lifetime) in [
        (upstream(ResponseCode::NoError, Some(10), None), 10),
        (upstream(ResponseCode::NoError, Some(3600), None), 30),
        (upstream(ResponseCode::NoError, Some(0), None), 0),
        (upstream(ResponseCode::NXDomain, None, Some(7)), 7),
        (upstream(ResponseCode::NoError, None, Some(7)), 7),
        (upstream(ResponseCode::NXDomain, None, None), 0),
        (upstream(ResponseCode::ServFail, None, Some(7)), 0),
    ] {
        let mut cache = Cache::default();
        cache.insert(&key, &message, &message.to_vec().unwrap(), start);
        assert_eq!((0..60).filter(|second| cache.get(&key, at(*second)).is_some()).count(), lifetime, "{message}");
        if let Some(record) = message.answers.first().filter(|_| lifetime > 4) {
            assert_eq!(cache.get(&key, at(4)).unwrap().answers[0].ttl, record.ttl - 4);
        }
    }
}

#[test]
fn the_cache_is_bounded() {
    let now = Instant::now();
    let message = upstream(ResponseCode::NoError, Some(10), None);
    for (length, kept) in [(40, cache::MAX_ENTRIES), (4096, cache::MAX_BYTES / 4096)] {
        let mut cache = Cache::default();
        for n in 0..cache::MAX_ENTRIES + 100 {
            cache.insert(&question(&format!("host{n}.example.")), &message, &vec![0; length], now);
        }
        assert_eq!(cache.size(), (kept, kept * length));
        cache.insert(&question("late.example."), &message, &[0; 40], now + Duration::from_secs(10));
        assert_eq!(cache.size(), (1, 40));
    }
}
