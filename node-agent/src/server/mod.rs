//! Port 10250: logs, exec, port-forward, images and volumes, for members of the control plane only. They
//! have authorised the person who asks; [`access`] makes sure that it is a member who asks. The same port has the
//! [`kubelet`]'s read-only paths, which also take a token, and serves images to other nodes.
mod access;
mod attach;
mod detached;
mod exec;
mod flows;
mod forward;
mod images;
mod inspections;
mod kubelet;
mod logs;
mod metrics;
mod probes;
mod service;
mod support;

use crate::monitoring::Monitor;
use access::Services;
use kubelet::Kubelet;
use service::{Service, container};
use std::{net::SocketAddr, pin::Pin, sync::Arc, time::Duration};
use tokio_stream::{Stream, StreamExt as _, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming, body::Body, transport::server::Connected as _};
use trellis_proto::{
    api::{
        ExecInput, ExecOutput, ImportReply, ImportRequest, ListImagesReply, ListImagesRequest, LogChunk, LogsRequest,
        PortForwardData, PruneImagesReply, PruneImagesRequest, RemoveImageReply, RemoveImageRequest,
        image_pruning_server::{ImagePruning, ImagePruningServer},
        images_server::{Images, ImagesServer},
        metrics_server::MetricsServer,
        node_captures_server::NodeCapturesServer,
        node_dual_stack_flows_server::NodeDualStackFlowsServer,
        node_flows_server::NodeFlowsServer,
        node_images_server::NodeImagesServer,
        node_moves_server::NodeMovesServer,
        node_restores_server::NodeRestoresServer,
        node_trash_server::NodeTrashServer,
        node_volumes_server::NodeVolumesServer,
        paths_server::PathsServer,
        pods_server::{Pods, PodsServer},
        probes_server::ProbesServer,
        support_server::SupportServer,
    },
    evidence::inspections_server::InspectionsServer,
    monitoring::Address,
    node_config::NodeConfig,
    patience::stretched,
    ports,
    server::{Incoming, Listen, listen},
    tls::{ClientAuth, Credentials, server_config},
};

/// Messages of one stream on their way to a slow reader.
const STREAM_QUEUE: usize = 8;
/// A member that lost power sends no FIN.
const KEEPALIVE: Duration = Duration::from_millis(2000);
/// It may be sending an archive, and its answer waits behind that.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Between two tries to listen: the address may come later than we do.
const LISTEN_RETRY: Duration = Duration::from_secs(1);
/// Streams of one member at once.
const STREAMS_MAX: u32 = 1024;

type Out<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Listens on the node's address and serves until the process ends.
pub(crate) async fn start(monitor: Monitor, config: &NodeConfig, metrics_address: Address) {
    let ctx = Arc::clone(&monitor.ctx);
    crate::transfer::thaw_abandoned(&ctx.run_dir, &ctx.cgroup_root);
    let address = SocketAddr::new(config.advertise_address, ports::AGENT);
    let mut tls = match server_config(&monitor.credentials, ClientAuth::Optional) {
        Ok(tls) => tls,
        Err(error) => {
            tracing::error!(%error, "port 10250 is not served: logs, exec and port-forward will not work");
            return;
        }
    };
    Arc::make_mut(&mut tls).alpn_protocols.push(b"http/1.1".to_vec());
    let credentials = Arc::clone(&monitor.credentials);
    let support = support::Service::new(config.clone(), ctx.log_dir.clone(), metrics_address);
    tokio::spawn(async move {
        images::tidy(&ctx.data_dir).await;
        let service = Service { ctx: ctx.clone(), detached: Default::default() };
        let usage = metrics::Service::new(ctx.clone());
        let transfers = crate::transfer::Service::new(crate::context::transfers::context(&ctx));
        let services = Services::default()
            .with(PodsServer::new(service.clone()))
            .with(MetricsServer::new(usage.clone()))
            .with(PathsServer::new(service.clone()))
            .with(NodeFlowsServer::new(service.clone()))
            .with(NodeDualStackFlowsServer::new(service.clone()))
            .with(ProbesServer::new(service.clone()))
            .with(NodeVolumesServer::new(transfers.clone()))
            .with(InspectionsServer::new(service.clone()))
            .with(SupportServer::new(support))
            .with(NodeCapturesServer::new(transfers.clone()))
            .with(NodeMovesServer::new(transfers.clone()))
            .with(NodeTrashServer::new(transfers.clone()))
            .with(NodeRestoresServer::new(transfers))
            .with(NodeImagesServer::new(trellis_image_sharing::Service::new(ctx.sharing.clone())))
            .with(ImagePruningServer::new(service.clone()))
            .with(ImagesServer::new(service));
        let kubelet = Arc::new(Kubelet::new(monitor, usage));
        let mut said = false;
        loop {
            match listen(&Listen::Tcp(address), tls.clone()).await {
                Ok(incoming) => {
                    if let Err(error) =
                        serve(incoming, Arc::clone(&credentials), services.clone(), Arc::clone(&kubelet)).await
                    {
                        tracing::error!(%error, "the server on port 10250 stopped; restarting it");
                    }
                }
                Err(error) if !std::mem::replace(&mut said, true) => {
                    tracing::warn!(%address, %error, "cannot listen yet: trying again every second");
                }
                Err(_) => {}
            }
            tokio::time::sleep(LISTEN_RETRY).await;
        }
    });
}

