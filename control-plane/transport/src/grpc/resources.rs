//! The Resources and Watches services: they decode, call the operation and map the error.

use std::pin::Pin;

use futures::{Stream, StreamExt as _};
use prost::Message as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::ownership::without_managed_fields;
use trellis_apiserver::ops::{Answer, ApiError, ListArgs, Ops, Target, WatchArgs, WatchItem, WatchKind, WatchStream};
use trellis_management::membership::RegistrationCheck;
use trellis_proto::POLICY_PEERS_METADATA;
use trellis_proto::api;
use trellis_proto::api::resources_server::Resources;
use trellis_proto::api::watches_server::Watches;
use trellis_proto::identity::Identity;
use trellis_proto::server::peer;
use trellis_store::raft::Leadership;

use super::audited;
use super::login::authorized;
use super::response_buffer::answer;
use super::status::status;
use super::writes::{self, ObjectWrite, Writes};
use crate::limits::{Limits, Permit};

/// The service.
#[derive(Debug, Clone)]
pub struct ResourcesService {
    ops: Ops,
    writes: Writes,
    limits: Limits,
    leadership: watch::Receiver<Leadership>,
    stop: CancellationToken,
}

impl ResourcesService {
    /// On these operations, counting calls in `limits`; streams of writes tell who leads and end with `stop`.
    pub fn new(ops: Ops, limits: Limits, leadership: watch::Receiver<Leadership>, stop: CancellationToken) -> Self {
        Self { writes: Writes::new(ops.clone()), ops, limits, leadership, stop }
    }

    async fn write_one(
        &self,
        call: (Caller, Permit),
        write: ObjectWrite,
    ) -> Result<Response<api::ObjectReply>, Status> {
        let reply = self.writes.write(&call.0, write).await?;
        answer(&self.limits, call, reply)
    }

    async fn open_watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<(WatchStream, WatchClient)>, Status> {
        let (caller, permit) = self.limits.watch(&request)?;
        // Only an agent's watch checks its node's registration again; netd's has no Secrets.
        let agent = peer(&request).filter(|p| matches!(p.identity, Some(Identity::Agent(_)))).cloned();
        let peers_of = request.metadata().get(POLICY_PEERS_METADATA).cloned();
        let r = request.into_inner();
        audited::watch(&r);
        if r.key.is_some() && !r.kinds.is_empty() {
            return Err(status(ApiError::BadRequest("a watch takes either a key or a list of kinds, not both".into())));
        }
        let mut kinds = r.kinds.into_iter();
        let first = target(&self.ops, r.key.or_else(|| kinds.next())).await?;
        let mut also = Vec::new();
        for key in kinds {
            also.push(target(&self.ops, Some(key)).await?);
        }
        let args = WatchArgs {
            label_selector: r.label_selector,
            field_selector: r.field_selector,
            from_revision: r.from_revision,
            network: is_network(r.projection),
            also,
            pod_field_selector: r.pod_field_selector,
            policy_peers_of: peers_of.as_ref().map(|node| String::from_utf8_lossy(node.as_bytes()).into_owned()),
        };
        let caller = authorized(&self.ops, &caller, "watch", &first, "").await?;
        let watch = self.ops.watch(&caller, &first, &args).await.map_err(status)?;
        let agent = agent.map(|agent| RegistrationCheck::new(self.ops.clone(), agent));
        let mut response = Response::new((watch, WatchClient { _permit: permit, agent }));
        if let Some(node) = peers_of {
            response.metadata_mut().insert(POLICY_PEERS_METADATA, node);
        }
        Ok(response)
    }
}

pub(super) async fn target(ops: &Ops, key: Option<api::ObjectKey>) -> Result<Target, Status> {
    let key = key.ok_or_else(|| status(ApiError::BadRequest("the key is missing".into())))?;
    let kind = ops.resolve_kind(&key.group, &key.kind).await.map_err(status)?;
    Ok(Target::new(kind, key.namespace, key.name))
}

pub(super) fn object(answer: Answer) -> api::Object {
    let key = api::ObjectKey {
        group: answer.key.group,
        kind: answer.key.kind,
        namespace: answer.key.namespace,
        name: answer.key.name,
    };
    api::Object { key: Some(key), revision: answer.revision, json: without_managed_fields(answer.json) }
}

/// The answer to a read, and to a write that is no Apply.
pub(super) fn reply(mut answer: Answer) -> api::ObjectReply {
    trellis_apiserver::audit::response_body(&answer.json);
    let warnings = std::mem::take(&mut answer.warnings);
    let outcome = api::ApplyOutcome::Unspecified.into();
    api::ObjectReply { object: Some(object(answer)), warnings, outcome }
}

