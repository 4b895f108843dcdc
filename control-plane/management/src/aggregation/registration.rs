//! An APIService that has a Service.

use trellis_apiserver::outbound::ServicePort;
use trellis_model::Typed as _;
use trellis_model::k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceCondition};
use trellis_model::resource::is_custom_group;
use trellis_store::Versioned;

use crate::outbound::Trust;

pub(super) const AVAILABLE: &str = "Available";

#[derive(Debug)]
pub struct Registration {
    pub name: String,
    pub group: String,
    pub version: String,
    pub group_priority: i32,
    pub version_priority: i32,
    pub(super) revision: u64,
    pub(super) target: Target,
    pub(super) conditions: Vec<APIServiceCondition>,
}

/// What connections depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub service: ServicePort,
    pub trust: Trust,
}

/// Of the built-in groups, only the metrics API yields to an APIService. Any other could lock everybody out.
pub(super) fn can_be_remote(group: &str) -> bool {
    group == "metrics.k8s.io" || is_custom_group(group)
}

impl Registration {
    /// `None` if the group version is served locally.
    pub(super) fn of(stored: &Versioned) -> Option<Self> {
        let APIService { spec, status, .. } = APIService::from_json(&stored.object.json).ok()?;
        let spec = spec?;
        let (service, group) = (spec.service?, spec.group.filter(|group| can_be_remote(group))?);
        let port = u16::try_from(service.port?).ok()?;
        let trust = match spec.insecure_skip_tls_verify {
            Some(true) => Trust::Anything,
            _ => Trust::bundle(&spec.ca_bundle.unwrap_or_default().0.into()),
        };
        Some(Self {
            name: stored.key.name.clone(),
            group,
            version: spec.version?,
            group_priority: spec.group_priority_minimum,
            version_priority: spec.version_priority,
            revision: stored.revision,
            target: Target { service: ServicePort { namespace: service.namespace?, name: service.name?, port }, trust },
            conditions: status.and_then(|status| status.conditions).unwrap_or_default(),
        })
    }

    /// `metrics.k8s.io/v1beta1`
    pub fn api_version(&self) -> String {
        format!("{}/{}", self.group, self.version)
    }

    /// Why requests are not forwarded now; `None` if they are.
    pub fn unavailability(&self) -> Option<&str> {
        match self.conditions.iter().find(|condition| condition.type_ == AVAILABLE) {
            Some(condition) if condition.status == "True" => None,
            Some(condition) => Some(condition.message.as_deref().unwrap_or_default()),
            None => Some("it has not been checked yet"),
        }
    }
}
