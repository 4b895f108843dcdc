//! Connections that can reach only the kubelet's paths: HTTP/1.1 or HTTP/2, without upgrades.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tonic::transport::server::Connected as _;
use trellis_proto::server::Connection;

use super::Kubelet;

/// Longer than the usual scrape intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_HEAD_BYTES: u16 = 16 * 1024;
const MAX_STREAMS: u32 = 8;

pub(in crate::server) async fn serve_connection(kubelet: Arc<Kubelet>, connection: Connection) {
    let (peer, login) = (connection.connect_info(), connection.login());
    let service = hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (mut head, _) = request.into_parts();
        head.extensions.insert(peer.clone());
        head.extensions.insert(login.clone());
        let kubelet = Arc::clone(&kubelet);
        async move { Ok::<_, Infallible>(kubelet.respond(&head).await) }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEAD_BYTES.into());
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(IDLE_TIMEOUT)
        .max_header_list_size(MAX_HEAD_BYTES.into())
        .max_concurrent_streams(MAX_STREAMS);
    if let Err(error) = builder.serve_connection(TokioIo::new(connection), service).await {
        tracing::debug!(%error, "a connection to port 10250 ended with an error");
    }
}
