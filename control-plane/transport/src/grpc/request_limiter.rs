//! Requests on their way in, before any service sees them: whose halves would fill the memory.
//!
//! Callers without a certificate are anybody who reaches the port. They may join or renew an expired certificate; what they send is
//! read when they have one of a few places, and for a few seconds. Of callers with one, a worker that was broken into
//! among them, each has so many bytes under way. Calls then take turns with those of other clients.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt as _, Full};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_proto::identity::Identity;
use trellis_proto::patience::stretched;
use trellis_proto::server::PeerInfo;

use super::login::log_in;
use super::oversize::MAX_CLUSTER_REQUEST_BYTES;
use super::response_buffer::until_sent;
use super::status::status;
use crate::limits::{Access, Class, Client, Limits, MAX_REQUEST_BYTES, Permit, Room, identity, source};

/// The two calls that go without a certificate.
const JOIN: &str = "/trellis.api.v1.Cluster/Join";
const RENEW_EXPIRED: &str = "/trellis.api.v1.Certificates/RenewExpired";
const WATCHES: [&str; 2] = ["/trellis.api.v1.Resources/Watch", "/trellis.api.v1.Watches/WatchBatches"];
/// gRPC's flag and length before a message.
const HEAD_BYTES: usize = 5;
/// How long the 2 KiB of a join may take.
const READ_TIME: Duration = Duration::from_secs(5);

/// What a call holds until it is answered.
pub(crate) type Held = Arc<Mutex<Option<Permit>>>;