/// Only gRPC clients with a role's certificate get to `services`. Every other connection has just the kubelet's paths.
async fn serve(
    incoming: Incoming,
    credentials: Arc<Credentials>,
    services: Services,
    kubelet: Arc<Kubelet>,
) -> Result<(), tonic::transport::Error> {
    let for_others = Arc::clone(&kubelet);
    let incoming = incoming.map(move |accepted| accepted.map(|connection| connection.while_trusted(&credentials)));
    let grpc_clients = incoming.filter_map(move |accepted| match accepted {
        Ok(connection) if connection.offered_http1() || connection.connect_info().identity.is_none() => {
            tokio::spawn(kubelet::serve_connection(Arc::clone(&for_others), connection));
            None
        }
        accepted => Some(accepted),
    });
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let (services, kubelet) = (services.clone(), Arc::clone(&kubelet));
        async move {
            if request.method() == http::Method::POST {
                return services.call(request).await;
            }
            let (head, _) = request.into_parts();
            Ok(kubelet.respond(&head).await)
        }
    });
    tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(stretched(KEEPALIVE)))
        .http2_keepalive_timeout(Some(stretched(KEEPALIVE_TIMEOUT)))
        .max_concurrent_streams(STREAMS_MAX)
        .max_frame_size(trellis_proto::BULK_FRAME_BYTES)
        .serve_with_incoming(service, grpc_clients)
        .await
}

#[tonic::async_trait]
impl Pods for Service {
    type LogsStream = Out<LogChunk>;
    type ExecStream = Out<ExecOutput>;
    type AttachStream = Out<ExecOutput>;
    type PortForwardStream = Out<PortForwardData>;

    async fn logs(&self, request: Request<LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        let view = self.pod(&request.namespace, &request.pod)?;
        let found = container(&view, &request.container)?;
        let task = logs::Task::new(&self.ctx, &view, found, &request)?;
        let (tx, rx) = tokio::sync::mpsc::channel(STREAM_QUEUE);
        tokio::spawn(task.run(tx));
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    async fn exec(&self, request: Request<Streaming<ExecInput>>) -> Result<Response<Self::ExecStream>, Status> {
        let (tx, rx) = tokio::sync::mpsc::channel(STREAM_QUEUE);
        exec::begin(self, request.into_inner(), tx).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    async fn attach(&self, request: Request<Streaming<ExecInput>>) -> Result<Response<Self::AttachStream>, Status> {
        let (tx, rx) = tokio::sync::mpsc::channel(STREAM_QUEUE);
        attach::begin(self, request.into_inner(), tx).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<PortForwardData>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        let (tx, rx) = tokio::sync::mpsc::channel(STREAM_QUEUE);
        let loopback = !request.metadata().contains_key(trellis_proto::ports::POD_ADDRESS_ONLY);
        forward::begin(self, request.into_inner(), loopback, tx).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }
}

#[tonic::async_trait]
impl Images for Service {
    async fn import(&self, request: Request<Streaming<ImportRequest>>) -> Result<Response<ImportReply>, Status> {
        images::import(&self.ctx, request.into_inner()).await.map(Response::new)
    }

    async fn list(&self, _: Request<ListImagesRequest>) -> Result<Response<ListImagesReply>, Status> {
        images::list(&self.ctx).map(Response::new)
    }

    async fn remove(&self, request: Request<RemoveImageRequest>) -> Result<Response<RemoveImageReply>, Status> {
        images::remove(&self.ctx, request.into_inner().image).await.map(Response::new)
    }
}

#[tonic::async_trait]
impl ImagePruning for Service {
    async fn prune(&self, request: Request<PruneImagesRequest>) -> Result<Response<PruneImagesReply>, Status> {
        images::prune(&self.ctx, request.into_inner()).await.map(Response::new)
    }
}
