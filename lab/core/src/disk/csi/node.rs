//! Serves a node plugin and its registrar. Each has its own socket, as with `node-driver-registrar`.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::Stream;
use rustix::mount::UnmountFlags;
use tokio::net::{UnixListener, UnixStream};
use tonic::{Request, Response, Status, transport::Server};
use trellis_proto::csi::{
    node::{
        Done, NodeExpandVolumeRequest, NodeFeature, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
        NodeGetInfoRequest, NodeGetInfoResponse, NodePublishVolumeRequest, NodeServiceCapability,
        NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
        node_server::{Node, NodeServer},
        node_service_capability::Rpc,
    },
    registration::{
        InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
        registration_server::{Registration, RegistrationServer},
    },
};
use trellis_sandbox::mountinfo::{Mount, MountTable};

use crate::{Error, Result, base::error::ignore_missing};

const KUBELET_DIR: &str = "/var/lib/kubelet";

type Reply<T> = Result<Response<T>, Status>;

/// What a driver does on a node. Its calls may block, and must be repeatable.
pub trait Plugin: Send + Sync + 'static {
    /// The driver's name.
    const NAME: &'static str;
    /// The optional calls that it supports.
    const FEATURES: &'static [NodeFeature];

    /// The node's ID, topology and limit of volumes.
    fn info(&self) -> NodeGetInfoResponse;

    /// Called when the agent refuses to register the plugin.
    fn report_refusal(&self, reason: &str);

    /// Mounts the volume at its staging path.
    fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status>;

    /// Undoes [`Plugin::stage`].
    fn unstage(&self, staging_path: &Path) -> Result<(), Status> {
        unmount(staging_path)
    }

    /// Mounts the volume for one Pod. The target directory exists.
    fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status>;

    /// Grows the volume's file system.
    fn expand(&self, _request: NodeExpandVolumeRequest) -> Result<(), Status> {
        Err(Status::unimplemented("the driver cannot expand volumes"))
    }
}

/// The socket at which the agent finds a driver.
#[must_use]
pub fn registration_socket(driver: &str) -> PathBuf {
    Path::new(KUBELET_DIR).join(format!("plugins_registry/{driver}.sock"))
}

fn plugin_socket(driver: &str) -> PathBuf {
    Path::new(KUBELET_DIR).join(format!("plugins/{driver}.sock"))
}

/// Returns only after an error.
pub async fn serve<P: Plugin>(plugin: P) -> Result<()> {
    let plugin = Arc::new(plugin);
    let calls = listen(&plugin_socket(P::NAME))?;
    let registrations = listen(&registration_socket(P::NAME))?;
    let node = Server::builder().add_service(NodeServer::new(Service(Arc::clone(&plugin))));
    let registrar = Server::builder().add_service(RegistrationServer::new(Service(plugin)));
    let served = tokio::try_join!(node.serve_with_incoming(calls), registrar.serve_with_incoming(registrations));
    served.map(drop).map_err(|error| Error::format(format!("serve CSI driver {}", P::NAME), error))
}

fn listen(socket: &Path) -> Result<impl Stream<Item = std::io::Result<UnixStream>> + use<>> {
    let bind = || {
        fs::create_dir_all(socket.parent().unwrap_or(socket))?;
        fs::remove_file(socket).or_else(ignore_missing)?;
        UnixListener::bind(socket)
    };
    let listener = bind().map_err(Error::io(format!("listen on {}", socket.display())))?;
    Ok(futures::stream::poll_fn(move |cx| listener.poll_accept(cx).map_ok(|(stream, _)| stream).map(Some)))
}

/// The topmost mount at a path.
pub fn mount_at(path: &Path) -> Result<Option<Mount>, Status> {
    Ok(MountTable::own()?.mounts().filter(|mount| mount.mount_point == path).last())
}

/// Does nothing if the target is a mount point already.
pub fn bind(source: &Path, target: &Path) -> Result<(), Status> {
    if mount_at(target)?.is_some() {
        return Ok(());
    }
    trellis_sandbox::mounts::bind(source, target, false).map_err(internal)
}

/// Does nothing unless the path is a mount point.
pub fn unmount(path: &Path) -> Result<(), Status> {
    if mount_at(path)?.is_none() {
        return Ok(());
    }
    let unmounted = rustix::mount::unmount(path, UnmountFlags::empty());
    unmounted.map_err(|errno| internal(format!("cannot unmount {}: {errno}", path.display())))
}

pub(crate) fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

struct Service<P>(Arc<P>);

impl<P: Plugin> Service<P> {
    async fn run(&self, call: impl FnOnce(&P) -> Result<(), Status> + Send + 'static) -> Reply<Done> {
        let plugin = Arc::clone(&self.0);
        tokio::task::spawn_blocking(move || call(&plugin)).await.map_err(internal)??;
        Ok(Response::new(Done {}))
    }
}

#[tonic::async_trait]
impl<P: Plugin> Registration for Service<P> {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: P::NAME.to_owned(),
            endpoint: plugin_socket(P::NAME).display().to_string(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Reply<RegistrationStatusResponse> {
        let status = request.into_inner();
        if !status.plugin_registered {
            self.0.report_refusal(&status.error);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl<P: Plugin> Node for Service<P> {
    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Reply<NodeGetInfoResponse> {
        Ok(Response::new(self.0.info()))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Reply<NodeGetCapabilitiesResponse> {
        let capability = |feature: &NodeFeature| NodeServiceCapability { rpc: Some(Rpc { r#type: (*feature).into() }) };
        let capabilities = P::FEATURES.iter().map(capability).collect();
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Reply<Done> {
        self.run(|plugin| plugin.stage(request.into_inner())).await
    }

    async fn node_unstage_volume(&self, request: Request<NodeUnstageVolumeRequest>) -> Reply<Done> {
        self.run(move |plugin| plugin.unstage(Path::new(&request.get_ref().staging_target_path))).await
    }

    async fn node_publish_volume(&self, request: Request<NodePublishVolumeRequest>) -> Reply<Done> {
        self.run(|plugin| {
            fs::create_dir_all(&request.get_ref().target_path)?;
            plugin.publish(request.into_inner())
        })
        .await
    }

    async fn node_unpublish_volume(&self, request: Request<NodeUnpublishVolumeRequest>) -> Reply<Done> {
        self.run(move |_| unmount(Path::new(&request.get_ref().target_path))).await
    }

    async fn node_expand_volume(&self, request: Request<NodeExpandVolumeRequest>) -> Reply<Done> {
        self.run(|plugin| plugin.expand(request.into_inner())).await
    }
}