/// Authenticates a call, and runs it within its client's limits and fair share.
///
/// # Errors
/// UNAUTHENTICATED, PERMISSION_DENIED, RESOURCE_EXHAUSTED, DEADLINE_EXCEEDED.
pub async fn serve(
    limits: &Limits,
    ops: &Ops,
    routes: &Routes,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Status> {
    let address = source(request.extensions()).to_owned();
    let admitted = async { take_in(limits, log_in(ops, request).await?).await };
    let (request, _held) = match admitted.await {
        Ok(admitted) => admitted,
        Err(refusal) => {
            if refusal.code() == tonic::Code::Unauthenticated {
                limits.scheduler().delay_refusal(&address).await?;
            }
            return Err(refusal);
        }
    };
    let Some(access) = access_of(request.uri().path()) else {
        let Ok(response) = routes.clone().oneshot(request).await;
        return Ok(until_sent(response));
    };
    let client = caller_of(&request).map_or_else(|| Client::unauthenticated(&address), |caller| Client::of(&caller));
    // A node's watches carry what every other client waits for.
    let is_node_watch = client.class == Class::Nodes && WATCHES.contains(&request.uri().path());
    let mut ticket = limits.scheduler().ticket(&client);
    let Ok(response) = ticket.run(access, pin!(routes.clone().oneshot(request))).await?;
    let response = until_sent(response);
    if access == Access::Write || is_node_watch {
        return Ok(response);
    }
    Ok(response.map(|body| Body::new(ticket.stream(body))))
}

/// `None` for a call that never waits for a turn.
fn access_of(path: &str) -> Option<Access> {
    if path.starts_with("/grpc.reflection.") || path.starts_with("/trellis.evidence.v1.") {
        return Some(Access::Read);
    }
    match path.strip_prefix("/trellis.api.v1.")?.split_once('/')? {
        // Leases must never be late, and the messages of a stream of writes take turns one by one.
        ("Nodes", _) | ("Resources", "Write") => None,
        // It waits for minutes, and costs nothing meanwhile.
        ("KeyRotation", "Sync") => None,
        // One waits for a provisioner, and a failover can wait for the other.
        ("Restores", "Provision" | "CheckDisk") => None,
        // It waits for other members and for S3.
        ("ScheduledBackups", "List") => None,
        // It waits for the disk, and the leader could not send its input again.
        ("BackupCopies", _) => None,
        // These only relay, and a client could not send its input again.
        ("Pods", _) | ("Images" | "Volumes", "Import") | ("Restores", "Stage") => None,
        ("Resources", "Get" | "List" | "Watch") | ("Watches" | "Discovery" | "Metrics", _) => Some(Access::Read),
        _ => Some(Access::Write),
    }
}

fn caller_of(request: &http::Request<Body>) -> Option<Caller> {
    let holder = || request.extensions().get::<PeerInfo>()?.identity.clone().map(Caller::Peer);
    request.extensions().get::<Caller>().cloned().or_else(holder)
}

/// A request, and what it holds: without a certificate a place, and then its message is there as a whole; else room for
/// its bytes, as they come. Members pass as they are: they send what others gave them.
///
/// # Errors
/// UNAUTHENTICATED for another call than Join or RenewExpired, RESOURCE_EXHAUSTED, DEADLINE_EXCEEDED.
pub(crate) async fn take_in(
    limits: &Limits,
    request: http::Request<Body>,
) -> Result<(http::Request<Body>, Held), Status> {
    match caller_of(&request) {
        Some(Caller::Peer(Identity::Member(_))) => Ok((request, Held::default())),
        Some(caller) => {
            let (room, held) = (limits.room(caller), Held::default());
            let call = Arc::clone(&held);
            let metered = |body| Body::new(Metered { body, heads: Heads::default(), room, held });
            Ok((request.map(metered), call))
        }
        None => {
            let (request, place) = take_in_whole(limits, request).await?;
            Ok((request, Arc::new(Mutex::new(Some(place)))))
        }
    }
}

async fn take_in_whole(limits: &Limits, request: http::Request<Body>) -> Result<(http::Request<Body>, Permit), Status> {
    if ![JOIN, RENEW_EXPIRED].contains(&request.uri().path()) {
        identity(request.extensions())?;
    }
    let place = limits.anonymous()?;
    let (parts, mut body) = request.into_parts();
    let read = async {
        let mut message = BytesMut::new();
        // What is longer is refused by the length that it begins with.
        while message.len() <= HEAD_BYTES + MAX_CLUSTER_REQUEST_BYTES
            && let Some(frame) = body.frame().await
        {
            message.extend(frame?.into_data());
        }
        Ok::<_, Status>(message.freeze())
    };
    let late = |_| status(ApiError::Timeout("timed out reading the request".into()));
    let message = tokio::time::timeout(stretched(READ_TIME), read).await.map_err(late)??;
    Ok((http::Request::from_parts(parts, Body::new(Full::new(message))), place))
}

/// Finds where messages begin in what goes by.
#[derive(Default)]
struct Heads {
    /// Of the next message, as far as it has come.
    head: Vec<u8>,
    /// Of the present message, what is to come.
    rest_bytes: usize,
}

impl Heads {
    /// The bytes of the messages that begin in this; O(messages).
    fn begun(&mut self, mut data: &[u8]) -> Option<usize> {
        let mut begun = None;
        while !data.is_empty() {
            let (part, after) = data.split_at(data.len().min(self.rest_bytes));
            self.rest_bytes -= part.len();
            let (head, after) = after.split_at(after.len().min(HEAD_BYTES - self.head.len()));
            self.head.extend(head);
            data = after;
            if let [_, length @ ..] = &*self.head
                && let Ok(length) = <[u8; 4]>::try_from(length)
            {
                self.rest_bytes = u32::from_be_bytes(length) as usize;
                self.head.clear();
                begun = Some(begun.unwrap_or(0) + self.rest_bytes);
            }
        }
        begun
    }
}

/// A body that is read while its caller has not too much under way. A message takes room for all of it with its first
/// byte, until the next one begins or the call is answered.
struct Metered {
    body: Body,
    heads: Heads,
    room: Room,
    held: Held,
}

impl Metered {
    fn pass(&mut self, data: &[u8]) -> Result<(), Status> {
        let Some(begun) = self.heads.begun(data) else { return Ok(()) };
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        *held = None;
        // The transport reads nothing of what is longer.
        *held = Some(self.room.take(begun.min(MAX_REQUEST_BYTES))?);
        Ok(())
    }
}

impl http_body::Body for Metered {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        match data.map_or(Ok(()), |data| self.pass(data)) {
            Ok(()) => Poll::Ready(frame),
            Err(refused) => Poll::Ready(Some(Err(refused))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use bytes::Bytes;
    use futures::{StreamExt as _, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tonic::Code;
    use trellis_proto::identity::Identity;

    use super::*;
    use crate::limits::MAX_ANONYMOUS;

    fn request(path: &str, identity: Option<Identity>, body: Body) -> http::Request<Body> {
        let peer = PeerInfo { identity, address: "10.0.0.9".into(), certificate: None, key: None };
        http::Request::builder().uri(path).extension(peer).body(body).unwrap()
    }

    /// Half a message, and nothing more.
    fn half() -> Body {
        let first = stream::iter([Ok::<_, Status>(Frame::data(Bytes::from_static(b"half")))]);
        Body::new(StreamBody::new(first.chain(stream::pending())))
    }

    #[tokio::test]
    async fn a_message_is_read_by_who_has_a_place() {
        let limits = Limits::default();
        let mut slow: Vec<_> =
            (0..MAX_ANONYMOUS).map(|_| Box::pin(take_in(&limits, request(JOIN, None, half())))).collect();
        for call in &mut slow {
            assert!(futures::poll!(call).is_pending());
        }
        let refused = take_in(&limits, request(JOIN, None, half())).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let member = request(JOIN, Some(Identity::Member("n1".into())), half());
        assert!(take_in(&limits, member).await.is_ok(), "members wait for nobody");
        drop(slow);
        let whole = Body::new(Full::new(Bytes::from_static(b"whole")));
        let (read, place) = take_in(&limits, request(JOIN, None, whole)).await.unwrap();
        assert!(place.lock().unwrap().is_some());
        assert_eq!(read.into_body().collect().await.unwrap().to_bytes(), "whole");
    }

    /// The beginning of one of the largest messages, in two pieces.
    fn begun() -> Body {
        let head = Bytes::from([&[0][..], &(MAX_REQUEST_BYTES as u32).to_be_bytes(), b"half"].concat());
        let pieces = [head.slice(..3), head.slice(3..)].map(|piece| Ok::<_, Status>(Frame::data(piece)));
        Body::new(StreamBody::new(stream::iter(pieces).chain(stream::pending())))
    }

    #[tokio::test]
    async fn a_caller_has_so_many_bytes_under_way() {
        let limits = Limits::default();
        let read = async |name: &str| {
            let agent = Some(Identity::Agent(name.into()));
            let (call, held) = take_in(&limits, request("/any", agent, begun())).await?;
            let mut body = call.into_body();
            body.frame().await.unwrap()?;
            body.frame().await.unwrap()?;
            Ok::<_, Status>((body, held))
        };
        let mut under_way = Vec::new();
        for _ in 0..8 {
            under_way.push(read("n1").await.unwrap());
        }
        let refused = read("n1").await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(refused.message().contains("agent:n1 has 67108864 bytes of requests at once"), "{refused}");
        read("n2").await.unwrap();
        let (body, held) = under_way.pop().unwrap();
        drop(body);
        read("n1").await.expect_err("read, and not answered");
        drop(held);
        read("n1").await.unwrap();
    }

    #[test]
    fn leases_never_queue_and_only_reads_are_shed_halfway() {
        let of = |method: &str| access_of(&format!("/trellis.api.v1.{method}"));
        assert_eq!([of("Nodes/ReportNetwork"), access_of("/trellis.peer.v1.Raft/Append")], [None; 2]);
        assert_eq!(
            [of("Resources/List"), of("Discovery/ListRows"), of("Watches/WatchBatches")],
            [Some(Access::Read); 3]
        );
        assert_eq!([of("Resources/Patch"), of("Cluster/Join"), of("Future/Method")], [Some(Access::Write); 3]);
    }

    #[test]
    fn heads_are_found_wherever_the_pieces_end() {
        let message = [&[0, 0, 0, 0, 7][..], b"1234567"].concat();
        for piece in [1, 2, 5, 11, 12, 13, 1_200] {
            let mut heads = Heads::default();
            let begun = message.repeat(100).chunks(piece).filter_map(|piece| heads.begun(piece)).sum::<usize>();
            assert_eq!((begun, heads.head.len(), heads.rest_bytes), (700, 0, 0), "pieces of {piece}");
        }
        assert_eq!(Heads::default().begun(&[0; 10]), Some(0), "empty ones");
    }

    #[tokio::test]
    async fn nothing_of_another_call_is_read() {
        let other = request("/trellis.api.v1.Cluster/Members", None, half());
        let refused = take_in(&Limits::default(), other).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
    }
}
