//! A small device plugin for labs and tests. Every device that it offers is the same device node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::api::device_plugin_server::{DevicePlugin, DevicePluginServer};
use crate::api::registration_client::RegistrationClient;
use crate::api::{
    AGENT_SOCKET, AllocateReply, AllocateRequest, ContainerSetup, DIRECTORY, Device, DeviceIds, DeviceList, DeviceSpec,
    Empty, HEALTHY, Options, PreferenceReply, PreferenceRequest, RegisterRequest, VERSION,
};
use crate::plugin::{channel, with_timeout};

/// Lists a container's devices, separated by commas.
pub(crate) const VARIABLE: &str = "TEST_DEVICES";
const SOCKET: &str = "trellis-test.sock";
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// A container finds the device with the ID `ID` at `/dev/ID`.
#[derive(Clone, Debug)]
pub struct TestPlugin {
    /// The extended resource.
    pub resource: String,
    /// The IDs of the devices.
    pub ids: Vec<String>,
    /// The device node behind them.
    pub host_path: PathBuf,
    /// A device is unhealthy while this directory has a file that is named after it.
    pub unhealthy_dir: PathBuf,
}

impl TestPlugin {
    /// Serves forever, and registers again whenever the agent restarts.
    pub async fn run(self, kubelet_dir: &Path) {
        let (plugin, directory) = (Arc::new(self), kubelet_dir.join(DIRECTORY));
        let mut last_error = String::new();
        loop {
            let error = serve(&plugin, &directory).await.err().map(|error| error.to_string()).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                eprintln!("cannot register with the node agent; will retry: {error}");
            }
            last_error = error;
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    fn list(&self) -> DeviceList {
        let device = |id: &String| {
            let health = if self.unhealthy_dir.join(id).exists() { "Unhealthy" } else { HEALTHY };
            Device { id: id.clone(), health: health.to_owned() }
        };
        DeviceList { devices: self.ids.iter().map(device).collect() }
    }

    fn set_up(&self, DeviceIds { ids }: DeviceIds) -> ContainerSetup {
        let device = |id: &String| DeviceSpec {
            container_path: format!("/dev/{id}"),
            host_path: self.host_path.display().to_string(),
            permissions: "rw".to_owned(),
        };
        let envs = [(VARIABLE.to_owned(), ids.join(","))].into();
        ContainerSetup { envs, devices: ids.iter().map(device).collect(), ..ContainerSetup::default() }
    }
}

/// Returns when the agent has removed the plugin's socket.
async fn serve(plugin: &Arc<TestPlugin>, directory: &Path) -> io::Result<()> {
    let socket = directory.join(SOCKET);
    drop(fs::remove_file(&socket));
    let connections = UnixListenerStream::new(UnixListener::bind(&socket)?);
    let server = Server::builder().serve_with_incoming(DevicePluginServer::from_arc(Arc::clone(plugin)), connections);
    let registered = async {
        let (version, endpoint) = (VERSION.to_owned(), SOCKET.to_owned());
        let request = RegisterRequest { version, endpoint, resource_name: plugin.resource.clone() };
        with_timeout(RegistrationClient::new(channel(&directory.join(AGENT_SOCKET))?).register(request)).await?;
        while socket.exists() {
            tokio::time::sleep(POLL_PERIOD).await;
        }
        Ok::<_, Status>(())
    };
    tokio::select! {
        served = server => served.map_err(io::Error::other),
        registered = registered => registered.map_err(|status| io::Error::other(status.message().to_owned())),
    }
}

#[tonic::async_trait]
impl DevicePlugin for TestPlugin {
    type ListAndWatchStream = ReceiverStream<Result<DeviceList, Status>>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> Result<Response<Options>, Status> {
        Ok(Response::new(Options { pre_start_required: true, get_preferred_allocation_available: true }))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let (plugin, (sender, lists)) = (self.clone(), mpsc::channel(1));
        tokio::spawn(async move {
            let mut sent = None;
            while !sender.is_closed() {
                let list = plugin.list();
                if sent.as_ref() != Some(&list) && sender.send(Ok(list.clone())).await.is_ok() {
                    sent = Some(list);
                }
                tokio::time::sleep(POLL_PERIOD).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(lists)))
    }

    /// Prefers the last devices, which the agent would not choose by itself.
    async fn get_preferred_allocation(
        &self,
        request: Request<PreferenceRequest>,
    ) -> Result<Response<PreferenceReply>, Status> {
        let candidates = request.into_inner().containers.into_iter();
        let containers = candidates.map(|of| DeviceIds { ids: of.available.into_iter().rev().collect() }).collect();
        Ok(Response::new(PreferenceReply { containers }))
    }

    async fn allocate(&self, request: Request<AllocateRequest>) -> Result<Response<AllocateReply>, Status> {
        let containers = request.into_inner().containers.into_iter().map(|ids| self.set_up(ids)).collect();
        Ok(Response::new(AllocateReply { containers }))
    }

    /// A container cannot start on an unhealthy device.
    async fn pre_start_container(&self, request: Request<DeviceIds>) -> Result<Response<Empty>, Status> {
        match request.get_ref().ids.iter().find(|id| self.unhealthy_dir.join(id).exists()) {
            Some(id) => Err(Status::unavailable(format!("device {id} is unhealthy"))),
            None => Ok(Response::new(Empty {})),
        }
    }
}
