//! Relays cleartext HTTP/2, and so gRPC, stream by stream.

use std::{error::Error as _, future::pending, io, pin::pin, sync::Arc};

use futures::FutureExt;
use h2::Reason;
use http_body_util::{BodyExt, combinators::BoxBody};
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    client::conn::http2::{self as client, SendRequest},
    server::conn::http2 as server,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, sync::Notify};

use super::{Failure, proxy::Route};

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const MAX_HEADER_BYTES: u32 = 128 << 10;
const MAX_STREAMS: u32 = 4096;
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Large, so that the bodies of delayed requests do not hold up the other streams.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// An error resets the stream.
type Reply = Result<Response<BoxBody<Bytes, h2::Error>>, h2::Error>;

#[derive(Clone)]
struct Upstream {
    sender: SendRequest<Incoming>,
    route: Route,
    /// The connection to the server failed during a request.
    broken: Arc<Notify>,
}

pub(super) async fn serve(client: &mut TcpStream, server: TcpStream, route: &Route) -> io::Result<()> {
    let (sender, to_server) = client::Builder::new(TokioExecutor::new())
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .handshake(TokioIo::new(server))
        .await
        .map_err(io::Error::other)?;
    let broken = Arc::new(Notify::new());
    let upstream = Upstream { sender, route: route.clone(), broken: Arc::clone(&broken) };
    let to_client = server::Builder::new(TokioExecutor::new())
        .auto_date_header(false)
        .max_header_list_size(MAX_HEADER_BYTES)
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(client), service_fn(move |request| upstream.clone().handle(request)));
    // `fuse` drops the finished connection, which returns the requests that it has not sent.
    let (mut to_client, mut to_server) = (pin!(to_client), pin!(to_server.fuse()));
    loop {
        tokio::select! {
            biased;
            () = broken.notified() => return Err(io::ErrorKind::ConnectionReset.into()),
            _ = &mut to_server => to_client.as_mut().graceful_shutdown(),
            result = &mut to_client => return result.map_err(io::Error::other),
        }
    }
}

impl Upstream {
    async fn handle(mut self, request: Request<Incoming>) -> Reply {
        let Route { ledger, destination } = &self.route;
        let mut decision = ledger.request(*destination, request.method().as_str(), request.uri().path());
        if let Some(decision) = decision.take_if(|decision| !decision.fault.replies_only) {
            decision.hold(pending()).await;
            if let Some(failure) = decision.fault.failure {
                tokio::spawn(discard(request.into_body()));
                return fail(failure);
            }
        }
        let mut response = match self.sender.try_send_request(request).await {
            Ok(response) => response,
            // The server is closing the connection, and has not seen the request.
            Err(error) if error.message().is_some() => return Err(Reason::REFUSED_STREAM.into()),
            Err(error) => return Err(pass_on(&error.into_error(), &self.broken)),
        };
        if let Some(decision) = decision {
            if decision.fault.failure.is_some() {
                // A gRPC server may send its headers before it has handled the request.
                response.body_mut().frame().await;
            }
            decision.hold(pending()).await;
            if let Some(failure) = decision.fault.failure {
                return fail(failure);
            }
        }
        let broken = self.broken;
        Ok(response.map(|body| body.map_err(move |error| pass_on(&error, &broken)).boxed()))
    }
}

/// Dropping an unread body resets its stream, and some clients then ignore the response.
async fn discard(mut body: Incoming) {
    while let Some(Ok(_)) = body.frame().await {}
}

/// Gives the client the failure that it would have seen without the proxy.
fn pass_on(error: &hyper::Error, broken: &Notify) -> h2::Error {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
    match cause.and_then(|cause| Some((cause.is_go_away() && cause.is_remote(), cause.reason()?))) {
        Some((true, _)) => Reason::REFUSED_STREAM.into(),
        Some((false, reason)) => reason.into(),
        None => {
            if !error.is_user() {
                broken.notify_one();
            }
            Reason::INTERNAL_ERROR.into()
        }
    }
}

fn fail(failure: Failure) -> Reply {
    let (status, headers) = failure.response().ok_or(Reason::INTERNAL_ERROR)?;
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(name, value);
    }
    response.body(BoxBody::default()).map_err(|_| Reason::INTERNAL_ERROR.into())
}
