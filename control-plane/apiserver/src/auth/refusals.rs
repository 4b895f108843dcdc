//! The recent requests of Pods that RBAC refused on this member, for `trellis why`.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use trellis_model::rbac::{Access, ResourceAccess};
use trellis_proto::evidence::Refusal;

use super::user::Token;
use super::{Auth, Caller, User, UserInfo};
use crate::clock::now_millis;

/// Nested limits, so that one Pod or Namespace cannot displace all the others.
const MAX_PER_POD: usize = 16;
const MAX_PER_NAMESPACE: usize = 256;
const MAX_TOTAL: usize = 1024;
/// Of a request's verb, resource, names and path together. No valid request comes near it.
const MAX_REQUEST_BYTES: usize = 768;
const MAX_AGE_MILLIS: i64 = 60 * 60 * 1000;

/// Newest first.
#[derive(Debug, Default)]
pub(super) struct RefusalLog(Mutex<VecDeque<Refusal>>);

fn access_of(refusal: &Refusal) -> Access<'_> {
    let Refusal { verb, group, resource, subresource, namespace, name, path, .. } = refusal;
    if path.is_empty() {
        Access::Resource(ResourceAccess { verb, group, resource, subresource, namespace, name })
    } else {
        Access::Path { verb, path }
    }
}

fn now() -> i64 {
    i64::try_from(now_millis()).unwrap_or(i64::MAX)
}

impl RefusalLog {
    fn entries(&self) -> MutexGuard<'_, VecDeque<Refusal>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ignores a caller whose token is not bound to a Pod.
    pub(super) fn record(&self, caller: &Caller, access: &Access<'_>) {
        let Caller::User(User { token: Some(Token::ServiceAccount(claims)), info, .. }) = caller else { return };
        let Some(pod) = claims.bound.pod.as_ref().filter(|_| info.name == claims.sub) else { return };
        let (request, path) = match *access {
            Access::Resource(request) => (request, ""),
            Access::Path { verb, path } => (ResourceAccess { verb, ..ResourceAccess::default() }, path),
        };
        let ResourceAccess { verb, group, resource, subresource, namespace, name } = request;
        let parts = [verb, group, resource, subresource, namespace, name, path];
        if parts.iter().map(|part| part.len()).sum::<usize>() > MAX_REQUEST_BYTES {
            return;
        }
        self.add(Refusal {
            pod_namespace: claims.bound.namespace.clone(),
            pod: pod.name.clone(),
            pod_uid: pod.uid.clone(),
            service_account: claims.bound.serviceaccount.name.clone(),
            verb: verb.into(),
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            path: path.into(),
            count: 1,
            last_unix_millis: now(),
        });
    }

    fn add(&self, mut new: Refusal) {
        let mut entries = self.entries();
        let same = entries.iter().position(|old| old.pod_uid == new.pod_uid && access_of(old) == access_of(&new));
        if let Some(old) = same.and_then(|index| entries.remove(index)) {
            new.count += old.count;
        } else {
            make_room(&mut entries, MAX_PER_POD, |old| old.pod_uid == new.pod_uid);
            make_room(&mut entries, MAX_PER_NAMESPACE, |old| old.pod_namespace == new.pod_namespace);
            entries.truncate(MAX_TOTAL - 1);
        }
        entries.push_front(new);
    }

    fn recent(&self, namespace: &str, now: i64) -> Vec<Refusal> {
        let mut entries = self.entries();
        entries.retain(|entry| now - entry.last_unix_millis < MAX_AGE_MILLIS);
        entries.iter().filter(|entry| namespace.is_empty() || entry.pod_namespace == namespace).cloned().collect()
    }
}

/// Removes the oldest entry of a group that is full.
fn make_room(entries: &mut VecDeque<Refusal>, limit: usize, is_in_group: impl Fn(&Refusal) -> bool) {
    if let Some(oldest) = (0..entries.len()).filter(|index| is_in_group(&entries[*index])).nth(limit - 1) {
        entries.remove(oldest);
    }
}

impl Auth {
    /// What this member refused the Pods of a Namespace, or of all, and would still refuse.
    pub fn refusals(&self, namespace: &str) -> Vec<Refusal> {
        let mut refusals = self.refusal_log.recent(namespace, now());
        let policy = self.policy();
        refusals.retain(|refusal| {
            let account = UserInfo::service_account(&refusal.pod_namespace, &refusal.service_account);
            policy.allowing(&account, &access_of(refusal)).is_none()
        });
        refusals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(namespace: &str, pod: usize, name: usize) -> Refusal {
        let (pod_uid, name) = (format!("{namespace}-{pod}"), name.to_string());
        Refusal { pod_namespace: namespace.into(), pod_uid, name, count: 1, ..Refusal::default() }
    }

    #[test]
    fn repeats_are_counted_and_a_flood_displaces_only_its_own_entries() {
        let log = RefusalLog::default();
        (0..3).for_each(|_| log.add(refusal("quiet", 0, 0)));
        (0..100).for_each(|name| log.add(refusal("loud", 0, name)));
        assert_eq!(log.recent("loud", 0).len(), MAX_PER_POD);
        (0..2 * MAX_TOTAL).for_each(|pod| log.add(refusal("loud", pod, 0)));
        assert_eq!(log.recent("loud", 0).len(), MAX_PER_NAMESPACE);
        assert_eq!(log.recent("quiet", 0), [Refusal { count: 3, ..refusal("quiet", 0, 0) }]);
        (0..MAX_TOTAL).for_each(|namespace| log.add(refusal(&namespace.to_string(), 0, 0)));
        assert_eq!(log.recent("", 0).len(), MAX_TOTAL);
        assert_eq!(log.recent("", MAX_AGE_MILLIS), []);
    }
}
