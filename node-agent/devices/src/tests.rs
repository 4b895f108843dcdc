//! The manager with the test plugin, over real sockets.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ContainerStatus, Node, Pod, PodStatus};
use prost::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};
use trellis_model::devices;
use trellis_proto::csi::registration::{self as registry, registration_server};

use crate::api::RegisterRequest;
use crate::api::device_plugin_server::DevicePluginServer;
use crate::authority::{frame, header_block};
use crate::test_plugin::TestPlugin;
use crate::{Claim, DeviceError, Manager};

const RESOURCE: &str = "example.com/gpu";

/// Stands for a process: dropping it closes all of its connections.
fn process() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn start_agent(root: &Path) -> (Runtime, Arc<Manager>) {
    let (runtime, manager) = (process(), Manager::open(root, &root.join("pods")));
    runtime.spawn(Arc::clone(&manager).serve());
    (runtime, manager)
}

fn plugin(root: &Path) -> TestPlugin {
    let ids = ["a", "b", "c"].map(str::to_owned).into();
    TestPlugin { resource: RESOURCE.into(), ids, host_path: "/dev/null".into(), unhealthy_dir: root.to_owned() }
}

fn start_plugin(root: &Path) -> Runtime {
    let (runtime, root) = (process(), root.to_owned());
    runtime.spawn(async move { plugin(&root).run(&root).await });
    runtime
}

fn pod(uid: &str, count: u32) -> Pod {
    let limits = json!({RESOURCE: count.to_string(), "example.com/license": "1"});
    let spec = json!({"containers": [{"name": "c", "resources": {"limits": limits}}]});
    serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap()
}

fn claim() -> Claim {
    Claim { plugin_resources: [RESOURCE.to_owned()].into(), nvidia_handler: false }
}

fn held(manager: &Manager, uid: &str) -> String {
    let container = ContainerStatus { name: "c".into(), ..ContainerStatus::default() };
    let mut status = PodStatus { container_statuses: Some(vec![container]), ..PodStatus::default() };
    manager.describe(uid, &mut status);
    let pod = Pod { status: Some(status), ..Pod::default() };
    devices::held_by(&pod).iter().map(|held| format!("{}={}", held.id, held.health)).collect::<Vec<_>>().join(" ")
}

/// Reports into `node`, and returns the capacity and the number of healthy devices.
fn report(manager: &Manager, node: &mut Node) -> Option<(i64, i64)> {
    let report = manager.report();
    report.annotate(node);
    let resources: Vec<String> = devices::plugins(&node.metadata).into_keys().collect();
    report.count(&resources, node.status.get_or_insert_default());
    devices::of_node(node).first().map(|devices| (devices.capacity, devices.healthy))
}

#[track_caller]
fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn allocations_are_exclusive_and_survive_restarts() {
    let (directory, mut node) = (tempfile::tempdir().unwrap(), Node::default());
    let root = directory.path();
    let (agent, manager) = start_agent(root);
    let running_plugin = start_plugin(root);
    agent.block_on(manager.allocate(&pod("one", 1), &claim())).unwrap();
    agent.block_on(manager.allocate(&pod("two", 1), &claim())).unwrap();
    assert_eq!([held(&manager, "one"), held(&manager, "two")], ["c=Healthy", "b=Healthy"], "the plugin's preference");
    let refused = agent.block_on(manager.allocate(&pod("big", 2), &claim()));
    assert!(matches!(refused, Err(DeviceError::Shortage { requested: 2, available: 1, .. })), "{refused:?}");
    manager.release("big");
    let mut env = Vec::new();
    agent.block_on(manager.pre_start("one", "c")).unwrap().add_variables(&mut env);
    assert_eq!(env, [("TEST_DEVICES".to_owned(), "c".to_owned())]);

    fs::write(root.join("c"), "").unwrap();
    wait_until(|| report(&manager, &mut node) == Some((3, 2)));
    assert_eq!(held(&manager, "one"), "c=Unhealthy");
    assert_eq!(devices::plugins(&node.metadata)[RESOURCE].unhealthy, ["c"]);
    assert!(agent.block_on(manager.pre_start("one", "c")).unwrap_err().to_string().contains("PreStartContainer"));

    drop(running_plugin);
    wait_until(|| report(&manager, &mut node) == Some((3, 0)));
    assert_eq!(held(&manager, "two"), "b=Unknown");

    // A reboot, after which the Pods wait for the plugin.
    drop(agent);
    let (agent, manager) = start_agent(root);
    assert_eq!(report(&manager, &mut node), Some((0, 0)));
    let _plugin = start_plugin(root);
    agent.block_on(manager.allocate(&pod("two", 1), &Claim::default())).unwrap();
    agent.block_on(manager.allocate(&pod("one", 1), &Claim::default())).unwrap();
    assert_eq!([held(&manager, "one"), held(&manager, "two")], ["a=Healthy", "b=Healthy"], "c is replaced");

    // The plugin registers again by itself, and a Pod whose directory is gone holds nothing.
    drop(agent);
    let (agent, manager) = start_agent(root);
    assert!(agent.block_on(manager.allocate(&pod("new", 1), &claim())).is_err());
    fs::remove_dir_all(root.join("pods/one")).unwrap();
    agent.block_on(manager.allocate(&pod("new", 1), &claim())).unwrap();
    assert_eq!(held(&manager, "new"), "a=Healthy");
}

