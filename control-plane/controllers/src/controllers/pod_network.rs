//! Copies the settings `pod-network`, `ipv6` and `node-monitor-grace-period` to the annotations that netd watches.

use std::any::Any;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use trellis_model::Resource;
use trellis_model::dual_stack::{self, Ranges};
use trellis_model::forwarding::{FEATURES_ANNOTATION, Features};
use trellis_model::node_loss::MONITOR_GRACE_PERIOD;
use trellis_model::settings::{
    ADJUST_HOST_NETWORK, NODE_MONITOR_GRACE_PERIOD, PATH_PROBES, POD_NETWORK, RESET_LOST_CONNECTIONS, Settings,
};
use trellis_model::tunnel::{MODE_ANNOTATION, MODE_NAMESPACE, Mode};

use super::node::PodRanges;
use crate::reconcile::{Change, Context, Controller, ObjectKey, Plan, Priority, Watch, Write};

/// Lists the Pod ranges, which netd confines to WireGuard and exempts from other software's rules.
const POD_CIDRS_ANNOTATION: &str = "trellis.dev/pod-cidrs";

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct PodNetworkController {
    /// `None` until the settings are read, and for as long as this one was never set.
    mode: Option<Mode>,
    grace_period: Duration,
    features: Features,
    ipv6: Option<Ranges>,
    settings_read: bool,
    /// The value of [`POD_CIDRS_ANNOTATION`]; `None` until the ranges are read.
    pod_cidrs: Option<String>,
}

fn key() -> ObjectKey {
    ObjectKey::new(Resource::Namespace, "", MODE_NAMESPACE)
}

impl Controller for PodNetworkController {
    fn name(&self) -> &'static str {
        "pod-network-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<Namespace>()]
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if change.key == key() {
            cx.enqueue(key());
        }
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        if let Some(input) = input.downcast_ref::<PodRanges>() {
            let cidrs = input.ranges().iter().map(|range| format!("{}/{}", range.cidr.network(), range.cidr.prefix()));
            let pod_cidrs = Some(cidrs.collect::<Vec<_>>().join(","));
            if self.pod_cidrs != pod_cidrs {
                self.pod_cidrs = pod_cidrs;
                cx.enqueue(key());
            }
        }
        let Some(settings) = input.downcast_ref::<Settings>() else { return };
        if self.ipv6 != settings.ipv6() {
            self.ipv6 = settings.ipv6();
            cx.enqueue(key());
        }
        let mode = settings.text(POD_NETWORK.name).map(|_| settings.get(&POD_NETWORK));
        let grace_period = settings.get(&NODE_MONITOR_GRACE_PERIOD);
        let mut features = Features::default();
        features.adjust_host_network = settings.get(&ADJUST_HOST_NETWORK);
        features.reset_lost_connections = settings.get(&RESET_LOST_CONNECTIONS);
        features.set_path_probes(settings.get(&PATH_PROBES));
        if !self.settings_read || self.features != features || self.mode != mode || self.grace_period != grace_period {
            (self.mode, self.grace_period, self.features, self.settings_read) = (mode, grace_period, features, true);
            cx.enqueue(key());
        }
    }

    fn reconcile(&mut self, _: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(cached) = cx.cache.get::<Namespace>("", MODE_NAMESPACE).filter(|_| self.settings_read) else {
            return Plan::default();
        };
        // netd keeps its mode when the annotation disappears, so a reset must write the default.
        let published = Mode::of(&cached.object.metadata);
        let wanted = self.mode.or(published.map(|_| Mode::default()));
        let before = cached.object.metadata.annotations.clone().unwrap_or_default();
        let mut annotations = before.clone();
        if let Some(mode) = wanted {
            annotations.insert(MODE_ANNOTATION.into(), mode.to_string());
        }
        annotations.insert(FEATURES_ANNOTATION.into(), serde_json::json!(self.features).to_string());
        if let Some(pod_cidrs) = &self.pod_cidrs {
            annotations.insert(POD_CIDRS_ANNOTATION.into(), pod_cidrs.clone());
        }
        match self.ipv6 {
            None => annotations.remove(dual_stack::ANNOTATION),
            Some(ranges) => annotations.insert(dual_stack::ANNOTATION.into(), ranges.to_string()),
        };
        match self.grace_period.as_secs() {
            0 => annotations.remove(MONITOR_GRACE_PERIOD),
            seconds => annotations.insert(MONITOR_GRACE_PERIOD.into(), format!("{seconds}s")),
        };
        if annotations == before {
            return Plan::default();
        }
        let mut namespace = Namespace::clone(&cached.object);
        namespace.metadata.annotations = (!annotations.is_empty()).then_some(annotations);
        Plan::new([Write::Update { object: namespace.into(), revision: cached.revision }])
    }
}
