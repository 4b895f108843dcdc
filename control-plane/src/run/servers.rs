//! The ports: what is served where, to whom.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use rustls::ServerConfig;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::Connected as _;
use tower::ServiceExt as _;
use trellis_apiserver::audit::Auditor;
use trellis_apiserver::ops::Ops;
use trellis_base::agents::Agents;
use trellis_management::aggregation::Aggregator;
use trellis_management::outbound::Dialer;
use trellis_management::pki::{close_on_revocation, signer, token_secrets};
use trellis_management::webhooks::connect_webhooks;
use trellis_proto::api::access_server::AccessServer;
use trellis_proto::api::backup_copies_server::BackupCopiesServer;
use trellis_proto::api::backups_server::BackupsServer;
use trellis_proto::api::certificates_server::CertificatesServer;
use trellis_proto::api::cluster_server::ClusterServer;
use trellis_proto::api::cluster_settings_server::ClusterSettingsServer;
use trellis_proto::api::discovery_server::DiscoveryServer;
use trellis_proto::api::dual_stack_flows_server::DualStackFlowsServer;
use trellis_proto::api::evictions_server::EvictionsServer;
use trellis_proto::api::flows_server::FlowsServer;
use trellis_proto::api::image_catalog_server::ImageCatalogServer;
use trellis_proto::api::image_pruning_server::ImagePruningServer;
use trellis_proto::api::images_server::ImagesServer;
use trellis_proto::api::key_rotation_server::KeyRotationServer;
use trellis_proto::api::managed_writes_server::ManagedWritesServer;
use trellis_proto::api::metrics_server::MetricsServer;
use trellis_proto::api::namespace_restore_operations_server::NamespaceRestoreOperationsServer;
use trellis_proto::api::namespace_restores_server::NamespaceRestoresServer;
use trellis_proto::api::nodes_server::NodesServer;
use trellis_proto::api::path_reports_server::PathReportsServer;
use trellis_proto::api::paths_server::PathsServer;
use trellis_proto::api::pods_server::PodsServer;
use trellis_proto::api::probes_server::ProbesServer;
use trellis_proto::api::recovery_server::RecoveryServer;
use trellis_proto::api::resources_server::ResourcesServer;
use trellis_proto::api::restore_checks_server::RestoreChecksServer;
use trellis_proto::api::restores_server::RestoresServer;
use trellis_proto::api::scheduled_backups_server::ScheduledBackupsServer;
use trellis_proto::api::support_server::SupportServer;
use trellis_proto::api::tunnels_server::TunnelsServer;
use trellis_proto::api::upgrades_server::UpgradesServer;
use trellis_proto::api::virtual_ips_server::VirtualIpsServer;
use trellis_proto::api::volume_trash_server::VolumeTrashServer;
use trellis_proto::api::volumes_server::VolumesServer;
use trellis_proto::api::watches_server::WatchesServer;
use trellis_proto::evidence::inspections_server::InspectionsServer;
use trellis_proto::evidence::refusals_server::RefusalsServer;
use trellis_proto::identity::Identity;
use trellis_proto::patience::stretched;
use trellis_proto::server::{Incoming, Listen, listen_split};
use trellis_proto::tls::{ClientAuth, Credentials, server_config};
use trellis_storage::volumes::{VolumeOps, cloner, mover};
use trellis_store::raft::Consensus;
use trellis_transport::grpc::access::AccessService;
use trellis_transport::grpc::cluster::ClusterService;
use trellis_transport::grpc::cluster::backups::ScheduledBackupsService;
use trellis_transport::grpc::cluster::upgrades::UpgradesService;
use trellis_transport::grpc::discovery::DiscoveryService;
use trellis_transport::grpc::error_details::{self, ErrorFormat};
use trellis_transport::grpc::evictions::EvictionsService;
use trellis_transport::grpc::evidence::EvidenceService;
use trellis_transport::grpc::image_catalog::ImageCatalogService;
use trellis_transport::grpc::images::ImagesService;
use trellis_transport::grpc::managed_writes::ManagedWritesService;
use trellis_transport::grpc::metrics::MetricsService;
use trellis_transport::grpc::network::NetworkService;
use trellis_transport::grpc::nodes::NodesService;
use trellis_transport::grpc::oversize::{MAX_CLUSTER_REQUEST_BYTES, name_the_limit};
use trellis_transport::grpc::pods::PodsService;
use trellis_transport::grpc::request_limiter;
use trellis_transport::grpc::resources::ResourcesService;
use trellis_transport::grpc::settings::SettingsService;
use trellis_transport::grpc::support::SupportService;
use trellis_transport::grpc::volumes::VolumesService;
use trellis_transport::limits::{Limits, MAX_REQUEST_BYTES, refuse_replaced, require_identity};
use trellis_transport::observer::Observer;
use trellis_transport::rest;

