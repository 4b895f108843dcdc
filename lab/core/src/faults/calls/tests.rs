//! The proxy between real sockets.
#![allow(clippy::unwrap_used)]

use std::{convert::Infallible, io, time::Duration};

use http_body_util::{BodyExt, Full};
use hyper::{HeaderMap, Request, Response, body::Bytes, body::Incoming, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::{ledger::Ledger, proxy::Route, *};
use crate::{base::wait, faults::state::WHOLE};

const LIMIT: Duration = Duration::from_secs(30);
const PAY: &str = "POST /pay?id=1 HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi";
const OK: &str = "HTTP/1.1 200 Fine\r\nContent-Length: 2\r\n\r\nok";

fn fault(failure: Failure) -> HttpFault {
    let (path, method) = (Some("/pay".to_owned()), Some("POST".to_owned()));
    HttpFault { path, method, share: WHOLE, delay: None, failure: Some(failure), replies_only: false }
}

struct Fixture {
    listener: TcpListener,
    route: Route,
}

impl Fixture {
    async fn new(fault: HttpFault) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let destination = listener.local_addr().unwrap();
        let fixture = Self { listener, route: Route { destination, ledger: Ledger::new("shop") } };
        fixture.set(fault, Some(1));
        fixture
    }

    fn set(&self, fault: HttpFault, seed: Option<u64>) {
        let destinations = [self.route.destination].into();
        self.route.ledger.set([(0, Watch { rule: Rule::Http(fault), destinations, proxied: true, seed })].into());
    }

    /// The client's and the server's end.
    async fn connect(&self) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(self.route.destination).await.unwrap();
        tokio::spawn(self.route.clone().relay(self.listener.accept().await.unwrap().0));
        (client, self.listener.accept().await.unwrap().0)
    }

    fn counts(&self) -> Counts {
        self.route.ledger.take_counts()[&0]
    }

    async fn wait_for(&self, condition: impl Fn(Counts) -> bool) {
        let met = async {
            while !condition(self.counts()) {
                sleep(wait::PERIOD).await;
            }
        };
        timeout(LIMIT, met).await.unwrap();
    }
}

async fn expect(stream: &mut TcpStream, text: &str) {
    let mut bytes = vec![0; text.len()];
    timeout(LIMIT, stream.read_exact(&mut bytes)).await.unwrap().unwrap();
    assert_eq!(String::from_utf8_lossy(&bytes), text);
}

async fn passes(from: &mut TcpStream, to: &mut TcpStream, text: &str) {
    from.write_all(text.as_bytes()).await.unwrap();
    expect(to, text).await;
}

async fn end_of(stream: &mut TcpStream) -> io::ErrorKind {
    timeout(LIMIT, stream.read_u8()).await.unwrap().unwrap_err().kind()
}

