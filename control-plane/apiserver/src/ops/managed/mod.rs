//! The writes of the REST API and the CLI: create, update and the four kinds of patch, with field validation and ownership.

mod body;
mod options;
mod server_side_apply;

use body::Body;
pub use body::yaml_to_json;
pub use options::{FieldOptions, FieldValidation, PatchType};
use serde_json::Value;
use server_side_apply::Configuration;
use trellis_model::field::Path;
use trellis_model::patch::{PatchError, json_patch, strategic_merge};
use trellis_model::schema::Schema;
use trellis_model::{AnyObject, FieldError, Resource, merge};
use trellis_store::LimitExceeded;

use super::create::Source;
use super::modify::{Edit, parse_revision, revision_of};
use super::{Answer, ApiError, Call, Ops, Part, Target, WriteOptions, admit, ownership, scale};
use crate::auth::Caller;

/// How a body becomes the new object.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    Whole,
    JsonPatch,
    MergePatch,
    StrategicPatch,
}

/// A write other than a server-side apply.
struct Write {
    kind: Resource,
    part: Part,
    form: Form,
    body: Body,
    manager: String,
    validation: FieldValidation,
    /// Whether the body must name a revision, if its kind needs one in an update.
    is_conditional: bool,
    linter: admit::Linter,
}

impl Write {
    fn new(
        kind: Resource,
        part: Part,
        form: Form,
        body: &[u8],
        fields: &FieldOptions,
        linter: admit::Linter,
    ) -> Result<Self, ApiError> {
        let manager = fields.manager()?;
        if fields.force.is_some() && form != Form::Whole {
            return Err(ApiError::Unprocessable("force may be specified only for server-side apply".into()));
        }
        let body = Body::json(body)?;
        let mut body = if form == Form::JsonPatch { body } else { body.object()? };
        if form == Form::Whole {
            let (api_version, name) = type_of(kind, part);
            for (field, expected) in [("apiVersion", api_version), ("kind", name)] {
                if body.value[field].is_null() || body.value[field] == "" {
                    body.value[field] = expected.into();
                }
            }
        }
        Ok(Self {
            kind,
            part,
            form,
            body,
            manager,
            validation: fields.validation,
            is_conditional: form == Form::Whole,
            linter,
        })
    }

    /// Kubernetes answers a bad body with 400, but a patch with a bad result with 422.
    fn undecodable(&self, why: &dyn std::fmt::Display) -> ApiError {
        let (api_version, kind) = type_of(self.kind, self.part);
        if self.form == Form::Whole {
            ApiError::BadRequest(format!("the request body is not a valid {kind} of {api_version}: {why}"))
        } else {
            ApiError::Unprocessable(format!("the patched object is not a valid {kind} of {api_version}: {why}"))
        }
    }

    fn validate(&self, unknown: &[String]) -> Result<Vec<String>, ApiError> {
        self.body.validate(unknown, self.validation).map_err(|why| self.undecodable(&why))
    }

    /// The warnings about the body as it was written.
    fn warnings(&self) -> Vec<String> {
        // A strategic patch's directives are not fields. Applied to an empty object, it leaves what it sets.
        let set = (self.form == Form::StrategicPatch).then(|| self.applied_to(serde_json::Map::new().into()).ok());
        self.linter.warnings(self.kind, set.flatten().as_ref().unwrap_or(&self.body.value))
    }

    fn mistyped(&self, error: ApiError) -> ApiError {
        match error {
            ApiError::Invalid { causes, .. } => self.undecodable(&type_errors(&causes)),
            other => other,
        }
    }

    /// The object that `value` describes, and the warnings about it.
    fn decode(&self, mut value: Value) -> Result<(AnyObject, Vec<String>), ApiError> {
        let (object, unknown) = admit::typed(self.kind, &mut value).map_err(|error| self.mistyped(error))?;
        Ok((object, [self.validate(&unknown)?, self.warnings()].concat()))
    }

    /// [`Write::decode`] of the body itself, without a copy.
    fn decode_body(&mut self) -> Result<(AnyObject, Vec<String>), ApiError> {
        let warnings = self.warnings();
        let (object, unknown) = admit::typed(self.kind, &mut self.body.value).map_err(|error| self.mistyped(error))?;
        Ok((object, [self.validate(&unknown)?, warnings].concat()))
    }