use super::heartbeats::Heartbeats;
use super::tasks::Tasks;
use super::{RunError, http_server};
use crate::config::{ConfigError, Settings};

/// Pings only free the resources of a client that is gone. A short timeout would close the connections of a busy node,
/// or of a busy member, whose reconnections then add to the load.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// What a person runs, such as an exec session, ends with the connection.
const KEEPALIVE_INTERVAL_OF_PEOPLE: Duration = Duration::from_secs(1);
/// People, who keep no lease, call from where a line may falter for seconds, and what they run ends with it.
pub(super) const KEEPALIVE_TIMEOUT_OF_PEOPLE: Duration = Duration::from_secs(20);
/// How often a member asks itself whether it has lost the others.
const LOOK_AT_HEALTH: Duration = Duration::from_millis(500);
/// Streams of one connection: all calls and watches of a client, and then some.
pub(super) const STREAMS: u32 = 4_096;
/// Flow-control windows: a stream of Pods must not wait for the peer every 64 KiB.
pub(super) const STREAM_WINDOW: u32 = 1 << 20;
pub(super) const CONNECTION_WINDOW: u32 = 4 << 20;

pub(super) fn server(keepalive_timeout: Duration) -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(stretched(KEEPALIVE_INTERVAL)))
        .http2_keepalive_timeout(Some(stretched(keepalive_timeout)))
        .max_concurrent_streams(STREAMS)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
}

pub(super) fn listen_error(at: &Listen, source: std::io::Error) -> RunError {
    let at = match at {
        Listen::Tcp(address) => address.to_string(),
        Listen::Unix(path) => path.display().to_string(),
    };
    RunError::Listen { at, source }
}

/// Returns the connections that are not for heartbeats.
async fn open(at: &Listen, tls: Arc<ServerConfig>, heartbeats: &Heartbeats) -> Result<Incoming, RunError> {
    let incoming = listen_split(at, tls, heartbeats.runtime()).await.map_err(|error| listen_error(at, error))?;
    heartbeats.serve(incoming.heartbeats);
    Ok(incoming.api)
}

/// Answers the requests of one port.
#[derive(Clone)]
pub(super) struct Handler(Arc<Services>);

struct Services {
    grpc: Routes,
    /// For every request that is not gRPC.
    rest: Option<axum::Router>,
    ops: Ops,
    limits: Limits,
    observer: Observer,
}

impl Handler {
    fn new(grpc: Routes, rest: Option<axum::Router>, ops: &Ops, limits: Limits, observer: Observer) -> Self {
        Self(Arc::new(Services { grpc: grpc.prepare(), rest, ops: ops.clone(), limits, observer }))
    }

    pub(super) async fn handle(self, request: http::Request<Body>) -> http::Response<Body> {
        let grpc = is_grpc(&request);
        let error_format = if grpc { ErrorFormat::requested(request.headers()) } else { ErrorFormat::Legacy };
        let observation = self.0.observer.begin(&request, grpc);
        let response = observation.scope(self.respond(request, grpc)).await;
        error_format.apply(observation.finish(response))
    }

    async fn respond(&self, request: http::Request<Body>, grpc: bool) -> http::Response<Body> {
        let response = match &self.0.rest {
            Some(rest) if !grpc => {
                let Ok(response) = rest.clone().oneshot(request).await;
                response.map(Body::new)
            }
            _ => name_the_limit(self.grpc(request).await.unwrap_or_else(Status::into_http)),
        };
        if self.0.rest.is_some() {
            trellis_apiserver::counters::api_request(&response, grpc);
        }
        response
    }

    /// Serves everybody but machines that were replaced.
    async fn grpc(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let Services { grpc, ops, limits, .. } = &*self.0;
        refuse_replaced(ops, request.extensions().get()).await?;
        request_limiter::serve(limits, ops, grpc, request).await
    }
}

