//! Writes to a member of release 0.8.0 or earlier, which takes only JSON merge patches and records no field manager.
//!
//! The server's merge runs here instead. Its result is sent as a difference, on condition that the object is unchanged.

use serde_json::{Value, json};
use tonic::Status;
use trellis_model::Subresource;
use trellis_model::apply::{self, last_applied};
use trellis_model::merge::rfc7386;
use trellis_model::patch::merge_diff;
use trellis_proto::api::{ApplyOutcome, CreateRequest, PatchRequest, UpdateRequest};
use trellis_proto::client::request_id;

use super::managed::{Operation, PatchType, Request, decode};
use super::{Session, Write, Written, is_unknown_field, key, unless_changed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::kinds::builtin::{self, Validate};

/// A method of the Resources service.
#[derive(Clone, Copy)]
enum Method {
    Create,
    Update,
    Patch,
}

pub(super) async fn send(session: &Session, request: &Request<'_>) -> Result<Written, CliError> {
    let member = OldMember { session, request };
    match request.operation {
        Operation::Whole(Write::Create) => member.write_whole(Method::Create, request.body).await,
        Operation::Whole(Write::Replace) => member.write_whole(Method::Update, request.body).await,
        Operation::Whole(Write::Apply) => unless_changed(|| member.apply()).await,
        Operation::Patch(patch_type) => unless_changed(|| member.patch(patch_type)).await,
        Operation::ServerSideApply { .. } => {
            Err(CliError::local("--server-side needs a control plane of release 0.9.0; upgrade it, or use kubectl"))
        }
    }
}

struct OldMember<'a> {
    session: &'a Session,
    request: &'a Request<'a>,
}