    /// A JSON patch is not a manifest, so its warnings are those that it adds to the object's.
    fn decode_json_patch(&self, old: Value) -> Result<(AnyObject, Vec<String>), ApiError> {
        let known = std::collections::BTreeSet::from_iter(self.linter.warnings(self.kind, &old));
        let patched = self.applied_to(old)?;
        let all = self.linter.warnings(self.kind, &patched);
        let (object, mut warnings) = self.decode(patched)?;
        warnings.extend(all.into_iter().filter(|warning| !known.contains(warning)));
        Ok((object, warnings))
    }

    /// What the write makes of an object or its Scale.
    fn applied_to(&self, mut value: Value) -> Result<Value, ApiError> {
        let body = &self.body.value;
        match self.form {
            Form::Whole => value = body.clone(),
            Form::JsonPatch => json_patch(&mut value, body)?,
            Form::MergePatch => merge::rfc7386(&mut value, body),
            Form::StrategicPatch => strategic_merge(Schema::builtin(self.kind), &mut value, body)?,
        }
        Ok(value)
    }
}

impl Edit for Write {
    fn edit(&self, old: &AnyObject) -> Result<(AnyObject, Vec<String>), ApiError> {
        let (new, warnings) = if self.part == Part::Scale {
            let mut object = old.to_value();
            let mut wanted = self.applied_to(scale::view(self.kind, &object))?;
            // Ansible patches a Scale with the type of the scaled object.
            if let Some(fields) = wanted.as_object_mut().filter(|_| self.form != Form::Whole) {
                fields.retain(|name, _| name != "apiVersion" && name != "kind");
            }
            let (wanted, unknown) = scale::decode(&wanted).map_err(|why| self.undecodable(&why))?;
            let warnings = self.validate(&unknown)?;
            let replicas = wanted.spec.and_then(|spec| spec.replicas).unwrap_or_default();
            merge::rfc7386(&mut object, &scale::patch(self.kind, wanted.metadata, Some(replicas))?);
            (admit::typed(self.kind, &mut object)?.0, warnings)
        } else if self.form == Form::Whole {
            self.decode(self.body.value.clone())?
        } else if self.form == Form::JsonPatch {
            self.decode_json_patch(old.to_value())?
        } else {
            self.decode(self.applied_to(old.to_value())?)?
        };
        check_revision(old, &new, self.is_conditional)?;
        Ok((new, warnings))
    }

    fn revision(&self) -> Option<u64> {
        revision_of(self.body.value["metadata"]["resourceVersion"].as_str()).ok().flatten()
    }

    fn record_owners(&self, _: &Caller, old: &AnyObject, new: &mut AnyObject, part: Part) {
        ownership::record_update(old, new, part, &self.manager);
    }
}

impl Ops {
    /// Like [`Ops::create`], with field validation, and records the manager as the owner of the object's fields.
    ///
    /// # Errors
    /// Those of [`Ops::create`], and [`ApiError::Unprocessable`] for invalid options.
    pub async fn create_managed(
        &self,
        caller: &Caller,
        target: &Target,
        body: &[u8],
        options: &WriteOptions,
        fields: &FieldOptions,
    ) -> Result<Answer, ApiError> {
        let decode = || Write::new(target.kind, Part::Main, Form::Whole, body, fields, self.linter())?.decode_body();
        let ((object, warnings), manager) = (decode()?, fields.manager()?);
        let source = Source::Body { manager: &manager, decode: &|| Ok(decode()?.0) };
        let mut answer = self.create_with_owners(caller, target, object, Some(source), options).await?;
        answer.warnings.splice(..0, warnings);
        Ok(answer)
    }

    /// Like [`Ops::update`], with field validation and ownership. For [`Part::Scale`], the body and the answer are a
    /// Scale. Creates a missing object of the kinds for which Kubernetes does.
    ///
    /// # Errors
    /// Those of [`Ops::update`] and [`Ops::create_managed`].
    pub async fn update_managed(
        &self,
        caller: &Caller,
        target: &Target,
        part: Part,
        body: &[u8],
        options: &WriteOptions,
        fields: &FieldOptions,
    ) -> Result<Answer, ApiError> {
        let write = Write::new(target.kind, part, Form::Whole, body, fields, self.linter())?;
        self.update_or_create(&Call { caller, target, options }, write, body, fields).await
    }

