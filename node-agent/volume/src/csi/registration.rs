//! Finds node plugins by their sockets in `<kubelet dir>/plugins_registry`, as the kubelet does.
//!
//! A plugin can be called as soon as it has answered, so volumes are unmounted without the control plane. It is told
//! that it is registered once the CSINode shows it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::time::{Instant, timeout};
use tonic::Status;
use trellis_client::Error as ApiError;
use trellis_model::{names, node_labels};
use trellis_proto::csi::node::node_client::NodeClient;
use trellis_proto::csi::node::{NodeGetCapabilitiesRequest, NodeGetInfoRequest};
use trellis_proto::csi::registration::registration_client::RegistrationClient;
use trellis_proto::csi::registration::{InfoRequest, RegistrationStatus};

use super::Csi;
use super::plugin::{Plugin, channel};

const REGISTRY: &str = "plugins_registry";
const SCAN_PERIOD: Duration = Duration::from_secs(1);
/// The CSINode is deleted with the Node, and must then be created again.
const REPORT_PERIOD: Duration = Duration::from_secs(30);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_SOCKETS: usize = 64;
const MAX_NAME_BYTES: usize = 63;
const MAX_NODE_ID_BYTES: usize = 256;
/// The delay after a failed registration doubles between these.
const FIRST_RETRY: Duration = Duration::from_millis(250);
const LONGEST_RETRY: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("plugins of type {0:?} are not supported")]
    Type(String),
    #[error("the plugin does not support CSI 1.x")]
    Version,
    #[error("{0:?} is not a valid driver name")]
    Name(String),
    #[error("the node ID must have 1 to {MAX_NODE_ID_BYTES} bytes")]
    NodeId,
    #[error("a node cannot give itself the topology label {0}={1}")]
    Label(String, String),
    #[error("the driver reports the topology {key}={reported}, but the Node has the label {key}={actual}")]
    Collision { key: String, reported: String, actual: String },
    #[error("{}", .0.message())]
    Call(Box<Status>),
    #[error("cannot ask the plugin for its name: {}", .0.message())]
    Unreachable(Box<Status>),
    #[error("no answer within {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Address(#[from] tonic::transport::Error),
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        Self::Call(Box::new(status))
    }
}

/// A socket file. A plugin that restarts creates a new one. Ordered by age.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    changed: (i64, i64),
    inode: u64,
    path: PathBuf,
}

enum State {
    /// To be tried at this time.
    Unregistered(Instant),
    Answered(Arc<Plugin>),
    Registered(Arc<Plugin>),
    /// A device plugin, which the device manager registers.
    Foreign,
}

struct Entry {
    state: State,
    retry_delay: Duration,
}

impl Entry {
    fn plugin(&self) -> Option<Arc<Plugin>> {
        match &self.state {
            State::Unregistered(_) | State::Foreign => None,
            State::Answered(plugin) | State::Registered(plugin) => Some(Arc::clone(plugin)),
        }
    }

    async fn refuse(&mut self, socket: &Socket, refusal: &Refusal) {
        tracing::warn!(socket = %socket.path.display(), error = %refusal, "cannot register a plugin; will retry");
        self.state = State::Unregistered(Instant::now() + self.retry_delay);
        self.retry_delay = (self.retry_delay * 2).min(LONGEST_RETRY);
        // The socket may belong to a new registrar by now, which would exit.
        if !matches!(refusal, Refusal::Unreachable(_) | Refusal::Timeout) {
            notify(socket, RegistrationStatus { plugin_registered: false, error: refusal.to_string() }).await;
        }
    }
}

pub(super) async fn run(csi: &Csi) {
    // Drivers mount these as hostPath volumes of type Directory.
    for name in [REGISTRY, "plugins", "pods"] {
        let path = csi.kubelet_dir.join(name);
        if let Err(error) = fs::DirBuilder::new().recursive(true).mode(0o750).create(&path) {
            tracing::warn!(%error, path = %path.display(), "cannot create a directory that CSI drivers need");
        }
    }
    let mut entries: BTreeMap<Socket, Entry> = BTreeMap::new();
    let mut report_at = Some(Instant::now());
    loop {
        let sockets = scan(&csi.kubelet_dir.join(REGISTRY));
        let is_lost = |(socket, entry): (&Socket, &Entry)| entry.plugin().is_some() && !sockets.contains(socket);
        let mut has_changed = entries.iter().any(is_lost);
        entries.retain(|socket, _| sockets.contains(socket));
        for socket in sockets {
            let new = Entry { state: State::Unregistered(Instant::now()), retry_delay: FIRST_RETRY };
            entries.entry(socket).or_insert(new);
        }
        has_changed |= contact_due(&mut entries).await;
        csi.plugins.replace(entries.values().filter_map(Entry::plugin));
        if has_changed || report_at.is_some_and(|at| at <= Instant::now()) {
            report_at = match report(csi, &mut entries).await {
                Ok(()) => (!entries.is_empty()).then(|| Instant::now() + REPORT_PERIOD),
                Err(error) => {
                    if entries.values().any(|entry| matches!(entry.state, State::Answered(_))) {
                        tracing::warn!(%error, "cannot report this node's CSI drivers; will retry");
                    }
                    Some(Instant::now())
                }
            };
        }
        trellis_proto::thread::tick(SCAN_PERIOD).await;
    }
}

