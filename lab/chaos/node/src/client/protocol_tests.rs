#![allow(clippy::unwrap_used)]

use std::{sync::Arc, time::Duration};

use futures::{SinkExt, StreamExt};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, pki_types::PrivateKeyDer},
};
use tokio_tungstenite::tungstenite::Message;
use tonic::{Code, transport::server::TcpIncoming};
use tonic_health::ServingStatus;

use super::{
    dns::Resolver,
    pool::Pool,
    request::{Failure, send},
};
use crate::scenario::request::{Protocol, Request, Trust};

const LIMIT: Duration = Duration::from_secs(60);

async fn probe(request: &Request) -> Result<(), Failure> {
    send(request, &Resolver::new(None, request), &Pool::new(LIMIT), LIMIT).await.map(drop)
}

#[tokio::test]
async fn https_verifies_the_certificate_for_the_host_header() {
    trellis_proto::tls::install_crypto();
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap());
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder().with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key);
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let Ok(mut stream) = acceptor.accept(listener.accept().await.unwrap().0).await else { continue };
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            stream.flush().await.unwrap();
        }
    });
    for (trust, host, is_accepted) in [
        (Trust::Bundle(own.cert.pem().into()), "shop.example:8443", true),
        (Trust::Bundle(own.cert.pem().into()), "other.example", false),
        (Trust::Bundle(other.cert.pem().into()), "shop.example", false),
        (Trust::Any, "other.example", true),
    ] {
        let mut request = Request::url(Protocol::Http, &url, Some(trust)).unwrap();
        request.http.as_mut().unwrap().headers.insert("Host".to_owned(), host.to_owned());
        match probe(&request).await {
            Ok(()) => assert!(is_accepted, "{host}"),
            Err(failure) => assert!(!is_accepted && failure.to_string().contains("certificate"), "{host}: {failure}"),
        }
    }
}

#[tokio::test]
async fn grpc_needs_the_status_serving() {
    let (reporter, service) = tonic_health::server::health_reporter();
    reporter.set_service_status("shop.Cart", ServingStatus::NotServing).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, TcpIncoming::from(listener)));
    let request = |path: &str| Request::url(Protocol::Grpc, &format!("{address}{path}"), None).unwrap();
    assert_eq!(probe(&request("")).await, Ok(()));
    assert_eq!(probe(&request("/shop.Other")).await, Err(Failure::Grpc(Code::NotFound)));
    let failure = probe(&request("/shop.Cart")).await.unwrap_err();
    assert_eq!(failure.to_string(), "the health status is NOT_SERVING");
    assert!(!failure.is_wrong_answer());
}

#[tokio::test]
async fn a_websocket_needs_its_own_answer() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ws://{}/live", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let mut socket = tokio_tungstenite::accept_async(listener.accept().await.unwrap().0).await.unwrap();
            socket.send(Message::text("welcome")).await.unwrap();
            while let Some(Ok(message)) = socket.next().await {
                if message.is_text() {
                    socket.send(message).await.unwrap();
                    let _ = socket.close(None).await;
                }
            }
        }
    });
    let closed = Err(Failure::NoAnswer("the server closed the WebSocket".to_owned()));
    for (body, expected) in [(None, Ok(())), (Some("a price"), Ok(())), (Some("an error"), closed)] {
        let mut request = Request::url(Protocol::WebSocket, &url, None).unwrap();
        let http = request.http.as_mut().unwrap();
        (http.body, http.contains) = (body.map(str::to_owned), Some("price".to_owned()));
        assert_eq!(probe(&request).await, expected, "{body:?}");
    }
}

#[tokio::test]
async fn a_websocket_with_a_wrong_answer_does_not_hang() {
    let (client, server) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        let mut socket = tokio_tungstenite::accept_async(server).await.unwrap();
        while let Some(Ok(message)) = socket.next().await {
            socket.send(message).await.unwrap();
        }
    });
    let request = Request::url(Protocol::WebSocket, "ws://127.0.0.1/", None).unwrap();
    let mut http = request.http.clone().unwrap();
    (http.body, http.contains) = (Some("error".to_owned()), Some("price".to_owned()));
    let mut socket = super::websocket::WebSocket::open(Box::new(client), &request, &http).await.unwrap();
    let result = tokio::time::timeout(LIMIT, socket.exchange(&http, tokio::time::Instant::now())).await.unwrap();
    assert_eq!(result.unwrap_err().to_string(), r#"no message contained "price"; the last was "error""#);
}
