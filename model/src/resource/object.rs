//! What generic code does with an object of any kind.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::{AnyObject, Resource, Subresource, Typed, UnknownKind};
use crate::field::FieldError;
use crate::newer_fields;
use crate::validate::meta;

/// Why a document is not an object of a served kind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObjectError {
    /// The text is not JSON.
    #[error("not JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A field has the wrong type.
    #[error("{kind} cannot be read: {field}: {message}")]
    Field {
        /// The expected kind.
        kind: Resource,
        /// `spec.replicas`; `(root)` for the object itself.
        field: String,
        /// What is wrong with the value.
        message: String,
    },
    /// `apiVersion` or `kind` is missing.
    #[error("object has no {0}: every manifest needs apiVersion and kind")]
    NoKind(&'static str),
    /// The kind is not served.
    #[error(transparent)]
    Unknown(#[from] UnknownKind),
}

impl AnyObject {
    /// Decodes stored JSON. Unknown fields are ignored, because a newer release may have written them.
    pub fn decode(kind: Resource, json: &[u8]) -> Result<Self, ObjectError> {
        Ok((kind.descriptor().decode)(kind, json)?)
    }

    /// Decodes what a client sent, without the fields that Trellis drops. Returns the paths of unknown fields with the
    /// object.
    pub fn from_value(kind: Resource, value: &Value) -> Result<(Self, Vec<String>), ObjectError> {
        let decoded = (kind.descriptor().decode_strict)(kind, &newer_fields::without(kind, value));
        decoded.map_err(|e| ObjectError::Field { kind, field: e.field, message: e.message })
    }

    /// The path and message of every field with a wrong type; [`AnyObject::from_value`] reports only the first.
    pub fn type_errors(kind: Resource, value: &Value) -> Vec<(String, String)> {
        let plain = |message: String| {
            message.replace("expected i32", "expected a 32-bit integer").replace("expected i64", "expected an integer")
        };
        let errors = (kind.descriptor().type_errors)(&newer_fields::without(kind, value));
        errors.into_iter().map(|e| (e.field, plain(e.message))).collect()
    }

    /// Rewrites a manifest of another accepted API version, such as autoscaling/v1, to the version that is stored.
    pub fn convert(manifest: &mut Value) {
        let Some(name) = manifest["kind"].as_str() else { return };
        if let Some(kind) = Resource::ALL.iter().find(|kind| kind.name() == name) {
            (kind.descriptor().convert)(manifest);
        }
    }

    /// The kind that a manifest names.
    pub fn kind_of_value(value: &Value) -> Result<Resource, ObjectError> {
        let text = |field: &'static str| {
            value.get(field).and_then(Value::as_str).filter(|s| !s.is_empty()).ok_or(ObjectError::NoKind(field))
        };
        let api_version = text("apiVersion")?;
        Ok(Resource::from_api_version_kind(api_version, text("kind")?)?)
    }

    /// The object as JSON, with `apiVersion` and `kind`.
    pub fn encode(&self) -> Vec<u8> {
        // Serializing these types into memory cannot fail.
        self.strategy().encode().unwrap_or_default()
    }

    /// Like [`AnyObject::encode`], in the order that is stored: `metadata` directly follows `apiVersion` and `kind`.
    pub fn encode_metadata_first(&self) -> Vec<u8> {
        self.strategy().encode_metadata_first().unwrap_or_default()
    }

    /// The object as a JSON value, with `apiVersion` and `kind`.
    pub fn to_value(&self) -> Value {
        self.strategy().to_value().unwrap_or_default()
    }

    /// Its kind.
    pub fn kind(&self) -> Resource {
        self.strategy().resource()
    }

    /// Its `apiVersion`.
    pub fn api_version(&self) -> &str {
        match self {
            Self::Custom(object) => object.api_version(),
            _ => self.kind().api_version(),
        }
    }

    /// The typed object, if it is a `T`.
    pub fn downcast_ref<T: Typed>(&self) -> Option<&T> {
        T::from_any(self)
    }

    /// Its metadata.
    pub fn meta(&self) -> &ObjectMeta {
        self.strategy().metadata()
    }

    /// Its metadata, for changing.
    pub fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.strategy_mut().metadata_mut()
    }

    /// `metadata.name`; empty if it has none yet.
    pub fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    /// `metadata.namespace`; empty for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    /// `metadata.uid`; empty before admission.
    pub fn uid(&self) -> &str {
        self.meta().uid.as_deref().unwrap_or_default()
    }

    /// The spec of a Pod, or of a Pod template in any built-in kind.
    pub fn pod_spec(&self) -> Option<&PodSpec> {
        let template = match self {
            Self::Pod(pod) => return pod.spec.as_ref(),
            Self::PodTemplate(object) => object.template.as_ref()?,
            Self::ReplicationController(object) => object.spec.as_ref()?.template.as_ref()?,
            Self::ReplicaSet(object) => object.spec.template.as_ref()?,
            Self::Deployment(object) => &object.spec.template,
            Self::StatefulSet(object) => &object.spec.template,
            Self::DaemonSet(object) => &object.spec.template,
            Self::Job(object) => &object.spec.as_ref()?.template,
            Self::CronJob(object) => &object.spec.job_template.spec.as_ref()?.template,
            _ => return None,
        };
        template.spec.as_ref()
    }

    /// Whether the kind has a status subresource.
    pub fn has_status(kind: Resource) -> bool {
        kind.has(Subresource::Status)
    }

    /// This object with the status of `other`.
    #[must_use]
    pub fn with_status_of(mut self, other: &Self) -> Self {
        self.strategy_mut().copy_status(other);
        self
    }

    /// This object with the fields of `other` that a subresource other than the status changes.
    #[must_use]
    pub fn with_subresource_of(mut self, other: &Self, subresource: Subresource) -> Self {
        self.strategy_mut().copy_subresource(other, subresource);
        self
    }

    /// Fills in what the manifest left out.
    pub fn set_defaults(&mut self) {
        self.strategy_mut().set_defaults();
    }

    /// Replaces what a client may not set on a new, defaulted object.
    pub fn prepare_create(&mut self) {
        self.strategy_mut().prepare_create();
    }

    /// Carries the kind's server-owned fields over from the stored object.
    pub fn prepare_update(&mut self, old: &Self) {
        self.strategy_mut().prepare_update(old);
    }

    /// Whether the change from `old` increments `metadata.generation`.
    pub fn spec_changed(&self, old: &Self) -> bool {
        self.strategy().spec_changed(old)
    }

    /// Every problem of a new, defaulted object.
    pub fn validate_create(&self) -> Vec<FieldError> {
        let mut out = Vec::new();
        meta::create(self, &mut out);
        self.strategy().validate(&mut out);
        self.strategy().validate_create(&mut out);
        out
    }

    /// Every problem of this defaulted object as the successor of `old`. Problems that `old` already had are left
    /// out: it was stored before the rule existed, and its status must stay writable.
    pub fn validate_update(&self, old: &Self) -> Vec<FieldError> {
        self.validate_change(old, Subresource::Main)
    }

    /// Like [`AnyObject::validate_update`], for a change through any subresource.
    pub fn validate_change(&self, old: &Self, subresource: Subresource) -> Vec<FieldError> {
        let problems = self.problems_of_change(old, subresource);
        if problems.is_empty() || self.kind().is_custom() {
            return problems;
        }
        // Earlier releases stored objects as written, and with fewer defaults. Neither changes an immutable field.
        let Ok((mut current, _)) = Self::from_value(old.kind(), &old.to_canonical_value()) else { return problems };
        current.set_defaults();
        if current == *old {
            return problems;
        }
        let remaining = self.problems_of_change(&current, subresource);
        if remaining.len() < problems.len() { remaining } else { problems }
    }

    fn problems_of_change(&self, old: &Self, subresource: Subresource) -> Vec<FieldError> {
        let mut out = Vec::new();
        meta::update(old, self, &mut out);
        let mut problems = Vec::new();
        self.strategy().validate(&mut problems);
        if !problems.is_empty() {
            let mut before = Vec::new();
            old.strategy().validate(&mut before);
            problems.retain(|e| !before.contains(e));
        }
        out.append(&mut problems);
        match subresource {
            Subresource::Main | Subresource::Status => self.strategy().validate_update(old, &mut out),
            _ => self.strategy().validate_subresource(old, subresource, &mut out),
        }
        out
    }

    /// The values of [`Resource::selectable_fields`].
    pub fn fields(&self) -> Vec<(&'static str, String)> {
        let mut out = vec![("metadata.name", self.name().to_owned())];
        if self.kind().namespaced() {
            out.push(("metadata.namespace", self.namespace().to_owned()));
        }
        out.extend(self.strategy().fields());
        out
    }

    /// One cell for each of the kind's columns, the wide ones included. Cells hold users' text unescaped.
    pub fn row(&self, now: Timestamp) -> Vec<String> {
        self.strategy().row(now)
    }
}
