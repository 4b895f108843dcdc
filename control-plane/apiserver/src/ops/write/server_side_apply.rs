//! Server-side apply of an object or one of its subresources.

use serde_json::{Value, json};
use trellis_model::patch::{Apply, ApplyError, Manager, Ownership};
use trellis_model::{AnyObject, Resource};

use super::document::{type_errors, type_of};
use super::modify::{Edit, revision_of};
use super::update::check_revision;
use super::{Action, WriteRequest};
use crate::auth::Caller;
use crate::body::{Body, MAX_REPORTED_FIELDS, fits};
use crate::ops::ownership::{owners, with_schema};
use crate::ops::{Answer, ApiError, Call, Ops, Part, WRITE_ATTEMPTS, admit, now, scale};

/// Up to this [`rough_size`], an object is not encoded to measure it. An escape makes six bytes of one.
const SURELY_FITS_BYTES: usize = trellis_store::MAX_OBJECT_BYTES / 16;

/// A checked configuration, reduced to the fields that its subresource can change.
struct Configuration {
    kind: Resource,
    part: Part,
    value: Value,
    manager: String,
    force: bool,
    /// Whether it takes over from client-side apply. Over REST, kubectl does that with further requests.
    migrates: bool,
    warnings: Vec<String>,
}

impl Configuration {
    fn new(kind: Resource, part: Part, request: WriteRequest<'_>, linter: admit::Linter) -> Result<Self, ApiError> {
        let Some(fields) = request.fields.filter(|fields| !fields.manager.is_empty()) else {
            return Err(ApiError::Unprocessable("fieldManager is required for server-side apply".into()));
        };
        let manager = fields.manager()?;
        let body = Body::json_or_yaml(request.body)?.object()?;
        let (api_version, name) = type_of(kind, part);
        let invalid = |why: &str| {
            ApiError::BadRequest(format!("the applied configuration is not a valid {name} of {api_version}: {why}"))
        };
        if body.value["apiVersion"] != api_version || body.value["kind"] != name {
            return Err(invalid("its apiVersion and kind must be those of the request"));
        }
        if !body.value["metadata"]["managedFields"].is_null() {
            return Err(invalid("metadata.managedFields must be nil"));
        }
        let mut warnings = body.validate(&[], fields.validation).map_err(|why| invalid(&why))?;
        let (value, unknown) = if part == Part::Scale {
            let (wanted, unknown) = scale::decode(&body.value).map_err(|why| invalid(&why))?;
            (scale::patch(kind, wanted.metadata, wanted.spec.and_then(|spec| spec.replicas))?, unknown)
        } else {
            let (_, unknown) = admit::typed_as_written(kind, &body.value).map_err(|error| match error {
                ApiError::Invalid { causes, .. } => invalid(&type_errors(&causes)),
                other => other,
            })?;
            warnings.extend(linter.warnings(kind, &body.value));
            (writable(kind, part, body.value), unknown)
        };
        // Nobody can own a field that does not exist, so Kubernetes refuses it at every level of validation.
        if !unknown.is_empty() {
            let problem = |path: &String| format!(".{path}: field not declared in schema");
            return Err(invalid(&unknown.iter().take(MAX_REPORTED_FIELDS).map(problem).collect::<Vec<_>>().join(", ")));
        }
        let migrates = request.action == Action::ApplyAndMigrate(Part::Main);
        Ok(Self { kind, part, value, manager, force: fields.force == Some(true), migrates, warnings })
    }

    /// The object after the apply, with its `managedFields`.
    fn applied_to(&self, old: Option<&AnyObject>) -> Result<AnyObject, ApiError> {
        let Self { kind, part, .. } = *self;
        let empty = || json!({"apiVersion": kind.api_version(), "kind": kind.name()});
        let live = old.map_or_else(empty, AnyObject::to_canonical_value);
        let normalize = |value: &Value| {
            let (mut object, _) = admit::typed(kind, &mut value.clone()).ok()?;
            object.set_defaults();
            Some(object.to_canonical_value())
        };
        let (api_version, subresource) = (kind.api_version(), part.name());
        let manager = Manager { name: &self.manager, api_version, subresource, now: now() };
        let apply = Apply { manager, config: &self.value, force: self.force, normalize: &normalize };
        let mut ownership = old.map(owners).unwrap_or_default();
        let mut merged = with_schema(kind, |schema| {
            ownership.separate_client_side_apply(schema, &live, &manager);
            if old.is_some() && ownership.is_empty() {
                ownership = Ownership::before_first_apply(schema, &live, &manager);
            }
            let merged = ownership.apply(schema, &live, &apply)?;
            if self.migrates && ownership.migrate_client_side_apply(&manager) {
                return ownership.apply(schema, &merged, &apply);
            }
            Ok(merged)
        })?;
        let (mut object, _) = admit::typed(kind, &mut merged)?;
        let entries = object.meta_mut().managed_fields.insert(ownership.encode());
        let owned = entries.iter().filter_map(|entry| entry.fields_v1.as_ref());
        let size = rough_size(&merged) + owned.map(|fields| rough_size(&fields.0)).sum::<usize>();
        // Other writes drop managedFields that do not fit, but the next apply depends on them.
        if size > SURELY_FITS_BYTES {
            fits("the object with its managedFields", &object.encode())?;
        }
        Ok(object)
    }
}

