//! What the fake control plane serves besides `Resources`.

use prost::Message as _;
use tokio_stream::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::node_loss;
use trellis_proto::api::cluster_settings_server::ClusterSettings;
use trellis_proto::api::heartbeats_server::Heartbeats;
use trellis_proto::api::image_catalog_server::ImageCatalog;
use trellis_proto::api::resources_server::Resources;
use trellis_proto::api::volume_trash_server::VolumeTrash;
use trellis_proto::api::watches_server::Watches;
use trellis_proto::api::{
    self, FenceConfirmation, FencedPod, FencedPodState, HeartbeatGrant, HeartbeatReply, HeartbeatRequest,
    ListSettingsRequest, SettingsReply, UpdateSettingsRequest, WatchBatch, WatchEvent, WatchRequest,
};

use super::{FakeControlPlane, Out, key};

const LEASE_TTL_MILLIS: u64 = 1200;

impl FakeControlPlane {
    fn answer(&self, heartbeat: &HeartbeatRequest) -> HeartbeatReply {
        let min_applied_revision = self.state.lock().unwrap().revision;
        let states: Vec<i32> = heartbeat.fenced_pods.iter().map(|pod| self.state_of(pod).into()).collect();
        let confirmation =
            if states.is_empty() { None } else { Some(FenceConfirmation { sequence: heartbeat.sequence, states }) };
        let grant = HeartbeatGrant { ttl_millis: LEASE_TTL_MILLIS, min_applied_revision };
        HeartbeatReply { grant: Some(grant), confirmation, probe: false }
    }

    fn state_of(&self, fenced: &FencedPod) -> FencedPodState {
        let Some(stored) = FakeControlPlane::get(self, &key("Pod", &fenced.name)) else { return FencedPodState::Gone };
        let pod: Pod = serde_json::from_value(stored).unwrap();
        if pod.metadata.uid.as_ref() != Some(&fenced.uid) {
            FencedPodState::Gone
        } else if node_loss::is_lost(&pod) {
            FencedPodState::Lost
        } else {
            FencedPodState::Confirmed
        }
    }
}

#[tonic::async_trait]
impl Heartbeats for FakeControlPlane {
    type StreamStream = Out<HeartbeatReply>;

    async fn stream(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let this = self.clone();
        let replies = request.into_inner().map(move |heartbeat| Ok(this.answer(&heartbeat?)));
        Ok(Response::new(Box::pin(replies)))
    }
}

#[tonic::async_trait]
impl Watches for FakeControlPlane {
    type WatchBatchesStream = Out<WatchBatch>;

    async fn watch_batches(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchBatchesStream>, Status> {
        let events = Resources::watch(self, request).await?.into_inner();
        let batch_of = |event: WatchEvent| WatchBatch { events: vec![event.encode_to_vec().into()] };
        Ok(Response::new(Box::pin(events.map(move |event| event.map(batch_of)))))
    }
}

#[tonic::async_trait]
impl ClusterSettings for FakeControlPlane {
    async fn list(&self, _: Request<ListSettingsRequest>) -> Result<Response<SettingsReply>, Status> {
        Ok(Response::new(SettingsReply::default()))
    }

    async fn update(&self, _: Request<UpdateSettingsRequest>) -> Result<Response<SettingsReply>, Status> {
        Err(Status::permission_denied("not for agents"))
    }
}

/// The trash is off.
#[tonic::async_trait]
impl VolumeTrash for FakeControlPlane {
    async fn get_policy(&self, _: Request<api::GetTrashPolicyRequest>) -> Result<Response<api::TrashPolicy>, Status> {
        Ok(Response::new(api::TrashPolicy::default()))
    }

    async fn list(&self, _: Request<api::ListTrashRequest>) -> Result<Response<api::ListTrashReply>, Status> {
        Err(Status::permission_denied("not for agents"))
    }

    async fn undelete(&self, _: Request<api::UndeleteRequest>) -> Result<Response<api::UndeleteReply>, Status> {
        Err(Status::permission_denied("not for agents"))
    }

    async fn purge(&self, _: Request<api::PurgeTrashRequest>) -> Result<Response<api::PurgeTrashReply>, Status> {
        Err(Status::permission_denied("not for agents"))
    }
}

/// Image sharing is off.
#[tonic::async_trait]
impl ImageCatalog for FakeControlPlane {
    async fn sync(&self, _: Request<api::SyncImagesRequest>) -> Result<Response<api::SyncImagesReply>, Status> {
        Ok(Response::new(api::SyncImagesReply::default()))
    }

    async fn publish(
        &self,
        _: Request<api::PublishImagesRequest>,
    ) -> Result<Response<api::PublishImagesReply>, Status> {
        Err(Status::permission_denied("not for agents"))
    }

    async fn withdraw(
        &self,
        _: Request<api::WithdrawImageRequest>,
    ) -> Result<Response<api::WithdrawImageReply>, Status> {
        Err(Status::permission_denied("not for agents"))
    }

    async fn locate(&self, _: Request<api::ImageClaim>) -> Result<Response<api::ImageLocation>, Status> {
        Err(Status::not_found("no image is shared"))
    }

    async fn authorize(&self, _: Request<api::AuthorizeImageRequest>) -> Result<Response<api::SharedImage>, Status> {
        Err(Status::not_found("no image is shared"))
    }
}
