//! A channel whose calls are reset when a guard is dropped, so that an agent never takes partial input for all of it.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::answers::AgentChannel;

/// The way to an agent for one call.
#[derive(Clone)]
pub struct Breakable {
    channel: AgentChannel,
    gone: CancellationToken,
}

/// The way to an agent, which breaks when the guard is dropped: keep it with the answers.
pub fn breakable(channel: AgentChannel) -> (Breakable, DropGuard) {
    let gone = CancellationToken::new();
    let guard = gone.clone().drop_guard();
    (Breakable { channel, gone }, guard)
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
        self.channel.call(request.map(|inner| Body::new(Sending { inner, gone })))
    }
}

/// Messages to an agent, broken off once `gone` is told.
struct Sending {
    inner: Body,
    gone: Pin<Box<WaitForCancellationFutureOwned>>,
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