impl OldMember<'_> {
    async fn apply(&self) -> Result<Written, CliError> {
        let Request { kind, namespace, name, body, .. } = *self.request;
        if name.is_empty() {
            return Err(CliError::local("apply needs metadata.name: with generateName use create"));
        }
        let mut manifest = body.clone();
        apply::remove_server_fields(&mut manifest);
        let Some(live) = self.session.get_opt(kind, namespace, name).await? else {
            let created = self.write_whole(Method::Create, &apply::new_object(&manifest)).await?;
            return Ok(Written { outcome: ApplyOutcome::Created, ..created });
        };
        check_preconditions(kind, &live, &json!({"resourceVersion": body["metadata"]["resourceVersion"]}))?;
        let merged = apply::updated_object(builtin::resource(kind), last_applied(&live).as_ref(), &live, &manifest);
        self.write_difference(&live, &merged.map_err(CliError::local)?).await
    }

    async fn patch(&self, patch_type: PatchType) -> Result<Written, CliError> {
        let Request { kind, namespace, name, body, .. } = *self.request;
        let patched = |object: &Value| {
            patch_type.apply(kind, object, body).map_err(|why| CliError::Local(format!("invalid patch: {why}")))
        };
        if patch_type == PatchType::Merge && !self.is_scale() {
            return self.send_merge_patch(body).await;
        }
        let live = self.session.get(kind, namespace, name).await?;
        if !self.is_scale() {
            let wanted = patched(&live)?;
            check_preconditions(kind, &live, &wanted["metadata"])?;
            return self.write_difference(&live, &wanted).await;
        }
        let scale = patched(&scale_of(kind, &live))?;
        check_preconditions(kind, &live, &scale["metadata"])?;
        let replicas = scale["spec"].get("replicas").cloned().unwrap_or(json!(0));
        let mut patch = kind.replicas_path().into_iter().rfold(replicas, |inner, field| json!({field: inner}));
        // A plain number does not depend on what was read, and must not conflict with a rollout's status.
        if patch_type == PatchType::Json || !body["metadata"].is_null() {
            patch["metadata"] = json!({"resourceVersion": live["metadata"]["resourceVersion"]});
        }
        let written = self.write_patch(&live, &patch).await?;
        Ok(Written { object: scale_of(kind, &written.object), ..written })
    }

    /// The member merges this type itself. The object is read only to compare, so a user may lack that right.
    async fn send_merge_patch(&self, patch: &Value) -> Result<Written, CliError> {
        let Request { kind, namespace, name, .. } = *self.request;
        let live = self.session.get(kind, namespace, name).await.unwrap_or_default();
        if !live.is_null() {
            check_preconditions(kind, &live, &patch["metadata"])?;
        }
        self.write_patch(&live, patch).await
    }

    fn is_scale(&self) -> bool {
        let scale = Subresource::Scale.name();
        self.request.options.subresource == scale && self.request.kind.has_subresource(scale)
    }

    async fn write_difference(&self, live: &Value, wanted: &Value) -> Result<Written, CliError> {
        if !wanted["metadata"].is_object() {
            return Err(CliError::local("invalid patch: the result has no metadata"));
        }
        let mut patch = merge_diff(live, live, wanted);
        patch["metadata"]["resourceVersion"] = live["metadata"]["resourceVersion"].clone();
        self.write_patch(live, &patch).await
    }

    async fn write_patch(&self, live: &Value, patch: &Value) -> Result<Written, CliError> {
        let mut patched = live.clone();
        rfc7386(&mut patched, patch);
        let written = self.validate_and_call(Method::Patch, patch, &patched).await?;
        let outcome = if written.object == *live { ApplyOutcome::Unchanged } else { ApplyOutcome::Configured };
        Ok(Written { outcome, ..written })
    }

    async fn write_whole(&self, method: Method, object: &Value) -> Result<Written, CliError> {
        self.validate_and_call(method, object, object).await
    }

    /// The member only warns about unknown fields. `result` is the object that `body` leads to.
    async fn validate_and_call(&self, method: Method, body: &Value, result: &Value) -> Result<Written, CliError> {
        let Request { kind, options, .. } = *self.request;
        if options.validate == Validate::Strict && builtin::knows(kind) {
            builtin::check(kind, result, Validate::Strict).map_err(CliError::Local)?;
        } else if options.validate == Validate::Strict {
            // Only the server has this kind's schema.
            let mut unknown = self.call(method, body, true).await?.warnings;
            unknown.retain(|warning| is_unknown_field(warning));
            if !unknown.is_empty() {
                return Err(CliError::Local(builtin::strict_error(kind, result, &unknown)));
            }
        }
        let mut written = self.call(method, body, options.dry_run).await?;
        if options.validate == Validate::Ignore {
            written.warnings.retain(|warning| !is_unknown_field(warning));
        }
        Ok(written)
    }

    async fn call(&self, method: Method, body: &Value, dry_run: bool) -> Result<Written, CliError> {
        let Request { kind, namespace, name, options, .. } = *self.request;
        let conn = self.session.conn()?;
        let id = if dry_run { request_id() } else { self.request.id.clone() };
        let subresource = if self.is_scale() { "" } else { options.subresource };
        let attempt = |_| async {
            let key = Some(key(kind, Some(namespace), name));
            let json = body.to_string().into();
            let request_id = id.clone();
            let subresource = subresource.to_owned();
            let mut client = conn.resources();
            match method {
                Method::Create => client.create(CreateRequest { key, json, request_id, dry_run }).await,
                Method::Update => client.update(UpdateRequest { key, json, subresource, request_id, dry_run }).await,
                Method::Patch => {
                    client.patch(PatchRequest { key, merge_patch: json, subresource, request_id, dry_run }).await
                }
            }
        };
        decode(self.session.run(conn.call(attempt)).await?.into_inner())
    }
}

/// Fails if `metadata` names another version or UID than the object has.
fn check_preconditions(kind: Kind, live: &Value, metadata: &Value) -> Result<(), CliError> {
    let differs = |field: &str| {
        let given = &metadata[field];
        !(given.is_null() || given == "" || given == "0" || *given == live["metadata"][field])
    };
    let why = if differs("resourceVersion") {
        "the object has been modified; please apply your changes to the latest version and try again"
    } else if differs("uid") {
        "Precondition failed: the object has another UID"
    } else {
        return Ok(());
    };
    let name = &live["metadata"]["name"];
    Err(Status::aborted(format!("Operation cannot be fulfilled on {} {name}: {why}", kind.qualified_plural())).into())
}

/// The part of an object's Scale that can be written.
fn scale_of(kind: Kind, object: &Value) -> Value {
    let replicas = kind.replicas_path().into_iter().fold(object, |value, field| &value[field]);
    let mut metadata = object["metadata"].as_object().cloned().unwrap_or_default();
    metadata.retain(|field, _| matches!(field.as_str(), "name" | "namespace" | "uid" | "resourceVersion"));
    let spec = json!({"replicas": replicas.as_i64().unwrap_or_default()});
    json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata, "spec": spec})
}
