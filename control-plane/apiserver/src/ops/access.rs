//! Authenticating and authorizing a request, and applying a [`Rule`] to the object at hand.

use std::sync::Arc;

use http::{Extensions, HeaderMap};
use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use trellis_model::{AnyObject, Resource, Typed as _, storage};
use trellis_store::Versioned;

use super::{ApiError, Ops, Target, encode};
use crate::admission::stored;
use crate::auth::node_restriction::{self, Machine};
use crate::auth::pod_volumes;
use crate::auth::references::refers_to;
use crate::auth::rules::{self, Rule, Verb};
use crate::auth::{Access, Caller};
use crate::{audit, names};

fn bound_to(pod: &Versioned, node: &str) -> bool {
    pod.object.index.field("spec.nodeName") == Some(node)
}

impl Ops {
    /// Who sent a request; `None` if it has no credential. A client certificate takes precedence over a token.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`] for a bad credential, [`ApiError::Forbidden`] if the caller may not impersonate.
    pub async fn authenticate(&self, headers: &HeaderMap, extensions: &Extensions) -> Result<Option<Caller>, ApiError> {
        let Some(caller) = self.auth().identify(headers, extensions).await? else { return Ok(None) };
        audit::authenticated(&caller);
        let Some(user) = self.auth().impersonate(&caller, headers).await? else { return Ok(Some(caller)) };
        audit::impersonating(&user);
        Ok(Some(user))
    }

    /// Checks that the caller may make a request. Pass the returned caller to the operations that serve it: they then
    /// accept the steps that the request consists of, such as the update behind `patch deployments/scale`.
    ///
    /// # Errors
    /// [`ApiError::Forbidden`]; [`ApiError::Unauthenticated`] if the caller's token is no longer valid.
    pub async fn authorize(&self, caller: &Caller, access: &Access<'_>) -> Result<Caller, ApiError> {
        audit::start_with(access, None);
        let decision = self.auth().require(caller, access).await;
        audit::decision(decision.as_deref().ok());
        decision?;
        Ok(caller.granted(access))
    }

    /// The rule for the caller's verb, or the refusal, logged.
    pub(super) fn rule(&self, caller: &Caller, verb: Verb, target: &Target) -> Result<Rule, ApiError> {
        if let Caller::User(user) = caller {
            return self.auth().user_rule(caller, user, verb, target);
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
            Rule::ReportedBy(node) if !self.is_reported_by(object, node) => {
                Err(refuse(caller, verb, target, "a node agent can only update the Events of its own node"))
            }
            Rule::Named(name) if object.key.name != *name => {
                Err(refuse(caller, verb, target, "a node agent can only access its own Node"))
            }
            _ => Ok(()),
        }
    }

    fn is_reported_by(&self, event: &Versioned, node: &str) -> bool {
        let Ok(AnyObject::Event(event)) = encode::decode(event, self.sealer()) else { return false };
        event.source.as_ref().and_then(|source| source.host.as_deref()) == Some(node)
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
        self.auth().prevent_escalation(caller, old, new)?;
        let verb = if old.is_some() { Verb::Update } else { Verb::Create };
        if matches!(rule, Rule::Named(own) if new.name() != own) {
            return Err(refuse(caller, verb, target, "a node agent can only access its own Node"));
        }
        let checked = match (rule, new) {
            (Rule::Named(own), AnyObject::Node(new)) => {
                let is_member = self.store().sys_get(&names::member(own)).is_some();
                let machine = if is_member { Machine::Member } else { Machine::Worker };
                node_restriction::check_node(old.and_then(Node::from_any), new, machine)
            }
            (Rule::BoundTo(_), AnyObject::Pod(new)) => match old.and_then(Pod::from_any) {
                Some(old) => node_restriction::check_pod_status(old, new),
                None => Ok(()),
            },
            (Rule::ReferencedOn(_), AnyObject::PersistentVolumeClaim(new)) => {
                let old = old.and_then(PersistentVolumeClaim::from_any);
                old.map_or(Ok(()), |old| node_restriction::check_claim_status(old, new))
            }
            _ => Ok(()),
        };
        checked.map_err(|violation| refuse(caller, verb, target, &violation.to_string()))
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
                || storage::csi::transfer_node(&volume) == Some(node)
                || storage::csi::Assignment::of(&volume).is_some_and(|assignment| assignment.node == node)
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
        }) || (target.kind == Resource::Secret && self.is_volume_secret(node, target))
    }

    /// Does the CSI volume of a Pod or a transfer on the node name this Secret?
    fn is_volume_secret(&self, node: &str, secret: &Target) -> bool {
        let pods = self.store().by_field((Resource::Pod.group(), Resource::Pod.name()), "spec.nodeName", node);
        pods.iter().any(|pod| match encode::decode(pod, self.sealer()) {
            Ok(AnyObject::Pod(pod)) => pod_volumes::names_secret(self.store(), &pod, &secret.namespace, &secret.name),
            _ => false,
        }) || pod_volumes::transfer_names_secret(self.store(), node, &secret.namespace, &secret.name)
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