/// About the length of a value's JSON without escapes.
fn rough_size(value: &Value) -> usize {
    8 + match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(rough_size).sum(),
        Value::Object(fields) => fields.iter().map(|(name, value)| name.len() + rough_size(value)).sum(),
        _ => 0,
    }
}

/// Drops the fields that a write to `part` ignores, so that the manager does not own them.
fn writable(kind: Resource, part: Part, mut config: Value) -> Value {
    fn keep(value: Option<&mut Value>, names: &[&str]) {
        if let Some(Value::Object(fields)) = value {
            fields.retain(|name, _| names.contains(&name.as_str()));
        }
    }
    if part == Part::Main {
        if let Some(fields) = config.as_object_mut().filter(|_| kind.has(Part::Status)) {
            fields.shift_remove("status");
        }
        return config;
    }
    keep(
        Some(&mut config),
        &["metadata", if matches!(part, Part::Status | Part::Approval) { "status" } else { "spec" }],
    );
    let metadata =
        if matches!(part, Part::Status | Part::Approval) { crate::admission::status_metadata(kind) } else { &[] };
    keep(config.get_mut("metadata"), &[&["name", "namespace", "uid", "resourceVersion"], metadata].concat());
    if part == Part::EphemeralContainers {
        keep(config.get_mut("spec"), &["ephemeralContainers"]);
    } else if part == Part::Approval {
        keep(config.get_mut("status"), &["conditions"]);
    } else if part == Part::Resize {
        keep(config.get_mut("spec"), &["containers", "initContainers"]);
        let lists =
            config.get_mut("spec").and_then(Value::as_object_mut).into_iter().flat_map(|spec| spec.values_mut());
        for container in lists.filter_map(Value::as_array_mut).flatten() {
            keep(Some(container), &["name", "resources", "resizePolicy"]);
        }
    }
    config
}

impl Edit for Configuration {
    fn edit(&self, old: &AnyObject) -> Result<(AnyObject, Vec<String>), ApiError> {
        let new = self.applied_to(Some(old))?;
        check_revision(old, &new, false)?;
        Ok((new, self.warnings.clone()))
    }

    fn revision(&self) -> Option<u64> {
        revision_of(self.value["metadata"]["resourceVersion"].as_str()).ok().flatten()
    }

    // Applying has recorded them.
    fn record_owners(&self, _: &Caller, _: &AnyObject, _: &mut AnyObject, _: Part) {}
}

impl Ops {
    pub(super) async fn server_side_apply(
        &self,
        call: Call<'_>,
        request: WriteRequest<'_>,
        part: Part,
    ) -> Result<Answer, ApiError> {
        let target = call.target;
        let config = Configuration::new(target.kind, part, request, self.linter())?;
        for _ in 0..WRITE_ATTEMPTS {
            match self.modify(call, part, &config).await {
                Err(ApiError::NotFound { .. }) if part == Part::Main => {}
                other => return other,
            }
            let mut object = config.applied_to(None)?;
            object.meta_mut().resource_version = None;
            if !object.uid().is_empty() {
                let why = format!("the configuration names the uid {}, but the object does not exist", object.uid());
                return Err(ApiError::conflict(target.kind, &target.name, why));
            }
            match self.create_object(call, object, None).await {
                // Somebody else created it meanwhile.
                Err(ApiError::AlreadyExists { .. }) => {}
                Err(error) => return Err(error),
                Ok(mut answer) => {
                    answer.warnings.splice(..0, config.warnings);
                    return Ok(answer);
                }
            }
        }
        Err(ApiError::modified(target.kind, &target.name))
    }
}

impl From<ApplyError> for ApiError {
    fn from(error: ApplyError) -> Self {
        let message = error.to_string();
        match error {
            ApplyError::Ambiguous(_) => Self::BadRequest(format!("the applied configuration is invalid: {message}")),
            ApplyError::Conflicts(conflicts) => {
                let causes = conflicts.into_iter().map(|c| (c.field, format!("conflict with {}", c.manager))).collect();
                Self::ApplyConflict { message, causes }
            }
        }
    }
}
