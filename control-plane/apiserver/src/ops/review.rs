//! Where each operation waits for admission policies and webhooks.
//!
//! Nothing here runs unless [`Admission::hooks_for`](super::Admission::hooks_for) found a rule for the request. Callers
//! box these futures, so that they add nothing to the size of other requests.

use serde_json::Value;
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::{AnyObject, Resource, merge};
use trellis_store::{Key, Versioned};

use super::delete::DeleteArgs;
use super::{ApiError, Denial, Ops, Part, Prepared, Target, WriteOptions, admit, encode, scale};
use crate::admission::{Attributes, Context, Hooks, Operation, Payload, Review, random_uid, stored_api_version};
use crate::auth::Caller;

/// A request that policies or webhooks may apply to.
pub(super) struct Reviewer<'a> {
    context: &'a Context,
    hooks: std::sync::Arc<Hooks>,
    attributes: Attributes<'a>,
    /// The last object that passed validation. A retry with the same object calls no webhook again.
    validated: Option<AnyObject>,
}

impl<'a> Reviewer<'a> {
    /// `None` if no rule names the request.
    pub fn new(ops: &'a Ops, attributes: Attributes<'a>) -> Option<Box<Self>> {
        let hooks = ops.admission().hooks_for(&attributes)?;
        Some(Box::new(Self { context: ops.context(), hooks, attributes, validated: None }))
    }

    /// Mutates a drafted object.
    pub async fn mutate(&self, object: AnyObject, old: Option<&AnyObject>) -> Result<AnyObject, ApiError> {
        if let Some(old) = old.filter(|_| self.is_scale()) {
            return self.mutate_scale(object, old).await;
        }
        let old = old.map(Payload::borrowed).unwrap_or_default();
        let mut review = Review::new(self.context, &self.attributes, Payload::owned(object), old);
        self.hooks.mutate(&mut review).await?;
        review.into_object().into_typed().ok_or_else(|| ApiError::Internal("admission lost the object".into()))
    }

    async fn mutate_scale(&self, object: AnyObject, old: &AnyObject) -> Result<AnyObject, ApiError> {
        let kind = self.attributes.kind;
        let mut review = Review::new(self.context, &self.attributes, self.scale_of(&object), self.scale_of(old));
        self.hooks.mutate(&mut review).await?;
        let (scale, _) = scale::decode(review.into_object().value())
            .map_err(|why| Denial::internal(format!("a webhook or policy made the Scale invalid: {why}")))?;
        let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or_default();
        let mut value = object.to_value();
        merge::rfc7386(&mut value, &scale::patch(kind, Default::default(), Some(replicas))?);
        Ok(admit::typed(kind, &mut value)?.0)
    }

    /// Validates an object as it will be stored.
    pub async fn validate(&mut self, object: &AnyObject, old: Option<&AnyObject>) -> Result<(), ApiError> {
        if self.validated.as_ref() == Some(object) {
            return Ok(());
        }
        let attributes = Attributes { name: object.name(), ..self.attributes };
        let payload = |object| if self.is_scale() { self.scale_of(object) } else { Payload::borrowed(object) };
        let review = Review::new(self.context, &attributes, payload(object), old.map(payload).unwrap_or_default());
        self.hooks.validate(&review).await?;
        self.validated = Some(object.clone());
        Ok(())
    }

    /// Admits the deletion of `old`, which must be in the version of the request.
    pub async fn deletion(&self, old: &AnyObject) -> Result<(), ApiError> {
        let mut review = Review::new(self.context, &self.attributes, Payload::default(), Payload::borrowed(old));
        self.hooks.mutate(&mut review).await?;
        self.hooks.validate(&review).await
    }

    /// Admits the body of a subresource that is not stored, such as a Binding. Returns it as it was mutated.
    pub async fn action(&self, body: Value) -> Result<Value, ApiError> {
        let mut review = Review::new(self.context, &self.attributes, Payload::json(body), Payload::default());
        self.hooks.mutate(&mut review).await?;
        self.hooks.validate(&review).await?;
        Ok(Value::clone(review.into_object().value()))
    }

    fn is_scale(&self) -> bool {
        self.attributes.subresource == Part::Scale.name()
    }

    fn scale_of<'p>(&self, object: &AnyObject) -> Payload<'p> {
        Payload::json(scale::view(self.attributes.kind, &object.to_value()))
    }
}

