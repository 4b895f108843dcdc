//! Applying a [`Rule`] to the object at hand. Every refusal is logged here.

use std::sync::Arc;

use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::{AnyObject, Resource, storage};

use super::{ApiError, Ops, Target, encode};
use crate::admission::stored;
use crate::auth::Caller;
use crate::auth::references::refers_to;
use crate::auth::rules::{self, Rule, Verb};
use crate::store::Versioned;

/// Only administrators put labels of this domain, and of those below it, on Nodes (KEP-279).
const RESTRICTED_DOMAIN: &str = "node-restriction.kubernetes.io";

fn is_restricted(label: &str) -> bool {
    let above = label.split_once('/').and_then(|(domain, _)| domain.strip_suffix(RESTRICTED_DOMAIN));
    above.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn bound_to(pod: &Versioned, node: &str) -> bool {
    pod.object.index.field("spec.nodeName") == Some(node)
}

impl Ops {
    /// The rule for the caller's verb, or the refusal, logged.
    pub(super) fn rule(&self, caller: &Caller, verb: Verb, target: &Target) -> Result<Rule, ApiError> {
        if let Caller::User(user) = caller {
            return self.user_rule(caller, user, verb, target);
        }
        let rule = rules::resources(caller, verb, target.kind)
            .ok_or_else(|| refuse(caller, verb, target, "the role does not grant it"))?;
        match &rule {
            // Many are narrowed by a selector; one to be made under a generated name has none yet.
            Rule::Named(name) if *name != target.name && (!target.name.is_empty() || verb == Verb::Create) => {
                Err(refuse(caller, verb, target, "a node agent can only access its own Node"))
            }
            Rule::ReferencedOn(node) if !self.referenced(node, target) => {
                Err(refuse(caller, verb, target, "no Pod bound to its node refers to it"))
            }
            _ => Ok(rule),
        }
    }

    /// The object as the rule must see it: one that seems not to be bound to the caller's node may only
    /// be newer than this replica, and is looked at again behind a read barrier.
    pub(super) async fn current_under(&self, target: &Target, rule: &Rule) -> Result<Arc<Versioned>, ApiError> {
        let current = self.current(target).await?;
        match rule {
            Rule::BoundTo(node) | Rule::TerminatingOn(node) if !bound_to(&current, node) => {
                self.backend().read_barrier().await?;
                self.current(target).await
            }
            _ => Ok(current),
        }
    }

    /// Does the rule allow the verb on this very object?
    pub(super) fn allows(
        &self,
        caller: &Caller,
        verb: Verb,
        target: &Target,
        rule: &Rule,
        object: &Versioned,
    ) -> Result<(), ApiError> {
        match rule {
            Rule::BoundTo(node) | Rule::TerminatingOn(node) if !bound_to(object, node) => {
                Err(refuse(caller, verb, target, "it is not bound to the agent's node"))
            }
            Rule::Named(name) if object.key.name != *name => {
                Err(refuse(caller, verb, target, "a node agent can only access its own Node"))
            }
            _ => Ok(()),
        }
    }

    /// Does the rule allow this very change? An agent tells the status and labels of its Node;
    /// taints, cordoning and the pod CIDR are the control plane's.
    pub(super) fn allows_change(
        &self,
        caller: &Caller,
        target: &Target,
        rule: &Rule,
        old: Option<&AnyObject>,
        new: &AnyObject,
    ) -> Result<(), ApiError> {
        self.prevent_escalation(caller, old, new)?;
        let Rule::Named(own) = rule else { return Ok(()) };
        let verb = if old.is_some() { Verb::Update } else { Verb::Create };
        if new.name() != own {
            return Err(refuse(caller, verb, target, "a node agent can only access its own Node"));
        }
        let AnyObject::Node(new) = new else { return Ok(()) };
        let restricted = |labels: &Option<std::collections::BTreeMap<String, String>>| {
            let all = labels.iter().flatten();
            let own = all.filter(|(k, _)| is_restricted(k));
            own.map(|(k, v)| (k.clone(), v.clone())).collect::<Vec<_>>()
        };
        let why = match old {
            Some(AnyObject::Node(old)) => {
                let (a, b) = (&old.metadata, &new.metadata);
                if old.spec.clone().unwrap_or_default() != new.spec.clone().unwrap_or_default() {
                    Some("an agent may not change the spec of its Node")
                } else if a.finalizers != b.finalizers || a.owner_references != b.owner_references {
                    Some("an agent may not change finalizers or owners of its Node")
                } else if restricted(&a.labels) != restricted(&b.labels) {
                    Some("labels of node-restriction.kubernetes.io are for administrators")
                } else {
                    None
                }
            }
            _ => {
                let (spec, meta) = (new.spec.clone().unwrap_or_default(), &new.metadata);
                let held = meta.finalizers.as_ref().is_some_and(|f| !f.is_empty());
                let owned = meta.owner_references.as_ref().is_some_and(|o| !o.is_empty());
                if spec.pod_cidr.is_some() || spec.pod_cidrs.is_some_and(|c| !c.is_empty()) {
                    Some("only the control plane can assign a Node's pod CIDR")
                } else if held || owned {
                    Some("an agent may not give its Node finalizers or owners")
                } else if !restricted(&meta.labels).is_empty() {
                    Some("labels of node-restriction.kubernetes.io are for administrators")
                } else {
                    None
                }
            }
        };
        why.map_or(Ok(()), |why| Err(refuse(caller, verb, target, why)))
    }

    /// Does a Pod that is bound to the node refer to the target?
    fn referenced(&self, node: &str, target: &Target) -> bool {
        if target.name.is_empty() {
            return false;
        }
        if target.kind == Resource::PersistentVolume {
            let Ok(Some(volume)) = stored::<PersistentVolume>(self.store(), "", &target.name) else { return false };
            let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
            let (namespace, name) = (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
            return storage::provisioned_on(&volume) == Some(node)
                || self.referenced(node, &Target::new(Resource::PersistentVolumeClaim, namespace, name));
        }
        self.store().by_field((Resource::Pod.group(), Resource::Pod.name()), "spec.nodeName", node).iter().any(|pod| {
            pod.key.namespace == target.namespace
                && match encode::decode(pod, self.sealer()) {
                    Ok(AnyObject::Pod(pod)) if target.kind == Resource::PersistentVolumeClaim => {
                        storage::claims_of(&pod).any(|(_, claim)| claim == target.name)
                    }
                    Ok(AnyObject::Pod(pod)) => {
                        pod.spec.as_ref().is_some_and(|spec| refers_to(spec, target.kind, &target.name))
                    }
                    _ => false,
                }
        })
    }
}

/// Logs and makes a refusal.
pub(super) fn refuse(caller: &Caller, verb: Verb, target: &Target, why: &str) -> ApiError {
    let Target { kind, namespace, name } = target;
    tracing::warn!(%caller, %verb, %kind, %namespace, %name, why, "refused");
    let place = if namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {namespace:?}")
    };
    let plural = kind.qualified_plural();
    ApiError::forbidden(*kind, name, format!("{caller} cannot {verb} {plural} {place}: {why}"))
}
