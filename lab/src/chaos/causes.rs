//! Names the likely causes of an outage.

use super::{faults::FaultRecord, impact::Impact, scenario::Request};

/// A replacement that takes longer than this is itself a cause.
const SLOW_REPLACEMENT_SECONDS: f64 = 5.0;
const MAX_DEPENDENCIES: usize = 3;

/// The causes, most likely first. `request` is `None` for a command check, whose Service is unknown.
pub(crate) fn explain(fault: &FaultRecord, request: Option<&Request>) -> Vec<String> {
    let names = request.map(|request| [request.dns_names(), vec![request.host.clone()]].concat()).unwrap_or_default();
    let (own, others): (Vec<&Impact>, Vec<&Impact>) =
        fault.impacts.iter().partition(|impact| impact.services.iter().any(|name| names.contains(name)));
    let all_hit = |impact: &&Impact| impact.hit.len() == impact.ready;
    let nodes = fault.impaired.join(", ");
    let mut causes: Vec<String> = own.iter().copied().filter(all_hit).flat_map(|i| outage_of(i, &nodes)).collect();
    if fault.lost_quorum {
        causes.push("The control plane had no quorum, so it could not replace any Pod.".to_owned());
    }
    if !own.iter().any(all_hit) {
        for impact in others.into_iter().filter(all_hit).take(MAX_DEPENDENCIES) {
            causes.push(format!("The application may depend on {}, which lost all of its Pods.", impact.workload));
            causes.extend(outage_of(impact, &nodes));
        }
    }
    for impact in own.iter().filter(|impact| !all_hit(impact)) {
        let (workload, hit, ready) = (&impact.workload, impact.hit.len(), impact.ready);
        causes.push(format!(
            "{hit} of the {ready} Pods of {workload} ran on {nodes}. Requests are sent there until the failure is \
             detected, which takes about 2 s (times TRELLIS_PATIENCE). Retry in the client, or allow a longer outage."
        ));
    }
    for impact in own.iter().filter(|impact| !impact.has_readiness_probe) {
        let workload = &impact.workload;
        causes.push(format!("{workload} has no readinessProbe, so a new Pod gets requests before it can serve them."));
    }
    if causes.is_empty() {
        causes.push(match fault.kind {
            "loss" | "delay" => format!("Requests to Pods on {nodes} took longer than the check's timeout."),
            "crash" => {
                "A node's DNS server is part of netd, and logs and exec need its agent; see the logs.".to_owned()
            }
            _ => "The fault removed no Pod of the checked Service; see requests.csv and the daemons' logs.".to_owned(),
        });
    }
    causes
}

/// Why a workload lost all of its Pods and did not get them back.
fn outage_of(impact: &Impact, nodes: &str) -> Vec<String> {
    let workload = &impact.workload;
    let mut causes: Vec<String> = not_replaced(impact, nodes).into_iter().collect();
    match impact.ready {
        _ if workload.kind == "Pod" => {}
        1 => causes.push(format!("{workload} has a single replica, which ran on {nodes}. Run two or more.")),
        _ if impact.pinned_by.is_some() => {}
        ready => causes.push(format!(
            "All {ready} Pods of {workload} ran on {nodes}. Spread them with topologySpreadConstraints."
        )),
    }
    causes
}

/// Why the replacement was missing or late, if that is known.
pub(crate) fn not_replaced(impact: &Impact, nodes: &str) -> Option<String> {
    let workload = &impact.workload;
    Some(match (impact.replaced_after, impact.pinned_by, &impact.obstacle) {
        _ if workload.kind == "Pod" => format!("{workload} has no controller to replace it. Use a Deployment."),
        (None, Some(by), _) => format!("{workload} is pinned to {nodes} by its {by}, so it cannot run elsewhere."),
        (None, ..) if workload.kind == "StatefulSet" && !impact.fenced => format!(
            "{workload} does not replace a Pod until it is known to have stopped. The Pod annotation \
             trellis.dev/fence-after enables automatic failover."
        ),
        (None, _, Some(obstacle)) => format!("The replacement Pod of {workload} could not start: {obstacle}"),
        (Some(after), _, obstacle) if after > SLOW_REPLACEMENT_SECONDS => {
            let reason = obstacle.as_deref().unwrap_or("check its image pull, start-up time and probes");
            format!("The replacement Pod of {workload} was Ready only after {after:.1} s: {reason}")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::chaos::{
        history::History,
        impact,
        objects::{
            Objects,
            fixtures::{deployment, node, pod, service},
        },
    };

    /// Kills n1 at 1 s. `later` appears at 9 s.
    fn causes(objects: Vec<Value>, later: Option<Value>) -> Vec<String> {
        let mut history = History::default();
        history.replace(Objects::with([node("n1"), node("n2"), service()].into_iter().chain(objects)), 0.0);
        let impaired = vec!["n1".to_owned()];
        let mut impacts = impact::assess(&history.objects, &impaired);
        later.into_iter().for_each(|pod| history.update(pod, 9.0));
        impacts.iter_mut().for_each(|impact| impact.follow_up(&history, &impaired, 1.0, 20.0));
        let fault = FaultRecord { kind: "kill", impaired, impacts, ..FaultRecord::default() };
        explain(&fault, Some(&Request::http("http://web.default/").unwrap()))
    }

    fn changed(mut object: Value, section: &str, field: &str, value: Value) -> Value {
        object[section][field] = value;
        object
    }

    #[test]
    fn the_first_cause_is_the_one_to_fix() {
        let a = |section, field, value| changed(pod("a", "n1"), section, field, value);
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]}]});
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
        let by_name = changed(deployment(1), "spec", "template", json!({"spec": {"nodeName": "n1"}}));
        let stateful = json!([{"kind": "StatefulSet", "name": "web", "controller": true}]);
        let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "cpu"});
        let pending = changed(pod("b", ""), "status", "conditions", json!([condition]));
        let database = a("metadata", "labels", json!({}));
        for (objects, later, cause) in [
            (vec![pod("a", "n1")], None, "has a single replica"),
            (vec![pod("a", "n1"), pod("b", "n1")], None, "All 2 Pods of Deployment default/web ran on n1"),
            (vec![pod("a", "n1"), pod("b", "n2")], None, "until the failure is detected"),
            (vec![pod("a", "n1"), by_name], None, "pinned to n1 by its nodeName"),
            (vec![a("spec", "nodeSelector", json!({"kubernetes.io/hostname": "n1"}))], None, "by its nodeSelector"),
            (vec![a("spec", "affinity", json!({"nodeAffinity": required}))], None, "by its node affinity"),
            (vec![a("spec", "volumes", json!([{"persistentVolumeClaim": {}}]))], None, "PersistentVolumeClaim"),
            (vec![a("metadata", "ownerReferences", json!([]))], None, "has no controller"),
            (vec![a("metadata", "ownerReferences", stateful)], None, "fence-after"),
            (vec![pod("a", "n1")], Some(pending), "could not start: Unschedulable: cpu"),
            (vec![pod("a", "n1")], Some(pod("b", "n2")), "Ready only after 8.0 s"),
            (vec![database, pod("b", "n2")], None, "may depend on"),
            (vec![pod("b", "n2")], None, "removed no Pod"),
        ] {
            let found = causes(objects, later);
            assert!(found[0].contains(cause), "{cause}: {found:?}");
        }
    }
}
