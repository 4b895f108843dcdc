//! Pod. The rules for its spec, which workloads share, are in `defaults` and `validate`.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};

use crate::field::FieldError;
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::table;
use crate::{defaults, pod_resources, resources, validate};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("READY"),
    Column::new("STATUS"),
    Column::new("RESTARTS"),
    Column::new("AGE"),
    Column::wide("IP"),
    Column::wide("NODE"),
    Column::wide("NOMINATED NODE"),
    Column::wide("READINESS GATES"),
];

impl Strategy for Pod {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["po"],
        categories: &["all"],
        subresources: &[Subresource::Status, Subresource::EphemeralContainers, Subresource::Resize],
        has_generation: true,
        pod_spec_path: &["spec"],
        selectable_fields: &[
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.nominatedNodeName",
        ],
        indexed_fields: &["spec.nodeName", "status.phase"],
        ..ResourceInfo::new(Scope::Namespaced, 1, COLUMNS)
    };

    fn set_defaults(&mut self) {
        defaults::pod::pod(self);
    }

    fn prepare_create(&mut self) {
        let pod_level = self.spec.as_mut().and_then(pod_resources::prepare_create);
        let spec = self.spec.as_ref();
        let gated = spec.and_then(|s| s.scheduling_gates.as_ref()).is_some_and(|gates| !gates.is_empty());
        let condition = || PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some("SchedulingGated".to_owned()),
            message: Some("Scheduling is blocked due to non-empty scheduling gates".to_owned()),
            last_transition_time: self.metadata.creation_timestamp.clone(),
            ..PodCondition::default()
        };
        self.status = Some(PodStatus {
            phase: Some("Pending".to_owned()),
            qos_class: spec.map(|s| resources::qos_class(s).to_owned()),
            resources: pod_level,
            conditions: gated.then(|| vec![condition()]),
            ..PodStatus::default()
        });
    }

    standard_methods!(copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        validate::pod::pod(self, out);
        if let Some(status) = &self.status {
            validate::pod_status::addresses(status, out);
        }
    }

    fn validate_create(&self, out: &mut Vec<FieldError>) {
        validate::pod_update::only_on_create(self, out);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        validate::pod_update::update(old, self, out);
    }

    fn copy_subresource(&mut self, from: &Self, subresource: Subresource) {
        let (Some(spec), Some(from)) = (&mut self.spec, &from.spec) else { return };
        if subresource == Subresource::EphemeralContainers {
            spec.ephemeral_containers.clone_from(&from.ephemeral_containers);
            return;
        }
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            let mut given = from.containers.iter().chain(from.init_containers.iter().flatten());
            if let Some(given) = given.find(|given| given.name == container.name) {
                container.resources.clone_from(&given.resources);
                container.resize_policy.clone_from(&given.resize_policy);
            }
        }
        pod_resources::resize(self, from.resources.as_ref());
    }

    fn validate_subresource(&self, old: &Self, subresource: Subresource, out: &mut Vec<FieldError>) {
        if subresource == Subresource::EphemeralContainers {
            validate::ephemeral::update(old, self, out);
        } else {
            validate::resize::update(old, self, out);
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut out = Vec::new();
        if let Some(s) = &self.spec {
            out.push(("spec.nodeName", table::text(&s.node_name)));
            out.push(("spec.restartPolicy", table::text(&s.restart_policy)));
            out.push(("spec.schedulerName", table::text(&s.scheduler_name)));
            out.push(("spec.serviceAccountName", table::text(&s.service_account_name)));
            out.push(("spec.hostNetwork", s.host_network.unwrap_or(false).to_string()));
        }
        if let Some(s) = &self.status {
            out.push(("status.phase", table::text(&s.phase)));
            out.push(("status.podIP", table::text(&s.pod_ip)));
            out.push(("status.nominatedNodeName", table::text(&s.nominated_node_name)));
        }
        out
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let summary = table::pod_status::columns(&validate::shown(self), now);
        let (spec, status) = (self.spec.as_ref(), self.status.as_ref());
        let or_none = |text: Option<&String>| table::or_none(text.cloned().unwrap_or_default());
        vec![
            table::name(&self.metadata),
            summary.ready,
            summary.status,
            summary.restarts,
            table::age_of(&self.metadata, now),
            or_none(status.and_then(|s| s.pod_ip.as_ref())),
            or_none(spec.and_then(|s| s.node_name.as_ref())),
            or_none(status.and_then(|s| s.nominated_node_name.as_ref())),
            readiness_gates(self),
        ]
    }
}

/// `1/2`: how many of the readiness gates are true.
fn readiness_gates(pod: &Pod) -> String {
    let gates = pod.spec.as_ref().and_then(|s| s.readiness_gates.as_deref()).unwrap_or_default();
    if gates.is_empty() {
        return table::NONE.to_owned();
    }
    let conditions = pod.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    let met = gates.iter().filter(|g| conditions.iter().any(|c| c.type_ == g.condition_type && c.status == "True"));
    format!("{}/{}", met.count(), gates.len())
}
