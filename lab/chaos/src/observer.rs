//! Follows the cluster. In a lab it asks every member at once, so that no fault of one delays what is recorded.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use futures::StreamExt;
use tokio::runtime::Handle;
use tonic::Request;
use trellis_client::watcher::{Event, Retry, Update, watcher};
use trellis_model::{AnyObject, Resource, k8s_openapi::api::core::v1::Service};
use trellis_proto::{
    api::{Object, StatusReply, StatusRequest, WatchRequest},
    patience::stretched,
};

use super::{
    clock::{Clock, Seconds, Shared},
    environment::members::{self, Member, RETRY_DELAY},
    history::History,
    objects::{self, KINDS, Metadata, Objects},
};
use crate::{
    backend::ChaosTarget,
    cluster::{Change, Client, Kubectl, api::key},
};

const STATUS_PERIOD: Duration = Duration::from_millis(250);
/// An older status no longer describes the cluster.
const STATUS_LIFETIME: Duration = Duration::from_secs(2);
const KUBECTL_RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Observed {
    pub history: History,
    /// Every change up to this revision is in the history.
    revision: u64,
    status: Option<(Instant, StatusReply)>,
    /// See [`ControlPlane::Opaque`]. `None` in a lab.
    stale_kinds: Option<BTreeMap<Resource, String>>,
}

/// What is known about the health of the control plane.
#[derive(Clone, Copy)]
pub(crate) enum ControlPlane<'a> {
    /// The leader's view of a lab's members, unless there is no leader.
    Members(Option<&'a StatusReply>),
    /// Only the Kubernetes API is visible. These kinds are not being watched, for these reasons.
    Opaque(&'a BTreeMap<Resource, String>),
}

impl Observed {
    /// The leader's view of the members, if it was requested recently and after `since`.
    pub fn status(&self, since: Instant) -> Option<&StatusReply> {
        let (at, status) = self.status.as_ref()?;
        (*at >= since && at.elapsed() < stretched(STATUS_LIFETIME)).then_some(status)
    }

    pub fn control_plane(&self, since: Instant) -> ControlPlane<'_> {
        self.stale_kinds.as_ref().map_or_else(|| ControlPlane::Members(self.status(since)), ControlPlane::Opaque)
    }

    fn apply(&mut self, kind: Resource, change: Change, now: Seconds) {
        match change {
            Change::Listed(objects) => {
                let mut all = self.history.objects.clone();
                all.0.retain(|_, object| object.kind() != kind);
                all.extend(objects);
                self.history.replace(all, now);
                self.stale_kinds.get_or_insert_default().remove(&kind);
            }
            Change::Updated(object) => self.history.update(object, now),
            Change::Deleted(object) => self.history.remove(&object, now),
        }
    }

    fn mark_stale(&mut self, kind: Resource, why: String) {
        self.stale_kinds.get_or_insert_default().insert(kind, why);
    }
}

pub(crate) fn leader_of(status: &StatusReply) -> Option<&str> {
    status.members.iter().find(|member| member.id == status.leader_id).map(|member| member.name.as_str())
}

/// The tasks run until the runtime is dropped.
pub(crate) fn start(
    runtime: &Handle,
    api: &Client,
    members: &[Member],
    visible: &Visible,
    clock: &Clock,
) -> Shared<Observed> {
    let observed = Shared::<Observed>::default();
    if let Client::Context(kubectl) = api {
        for kind in KINDS {
            observed.lock().mark_stale(kind, "the first list has not arrived".to_owned());
            runtime.spawn(follow_kind(kubectl.clone(), kind, visible.clone(), observed.clone(), clock.clone()));
        }
    }
    for member in members {
        let observer = Observer { member: member.clone(), observed: Shared::clone(&observed), clock: clock.clone() };
        runtime.spawn(observer.clone().follow_objects());
        runtime.spawn(observer.follow_leader());
    }
    observed
}

async fn follow_kind(kubectl: Kubectl, kind: Resource, visible: Visible, observed: Shared<Observed>, clock: Clock) {
    let record = |mut change: Change| {
        match &mut change {
            Change::Listed(objects) => objects.retain(|object| visible.includes(object)),
            Change::Updated(object) | Change::Deleted(object) if !visible.includes(object) => return,
            Change::Updated(_) | Change::Deleted(_) => {}
        }
        observed.lock().apply(kind, change, clock.now());
    };
    loop {
        let Err(error) = kubectl.watch(kind, record).await;
        observed.lock().mark_stale(kind, error.to_string());
        tokio::time::sleep(KUBECTL_RETRY_DELAY).await;
    }
}

