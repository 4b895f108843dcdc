//! Every field by which one object names another.

use trellis_model::k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use trellis_model::k8s_openapi::api::core::v1::{Container, KeyToPath, PersistentVolumeClaim, PodSpec, Volume};
use trellis_model::k8s_openapi::api::networking::v1::Ingress;
use trellis_model::k8s_openapi::api::rbac::v1::{RoleRef, Subject};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::{AnyObject, Resource, storage};

use crate::judge::mounts::is_mounted;
use crate::object::{Parts, containers, items, text};

/// What cannot happen without the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    CreatePod,
    SchedulePod,
    PullImage,
    /// The Pod runs without it, but not with the intended priority.
    Priority,
    /// The Pod runs without it, but cannot use the API.
    Token,
    /// For a Pod, starting its containers.
    Work,
    Optional,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reference<'a> {
    pub field: &'static str,
    pub kind: Resource,
    /// `None` for that of the referring object.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
    /// Of a ConfigMap or Secret.
    pub keys: Vec<&'a str>,
    /// Of a Service.
    pub port: Option<IntOrString>,
    pub need: Need,
}

#[derive(Default)]
struct Table<'a>(Vec<Reference<'a>>);

impl<'a> Table<'a> {
    fn add(&mut self, field: &'static str, kind: Resource, name: &'a str) -> &mut Reference<'a> {
        let index = self.0.len();
        self.0.push(Reference { field, kind, namespace: None, name, keys: Vec::new(), port: None, need: Need::Work });
        &mut self.0[index]
    }

    fn finish(mut self) -> Vec<Reference<'a>> {
        self.0.retain(|reference| !reference.name.is_empty());
        self.0
    }

    fn variables(&mut self, container: &'a Container) {
        for from in items(&container.env).filter_map(|variable| variable.value_from.as_ref()) {
            if let Some(to) = &from.config_map_key_ref {
                self.add("configMapKeyRef", Resource::ConfigMap, &to.name).optional(to.optional).keys = vec![&to.key];
            }
            if let Some(to) = &from.secret_key_ref {
                self.add("secretKeyRef", Resource::Secret, &to.name).optional(to.optional).keys = vec![&to.key];
            }
        }
        for from in items(&container.env_from) {
            if let Some(to) = &from.config_map_ref {
                self.add("envFrom", Resource::ConfigMap, &to.name).optional(to.optional);
            }
            if let Some(to) = &from.secret_ref {
                self.add("envFrom", Resource::Secret, &to.name).optional(to.optional);
            }
        }
    }

    fn volume(&mut self, volume: &'a Volume) {
        if let Some(to) = &volume.config_map {
            self.add("volumes", Resource::ConfigMap, &to.name).optional(to.optional).files(&to.items);
        }
        if let Some(to) = &volume.secret {
            self.add("volumes", Resource::Secret, text(&to.secret_name)).optional(to.optional).files(&to.items);
        }
        for source in volume.projected.iter().flat_map(|projected| items(&projected.sources)) {
            if let Some(to) = &source.config_map {
                self.add("volumes", Resource::ConfigMap, &to.name).optional(to.optional).files(&to.items);
            }
            if let Some(to) = &source.secret {
                self.add("volumes", Resource::Secret, &to.name).optional(to.optional).files(&to.items);
            }
        }
        if let Some(to) = &volume.persistent_volume_claim {
            self.add("claimName", Resource::PersistentVolumeClaim, &to.claim_name).need = Need::SchedulePod;
        }
    }

    fn server(&mut self, field: &'static str, namespace: &'a str, name: &'a str, port: Option<i32>) {
        let reference = self.add(field, Resource::Service, name);
        reference.namespace = Some(namespace);
        reference.port = Some(IntOrString::Int(port.unwrap_or(443)));
    }

    fn binding(&mut self, role: &'a RoleRef, subjects: &'a Option<Vec<Subject>>) {
        self.add("roleRef", if role.kind == "Role" { Resource::Role } else { Resource::ClusterRole }, &role.name);
        for subject in items(subjects).filter(|subject| subject.kind == "ServiceAccount") {
            self.add("subjects", Resource::ServiceAccount, &subject.name).namespace = subject.namespace.as_deref();
        }
    }
}

impl<'a> Reference<'a> {
    fn optional(&mut self, optional: Option<bool>) -> &mut Self {
        if optional == Some(true) {
            self.need = Need::Optional;
        }
        self
    }

    fn files(&mut self, files: &'a Option<Vec<KeyToPath>>) {
        self.keys = items(files).map(|file| file.key.as_str()).collect();
    }
}

