//! Tests of the server and the forwarder over loopback sockets.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::clients::AllowList;
use super::server::{MAX_CONNECTIONS, Server, Sockets};
use super::tests::{cluster_ip, external, large, query, summary};
use super::wire::framed;
use super::{Resolvers, SharedZone};

pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

/// UDP and TCP on the same free port.
pub async fn sockets() -> (Sockets, SocketAddr) {
    loop {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, port);
        if let Ok(sockets) = Sockets::bind(address) {
            return (sockets, address.into());
        }
    }
}

fn serve(sockets: Sockets, resolvers: &[SocketAddr]) -> SharedZone {
    let zone = SharedZone::default();
    let server = Server::new(zone.clone(), Resolvers::Fixed(resolvers.to_vec()), super::Lookups::default());
    tokio::spawn(server.serve(sockets, "10.244.1.0/24".parse().unwrap()));
    zone
}

pub async fn server(resolvers: &[SocketAddr]) -> (SocketAddr, SharedZone) {
    let (sockets, address) = sockets().await;
    (address, serve(sockets, resolvers))
}

async fn udp(server: SocketAddr, name: &str) -> Message {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&query(name, RecordType::A).to_vec().unwrap(), server).await.unwrap();
    let mut bytes = [0; 4096];
    let length = timeout(DEADLINE, socket.recv(&mut bytes)).await.unwrap().unwrap();
    Message::from_vec(&bytes[..length]).unwrap()
}

