//! The mounter against a driver that writes files instead of mounting, so that no test needs root.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tonic::{Code, Request, Response, Status};
use trellis_proto::csi::node::node_server::{Node, NodeServer};
use trellis_proto::csi::node::*;

use super::CsiError;
use super::mounter::{Mounter, Parameters, Target};
use super::plugin::{Plugin, Plugins, channel};
use super::record::{Publication, VolumeId};

type Reply<T> = Result<Response<T>, Status>;

#[derive(Default)]
struct Driver {
    calls: Mutex<Vec<&'static str>>,
    /// Reports success without doing anything.
    is_lazy: AtomicBool,
    /// Does its work, but reports a timeout.
    times_out: AtomicBool,
    /// Fails this call without doing anything.
    refuses: Mutex<Option<(&'static str, Code)>>,
}

impl Driver {
    fn call(&self, name: &'static str, work: impl FnOnce()) -> Reply<Done> {
        self.calls.lock().unwrap().push(name);
        if let Some((_, code)) = self.refuses.lock().unwrap().filter(|(refused, _)| *refused == name) {
            return Err(Status::new(code, "refused"));
        }
        if !self.is_lazy.load(Ordering::Relaxed) {
            work();
        }
        match self.times_out.load(Ordering::Relaxed) {
            true => Err(Status::deadline_exceeded("slow")),
            false => Ok(Response::new(Done {})),
        }
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Reply<NodeGetInfoResponse> {
        Ok(Response::new(NodeGetInfoResponse::default()))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Reply<NodeGetCapabilitiesResponse> {
        Ok(Response::new(NodeGetCapabilitiesResponse::default()))
    }

    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Reply<Done> {
        self.call("stage", || assert!(Path::new(&request.get_ref().staging_target_path).is_dir()))
    }

    async fn node_unstage_volume(&self, _: Request<NodeUnstageVolumeRequest>) -> Reply<Done> {
        self.call("unstage", || ())
    }

    async fn node_publish_volume(&self, request: Request<NodePublishVolumeRequest>) -> Reply<Done> {
        let target = PathBuf::from(request.into_inner().target_path);
        fs::create_dir_all(&target).unwrap();
        self.call("publish", || fs::write(target.join("data"), "precious").unwrap())
    }

    async fn node_unpublish_volume(&self, request: Request<NodeUnpublishVolumeRequest>) -> Reply<Done> {
        self.call("unpublish", || drop(fs::remove_dir_all(&request.get_ref().target_path)))
    }

    async fn node_expand_volume(&self, _: Request<NodeExpandVolumeRequest>) -> Reply<Done> {
        self.call("expand", || ())
    }
}

struct Fixture {
    dir: tempfile::TempDir,
    driver: Arc<Driver>,
    plugins: Plugins,
    mounter: Mounter,
    id: VolumeId,
}

impl Fixture {
    fn new() -> Self {
        let (dir, driver) = (tempfile::tempdir().unwrap(), Arc::new(Driver::default()));
        let socket = dir.path().join("csi.sock");
        let incoming =
            tokio_stream::wrappers::UnixListenerStream::new(tokio::net::UnixListener::bind(&socket).unwrap());
        let service = NodeServer::from_arc(Arc::clone(&driver));
        tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
        let (plugins, features) = (Plugins::default(), vec![NodeFeature::StageUnstageVolume]);
        let (info, channel) = (NodeGetInfoResponse::default(), channel(&socket).unwrap());
        plugins.replace([Arc::new(Plugin { name: "d".into(), info, features, channel })]);
        let mounter = Mounter::open(dir.path(), &dir.path().join("kubelet"));
        let id = VolumeId { driver: "d".into(), handle: "h".into(), is_inline: false };
        Self { dir, driver, plugins, mounter, id }
    }

    fn restart(&mut self) {
        self.mounter = Mounter::open(self.dir.path(), &self.dir.path().join("kubelet"));
    }

    async fn publish(&self, pod: &str, epoch: &str, fence_seconds: Option<u32>) -> Result<Target, CsiError> {
        let (pod, name, directory) = (pod.to_owned(), "v".to_owned(), "pv".to_owned());
        let publication = Publication { pod, name, directory, fence_seconds, ..Publication::default() };
        let reservation = self.mounter.reserve(&self.id, publication, false).await?;
        let parameters = Parameters { epoch: epoch.to_owned(), ..Parameters::default() };
        self.mounter.publish(&reservation, &self.plugins.get("d").unwrap(), "n1", parameters).await
    }

    async fn fail(&self, call: &'static str, code: Code) {
        *self.driver.refuses.lock().unwrap() = Some((call, code));
        let error = self.publish("a", "1", None).await.unwrap_err();
        assert!(matches!(error, CsiError::Call { code: found, .. } if found == code), "{error}");
        self.calls();
    }

    async fn remove(&self, pod: &str) {
        self.mounter.unpublish(&self.id, pod, &self.plugins).await.unwrap();
        for lock in self.mounter.lock_unused() {
            self.mounter.forget(lock, &self.plugins).await.unwrap();
        }
    }

    fn calls(&self) -> String {
        std::mem::take(&mut *self.driver.calls.lock().unwrap()).join(" ")
    }

    fn in_use(&self) -> Vec<Option<u32>> {
        self.mounter.in_use().into_values().collect()
    }
}

#[tokio::test]
async fn a_volume_is_staged_once_and_is_fenced_only_while_all_its_pods_are() {
    let fixture = Fixture::new();
    fixture.publish("a", "1", Some(15)).await.unwrap();
    assert_eq!(fixture.in_use(), [Some(15)]);
    fixture.publish("b", "1", None).await.unwrap();
    assert_eq!(fixture.in_use(), [None]);
    let expected = fixture.dir.path().join("kubelet/pods/b/volumes/kubernetes.io~csi/pv/mount");
    assert_eq!(fixture.mounter.records.paths("b")["v"], expected);
    fixture.remove("b").await;
    assert_eq!(fixture.in_use(), [Some(15)]);
    fixture.remove("a").await;
    assert_eq!(fixture.calls(), "stage publish publish unpublish unpublish unstage");
    assert!(fixture.in_use().is_empty());
    assert_eq!(fs::read_dir(fixture.dir.path().join("kubelet/pods")).unwrap().count(), 0);
}

#[tokio::test]
async fn a_call_with_an_unknown_outcome_is_undone_after_a_restart() {
    let mut fixture = Fixture::new();
    fixture.publish("a", "1", None).await.unwrap();
    fixture.driver.times_out.store(true, Ordering::Relaxed);
    fixture.publish("b", "1", None).await.unwrap_err();
    assert!(fixture.mounter.records.paths("b").is_empty());
    fixture.driver.times_out.store(false, Ordering::Relaxed);
    fixture.restart();
    assert_eq!(fixture.in_use(), [None]);
    let without_driver = fixture.mounter.unpublish(&fixture.id, "b", &Plugins::default()).await;
    assert!(matches!(without_driver, Err(CsiError::Unregistered(_))));
    fixture.remove("b").await;
    fixture.remove("a").await;
    assert_eq!(fixture.calls(), "stage publish publish unpublish unpublish unstage");
    fixture.restart();
    assert!(fixture.mounter.records.is_empty());
}

#[tokio::test]
async fn a_record_alone_does_not_make_a_volume_ready() {
    let mut fixture = Fixture::new();
    fixture.publish("a", "1", None).await.unwrap();
    assert!(fixture.mounter.is_ready("a", "v").await.unwrap());
    fixture.restart();
    assert!(!fixture.mounter.is_ready("a", "v").await.unwrap());
    fixture.publish("a", "1", None).await.unwrap();
    assert_eq!(fixture.calls(), "stage publish stage publish");

    // As after a reboot: what was a mount is now a plain directory, whatever it holds.
    fixture.mounter.records.lock().values_mut().for_each(|record| record.publications[0].is_mount = true);
    assert!(!fixture.mounter.is_ready("a", "v").await.unwrap());
    assert!(matches!(fixture.publish("a", "1", None).await, Err(CsiError::NothingMounted { .. })));
}

#[tokio::test]
async fn a_driver_that_only_reports_success_is_noticed_and_loses_no_data() {
    let fixture = Fixture::new();
    assert_eq!(fixture.publish("a", "1", None).await.unwrap(), Target::Provided);
    let data = fixture.mounter.records.paths("a")["v"].join("data");
    fixture.driver.is_lazy.store(true, Ordering::Relaxed);
    assert_eq!(fixture.publish("b", "1", None).await.unwrap(), Target::EmptyDirectory);
    assert!(fixture.mounter.is_ready("b", "v").await.unwrap());
    fixture.remove("a").await;
    assert_eq!(fs::read_to_string(data).unwrap(), "precious");
}

#[tokio::test]
async fn a_mount_from_an_earlier_attachment_is_not_reused() {
    let fixture = Fixture::new();
    fixture.publish("old", "1", None).await.unwrap();
    assert!(matches!(fixture.publish("new", "2", None).await, Err(CsiError::StaleMount(pod)) if pod == "old"));
    fixture.remove("old").await;
    fixture.publish("new", "2", None).await.unwrap();
    assert_eq!(fixture.calls(), "stage publish unpublish unstage stage publish");
}

#[tokio::test]
async fn a_call_that_ended_in_a_final_error_is_not_undone() {
    for (failures, undone) in [
        (vec![("stage", Code::NotFound)], ""),
        (vec![("stage", Code::Aborted)], "unstage"),
        (vec![("stage", Code::DeadlineExceeded), ("stage", Code::Internal)], ""),
        (vec![("publish", Code::NotFound)], "unstage"),
        (vec![("publish", Code::Unavailable), ("publish", Code::Unknown)], "unstage"),
        (vec![("publish", Code::NotFound), ("publish", Code::ResourceExhausted)], "unpublish unstage"),
        (vec![("publish", Code::NotFound), ("stage", Code::NotFound)], "unstage"),
    ] {
        let mut fixture = Fixture::new();
        for (call, code) in &failures {
            fixture.fail(call, *code).await;
        }
        fixture.restart();
        assert_eq!(fixture.in_use().is_empty(), undone.is_empty(), "{failures:?}");
        fixture.remove("a").await;
        assert_eq!(fixture.calls(), undone, "{failures:?}");
        assert!(!fixture.dir.path().join("kubelet/pods/a").exists(), "{failures:?}");
    }
    let broken_connection = Status::from_error(Box::new(std::io::Error::other("reset")));
    assert!(!super::plugin::is_final(&broken_connection));
}

#[tokio::test]
async fn a_final_error_does_not_cancel_an_earlier_success() {
    let mut fixture = Fixture::new();
    fixture.publish("a", "1", None).await.unwrap();
    fixture.fail("publish", Code::Internal).await;
    assert!(fixture.mounter.is_ready("a", "v").await.unwrap());
    fixture.restart();
    for call in ["publish", "publish", "stage"] {
        fixture.fail(call, Code::Internal).await;
    }
    fixture.remove("a").await;
    assert_eq!(fixture.calls(), "unpublish unstage");
}

#[tokio::test]
async fn a_volume_that_a_shutdown_has_released_is_not_in_use_until_it_is_mounted_again() {
    let mut fixture = Fixture::new();
    fixture.publish("a", "1", None).await.unwrap();
    fixture.publish("b", "1", None).await.unwrap();
    fixture.calls();

    *fixture.driver.refuses.lock().unwrap() = Some(("unstage", Code::Internal));
    fixture.mounter.release(&fixture.id, &fixture.plugins).await.unwrap_err();
    assert_eq!((fixture.calls().as_str(), fixture.in_use().len()), ("unpublish unpublish unstage", 1));

    *fixture.driver.refuses.lock().unwrap() = None;
    fixture.mounter.release(&fixture.id, &fixture.plugins).await.unwrap();
    fixture.restart();
    assert!(fixture.in_use().is_empty());
    fixture.calls();
    fixture.publish("a", "1", None).await.unwrap();
    assert_eq!((fixture.calls().as_str(), fixture.in_use().len()), ("stage publish", 1));
}
