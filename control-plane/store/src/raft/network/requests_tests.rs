#![allow(clippy::unwrap_used, missing_docs)]
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::AppendEntriesRequest;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::peer::raft_server::{Raft, RaftServer};
use trellis_proto::peer::{RaftMessage, VersionReply, VersionRequest};

use super::super::tests::Plain;
use super::super::{Network, Peers, Purpose};
use super::lend;
use crate::raft::config::{TypeConfig, Vote};
use crate::raft::types::Member;

const LIMIT: Duration = Duration::from_secs(20);

/// A follower that takes every request and counts it. It answers none.
struct Silent(Arc<AtomicUsize>);

type Replies = stream::BoxStream<'static, Result<RaftMessage, Status>>;

#[tonic::async_trait]
impl Raft for Silent {
    type AppendStream = Replies;

    async fn append(&self, request: Request<Streaming<RaftMessage>>) -> Result<Response<Replies>, Status> {
        let (mut requests, taken) = (request.into_inner(), self.0.clone());
        tokio::spawn(async move {
            while let Some(Ok(_)) = requests.next().await {
                taken.fetch_add(1, Ordering::SeqCst);
            }
        });
        Ok(Response::new(stream::pending().boxed()))
    }
    async fn vote(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        Err(Status::unimplemented("vote"))
    }
    async fn pre_vote(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        Err(Status::unimplemented("pre_vote"))
    }
    async fn transfer_leader(&self, _: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        Err(Status::unimplemented("transfer_leader"))
    }
    async fn version(&self, _: Request<VersionRequest>) -> Result<Response<VersionReply>, Status> {
        Err(Status::unimplemented("version"))
    }
    async fn snapshot(&self, _: Request<Streaming<RaftMessage>>) -> Result<Response<RaftMessage>, Status> {
        Err(Status::unimplemented("snapshot"))
    }
}

fn heartbeat() -> AppendEntriesRequest<TypeConfig> {
    AppendEntriesRequest { vote: Vote::new_committed(1, 1), prev_log_id: None, entries: vec![], leader_commit: None }
}

/// Requests that come when the test sends them, and whether somebody could still take one.
fn requests() -> (
    tokio::sync::mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
    stream::BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
) {
    let (send, receive) = tokio::sync::mpsc::channel(8);
    (send, tokio_stream::wrappers::ReceiverStream::new(receive).boxed())
}

#[tokio::test]
async fn a_stream_whose_replies_nobody_reads_any_more_takes_no_further_request() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_address = listener.local_addr().unwrap().to_string();
    let taken = Arc::new(AtomicUsize::new(0));
    let server = Server::builder().add_service(RaftServer::new(Silent(taken.clone())));
    let serving = tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)));

    let network = Network { peers: Peers::new(Arc::new(Plain)) };
    let mut link = network.link(&Member { peer_address, ..Member::default() }, Purpose::Append);
    let (send, input) = requests();
    send.send(heartbeat()).await.unwrap();
    let replies = link.stream_append(input, RPCOption::new(LIMIT)).await.unwrap();
    let came = async {
        while taken.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(LIMIT, came).await.unwrap();
    assert!(!send.is_closed(), "the next request flows while the replies are read");
    drop(replies);
    // At once: the next stream of the same entries may begin now.
    assert!(send.is_closed(), "the requests live on without anybody who reads the replies");
    serving.abort();
}

#[tokio::test]
async fn a_reader_that_waits_is_told_that_the_requests_were_taken_back() {
    let (mut requests, lease) = lend(stream::iter([1]).chain(stream::pending()).boxed());
    assert_eq!(requests.next().await, Some(1));
    let reading = tokio::spawn(async move { requests.next().await });
    tokio::task::yield_now().await;
    drop(lease);
    assert_eq!(tokio::time::timeout(LIMIT, reading).await.unwrap().unwrap(), None);
}

#[tokio::test]
async fn requests_that_end_by_themselves_end_once() {
    let (mut requests, lease) = lend(stream::iter([1, 2]));
    assert_eq!((requests.next().await, requests.next().await, requests.next().await), (Some(1), Some(2), None));
    assert_eq!(requests.next().now_or_never(), Some(None));
    drop(lease);
}
