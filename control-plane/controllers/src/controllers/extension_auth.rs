//! Publishes how extension API servers authenticate forwarded requests: the ConfigMap
//! `kube-system/extension-apiserver-authentication`, and the Role for reading it.

use std::any::Any;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::rbac::v1::{PolicyRule, Role};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_apiserver::keys::front_proxy;
use trellis_apiserver::ops::encode::key_of;
use trellis_model::{Resource, Typed as _};
use trellis_store::Store;

use crate::reconcile::{Change, Context, Controller, ObjectKey, Plan, Watch, Write};

const NAMESPACE: &str = "kube-system";
const CONFIG_MAP: &str = "extension-apiserver-authentication";
const ROLE: &str = "extension-apiserver-authentication-reader";

/// The controller's input.
#[derive(Debug, Clone, Default)]
pub struct FrontProxy {
    /// `None` until the CA has been created.
    certificate: Option<String>,
    /// The cache has only the metadata of ConfigMaps.
    published: Option<(u64, ConfigMap)>,
}

impl FrontProxy {
    /// From the local replica.
    pub fn read(store: &Store) -> Self {
        let stored = store.get(&key_of(Resource::ConfigMap, NAMESPACE, CONFIG_MAP));
        let published =
            stored.and_then(|stored| Some((stored.revision, ConfigMap::from_json(&stored.object.json).ok()?)));
        Self { certificate: front_proxy::certificate(store), published }
    }
}

fn data(certificate: &str) -> BTreeMap<String, String> {
    let list = |item: &str| format!("[{item:?}]");
    let entries = [
        // Not the cluster's CA: an extension server would take a node's certificate for that of the user with its name.
        ("client-ca-file", certificate.to_owned()),
        ("requestheader-client-ca-file", certificate.to_owned()),
        ("requestheader-allowed-names", list(front_proxy::CLIENT_NAME)),
        ("requestheader-username-headers", list(front_proxy::USER_HEADER)),
        ("requestheader-uid-headers", list(front_proxy::UID_HEADER)),
        ("requestheader-group-headers", list(front_proxy::GROUP_HEADER)),
        ("requestheader-extra-headers-prefix", list(front_proxy::EXTRA_HEADER_PREFIX)),
    ];
    entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

fn metadata(name: &str) -> ObjectMeta {
    ObjectMeta { name: Some(name.to_owned()), namespace: Some(NAMESPACE.to_owned()), ..ObjectMeta::default() }
}

fn role() -> Role {
    let strings = |list: &[&str]| list.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
    let rule = PolicyRule {
        verbs: strings(&["get", "list", "watch"]),
        api_groups: Some(strings(&[""])),
        resources: Some(strings(&["configmaps"])),
        resource_names: Some(strings(&[CONFIG_MAP])),
        non_resource_urls: None,
    };
    Role { metadata: metadata(ROLE), rules: Some(vec![rule]) }
}

fn keys() -> [ObjectKey; 2] {
    [ObjectKey::new(Resource::ConfigMap, NAMESPACE, CONFIG_MAP), ObjectKey::new(Resource::Role, NAMESPACE, ROLE)]
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ExtensionAuthController(FrontProxy);

impl Controller for ExtensionAuthController {
    fn name(&self) -> &'static str {
        "extension-authentication-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::metadata(Resource::ConfigMap), Watch::metadata(Resource::Role)]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if matches!(&*change.key.name, CONFIG_MAP | ROLE) && &*change.key.namespace == NAMESPACE {
            cx.request_input::<FrontProxy>(cx.now.mono);
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        if let Some(input) = input.downcast_ref::<FrontProxy>() {
            self.0 = input.clone();
            keys().into_iter().for_each(|key| cx.enqueue(key));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(certificate) = &self.0.certificate else { return Plan::default() };
        let exists = cx.cache.meta(key).is_some();
        if key.kind == Resource::Role {
            return Plan::new((!exists).then(|| Write::Create(role().into())));
        }
        let data = Some(data(certificate));
        if !exists {
            return Plan::new([Write::Create(
                ConfigMap { metadata: metadata(CONFIG_MAP), data, ..Default::default() }.into(),
            )]);
        }
        let changed = self.0.published.take().filter(|(_, published)| published.data != data);
        Plan::new(changed.map(|(revision, published)| Write::Update {
            object: ConfigMap { data, binary_data: None, ..published }.into(),
            revision,
        }))
    }
}
