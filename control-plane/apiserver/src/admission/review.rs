//! One request on its way through policies and webhooks: its objects in the version that each of them asks for.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use serde_json::{Value, json};
use trellis_model::canonical::canonicalize;
use trellis_model::selector::LabelSelector;
use trellis_model::{AnyObject, Resource, Subresource};

use super::{Attributes, Context, Matcher, Operation, Version, priority, spelling};
use crate::encode::key_of;
use crate::error::{ApiError, Denial};
use trellis_store::Versioned;

/// The object or the old object of a request.
#[derive(Debug, Default)]
pub(crate) struct Payload<'a> {
    /// Set if it is of the request's kind. Scales, Evictions, Bindings and connect options are only JSON.
    typed: Option<Cow<'a, AnyObject>>,
    json: OnceLock<Arc<Value>>,
}

impl<'a> Payload<'a> {
    pub(crate) fn borrowed(object: &'a AnyObject) -> Self {
        Self { typed: Some(Cow::Borrowed(object)), json: OnceLock::new() }
    }

    pub fn owned(object: AnyObject) -> Self {
        Self { typed: Some(Cow::Owned(object)), json: OnceLock::new() }
    }

    pub fn json(value: Value) -> Self {
        Self { typed: None, json: Arc::new(value).into() }
    }

    /// `null` if there is no object.
    pub fn value(&self) -> &Arc<Value> {
        self.json.get_or_init(|| Arc::new(self.typed.as_deref().map(priority::with_defaults).unwrap_or_default()))
    }

    pub fn typed(&self) -> Option<&AnyObject> {
        self.typed.as_deref()
    }

    pub(crate) fn into_typed(self) -> Option<AnyObject> {
        self.typed.map(Cow::into_owned)
    }

    fn is_selected_by(&self, selector: &LabelSelector) -> bool {
        if let Some(object) = &self.typed {
            return selector.matches(&object.meta().labels);
        }
        let Some(metadata) = self.value().get("metadata") else { return false };
        let labels: Option<BTreeMap<String, String>> = serde_json::from_value(metadata["labels"].clone()).ok();
        selector.matches(&labels)
    }
}

/// A request as one webhook or policy sees it.
#[derive(Debug, Clone)]
pub(crate) struct View {
    /// `null` for a delete.
    pub object: Arc<Value>,
    /// `null` for a create or a connect.
    pub old_object: Arc<Value>,
    /// The AdmissionRequest without its uid and objects.
    pub request: Value,
}

/// See the module.
pub(crate) struct Review<'a> {
    pub context: &'a Context,
    pub attributes: &'a Attributes<'a>,
    pub(super) object: Payload<'a>,
    old: Payload<'a>,
    equivalents: OnceLock<Vec<Version>>,
    /// 0, or 1 during reinvocation.
    pub(super) round: usize,
    /// How often the object has been changed.
    pub(super) changes: usize,
    /// The value of `changes` after each mutator that wants to be called again.
    reinvocable: HashMap<String, usize>,
}

impl<'a> Review<'a> {
    pub fn new(context: &'a Context, attributes: &'a Attributes<'a>, object: Payload<'a>, old: Payload<'a>) -> Self {
        let (equivalents, reinvocable) = Default::default();
        Self { context, attributes, object, old, equivalents, round: 0, changes: 0, reinvocable }
    }