fn is_grpc(request: &http::Request<Body>) -> bool {
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Sorts connections by the keepalive that they need: administrators' gRPC clients, machines, and all others.
fn parted(mut incoming: Incoming, ops: Ops, credentials: Arc<Credentials>) -> [Incoming; 3] {
    let [(people, of_people), (machines, of_machines), (others, of_others)] = [(); 3].map(|()| mpsc::channel(1));
    tokio::spawn(async move {
        loop {
            let mut connection = tokio::select! {
                next = incoming.next() => match next {
                    Some(connection) => connection.map(|connection| connection.while_trusted(&credentials)),
                    None => return,
                },
                // The port is free again at once when the server stops.
                () = machines.closed() => return,
            };
            if let Ok(connection) = &mut connection {
                close_on_revocation(&ops, connection);
            }
            let grpc_client = connection.as_ref().ok().filter(|connection| !connection.offered_http1());
            let server = match grpc_client.and_then(|connection| connection.connect_info().identity) {
                Some(Identity::Admin(_)) => &people,
                Some(_) => &machines,
                None => &others,
            };
            if server.send(connection).await.is_err() {
                return;
            }
        }
    });
    [of_people, of_machines, of_others].map(ReceiverStream::new)
}

/// On the API's ports.
fn serve_all(settings: &Settings, handler: &Handler, incoming: Incoming, stop: &CancellationToken, tasks: &mut Tasks) {
    let [people, machines, others] = parted(incoming, handler.0.ops.clone(), settings.credentials.clone());
    let interval = Some(stretched(KEEPALIVE_INTERVAL_OF_PEOPLE));
    let for_people = server(KEEPALIVE_TIMEOUT_OF_PEOPLE).http2_keepalive_interval(interval);
    serve(handler.clone(), people, for_people.max_frame_size(trellis_proto::BULK_FRAME_BYTES), stop, tasks);
    serve(handler.clone(), machines, server(KEEPALIVE_TIMEOUT), stop, tasks);
    tasks.spawn(http_server::serve(handler.clone(), others, stop.clone()));
}

/// HTTP/2 only.
fn serve(handler: Handler, incoming: Incoming, server: Server, stop: &CancellationToken, tasks: &mut Tasks) {
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let handler = handler.clone();
        async move { Ok::<_, Infallible>(handler.handle(request).await) }
    });
    let serving = server.serve_with_incoming_shutdown(service, incoming, stop.clone().cancelled_owned());
    tasks.spawn(async move {
        if let Err(error) = serving.await {
            tracing::error!(%error, "a server ended");
        }
    });
}

/// Port 6443, and the unix socket, where there is one. Returns the audit log.
pub(super) async fn serve_api(
    settings: &Settings,
    at: SocketAddr,
    consensus: &Consensus,
    ops: &Ops,
    heartbeats: &Heartbeats,
    stop: &CancellationToken,
    tasks: &mut Tasks,
) -> Result<Option<Auditor>, RunError> {
    let dialer = Dialer::new(settings.credentials.clone(), stop.clone());
    let aggregator = Aggregator::new(ops.clone(), dialer.clone());
    connect_webhooks(ops, dialer, &aggregator, rest::ALTERNATE_VERSIONS);
    let limits = Limits::default();
    let routes = api_routes(settings, consensus, ops, &limits, stop, tasks)?;
    let observer = observer(settings, stop, tasks)?;
    let probing = stop.clone().run_until_cancelled_owned(aggregator.clone().run(consensus.leadership()));
    tasks.spawn(async { probing.await.unwrap_or_default() });
    let rest = rest::router(rest::State {
        aggregator,
        collect_requests: observer.collector(),
        ops: ops.clone(),
        limits: limits.clone(),
        agents: Agents::new(ops.clone(), settings.credentials.clone()),
        consensus: consensus.clone(),
        stop: stop.clone(),
    });
    let auditor = observer.auditor();
    let handler = Handler::new(routes, Some(rest), ops, limits, observer);
    let mut tls = server_config(&settings.credentials, ClientAuth::Optional)?;
    Arc::make_mut(&mut tls).alpn_protocols.push(b"http/1.1".to_vec());
    serve_all(settings, &handler, open(&Listen::Tcp(at), tls.clone(), heartbeats).await?, stop, tasks);
    if let Some(path) = &settings.node.api_unix_socket {
        serve_all(settings, &handler, open(&Listen::Unix(path.clone()), tls, heartbeats).await?, stop, tasks);
    }
    Ok(auditor)
}

