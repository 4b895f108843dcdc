//! Keeps a local APIService for each group version that the cluster serves itself. They only inform clients.
//!
//! The built-in metrics API gets none, so that metrics-server can create its own.

use std::any::Any;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};
use trellis_apiserver::crd::is_established;
use trellis_model::Resource;

use crate::reconcile::{Cache, Context, Controller, CrdSummary, ObjectKey, Plan, Watch, Write};

const MANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";

/// The controller's input: the groups and versions of the built-in APIs.
#[derive(Debug, Clone)]
pub struct BuiltInVersions(pub Vec<(&'static str, &'static str)>);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct LocalApiServices(Option<BuiltInVersions>);

fn key(group: &str, version: &str) -> ObjectKey {
    ObjectKey::new(Resource::APIService, "", format!("{version}.{group}"))
}

fn is_defined(cache: &Cache, group: &str, version: &str) -> bool {
    let mut definitions = cache.all::<CrdSummary>().map(|item| &item.object);
    definitions.any(|crd| {
        crd.spec.group == group
            && is_established(crd)
            && crd.spec.versions.iter().any(|defined| defined.served && defined.name == version)
    })
}

fn local(group: &str, version: &str, is_built_in: bool) -> APIService {
    let (label, group_priority_minimum, version_priority) = match (is_built_in, group) {
        (true, "") => ("onstart", 18_000, 1),
        (true, _) => ("onstart", 17_000, 15),
        (false, _) => ("true", 1000, 100),
    };
    let labels = Some([(MANAGED_LABEL.to_owned(), label.to_owned())].into());
    let spec = APIServiceSpec {
        group: Some(group.to_owned()).filter(|group| !group.is_empty()),
        version: Some(version.to_owned()),
        group_priority_minimum,
        version_priority,
        ..APIServiceSpec::default()
    };
    let metadata = ObjectMeta { name: Some(format!("{version}.{group}")), labels, ..ObjectMeta::default() };
    APIService { metadata, spec: Some(spec), status: None }
}

impl Controller for LocalApiServices {
    fn name(&self) -> &'static str {
        "apiservice-registration-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let definitions = Watch::mapped::<CrdSummary>(|crd, _| {
            let spec = &crd.object.spec;
            spec.versions.iter().map(|version| key(&spec.group, &version.name)).collect()
        });
        vec![Watch::primary::<APIService>(), definitions]
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(built_in) = input.downcast_ref::<BuiltInVersions>().filter(|_| self.0.is_none()) else { return };
        let cache = cx.cache;
        built_in.0.iter().for_each(|(group, version)| cx.enqueue(key(group, version)));
        cache.all::<APIService>().for_each(|service| cx.enqueue(service.key()));
        for spec in cache.all::<CrdSummary>().map(|crd| &crd.object.spec) {
            spec.versions.iter().for_each(|version| cx.enqueue(key(&spec.group, &version.name)));
        }
        self.0 = Some(built_in.clone());
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (Some(built_in), Some((version, group))) = (&self.0, key.name.split_once('.')) else {
            return Plan::default();
        };
        let is_built_in = built_in.0.contains(&(group, version));
        let is_served = is_built_in || is_defined(cx.cache, group, version);
        let Some(item) = cx.cache.by_key::<APIService>(key) else {
            return Plan::new(is_served.then(|| Write::Create(local(group, version, is_built_in).into())));
        };
        if item.object.spec.as_ref().is_some_and(|spec| spec.service.is_some()) || item.deleting() {
            return Plan::default();
        }
        if !is_served && item.label(MANAGED_LABEL).is_some() {
            return Plan::new([item.delete()]);
        }
        // One that had a Service before still has the condition of its last probe.
        let mut conditions = item.object.status.iter().flat_map(|status| &status.conditions).flatten();
        if conditions.any(|condition| condition.reason.as_deref() == Some("Local")) {
            return Plan::default();
        }
        let mut object = item.object.clone();
        trellis_model::resource::Strategy::prepare_create(&mut object);
        Plan::new([item.update(object)])
    }
}
