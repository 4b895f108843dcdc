//! A store without controllers, and mock agents for the nodes `n1`, `n2` and `n3`.

use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt as _};
use k8s_openapi::api::core::v1::Event;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::ops::{Call, InMemory, Sealer, WriteRequest, encode};
use trellis_base::reader;
use trellis_model::AnyObject;
use trellis_proto::api::node_captures_server::{NodeCaptures, NodeCapturesServer};
use trellis_proto::api::node_trash_server::{NodeTrash, NodeTrashServer};
use trellis_proto::api::node_volumes_server::{NodeVolumes, NodeVolumesServer};
use trellis_proto::api::{
    CaptureReply, CaptureStep, DiscardVolumeReply, DiscardVolumeRequest, ListNodeTrashReply, ListNodeTrashRequest,
    MeasureVolumeRequest, NodeTrashRequest, PurgeTrashReply, ReadVolumesRequest, StageTrashReply, StageTrashRequest,
    VolumeChunk,
};
use trellis_proto::export::ExportReport;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{CertificateAuthority, Key};
use trellis_proto::server::{Listen, listen};
use trellis_proto::tls::{ClientAuth, Credentials, install_crypto, server_config};
use trellis_proto::trash::{Attachment as _, LiveCopy, TrashGaps, TrashSpace};
use trellis_store::raft::Leadership;
use trellis_store::{Command, Op, When};

use super::*;

#[derive(Default)]
pub struct Disk {
    /// Of every volume.
    pub usage: VolumeUsage,
    pub available_inodes: Option<u64>,
    pub report: ExportReport,
    pub trash: Option<TrashSpace>,
    pub gaps: TrashGaps,
    pub live: Option<LiveCopy>,
    /// The proof that came with each call to Discard.
    pub discards: Vec<Option<LiveCopy>>,
    pub transfers: usize,
    /// Takes the calls to Capture. Without it, the agent is too old for them.
    pub captures: Option<mpsc::Sender<CaptureCall>>,
}

#[derive(Clone, Default)]
struct Agent(Arc<Mutex<Disk>>);

#[tonic::async_trait]
impl NodeVolumes for Agent {
    type ReadStream = BoxStream<'static, Result<VolumeChunk, Status>>;

    async fn read(&self, _: Request<ReadVolumesRequest>) -> Result<Response<Self::ReadStream>, Status> {
        self.0.lock().unwrap().transfers += 1;
        let trailers = self.0.lock().unwrap().report.to_trailers();
        Ok(Response::new(futures::stream::iter([Err(trailers)]).boxed()))
    }

    async fn write(&self, request: Request<Streaming<WriteVolumeRequest>>) -> Result<Response<VolumeSummary>, Status> {
        request.into_inner().count().await;
        self.0.lock().unwrap().transfers += 1;
        Ok(Response::new(VolumeSummary::default()))
    }

    async fn measure(&self, request: Request<MeasureVolumeRequest>) -> Result<Response<VolumeUsage>, Status> {
        let disk = self.0.lock().unwrap();
        let mut reply = Response::new(disk.usage.clone());
        if let Some(inodes) = disk.available_inodes {
            reply.metadata_mut().insert(trellis_proto::AVAILABLE_INODES_METADATA, inodes.into());
        }
        let volume = serde_json::from_slice(&request.get_ref().volume).unwrap();
        let device = u64::from(storage::node_path::of_volume(&volume).is_some());
        reply.metadata_mut().insert(trellis_proto::DEVICE_METADATA, device.into());
        disk.trash.iter().for_each(|trash| trash.attach(reply.metadata_mut()));
        disk.live.iter().for_each(|live| live.attach(reply.metadata_mut()));
        disk.report.attach(reply.metadata_mut());
        Ok(reply)
    }

    async fn discard(&self, request: Request<DiscardVolumeRequest>) -> Result<Response<DiscardVolumeReply>, Status> {
        self.0.lock().unwrap().discards.push(LiveCopy::from_metadata(request.metadata()));
        Ok(Response::new(DiscardVolumeReply {}))
    }
}

/// A trash without entries.
#[tonic::async_trait]
impl NodeTrash for Agent {
    type ReadStream = BoxStream<'static, Result<VolumeChunk, Status>>;

    async fn list(&self, _: Request<ListNodeTrashRequest>) -> Result<Response<ListNodeTrashReply>, Status> {
        let mut reply = Response::new(ListNodeTrashReply::default());
        self.0.lock().unwrap().gaps.attach(reply.metadata_mut());
        Ok(reply)
    }

    async fn stage(&self, _: Request<StageTrashRequest>) -> Result<Response<StageTrashReply>, Status> {
        Err(Status::not_found(""))
    }

    async fn read(&self, _: Request<NodeTrashRequest>) -> Result<Response<Self::ReadStream>, Status> {
        Err(Status::not_found(""))
    }

    async fn purge(&self, _: Request<NodeTrashRequest>) -> Result<Response<PurgeTrashReply>, Status> {
        Ok(Response::new(PurgeTrashReply {}))
    }
}

/// The agent's side of a call to Capture.
pub struct CaptureCall {
    pub steps: Streaming<CaptureStep>,
    pub replies: mpsc::Sender<Result<CaptureReply, Status>>,
}

