//! Keeps the Service `kube-system/kube-dns`, whose ClusterIP is the Pods' name server.
//!
//! It has no selector unless a user adds one: each node's netd answers it. Admission assigns its address.

use k8s_openapi::api::core::v1::{Namespace, Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;

use crate::reconcile::{Change, Context, Controller, ObjectKey, Plan, Priority, Watch, Write};

pub(super) const NAMESPACE: &str = "kube-system";
pub(super) const NAME: &str = "kube-dns";

/// See the module.
#[derive(Debug)]
pub(crate) struct DnsServiceController;

impl Controller for DnsServiceController {
    fn name(&self) -> &'static str {
        "dns-service-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<Service>(), Watch::observed::<Namespace>()]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        cx.enqueue(ObjectKey::new(Resource::Service, NAMESPACE, NAME));
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if matches!((&*change.key.namespace, &*change.key.name), ("", NAMESPACE) | (NAMESPACE, NAME)) {
            self.start(cx);
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        if cx.cache.get::<Namespace>("", NAMESPACE).is_none() {
            let metadata = ObjectMeta { name: Some(NAMESPACE.into()), ..ObjectMeta::default() };
            return Plan::new([Write::Create(Namespace { metadata, ..Namespace::default() }.into())]);
        }
        Plan::new(cx.cache.by_key::<Service>(key).is_none().then(|| Write::Create(service().into())))
    }
}

fn service() -> Service {
    let port = |name: &str, protocol: &str| ServicePort {
        name: Some(name.into()),
        port: 53,
        protocol: Some(protocol.into()),
        ..ServicePort::default()
    };
    Service {
        metadata: ObjectMeta {
            name: Some(NAME.into()),
            namespace: Some(NAMESPACE.into()),
            labels: Some([("k8s-app".into(), NAME.into())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(ServiceSpec { ports: Some(vec![port("dns", "UDP"), port("dns-tcp", "TCP")]), ..Default::default() }),
        status: None,
    }
}
