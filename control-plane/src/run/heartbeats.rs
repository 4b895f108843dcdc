//! The thread that hears the nodes: their heartbeat streams, and the gossip view of the local netd.
//!
//! It also accepts the API's connections, and passes on all that are not for heartbeats. It is separate from the Raft
//! thread because a thousand nodes may reconnect at once, each with a TLS handshake.

use std::sync::Arc;

use futures::StreamExt as _;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected as _;
use trellis_apiserver::ops::Ops;
use trellis_controllers::nodes::{NodeRegistry, SharedGossip, listener, subscriber};
use trellis_proto::api::heartbeats_server::HeartbeatsServer;
use trellis_proto::identity::Identity;
use trellis_proto::server::Incoming;
use trellis_proto::thread::{DEFAULT_STACK_BYTES, Lag, RuntimeThread};
use trellis_proto::tls::Credentials;
use trellis_store::raft::Consensus;
use trellis_transport::heartbeats::{HeartbeatService, MAX_HEARTBEAT_BYTES};

use super::RunError;
use super::servers::{KEEPALIVE_TIMEOUT, server};
use crate::config::Settings;

/// An agent uses one.
const STREAMS_PER_CONNECTION: u32 = 2;

#[derive(Debug)]
pub(super) struct Heartbeats {
    thread: RuntimeThread,
    service: HeartbeatService,
    credentials: Arc<Credentials>,
    stop: CancellationToken,
}

impl Heartbeats {
    pub(super) async fn start(
        settings: &Settings,
        consensus: &Consensus,
        ops: &Ops,
        stop: &CancellationToken,
    ) -> Result<Self, RunError> {
        let thread = RuntimeThread::start("heartbeats", DEFAULT_STACK_BYTES).await.map_err(RunError::Thread)?;
        let service = HeartbeatService::new(consensus.clone(), ops.clone(), stop.clone());
        thread.handle().spawn(service.clone().forward_to_leader());
        Ok(Self { thread, service, credentials: settings.credentials.clone(), stop: stop.clone() })
    }

    pub(super) fn runtime(&self) -> &Handle {
        self.thread.handle()
    }

    pub(super) fn lag(&self) -> Lag {
        self.thread.lag()
    }

    /// Starts the gossip subscriber and the lease table's clock.
    pub(super) fn observe_nodes(
        &self,
        settings: &Settings,
        consensus: &Consensus,
        registry: &NodeRegistry,
        gossip: &SharedGossip,
    ) {
        self.runtime().spawn(subscriber::run(settings.run_dir.clone(), gossip.clone(), self.stop.clone()));
        self.runtime().spawn(listener::run(consensus.clone(), registry.clone(), gossip.clone()));
    }

    /// Closes the connections of everybody but node agents.
    pub(super) fn serve(&self, incoming: Incoming) {
        let credentials = Arc::clone(&self.credentials);
        let incoming = incoming.map(move |connection| connection.map(|c| c.while_trusted(&credentials)));
        let agents = incoming.filter(|connection| {
            let identity = connection.as_ref().ok().and_then(|connection| connection.connect_info().identity);
            std::future::ready(matches!(identity, Some(Identity::Agent(_))))
        });
        let service = HeartbeatsServer::new(self.service.clone()).max_decoding_message_size(MAX_HEARTBEAT_BYTES);
        let mut server = server(KEEPALIVE_TIMEOUT).max_concurrent_streams(STREAMS_PER_CONNECTION);
        let serving =
            server.add_service(service).serve_with_incoming_shutdown(agents, self.stop.clone().cancelled_owned());
        self.runtime().spawn(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the heartbeat server ended");
            }
        });
    }

    /// Returns when the API's ports are closed.
    pub(super) async fn stop(self) {
        self.thread.stop().await;
    }
}