/// Opens the audit log, if there is a policy. A member that stops waits a moment for its last events.
fn observer(settings: &Settings, stop: &CancellationToken, tasks: &mut Tasks) -> Result<Observer, RunError> {
    let Some((policy, log)) = settings.audit.clone() else { return Ok(Observer::default()) };
    let path = log.path.clone();
    let auditor = Auditor::open(policy, log).map_err(|source| ConfigError::Io { path: path.clone(), source })?;
    tracing::info!(path = %path.display(), "writing an audit log");
    let (flushing, stop) = (auditor.clone(), stop.clone());
    tasks.spawn(async move {
        stop.cancelled().await;
        flushing.flush().await;
    });
    Ok(Observer::new(auditor))
}

/// Without a leader, or cut off from the others, this member answers stale reads only.
async fn tell_health(health: tonic_health::server::HealthReporter, consensus: Consensus, stop: CancellationToken) {
    let mut leadership = consensus.leadership();
    loop {
        let led = leadership.borrow_and_update().leader_id.is_some();
        if led && consensus.cut_off().is_none() {
            health.set_serving::<ResourcesServer<ResourcesService>>().await;
        } else {
            health.set_not_serving::<ResourcesServer<ResourcesService>>().await;
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            // Nobody tells a member that it is cut off.
            () = trellis_proto::thread::tick(LOOK_AT_HEALTH) => {}
            () = stop.cancelled() => return,
        }
    }
}

