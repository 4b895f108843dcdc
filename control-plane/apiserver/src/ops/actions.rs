//! Writes to fields that an update may not change: a Pod's binding and a Namespace's `spec.finalizers`.

use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::{Binding, PodCondition};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::{AnyObject, FieldError, conditions, names};
use trellis_store::{Op, When};

use super::create::place;
use super::modify::revision_of;
use super::{Answer, ApiError, Change, Committed, Effect, Ops, Target, WRITE_ATTEMPTS, WriteOptions};
use super::{access, admit, encode, now};
use crate::auth::{Caller, Rule, Verb};

/// What the client knows about the object. Absent or empty values match any.
struct Preconditions<'a> {
    uid: Option<&'a str>,
    revision: Option<u64>,
}

fn refuse_invalid(target: &Target, causes: Vec<FieldError>) -> Result<(), ApiError> {
    if causes.is_empty() {
        Ok(())
    } else {
        Err(ApiError::Invalid { kind: target.kind, name: target.name.clone(), causes })
    }
}

impl Ops {
    /// Assigns a pending Pod to a node, for schedulers outside the control plane.
    ///
    /// # Errors
    /// [`ApiError::Conflict`] if the Pod has a node or scheduling gates, or is terminating, and those of
    /// [`Ops::update`].
    pub async fn bind(
        &self,
        caller: &Caller,
        target: &Target,
        binding: &Binding,
        options: &WriteOptions,
    ) -> Result<Answer, ApiError> {
        let node = binding.target.name.as_deref().unwrap_or_default();
        let field = Path::new("target");
        let invalid_name = |why: String| FieldError::invalid(&field.child("name"), node, &why);
        let mut causes: Vec<FieldError> = names::check_dns1123_subdomain(node).into_iter().map(invalid_name).collect();
        if let Some(kind) = binding.target.kind.as_deref().filter(|kind| !matches!(*kind, "" | "Node")) {
            causes.push(FieldError::not_supported(&field.child("kind"), kind, &["Node"]));
        }
        refuse_invalid(target, causes)?;
        let meta = &binding.metadata;
        let preconditions =
            Preconditions { uid: meta.uid.as_deref(), revision: revision_of(meta.resource_version.as_deref())? };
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
            Ok(())
        };
        self.rewrite(caller, target, preconditions, options, &assign).await
    }

    /// Replaces a Namespace's `spec.finalizers` with those of `json`. A terminating Namespace goes with the last one.
    ///
    /// # Errors
    /// Those of [`Ops::update`].
    pub async fn finalize_namespace(
        &self,
        caller: &Caller,
        target: &Target,
        json: &[u8],
        options: &WriteOptions,
    ) -> Result<Answer, ApiError> {
        let (mut wanted, _) = admit::read_text(target, json)?;
        place(&mut wanted, target)?;
        let AnyObject::Namespace(wanted) = wanted else {
            return Err(ApiError::BadRequest("only Namespaces can be finalized".into()));
        };
        let finalizers = wanted.spec.and_then(|spec| spec.finalizers).unwrap_or_default();
        let causes = finalizers.iter().enumerate().flat_map(|(index, name)| {
            let field = Path::new("spec.finalizers").index(index);
            names::check_qualified_name(name).into_iter().map(move |why| FieldError::invalid(&field, &**name, &why))
        });
        refuse_invalid(target, causes.collect())?;
        let meta = &wanted.metadata;
        let preconditions =
            Preconditions { uid: meta.uid.as_deref(), revision: revision_of(meta.resource_version.as_deref())? };
        let replace = |object: &mut AnyObject| {
            if let AnyObject::Namespace(namespace) = object {
                namespace.spec.get_or_insert_default().finalizers = Some(finalizers.clone()).filter(|f| !f.is_empty());
            }
            Ok(())
        };
        self.rewrite(caller, target, preconditions, options, &replace).await
    }

    /// Changes an object without the validation of updates, and retries if another write came first.
    async fn rewrite(
        &self,
        caller: &Caller,
        target: &Target,
        preconditions: Preconditions<'_>,
        options: &WriteOptions,
        edit: &(dyn Fn(&mut AnyObject) -> Result<(), ApiError> + Sync),
    ) -> Result<Answer, ApiError> {
        target.one()?;
        if self.rule(caller, Verb::Update, target)? != Rule::Any {
            return Err(access::refuse(caller, Verb::Update, target, "the role does not grant it"));
        }
        for _ in 0..WRITE_ATTEMPTS {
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
            let (key, when) = (current.key.clone(), When::Revision(current.revision));
            let (op, prepared) = match self.admission().prepare_trusted_update(&old, new)? {
                Change::None => return self.answer(&current, Effect::Unchanged),
                Change::Put(prepared) => (Op::Put { key, when, object: prepared.stored.clone() }, Some(prepared)),
                Change::Remove => (Op::Delete { key, when }, None),
            };
            let mut revision = current.revision;
            if !options.dry_run {
                let Committed::Done { revisions, .. } = self.commit(None, vec![op]).await? else { continue };
                revision = revisions.first().copied().unwrap_or(revision);
            }
            return match prepared {
                Some(prepared) => Ok(Self::answer_prepared(*prepared, revision, Effect::Configured)),
                None => self.answer(&current, Effect::Configured),
            };
        }
        Err(ApiError::modified(target.kind, &target.name))
    }
}
