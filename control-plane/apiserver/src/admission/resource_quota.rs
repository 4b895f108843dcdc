//! Enforces ResourceQuotas. A transaction that uses more also writes the new usage, at the quota's revision.
//! What it deletes is subtracted first, so it can replace an object in a full quota.

use std::collections::BTreeMap;

use trellis_model::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota};
use trellis_model::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use trellis_model::quota::{self, Usage};
use trellis_model::resource::is_custom_group;
use trellis_model::{AnyObject, Resource, node_loss};
use trellis_store::{Key, Op, Store, Stored, When};

use super::{Admission, Plugin, Request, parse, stored_in};
use crate::encode::{encode, kind_of};
use crate::error::ApiError;

pub(super) struct ResourceQuotas;

/// An object, as far as the scopes of quotas can tell it from others.
enum Subject {
    Pod(Box<Pod>),
    Claim(Box<PersistentVolumeClaim>),
    Other,
}

impl Subject {
    fn counts_for(&self, limit: &ResourceQuota) -> bool {
        match self {
            Self::Pod(pod) => quota::applies(limit, Some(pod)),
            Self::Claim(claim) => quota::applies_to_claim(limit, claim),
            Self::Other => quota::applies(limit, None),
        }
    }
}

fn usage(kind: Resource, object: &Stored) -> Result<(Usage, Subject), ApiError> {
    let mut usage = quota::of_count(kind, 1);
    match kind {
        Resource::Pod => {
            let pod: Pod = parse(&object.json)?;
            return Ok((quota::of_pod(&pod), Subject::Pod(Box::new(pod))));
        }
        Resource::PersistentVolumeClaim => {
            let claim: PersistentVolumeClaim = parse(&object.json)?;
            usage.extend(quota::of_claim(&claim));
            return Ok((usage, Subject::Claim(Box::new(claim))));
        }
        Resource::Service => usage.extend(quota::of_service(&parse(&object.json)?)),
        _ => {}
    }
    Ok((usage, Subject::Other))
}

/// A quota as the transaction leaves it.
struct Account {
    quota: ResourceQuota,
    revision: u64,
    charged: bool,
}

impl Account {
    /// Subtracts the usage of a deleted object. That alone writes nothing: the quota controller follows.
    fn credit(&mut self, freed: &Usage) {
        let Some(used) = self.quota.status.as_mut().and_then(|status| status.used.as_mut()) else { return };
        for (resource, amount) in quota::parsed(Some(&*used)) {
            let Some(freed) = freed.get(&resource) else { continue };
            let left = if *freed < amount { amount.minus(*freed) } else { Default::default() };
            used.insert(resource, Quantity(left.to_string()));
        }
    }

    /// Charges the increase from `before` to `after`, or says why it does not fit.
    fn charge(&mut self, before: &Usage, after: &Usage, kind: Resource, key: &Key) -> Result<(), ApiError> {
        let name = self.quota.metadata.name.clone().unwrap_or_default();
        let used = quota::parsed(self.quota.status.as_ref().and_then(|status| status.used.as_ref()));
        let (mut new, mut exceeded) = (Vec::new(), Vec::new());
        for (resource, hard) in quota::hard(&self.quota) {
            let Some(after) = after.get(&resource) else { continue };
            let more = after.minus(before.get(&resource).copied().unwrap_or_default());
            if more.nano() <= 0 {
                continue;
            }
            let Some(&used) = used.get(&resource) else {
                let why = format!("status unknown for quota: {name}, resources: {resource}");
                return Err(ApiError::forbidden(kind, &key.name, why));
            };
            if more + used > hard {
                exceeded.push([more, used, hard].map(|amount| format!("{resource}={amount}")));
            }
            new.push((resource, Quantity((more + used).to_string())));
        }
        if !exceeded.is_empty() {
            let [more, used, hard] =
                [0, 1, 2].map(|i| exceeded.iter().map(|row| &*row[i]).collect::<Vec<_>>().join(","));
            let excess = format!("{name}, requested: {more}, used: {used}, limited: {hard}");
            return Err(ApiError::QuotaExceeded { kind, name: key.name.to_string(), excess });
        }
        if !new.is_empty() {
            self.charged = true;
            self.quota.status.get_or_insert_default().used.get_or_insert_default().extend(new);
        }
        Ok(())
    }
}

fn charge(accounts: &mut [Account], store: &Store, kind: Resource, key: &Key, object: &Stored) -> Result<(), ApiError> {
    let (after, subject) = usage(kind, object)?;
    let before = store.get(key).map(|old| usage(kind, &old.object)).transpose()?;
    let nothing = Usage::new();
    for account in accounts.iter_mut().filter(|account| subject.counts_for(&account.quota)) {
        let counted = before.as_ref().filter(|(_, old)| old.counts_for(&account.quota));
        account.charge(counted.map_or(&nothing, |(usage, _)| usage), &after, kind, key)?;
    }
    Ok(())
}

