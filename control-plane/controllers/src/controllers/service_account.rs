//! Keeps a ServiceAccount named `default` in every active Namespace.

use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;

use crate::reconcile::{Context, Controller, ObjectKey, Plan, Watch, Write};

const DEFAULT: &str = "default";

/// See the module.
#[derive(Debug)]
pub(crate) struct ServiceAccountController;

impl Controller for ServiceAccountController {
    fn name(&self) -> &'static str {
        "serviceaccount-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let accounts = Watch::mapped::<ServiceAccount>(|account, _| {
            vec![ObjectKey::new(Resource::Namespace, "", account.namespace())]
        });
        vec![Watch::primary::<Namespace>(), accounts]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        if cx.cache.active_namespace(&key.name).is_none()
            || cx.cache.get::<ServiceAccount>(&key.name, DEFAULT).is_some()
        {
            return Plan::default();
        }
        let metadata =
            ObjectMeta { name: Some(DEFAULT.into()), namespace: Some(key.name.to_string()), ..ObjectMeta::default() };
        Plan::new([Write::Create(ServiceAccount { metadata, ..ServiceAccount::default() }.into())])
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use trellis_store::FIRST_FEATURE_LEVEL;

    use super::*;
    use crate::simulation::{Sim, latest_level};

    #[test]
    fn each_namespace_has_one_from_the_upgrade_until_it_terminates() {
        let mut sim = Sim::at_level(FIRST_FEATURE_LEVEL);
        sim.apply(serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "dev"}}));
        sim.settle();
        assert!(sim.list::<ServiceAccount>().is_empty(), "the kind is not served yet");

        sim.set_feature_level(latest_level());
        sim.settle();
        let uid = |sim: &Sim| sim.find::<ServiceAccount>("dev", DEFAULT).map(|account| account.metadata.uid);
        let first = uid(&sim).unwrap();
        assert_eq!(sim.list::<ServiceAccount>().len(), sim.list::<Namespace>().len());

        sim.delete(&ObjectKey::new(Resource::ServiceAccount, "dev", DEFAULT));
        sim.settle();
        assert_ne!(uid(&sim).unwrap(), first);

        let terminate = sim.engine.cache().get::<Namespace>("", "dev").unwrap().delete();
        sim.commit(vec![terminate]);
        sim.run();
        assert_eq!((uid(&sim), sim.find::<Namespace>("", "dev")), (None, None));
    }
}
