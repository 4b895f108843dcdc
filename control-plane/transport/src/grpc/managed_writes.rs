//! The ManagedWrites service: the operations behind REST's writes, over gRPC.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::admit::subresource;
use trellis_apiserver::ops::{
    Action, ApiError, Call, FieldOptions, FieldValidation, Ops, Part, PatchType, WriteOptions, WriteRequest,
};
use trellis_model::Resource;
use trellis_model::patch::Manager;
use trellis_proto::api::managed_writes_server::ManagedWrites;
use trellis_proto::api::{self, ManagedWriteRequest, WriteOperation};

use super::audited;
use super::login::{authorized_write, completed};
use super::resources::target;
use super::response_buffer::answer;
use super::status::status;
use super::writes::reply_with_outcome;
use crate::limits::Limits;

/// The service.
#[derive(Debug, Clone)]
pub struct ManagedWritesService {
    ops: Ops,
    limits: Limits,
}

impl ManagedWritesService {
    /// A service on these operations that counts its calls in `limits`.
    pub fn new(ops: Ops, limits: Limits) -> Self {
        Self { ops, limits }
    }

    async fn execute(&self, caller: &Caller, request: ManagedWriteRequest) -> Result<api::ObjectReply, Status> {
        audited::managed_write(&request);
        let ops = &self.ops;
        let json = &request.json;
        let operation = request.operation();
        let target = &completed(&target(ops, request.key.clone()).await?, json);
        let part = part(target.kind, &request).map_err(status)?;
        let verb = match operation {
            WriteOperation::Create => "create",
            WriteOperation::Replace => "update",
            _ => "patch",
        };
        let caller = &authorized_write(ops, caller, verb, (target, part.name()), json).await?;
        let fields = &field_options(&request).map_err(status)?;
        let mut options = WriteOptions {
            request_id: request.request_id.clone(),
            dry_run: request.dry_run,
            field_manager: request.field_manager.clone(),
            ..WriteOptions::default()
        };
        // The scope is that of the Resources service, so that a retry there is recognized.
        ops.scope_request_id(caller, [verb, part.name()], target, &mut options);
        let action = match operation {
            WriteOperation::Unspecified => {
                return Err(status(ApiError::BadRequest("the operation is missing or unknown".into())));
            }
            WriteOperation::Create => Action::Create,
            WriteOperation::Replace => Action::Replace(part),
            WriteOperation::ClientSideApply => Action::ClientSideApply,
            WriteOperation::ServerSideApply => Action::ApplyAndMigrate(part),
            WriteOperation::JsonPatch => Action::Patch(PatchType::Json, part),
            WriteOperation::MergePatch => Action::Patch(PatchType::Merge, part),
            WriteOperation::StrategicMergePatch => Action::Patch(PatchType::Strategic, part),
        };
        let write = WriteRequest { action, body: json, fields: Some(fields) };
        ops.write(Call::new(caller, target, &options), write).await.map(reply_with_outcome).map_err(status)
    }
}

fn part(kind: Resource, request: &ManagedWriteRequest) -> Result<Part, ApiError> {
    let name = &request.subresource;
    if !name.is_empty() && matches!(request.operation(), WriteOperation::Create | WriteOperation::ClientSideApply) {
        return Err(ApiError::BadRequest("a create or a client-side apply cannot have a subresource".into()));
    }
    if name == Part::Scale.name() && kind.has(Part::Scale) { Ok(Part::Scale) } else { subresource(kind, name) }
}

fn field_options(request: &ManagedWriteRequest) -> Result<FieldOptions, ApiError> {
    if request.force && request.operation() != WriteOperation::ServerSideApply {
        return Err(ApiError::BadRequest("force may be specified only for server-side apply".into()));
    }
    let validation = match api::FieldValidation::try_from(request.field_validation) {
        Ok(api::FieldValidation::Warn) => FieldValidation::Warn,
        Ok(api::FieldValidation::Strict) => FieldValidation::Strict,
        Ok(api::FieldValidation::Ignore) => FieldValidation::Ignore,
        Err(unknown) => return Err(ApiError::BadRequest(format!("field_validation: {unknown}"))),
    };
    Ok(FieldOptions {
        manager: request.field_manager.clone(),
        user_agent: Manager::TRELLIS.to_owned(),
        validation,
        force: request.force.then_some(true),
    })
}

#[trellis_grpc_service::implement]
impl ManagedWrites for ManagedWritesService {
    async fn write(&self, request: Request<ManagedWriteRequest>) -> Result<Response<api::ObjectReply>, Status> {
        let call = self.limits.call(&request)?;
        let reply = self.execute(&call.0, request.into_inner()).await?;
        answer(&self.limits, call, reply)
    }
}