#[tokio::test]
async fn other_requests_pass_unchanged_on_the_same_connection() {
    let fixture = Fixture::new(fault(Failure::Status(503))).await;
    let (mut client, mut server) = fixture.connect().await;
    let chunked = "Transfer-Encoding: chunked\r\n\r\n2;x=y\r\nhi\r\n0\r\nX-Sum: 1\r\n\r\n";
    for (request, response) in [
        ("GET /pay HTTP/1.1\r\nhOsT: a\r\n\r\n", OK),
        ("HEAD / HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"),
        ("GET / HTTP/1.1\r\n\r\n", "HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 304 Same\r\n\r\n"),
        (format!("POST /payments HTTP/1.1\r\n{chunked}").as_str(), format!("HTTP/1.1 200 OK\r\n{chunked}").as_str()),
    ] {
        client.write_all(format!("{request}{PAY}").as_bytes()).await.unwrap();
        expect(&mut server, request).await;
        passes(&mut server, &mut client, response).await;
        let injected = "HTTP/1.1 503 Service Unavailable\r\nx-trellis-fault: injected\r\ncontent-length: 0\r\n\r\n";
        expect(&mut client, injected).await;
    }
    assert_eq!(fixture.counts(), Counts { sent: 4, affected: 4, unmatched: 4, ..Counts::default() });
    drop(server);
    assert_eq!(end_of(&mut client).await, io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn upgrades_half_closes_and_other_protocols_pass() {
    let fixture = Fixture::new(fault(Failure::Abort)).await;
    for dialogue in [
        ["GET / HTTP/1.1\r\nUpgrade: websocket\r\n\r\n", "HTTP/1.1 101 Switching\r\n\r\n", PAY, "pong"],
        ["PUT / HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n", "HTTP/1.1 100 Go\r\n\r\n", "hi", OK],
        ["GET / HTTP/1.0\r\n\r\n", "", "", "HTTP/1.0 200 OK\r\n\r\nno length"],
        ["\x16\x03\x01", "\x16\x03\x03", PAY, OK],
        ["", "220 ready\r\n", "QUIT\r\n", "221 bye\r\n"],
    ] {
        let (mut client, mut server) = fixture.connect().await;
        passes(&mut client, &mut server, dialogue[0]).await;
        passes(&mut server, &mut client, dialogue[1]).await;
        passes(&mut client, &mut server, dialogue[2]).await;
        client.shutdown().await.unwrap();
        assert_eq!(end_of(&mut server).await, io::ErrorKind::UnexpectedEof);
        passes(&mut server, &mut client, dialogue[3]).await;
    }
    assert_eq!(fixture.counts(), Counts { unmatched: 3, opaque: 2, ..Counts::default() });
}

#[tokio::test]
async fn a_lost_reply_reveals_a_retry_without_an_idempotency_key() {
    let fixture = Fixture::new(HttpFault { replies_only: true, ..fault(Failure::Abort) }).await;
    let with_key = PAY.replace("Content", "Idempotency-Key: 1\r\nContent");
    for request in [PAY, &PAY.replace("hi", "ho"), &with_key, &with_key] {
        let (mut client, mut server) = fixture.connect().await;
        passes(&mut client, &mut server, request).await;
        server.write_all(OK.as_bytes()).await.unwrap();
        assert_eq!(end_of(&mut client).await, io::ErrorKind::ConnectionReset);
        assert_eq!(fixture.counts().repeated, 0, "{request}");
    }
    // The delay extends the time in which a request counts as a retry.
    let fixture = Fixture::new(HttpFault { replies_only: true, delay: Some(LIMIT), ..fault(Failure::Abort) }).await;
    for _ in 0..2 {
        let (mut client, mut server) = fixture.connect().await;
        passes(&mut client, &mut server, PAY).await;
    }
    fixture.wait_for(|counts| counts.repeated == 1).await;
}

#[tokio::test]
async fn a_delay_ends_with_its_fault_and_notices_a_timeout() {
    let slow = HttpFault { delay: Some(LIMIT * 10), failure: None, ..fault(Failure::Abort) };
    let fixture = Fixture::new(slow.clone()).await;
    let (mut client, mut server) = fixture.connect().await;
    client.write_all(PAY.as_bytes()).await.unwrap();
    fixture.wait_for(|counts| counts.affected == 1).await;
    let (mut impatient, _server) = fixture.connect().await;
    impatient.write_all(PAY.as_bytes()).await.unwrap();
    drop(impatient);
    fixture.wait_for(|counts| counts.gave_up == 1).await;
    assert_eq!(server.try_read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    fixture.set(slow, None);
    expect(&mut server, PAY).await;
    passes(&mut server, &mut client, OK).await;
    assert!(fixture.route.ledger.is_drained());
    assert_eq!(fixture.counts().gave_up, 0);
}

#[tokio::test]
async fn the_seed_decides_the_share() {
    let quarter = HttpFault { share: WHOLE / 4, ..fault(Failure::Abort) };
    let fixture = Fixture::new(quarter.clone()).await;
    let affected = |seed| {
        fixture.set(quarter.clone(), None);
        fixture.set(quarter.clone(), seed);
        let Route { ledger, destination } = &fixture.route;
        Vec::from_iter((0..1000).filter(|_| ledger.request(*destination, "POST", "/pay").is_some()))
    };
    assert!((200..300).contains(&affected(Some(7)).len()));
    assert_eq!(affected(Some(7)), affected(Some(7)));
    assert_ne!(affected(Some(7)), affected(Some(8)));
    assert!(affected(None).is_empty());
}

#[tokio::test]
async fn a_grpc_fault_spares_the_other_streams_and_their_trailers() {
    let fixture = Fixture::new(fault(Failure::GrpcStatus(14))).await;
    let (client, server) = fixture.connect().await;
    let echo = service_fn(|request: Request<Incoming>| async {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = Full::new(request.into_body().collect().await.unwrap().to_bytes());
        Ok::<_, Infallible>(Response::new(body.with_trailers(std::future::ready(Some(Ok(trailers))))))
    });
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(builder.serve_connection(TokioIo::new(server), echo));
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client)).await.unwrap();
    tokio::spawn(connection);
    let mut call = async |path: &str| {
        let request = Request::post(format!("http://server{path}")).body(Full::new(Bytes::from("hi"))).unwrap();
        timeout(LIMIT, sender.send_request(request)).await.unwrap()
    };
    let failed = call("/pay").await.unwrap();
    assert_eq!((failed.status().as_u16(), failed.headers()["grpc-status"].to_str().unwrap()), (200, "14"));
    fixture.set(fault(Failure::Abort), Some(1));
    assert!(call("/pay").await.is_err());
    let body = call("/list").await.unwrap().into_body().collect().await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(body.to_bytes(), "hi");
}
