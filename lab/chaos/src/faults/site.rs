//! Keeps a fault on a Pod's name, or on a node, through replacements and restarts.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::Context;
use crate::{
    Result,
    helper::{
        Helper, Request,
        containers::Containers,
        load::{Spec, Usage},
    },
    objects::{Objects, PodState},
    plan::PodTarget,
    record::{Lapse, Reason},
    scenario::Load,
};

/// How often a node is asked whether a fault is still in effect.
pub(super) const LOOK_PERIOD: Duration = Duration::from_millis(200);

/// The Pod that has the name now, if it is on a node.
pub(crate) fn successor(objects: &Objects, pod: &PodTarget) -> Option<PodTarget> {
    let now = objects.get::<Pod>(&pod.namespace, &pod.name).filter(|now| PodState::of(now) != PodState::Gone)?;
    Some(PodTarget::of(now)).filter(|now| !now.node.is_empty())
}

/// What lasts as long as its helper does.
#[derive(Clone, Copy)]
pub(super) enum Hold {
    Freeze,
    Isolate,
    Load { load: Load, duty: f64 },
}

/// One target of a fault.
pub(super) struct Site {
    pub name: String,
    pub node: String,
    /// The latest Pod that had the name. Without one, the target is the node.
    pub pod: Option<PodTarget>,
    /// By node. That of an earlier Pod stays, because the Pod may outlive its object.
    helpers: BTreeMap<String, Helper>,
    /// The [`Site::instance`] that has the fault.
    applied: Option<String>,
    looked: Instant,
    lapse: Option<Reason>,
}

impl Site {
    pub fn of_node(node: String) -> Self {
        let (name, helpers) = (node.clone(), BTreeMap::new());
        Self { name, node, pod: None, helpers, applied: None, looked: Instant::now(), lapse: None }
    }

    pub(crate) fn of_pod(pod: &PodTarget) -> Self {
        Self { name: format!("Pod {pod}"), pod: Some(pod.clone()), ..Self::of_node(pod.node.clone()) }
    }

    /// Starts it if necessary.
    pub fn helper(&mut self, cx: &Context<'_>) -> Result<&mut Helper> {
        Ok(match self.helpers.entry(self.node.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(Helper::start(cx.lab, &self.node)?),
        })
    }

    pub fn containers(&self) -> Containers {
        self.pod.as_ref().map(super::pod::containers).unwrap_or_default()
    }

    pub fn spec(&self, load: Load, duty: f64) -> Spec {
        Spec { load, pod_uid: self.pod.as_ref().map(|pod| pod.uid.clone()), duty }
    }

    /// Returns the helper's reply.
    pub fn apply<T: DeserializeOwned>(&mut self, cx: &Context<'_>, hold: Hold) -> Result<T> {
        let request = match hold {
            Hold::Freeze => Request::Freeze(self.containers()),
            Hold::Isolate => Request::Isolate { pod_uid: self.containers().pod_uid },
            Hold::Load { load, duty } => Request::StartLoad(self.spec(load, duty)),
        };
        let instance = self.instance(cx, hold)?;
        let reply = self.helper(cx)?.call(&request)?;
        self.applied = instance;
        Ok(reply)
    }

    /// Applies the fault again if the target is new.
    pub(crate) fn maintain(&mut self, cx: &Context<'_>, hold: Hold) -> Option<Lapse> {
        self.helpers.retain(|node, _| !cx.is_powered_off(node));
        if self.looked.elapsed() >= LOOK_PERIOD || self.lapse == Some(Reason::Restarted) {
            self.lapse = self.look(cx, hold).unwrap_or_else(|error| Some(Reason::Error(error.to_string())));
            self.looked = Instant::now();
        }
        self.lapse.clone().map(|reason| Lapse { target: self.name.clone(), reason })
    }

    pub fn release(&mut self) {
        std::mem::take(&mut self.helpers).into_values().for_each(Helper::finish);
    }

    fn look(&mut self, cx: &Context<'_>, hold: Hold) -> Result<Option<Reason>> {
        if let Some(pod) = &mut self.pod {
            let Some(now) = successor(&cx.observed.lock().history.objects, pod) else {
                return Ok(Some(Reason::PodGone));
            };
            if now.uid != pod.uid {
                self.applied = None;
            }
            self.node.clone_from(&now.node);
            *pod = now;
        }
        if !self.helpers.contains_key(&self.node) {
            self.applied = None;
        }
        if !cx.is_running(&self.node) {
            return Ok(self.applied.is_none().then_some(Reason::NotRunning));
        }
        let instance = self.instance(cx, hold)?;
        // A worker is in the Pod's cgroup, where it outlives a container.
        if let (Hold::Load { .. }, Some(_)) = (hold, &self.applied)
            && self.query::<Option<Usage>>(cx, &Request::MeasureLoad)?.is_some()
        {
            self.applied = instance.or(self.applied.take());
            return Ok(None);
        }
        if instance.is_none() {
            return Ok(Some(Reason::NotRunning));
        }
        if instance != self.applied {
            self.apply::<serde::de::IgnoredAny>(cx, hold)?;
            return Ok(Some(Reason::Restarted));
        }
        Ok(match hold {
            Hold::Freeze => {
                let frozen: usize = self.query(cx, &Request::CountFrozen(self.containers()))?;
                (frozen == 0).then_some(Reason::NotRunning)
            }
            Hold::Isolate => None,
            Hold::Load { .. } => Some(Reason::WorkerExited),
        })
    }

    /// Identifies what the fault attaches to. `None` while that does not run.
    fn instance(&mut self, cx: &Context<'_>, hold: Hold) -> Result<Option<String>> {
        let Containers { pod_uid, ids } = self.containers();
        match hold {
            _ if self.pod.is_none() => Ok(Some(self.node.clone())),
            Hold::Isolate => self.query(cx, &Request::Sandbox { pod_uid }),
            Hold::Freeze | Hold::Load { .. } => Ok((!ids.is_empty()).then(|| ids.join(" "))),
        }
    }

    /// For a request that fails only if the helper is broken, which the next look then replaces.
    fn query<T: DeserializeOwned>(&mut self, cx: &Context<'_>, request: &Request) -> Result<T> {
        let reply = self.helper(cx)?.call(request);
        if reply.is_err() {
            self.helpers.remove(&self.node);
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::{pod, typed};

    #[test]
    fn the_successor_has_the_same_name_and_a_node() {
        let old = PodTarget::of(&typed(&pod("db-0", "n1")));
        for (name, node, phase, follows) in [
            ("db-0", "n2", "Pending", true),
            ("db-0", "", "Pending", false),
            ("db-0", "n1", "Failed", false),
            ("db-1", "n1", "Running", false),
        ] {
            let mut new = pod(name, node);
            (new["metadata"]["uid"], new["status"]["phase"]) = (json!("new"), json!(phase));
            let found = successor(&Objects::with([new]), &old).map(|found| found.uid);
            assert_eq!(found.as_deref(), follows.then_some("new"), "{name} {node} {phase}");
        }
    }
}