#[tonic::async_trait]
impl NodeCaptures for Agent {
    type CaptureStream = ReceiverStream<Result<CaptureReply, Status>>;

    async fn capture(&self, request: Request<Streaming<CaptureStep>>) -> Result<Response<Self::CaptureStream>, Status> {
        let calls = self.0.lock().unwrap().captures.clone().ok_or_else(|| Status::unimplemented(""))?;
        let (replies, sent) = mpsc::channel(4);
        calls.send(CaptureCall { steps: request.into_inner(), replies }).await.unwrap();
        Ok(Response::new(ReceiverStream::new(sent)))
    }
}

pub fn admin() -> Caller {
    Caller::Peer(Identity::admin())
}

pub(crate) fn move_to(node: &str) -> MoveVolumeRequest {
    MoveVolumeRequest { volume: "pv-data".into(), node: node.into(), ..MoveVolumeRequest::default() }
}

pub struct Bed {
    pub volumes: VolumeOps,
    agents: [Agent; 3],
}

impl Bed {
    /// With the claim `a/data` on `n1`.
    pub async fn start() -> Self {
        install_crypto();
        let ca = CertificateAuthority::create("test").unwrap();
        let credentials = |identity| {
            let issued = ca.issue(&identity).unwrap();
            Credentials::from_pem(ca.certificate_pem(), &issued.pem, &issued.key_pem).unwrap()
        };
        let ops = Ops::new(Arc::new(InMemory::new()), Sealer::new(Key::generate()));
        let volumes = VolumeOps::new(Agents::new(ops, credentials(Identity::Member("m".into()))));
        let bed = Self { volumes, agents: Default::default() };
        bed.apply(Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL));
        bed.create(Resource::Namespace, "a", json!({})).await;
        bed.put(volume("data", "n1").object);
        for (name, agent) in ["n1", "n2", "n3"].into_iter().zip(&bed.agents) {
            // Every agent has the same port, so each takes a loopback address of its own.
            let ip = Ipv4Addr::new(127, rand::random(), rand::random(), rand::random_range(3..255));
            let tls = server_config(&credentials(Identity::Agent(name.into())), ClientAuth::Required).unwrap();
            let incoming = listen(&Listen::Tcp((ip, trellis_proto::ports::AGENT).into()), tls).await.unwrap();
            let server = tonic::transport::Server::builder().add_service(NodeVolumesServer::new(agent.clone()));
            let server = server.add_service(NodeTrashServer::new(agent.clone()));
            tokio::spawn(server.add_service(NodeCapturesServer::new(agent.clone())).serve_with_incoming(incoming));
            agent.0.lock().unwrap().usage.available_bytes = 1 << 30;
            let mut node = node(name).object;
            let addresses = serde_json::from_value(json!([{"type": "InternalIP", "address": ip}])).unwrap();
            node.status.as_mut().unwrap().addresses = addresses;
            bed.put(node);
        }
        bed
    }

    /// Of node `n{number}`.
    pub fn disk(&self, number: usize) -> std::sync::MutexGuard<'_, Disk> {
        self.agents[number - 1].0.lock().unwrap()
    }

    fn apply(&self, op: Op) {
        let outcomes = self.volumes.ops().store().apply_commands(vec![(1, Command::new(0, vec![op]))]);
        assert!(outcomes[0].done().is_some(), "{outcomes:?}");
    }

    /// Stores the object as it is.
    pub fn put(&self, object: impl Into<AnyObject>) {
        let encoded = encode::encode(&object.into(), self.volumes.ops().admission().sealer()).unwrap();
        self.apply(Op::Put { key: encoded.key, when: When::Always, object: encoded.stored });
    }

    pub async fn create(&self, kind: Resource, name: &str, spec: Value) {
        let object =
            json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": name}, "spec": spec});
        let (target, options) = (Target::new(kind, "a", ""), WriteOptions::default());
        self.volumes
            .ops()
            .write(Call::new(&admin(), &target, &options), WriteRequest::create(object.to_string().as_bytes()))
            .await
            .unwrap();
    }

    /// The error of an operation that must change nothing.
    pub async fn refusal<T>(&self, operation: impl Future<Output = Result<T, VolumeError>>) -> VolumeError {
        let state = || (self.volumes.ops().store().revision(), [1, 2, 3].map(|node| self.disk(node).transfers));
        let before = state();
        let error = operation.await.map(drop).unwrap_err();
        assert_eq!(state(), before, "{error}");
        error
    }

    /// Runs the mover until a move fails, and returns why. It must not stop a Pod.
    pub(crate) async fn failure_of_move(&self) -> String {
        let store = self.volumes.ops().store();
        let (_raft, leadership) =
            tokio::sync::watch::channel(Leadership { term: 1, is_leader: true, ..Default::default() });
        let _mover = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(mover::run(
            self.volumes.clone(),
            leadership,
            Default::default(),
        )));
        let failed = async {
            loop {
                assert!(reader::list::<Pod>(store, None, "deletionTimestamp").is_empty());
                if let Some(event) = reader::list::<Event>(store, None, "VolumeMoveFailed").pop() {
                    return event.object.message.unwrap();
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), failed).await.expect("the move did not fail")
    }

    pub async fn start_move(&self, request: MoveVolumeRequest) -> Result<MoveVolumeReply, VolumeError> {
        self.volumes.start_move(&admin(), &request).await
    }
}
