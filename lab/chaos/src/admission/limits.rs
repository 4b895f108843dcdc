//! Default limits that follow the time which the cluster takes to react to a lost node.

use std::time::Duration;

use trellis_model::{
    k8s_openapi::api::core::v1::{Namespace, Pod},
    node_loss::MONITOR_GRACE_PERIOD,
    settings,
    tunnel::MODE_NAMESPACE,
};

use crate::{
    Result,
    backend::KubeContext,
    environment::timing::Reaction,
    objects::{self, Metadata, items, text},
    scenario::Scenario,
};

const GRACE_FLAG: &str = "--node-monitor-grace-period=";
/// No default deadline grows by more.
const MAX_SECONDS: u64 = 3600;

/// The scenario as it runs on this cluster.
pub(crate) fn adapt(context: &KubeContext, scenario: &Scenario) -> Result<Scenario> {
    let mut scenario = scenario.clone();
    scenario.disable_cluster_checks();
    if scenario.faults.iter().any(|fault| fault.action.stops_nodes()) {
        reaction(context)?.lengthen(&mut scenario);
    }
    Ok(scenario)
}

fn reaction(context: &KubeContext) -> Result<Reaction> {
    let pods = context.api().list::<Pod>("", "")?;
    let grace_period = if context.is_trellis() {
        let system = context.api().get::<Namespace>("", MODE_NAMESPACE)?.unwrap_or_default();
        let Some(period) = system.annotation(MONITOR_GRACE_PERIOD).and_then(parse) else {
            return Ok(Reaction::default());
        };
        period
    } else {
        grace_period(&pods)
    };
    let namespaces = context.namespaces();
    Ok(Reaction {
        grace_period,
        toleration: toleration(pods.iter().filter(|pod| namespaces.contains(pod.namespace()))),
    })
}

fn parse(text: &str) -> Option<Duration> {
    settings::duration(text, 1..=MAX_SECONDS).ok()
}

/// The flag is visible where kube-controller-manager is a Pod.
pub(crate) fn grace_period(pods: &[Pod]) -> Duration {
    let system = pods.iter().filter(|pod| pod.namespace() == "kube-system");
    let containers = system.flat_map(|pod| &objects::pod_spec(pod).containers);
    let mut words = containers.flat_map(|container| items(&container.command).chain(items(&container.args)));
    words.find_map(|word| parse(word.strip_prefix(GRACE_FLAG)?)).unwrap_or(Reaction::KUBERNETES.grace_period)
}

pub(crate) fn toleration<'a>(pods: impl Iterator<Item = &'a Pod>) -> Duration {
    let all = pods.flat_map(|pod| items(&objects::pod_spec(pod).tolerations));
    let of_lost_nodes = all.filter(|toleration| text(&toleration.key) == "node.kubernetes.io/unreachable");
    let longest = of_lost_nodes.filter_map(|toleration| u64::try_from(toleration.toleration_seconds?).ok()).max();
    longest.map_or(Reaction::KUBERNETES.toleration, |seconds| Duration::from_secs(seconds.min(MAX_SECONDS)))
}
