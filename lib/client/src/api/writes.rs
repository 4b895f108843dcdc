//! The writes of an [`Api`], and which gRPC method carries each.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tonic::Status;
use trellis_model::k8s_openapi::api::autoscaling::v1::Scale;
use trellis_proto::api::evictions_client::EvictionsClient;
use trellis_proto::api::{
    ApplyOutcome, ApplyRequest, CreateRequest, DeleteReply, DeleteRequest, ManagedWriteRequest, ObjectKey, ObjectReply,
    PatchRequest, UpdateRequest, WriteOperation,
};
use trellis_proto::client::{Chan, Connection, request_id};

use super::Api;
use crate::{DeleteParams, Error, FieldValidation, Patch, PatchParams, PostParams, PropagationPolicy};

const STATUS: &str = "status";
const SCALE: &str = "scale";

/// The server's reply to a write.
#[derive(Debug)]
pub struct Written<K = Value> {
    /// The object as the server stored it.
    pub object: K,
    /// Whether it was created, changed or left as it was. Known for an apply, and for a write with a field manager.
    pub outcome: ApplyOutcome,
    /// Unknown, deprecated and unsupported fields, which a person should see.
    pub warnings: Vec<String>,
}

/// The server's reply to a deletion.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deleted<K = Value> {
    /// The object's last state.
    pub object: K,
    /// False while a grace period or a finalizer keeps the object. A dry run tells what would happen.
    pub is_gone: bool,
}

/// Writes of whole objects.
impl<K: Serialize> Api<K> {
    /// Creates an object. Fails with [`Error::AlreadyExists`] if its name is taken.
    pub async fn create(&self, object: &K) -> Result<Written<K>, Error> {
        self.create_with(&PostParams::default(), object).await
    }

    /// Like [`Api::create`], with options.
    pub async fn create_with(&self, params: &PostParams, object: &K) -> Result<Written<K>, Error> {
        let json = self.encode("", object)?;
        let key = self.key(&name_in(&json));
        let request = write_request(key, "", WriteOperation::Create, json, params.clone().into());
        self.send(request).await
    }

    /// Replaces an object. Fails with [`Error::Conflict`] if its `resourceVersion` is out of date. This drops the
    /// fields that `K` lacks, which a patch does not.
    pub async fn replace(&self, name: &str, params: &PostParams, object: &K) -> Result<Written<K>, Error> {
        self.replace_subresource("", name, params, object).await
    }

    /// Like [`Api::replace`], for the status alone.
    pub async fn replace_status(&self, name: &str, params: &PostParams, object: &K) -> Result<Written<K>, Error> {
        self.replace_subresource(STATUS, name, params, object).await
    }

    /// Like [`Api::replace`], through a subresource such as `resize`. An empty one means the object itself.
    pub async fn replace_subresource(
        &self,
        subresource: &str,
        name: &str,
        params: &PostParams,
        object: &K,
    ) -> Result<Written<K>, Error> {
        let json = self.encode(name, object)?;
        let request = write_request(self.key(name), subresource, WriteOperation::Replace, json, params.clone().into());
        self.send(request).await
    }
}

/// Patches, deletions and subresources.
impl<K> Api<K> {
    /// Patches or applies an object.
    pub async fn patch<P: Serialize>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Written<K>, Error> {
        self.patch_subresource("", name, params, patch).await
    }

    /// Like [`Api::patch`], for the status alone. The patch still starts at the object: `{"status": {…}}`.
    pub async fn patch_status<P: Serialize>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Written<K>, Error> {
        self.patch_subresource(STATUS, name, params, patch).await
    }

