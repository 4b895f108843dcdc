//! The Discovery service: the served kinds, and objects with their table rows.

use std::pin::Pin;

use futures::{Stream, TryStreamExt as _};
use tonic::{Request, Response, Status};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::{AnyObject, Resource};
use trellis_proto::api;
use trellis_proto::api::discovery_server::Discovery;
use trellis_proto::api::resources_server::Resources as _;

use super::resources::{ResourcesService, target};
use super::status::status;
use crate::limits::Limits;
use crate::rest::openapi;

/// The service. Reads go through the Resources service, so authorization and limits are the same.
#[derive(Debug, Clone)]
pub struct DiscoveryService {
    ops: Ops,
    limits: Limits,
    resources: ResourcesService,
}

impl DiscoveryService {
    /// A service that reads through `resources`.
    pub fn new(ops: Ops, limits: Limits, resources: ResourcesService) -> Self {
        Self { ops, limits, resources }
    }
}

fn describe(kind: Resource, feature_level: u32) -> api::ApiResource {
    let info = kind.info();
    let owned = |texts: &[&str]| texts.iter().map(|&text| text.to_owned()).collect();
    api::ApiResource {
        group: kind.group().to_owned(),
        version: kind.version().to_owned(),
        kind: kind.name().to_owned(),
        plural: kind.plural().to_owned(),
        short_names: owned(info.short_names),
        categories: owned(info.categories),
        namespaced: kind.namespaced(),
        subresources: info.subresources.iter().map(|s| s.name().to_owned()).collect(),
        pod_spec_path: owned(info.pod_spec_path),
        selector_path: owned(info.selector_path),
        columns: info.columns.iter().map(|c| api::TableColumn { name: c.name.to_owned(), wide: c.wide }).collect(),
        served: info.feature_level <= feature_level,
        replicas_path: kind.scale_paths().spec_replicas.split('/').skip(1).map(str::to_owned).collect(),
        singular: kind.singular(),
    }
}

fn row(kind: Resource, object: api::Object, now: Timestamp) -> Result<api::TableRow, Status> {
    let internal = |error: &dyn std::fmt::Display| status(ApiError::Internal(error.to_string()));
    let cells = AnyObject::decode(kind, &object.json).map_err(|e| internal(&e))?.row(now);
    Ok(api::TableRow { object: Some(object), cells })
}

#[trellis_grpc_service::implement]
impl Discovery for DiscoveryService {
    async fn discover(&self, request: Request<api::DiscoverRequest>) -> Result<Response<api::DiscoverReply>, Status> {
        let _call = self.limits.call(&request)?;
        let level = self.ops.store().feature_level();
        let kinds = Resource::ALL.into_iter().chain(self.ops.served().into_iter().filter(|kind| kind.is_custom()));
        Ok(Response::new(api::DiscoverReply { resources: kinds.map(|kind| describe(kind, level)).collect() }))
    }

    async fn get_schema(
        &self,
        request: Request<api::GetSchemaRequest>,
    ) -> Result<Response<api::GetSchemaReply>, Status> {
        let _call = self.limits.call(&request)?;
        let api::GetSchemaRequest { group, version, kind } = request.into_inner();
        let named = |r: &Resource| r.group() == group && r.version() == version && r.name() == kind;
        let unknown = || {
            status(ApiError::BadRequest(format!(
                "kind {kind:?} is not served in version {version:?} of group {group:?}"
            )))
        };
        let kind = Resource::ALL.into_iter().chain(self.ops.served()).find(named).ok_or_else(unknown)?;
        let (name, schemas) = openapi::schemas_of(&self.ops, kind).await.map_err(status)?;
        Ok(Response::new(api::GetSchemaReply { name, schemas: schemas.into() }))
    }

    async fn get_row(&self, request: Request<api::GetRequest>) -> Result<Response<api::TableRow>, Status> {
        let key = request.get_ref().key.clone();
        let (metadata, reply, extensions) = self.resources.get(request).await?.into_parts();
        let row = row(target(&self.ops, key).await?.kind, reply.object.unwrap_or_default(), Timestamp::now())?;
        Ok(Response::from_parts(metadata, row, extensions))
    }

    async fn list_rows(&self, request: Request<api::ListRequest>) -> Result<Response<api::ListRowsReply>, Status> {
        let key = request.get_ref().key.clone();
        let (metadata, list, extensions) = self.resources.list(request).await?.into_parts();
        let (kind, now) = (target(&self.ops, key).await?.kind, Timestamp::now());
        let rows = list.items.into_iter().map(|object| row(kind, object, now)).collect::<Result<_, _>>()?;
        let reply = api::ListRowsReply { rows, revision: list.revision, continue_token: list.continue_token };
        Ok(Response::from_parts(metadata, reply, extensions))
    }

    type WatchRowsStream = Pin<Box<dyn Stream<Item = Result<api::RowEvent, Status>> + Send>>;

    async fn watch_rows(&self, request: Request<api::WatchRequest>) -> Result<Response<Self::WatchRowsStream>, Status> {
        let keys: Vec<api::ObjectKey> = request.get_ref().key.iter().chain(&request.get_ref().kinds).cloned().collect();
        let events = self.resources.watch(request).await?.into_inner();
        let mut kinds = Vec::new();
        for key in keys {
            kinds.push(target(&self.ops, Some(key)).await?.kind);
        }
        Ok(Response::new(Box::pin(events.and_then(move |event| {
            let key = event.object.as_ref().and_then(|object| object.key.as_ref());
            let kind =
                kinds.iter().find(|kind| key.is_some_and(|key| key.kind == kind.name() && key.group == kind.group()));
            let row = kind.zip(event.object).map(|(kind, object)| row(*kind, object, Timestamp::now())).transpose();
            std::future::ready(row.map(|row| api::RowEvent { r#type: event.r#type, row, revision: event.revision }))
        }))))
    }
}