    /// Like [`Ops::update_managed`], but no kind needs a `resourceVersion`, as with `kubectl replace`.
    ///
    /// # Errors
    /// Those of [`Ops::update_managed`].
    pub async fn replace_managed(
        &self,
        caller: &Caller,
        target: &Target,
        part: Part,
        body: &[u8],
        options: &WriteOptions,
        fields: &FieldOptions,
    ) -> Result<Answer, ApiError> {
        let write =
            Write { is_conditional: false, ..Write::new(target.kind, part, Form::Whole, body, fields, self.linter())? };
        self.update_or_create(&Call { caller, target, options }, write, body, fields).await
    }

    async fn update_or_create(
        &self,
        call: &Call<'_>,
        write: Write,
        body: &[u8],
        fields: &FieldOptions,
    ) -> Result<Answer, ApiError> {
        let Call { caller, target, options } = *call;
        let part = write.part;
        super::create::agree("name", &target.name, write.body.value["metadata"]["name"].as_str())?;
        match self.modify_part(call, part, &write).await {
            Err(ApiError::NotFound { .. })
                if part == Part::Main && write.revision().is_none() && update_creates(target.kind) =>
            {
                Box::pin(self.create_managed(caller, target, body, options, fields)).await
            }
            other => other,
        }
    }

    /// Patches an object or one of its subresources. Server-side apply creates a missing object.
    ///
    /// # Errors
    /// Those of [`Ops::update_managed`], [`ApiError::Unprocessable`] if the patch does not fit the object,
    /// [`ApiError::ApplyConflict`], and [`ApiError::UnsupportedMediaType`] for a strategic patch of a custom resource.
    #[expect(clippy::too_many_arguments, reason = "those of an update, and the type")]
    pub async fn patch_managed(
        &self,
        caller: &Caller,
        target: &Target,
        part: Part,
        patch_type: PatchType,
        body: &[u8],
        options: &WriteOptions,
        fields: &FieldOptions,
    ) -> Result<Answer, ApiError> {
        let call = Call { caller, target, options };
        let form = match patch_type {
            PatchType::Apply => {
                let config = Configuration::new(target.kind, part, body, fields, self.linter())?;
                return Box::pin(self.server_side_apply(&call, config)).await;
            }
            PatchType::Json => Form::JsonPatch,
            PatchType::Merge => Form::MergePatch,
            PatchType::Strategic if target.kind.is_custom() => {
                let why = "custom resources do not support strategic merge patches; use a merge, JSON or apply patch";
                return Err(ApiError::UnsupportedMediaType(why.into()));
            }
            PatchType::Strategic => Form::StrategicPatch,
        };
        self.modify_part(&call, part, &Write::new(target.kind, part, form, body, fields, self.linter())?).await
    }

    /// [`Ops::modify`], with the answer that the subresource gives.
    async fn modify_part(&self, call: &Call<'_>, part: Part, edit: &dyn Edit) -> Result<Answer, ApiError> {
        let kind = call.target.kind;
        if !kind.has(part) {
            let message = format!("{} have no subresource {:?}", kind.qualified_plural(), part.name());
            return Err(ApiError::BadRequest(message));
        }
        let mut answer = self.modify(call, part, edit).await?;
        if part == Part::Scale {
            answer.json = scale::of(kind, &answer.json)?;
        }
        Ok(answer)
    }
}

/// The `apiVersion` and `kind` of a request's body.
fn type_of(kind: Resource, part: Part) -> (&'static str, &'static str) {
    if part == Part::Scale { scale::TYPE } else { (kind.api_version(), kind.name()) }
}

fn type_errors(causes: &[FieldError]) -> String {
    causes.iter().map(FieldError::to_string).collect::<Vec<_>>().join(", ")
}

/// The revision that `new` names must be that of `old`. Some kinds need one in a whole object, and refuse "0" in a patch.
fn check_revision(old: &AnyObject, new: &AnyObject, is_whole: bool) -> Result<(), ApiError> {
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

impl From<PatchError> for ApiError {
    fn from(error: PatchError) -> Self {
        match error {
            PatchError::Malformed(why) => Self::BadRequest(why),
            PatchError::Failed(why) => Self::Unprocessable(why),
            PatchError::TooLarge { what, limit, actual } => {
                Self::TooLarge(LimitExceeded { what: what.to_owned(), limit: limit as u64, actual: actual as u64 })
            }
        }
    }
}