    /// Like [`Api::patch`], through a subresource such as `resize`. An empty one means the object itself.
    pub async fn patch_subresource<P: Serialize>(
        &self,
        subresource: &str,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Written<K>, Error> {
        let (operation, body) = match patch {
            Patch::Apply(body) => (WriteOperation::ServerSideApply, body),
            Patch::ClientSideApply(body) => (WriteOperation::ClientSideApply, body),
            Patch::Json(body) => (WriteOperation::JsonPatch, body),
            Patch::Merge(body) => (WriteOperation::MergePatch, body),
            Patch::Strategic(body) => (WriteOperation::StrategicMergePatch, body),
        };
        let json = self.encode(name, body)?;
        let request = write_request(self.key(name), subresource, operation, json, params.clone());
        self.send(request).await
    }

    /// The whole object, as in Kubernetes. It needs the permission to get the object itself.
    pub async fn get_status(&self, name: &str) -> Result<K, Error> {
        self.get(name).await
    }

    /// The desired and the current number of replicas. gRPC has no read of a Scale, so this is the dry run of an empty
    /// patch, and needs the permission to patch the subresource.
    pub async fn get_scale(&self, name: &str) -> Result<Scale, Error> {
        let params = PatchParams::default().dry_run();
        let written = self.patch_scale(name, &params, &Patch::Merge(json!({}))).await?;
        Ok(written.object)
    }

    /// Patches the object's Scale, for example with `{"spec": {"replicas": 3}}`.
    pub async fn patch_scale<P: Serialize>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Written<Scale>, Error> {
        self.scales().patch_subresource(SCALE, name, params, patch).await
    }

    /// Replaces the object's Scale.
    pub async fn replace_scale(&self, name: &str, params: &PostParams, scale: &Scale) -> Result<Written<Scale>, Error> {
        self.scales().replace_subresource(SCALE, name, params, scale).await
    }

    /// Deletes an object, without waiting until it is gone.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<Deleted<K>, Error> {
        let request = delete_request(self.key(name), params)?;
        let reply = self.call(name, |chan| chan.delete(request.clone())).await?;
        self.deleted(reply)
    }

    /// Deletes a Pod if its PodDisruptionBudget allows it.
    pub async fn evict(&self, name: &str, params: &DeleteParams) -> Result<(), Error> {
        let request = delete_request(self.key(name), params)?;
        let evict = |chan: Chan| async { EvictionsClient::new(chan).evict(request.clone()).await };
        self.call(name, evict).await.map(drop)
    }

    fn scales(&self) -> Api<Scale> {
        Api::dynamic(&self.connection, self.key.clone()).timeout(self.timeout)
    }

    fn encode(&self, name: &str, body: &impl Serialize) -> Result<Vec<u8>, Error> {
        serde_json::to_vec(body).map_err(|why| Error::json(&self.key(name), why))
    }

    async fn send(&self, request: ManagedWriteRequest) -> Result<Written<K>, Error> {
        let name = request.key.as_ref().map_or("", |key| key.name.as_str());
        let reply = self.call(name, |chan| send_once(&self.connection, chan, request.clone())).await?;
        Ok(Written { outcome: reply.outcome(), object: self.decode(reply.object)?, warnings: reply.warnings })
    }

    fn deleted(&self, reply: DeleteReply) -> Result<Deleted<K>, Error> {
        Ok(Deleted { is_gone: reply.removed, object: self.decode(reply.object)? })
    }
}

/// `metadata.name`. It is empty with `generateName`, and for a malformed object, which the server then refuses.
fn name_in(json: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Object {
        metadata: Metadata,
    }
    #[derive(Deserialize)]
    struct Metadata {
        name: String,
    }
    serde_json::from_slice::<Object>(json).map(|object| object.metadata.name).unwrap_or_default()
}

fn write_request(
    key: ObjectKey,
    subresource: &str,
    operation: WriteOperation,
    json: Vec<u8>,
    params: PatchParams,
) -> ManagedWriteRequest {
    ManagedWriteRequest {
        key: Some(key),
        operation: operation.into(),
        json: json.into(),
        subresource: subresource.to_owned(),
        field_manager: params.field_manager.unwrap_or_default(),
        field_validation: params.field_validation.unwrap_or_default().into(),
        force: params.force,
        request_id: request_id(),
        dry_run: params.dry_run,
    }
}

/// Whether the Resources service can express the write. It tracks no field ownership, and concurrent writes share one
/// stream, so it is cheaper than ManagedWrites.
fn is_plain(request: &ManagedWriteRequest) -> bool {
    let has_method = match request.operation() {
        WriteOperation::Create | WriteOperation::Replace | WriteOperation::MergePatch => request.subresource != SCALE,
        WriteOperation::ClientSideApply => request.subresource.is_empty(),
        _ => false,
    };
    let has_default_validation = request.field_validation() == FieldValidation::Warn;
    has_method && has_default_validation && request.field_manager.is_empty() && !request.force
}

