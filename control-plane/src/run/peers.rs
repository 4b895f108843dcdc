//! The peer port, which the Raft thread serves.

use std::convert::Infallible;
use std::net::SocketAddr;

use futures::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};
use tower::ServiceExt as _;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::Ops;
use trellis_proto::identity::Identity;
use trellis_proto::peer::locator_server::LocatorServer;
use trellis_proto::server::{Listen, PeerInfo, listen};
use trellis_proto::tls::{ClientAuth, server_config};
use trellis_store::raft::{Consensus, PeerServices};
use trellis_transport::grpc::cluster::locator::LocatorService;
use trellis_transport::limits::{caller, forbidden, refuse_replaced};

use super::RunError;
use super::servers::{KEEPALIVE_TIMEOUT, listen_error, server};
use super::tasks::Tasks;
use crate::config::Settings;

/// Members send each other a batch of entries in one frame, and so with one system call.
const MAX_FRAME_BYTES: u32 = 256 << 10;

/// Another role's certificate opens the connection, and no more.
fn members_only(request: Request<()>) -> Result<Request<()>, Status> {
    match caller(&request)? {
        Caller::Peer(Identity::Member(_)) => Ok(request),
        other => Err(forbidden(&other, "calling the peer service")),
    }
}

/// The caller, if a recovery or restore seems to have left it out.
fn locked_out(consensus: &Consensus, request: &http::Request<Body>) -> Option<PeerInfo> {
    // Raft checks member IDs instead: a member that catches up may not know yet that its leader was readmitted.
    if request.uri().path().starts_with("/trellis.peer.v1.Raft/") {
        return None;
    }
    let peer = request.extensions().get::<PeerInfo>()?;
    matches!(&peer.identity, Some(Identity::Member(name)) if consensus.is_locked_out(name)).then(|| peer.clone())
}

pub(super) struct Services {
    pub raft: PeerServices,
    pub locator: LocatorService,
}

pub(super) async fn serve(
    settings: &Settings,
    at: SocketAddr,
    Services { raft: peers, locator }: Services,
    consensus: &Consensus,
    ops: &Ops,
    stop: &CancellationToken,
    tasks: &mut Tasks,
) -> Result<(), RunError> {
    let tls = server_config(&settings.credentials, ClientAuth::Required)?;
    let listening = consensus.runtime().spawn(async move { listen(&Listen::Tcp(at), tls).await });
    let incoming = listening.await.map_err(|_| RunError::Stopped)?.map_err(|e| listen_error(&Listen::Tcp(at), e))?;
    let credentials = settings.credentials.clone();
    let incoming = incoming.map(move |connection| connection.map(|c| c.while_trusted(&credentials)));
    let routes = Routes::new(InterceptedService::new(peers.raft, members_only))
        .add_service(InterceptedService::new(peers.leader, members_only))
        .add_service(InterceptedService::new(peers.leases, members_only))
        .add_service(InterceptedService::new(LocatorServer::new(locator), members_only))
        .prepare();
    let (member, ops) = (consensus.clone(), ops.clone());
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let refusal = locked_out(&member, &request).map(|peer| (member.clone(), ops.clone(), peer));
        let routes = routes.clone();
        async move {
            if let Some((member, ops, peer)) = refusal {
                let checked = member.on_apply_thread(async move { refuse_replaced(&ops, Some(&peer)).await }).await;
                if let Err(status) = checked.unwrap_or_else(|error| Err(Status::unavailable(error.to_string()))) {
                    return Ok::<_, Infallible>(status.into_http());
                }
            }
            routes.oneshot(request).await
        }
    });
    let server = server(KEEPALIVE_TIMEOUT).max_frame_size(MAX_FRAME_BYTES);
    let serving = server.serve_with_incoming_shutdown(service, incoming, stop.clone().cancelled_owned());
    let serving = AbortOnDropHandle::new(consensus.runtime().spawn(serving));
    tasks.spawn(async move {
        if let Ok(Err(error)) = serving.await {
            tracing::error!(%error, "the peer server ended");
        }
    });
    Ok(())
}