async fn read_message(stream: &mut TcpStream) -> std::io::Result<Message> {
    let mut bytes = vec![0; timeout(DEADLINE, stream.read_u16()).await.unwrap()?.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(Message::from_vec(&bytes).unwrap())
}

async fn tcp(stream: &mut TcpStream, name: &str) -> std::io::Result<Message> {
    stream.write_all(&framed(&query(name, RecordType::A).to_vec().unwrap())?).await?;
    read_message(stream).await
}

fn answer(query: &Message, addresses: std::ops::Range<u8>) -> Message {
    let mut response = query.clone().into_response();
    let name = &query.queries[0].name;
    response.add_answers(addresses.map(|n| Record::from_rdata(name.clone(), 60, RData::A(A::new(192, 0, 2, n)))));
    response
}

/// The source port and id of each UDP query; a retransmission has the same.
type Seen = Arc<Mutex<BTreeSet<(u16, u16)>>>;

/// A resolver that sends `respond`'s messages over UDP, and 200 records over TCP.
async fn resolver(respond: fn(&Message) -> Vec<Message>) -> (SocketAddr, Seen) {
    let (Sockets { udp, tcp }, address) = sockets().await;
    let seen = Seen::default();
    let log = Arc::clone(&seen);
    tokio::spawn(async move {
        let mut bytes = [0; 4096];
        while let Ok((length, client)) = udp.recv_from(&mut bytes).await {
            let query = Message::from_vec(&bytes[..length]).unwrap();
            log.lock().unwrap().insert((client.port(), query.id));
            for response in respond(&query) {
                udp.send_to(&response.to_vec().unwrap(), client).await.unwrap();
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let response = answer(&read_message(&mut stream).await.unwrap(), 0..200);
            stream.write_all(&framed(&response.to_vec().unwrap()).unwrap()).await.unwrap();
        }
    });
    (address, seen)
}

#[tokio::test]
async fn a_search_for_a_cluster_name_goes_on_when_the_resolvers_fail() {
    let (refusing, _) = resolver(|query| {
        let mut response = answer(query, 0..0);
        response.metadata.response_code = ResponseCode::Refused;
        vec![response]
    })
    .await;
    let (working, _) = resolver(|query| vec![answer(query, 1..2)]).await;
    for (resolvers, searched, other) in [
        (vec![], "NXDomain", "ServFail"),
        (vec![refusing], "NXDomain", "Refused"),
        (vec![working], "192.0.2.1", "192.0.2.1"),
    ] {
        let (address, _) = server(&resolvers).await;
        assert_eq!(summary(&udp(address, "db.shop.svc.Cluster.Local.lan").await), searched);
        assert_eq!(summary(&udp(address, "db.lan").await), other);
    }
}

#[tokio::test]
async fn udp_and_tcp_follow_the_zone() {
    let (address, zone) = server(&[]).await;
    let name = "db.shop.svc.cluster.local";
    assert_eq!(summary(&udp(address, name).await), "NXDomain");
    zone.set("shop", "db", large(100));
    assert!(udp(address, name).await.truncation);
    let mut stream = TcpStream::connect(address).await.unwrap();
    assert_eq!(tcp(&mut stream, name).await.unwrap().answers.len(), 100);
    assert_eq!(summary(&tcp(&mut stream, "example.com").await.unwrap()), "ServFail");
}

#[tokio::test]
async fn other_names_are_forwarded_once_from_random_ports() {
    let (upstream, seen) = resolver(|query| vec![answer(query, 1..2)]).await;
    let (address, zone) = server(&[upstream]).await;
    zone.set("shop", "pay", external("pay.example"));
    let (first, second) = tokio::join!(udp(address, "pay.example"), udp(address, "PAY.example"));
    assert_eq!([summary(&first), summary(&second)], ["192.0.2.1"; 2]);
    assert!(!first.authoritative);
    assert_eq!(summary(&udp(address, "pay.shop.svc.cluster.local").await), "192.0.2.1, pay.example.");
    assert_eq!(seen.lock().unwrap().len(), 1);
    for n in 0..8 {
        udp(address, &format!("host{n}.example")).await;
    }
    let (ports, ids): (BTreeSet<u16>, BTreeSet<u16>) = seen.lock().unwrap().iter().copied().unzip();
    assert!(ports.len() > 4 && ids.len() > 4, "{ports:?} {ids:?}");
}

#[tokio::test]
async fn responses_to_other_queries_are_ignored() {
    let (upstream, _) = resolver(|asked| {
        let mut other_id = answer(asked, 8..9);
        other_id.metadata.id ^= 1;
        let mut other_name = answer(&query("other.example", RecordType::A), 9..10);
        other_name.metadata.id = asked.id;
        vec![other_id, other_name, answer(asked, 1..2)]
    })
    .await;
    let (address, _) = server(&[upstream]).await;
    assert_eq!(summary(&udp(address, "a.example").await), "192.0.2.1");
}

#[tokio::test]
async fn a_truncated_answer_is_fetched_over_tcp() {
    let (upstream, _) = resolver(|query| vec![answer(query, 0..0).truncate()]).await;
    let (address, _) = server(&[upstream]).await;
    assert!(udp(address, "big.example").await.truncation);
    let mut stream = TcpStream::connect(address).await.unwrap();
    assert_eq!(tcp(&mut stream, "big.example").await.unwrap().answers.len(), 200);
}

#[tokio::test]
async fn failing_resolvers_are_passed_over() {
    let (silent, asked) = resolver(|_| Vec::new()).await;
    let (refusing, _) =
        resolver(|query| vec![Message::error_msg(query.id, query.op_code, ResponseCode::Refused)]).await;
    let (without_edns, _) = resolver(|query| match query.edns {
        Some(_) => vec![Message::error_msg(query.id, query.op_code, ResponseCode::FormErr)],
        None => vec![answer(query, 1..2)],
    })
    .await;
    let (address, _) = server(&[silent, refusing, without_edns]).await;
    for name in ["a.example", "b.example"] {
        assert_eq!(summary(&udp(address, name).await), "192.0.2.1");
    }
    assert_eq!(asked.lock().unwrap().len(), 2, "the first resolver gets every question");
}

#[tokio::test]
async fn a_forwarding_loop_ends_in_servfail() {
    let (upstream, seen) = resolver(|query| vec![answer(query, 1..2)]).await;
    let (address, zone) = server(&[upstream]).await;
    zone.set("kube-system", "kube-dns", cluster_ip("127.0.0.1"));
    assert_eq!(summary(&udp(address, "a.example").await), "ServFail");
    assert!(seen.lock().unwrap().is_empty(), "the cluster's own address is never asked");

    // A loop that the address does not reveal.
    let (sockets, address) = sockets().await;
    serve(sockets, &[address]);
    assert_eq!(summary(&udp(address, "a.example").await), "ServFail");
}

#[tokio::test]
async fn connections_and_query_sizes_are_limited() {
    let (address, _) = server(&[]).await;
    let mut open = Vec::new();
    for n in 0..=MAX_CONNECTIONS.1 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(tcp(&mut stream, "cluster.local").await.is_ok(), n < MAX_CONNECTIONS.1, "connection {n}");
        open.push(stream);
    }
    open[0].write_u16(u16::MAX).await.unwrap();
    assert!(read_message(&mut open[0]).await.is_err());
    tcp(&mut TcpStream::connect(address).await.unwrap(), "cluster.local").await.unwrap();
}

#[test]
fn only_the_node_and_its_pods_may_ask() {
    let mut clients = AllowList::new("10.244.1.0/24".parse().unwrap());
    let allowed =
        ["10.244.1.7", "127.0.0.1", "10.244.2.7", "203.0.113.77"].map(|ip| clients.allows(ip.parse().unwrap()));
    assert_eq!(allowed, [true, true, false, false]);
}