fn api_routes(
    settings: &Settings,
    consensus: &Consensus,
    ops: &Ops,
    limits: &Limits,
    stop: &CancellationToken,
    tasks: &mut Tasks,
) -> Result<Routes, RunError> {
    let credentials = settings.credentials.clone();
    let agents = Agents::new(ops.clone(), credentials.clone());
    let access = AccessServer::new(AccessService::new(ops.clone(), limits.clone(), credentials.clone()));
    let cluster =
        ClusterService::new(ops.clone(), consensus.clone(), limits.clone(), credentials, settings.gossip_key.clone())
            .until(stop.clone());
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(trellis_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(error_details::DESCRIPTORS)
        .build_v1()
        .map_err(|e| RunError::Reflection(e.to_string()))?;
    let (health, health_service) = tonic_health::server::health_reporter();
    tasks.spawn(tell_health(health, consensus.clone(), stop.clone()));
    let resources = ResourcesService::new(ops.clone(), limits.clone(), consensus.leadership(), stop.clone());
    let discovery = DiscoveryServer::new(DiscoveryService::new(ops.clone(), limits.clone(), resources.clone()));
    let backups = BackupsServer::new(cluster.clone()).max_decoding_message_size(MAX_CLUSTER_REQUEST_BYTES);
    let scheduler = super::backup_scheduler(settings, consensus, ops, None);
    let scheduled_backups = ScheduledBackupsService::new(cluster.clone(), scheduler);
    let recovery = RecoveryServer::new(cluster.clone()).max_decoding_message_size(MAX_CLUSTER_REQUEST_BYTES);
    let namespace_restores = NamespaceRestoresServer::new(cluster.clone());
    let namespace_restore_operations = NamespaceRestoreOperationsServer::new(cluster.clone());
    let certificates = CertificatesServer::new(cluster.clone()).max_decoding_message_size(MAX_CLUSTER_REQUEST_BYTES);
    let rotation = KeyRotationServer::new(cluster.clone()).max_decoding_message_size(MAX_CLUSTER_REQUEST_BYTES);
    let evidence = EvidenceService::new(&cluster, agents.clone(), limits.clone());
    let upgrades = UpgradesServer::new(UpgradesService::new(cluster.clone(), settings.run_dir.clone()));
    let evictions = EvictionsServer::new(EvictionsService::new(ops.clone(), limits.clone()));
    let managed_writes = ManagedWritesServer::new(ManagedWritesService::new(ops.clone(), limits.clone()))
        .max_decoding_message_size(MAX_REQUEST_BYTES);
    let watches = WatchesServer::new(resources.clone()).max_decoding_message_size(MAX_REQUEST_BYTES);
    let resources = ResourcesServer::new(resources).max_decoding_message_size(MAX_REQUEST_BYTES);
    let nodes = NodesServer::new(NodesService::new(consensus.clone(), limits.clone()));
    let cluster_settings = ClusterSettingsServer::new(SettingsService::new(consensus.clone(), limits.clone()));
    let pods = PodsServer::new(PodsService::new(agents.clone(), limits.clone()));
    let metrics = MetricsServer::new(MetricsService::new(agents.clone(), limits.clone()));
    let network = NetworkService::new(agents.clone(), limits.clone());
    tasks.spawn(token_secrets::run(ops.clone(), settings.credentials.clone(), consensus.leadership(), stop.clone()));
    tasks.spawn(trellis_storage::backup::namespace::supervise(ops.clone(), consensus.leadership(), stop.clone()));
    tasks.spawn(signer::run(ops.clone(), settings.credentials.clone(), consensus.leadership(), stop.clone()));
    let volumes = VolumeOps::new(agents.clone());
    tasks.spawn(mover::run(volumes.clone(), consensus.leadership(), stop.clone()));
    tasks.spawn(cloner::run(volumes.clone(), consensus.leadership(), stop.clone()));
    let restore_checks = RestoreChecksServer::new(VolumesService::new(volumes.clone(), limits.clone()));
    let restores = RestoresServer::new(VolumesService::new(volumes.clone(), limits.clone()));
    let trash = VolumeTrashServer::new(VolumesService::new(volumes.clone(), limits.clone()));
    let volumes = VolumesServer::new(VolumesService::new(volumes, limits.clone()));
    let image_catalog = ImageCatalogServer::new(ImageCatalogService::new(agents.clone(), limits.clone()));
    let image_pruning = ImagePruningServer::new(ImagesService::new(agents.clone(), limits.clone()));
    let support = SupportService::new(settings.node.node_name.clone(), agents.clone(), limits.clone());
    let images = ImagesServer::new(ImagesService::new(agents, limits.clone()));
    Ok(Routes::new(InterceptedService::new(resources, require_identity))
        .add_service(ClusterServer::new(cluster).max_decoding_message_size(MAX_CLUSTER_REQUEST_BYTES))
        .add_service(certificates)
        .add_service(InterceptedService::new(managed_writes, require_identity))
        .add_service(InterceptedService::new(watches, require_identity))
        .add_service(InterceptedService::new(access, require_identity))
        .add_service(InterceptedService::new(discovery, require_identity))
        .add_service(InterceptedService::new(evictions, require_identity))
        .add_service(InterceptedService::new(InspectionsServer::new(evidence.clone()), require_identity))
        .add_service(InterceptedService::new(RefusalsServer::new(evidence), require_identity))
        .add_service(InterceptedService::new(backups, require_identity))
        .add_service(InterceptedService::new(BackupCopiesServer::new(scheduled_backups.clone()), require_identity))
        .add_service(InterceptedService::new(ScheduledBackupsServer::new(scheduled_backups), require_identity))
        .add_service(InterceptedService::new(restore_checks, require_identity))
        .add_service(InterceptedService::new(recovery, require_identity))
        .add_service(InterceptedService::new(namespace_restores, require_identity))
        .add_service(InterceptedService::new(namespace_restore_operations, require_identity))
        .add_service(InterceptedService::new(rotation, require_identity))
        .add_service(InterceptedService::new(SupportServer::new(support), require_identity))
        .add_service(InterceptedService::new(upgrades, require_identity))
        .add_service(InterceptedService::new(nodes, require_identity))
        .add_service(InterceptedService::new(cluster_settings, require_identity))
        .add_service(InterceptedService::new(pods, require_identity))
        .add_service(InterceptedService::new(FlowsServer::new(network.clone()), require_identity))
        .add_service(InterceptedService::new(DualStackFlowsServer::new(network.clone()), require_identity))
        .add_service(InterceptedService::new(PathsServer::new(network.clone()), require_identity))
        .add_service(InterceptedService::new(PathReportsServer::new(network.clone()), require_identity))
        .add_service(InterceptedService::new(ProbesServer::new(network.clone()), require_identity))
        .add_service(InterceptedService::new(VirtualIpsServer::new(network.clone()), require_identity))
        .add_service(InterceptedService::new(TunnelsServer::new(network), require_identity))
        .add_service(InterceptedService::new(images, require_identity))
        .add_service(InterceptedService::new(image_catalog, require_identity))
        .add_service(InterceptedService::new(image_pruning, require_identity))
        .add_service(InterceptedService::new(restores, require_identity))
        .add_service(InterceptedService::new(trash, require_identity))
        .add_service(InterceptedService::new(volumes, require_identity))
        .add_service(InterceptedService::new(metrics, require_identity))
        .add_service(InterceptedService::new(health_service, require_identity))
        .add_service(InterceptedService::new(reflection, require_identity)))
}
