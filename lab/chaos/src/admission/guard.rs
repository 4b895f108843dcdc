//! Refuses the faults that a context cannot have, and those that would touch something without the label.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, Service};

use crate::{
    Error, Result,
    application::manifests::at,
    backend::{
        ChaosTarget,
        context::{
            Settings,
            guard::{Allowed, SELECTOR},
        },
    },
    faults::{Calls, Context, service_backends},
    objects::{self, Metadata, Objects, PodState, Workload},
    plan::{PodTarget, Targets, matches_selector},
    scenario::{Action, Caller, Fault, Scenario, Target},
};

/// Marks a static Pod, which a drain leaves alone.
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Checks what the scenario itself names.
pub(crate) fn check_scenario(scenario: &Scenario, allowed: &Allowed, settings: &Settings) -> Result<()> {
    for fault in &scenario.faults {
        namespaces_of(fault).iter().try_for_each(|name| allowed.require_namespace(name)).map_err(at(&fault.origin))?;
    }
    for check in &scenario.data {
        allowed.require_namespace(&check.namespace).map_err(at(&check.origin))?;
        if !settings.allow_writes {
            let what = format!("{}: data check {:?} writes test data, which stays", check.origin, check.name);
            return Err(Error::lacking(what, "add --allow-writes"));
        }
    }
    // Without one, the test would wait for no workload.
    if allowed.namespaces.is_empty() {
        let how = format!("run `kubectl label namespace NAME {SELECTOR}` for the application's");
        return Err(Error::lacking("no Namespace allows chaos tests", how));
    }
    Ok(())
}

pub(crate) fn workload_of(fault: &Fault) -> Option<&Workload> {
    match &fault.action {
        Action::RestartWorkload(workload) => Some(workload),
        Action::Rollout(change) => Some(&change.workload),
        _ => None,
    }
}

pub(crate) fn namespaces_of(fault: &Fault) -> BTreeSet<String> {
    let of_targets = fault.targets().filter_map(|target| match target {
        Target::Pod { namespace, .. } => Some(namespace),
        Target::Command(command) => command.namespace.as_ref(),
        _ => None,
    });
    let of_callers = fault.from.iter().map(|caller| match caller {
        Caller::Workload(Workload { namespace, .. }) | Caller::Pods { namespace, .. } => namespace,
    });
    let mut names: BTreeSet<String> = of_targets.chain(of_callers).cloned().collect();
    names.extend(workload_of(fault).map(|workload| workload.namespace.clone()));
    names.extend(Calls::of(fault).service().map(|(service, _)| service.namespace.clone()));
    names
}

/// Checks the chosen targets against the labels as they are now.
pub(crate) fn check_fault(cx: &Context<'_>, fault: &Fault, targets: &Targets) -> Result<()> {
    let Some(context) = cx.lab.remote() else { return Ok(()) };
    let allowed = Allowed::read(context.api())?;
    check_targets(fault, targets, &cx.observed.lock().history.objects, &allowed)?;
    if matches!(fault.action, Action::Drain | Action::RestartNodes) {
        check_evictions(&cx.api.list("", "")?, &targets.nodes(), &allowed)?;
    }
    Ok(())
}

/// For Pods that the test deletes other than by a fault.
pub(crate) fn check_pod(lab: &dyn ChaosTarget, pod: &Pod) -> Result<()> {
    lab.kubectl().map_or(Ok(()), |kubectl| require_pod(&PodTarget::of(pod), &Allowed::read(kubectl)?))
}

pub(crate) fn check_targets(fault: &Fault, targets: &Targets, all: &Objects, allowed: &Allowed) -> Result<()> {
    namespaces_of(fault).iter().try_for_each(|name| allowed.require_namespace(name))?;
    targets.nodes().iter().try_for_each(|name| allowed.require_node(name))?;
    let (mut pods, calls) = ([&targets.pods[..], &targets.watched].concat(), Calls::of(fault));
    if calls.is_watched() || !fault.from.is_empty() {
        pods.extend(calls.pods(all).into_iter().map(|caller| caller.pod));
    }
    if let Some((service, port)) = calls.service() {
        let backends = service_backends(all, service, port)?;
        pods.extend(backends.iter().filter_map(|backend| all.pod(&backend.ports.uid)).map(PodTarget::of));
    }
    if let Some(workload) = workload_of(fault) {
        pods.extend(all.pods().filter(|pod| Workload::of(pod) == *workload).map(PodTarget::of));
    }
    pods.iter().try_for_each(|pod| require_pod(pod, allowed))
}