fn credit(accounts: &mut [Account], store: &Store, kind: Resource, key: &Key) -> Result<(), ApiError> {
    let Some(deleted) = store.get(key) else { return Ok(()) };
    let (freed, subject) = usage(kind, &deleted.object)?;
    // The quota controller may have stopped counting it, because its node is lost.
    if let Subject::Pod(pod) = &subject
        && (pod.metadata.deletion_timestamp.is_some() || node_loss::is_replaced(pod))
    {
        return Ok(());
    }
    let counting = accounts.iter_mut().filter(|account| subject.counts_for(&account.quota));
    counting.for_each(|account| account.credit(&freed));
    Ok(())
}

fn is_counted(key: &Key) -> bool {
    !key.namespace.is_empty() && key.kind != Resource::Event.name()
}

/// The kind with the plural by which quotas name it; `None` for a custom kind that is not served.
fn served_kind(admission: &Admission, store: &Store, key: &Key) -> Result<Option<Resource>, ApiError> {
    if !is_custom_group(&key.group) {
        return kind_of(key).map(Some);
    }
    Ok(admission.catalog().of_kind(store, &key.group, &key.kind).and_then(|definition| definition.version("")))
}

impl Plugin for ResourceQuotas {
    /// A Pod that states no amount of a limited resource could use any.
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let (AnyObject::Pod(pod), None) = (object, request.old) else { return Ok(()) };
        // Kubernetes makes this exception whichever resources the Pod names.
        if trellis_model::pod_resources::of_pod(pod).is_some() {
            return Ok(());
        }
        let containers =
            || pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
        for (_, limit) in stored_in::<ResourceQuota>(request.store, object.namespace())? {
            let mut missing = Vec::new();
            for name in quota::hard(&limit).into_keys().filter(|_| quota::applies(&limit, Some(pod))) {
                let (side, resource @ ("cpu" | "memory")) = name.split_once('.').unwrap_or(("requests", &name)) else {
                    continue;
                };
                let silent = containers().filter(|container| {
                    let amounts = container
                        .resources
                        .as_ref()
                        .and_then(|r| if side == "limits" { r.limits.as_ref() } else { r.requests.as_ref() });
                    amounts.is_none_or(|amounts| !amounts.contains_key(resource))
                });
                let silent: Vec<&str> = silent.map(|container| container.name.as_str()).collect();
                missing.extend((!silent.is_empty()).then(|| format!("{name} for: {}", silent.join(","))));
            }
            if !missing.is_empty() {
                let why = format!(
                    "failed quota: {}: must specify {}",
                    limit.metadata.name.unwrap_or_default(),
                    missing.join("; ")
                );
                return Err(ApiError::forbidden(Resource::Pod, object.name(), why));
            }
        }
        Ok(())
    }

    fn extend(&self, admission: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let mut namespaces: BTreeMap<&str, Vec<Account>> = BTreeMap::new();
        let puts = || {
            ops.iter().filter_map(|op| match op {
                // An update cannot change what a custom resource uses.
                Op::Put { key, when: When::Revision(_), .. } if is_custom_group(&key.group) => None,
                Op::Put { key, object, .. } if is_counted(key) => Some((key, object)),
                _ => None,
            })
        };
        for (key, _) in puts() {
            if !namespaces.contains_key(key.namespace.as_str()) {
                let quotas = stored_in::<ResourceQuota>(store, &key.namespace)?.into_iter();
                namespaces.insert(
                    &key.namespace,
                    quotas.map(|(revision, quota)| Account { quota, revision, charged: false }).collect(),
                );
            }
        }
        namespaces.retain(|_, accounts| !accounts.is_empty());
        if namespaces.is_empty() {
            return Ok(());
        }
        for op in ops.iter() {
            if let Op::Delete { key, .. } = op
                && is_counted(key)
                && let Some(accounts) = namespaces.get_mut(key.namespace.as_str())
                && let Some(kind) = served_kind(admission, store, key)?
            {
                credit(accounts, store, kind, key)?;
            }
        }
        for (key, object) in puts() {
            if let Some(accounts) = namespaces.get_mut(key.namespace.as_str())
                && let Some(kind) = served_kind(admission, store, key)?
            {
                charge(accounts, store, kind, key, object)?;
            }
        }
        let charged: Vec<Account> = namespaces.into_values().flatten().filter(|account| account.charged).collect();
        for account in charged {
            let encoded = encode(&account.quota.into(), admission.sealer())?;
            ops.push(Op::Put { key: encoded.key, when: When::Revision(account.revision), object: encoded.stored });
        }
        Ok(())
    }
}