pub(crate) fn of_pod(spec: &PodSpec, need: Need) -> Vec<Reference<'_>> {
    let mut table = Table::default();
    table.add("serviceAccountName", Resource::ServiceAccount, text(&spec.service_account_name)).need = Need::Token;
    table.add("priorityClassName", Resource::PriorityClass, text(&spec.priority_class_name)).need = Need::Priority;
    table.add("runtimeClassName", Resource::RuntimeClass, text(&spec.runtime_class_name)).need = Need::CreatePod;
    table.add("spec.nodeName", Resource::Node, text(&spec.node_name)).need = Need::SchedulePod;
    for secret in items(&spec.image_pull_secrets) {
        table.add("imagePullSecrets", Resource::Secret, &secret.name).need = Need::PullImage;
    }
    containers(spec).for_each(|container| table.variables(container));
    // The scheduler waits for every claim, but the node sets up only what is mounted.
    let is_needed = |volume: &&Volume| need == Need::SchedulePod || is_mounted(spec, &volume.name);
    items(&spec.volumes).filter(is_needed).for_each(|volume| table.volume(volume));
    table.0.retain(|reference| reference.need == need);
    table.finish()
}

pub(crate) fn of_variables(container: &Container) -> Vec<Reference<'_>> {
    let mut table = Table::default();
    table.variables(container);
    table.finish()
}

pub(crate) fn of_volume(volume: &Volume) -> Vec<Reference<'_>> {
    let mut table = Table::default();
    table.volume(volume);
    table.finish()
}

pub(crate) fn of_claim(claim: &PersistentVolumeClaim) -> Vec<Reference<'_>> {
    let mut table = Table::default();
    match storage::volume_name(claim) {
        Some(volume) => table.add("volumeName", Resource::PersistentVolume, volume),
        None => table.add("storageClassName", Resource::StorageClass, storage::claim_class(claim).unwrap_or_default()),
    };
    table.finish()
}

pub(crate) fn of_ingress(ingress: &Ingress) -> Vec<Reference<'_>> {
    let (mut table, spec) = (Table::default(), ingress.spec());
    table.add("ingressClassName", Resource::IngressClass, text(&spec.ingress_class_name));
    let paths = items(&spec.rules).flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
    for service in backends.flat_map(|backend| &backend.service) {
        let port = service.port.clone().unwrap_or_default();
        let port = port.name.map(IntOrString::String).or(port.number.map(IntOrString::Int));
        table.add("the backend", Resource::Service, &service.name).port = port;
    }
    for tls in items(&spec.tls) {
        table.add("spec.tls", Resource::Secret, text(&tls.secret_name)).keys = vec!["tls.crt", "tls.key"];
    }
    table.finish()
}

pub(crate) fn of_autoscaler(autoscaler: &HorizontalPodAutoscaler) -> Vec<Reference<'_>> {
    let (mut table, target) = (Table::default(), &autoscaler.spec().scale_target_ref);
    if let Ok(kind) = Resource::from_api_version_kind(text(&target.api_version), &target.kind) {
        table.add("spec.scaleTargetRef", kind, &target.name);
    }
    table.finish()
}

/// Of the webhooks whose name `is_wanted` accepts.
pub(crate) fn of_webhooks(configuration: &AnyObject, is_wanted: impl Fn(&str) -> bool) -> Vec<Reference<'_>> {
    let hooks = match configuration {
        AnyObject::MutatingWebhookConfiguration(all) => {
            items(&all.webhooks).map(|h| (&h.name, &h.client_config)).collect()
        }
        AnyObject::ValidatingWebhookConfiguration(all) => {
            items(&all.webhooks).map(|h| (&h.name, &h.client_config)).collect()
        }
        _ => Vec::new(),
    };
    let mut table = Table::default();
    for to in hooks.into_iter().filter(|(name, _)| is_wanted(name)).flat_map(|(_, client)| &client.service) {
        table.server("the webhook's clientConfig.service", &to.namespace, &to.name, to.port);
    }
    table.finish()
}

/// For the kinds whose references are all that is examined.
pub(crate) fn of_configuration(object: &AnyObject) -> Option<Vec<Reference<'_>>> {
    let mut table = Table::default();
    match object {
        AnyObject::MutatingWebhookConfiguration(_) | AnyObject::ValidatingWebhookConfiguration(_) => {
            return Some(of_webhooks(object, |_| true));
        }
        AnyObject::APIService(api) => {
            if let Some(to) = api.spec.as_ref().and_then(|spec| spec.service.as_ref()) {
                table.server("spec.service", text(&to.namespace), text(&to.name), to.port);
            }
        }
        AnyObject::RoleBinding(binding) => table.binding(&binding.role_ref, &binding.subjects),
        AnyObject::ClusterRoleBinding(binding) => table.binding(&binding.role_ref, &binding.subjects),
        _ => return None,
    }
    Some(table.finish())
}
