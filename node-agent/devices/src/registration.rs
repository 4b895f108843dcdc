//! The two ways in which a plugin registers: by a call to `device-plugins/kubelet.sock`, or by a socket of its own in
//! `plugins_registry`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};
use trellis_model::devices::is_extended_resource;
use trellis_proto::csi::registration::registration_client::RegistrationClient;
use trellis_proto::csi::registration::{InfoRequest, RegistrationStatus};

use crate::api::registration_server::{Registration, RegistrationServer};
use crate::api::{AGENT_SOCKET, DIRECTORY, Empty, RegisterRequest, VERSION};
use crate::plugin::{self, Plugin, with_timeout};
use crate::{Manager, authority};

const REGISTRY: &str = "plugins_registry";
const PLUGIN_TYPE: &str = "DevicePlugin";
const SCAN_PERIOD: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_SOCKETS: usize = 128;

impl Manager {
    /// Accepts plugins, forever.
    pub async fn serve(self: Arc<Self>) {
        tokio::select! {
            never = listen(&self) => match never {},
            never = watch_registry(&self) => match never {},
        }
    }
}

async fn listen(manager: &Arc<Manager>) -> Infallible {
    let directory = manager.kubelet_dir.join(DIRECTORY);
    loop {
        if let Err(error) = accept_plugins(manager, &directory).await {
            tracing::warn!(%error, directory = %directory.display(), "cannot accept device plugins; will retry");
        }
        tokio::time::sleep(LISTEN_RETRY_DELAY).await;
    }
}

async fn accept_plugins(manager: &Arc<Manager>, directory: &Path) -> io::Result<()> {
    let socket = directory.join(AGENT_SOCKET);
    if UnixStream::connect(&socket).await.is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another program, such as a kubelet, serves it"));
    }
    fs::DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
    // A plugin registers again when its socket disappears.
    sockets(directory).try_for_each(|socket| remove_socket(&socket.path))?;
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;
    let connections = UnixListenerStream::new(listener).map(|stream| stream.map(authority::with_valid_headers));
    let service = RegistrationServer::new(Registrar(Arc::clone(manager)));
    Server::builder().serve_with_incoming(service, connections).await.map_err(io::Error::other)
}

/// A plugin that starts at the same time removes its old socket itself.
fn remove_socket(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

struct Registrar(Arc<Manager>);

#[tonic::async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let RegisterRequest { version, endpoint, resource_name } = request.into_inner();
        if !Path::new(&endpoint).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            return Err(Status::invalid_argument(format!("endpoint {endpoint:?} is not a socket in {DIRECTORY}")));
        }
        let socket = self.0.kubelet_dir.join(DIRECTORY).join(endpoint);
        register(&self.0, resource_name, &[version], &socket).await?;
        Ok(Response::new(Empty {}))
    }
}

async fn register(manager: &Arc<Manager>, resource: String, versions: &[String], socket: &Path) -> Result<(), Status> {
    let outcome = if !versions.iter().any(|version| version == VERSION) {
        Err(Status::invalid_argument(format!("the API versions {versions:?} are not supported; use {VERSION}")))
    } else if !is_extended_resource(&resource) {
        Err(Status::invalid_argument(format!("{resource:?} is not an extended resource name like example.com/gpu")))
    } else {
        match Plugin::connect(resource.clone(), socket).await {
            Ok(plugin) => manager.add_plugin(plugin),
            Err(status) => Err(Status::unavailable(format!("cannot call {}: {}", socket.display(), status.message()))),
        }
    };
    outcome.inspect_err(|status| tracing::warn!(?resource, error = status.message(), "refused a device plugin"))
}

/// A plugin that restarts creates a new file at the same path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    path: PathBuf,
    inode: u64,
    modified: (i64, i64),
}

fn sockets(directory: &Path) -> impl Iterator<Item = Socket> {
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(|entry| {
        let metadata = entry.metadata().ok().filter(|metadata| metadata.file_type().is_socket())?;
        Some(Socket { path: entry.path(), inode: metadata.ino(), modified: (metadata.mtime(), metadata.mtime_nsec()) })
    })
}

async fn watch_registry(manager: &Arc<Manager>) -> Infallible {
    let mut known: BTreeMap<Socket, JoinHandle<()>> = BTreeMap::new();
    loop {
        let mut earlier = std::mem::take(&mut known);
        for socket in sockets(&manager.kubelet_dir.join(REGISTRY)).take(MAX_SOCKETS) {
            let start = || tokio::spawn(contact(Arc::clone(manager), socket.path.clone()));
            let task = earlier.remove(&socket).unwrap_or_else(start);
            known.insert(socket, task);
        }
        earlier.values().for_each(JoinHandle::abort);
        trellis_proto::thread::tick(SCAN_PERIOD).await;
    }
}

/// Tries until the plugin is registered, is invalid, or turns out to be of another type.
async fn contact(manager: Arc<Manager>, socket: PathBuf) {
    while handshake(&manager, &socket).await.is_err_and(|status| status.code() != Code::InvalidArgument) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn handshake(manager: &Arc<Manager>, socket: &Path) -> Result<(), Status> {
    let mut client = RegistrationClient::new(plugin::channel(socket)?);
    let info = with_timeout(client.get_info(InfoRequest {})).await?;
    if info.r#type != PLUGIN_TYPE {
        return Ok(());
    }
    let endpoint = if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) };
    let outcome = register(manager, info.name, &info.supported_versions, endpoint).await;
    let error = outcome.as_ref().err().map(|status| status.message().to_owned()).unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: outcome.is_ok(), error };
    // A plugin that is told of a failure may exit without an answer.
    drop(with_timeout(client.notify_registration_status(status)).await);
    outcome
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_socket_that_its_plugin_has_just_removed_is_no_error() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::net::UnixListener::bind(directory.path().join("plugin.sock")).unwrap();
        let listed = sockets(directory.path()).next().unwrap();
        for _ in 0..2 {
            remove_socket(&listed.path).unwrap();
            assert!(!listed.path.exists());
        }
        assert!(remove_socket(directory.path()).is_err());
    }
}