impl Ops {
    /// Admits an authorized exec, attach, port forward or proxy request. `connect_options` is a `PodExecOptions` or the
    /// like. Returns the options as webhooks have changed them; `None` if they have not.
    ///
    /// # Errors
    /// [`ApiError::Denied`].
    pub async fn admit_connect(
        &self,
        caller: &Caller,
        target: &Target,
        subresource: &str,
        connect_options: Value,
        options: &WriteOptions,
    ) -> Result<Option<Value>, ApiError> {
        let attributes = Attributes { subresource, ..Attributes::new(caller, Operation::Connect, target, options) };
        let Some(reviewer) = Reviewer::new(self, attributes) else { return Ok(None) };
        let admitted = Box::pin(reviewer.action(connect_options.clone())).await?;
        Ok(Some(admitted).filter(|admitted| *admitted != connect_options))
    }

    /// Asks policies and webhooks about an update that the server makes for `caller`. Mutators can refuse it, but their
    /// changes are dropped.
    ///
    /// # Errors
    /// [`ApiError::Denied`].
    pub async fn review_update(
        &self,
        caller: &Caller,
        old: &AnyObject,
        new: &AnyObject,
        options: &WriteOptions,
    ) -> Result<(), ApiError> {
        let target = Target::new(old.kind(), old.namespace(), old.name());
        let attributes = Attributes::new(caller, Operation::Update, &target, options);
        let Some(mut reviewer) = Reviewer::new(self, attributes) else { return Ok(()) };
        Box::pin(reviewer.mutate(new.clone(), Some(old))).await?;
        Box::pin(reviewer.validate(new, Some(old))).await
    }

    /// Whether a rule of a policy or webhook can match this operation of a controller.
    pub fn is_reviewed(&self, caller: &Caller, operation: Operation, kind: Resource) -> bool {
        let kind = if kind.is_custom() { self.served_kind(kind, None) } else { Some(kind) };
        let Some(kind) = kind else { return false };
        let (target, options) = (Target::new(kind, "", ""), WriteOptions::default());
        self.admission().hooks_for(&Attributes::new(caller, operation, &target, &options)).is_some()
    }

    /// Like [`Admission::prepare_create`](super::Admission::prepare_create), with policies and webhooks.
    ///
    /// # Errors
    /// Those of `prepare_create`, and [`ApiError::Denied`].
    pub async fn review_create(
        &self,
        caller: &Caller,
        mut object: AnyObject,
        now: Timestamp,
    ) -> Result<Prepared, ApiError> {
        let (target, options) =
            (Target::new(object.kind(), object.namespace(), object.name()), WriteOptions::default());
        let Some(mut reviewer) = Reviewer::new(self, Attributes::new(caller, Operation::Create, &target, &options))
        else {
            return self.admission().prepare_create(object, now);
        };
        object.meta_mut().managed_fields = None;
        self.admission().draft_create(caller, &mut object).map_err(|rejection| rejection.error)?;
        let object = reviewer.mutate(object, None).await?;
        let prepared =
            self.admission().admit_new(caller, object, None, random_uid(), now).map_err(|rejection| rejection.error)?;
        reviewer.validate(&prepared.object, None).await?;
        Ok(prepared)
    }

    /// Asks policies and webhooks whether a controller may delete an object. It is not converted unless one of them
    /// needs another version.
    ///
    /// # Errors
    /// [`ApiError::Denied`].
    pub async fn review_deletion(&self, caller: &Caller, key: &Key) -> Result<(), ApiError> {
        let Some(stored) = self.store().get(key) else { return Ok(()) };
        let kind = encode::kind_of(key)?;
        let kind = if kind.is_custom() { self.served_kind(kind, Some(&stored)) } else { Some(kind) };
        let Some(kind) = kind else { return Ok(()) };
        let (target, options) = (Target::new(kind, &*key.namespace, &*key.name), WriteOptions::default());
        let args = DeleteArgs { uid: stored.object.index.uid.clone(), ..DeleteArgs::default() };
        let attributes =
            Attributes { deletion: Some(&args), ..Attributes::new(caller, Operation::Delete, &target, &options) };
        let Some(reviewer) = Reviewer::new(self, attributes) else { return Ok(()) };
        let converted = self.context().convert_one(kind, stored).await?;
        reviewer.deletion(&encode::decode_as(kind, &converted, self.sealer())?).await
    }

    /// A served version of a custom kind: that of `stored` if possible.
    fn served_kind(&self, kind: Resource, stored: Option<&Versioned>) -> Option<Resource> {
        let definition = self.admission().catalog().of_kind(self.store(), kind.group(), kind.name())?;
        let api_version = stored.and_then(|stored| stored_api_version(&stored.object.json));
        let same = definition.resources().find(|kind| Some(kind.api_version().as_bytes()) == api_version);
        same.or_else(|| definition.version(""))
    }
}