#[test]
fn a_resource_leaves_the_annotation_with_the_capacity() {
    let directory = tempfile::tempdir().unwrap();
    let manager = Manager::open(directory.path(), directory.path());
    let annotations = json!({devices::ANNOTATION: json!({RESOURCE: {"registered": true}}).to_string()});
    let node = json!({"metadata": {"annotations": annotations}, "status": {"capacity": {RESOURCE: "3"}}});
    let mut node: Node = serde_json::from_value(node).unwrap();
    assert_eq!(report(&manager, &mut node), Some((0, 0)));
    node.status = None;
    assert_eq!(report(&manager, &mut node), None);
}

#[test]
fn a_pod_with_an_unreadable_record_does_not_start_without_its_devices() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir_all(directory.path().join("pods/one")).unwrap();
    fs::write(directory.path().join("pods/one/devices.json"), "{").unwrap();
    let (agent, manager) = start_agent(directory.path());
    assert!(matches!(agent.block_on(manager.pre_start("one", "c")), Err(DeviceError::Corrupt(_))));
}

/// Registers as a Go client does, with the socket's path as the authority. Returns the types of the response's frames.
async fn register_raw(root: &Path, request: &RegisterRequest) -> Vec<u8> {
    let block = header_block(&[(":authority", "/var/lib/kubelet/device-plugins/kubelet.sock")]);
    let message = request.encode_to_vec();
    let body = [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat();
    let frames = [frame(4, 0, 0, &[]), frame(1, 0, 1, &block[..5]), frame(9, 4, 1, &block[5..]), frame(0, 1, 1, &body)];
    let mut stream = UnixStream::connect(root.join("device-plugins/kubelet.sock")).await.unwrap();
    stream.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frames.concat()].concat()).await.unwrap();
    let mut kinds = Vec::new();
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        stream.read_exact(&mut vec![0; usize::from(header[2])]).await.unwrap();
        if header[8] == 1 {
            kinds.push(header[3]);
            if header[3] == 3 || header[4] & 1 == 1 {
                return kinds;
            }
        }
    }
}

struct Announcer;

#[tonic::async_trait]
impl registration_server::Registration for Announcer {
    async fn get_info(&self, _: Request<registry::InfoRequest>) -> Result<Response<registry::PluginInfo>, Status> {
        let (name, supported_versions) = (RESOURCE.into(), vec!["v1beta1".into()]);
        let info =
            registry::PluginInfo { r#type: "DevicePlugin".into(), name, supported_versions, ..Default::default() };
        Ok(Response::new(info))
    }

    async fn notify_registration_status(
        &self,
        _: Request<registry::RegistrationStatus>,
    ) -> Result<Response<registry::RegistrationStatusResponse>, Status> {
        Ok(Response::new(registry::RegistrationStatusResponse {}))
    }
}

/// Serves the plugin without registering it.
fn serve_at(runtime: &Runtime, root: &Path, socket: &str) {
    let _entered = runtime.enter();
    let connections = UnixListenerStream::new(UnixListener::bind(root.join(socket)).unwrap());
    let router = tonic::transport::Server::builder()
        .add_service(DevicePluginServer::new(plugin(root)))
        .add_service(registration_server::RegistrationServer::new(Announcer));
    runtime.spawn(router.serve_with_incoming(connections));
}

#[test]
fn a_go_client_registers_and_invalid_requests_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let (agent, manager) = start_agent(root);
    wait_until(|| root.join("device-plugins/kubelet.sock").exists());
    serve_at(&agent, root, "device-plugins/p.sock");
    for (version, endpoint, resource, is_valid) in [
        ("v1alpha", "p.sock", RESOURCE, false),
        ("v1beta1", "p.sock", "cpu", false),
        ("v1beta1", "p.sock", "kubernetes.io/gpu", false),
        ("v1beta1", "../device-plugins/p.sock", RESOURCE, false),
        ("v1beta1", "absent.sock", RESOURCE, false),
        ("v1beta1", "p.sock", RESOURCE, true),
    ] {
        let request =
            RegisterRequest { version: version.into(), endpoint: endpoint.into(), resource_name: resource.into() };
        // Headers, data and trailers; an error has only trailers.
        let expected: &[u8] = if is_valid { &[1, 0, 1] } else { &[1] };
        assert_eq!(agent.block_on(register_raw(root, &request)), expected, "{request:?}");
        assert_eq!(manager.knows_resource(resource), is_valid);
    }
}

#[test]
fn a_plugin_is_found_in_the_registry_directory() {
    let (directory, running_plugin) = (tempfile::tempdir().unwrap(), process());
    fs::create_dir(directory.path().join("plugins_registry")).unwrap();
    serve_at(&running_plugin, directory.path(), "plugins_registry/p.sock");
    let (_agent, manager) = start_agent(directory.path());
    wait_until(|| report(&manager, &mut Node::default()) == Some((3, 3)));
}

/// See `tests/fixtures/README.md`.
#[test]
fn a_released_allocation_opens() {
    use crate::record::Record;
    let pods = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/level-5/node-agent/pods");
    let record = Record::read(&Record::path(&pods, "42297472-a5fe-4071-809f-583250682f03")).unwrap().unwrap();
    let grant = &record.grants[0];
    assert_eq!((&*grant.container, &*grant.resource), ("web", "trellis.dev/test-device"));
    assert!(grant.needs_pre_start && grant.ids.contains("test-1"));
    assert_eq!(grant.env["TEST_DEVICES"], "test-1");
    assert_eq!(grant.edits.device_nodes[0].host_path, Some("/dev/fuse".into()));
}
