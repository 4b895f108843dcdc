//! A channel whose calls are reset when a guard is dropped, so that an agent never takes partial input for all of it.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::AgentLease;
use super::answers::AgentChannel;

/// The way to an agent for one call.
#[derive(Clone)]
pub struct Breakable {
    channel: AgentChannel,
    gone: CancellationToken,
    lease: Option<AgentLease>,
}

impl Breakable {
    /// Keeps `lease` until the call has stopped sending. Input that a Pod does not read blocks the connection, also after
    /// the guard is dropped.
    #[must_use]
    pub fn holding(self, lease: &AgentLease) -> Self {
        Self { lease: Some(lease.clone()), ..self }
    }
}

/// The way to an agent, which breaks when the guard is dropped: keep it with the answers.
pub fn breakable(channel: AgentChannel) -> (Breakable, DropGuard) {
    let gone = CancellationToken::new();
    let guard = gone.clone().drop_guard();
    (Breakable { channel, gone, lease: None }, guard)
}

impl Service<http::Request<Body>> for Breakable {
    type Response = http::Response<Body>;
    type Error = <AgentChannel as Service<http::Request<Body>>>::Error;
    type Future = <AgentChannel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let gone = Box::pin(self.gone.clone().cancelled_owned());
        let lease = self.lease.clone();
        self.channel.call(request.map(|inner| Body::new(Sending { inner, gone, _lease: lease })))
    }
}

/// Messages to an agent, broken off once `gone` is told.
struct Sending {
    inner: Body,
    gone: Pin<Box<WaitForCancellationFutureOwned>>,
    _lease: Option<AgentLease>,
}

impl http_body::Body for Sending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        if self.gone.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Some(Err(Status::cancelled("the client disconnected"))));
        }
        Pin::new(&mut self.inner).poll_frame(cx)
    }
}
