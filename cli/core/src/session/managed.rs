//! Writes that the server merges, validates and records under a field manager, as it does kubectl's.

use serde_json::Value;
use tonic::Status;
use trellis_model::merge::rfc7386;
use trellis_model::patch::{Manager, PatchError, json_patch, strategic_merge};
use trellis_model::schema::Schema;
use trellis_proto::api::{FieldValidation, ManagedWriteRequest, ObjectReply, WriteOperation};
use trellis_proto::client::request_id;

use super::{Session, Write, Written, identity, key, warn};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::kinds::builtin::{self, Validate};

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PatchType {
    /// Strategic merge patch: list items are matched by name
    Strategic,
    /// JSON merge patch (RFC 7386): lists are replaced
    Merge,
    /// JSON patch (RFC 6902): a list of operations
    Json,
}

impl PatchType {
    /// Patches a copy of the object here, with the server's code.
    pub fn apply(self, kind: Kind, object: &Value, patch: &Value) -> Result<Value, PatchError> {
        let mut patched = object.clone();
        match (self, builtin::resource(kind)) {
            (Self::Json, _) => json_patch(&mut patched, patch)?,
            (Self::Merge, _) => rfc7386(&mut patched, patch),
            (Self::Strategic, Some(resource)) => strategic_merge(Schema::builtin(resource), &mut patched, patch)?,
            (Self::Strategic, None) => {
                let why = "custom resources do not support strategic merge patches; use a merge or JSON patch";
                return Err(PatchError::Malformed(why.to_owned()));
            }
        }
        Ok(patched)
    }
}

/// What a write does with its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creates, replaces or applies a whole object.
    Whole(Write),
    /// Applies it server-side.
    ServerSideApply {
        /// Takes fields from other managers instead of failing.
        force: bool,
    },
    /// Patches an object.
    Patch(PatchType),
}

/// The field manager that kubectl uses for such a write.
pub fn default_manager(how: Write) -> &'static str {
    match how {
        Write::Create => "kubectl-create",
        Write::Apply => "kubectl-client-side-apply",
        Write::Replace => "kubectl-replace",
    }
}

/// The options of a write.
#[derive(Clone, Copy, Debug)]
pub struct WriteOptions<'a> {
    /// Owns the fields that the write sets. Verbs use kubectl's names, so that both clients count as the same writer.
    pub manager: &'a str,
    /// How unknown fields are treated.
    pub validate: Validate,
    /// Such as `status`; empty for the object itself.
    pub subresource: &'a str,
    /// Only checks the request.
    pub dry_run: bool,
}

impl<'a> WriteOptions<'a> {
    /// A write to the object itself that warns about unknown fields.
    pub fn new(manager: &'a str, dry_run: bool) -> Self {
        Self { manager, validate: Validate::Warn, subresource: "", dry_run }
    }
}

struct Request<'a> {
    kind: Kind,
    namespace: &'a str,
    name: &'a str,
    operation: Operation,
    body: &'a Value,
    options: WriteOptions<'a>,
}

impl Request<'_> {
    fn encode(&self) -> ManagedWriteRequest {
        let operation = match self.operation {
            Operation::Whole(Write::Create) => WriteOperation::Create,
            Operation::Whole(Write::Replace) => WriteOperation::Replace,
            Operation::Whole(Write::Apply) => WriteOperation::ClientSideApply,
            Operation::ServerSideApply { .. } => WriteOperation::ServerSideApply,
            Operation::Patch(PatchType::Json) => WriteOperation::JsonPatch,
            Operation::Patch(PatchType::Merge) => WriteOperation::MergePatch,
            Operation::Patch(PatchType::Strategic) => WriteOperation::StrategicMergePatch,
        };
        let validation = match self.options.validate {
            Validate::Strict => FieldValidation::Strict,
            Validate::Warn => FieldValidation::Warn,
            Validate::Ignore => FieldValidation::Ignore,
        };
        ManagedWriteRequest {
            key: Some(key(self.kind, Some(self.namespace), self.name)),
            operation: operation.into(),
            json: self.body.to_string().into(),
            subresource: self.options.subresource.to_owned(),
            field_manager: self.options.manager.to_owned(),
            field_validation: validation.into(),
            force: self.operation == Operation::ServerSideApply { force: true },
            request_id: request_id(),
            dry_run: self.options.dry_run,
        }
    }
}

impl Session {
    /// Writes a whole object. Its warnings are not printed.
    pub async fn write_as(
        &self,
        operation: Operation,
        kind: Kind,
        object: &Value,
        options: WriteOptions<'_>,
    ) -> Result<Written, CliError> {
        let (namespace, name) = identity(object);
        self.send(Request { kind, namespace, name, operation, body: object, options }).await
    }

    /// Patches an object, and prints the warnings.
    pub async fn patch_as(
        &self,
        kind: Kind,
        (namespace, name): (&str, &str),
        patch_type: PatchType,
        patch: &Value,
        options: WriteOptions<'_>,
    ) -> Result<Written, CliError> {
        let operation = Operation::Patch(patch_type);
        let mut written = self.send(Request { kind, namespace, name, operation, body: patch, options }).await?;
        warn(&std::mem::take(&mut written.warnings));
        Ok(written)
    }

    /// [`Session::write_as`] with the default field manager of the operation.
    pub async fn write(&self, how: Write, kind: Kind, object: &Value, dry_run: bool) -> Result<Written, CliError> {
        self.write_as(Operation::Whole(how), kind, object, WriteOptions::new(default_manager(how), dry_run)).await
    }

    /// [`Session::patch_as`] with a JSON merge patch, for the commands that kubectl lacks.
    pub async fn patch(
        &self,
        kind: Kind,
        namespace: &str,
        name: &str,
        patch: &Value,
        dry_run: bool,
    ) -> Result<Value, CliError> {
        self.patch_subresource(kind, (namespace, name), "", patch, dry_run).await
    }

    /// Like [`Session::patch`], through a subresource such as `status`.
    pub async fn patch_subresource(
        &self,
        kind: Kind,
        id: (&str, &str),
        subresource: &str,
        patch: &Value,
        dry_run: bool,
    ) -> Result<Value, CliError> {
        let options = WriteOptions { subresource, ..WriteOptions::new(Manager::TRELLIS, dry_run) };
        Ok(self.patch_as(kind, id, PatchType::Merge, patch, options).await?.object)
    }

    async fn send(&self, request: Request<'_>) -> Result<Written, CliError> {
        let conn = self.conn()?;
        let message = request.encode();
        let reply = self.run(conn.call(|_| async { conn.managed_writes().write(message.clone()).await })).await?;
        decode(reply.into_inner())
    }
}

fn decode(reply: ObjectReply) -> Result<Written, CliError> {
    let outcome = reply.outcome();
    let object = serde_json::from_slice(&reply.object.unwrap_or_default().json);
    let object = object.map_err(|e| Status::internal(format!("the reply's object is not JSON: {e}")))?;
    Ok(Written { object, outcome, warnings: reply.warnings })
}
