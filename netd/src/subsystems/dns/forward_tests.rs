//! Tests of forwarding, with resolvers on loopback that build their responses byte by byte.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use hickory_proto::op::{Edns, Message};
use hickory_proto::rr::RecordType;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::respond::{Outcome, Transport, respond};
use super::server::Sockets;
use super::server_tests::{DEADLINE, server, sockets};
use super::tests::{external, query, summary};
use super::wire::{self, framed};
use super::zone::Zone;

const NO_ERROR: u16 = 0x8180;
const NX_DOMAIN: u16 = NO_ERROR | 3;
const REFUSED: u16 = NO_ERROR | 5;
const TC: u16 = 0x0200;
const AD: u16 = 0x0020;
/// A compressed name: that of the question.
const QUESTION_NAME: [u8; 2] = [0xc0, 12];
const ADDRESS: (u16, &[u8]) = (1, &[192, 0, 2, 1]);

/// A response whose answer section has records of these types and data.
fn reply(query: &[u8], flags: u16, records: &[(u16, &[u8])]) -> Vec<u8> {
    let question_end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
    let header = [flags, 1, records.len() as u16, 0, 0].map(u16::to_be_bytes);
    let mut bytes = [&query[..2], header.as_flattened(), &query[12..question_end]].concat();
    for (kind, data) in records {
        bytes.extend(QUESTION_NAME);
        bytes.extend([*kind, 1, 0, 60, data.len() as u16].map(u16::to_be_bytes).as_flattened());
        bytes.extend(*data);
    }
    bytes
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

async fn read_framed(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = vec![0; timeout(DEADLINE, stream.read_u16()).await.unwrap().unwrap().into()];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

async fn resolver(respond: fn(&[u8], Transport) -> Option<Vec<u8>>) -> SocketAddr {
    let (Sockets { udp, tcp }, address) = sockets().await;
    tokio::spawn(async move {
        let mut bytes = [0; 4096];
        while let Ok((length, client)) = udp.recv_from(&mut bytes).await {
            if let Some(response) = respond(&bytes[..length], Transport::Udp) {
                udp.send_to(&response, client).await.unwrap();
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let response = respond(&read_framed(&mut stream).await, Transport::Tcp).unwrap();
            stream.write_all(&framed(&response).unwrap()).await.unwrap();
        }
    });
    address
}

async fn exchange(server: SocketAddr, query: &Message) -> Vec<u8> {
    let mut stream = TcpStream::connect(server).await.unwrap();
    stream.write_all(&framed(&query.to_vec().unwrap()).unwrap()).await.unwrap();
    read_framed(&mut stream).await
}

async fn lookup(server: SocketAddr, name: &str) -> Message {
    Message::from_vec(&exchange(server, &query(name, RecordType::A)).await).unwrap()
}

#[tokio::test]
async fn the_first_resolver_is_asked_again_after_it_missed_a_query() {
    let office = resolver(|query, _| (!contains(query, b"lost")).then(|| reply(query, NO_ERROR, &[ADDRESS]))).await;
    let public = resolver(|query, _| Some(reply(query, NX_DOMAIN, &[]))).await;
    let (address, _) = server(&[office, public]).await;
    assert_eq!(summary(&lookup(address, "lost.example").await), "NXDomain");
    let start = Instant::now();
    while summary(&lookup(address, "wiki.example").await) != "192.0.2.1" {
        assert!(start.elapsed() < DEADLINE, "the first resolver is not used any more");
    }
}

#[tokio::test]
async fn a_lost_datagram_is_sent_again() {
    static RECEIVED: AtomicUsize = AtomicUsize::new(0);
    let lossy =
        resolver(|query, _| (RECEIVED.fetch_add(1, Ordering::Relaxed) > 0).then(|| reply(query, NO_ERROR, &[ADDRESS])));
    let (address, _) = server(&[lossy.await]).await;
    assert_eq!(summary(&lookup(address, "a.example").await), "192.0.2.1");
}

#[tokio::test]
async fn an_answer_that_is_cut_off_is_fetched_over_tcp() {
    let upstream = resolver(|query, transport| {
        let whole = |flags| reply(query, flags, &[ADDRESS; 300]);
        Some(match transport {
            Transport::Tcp => whole(NO_ERROR),
            Transport::Udp if contains(query, b"flagged") => whole(NO_ERROR | TC)[..512].to_vec(),
            Transport::Udp if contains(query, b"silently") => whole(NO_ERROR)[..512].to_vec(),
            Transport::Udp if contains(query, b"bare") => [&whole(NO_ERROR | TC)[..4], &[0; 8]].concat(),
            Transport::Udp => whole(NO_ERROR),
        })
    });
    let (address, _) = server(&[upstream.await]).await;
    for name in ["flagged.example", "silently.example", "bare.example", "oversized.example"] {
        assert_eq!(lookup(address, name).await.answers.len(), 300, "{name}");
    }
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.send_to(&query("flagged.example", RecordType::A).to_vec().unwrap(), address).await.unwrap();
    let mut bytes = [0; 4096];
    let length = timeout(DEADLINE, client.recv(&mut bytes)).await.unwrap().unwrap();
    assert!(length <= 512 && Message::from_vec(&bytes[..length]).unwrap().truncation);
}

#[tokio::test]
async fn the_ad_bit_reaches_the_clients_that_ask_for_it() {
    let validating = resolver(|query, _| {
        let is_authentic = u16::from(query[3]) & AD != 0 && contains(query, b"signed");
        Some(reply(query, if is_authentic { NO_ERROR | AD } else { NO_ERROR }, &[ADDRESS]))
    });
    let (address, zone) = server(&[validating.await]).await;
    zone.set("shop", "pay", external("signed.example"));
    for (name, ad_bit, do_bit, expected) in [
        ("signed.example", false, false, false),
        ("signed.example", true, false, true),
        ("signed.example", false, true, true),
        ("plain.example", true, true, false),
        ("pay.shop.svc.cluster.local", true, true, false),
    ] {
        let mut request = query(name, RecordType::A);
        request.metadata.authentic_data = ad_bit;
        request.set_edns(Edns::new().set_dnssec_ok(do_bit).clone());
        let response = Message::from_vec(&exchange(address, &request).await).unwrap();
        assert_eq!((response.authentic_data, response.answers.is_empty()), (expected, false), "{request}");
    }
}

/// Records that a strict decoder rejects: HTTPS with unordered keys, CAA with an odd tag, NAPTR with odd flags, TXT
/// with a wrong length, an A record that is too short, an unassigned type, and empty data.
const UNUSUAL: [(u16, &[u8]); 7] = [
    (65, b"\0\x01\0\0\x03\0\x02\x01\xbb\0\x01\0\x03\x02h2"),
    (257, b"\0\x03a-!value"),
    (35, b"\0\x01\0\x02\x01!\0\0\0"),
    (16, b"\x09short"),
    (1, &[192, 0, 2]),
    (65_280, &[0xc0, 12, 0xff]),
    (10, &[]),
];

#[tokio::test]
async fn records_pass_through_unchanged_also_from_the_cache_and_behind_an_alias() {
    let upstream = resolver(|query, _| {
        let compressed_srv: (u16, &[u8]) = (33, b"\0\x01\0\x02\0\x50\x03srv\xc0\x0c");
        Some(reply(query, NO_ERROR, &[&UNUSUAL[..], &[compressed_srv]].concat()))
    });
    let (address, zone) = server(&[upstream.await]).await;
    zone.set("shop", "pay", external("odd.example"));
    for name in ["odd.example", "odd.example", "pay.shop.svc.cluster.local"] {
        let response = exchange(address, &query(name, RecordType::HTTPS)).await;
        let expanded_srv: (u16, &[u8]) = (33, b"\0\x01\0\x02\0\x50\x03srv\x03odd\x07example\0");
        let records = wire::decode(&response).unwrap().answers;
        for (kind, data) in UNUSUAL.into_iter().chain([expanded_srv]) {
            assert!(records.iter().any(|record| u16::from(record.record_type()) == kind), "{name}: type {kind}");
            assert!(contains(&response, &framed(data).unwrap()), "{name}: data of type {kind}");
        }
    }
}

#[tokio::test]
async fn an_error_is_passed_on_if_no_resolver_has_an_answer() {
    let (address, _) = server(&[resolver(|query, _| Some(reply(query, REFUSED, &[]))).await]).await;
    assert_eq!(summary(&lookup(address, "a.example").await), "Refused");
}

#[test]
fn a_damaged_answer_is_rejected_or_passed_on_as_a_valid_message() {
    let mut rng = StdRng::seed_from_u64(53);
    let request = query("odd.example", RecordType::A).to_vec().unwrap();
    let names: [(u16, &[u8]); 3] = [(5, b"\x01a\xc0\x0c"), (15, b"\0\x01\xc0\x0c"), (17, b"\xc0\x0c\xc0\x0c")];
    let intact = reply(&request, NO_ERROR, &[&UNUSUAL[..], &names].concat());
    let mut decoded = 0;
    for _ in 0..3000 {
        let mut bytes = intact.clone();
        for _ in 0..rng.random_range(1..4) {
            bytes[rng.random_range(0..intact.len())] = rng.random();
        }
        let Some(answer) = wire::decode(&bytes) else { continue };
        let Outcome::Forward(response, _) = respond(&Zone::default(), &request, Transport::Udp, true) else {
            panic!("not forwarded");
        };
        let mut out = Vec::new();
        response.complete(Some(answer)).encode(&mut out);
        assert!(wire::decode(&out).is_some(), "{bytes:?}");
        decoded += 1;
    }
    assert!((500..3000).contains(&decoded), "{decoded}");
}
