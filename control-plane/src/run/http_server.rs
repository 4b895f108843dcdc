//! Serves the connections of REST clients and of users: HTTP/1.1 with upgrades, and HTTP/2.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected as _;
use trellis_proto::patience::stretched;
use trellis_proto::server::{Connection, Incoming};
use trellis_transport::observer::CertificateExpiry;

use super::servers::{CONNECTION_WINDOW, Handler, KEEPALIVE_TIMEOUT_OF_PEOPLE, STREAM_WINDOW, STREAMS};

/// These clients hold no lease, so nothing depends on noticing their death quickly.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// For the next request on an HTTP/1.1 connection. Longer than the 90 s after which Go clients close an idle one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Serves until `stop`, then waits for the requests in flight.
pub(super) async fn serve(handler: Handler, mut incoming: Incoming, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => {}
            next = incoming.next() => match next {
                Some(Ok(connection)) => drop(connections.spawn(serve_one(handler.clone(), connection, stop.clone()))),
                Some(Err(error)) => tracing::warn!(%error, "cannot accept a connection"),
                None => break,
            },
        }
    }
    drop(incoming);
    while connections.join_next().await.is_some() {}
}

async fn serve_one(handler: Handler, connection: Connection, stop: CancellationToken) {
    let (peer, login) = (connection.connect_info(), connection.login());
    let certificate_expiry = CertificateExpiry::of(&peer);
    let close = stop.child_token();
    let closing = close.clone();
    let service = hyper::service::service_fn(move |mut request: http::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer.clone());
        if let Some(expiry) = certificate_expiry {
            request.extensions_mut().insert(expiry);
        }
        request.extensions_mut().insert(login.clone());
        let handler = handler.clone();
        let close = close.clone();
        async move {
            let is_write = !request.method().is_safe();
            let response = handler.handle(request.map(tonic::body::Body::new)).await;
            // A client would keep its connection to a member that refuses writes. A new one may reach another member.
            if is_write && response.status() == http::StatusCode::SERVICE_UNAVAILABLE {
                close.cancel();
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(stretched(KEEPALIVE_TIMEOUT_OF_PEOPLE))
        .max_concurrent_streams(STREAMS)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(connection), service));
    let result = tokio::select! {
        result = serving.as_mut() => result,
        () = closing.cancelled() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection ended with an error");
    }
}
