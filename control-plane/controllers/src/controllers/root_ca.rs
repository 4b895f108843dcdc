//! Publishes the cluster's CA certificate as the ConfigMap `kube-root-ca.crt` in every active Namespace.
//!
//! The cache holds only the metadata of ConfigMaps, because they can be large. A missing one is created at once; a
//! changed one is found by [`RootCaSource`] within seconds.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_apiserver::keys::KeyState;
use trellis_apiserver::ops::encode::key_of;
use trellis_model::service_account::{ROOT_CA_CONFIG_MAP, ROOT_CA_KEY};
use trellis_model::{Resource, Typed as _};
use trellis_store::Store;

use crate::reconcile::{Cache, Change, Context, Controller, InputSource, ObjectKey, Plan, Watch, Write};

/// The certificate, and the copies that differ from it.
#[derive(Debug, Clone)]
struct RootCa {
    pem: Arc<str>,
    /// By Namespace, with their revisions.
    changed: BTreeMap<String, (u64, ConfigMap)>,
}

fn data(pem: &str) -> Option<BTreeMap<String, String>> {
    Some([(ROOT_CA_KEY.to_owned(), pem.to_owned())].into())
}

/// The input of [`RootCaController`].
#[derive(Debug)]
pub struct RootCaSource {
    /// Where the copies are.
    pub store: Store,
    /// The CA's certificate, until the first rotation.
    pub pem: Arc<str>,
}

impl InputSource for RootCaSource {
    fn read(&self, cache: &Cache) -> Box<dyn Any + Send> {
        let Ok(keys) = KeyState::read(&self.store) else { return Box::new(()) };
        let pem: Arc<str> = keys.ca_bundle(&self.pem).into();
        let wanted = data(&pem);
        let changed = cache.all::<Namespace>().filter_map(|namespace| {
            let stored = self.store.get(&key_of(Resource::ConfigMap, namespace.name(), ROOT_CA_CONFIG_MAP))?;
            let copy = ConfigMap::from_json(&stored.object.json).ok()?;
            (copy.data != wanted).then(|| (namespace.name().to_owned(), (stored.revision, copy)))
        });
        Box::new(RootCa { pem, changed: changed.collect() })
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct RootCaController(Option<RootCa>);

impl Controller for RootCaController {
    fn name(&self) -> &'static str {
        "root-ca-certificate-publisher"
    }

    fn watches(&self) -> Vec<Watch> {
        // Watching ServiceAccounts holds the controller back until every member is upgraded.
        vec![Watch::primary::<Namespace>(), Watch::metadata(Resource::ConfigMap), Watch::observed::<ServiceAccount>()]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if change.key.kind == Resource::ConfigMap && &*change.key.name == ROOT_CA_CONFIG_MAP {
            cx.enqueue(ObjectKey::new(Resource::Namespace, "", Arc::clone(&change.key.namespace)));
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(ca) = input.downcast_ref::<RootCa>() else { return };
        let is_first = self.0.replace(ca.clone()).is_none();
        let cache = cx.cache;
        for namespace in
            cache.all::<Namespace>().filter(|namespace| is_first || ca.changed.contains_key(namespace.name()))
        {
            cx.enqueue(namespace.key());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(ca) = self.0.as_mut().filter(|_| cx.cache.active_namespace(&key.name).is_some()) else {
            return Plan::default();
        };
        let changed = ca.changed.remove(&*key.name);
        if cx.cache.meta(&ObjectKey::new(Resource::ConfigMap, Arc::clone(&key.name), ROOT_CA_CONFIG_MAP)).is_none() {
            let (name, namespace) = (Some(ROOT_CA_CONFIG_MAP.to_owned()), Some(key.name.to_string()));
            let metadata = ObjectMeta { name, namespace, ..ObjectMeta::default() };
            return Plan::new([Write::Create(
                ConfigMap { metadata, data: data(&ca.pem), ..Default::default() }.into(),
            )]);
        }
        Plan::new(changed.map(|(revision, copy)| {
            let object = ConfigMap { data: data(&ca.pem), binary_data: None, ..copy }.into();
            Write::Update { object, revision }
        }))
    }
}
