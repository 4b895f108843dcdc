//! Keeps the Namespaces `kube-public` and `kube-node-lease`, which charts and tools expect. Trellis itself puts nothing
//! there: node leases are in the leader's memory.

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;

use crate::reconcile::{Change, Context, Controller, ObjectKey, Plan, Watch, Write};

const NAMES: [&str; 2] = ["kube-node-lease", "kube-public"];

#[derive(Debug)]
pub(super) struct SystemNamespaceController;

impl Controller for SystemNamespaceController {
    fn name(&self) -> &'static str {
        "system-namespaces-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<Namespace>()]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        NAMES.into_iter().for_each(|name| cx.enqueue(ObjectKey::new(Resource::Namespace, "", name)));
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if NAMES.contains(&&*change.key.name) {
            cx.enqueue(change.key.clone());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        Plan::new(cx.cache.by_key::<Namespace>(key).is_none().then(|| {
            let metadata = ObjectMeta { name: Some(key.name.to_string()), ..ObjectMeta::default() };
            Write::Create(Namespace { metadata, ..Namespace::default() }.into())
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::Sim;

    #[test]
    fn a_cluster_without_them_gets_them() {
        for seed in 0..2 {
            let mut sim = Sim::with_nodes(1);
            sim.converge();
            sim.delete(&ObjectKey::new(Resource::Namespace, "", "kube-node-lease"));
            sim.chaos(seed, 10, |_| {});
            sim.converge();
            assert!(NAMES.iter().all(|name| sim.find::<Namespace>("", name).is_some()));
        }
    }
}
