//! Client-side apply: create what is missing; else merge three ways: what was applied last, what is there,
//! and the new manifest. What was applied last is kept in kubectl's annotation. An object without it may have
//! been applied by `kubectl apply --server-side`; the fields that kubectl owns then take its place.

use serde_json::Value;
use trellis_model::apply::{last_applied, new_object, remove_server_fields, updated_object, without_nulls};
use trellis_model::patch::Manager;
use trellis_model::{AnyObject, Resource};

use super::create::{Source, place};
use super::modify::{Edit, revision_of};
use super::{FieldOptions, WriteRequest};
use crate::auth::{Caller, Verb};
use crate::ops::ownership::{owners, record_update, with_schema};
use crate::ops::{Answer, ApiError, Call, FieldValidation, Ops, Part, WRITE_ATTEMPTS, admit};

struct Applied {
    kind: Resource,
    manifest: Value,
    /// Without one, a new object gets no `managedFields`.
    manager: Option<String>,
    warnings: Vec<String>,
    /// Of the object that the manifest was made from, where it says so: as `get -o yaml` does.
    revision: Option<u64>,
}

impl Edit for Applied {
    fn edit(&self, old: &AnyObject) -> Result<(AnyObject, Vec<String>), ApiError> {
        let live = old.to_value();
        let applied_server_side = || with_schema(self.kind, |schema| owners(old).applied_by_kubectl(schema, &live));
        // An annotation that somebody broke counts as none: nothing is then pruned.
        let last = last_applied(&live).or_else(applied_server_side);
        let mut merged = updated_object(Some(self.kind), last.as_ref(), &live, &self.manifest)?;
        let (object, _) = admit::typed(self.kind, &mut merged)?;
        let own = self.warnings.iter().cloned();
        Ok((object, own.chain(unexpected(old, last.is_some())).collect()))
    }

    fn revision(&self) -> Option<u64> {
        self.revision
    }

    fn record_owners(&self, _: &Caller, old: &AnyObject, new: &mut AnyObject, part: Part) {
        new.meta_mut().managed_fields = None;
        record_update(old, new, part, self.manager.as_deref().unwrap_or(Manager::TRELLIS));
    }
}

/// The object that a manifest describes, and the warnings about it. A field that is null is never unknown.
fn decode(
    kind: Resource,
    manifest: &Value,
    validation: FieldValidation,
    linter: admit::Linter,
) -> Result<(AnyObject, Vec<String>), ApiError> {
    let (object, unknown) = admit::typed(kind, &mut without_nulls(manifest))?;
    let problems = unknown.iter().map(|field| format!("unknown field {field:?}")).collect();
    let mut warnings =
        validation.judge(problems).map_err(|why| ApiError::BadRequest(format!("{kind} {:?}: {why}", object.name())))?;
    warnings.extend(linter.warnings(kind, manifest));
    Ok((object, warnings))
}

/// Why the object may not come to be as the manifest says, in spite of the merge.
fn unexpected(old: &AnyObject, applied_before: bool) -> Option<String> {
    let (kind, name) = (old.kind(), old.name());
    if old.meta().deletion_timestamp.is_some() {
        return Some(format!(
            "{kind} {name:?} is being deleted, so these changes will be lost; apply again after it is gone"
        ));
    }
    let why = "was not created by apply; fields that the manifest omits are kept this time";
    (!applied_before).then(|| format!("{kind} {name:?} {why}"))
}

impl Ops {
    /// Makes the object be as the manifest says. A metadata.resourceVersion in it must match that of an object that is
    /// there: what others changed since is not undone unawares.
    pub(super) async fn client_side_apply(
        &self,
        call: Call<'_>,
        request: WriteRequest<'_>,
    ) -> Result<Answer, ApiError> {
        let Call { caller, target, options } = call;
        let fields = request.fields;
        let manager = fields.map(FieldOptions::manager).transpose()?;
        let validation = fields.map(|fields| fields.validation).unwrap_or_default();
        let mut manifest = admit::parse_json(target, request.body)?;
        let revision = revision_of(manifest["metadata"]["resourceVersion"].as_str())?;
        remove_server_fields(&mut manifest);
        let (mut object, warnings) = decode(target.kind, &manifest, validation, self.linter())?;
        let target = &place(&mut object, target)?;
        if target.name.is_empty() {
            let message = "apply needs metadata.name: with generateName use create";
            return Err(ApiError::BadRequest(message.into()));
        }
        // Before it is looked for: who may not change it is not told whether it is there.
        self.rule(caller, Verb::Update, target)?;
        manifest["metadata"]["name"] = target.name.clone().into();
        if target.kind.namespaced() {
            manifest["metadata"]["namespace"] = target.namespace.clone().into();
        }
        let edit = Applied { kind: target.kind, manifest, manager, warnings, revision };
        let call = Call { caller, target, options };
        self.backend().read_barrier().await?;
        for _ in 0..WRITE_ATTEMPTS {
            if self.store().get(&target.key()).is_none() {
                match self.apply_new(call, &edit).await {
                    // Somebody made it meanwhile: merge into theirs.
                    Err(ApiError::AlreadyExists { .. }) => {
                        self.backend().read_barrier().await?;
                    }
                    other => return other,
                }
            }
            match self.modify(call, Part::Main, &edit).await {
                // Somebody removed it meanwhile: make it anew.
                Err(ApiError::NotFound { .. }) => {}
                Err(ApiError::Conflict { plural, name, why }) if revision.is_some() => {
                    let why = format!("{why} (a manifest without metadata.resourceVersion is applied to any version)");
                    return Err(ApiError::Conflict { plural, name, why });
                }
                other => return other,
            }
        }
        Err(ApiError::modified(target.kind, &target.name))
    }

    async fn apply_new(&self, call: Call<'_>, edit: &Applied) -> Result<Answer, ApiError> {
        let decode = || admit::typed(edit.kind, &mut new_object(&edit.manifest)).map(|(object, _)| object);
        let object = decode()?;
        self.rule(call.caller, Verb::Create, call.target)?;
        let source = edit.manager.as_deref().map(|manager| Source::Body { manager, decode: &decode });
        let mut answer = self.create_object(call, object, source).await?;
        answer.warnings.splice(..0, edit.warnings.iter().cloned());
        Ok(answer)
    }
}
