//! The Discovery service: the served kinds, and objects with their table rows.

use std::pin::Pin;

use futures::{Stream, TryStreamExt as _};
use tonic::{Request, Response, Status};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::{AnyObject, Resource};
use trellis_proto::api;
use trellis_proto::api::discovery_server::Discovery;
use trellis_proto::api::resources_server::Resources as _;

use super::resources::ResourcesService;
use super::status::status;
use crate::api::limits::Limits;
use crate::api::ops::{ApiError, Ops};
use crate::api::rest::openapi;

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

fn row(object: api::Object, now: Timestamp) -> Result<api::TableRow, Status> {
    let internal = |error: &dyn std::fmt::Display| status(ApiError::Internal(error.to_string()));
    let (group, kind) = object.key.as_ref().map_or(("", ""), |key| (&key.group, &key.kind));
    let kind = Resource::from_group_kind(group, kind).map_err(|e| internal(&e))?;
    let cells = AnyObject::decode(kind, &object.json).map_err(|e| internal(&e))?.row(now);
    Ok(api::TableRow { object: Some(object), cells })
}

#[tonic::async_trait]
impl Discovery for DiscoveryService {
    async fn discover(&self, request: Request<api::DiscoverRequest>) -> Result<Response<api::DiscoverReply>, Status> {
        let _call = self.limits.call(&request)?;
        let level = self.ops.store().feature_level();
        Ok(Response::new(api::DiscoverReply { resources: Resource::ALL.map(|kind| describe(kind, level)).into() }))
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
        let kind = Resource::ALL.into_iter().find(named).ok_or_else(unknown)?;
        let (name, schemas) = openapi::schemas_of(kind).await.map_err(status)?;
        Ok(Response::new(api::GetSchemaReply { name, schemas: schemas.into() }))
    }

    async fn get_row(&self, request: Request<api::GetRequest>) -> Result<Response<api::TableRow>, Status> {
        let (metadata, reply, extensions) = self.resources.get(request).await?.into_parts();
        let row = row(reply.object.unwrap_or_default(), Timestamp::now())?;
        Ok(Response::from_parts(metadata, row, extensions))
    }

    async fn list_rows(&self, request: Request<api::ListRequest>) -> Result<Response<api::ListRowsReply>, Status> {
        let (metadata, list, extensions) = self.resources.list(request).await?.into_parts();
        let now = Timestamp::now();
        let rows = list.items.into_iter().map(|object| row(object, now)).collect::<Result<_, _>>()?;
        let reply = api::ListRowsReply { rows, revision: list.revision, continue_token: list.continue_token };
        Ok(Response::from_parts(metadata, reply, extensions))
    }

    type WatchRowsStream = Pin<Box<dyn Stream<Item = Result<api::RowEvent, Status>> + Send>>;

    async fn watch_rows(&self, request: Request<api::WatchRequest>) -> Result<Response<Self::WatchRowsStream>, Status> {
        let events = self.resources.watch(request).await?.into_inner();
        Ok(Response::new(Box::pin(events.and_then(|event| async move {
            let row = event.object.map(|object| row(object, Timestamp::now())).transpose()?;
            Ok(api::RowEvent { r#type: event.r#type, row, revision: event.revision })
        }))))
    }
}