#[derive(Clone)]
struct Observer {
    member: Member,
    observed: Shared<Observed>,
    clock: Clock,
}

impl Observer {
    async fn follow_leader(self) {
        loop {
            let asked = Instant::now();
            if let Ok(status) = members::once(self.member.connection.cluster().status(StatusRequest {})).await
                && let Some(leader) = leader_of(&status)
            {
                let mut observed = self.observed.lock();
                observed.history.confirm_leader(leader, status.term, self.clock.now());
                if observed.status.as_ref().is_none_or(|(last, _)| *last <= asked) {
                    observed.status = Some((asked, status));
                }
            }
            tokio::time::sleep(stretched(STATUS_PERIOD)).await;
        }
    }

    async fn follow_objects(self) {
        let request = WatchRequest { kinds: KINDS.map(|kind| key(kind.name(), "", "")).into(), ..Default::default() };
        loop {
            let (mut updates, mut list) =
                (watcher(&self.member.connection, Request::new(request.clone()), Retry::Forever), None);
            while let Some(Ok(update)) = updates.next().await {
                match (&update.event, &mut list) {
                    (Some(Event::Relist), _) => list = Some(Objects::default()),
                    (Some(Event::Present(object)), Some(all)) => all.extend(parse(object)),
                    _ => self.record(update, list.take()),
                }
            }
            tokio::time::sleep(stretched(RETRY_DELAY)).await;
        }
    }

    /// Each member delivers every change in order, so the first delivery of a revision is the next change.
    fn record(&self, update: Update, list: Option<Objects>) {
        let (mut observed, now) = (self.observed.lock(), self.clock.now());
        if update.revision <= observed.revision {
            return;
        }
        observed.revision = update.revision;
        match (list, update.event) {
            (Some(all), _) => observed.history.replace(all, now),
            (_, Some(Event::Gone(object))) if let Some(object) = parse(&object) => {
                observed.history.remove(&object, now)
            }
            (_, Some(Event::Present(object))) if let Some(object) = parse(&object) => {
                observed.history.update(object, now)
            }
            _ => {}
        }
    }
}

fn parse(object: &Object) -> Option<AnyObject> {
    let key = object.key.as_ref()?;
    AnyObject::decode(Resource::from_group_kind(&key.group, &key.kind).ok()?, &object.json).ok()
}

/// The objects that a run works with. What it cannot see, it neither waits for nor disturbs.
#[derive(Clone)]
pub(crate) enum Visible {
    All,
    Namespaces(BTreeSet<String>),
}

impl Visible {
    pub fn of(lab: &dyn ChaosTarget) -> Self {
        lab.remote().map_or(Self::All, |context| Self::Namespaces(context.namespaces().clone()))
    }

    /// Also the Service whose address the checks need for DNS.
    pub fn includes(&self, object: &AnyObject) -> bool {
        let Self::Namespaces(names) = self else { return true };
        let is_dns = object.downcast_ref().is_some_and(is_dns_service);
        is_dns || object.namespace().is_empty() || names.contains(object.namespace())
    }
}

/// Distributions give it different names.
pub(crate) fn is_dns_service(service: &Service) -> bool {
    let serves = objects::items(&objects::service_spec(service).ports).any(|port| port.port == 53);
    matches!(service.namespace(), "kube-system" | "openshift-dns") && (serves || service.name() == "kube-dns")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{
        checks::convergence,
        objects::fixtures::{any, node, pod},
        topology::Topology,
    };

    #[test]
    fn a_broken_watch_prevents_convergence_until_its_kind_is_listed_again() {
        let topology = Topology::simple("lab", 1, 0).unwrap();
        let problems = |observed: &Observed| {
            let found =
                convergence::problems(&observed.history.objects, observed.control_plane(Instant::now()), &topology);
            Vec::from_iter(found.into_iter().map(|problem| problem.message))
        };
        let mut observed = Observed::default();
        observed.apply(Resource::Node, Change::Listed(vec![any(&node("n1"))]), 0.0);
        observed.apply(Resource::Pod, Change::Updated(any(&pod("a", "n1"))), 0.0);
        observed.mark_stale(Resource::Pod, "forbidden".to_owned());
        assert_eq!(problems(&observed), ["pods are not being watched: forbidden"]);
        observed.apply(Resource::Pod, Change::Listed(vec![any(&pod("b", "n1"))]), 1.0);
        assert!(problems(&observed).is_empty());
        assert_eq!(Vec::from_iter(observed.history.objects.0.keys()), ["b", "n1"]);
    }
}
