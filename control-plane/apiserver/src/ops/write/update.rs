//! Replace, and the JSON, merge and strategic merge patches.

use serde_json::Value;
use trellis_model::field::Path;
use trellis_model::patch::Manager;
use trellis_model::{AnyObject, FieldError, Resource};

use super::create::{agree, place};
use super::document::{Decoded, Document, Form};
use super::modify::{Edit, parse_revision, revision_of};
use super::{Action, WriteRequest};
use crate::admission::is_status_report;
use crate::auth::Caller;
use crate::ops::{Answer, ApiError, Call, Ops, Part, Target, admit, ownership};

struct Update {
    document: Document,
    revision: Option<u64>,
    /// Whether the body must name a revision, if its kind needs one in an update.
    is_conditional: bool,
    /// A whole object without a field manager. It is decoded once, and completes the target.
    replacement: Option<(Decoded, Target)>,
}

impl Update {
    fn new(call: Call<'_>, action: Action, mut document: Document) -> Result<Self, ApiError> {
        let is_conditional = matches!(action, Action::Update(_));
        let revision = revision_of(document.body.value["metadata"]["resourceVersion"].as_str());
        if document.manager.is_some() {
            if document.form == Form::Whole {
                agree("name", &call.target.name, document.body.value["metadata"]["name"].as_str())?;
            }
            // `check_revision` refuses a malformed one, after the object has been found.
            return Ok(Self { document, revision: revision.ok().flatten(), is_conditional, replacement: None });
        }
        let mut replacement = None;
        if document.form == Form::Whole && document.part != Part::Scale {
            let (mut object, warnings) = if is_status_report(call.caller, document.part) {
                (admit::typed_as_written(document.kind, &document.body.value)?.0, Vec::new())
            } else {
                document.decode_body()?
            };
            let target = place(&mut object, call.target)?;
            replacement = Some(((object, warnings), target));
            // Frees the parsed body before the write waits for its commit.
            document.body.value = Value::Null;
        }
        Ok(Self { document, revision: revision?, is_conditional, replacement })
    }

    fn creates_missing_object(&self) -> bool {
        let Document { kind, part, form, .. } = self.document;
        let is_managed_replace = form == Form::Whole && self.document.manager.is_some();
        is_managed_replace && part == Part::Main && self.revision.is_none() && update_creates(kind)
    }
}

impl Edit for Update {
    fn edit(&self, old: &AnyObject) -> Result<Decoded, ApiError> {
        let (new, warnings) = match &self.replacement {
            Some((decoded, _)) => decoded.clone(),
            None => self.document.applied_to(old)?,
        };
        if self.document.manager.is_some() || self.is_conditional {
            check_revision(old, &new, self.is_conditional)?;
        }
        Ok((new, warnings))
    }

    fn revision(&self) -> Option<u64> {
        self.revision
    }

    // Clients of the Resources service send a status with no more metadata than the name.
    fn has_metadata(&self) -> bool {
        self.replacement.is_none()
    }

    fn reads_spec(&self) -> bool {
        match self.document.form {
            _ if self.document.manager.is_some() => true,
            Form::Whole => false,
            Form::MergePatch => self.document.body.value.get("spec").is_some(),
            Form::JsonPatch | Form::StrategicPatch => true,
        }
    }

    fn record_owners(&self, caller: &Caller, old: &AnyObject, new: &mut AnyObject, part: Part) {
        if let Some(manager) = &self.document.manager {
            return ownership::record_update(old, new, part, manager);
        }
        new.meta_mut().managed_fields = None;
        if part != Part::Status {
            // A GitOps tool that reverts the CLI's edits must not revert what the control plane fills in.
            let manager = if matches!(caller, Caller::System(_)) { Manager::CONTROLLERS } else { Manager::TRELLIS };
            ownership::record_update(old, new, part, manager);
        }
    }
}

impl Ops {
    pub(super) async fn update(
        &self,
        call: Call<'_>,
        request: WriteRequest<'_>,
        form: Form,
        part: Part,
    ) -> Result<Answer, ApiError> {
        let update =
            Update::new(call, request.action, Document::new(call.target, request, form, part, self.linter())?)?;
        let target = update.replacement.as_ref().map_or(call.target, |(_, target)| target);
        match self.modify(Call::new(call.caller, target, call.options), part, &update).await {
            Err(ApiError::NotFound { .. }) if update.creates_missing_object() => {
                self.write(call, WriteRequest { action: Action::Create, ..request }).await
            }
            other => other,
        }
    }
}

/// The revision that `new` names must be that of `old`. Some kinds need one in a whole object, and refuse "0" in a patch.
pub(super) fn check_revision(old: &AnyObject, new: &AnyObject, is_whole: bool) -> Result<(), ApiError> {
    let [stored, given] = [old, new].map(|object| parse_revision(object.meta().resource_version.as_deref()));
    match given? {
        None if !is_whole => Ok(()),
        None | Some(0) if needs_revision(old.kind()) => {
            let cause = FieldError::required(&Path::new("metadata.resourceVersion"), "must be specified for an update");
            Err(ApiError::Invalid { kind: old.kind(), name: old.name().to_owned(), causes: vec![cause] })
        }
        given @ Some(1..) if given != stored? => Err(ApiError::modified(old.kind(), old.name())),
        _ => Ok(()),
    }
}

/// Whether Kubernetes refuses an update without a `resourceVersion`.
fn needs_revision(kind: Resource) -> bool {
    use Resource::{
        CSIDriver, CSINode, CSIStorageCapacity, Lease, PodDisruptionBudget, RuntimeClass, VolumeAttachment,
    };
    kind.is_custom()
        || matches!(kind, CSIDriver | CSINode | CSIStorageCapacity | VolumeAttachment)
        || matches!(kind, Lease | PodDisruptionBudget | RuntimeClass)
        || matches!(kind.group(), "admissionregistration.k8s.io" | "apiextensions.k8s.io" | "apiregistration.k8s.io")
}

/// Whether Kubernetes creates the object when an update finds none.
fn update_creates(kind: Resource) -> bool {
    use Resource::{Endpoints, Event, Lease, LimitRange, RuntimeClass, Service};
    matches!(kind, Endpoints | Event | Lease | LimitRange | RuntimeClass | Service)
        || kind.group() == "rbac.authorization.k8s.io"
}
