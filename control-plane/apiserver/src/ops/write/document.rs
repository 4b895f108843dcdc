//! The body of a create, replace or patch, and the object that it results in.

use serde_json::Value;
use trellis_model::patch::{PatchError, json_patch, strategic_merge};
use trellis_model::schema::Schema;
use trellis_model::{AnyObject, FieldError, Resource, merge};
use trellis_store::LimitExceeded;

use super::{FieldOptions, WriteRequest};
use crate::body::{Body, FieldValidation};
use crate::ops::{ApiError, Part, Target, admit, scale};

/// How a body becomes the new object.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Form {
    Whole,
    JsonPatch,
    MergePatch,
    StrategicPatch,
}

/// An object, and the warnings about it.
pub(super) type Decoded = (AnyObject, Vec<String>);

pub(super) struct Document {
    pub kind: Resource,
    pub part: Part,
    pub form: Form,
    pub body: Body,
    /// Set if the request has [`FieldOptions`].
    pub manager: Option<String>,
    validation: Option<FieldValidation>,
    linter: admit::Linter,
}

impl Document {
    pub fn new(
        target: &Target,
        request: WriteRequest<'_>,
        form: Form,
        part: Part,
        linter: admit::Linter,
    ) -> Result<Self, ApiError> {
        let kind = target.kind;
        if form == Form::StrategicPatch && kind.is_custom() {
            let why = "custom resources do not support strategic merge patches; use a merge, JSON or apply patch";
            return Err(ApiError::UnsupportedMediaType(why.into()));
        }
        let manager = request.fields.map(FieldOptions::manager).transpose()?;
        let body = match request.fields {
            Some(fields) if fields.force.is_some() && form != Form::Whole => {
                return Err(ApiError::Unprocessable("force may be specified only for server-side apply".into()));
            }
            Some(_) => parse_for_validation(request.body, form, type_of(kind, part))?,
            None => parse(request.body, form, target)?,
        };
        let validation = request.fields.map(|fields| fields.validation);
        Ok(Self { kind, part, form, body, manager, validation, linter })
    }

    /// The object that a whole body describes. Makes the body canonical instead of copying it.
    pub fn decode_body(&mut self) -> Result<Decoded, ApiError> {
        let lints = self.lints();
        let (object, unknown) = admit::typed(self.kind, &mut self.body.value).map_err(|error| self.mistyped(error))?;
        let mut warnings = self.validate(&unknown)?;
        warnings.extend(lints);
        Ok((object, warnings))
    }

    /// What the body makes of a stored object.
    pub fn applied_to(&self, old: &AnyObject) -> Result<Decoded, ApiError> {
        if self.part == Part::Scale {
            return self.scaled(old.to_value());
        }
        match self.form {
            Form::Whole => self.decode(self.body.value.clone()),
            Form::JsonPatch => self.decode_json_patch(old.to_value()),
            Form::MergePatch | Form::StrategicPatch => self.decode(self.patched(old.to_value())?),
        }
    }

    /// What the body makes of an object or its Scale.
    fn patched(&self, mut value: Value) -> Result<Value, ApiError> {
        let body = &self.body.value;
        match self.form {
            Form::Whole => value = body.clone(),
            Form::JsonPatch => json_patch(&mut value, body)?,
            Form::MergePatch => merge::rfc7386(&mut value, body),
            Form::StrategicPatch => strategic_merge(Schema::builtin(self.kind), &mut value, body)?,
        }
        Ok(value)
    }

    fn scaled(&self, mut object: Value) -> Result<Decoded, ApiError> {
        let mut wanted = self.patched(scale::view(self.kind, &object))?;
        // Ansible patches a Scale with the type of the scaled object.
        if let Some(fields) = wanted.as_object_mut().filter(|_| self.form != Form::Whole) {
            fields.retain(|name, _| name != "apiVersion" && name != "kind");
        }
        let (wanted, unknown) = scale::decode(&wanted).map_err(|why| self.undecodable(&why))?;
        let warnings = self.validate(&unknown)?;
        let replicas = wanted.spec.and_then(|spec| spec.replicas).unwrap_or_default();
        merge::rfc7386(&mut object, &scale::patch(self.kind, wanted.metadata, Some(replicas))?);
        Ok((admit::typed(self.kind, &mut object)?.0, warnings))
    }

    fn decode(&self, mut value: Value) -> Result<Decoded, ApiError> {
        let (object, unknown) = admit::typed(self.kind, &mut value).map_err(|error| self.mistyped(error))?;
        let mut warnings = self.validate(&unknown)?;
        warnings.extend(self.lints());
        Ok((object, warnings))
    }

    /// A JSON patch is not a manifest, so its warnings are those that it adds to the object's.
    fn decode_json_patch(&self, old: Value) -> Result<Decoded, ApiError> {
        let known = std::collections::BTreeSet::from_iter(self.linter.warnings(self.kind, &old));
        let patched = self.patched(old)?;
        let all = self.linter.warnings(self.kind, &patched);
        let (object, mut warnings) = self.decode(patched)?;
        warnings.extend(all.into_iter().filter(|warning| !known.contains(warning)));
        Ok((object, warnings))
    }

    /// The warnings about the body as it was written.
    fn lints(&self) -> Vec<String> {
        // A strategic patch's directives are not fields. Applied to an empty object, it leaves what it sets.
        let set = (self.form == Form::StrategicPatch).then(|| self.patched(serde_json::Map::new().into()).ok());
        self.linter.warnings(self.kind, set.flatten().as_ref().unwrap_or(&self.body.value))
    }

    /// The warnings about `unknown` fields, or with strict validation the error.
    fn validate(&self, unknown: &[String]) -> Result<Vec<String>, ApiError> {
        match self.validation {
            Some(validation) => self.body.validate(unknown, validation).map_err(|why| self.undecodable(&why)),
            None => Ok(unknown.iter().map(|field| format!("unknown field {field:?}")).collect()),
        }
    }

    fn mistyped(&self, error: ApiError) -> ApiError {
        match error {
            ApiError::Invalid { causes, .. } if self.validation.is_some() => self.undecodable(&type_errors(&causes)),
            other => other,
        }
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
}

fn parse(json: &[u8], form: Form, target: &Target) -> Result<Body, ApiError> {
    if form == Form::Whole {
        return admit::parse_json(target, json).map(Body::from);
    }
    let patch = admit::parse_json(format_args!("the patch of {target}"), json)?;
    if form != Form::JsonPatch && !patch.is_object() {
        return Err(ApiError::BadRequest("a merge patch must be a JSON object".into()));
    }
    Ok(patch.into())
}

/// Parses as Kubernetes does: notes duplicate fields, and gives a whole object without a type that of the request.
fn parse_for_validation(json: &[u8], form: Form, (api_version, kind): (&str, &str)) -> Result<Body, ApiError> {
    let body = Body::json(json)?;
    let mut body = if form == Form::JsonPatch { body } else { body.object()? };
    if form == Form::Whole {
        for (field, expected) in [("apiVersion", api_version), ("kind", kind)] {
            if body.value[field].is_null() || body.value[field] == "" {
                body.value[field] = expected.into();
            }
        }
    }
    Ok(body)
}

/// The `apiVersion` and `kind` of a request's body.
pub(super) fn type_of(kind: Resource, part: Part) -> (&'static str, &'static str) {
    if part == Part::Scale { scale::TYPE } else { (kind.api_version(), kind.name()) }
}

pub(super) fn type_errors(causes: &[FieldError]) -> String {
    causes.iter().map(FieldError::to_string).collect::<Vec<_>>().join(", ")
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
