//! The Volumes service. Users need these RBAC rights:
//!
//! | Call | Verb | On the PersistentVolume, or on its claim |
//! |---|---|---|
//! | Inspect | `get` | the object itself |
//! | Export | `get` | subresource `content` |
//! | Import | `update` | subresource `content` |
//! | Move, CancelMove, Abandon, Import to another node | `update` | subresource `location`, of the volume only |

use futures::stream::{BoxStream, StreamExt as _};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::admission::stored;
use trellis_apiserver::auth::{Caller, access_to};
use trellis_apiserver::ops::Target;
use trellis_model::{Resource, storage};
use trellis_proto::api::volumes_server::Volumes;
use trellis_proto::api::{
    AbandonVolumeReply, AbandonVolumeRequest, CancelMoveReply, CancelMoveRequest, ExportVolumesRequest,
    ImportVolumeRequest, InspectVolumeRequest, MoveVolumeReply, MoveVolumeRequest, VolumeChunk, VolumeSummary,
    VolumeUsage,
};
use trellis_storage::volumes::{CONTENT, LOCATION, MAX_VOLUMES_PER_EXPORT, VolumeOps};

use super::login::{authorized, refuse_nodes};
use super::proxy;
use super::status::{status, volume_status};
use crate::limits::{Limits, Permit};

#[derive(Debug, Clone)]
pub struct VolumesService {
    pub(super) volumes: VolumeOps,
    pub(super) limits: Limits,
}

impl VolumesService {
    pub fn new(volumes: VolumeOps, limits: Limits) -> Self {
        Self { volumes, limits }
    }

    pub(super) fn caller<T>(&self, request: &Request<T>) -> Result<(Caller, Permit), Status> {
        let (caller, permit) = self.limits.watch(request)?;
        refuse_nodes(&caller, "a volume operation")?;
        Ok((caller, permit))
    }

    pub(super) async fn authorize(
        &self,
        caller: &Caller,
        verb: &str,
        volume: &str,
        subresource: &str,
    ) -> Result<(), Status> {
        let ops = self.volumes.ops();
        let mut target = Target::new(Resource::PersistentVolume, "", volume);
        if subresource != LOCATION && ops.auth().decide(caller, &access_to(verb, &target, subresource)).await.is_none()
        {
            ops.backend().read_barrier().await.map_err(status)?;
            target = self.bound_claim(volume).unwrap_or(target);
        }
        authorized(ops, caller, verb, &target, subresource).await.map(drop)
    }

    /// A claim that merely has the name in a released volume's `claimRef` gives no access to it.
    fn bound_claim(&self, volume: &str) -> Option<Target> {
        let store = self.volumes.ops().store();
        let object = stored::<PersistentVolume>(store, "", volume).ok()??;
        let reference = object.spec?.claim_ref?;
        let (namespace, name) = reference.namespace.zip(reference.name)?;
        let claim = stored::<PersistentVolumeClaim>(store, &namespace, &name).ok()??;
        let is_bound = claim.metadata.uid == reference.uid && storage::volume_name(&claim) == Some(volume);
        is_bound.then(|| Target::new(Resource::PersistentVolumeClaim, namespace, name))
    }
}

#[trellis_grpc_service::implement]
impl Volumes for VolumesService {
    type ExportStream = BoxStream<'static, Result<VolumeChunk, Status>>;

    async fn export(&self, request: Request<ExportVolumesRequest>) -> Result<Response<Self::ExportStream>, Status> {
        let (caller, permit) = self.caller(&request)?;
        let names = request.into_inner().volumes;
        // The operation refuses an empty or longer list, but only to a caller who may export.
        if names.is_empty() {
            self.authorize(&caller, "get", "", CONTENT).await?;
        }
        for name in names.iter().take(MAX_VOLUMES_PER_EXPORT) {
            self.authorize(&caller, "get", name, CONTENT).await?;
        }
        let chunks = self.volumes.export(&caller, &names).await.map_err(volume_status)?;
        tracing::info!(%caller, volumes = ?names, "exporting volumes");
        let chunks = futures::stream::try_unfold((chunks, permit), |(mut chunks, permit)| async move {
            match chunks.next().await {
                Some(chunk) => Ok(Some((chunk.map_err(volume_status)?, (chunks, permit)))),
                None => Err(chunks.report().await.to_trailers()),
            }
        });
        Ok(Response::new(chunks.boxed()))
    }

    async fn import(
        &self,
        request: Request<Streaming<ImportVolumeRequest>>,
    ) -> Result<Response<VolumeSummary>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        self.authorize(&caller, "update", &first.volume, CONTENT).await?;
        if !first.node.is_empty() {
            self.authorize(&caller, "update", &first.volume, LOCATION).await?;
        }
        tracing::info!(%caller, volume = ?first.volume, replace = first.replace, "importing a volume");
        let rest = proxy::messages(ImportVolumeRequest::default(), messages).map(|message| message.data);
        self.volumes.import(&caller, first, rest).await.map_err(volume_status).map(Response::new)
    }

    async fn inspect(&self, request: Request<InspectVolumeRequest>) -> Result<Response<VolumeUsage>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let volume = request.into_inner().volume;
        self.authorize(&caller, "get", &volume, "").await?;
        self.volumes.inspect(&volume).await.map_err(volume_status).map(Response::new)
    }

    async fn r#move(&self, request: Request<MoveVolumeRequest>) -> Result<Response<MoveVolumeReply>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let request = request.into_inner();
        self.authorize(&caller, "update", &request.volume, LOCATION).await?;
        let reply = self.volumes.start_move(&caller, &request).await.map_err(volume_status)?;
        tracing::info!(%caller, volumes = ?reply.volumes, to = reply.target, dry_run = request.dry_run, "moving volumes");
        Ok(Response::new(reply))
    }

    async fn cancel_move(&self, request: Request<CancelMoveRequest>) -> Result<Response<CancelMoveReply>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let volume = request.into_inner().volume;
        self.authorize(&caller, "update", &volume, LOCATION).await?;
        let volumes = self.volumes.cancel_move(&caller, &volume).await.map_err(volume_status)?;
        Ok(Response::new(CancelMoveReply { volumes }))
    }

    async fn abandon(&self, request: Request<AbandonVolumeRequest>) -> Result<Response<AbandonVolumeReply>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let request = request.into_inner();
        self.authorize(&caller, "update", &request.volume, LOCATION).await?;
        let reply = self.volumes.abandon(&caller, &request).await.map_err(volume_status)?;
        tracing::info!(%caller, volumes = ?reply.volumes, dry_run = request.dry_run, "abandoning volumes");
        Ok(Response::new(reply))
    }
}