/// The plugins that answer now, oldest first. They are not told that they are registered.
pub(super) async fn find_all(kubelet_dir: &Path, within: Duration) -> Vec<Arc<Plugin>> {
    let mut sockets = scan(&kubelet_dir.join(REGISTRY));
    sockets.sort();
    let attempts = sockets.iter().map(|socket| timeout(within, handshake(&socket.path)));
    futures::future::join_all(attempts).await.into_iter().flatten().flatten().map(Arc::new).collect()
}

fn scan(directory: &Path) -> Vec<Socket> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let sockets = visible.filter_map(|entry| {
        let metadata = entry.metadata().ok().filter(|metadata| metadata.file_type().is_socket())?;
        Some(Socket { changed: (metadata.mtime(), metadata.mtime_nsec()), inode: metadata.ino(), path: entry.path() })
    });
    sockets.take(MAX_SOCKETS).collect()
}

/// Returns whether a plugin has answered.
async fn contact_due(entries: &mut BTreeMap<Socket, Entry>) -> bool {
    let mut attempts = Vec::new();
    for (socket, entry) in entries {
        if matches!(entry.state, State::Unregistered(at) if at <= Instant::now()) {
            attempts.push(contact(socket, entry));
        }
    }
    futures::future::join_all(attempts).await.contains(&true)
}

async fn contact(socket: &Socket, entry: &mut Entry) -> bool {
    match timeout(HANDSHAKE_TIMEOUT, handshake(&socket.path)).await.unwrap_or(Err(Refusal::Timeout)) {
        Ok(plugin) => entry.state = State::Answered(Arc::new(plugin)),
        Err(Refusal::Type(kind)) if kind == "DevicePlugin" => entry.state = State::Foreign,
        Err(refusal) => entry.refuse(socket, &refusal).await,
    }
    entry.plugin().is_some()
}

async fn handshake(socket: &Path) -> Result<Plugin, Refusal> {
    let offer = RegistrationClient::new(channel(socket)?).get_info(InfoRequest {}).await;
    let offer = offer.map_err(|status| Refusal::Unreachable(Box::new(status)))?.into_inner();
    if offer.r#type != "CSIPlugin" {
        return Err(Refusal::Type(offer.r#type));
    }
    if !offer.supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
        return Err(Refusal::Version);
    }
    if offer.name.len() > MAX_NAME_BYTES || !names::check_dns1123_subdomain(&offer.name.to_lowercase()).is_empty() {
        return Err(Refusal::Name(offer.name));
    }
    let endpoint = offer.endpoint.trim_start_matches("unix://");
    let channel = channel(if endpoint.is_empty() { socket } else { Path::new(endpoint) })?;
    let mut client = NodeClient::new(channel.clone());
    let info = client.node_get_info(NodeGetInfoRequest {}).await?.into_inner();
    let capabilities = client.node_get_capabilities(NodeGetCapabilitiesRequest {}).await?.into_inner().capabilities;
    let features = capabilities.iter().filter_map(|capability| Some(capability.rpc.as_ref()?.r#type())).collect();
    let plugin = Plugin { name: offer.name, info, features, channel };
    if !(1..=MAX_NODE_ID_BYTES).contains(&plugin.info.node_id.len()) {
        return Err(Refusal::NodeId);
    }
    Ok(plugin)
}

/// A label that the API would refuse must not keep the other drivers from being reported.
fn check_topology(plugin: &Plugin, node: &Node) -> Result<(), Refusal> {
    for (key, reported) in plugin.topology() {
        let is_valid = names::check_qualified_name(key).is_empty() && names::check_label_value(reported).is_empty();
        match node.metadata.labels.as_ref().and_then(|labels| labels.get(key)) {
            Some(actual) if actual != reported => {
                return Err(Refusal::Collision {
                    key: key.clone(),
                    reported: reported.clone(),
                    actual: actual.clone(),
                });
            }
            None if !is_valid || node_labels::is_restricted(key) => {
                return Err(Refusal::Label(key.clone(), reported.clone()));
            }
            _ => {}
        }
    }
    Ok(())
}

async fn report(csi: &Csi, entries: &mut BTreeMap<Socket, Entry>) -> Result<(), ApiError> {
    let node = csi.read_node().await?;
    for (socket, entry) in entries.iter_mut() {
        if let State::Answered(plugin) = &entry.state
            && let Err(refusal) = check_topology(plugin, &node)
        {
            entry.refuse(socket, &refusal).await;
        }
    }
    csi.plugins.replace(entries.values().filter_map(Entry::plugin));
    csi.report_drivers(node).await?;
    for (socket, entry) in entries {
        if let State::Answered(plugin) = &entry.state {
            tracing::info!(driver = plugin.name, "registered a CSI driver");
            entry.state = State::Registered(Arc::clone(plugin));
            notify(socket, RegistrationStatus { plugin_registered: true, error: String::new() }).await;
            csi.released.notify_one();
        }
    }
    Ok(())
}

/// A registrar that is told of a failure exits without an answer.
async fn notify(socket: &Socket, status: RegistrationStatus) {
    let Ok(channel) = channel(&socket.path) else { return };
    drop(timeout(HANDSHAKE_TIMEOUT, RegistrationClient::new(channel).notify_registration_status(status)).await);
}