async fn send_once(connection: &Connection, chan: Chan, request: ManagedWriteRequest) -> Result<ObjectReply, Status> {
    if !is_plain(&request) {
        return Ok(connection.managed_writes().write(request).await?.into_inner());
    }
    let operation = request.operation();
    let ManagedWriteRequest { key, json, subresource, request_id, dry_run, .. } = request;
    match operation {
        WriteOperation::Create => chan.create(CreateRequest { key, json, request_id, dry_run }).await,
        WriteOperation::ClientSideApply => chan.apply(ApplyRequest { key, json, request_id, dry_run }).await,
        WriteOperation::Replace => chan.update(UpdateRequest { key, json, subresource, request_id, dry_run }).await,
        _ => chan.patch(PatchRequest { key, merge_patch: json, subresource, request_id, dry_run }).await,
    }
}

fn delete_request(key: ObjectKey, params: &DeleteParams) -> Result<DeleteRequest, Error> {
    // On the wire, an empty UID or the revision 0 means no precondition.
    if params.preconditions.uid.as_deref() == Some("") {
        return Err(Error::new(&key, Status::invalid_argument("the UID of the precondition is empty")));
    }
    let revision = match &params.preconditions.resource_version {
        None => 0,
        Some(version) => {
            let invalid = || Status::invalid_argument(format!("{version:?} is not a resource version"));
            version.parse::<NonZeroU64>().map_err(|_| Error::new(&key, invalid()))?.get()
        }
    };
    Ok(DeleteRequest {
        key: Some(key),
        grace_period_seconds: params.grace_period_seconds,
        uid: params.preconditions.uid.clone().unwrap_or_default(),
        revision,
        request_id: request_id(),
        dry_run: params.dry_run,
        orphan: params.propagation_policy == PropagationPolicy::Orphan,
        foreground: params.propagation_policy == PropagationPolicy::Foreground,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Preconditions;

    #[test]
    fn only_what_the_resources_service_can_express_is_streamed() {
        let plain = |operation, subresource: &str, params: PatchParams| {
            is_plain(&write_request(ObjectKey::default(), subresource, operation, Vec::new(), params))
        };
        let none = PatchParams::default;
        for operation in [WriteOperation::Create, WriteOperation::Replace, WriteOperation::MergePatch] {
            assert!(plain(operation, "", none().dry_run()));
            assert!(!plain(operation, "", PatchParams::apply("me")));
            assert!(!plain(operation, "", none().validation(FieldValidation::Strict)));
            assert!(!plain(operation, "", none().force()));
        }
        assert!(plain(WriteOperation::Replace, STATUS, none()));
        assert!(plain(WriteOperation::ClientSideApply, "", none()));
        assert!(!plain(WriteOperation::ClientSideApply, STATUS, none()));
        assert!(!plain(WriteOperation::MergePatch, SCALE, none()));
        assert!(!plain(WriteOperation::JsonPatch, "", none()));
        assert!(!plain(WriteOperation::StrategicMergePatch, "", none()));
        assert!(!plain(WriteOperation::ServerSideApply, "", none()));
    }

    #[test]
    fn a_malformed_precondition_never_deletes_unconditionally() {
        let request = |version: &str| {
            let preconditions = Preconditions { uid: None, resource_version: Some(version.to_owned()) };
            delete_request(ObjectKey::default(), &DeleteParams { preconditions, ..DeleteParams::default() })
        };
        assert_eq!(request("7").unwrap().revision, 7);
        for version in ["", "0", "x"] {
            assert!(matches!(request(version), Err(Error::Invalid(_))), "{version:?}");
        }
        let no_uid = DeleteParams { preconditions: Preconditions::uid(""), ..DeleteParams::default() };
        assert!(matches!(delete_request(ObjectKey::default(), &no_uid), Err(Error::Invalid(_))));
    }
}