/// For a dry run: checks every Pod that a fault could choose, and the Pods of the `explored` workloads.
pub(crate) fn check_placement(
    scenario: &Scenario,
    explored: &BTreeSet<Workload>,
    all: &Objects,
    allowed: &Allowed,
) -> Result<()> {
    let running = || all.pods().filter(|pod| PodState::of(pod) < PodState::Terminating);
    let mut pods = Vec::from_iter(running().filter(|pod| explored.contains(&Workload::of(pod))));
    for fault in &scenario.faults {
        let (calls, mut groups) = (Calls::of(fault), Vec::<(String, Vec<&Pod>)>::new());
        for target in fault.targets() {
            let Target::Pod { namespace, selector } = target else { continue };
            let selected = running().filter(|pod| pod.namespace() == namespace && matches_selector(pod, selector));
            groups.push((target.to_string(), selected.collect()));
        }
        if let Some(workload) = workload_of(fault) {
            groups.push((workload.to_string(), running().filter(|pod| Workload::of(pod) == *workload).collect()));
        }
        if let Some((name, port)) = calls.service() {
            let service = all.get::<Service>(&name.namespace, &name.name);
            let backends = service_backends(all, name, port).unwrap_or_default();
            let serves = |pod: &&Pod| {
                service.is_some_and(|service| objects::selects(service, pod))
                    || backends.iter().any(|one| one.ports.uid == pod.uid())
            };
            groups.push((format!("Service {name}"), running().filter(serves).collect()));
        }
        if calls.is_watched() || !fault.from.is_empty() {
            groups.push((
                "its callers".to_owned(),
                calls.pods(all).iter().filter_map(|caller| all.pod(&caller.pod.uid)).collect(),
            ));
        }
        for (name, group) in groups {
            if group.is_empty() && scenario.manifests.is_empty() {
                return Err(Error::Format { what: fault.origin.clone(), why: format!("no Pod matches {name}") });
            }
            // The names and labels of new Pods are not known yet.
            pods.extend(running().filter(|pod| group.is_empty() && objects::node_of(pod).is_empty()));
            pods.extend(group);
        }
    }
    for pod in pods {
        require_pod(&PodTarget::of(pod), allowed)?;
        for node in all.of::<Node>().filter(|node| objects::node_of(pod).is_empty() && may_get(node, pod)) {
            allowed.require_node(node.name()).map_err(at(&format!(
                "{} may be scheduled anywhere that its nodeSelector allows",
                Workload::of(pod)
            )))?;
        }
    }
    Ok(())
}

fn may_get(node: &Node, pod: &Pod) -> bool {
    let spec = objects::pod_spec(pod);
    let mut taints = node.spec.iter().flat_map(|spec| objects::items(&spec.taints));
    let is_tolerated =
        |key: &str| objects::items(&spec.tolerations).any(|one| ["", key].contains(&objects::text(&one.key)));
    taints.all(|taint| taint.effect == "PreferNoSchedule" || is_tolerated(&taint.key))
        && spec.node_selector.iter().flatten().all(|(key, value)| node.label(key) == Some(value))
}

fn require_pod(pod: &PodTarget, allowed: &Allowed) -> Result<()> {
    let node = if pod.node.is_empty() { Ok(()) } else { allowed.require_node(&pod.node) };
    allowed.require_namespace(&pod.namespace).and(node).map_err(at(&format!("Pod {pod}")))
}

pub(crate) fn check_evictions(pods: &[Pod], nodes: &[String], allowed: &Allowed) -> Result<()> {
    for pod in pods.iter().filter(|pod| nodes.iter().any(|node| node == objects::node_of(pod))) {
        if Workload::of(pod).kind != "DaemonSet" && pod.annotation(MIRROR).is_none() {
            let what = format!("draining {} would evict Pod {}", objects::node_of(pod), PodTarget::of(pod));
            allowed.require_namespace(pod.namespace()).map_err(at(&what))?;
        }
    }
    Ok(())
}
