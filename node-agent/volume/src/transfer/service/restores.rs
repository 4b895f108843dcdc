//! The NodeRestores gRPC service.

use std::sync::Arc;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::api::node_restores_server::NodeRestores;
use trellis_proto::api::{
    HoldVolumeReply, RecordTakeoverReply, RecordTakeoverRequest, ReleaseVolumeReply, StageVolumeRequest, StagedVolume,
    SurveyReply, SurveyRequest, SwapVolumeReply, VolumeSummary,
};

use super::Service;
use crate::csi::Access;
use crate::departure;
use crate::store::{Owner, Store};
use crate::transfer::error::blocking;
use crate::transfer::restore::{Job, survey};

impl Service {
    /// Also returns what the job does, for its errors.
    pub(super) async fn job(&self, verb: &str, target: &StagedVolume) -> Result<(String, Job), Status> {
        let volume = self.open(&target.volume, Access::Write).await?;
        let (what, owner) = (format!("{verb} volume {}", volume.name()), Owner::new(&target.restore_id, volume.name()));
        Ok((what, Job { ctx: Arc::clone(&self.ctx), volume, owner, fence: target.fence }))
    }
}

#[tonic::async_trait]
impl NodeRestores for Service {
    async fn survey(&self, request: Request<SurveyRequest>) -> Result<Response<SurveyReply>, Status> {
        let (ctx, volumes) = (Arc::clone(&self.ctx), request.into_inner().volumes);
        let work = async move { blocking(move || survey(&ctx, &volumes)).await };
        self.start("list the volumes".to_owned(), work)?.await.map(Response::new)
    }

    async fn record_takeover(
        &self,
        request: Request<RecordTakeoverRequest>,
    ) -> Result<Response<RecordTakeoverReply>, Status> {
        let RecordTakeoverRequest { volume, takeover } = request.into_inner();
        let takeover = takeover.ok_or_else(|| Status::invalid_argument("the takeover is missing"))?;
        let (volume, store) = (self.decode(&volume)?, Store::new(&self.ctx.data_dir));
        let what = format!("record the takeover of volume {}", volume.name());
        let work = blocking(move || Ok(departure::record_takeover(&store, &volume.object, &takeover)?));
        self.start(what, work)?.await?;
        Ok(Response::new(RecordTakeoverReply {}))
    }

    async fn stage(&self, request: Request<Streaming<StageVolumeRequest>>) -> Result<Response<VolumeSummary>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        let (what, job) = self.job("stage", &first.target.unwrap_or_default()).await?;
        let archive = stream::iter([Ok(first.data)]).chain(messages.map_ok(|message| message.data));
        Ok(Response::new(self.start(what, job.stage(archive))?.await?.into()))
    }

    async fn hold(&self, request: Request<StagedVolume>) -> Result<Response<HoldVolumeReply>, Status> {
        let (what, job) = self.job("stop the Pods of", request.get_ref()).await?;
        Ok(Response::new(HoldVolumeReply { running: self.start(what, job.hold())?.await? }))
    }

    async fn swap(&self, request: Request<StagedVolume>) -> Result<Response<SwapVolumeReply>, Status> {
        let (what, job) = self.job("replace", request.get_ref()).await?;
        self.start(what, job.swap())?.await?;
        Ok(Response::new(SwapVolumeReply {}))
    }

    async fn release(&self, request: Request<StagedVolume>) -> Result<Response<ReleaseVolumeReply>, Status> {
        let (what, job) = self.job("release", request.get_ref()).await?;
        self.start(what, job.release())?.await?;
        Ok(Response::new(ReleaseVolumeReply {}))
    }
}