    pub(crate) fn into_object(self) -> Payload<'a> {
        self.object
    }

    pub(super) fn old(&self) -> Option<&AnyObject> {
        self.old.typed()
    }

    /// The version in which `matcher` matches the request; `None` if its rules or selectors do not.
    pub fn matches(&self, matcher: &Matcher) -> Result<Option<Version>, ApiError> {
        let Some(version) = matcher.version(self.attributes, self.requested(), || self.equivalents()) else {
            return Ok(None);
        };
        let objects = &matcher.objects;
        let selected =
            objects.is_everything() || self.object.is_selected_by(objects) || self.old.is_selected_by(objects);
        Ok((selected && self.is_in(&matcher.namespaces)?).then_some(version))
    }

    fn is_in(&self, namespaces: &LabelSelector) -> Result<bool, ApiError> {
        let Attributes { kind, subresource, operation, namespace, name, .. } = *self.attributes;
        if namespaces.is_everything() || !(kind.namespaced() || kind == Resource::Namespace) {
            return Ok(true);
        }
        if kind == Resource::Namespace && subresource.is_empty() && operation != Operation::Delete {
            return Ok(self.object.is_selected_by(namespaces));
        }
        let stored = self.stored_namespace(if kind.namespaced() { namespace } else { name })?;
        Ok(namespaces.matches(&stored.object.index.labels))
    }

    fn stored_namespace(&self, name: &str) -> Result<Arc<Versioned>, ApiError> {
        let found = self.context.store().get(&key_of(Resource::Namespace, "", name));
        found.ok_or_else(|| ApiError::not_found(Resource::Namespace, name))
    }

    /// The Namespace of the request; `null` for a cluster-scoped kind.
    pub(crate) fn namespace_object(&self) -> Result<Arc<Value>, ApiError> {
        if !self.attributes.kind.namespaced() {
            return Ok(Arc::default());
        }
        let stored = self.stored_namespace(self.attributes.namespace)?;
        let value = serde_json::from_slice(&stored.json_at_revision(stored.revision));
        value.map(Arc::new).map_err(|error| ApiError::Internal(format!("cannot decode {}: {error}", stored.key)))
    }

    fn requested(&self) -> Version {
        let Attributes { kind, options, .. } = *self.attributes;
        Version { kind, alternate: options.alternate_version.filter(|alternate| alternate.kind == kind) }
    }

    fn equivalents(&self) -> &[Version] {
        self.equivalents.get_or_init(|| {
            let (kind, admission) = (self.attributes.kind, self.context.admission());
            if kind.is_custom() {
                let definition = admission.catalog().get(self.context.store(), &kind.qualified_plural());
                return definition.iter().flat_map(|definition| definition.resources()).map(Version::of).collect();
            }
            let alternates = admission.alternate_versions().iter().filter(|alternate| alternate.kind == kind);
            alternates
                .map(|alternate| Version { kind, alternate: Some(alternate) })
                .chain([Version::of(kind)])
                .collect()
        })
    }

    /// The request with its objects in `version`. This may call a conversion webhook.
    pub async fn view(&self, version: Version) -> Result<View, ApiError> {
        let (object, old_object) =
            (self.convert(&self.object, version).await?, self.convert(&self.old, version).await?);
        Ok(View { object, old_object, request: self.request(version) })
    }

    async fn convert(&self, payload: &Payload<'_>, version: Version) -> Result<Arc<Value>, ApiError> {
        let value = payload.value();
        if payload.typed.is_none() {
            return Ok(Arc::clone(value));
        }
        if let Some(alternate) = version.alternate {
            return Ok(Arc::new((alternate.from_stored)(Value::clone(value))));
        }
        if value["apiVersion"] == version.kind.api_version() {
            return Ok(Arc::clone(value));
        }
        self.context.convert_value(version.kind, Value::clone(value)).await.map(Arc::new)
    }

    fn request(&self, version: Version) -> Value {
        let attributes = self.attributes;
        let Attributes { kind, subresource, name, .. } = *attributes;
        let resource = |v: Version| json!({"group": v.group(), "version": v.name(), "resource": kind.plural()});
        let kind_in = |v: Version| match self.other_type() {
            Some((group, version, kind)) => json!({"group": group, "version": version, "kind": kind}),
            None => json!({"group": v.group(), "version": v.name(), "kind": kind.name()}),
        };
        let mut request = json!({
            "kind": kind_in(version),
            "resource": resource(version),
            "requestKind": kind_in(self.requested()),
            "requestResource": resource(self.requested()),
            "operation": attributes.operation.name(),
            "userInfo": attributes.user().to_json(),
            "dryRun": attributes.dry_run,
            "options": attributes.options_json(),
        });
        let namespace = if kind == Resource::Namespace { name } else { attributes.namespace };
        let optional = [
            ("subResource", subresource),
            ("requestSubResource", subresource),
            ("name", name),
            ("namespace", namespace),
        ];
        for (field, text) in optional.into_iter().filter(|(_, text)| !text.is_empty()) {
            request[field] = text.into();
        }
        request
    }

    /// The group, version and kind of a subresource that has a type of its own.
    fn other_type(&self) -> Option<(&str, &str, &str)> {
        let value = self.object.typed.is_none().then(|| self.object.value())?;
        let api_version = value["apiVersion"].as_str()?;
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        Some((group, version, value["kind"].as_str()?))
    }

    /// Replaces the object by what a mutator made of it in `version`. Returns whether that changed it.
    ///
    /// # Errors
    /// [`ApiError::Denied`] if `value` is not the same object any more.
    pub(crate) async fn set_object(&mut self, version: Version, value: Value) -> Result<bool, ApiError> {
        let new = match self.object.typed() {
            Some(before) => Payload::owned(self.decode(version, value, before).await?),
            None if self.object.value().is_null() => return Err(unusable("this operation has no object to change")),
            None => {
                check_type(self.object.value(), &value)?;
                Payload::json(value)
            }
        };
        let changed = match (new.typed(), self.object.typed()) {
            (Some(new), Some(before)) => new != before,
            _ => new.value() != self.object.value(),
        };
        if changed {
            self.object = new;
            self.changes += 1;
        }
        Ok(changed)
    }

    async fn decode(&self, version: Version, mut value: Value, before: &AnyObject) -> Result<AnyObject, ApiError> {
        let kind = self.attributes.kind;
        let api_version = [version.group(), version.name()].join("/");
        check_type(&json!({"apiVersion": api_version.trim_start_matches('/'), "kind": kind.name()}), &value)?;
        if let Some(alternate) = version.alternate {
            value = (alternate.to_stored)(value, self.object.value());
        } else if version.name() != kind.version() {
            value = self.context.convert_value(kind, value).await?;
        }
        canonicalize(kind, &mut value);
        let (mut object, _) = AnyObject::from_value(kind, &value).map_err(|error| unusable(&error.to_string()))?;
        let is_renamed = !before.name().is_empty() && object.name() != before.name();
        let is_moved = kind.namespaced() && !object.namespace().is_empty() && object.namespace() != before.namespace();
        if is_renamed || is_moved {
            return Err(unusable("the name and the namespace cannot be changed"));
        }
        let (from, to) = (before.meta(), object.meta_mut());
        to.namespace.clone_from(&from.namespace);
        to.uid.clone_from(&from.uid);
        to.resource_version.clone_from(&from.resource_version);
        to.creation_timestamp.clone_from(&from.creation_timestamp);
        to.deletion_timestamp.clone_from(&from.deletion_timestamp);
        to.deletion_grace_period_seconds = from.deletion_grace_period_seconds;
        to.generation = from.generation;
        to.managed_fields.clone_from(&from.managed_fields);
        priority::remove_defaults(before, &mut object);
        object.set_defaults();
        spelling::keep_unchanged(before, &mut object, Subresource::Main);
        Ok(object)
    }

    /// Whether to call a mutator that matches. In the second round, only if it asked for that and another one has changed
    /// the object since.
    pub fn is_due(&self, mutator: &str) -> bool {
        self.round == 0 || self.reinvocable.get(mutator).is_some_and(|seen| *seen < self.changes)
    }

    /// Notes that a mutator has run, and whether its `reinvocationPolicy` is `IfNeeded`.
    pub(crate) fn invoked(&mut self, mutator: &str, if_needed: bool) {
        if if_needed {
            self.reinvocable.insert(mutator.to_owned(), self.changes);
        }
    }
}

fn check_type(expected: &Value, value: &Value) -> Result<(), ApiError> {
    if ["apiVersion", "kind"].into_iter().all(|field| value[field] == expected[field]) {
        return Ok(());
    }
    Err(unusable("the apiVersion and the kind cannot be changed"))
}

fn unusable(why: &str) -> ApiError {
    Denial::internal(format!("the mutated object is unusable: {why}")).into()
}
