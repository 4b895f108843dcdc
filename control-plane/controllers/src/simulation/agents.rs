//! Fake node agents: they renew leases, start Pods and confirm their termination.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodIP};
use trellis_model::node_loss::NODE_LOST;
use trellis_model::resources::is_finished;
use trellis_model::{Resource, conditions};

use super::Sim;
use crate::controllers::pods;
use crate::nodes::health::Signals;
use crate::nodes::leases::lease_ttl;
use crate::nodes::{GossipView, NodeInput};
use crate::reconcile::ObjectKey;

impl Sim {
    /// Delivers leases and gossip, in a cluster that was not made by [`Sim::with_nodes`].
    pub fn signal(&mut self, signals: Signals) {
        self.input(&NodeInput { signals, reach: BTreeMap::new(), ..NodeInput::default() });
    }

    pub(super) fn renew_leases(&mut self) {
        let Some(dead_nodes) = &self.dead_nodes else { return };
        let names = self.engine.cache().meta_of_kind(Resource::Node).map(|(key, _)| key.name.clone());
        let nodes: Vec<(Arc<str>, bool)> = names.map(|name| (name.clone(), dead_nodes.contains(&*name))).collect();
        let renewed = nodes.iter().filter(|(_, dead)| !dead).map(|(name, _)| (name.clone(), self.now.mono)).collect();
        let gossip = Some(Arc::new(GossipView { dead: nodes.into_iter().collect(), healthy: true }));
        self.signal(Signals { renewed, gossip });
    }

    /// Stops a node's agent, and advances the clock until its lease has expired.
    pub(crate) fn kill_node(&mut self, name: &str) {
        self.dead_nodes.as_mut().expect("made by Sim::with_nodes").insert(name.to_owned());
        self.pass(lease_ttl());
        self.renew_leases();
    }

    pub(crate) fn revive_node(&mut self, name: &str) {
        self.dead_nodes.as_mut().expect("made by Sim::with_nodes").remove(name);
        self.renew_leases();
    }

    /// The Pods that an agent would start or stop now.
    pub(crate) fn agent_work(&self) -> Vec<ObjectKey> {
        let due = |pod: &Pod| {
            let Some(node) = &pod.spec.as_ref().unwrap().node_name else { return false };
            let alive = self.dead_nodes.as_ref().is_none_or(|dead| !dead.contains(node));
            let meta = &pod.metadata;
            let stopped = meta.deletion_grace_period_seconds == Some(0) && is_finished(pod);
            let ready = pods::condition(pod, "Ready").is_some_and(|c| c.status == "True");
            let starts = !ready && !is_finished(pod) && !(self.stuck)(pod);
            alive && if meta.deletion_timestamp.is_some() { !stopped } else { starts }
        };
        self.pods().iter().filter(|pod| due(pod)).map(|pod| ObjectKey::of(Resource::Pod, &pod.metadata)).collect()
    }

    /// One Pod's agent starts it, with an IP and Ready, or confirms its termination.
    pub fn agent(&mut self, key: &ObjectKey) {
        let Some(pod) = self.find::<Pod>(&key.namespace, &key.name) else { return };
        if pod.metadata.deletion_timestamp.is_none() {
            self.pod_ips += 1;
            let ip = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 244, 0, 1)) + self.pod_ips).to_string();
            self.report(key, "Running", |pod| {
                let status = pod.status.get_or_insert_default();
                let ip = status.pod_ip.get_or_insert(ip).clone();
                status.pod_ips = Some(vec![PodIP { ip }]);
            });
        } else if pod.metadata.finalizers.as_ref().is_none_or(Vec::is_empty) {
            self.delete(key);
        } else {
            let phase = if is_finished(&pod) { pods::phase(&pod) } else { "Failed" };
            self.report(key, phase, |pod| pod.metadata.deletion_grace_period_seconds = Some(0));
        }
    }

    /// Reports a phase for a Pod, which is Ready if that is Running. `change` can add container statuses.
    pub fn report(&mut self, key: &ObjectKey, phase: &str, change: impl FnOnce(&mut Pod)) {
        let now = self.now.time();
        self.update::<Pod>(&key.namespace, &key.name, |pod| {
            let status = pod.status.get_or_insert_default();
            status.phase = Some(phase.to_owned());
            status.reason.take_if(|reason| *reason == NODE_LOST);
            status.start_time.get_or_insert(now.clone());
            let ready = if phase == "Running" { "True" } else { "False" };
            let ready = PodCondition { type_: "Ready".into(), status: ready.into(), ..Default::default() };
            conditions::set(&mut status.conditions, ready, now);
            change(pod);
        });
    }

    /// All agents do their work; returns how many Pods they handled.
    pub fn agents(&mut self) -> usize {
        let work = self.agent_work();
        work.iter().for_each(|key| self.agent(key));
        work.len()
    }
}
