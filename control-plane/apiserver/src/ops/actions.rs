//! Writes to fields that an update may not change: a Pod's binding and a Namespace's `spec.finalizers`.

use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::{Binding, PodCondition};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::{AnyObject, FieldError, conditions, names};
use trellis_store::{Op, When};

use super::review::Reviewer;
use super::write::{parse_revision, place, revision_of};
use super::{Answer, ApiError, CONTENDED_ATTEMPTS, Call, Change, Committed, Denial, Effect, Ops, Target, WriteOptions};
use super::{access, admit, encode, now};
use crate::admission::{Operation, add_topology_labels};
use crate::auth::{Caller, Rule, Verb};

/// What the client knows about the object. Absent or empty values match any.
struct Preconditions<'a> {
    uid: Option<&'a str>,
    revision: Option<u64>,
}

async fn admit_binding(reviewer: &Reviewer<'_>, binding: &Binding, target: &Target) -> Result<Binding, ApiError> {
    let mut body = serde_json::json!(binding);
    body["metadata"]["namespace"] = target.namespace.as_str().into();
    let admitted = serde_json::from_value(reviewer.action(body).await?);
    admitted.map_err(|why| Denial::internal(format!("a webhook or policy made the Binding invalid: {why}")).into())
}

impl Ops {
    /// Assigns a pending Pod to a node, for schedulers outside the control plane.
    ///
    /// # Errors
    /// [`ApiError::Conflict`] if the Pod has a node or scheduling gates, or is terminating, and those of
    /// [`Ops::write`].
    pub async fn bind(
        &self,
        caller: &Caller,
        target: &Target,
        binding: &Binding,
        options: &WriteOptions,
    ) -> Result<Answer, ApiError> {
        let call = Call { caller, target, options };
        self.may_rewrite(&call)?;
        let admitted = match Reviewer::new(self, call.attributes(Operation::Create, "binding")) {
            Some(reviewer) => Some(Box::pin(admit_binding(&reviewer, binding, target)).await?),
            None => None,
        };
        let binding = admitted.as_ref().unwrap_or(binding);
        let node = binding.target.name.as_deref().unwrap_or_default();
        let field = Path::new("target");
        let invalid_name = |why: String| FieldError::invalid(&field.child("name"), node, &why);
        let mut causes: Vec<FieldError> = names::check_dns1123_subdomain(node).into_iter().map(invalid_name).collect();
        if let Some(kind) = binding.target.kind.as_deref().filter(|kind| !matches!(*kind, "" | "Node")) {
            causes.push(FieldError::not_supported(&field.child("kind"), kind, &["Node"]));
        }
        let meta = &binding.metadata;
        ApiError::refuse_invalid(target.kind, &target.name, causes)?;
        let preconditions =
            Preconditions { uid: meta.uid.as_deref(), revision: parse_revision(meta.resource_version.as_deref())? };
        let assign = |object: &mut AnyObject| {
            let AnyObject::Pod(pod) = object else { return Err(ApiError::BadRequest("only Pods can be bound".into())) };
            let spec = pod.spec.get_or_insert_default();
            let conflict = |why: &str| Err(ApiError::conflict(target.kind, &target.name, why));
            if let Some(assigned) = spec.node_name.as_ref().filter(|name| !name.is_empty()) {
                return conflict(&format!("pod {} is already assigned to node {assigned:?}", target.name));
            } else if pod.metadata.deletion_timestamp.is_some() {
                return conflict("the Pod is being deleted");
            } else if spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()) {
                return conflict("the Pod has scheduling gates");
            }
            spec.node_name = Some(node.to_owned());
            let status = pod.status.get_or_insert_default();
            status.nominated_node_name = None;
            let scheduled = PodCondition { type_: "PodScheduled".into(), status: "True".into(), ..Default::default() };
            conditions::set(&mut status.conditions, scheduled, Time(now()));
            if meta.labels.is_none() && meta.annotations.is_none() {
                return add_topology_labels(self.store(), object);
            }
            let bound = object.clone();
            let to = object.meta_mut();
            for (to, from) in [(&mut to.labels, &meta.labels), (&mut to.annotations, &meta.annotations)] {
                if let Some(from) = from.as_ref().filter(|from| !from.is_empty()) {
                    to.get_or_insert_default().extend(from.clone());
                }
            }
            add_topology_labels(self.store(), object)?;
            ApiError::refuse_invalid(target.kind, &target.name, object.validate_update(&bound))
        };
        self.rewrite(&call, preconditions, None, &assign).await
    }

    /// Replaces a Namespace's `spec.finalizers` with those of `json`. A terminating Namespace goes with the last one.
    ///
    /// # Errors
    /// Those of [`Ops::write`].
    pub async fn finalize_namespace(
        &self,
        caller: &Caller,
        target: &Target,
        json: &[u8],
        options: &WriteOptions,
    ) -> Result<Answer, ApiError> {
        let (mut wanted, _) = admit::typed(target.kind, &mut admit::parse_json(target, json)?)?;
        place(&mut wanted, target)?;
        let AnyObject::Namespace(wanted) = wanted else {
            return Err(ApiError::BadRequest("only Namespaces can be finalized".into()));
        };
        let finalizers = wanted.spec.and_then(|spec| spec.finalizers).unwrap_or_default();
        let causes = finalizers.iter().enumerate().flat_map(|(index, name)| {
            let field = Path::new("spec.finalizers").index(index);
            names::check_qualified_name(name).into_iter().map(move |why| FieldError::invalid(&field, &**name, &why))
        });
        ApiError::refuse_invalid(target.kind, &target.name, causes.collect())?;
        let meta = &wanted.metadata;
        let preconditions =
            Preconditions { uid: meta.uid.as_deref(), revision: revision_of(meta.resource_version.as_deref())? };
        let replace = |object: &mut AnyObject| {
            if let AnyObject::Namespace(namespace) = object {
                namespace.spec.get_or_insert_default().finalizers = Some(finalizers.clone()).filter(|f| !f.is_empty());
            }
            Ok(())
        };
        let call = Call { caller, target, options };
        self.may_rewrite(&call)?;
        let reviewer = Reviewer::new(self, call.attributes(Operation::Update, "finalize"));
        self.rewrite(&call, preconditions, reviewer, &replace).await
    }

    fn may_rewrite(&self, call: &Call<'_>) -> Result<(), ApiError> {
        call.target.one()?;
        if self.rule(call.caller, Verb::Update, call.target)? != Rule::Any {
            return Err(access::refuse(call.caller, Verb::Update, call.target, "the role does not grant it"));
        }
        Ok(())
    }

    /// Changes an object without the validation of updates, and retries if another write came first.
    async fn rewrite(
        &self,
        call: &Call<'_>,
        preconditions: Preconditions<'_>,
        mut reviewer: Option<Box<Reviewer<'_>>>,
        edit: &(dyn Fn(&mut AnyObject) -> Result<(), ApiError> + Sync),
    ) -> Result<Answer, ApiError> {
        let Call { target, options, .. } = *call;
        for _ in 0..CONTENDED_ATTEMPTS {
            self.backend().read_barrier().await?;
            let current = self.current(target).await?;
            if preconditions.uid.is_some_and(|uid| !uid.is_empty() && uid != current.object.index.uid)
                || preconditions.revision.is_some_and(|revision| revision != current.revision)
            {
                break;
            }
            let old = encode::decode(&current, self.sealer())?;
            let mut new = old.clone();
            edit(&mut new)?;
            if let Some(reviewer) = &mut reviewer {
                let mutated = Box::pin(reviewer.mutate(new.clone(), Some(&old))).await?;
                if let (AnyObject::Namespace(new), AnyObject::Namespace(mutated)) = (&mut new, mutated) {
                    new.spec = mutated.spec;
                }
                Box::pin(reviewer.validate(&new, Some(&old))).await?;
            }
            let (key, when) = (current.key.clone(), When::Revision(current.revision));
            let (op, prepared) = match self.admission().prepare_trusted_update(&old, new.clone())? {
                Change::None => return Ok(call.warned(self.answer(&current, Effect::Unchanged)?)),
                Change::Put(prepared) => (Op::Put { key, when, object: prepared.stored.clone() }, Some(prepared)),
                Change::Remove => (Op::Delete { key, when }, None),
            };
            let mut revision = current.revision;
            if !options.dry_run {
                let Committed::Done { revisions, .. } = self.commit(None, vec![op]).await? else { continue };
                revision = revisions.first().copied().unwrap_or(revision);
            }
            return Ok(call.warned(match prepared {
                Some(prepared) => Self::answer_prepared(*prepared, revision, Effect::Configured),
                None => Answer::of_removed(&current, self.removed_json(new, &current)?),
            }));
        }
        Err(ApiError::modified(target.kind, &target.name))
    }
}