fn event(item: WatchItem) -> api::WatchEvent {
    let (kind, answer) = match item {
        WatchItem::Bookmark(revision) => {
            let kind = api::EventType::Bookmark.into();
            return api::WatchEvent { r#type: kind, object: None, revision };
        }
        WatchItem::Change(kind, answer) => (kind, answer),
    };
    let kind = match kind {
        WatchKind::Added => api::EventType::Added,
        WatchKind::Modified => api::EventType::Modified,
        WatchKind::Deleted => api::EventType::Deleted,
    };
    let revision = answer.revision;
    api::WatchEvent { r#type: kind.into(), object: Some(object(answer)), revision }
}

fn is_network(projection: i32) -> bool {
    projection == i32::from(api::Projection::Network)
}

fn is_stale(consistency: i32) -> bool {
    consistency == i32::from(api::Consistency::Stale)
}

/// What a watch holds for its client.
struct WatchClient {
    _permit: Permit,
    agent: Option<RegistrationCheck>,
}

impl WatchClient {
    /// Ends the watch of an agent whose machine was replaced.
    async fn check(&mut self) -> Result<(), Status> {
        match &mut self.agent {
            Some(agent) => agent.refuse_replaced().await.map_err(status),
            None => Ok(()),
        }
    }
}

fn events(watch: WatchStream, client: WatchClient) -> impl Stream<Item = Result<api::WatchEvent, Status>> + Send {
    futures::stream::try_unfold((watch, client), |(mut watch, mut client)| async move {
        let item = watch.next().await.map_err(status)?;
        client.check().await?;
        Ok(Some((event(item), (watch, client))))
    })
}

fn batches(watch: WatchStream, client: WatchClient) -> impl Stream<Item = Result<api::WatchBatch, Status>> + Send {
    let watch = watch.into_batches(|item| event(item).encode_to_vec().into());
    futures::stream::try_unfold((watch, client), |(mut watch, mut client)| async move {
        let events = watch.next().await.map_err(status)?;
        client.check().await?;
        Ok(Some((api::WatchBatch { events }, (watch, client))))
    })
}

#[trellis_grpc_service::implement]
impl Resources for ResourcesService {
    async fn create(&self, request: Request<api::CreateRequest>) -> Result<Response<api::ObjectReply>, Status> {
        self.write_one(self.limits.call(&request)?, request.into_inner().into()).await
    }

    async fn apply(&self, request: Request<api::ApplyRequest>) -> Result<Response<api::ObjectReply>, Status> {
        self.write_one(self.limits.call(&request)?, request.into_inner().into()).await
    }

    async fn get(&self, request: Request<api::GetRequest>) -> Result<Response<api::ObjectReply>, Status> {
        let call = self.limits.call(&request)?;
        let r = request.into_inner();
        let (target, stale) = (target(&self.ops, r.key).await?, is_stale(r.consistency));
        let caller = authorized(&self.ops, &call.0, "get", &target, "").await?;
        let found = self.ops.get(&caller, &target, stale).await.map_err(status)?;
        answer(&self.limits, call, reply(found))
    }

    async fn list(&self, request: Request<api::ListRequest>) -> Result<Response<api::ListReply>, Status> {
        let call = self.limits.call(&request)?;
        let r = request.into_inner();
        audited::list(&r);
        let target = target(&self.ops, r.key).await?;
        let args = ListArgs {
            label_selector: r.label_selector,
            field_selector: r.field_selector,
            limit: r.limit as usize,
            continue_token: r.continue_token,
            stale: is_stale(r.consistency),
            network: is_network(r.projection),
        };
        let caller = authorized(&self.ops, &call.0, "list", &target, "").await?;
        let listed = self.ops.list(&caller, &target, &args).await.map_err(status)?;
        audited::list_response(target.kind, &listed.items, listed.revision);
        let reply = api::ListReply {
            items: listed.items.into_iter().map(object).collect(),
            revision: listed.revision,
            continue_token: listed.continue_token,
        };
        answer(&self.limits, call, reply)
    }

    async fn update(&self, request: Request<api::UpdateRequest>) -> Result<Response<api::ObjectReply>, Status> {
        self.write_one(self.limits.call(&request)?, request.into_inner().into()).await
    }

    async fn patch(&self, request: Request<api::PatchRequest>) -> Result<Response<api::ObjectReply>, Status> {
        self.write_one(self.limits.call(&request)?, request.into_inner().into()).await
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> Result<Response<api::DeleteReply>, Status> {
        let call = self.limits.call(&request)?;
        let reply = self.writes.delete(&call.0, request.into_inner()).await?;
        answer(&self.limits, call, reply)
    }

    type WriteStream = Pin<Box<dyn Stream<Item = Result<api::WriteReply, Status>> + Send>>;

    async fn write(
        &self,
        request: Request<Streaming<api::WriteRequest>>,
    ) -> Result<Response<Self::WriteStream>, Status> {
        let (caller, permit) = self.limits.watch(&request)?;
        let sender = (caller, peer(&request).cloned(), permit);
        let (writes, limits) = (self.writes.clone(), self.limits.clone());
        let (leadership, stop) = (self.leadership.clone(), self.stop.clone());
        let answers = writes::answers(writes, limits, sender, request.into_inner(), leadership, stop);
        Ok(Response::new(Box::pin(answers)))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<api::WatchEvent, Status>> + Send>>;

    async fn watch(&self, request: Request<api::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(self.open_watch(request).await?.map(|(watch, client)| events(watch, client).boxed()))
    }
}

#[trellis_grpc_service::implement]
impl Watches for ResourcesService {
    type WatchBatchesStream = Pin<Box<dyn Stream<Item = Result<api::WatchBatch, Status>> + Send>>;

    async fn watch_batches(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<Self::WatchBatchesStream>, Status> {
        Ok(self.open_watch(request).await?.map(|(watch, client)| batches(watch, client).boxed()))
    }
}
