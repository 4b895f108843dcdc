//! Names the likely causes of a violation. They name only workloads that the failed check depends on.

use super::{
    dependencies::Dependencies,
    impact::{Impact, Storage},
};
use crate::{
    Seconds,
    record::{FaultKind, FaultRecord, Reason},
};

/// A Pod that takes longer than this to be created, or then to start, is itself a cause.
const SLOW_SECONDS: Seconds = 5.0;
const MAX_DEPENDENCIES: usize = 3;
/// Linux writes dirty pages back after about this long.
const WRITEBACK_SECONDS: Seconds = 35.0;
/// A fault that ended longer ago is not named as the cause of anomalous reads.
const AFTERMATH_SECONDS: Seconds = 15.0;
/// The time of an acknowledgement includes its way to the test.
const REPORTING_DELAY_SECONDS: Seconds = 1.0;

/// Why a check failed during a fault, most likely first.
pub(crate) fn explain(fault: &FaultRecord, dependencies: &Dependencies) -> Vec<String> {
    if let Some(dependency) = fault.dependency.as_ref().filter(|dependency| dependency.spares_pods) {
        return dependency.causes();
    }
    let own = fault.impacts.iter().filter(|impact| dependencies.direct.contains(&impact.workload));
    let (own_lost, own_reduced): (Vec<&Impact>, Vec<&Impact>) = own.clone().partition(|impact| impact.lost_all());
    let mut causes: Vec<String> = own_lost.iter().flat_map(|impact| outage_of(impact, fault)).collect();
    let indirect = fault.impacts.iter().filter(|impact| dependencies.indirect.contains(&impact.workload));
    if fault.lost_quorum && (own.clone().count() + indirect.clone().count() > 0 || dependencies.direct.is_empty()) {
        causes.push("The control plane had no quorum, so it could not answer or replace any Pod.".to_owned());
    }
    let (indirect_lost, indirect_reduced): (Vec<&Impact>, Vec<&Impact>) =
        indirect.partition(|impact| impact.lost_all());
    for impact in indirect_lost.into_iter().take(MAX_DEPENDENCIES) {
        causes.push(format!("The application refers to {}, which lost all of its Pods.", impact.workload));
        causes.extend(outage_of(impact, fault));
    }
    let reduced = own_reduced.into_iter().chain(indirect_reduced.into_iter().take(MAX_DEPENDENCIES));
    causes.extend(reduced.map(|impact| partial_outage_of(impact, fault)));
    for impact in own.filter(|impact| !impact.has_readiness_probe) {
        let workload = &impact.workload;
        causes.push(format!("{workload} has no readinessProbe, so a new Pod gets requests before it can serve them."));
    }
    if causes.is_empty() {
        causes.push(match fault.kind {
            FaultKind::Crash => {
                "A node's DNS server is part of netd, and logs and exec need its agent; see the logs.".to_owned()
            }
            FaultKind::Loss | FaultKind::Delay | FaultKind::Bandwidth => {
                "The fault slowed requests down; compare the check's timeout.".to_owned()
            }
            _ if dependencies.direct.is_empty() => {
                "The check names no Service, workload or Pod, so its dependencies are unknown.".to_owned()
            }
            _ => "The fault removed no Pod that the check depends on; see the requests and the logs.".to_owned(),
        });
    }
    causes
}

/// Why a check still failed after healing: what did not outlive a fault.
pub fn after_healing(faults: &[FaultRecord], dependencies: &Dependencies) -> Vec<String> {
    let mut causes: Vec<String> = Vec::new();
    for fault in faults {
        let hit = fault.impacts.iter().filter(|impact| dependencies.contains(&impact.workload));
        causes.extend(hit.filter(|impact| impact.lost_all()).filter_map(|impact| lost_state_of(impact, fault)));
    }
    causes.dedup();
    causes.truncate(MAX_DEPENDENCIES);
    causes
}

/// A write that was acknowledged and then lost, or an anomalous read.
pub struct Symptom<'a> {
    pub at: Seconds,
    /// The client's.
    pub node: &'a str,
}

/// The indexes of the faults that explain one episode of lost writes, each with how many, most first.
pub fn blame_losses(lost: &[Symptom<'_>], faults: &[FaultRecord], dependencies: &Dependencies) -> Vec<(usize, usize)> {
    let hits = |fault: &FaultRecord| main_impact(fault, dependencies).is_some();
    let candidates: Vec<(usize, &FaultRecord)> = faults.iter().enumerate().filter(|(_, fault)| hits(fault)).collect();
    let isolating: Vec<_> =
        candidates.iter().filter(|(_, fault)| lost.iter().any(|w| was_isolated(w, fault))).collect();
    let mut counts = vec![0; faults.len()];
    for write in lost {
        // A deposed primary goes on acknowledging writes after the partition, until it learns of its successor.
        let isolating = isolating.iter().copied().rfind(|(_, fault)| follows_isolation(write, fault));
        let mut later = candidates.iter().filter(|(_, fault)| write.at <= fault.start + REPORTING_DELAY_SECONDS);
        let destroying = later.find(|(_, fault)| stops_processes(fault) || fault.kind == FaultKind::Corrupt);
        let refusing = candidates.iter().find(|(_, fault)| refuses_writes(fault) && was_during(write, fault));
        let latest = candidates.iter().rfind(|(_, fault)| fault.start <= write.at + REPORTING_DELAY_SECONDS);
        if let Some((index, _)) = isolating.or(refusing).or(destroying).or(latest).or(candidates.first()) {
            counts[*index] += 1;
        }
    }
    let mut blamed: Vec<(usize, usize)> = counts.into_iter().enumerate().filter(|(_, count)| *count > 0).collect();
    blamed.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    blamed
}

/// Why acknowledged writes were lost, most likely first.
pub fn explain_losses(lost: &[Symptom<'_>], faults: &[FaultRecord], dependencies: &Dependencies) -> Vec<String> {
    let mut causes = Vec::new();
    for (index, count) in blame_losses(lost, faults, dependencies).into_iter().take(MAX_DEPENDENCIES) {
        let fault = &faults[index];
        let Some(impact) = main_impact(fault, dependencies) else { continue };
        let (workload, label) = (&impact.workload, &fault.label);
        let isolated = lost.iter().filter(|write| was_isolated(write, fault)).count();
        let recent = lost.iter().any(|write| (0.0..WRITEBACK_SECONDS).contains(&(fault.start - write.at)));
        causes.push(if isolated > 0 {
            let afterwards = match count.saturating_sub(isolated) {
                0 => String::new(),
                more => format!(", and {more} after it had ended"),
            };
            format!(
                "{isolated} of the lost writes were acknowledged on the cut-off side of \"{label}\"{afterwards}. {workload} seems to \
                 accept writes without a majority, and to discard them when it rejoins."
            )
        } else if fault.kind == FaultKind::Corrupt {
            format!("{count} of the writes were lost around \"{label}\". {workload} seems to use a damaged file without repairing it.")
        } else if refuses_writes(fault) {
            format!("{count} of the writes were lost around \"{label}\". {workload} seems to acknowledge writes that its disk refused.")
        } else if fault.end.is_some_and(|end| lost.iter().all(|write| write.at > end)) {
            format!("{count} of the lost writes were acknowledged after {label} had ended. {workload} seems to have come back dropping writes.")
        } else if let Some(cause) = lost_state_of(impact, fault).filter(|_| impact.lost_all()) {
            cause
        } else if stops_processes(fault) && recent && impact.lost_all() {
            format!(
                "{count} of the lost writes were acknowledged before {label}. {workload} seems to acknowledge writes \
                 before it has synced them to its disk."
            )
        } else {
            format!(
                "{count} of the lost writes were acknowledged before or during {label}, which hit {workload}. It \
                 seems to acknowledge writes before they are synced and replicated."
            )
        });
    }
    causes
}

/// The fault during or after which reads went wrong, with its index. `reads` are in the order of time.
pub fn explain_reads(
    reads: &[Symptom<'_>],
    faults: &[FaultRecord],
    dependencies: &Dependencies,
) -> Option<(usize, String)> {
    let first = reads.first()?;
    let hitting =
        faults.iter().enumerate().filter_map(|(index, fault)| Some((index, fault, main_impact(fault, dependencies)?)));
    let mut earlier = hitting.filter(|(_, fault, _)| fault.start <= first.at);
    let isolating = earlier.clone().rfind(|(_, fault, _)| was_isolated(first, fault));
    let (index, fault, impact) = isolating.or_else(|| earlier.next_back())?;
    let (workload, label) = (&impact.workload, &fault.label);
    let cause = match reads.iter().filter(|read| was_isolated(read, fault)).count() {
        0 if was_during(first, fault) => {
            format!("The first anomalous read was answered during \"{label}\", which hit {workload}.")
        }
        0 if first.at < fault.span().end + AFTERMATH_SECONDS => {
            let delay = first.at - fault.span().end;
            format!("The first anomalous read was answered {delay:.1} s after \"{label}\", which hit {workload}.")
        }
        0 => return None,
        isolated => format!(
            "{isolated} of the anomalous reads were answered on the cut-off side of \"{label}\". {workload} seems to \
             serve reads without confirming that it has a majority."
        ),
    };
    Some((index, cause))
}

/// What the fault did to the workload that the check depends on most directly.
fn main_impact<'a>(fault: &'a FaultRecord, dependencies: &Dependencies) -> Option<&'a Impact> {
    // These concern every Pod of their nodes, also where they remove none from the cluster.
    let concerns_residents =
        fault.kind == FaultKind::DiskFull || (fault.kind == FaultKind::Partition && fault.nodes.len() == 1);
    let residents = if concerns_residents { &fault.residents[..] } else { &[] };
    let hit = fault.impacts.iter().chain(residents).filter(|impact| dependencies.contains(&impact.workload));
    hit.min_by_key(|impact| !dependencies.direct.contains(&impact.workload))
}

fn refuses_writes(fault: &FaultRecord) -> bool {
    matches!(fault.kind, FaultKind::DiskError | FaultKind::DiskFull)
}

fn was_during(symptom: &Symptom<'_>, fault: &FaultRecord) -> bool {
    (fault.start..fault.span().end + REPORTING_DELAY_SECONDS).contains(&symptom.at)
}

fn was_isolated(write: &Symptom<'_>, fault: &FaultRecord) -> bool {
    follows_isolation(write, fault) && fault.end.is_none_or(|end| write.at <= end)
}

fn follows_isolation(write: &Symptom<'_>, fault: &FaultRecord) -> bool {
    // A single node is the one that is cut off, even if it is Trellis' whole control plane.
    let cut_off = match &fault.groups[..] {
        [only] if only.len() == 1 => only,
        _ => &fault.impaired,
    };
    fault.kind == FaultKind::Partition && fault.start <= write.at && cut_off.iter().any(|node| node == write.node)
}

fn stops_processes(fault: &FaultRecord) -> bool {
    matches!(fault.kind, FaultKind::Kill | FaultKind::KillPod | FaultKind::KillContainer)
        || matches!(
            fault.kind,
            FaultKind::Wipe | FaultKind::Drain | FaultKind::RollingRestart | FaultKind::RestartPod | FaultKind::Rollout
        )
}

/// Why a workload's data cannot have outlived the fault.
fn lost_state_of(impact: &Impact, fault: &FaultRecord) -> Option<String> {
    let (workload, label) = (&impact.workload, &fault.label);
    if fault.kind == FaultKind::Wipe {
        Some(format!("{label} erased the disk under every Pod of {workload}. Replicate its data across nodes."))
    } else if !impact.has_claim && (stops_processes(fault) || impact.recreated_after.is_some()) {
        Some(format!("{workload} has no PersistentVolumeClaim, and all of its Pods were restarted after {label}."))
    } else {
        None
    }
}

/// Completes "the Pod …".
fn place(impact: &Impact, fault: &FaultRecord) -> String {
    if fault.impaired.is_empty() {
        format!("got the {} fault", fault.kind)
    } else {
        format!("ran on {}", impact.nodes.join(", "))
    }
}

/// Why a workload lost all of its Pods and did not get them back.
fn outage_of(impact: &Impact, fault: &FaultRecord) -> Vec<String> {
    let (workload, place) = (&impact.workload, place(impact, fault));
    let mut causes: Vec<String> = not_replaced(impact, fault).into_iter().collect();
    match impact.ready {
        _ if workload.kind == "Pod" => {}
        1 => causes.push(format!("{workload} has a single replica, which {place}. {}", replica_advice(impact.storage))),
        ready if fault.impaired.is_empty() => causes.push(format!("All {ready} Pods of {workload} {place}.")),
        _ if impact.pinned_by.is_some() => {}
        ready => {
            causes.push(format!(
                "All {ready} Pods of {workload} {place}. Spread them with topologySpreadConstraints; save any data in \
                 the Pods or on their node first."
            ));
        }
    }
    causes
}

pub fn replica_advice(storage: Storage) -> &'static str {
    match storage {
        Storage::Temporary => "Run two or more if it keeps no data of its own.",
        Storage::Own => {
            "Another replica would start with an empty claim, so set up the application's replication first."
        }
        Storage::Shared => {
            "Do not just scale it up: replicas that write to the same volume can destroy its data. Failover needs the \
             application's own replication, with a claim for each replica, as in a StatefulSet."
        }
    }
}

fn partial_outage_of(impact: &Impact, fault: &FaultRecord) -> String {
    let (workload, hit, ready, place) = (&impact.workload, impact.hit.len(), impact.ready, place(impact, fault));
    let detection = match impact.detected_after {
        None if !fault.removes_nodes() => "for as long as they are Ready".to_owned(),
        Some(seconds) => format!("until the failure is detected, which took {seconds:.1} s"),
        None => "until the failure is detected, which did not happen during the fault".to_owned(),
    };
    let quorum = if workload.kind == "StatefulSet" && hit * 2 >= ready && ready > 2 {
        " If it needs a majority of its members, it had none."
    } else {
        ""
    };
    format!("{hit} of the {ready} Pods of {workload} {place}.{quorum} Requests are sent there {detection}.")
}

/// Why the replacement was missing or late, if that is known.
pub(crate) fn not_replaced(impact: &Impact, fault: &FaultRecord) -> Option<String> {
    let (workload, nodes) = (&impact.workload, impact.nodes.join(", "));
    let waited = impact.recreated_after.unwrap_or(0.0);
    Some(match (impact.replaced_after, impact.pinned_by, &impact.obstacle) {
        _ if workload.kind == "Pod" => {
            let advice = match impact.storage {
                Storage::Temporary => "Use a Deployment; save any data in the Pod first.",
                Storage::Own | Storage::Shared => {
                    "Stop it, then use a StatefulSet with one replica, so that its volume never has two writers."
                }
            };
            format!("{workload} has no controller to replace it. {advice}")
        }
        _ if fault.gaps.iter().any(|gap| gap.reason == Reason::Restarted) => {
            format!("The fault also applied to the replaced or restarted Pod of {workload}.")
        }
        (None, Some(by), _) => format!("{workload} is pinned to {nodes} by its {by}, so it cannot run elsewhere."),
        (None, ..) if impact.waits_for_its_node() && !nodes.is_empty() => format!(
            "{workload} does not replace a Pod until it is known to have stopped. The Pod annotation \
             trellis.dev/fence-after enables automatic failover, without the data in the Pod or on its node."
        ),
        (None, _, Some(obstacle)) => format!("The replacement Pod of {workload} could not start: {obstacle}"),
        (Some(after), _, obstacle) if after - waited > SLOW_SECONDS && after - waited > waited => {
            let reason = obstacle.as_deref().unwrap_or("check its image pull, start-up time and probes");
            format!(
                "The replacement Pod of {workload} took {:.1} s from its creation to Ready: {reason}",
                after - waited
            )
        }
        (Some(after), ..) if after > SLOW_SECONDS => format!(
            "Trellis took {waited:.1} s to detect the failure and create a replacement Pod of {workload}, which was \
             Ready {:.1} s later. The first depends on the cluster's timing and the Pod's tolerations.",
            after - waited
        ),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        dependencies::Graph,
        history::History,
        impact,
        objects::{
            Objects,
            fixtures::{any, deployment, node, pod, service},
        },
    };

    /// Kills n1 at 1 s. `later` are the changes after that.
    fn kill(objects: Vec<Value>, later: Vec<(Seconds, Value)>) -> (FaultRecord, Dependencies) {
        let mut history = History::default();
        history.replace(Objects::with([node("n1"), node("n2"), service()].into_iter().chain(objects)), 0.0);
        let dependencies = Graph(history.objects.clone()).of_host("web.default");
        let impaired = vec!["n1".to_owned()];
        let mut impacts = impact::assess(&history.objects, &impaired);
        later.into_iter().for_each(|(at, pod)| history.update(any(&pod), at));
        impacts.iter_mut().for_each(|impact| impact.follow_up(&history, &impaired, 1.0, 20.0));
        let label = "kill n1".to_owned();
        (
            FaultRecord { kind: FaultKind::Kill, label, start: 1.0, impaired, impacts, ..FaultRecord::default() },
            dependencies,
        )
    }

    /// `later` appears at 9 s.
    fn causes(objects: Vec<Value>, later: Option<Value>) -> Vec<String> {
        let (fault, dependencies) = kill(objects, later.into_iter().map(|pod| (9.0, pod)).collect());
        explain(&fault, &dependencies)
    }

    /// A Service `db` and its Pod on n1.
    fn database() -> [Value; 2] {
        let metadata = json!({"name": "db", "namespace": "default", "uid": "db", "labels": {"app": "db"}});
        let mut pod = pod("db", "n1");
        pod["metadata"] = metadata;
        let service = json!({"kind": "Service", "metadata": {"name": "db", "namespace": "default", "uid": "db-service"},
            "spec": {"selector": {"app": "db"}}});
        [pod, service]
    }

    #[test]
    fn only_workloads_that_the_check_depends_on_are_named() {
        let unrelated = causes([pod("b", "n2")].into_iter().chain(database()).collect(), None);
        assert!(unrelated.iter().all(|cause| !cause.contains("default/db")), "{unrelated:?}");
        let client = changed(pod("b", "n2"), "spec", "containers", json!([{"env": [{"value": "db:5432"}]}]));
        let related = causes([client].into_iter().chain(database()).collect(), None);
        assert!(related[0].contains("refers to Pod default/db"), "{related:?}");
    }

    #[test]
    fn a_replacement_that_the_fault_held_is_not_called_slow() {
        let (mut fault, dependencies) = kill(vec![pod("a", "n1")], vec![(9.0, pod("b", "n2"))]);
        fault.add_lapses(vec![crate::record::Lapse { target: "a".to_owned(), reason: Reason::Restarted }], 2.0, 3.0);
        assert!(explain(&fault, &dependencies)[0].starts_with("The fault also applied"));
    }

    #[test]
    fn the_time_to_detect_a_failure_is_not_blamed_on_the_image() {
        let cause = |created: Seconds| {
            let starting = changed(pod("b", "n2"), "status", "conditions", json!([]));
            let (fault, dependencies) = kill(vec![pod("a", "n1")], vec![(created, starting), (9.0, pod("b", "n2"))]);
            explain(&fault, &dependencies).remove(0)
        };
        assert!(cause(8.0).starts_with("Trellis took 7.0 s") && !cause(8.0).contains("image"), "{}", cause(8.0));
        assert!(cause(3.0).contains("took 6.0 s from its creation to Ready: check its image"), "{}", cause(3.0));
    }

    #[test]
    fn lost_writes_are_explained_by_where_and_when_they_were_acknowledged() {
        let cause = |pod: Value, kind: FaultKind, at: Seconds| {
            let (fault, dependencies) = kill(vec![pod], Vec::new());
            explain_losses(&[Symptom { at, node: "n1" }], &[FaultRecord { kind, ..fault }], &dependencies).remove(0)
        };
        let with_claim = || changed(pod("a", "n1"), "spec", "volumes", json!([{"persistentVolumeClaim": {}}]));
        assert!(cause(pod("a", "n1"), FaultKind::Kill, 0.5).contains("has no PersistentVolumeClaim"));
        assert!(cause(with_claim(), FaultKind::Kill, 0.5).contains("before it has synced them"));
        assert!(cause(with_claim(), FaultKind::Partition, 3.0).contains("on the cut-off side"));
        let (fault, _) = kill(vec![pod("a", "n1")], Vec::new());
        assert!(explain_losses(&[Symptom { at: 0.5, node: "n1" }], &[fault], &Dependencies::default()).is_empty());
    }

    #[test]
    fn writes_that_a_deposed_primary_acknowledges_after_a_partition_are_not_blamed_on_later_faults() {
        let (fault, dependencies) = kill(vec![pod("a", "n1")], Vec::new());
        let lasting = |kind, start: Seconds| FaultRecord { kind, start, end: Some(start + 5.0), ..fault.clone() };
        let faults =
            [lasting(FaultKind::Partition, 1.0), lasting(FaultKind::Pause, 7.0), lasting(FaultKind::Kill, 50.0)];
        let lost = [3.0, 6.5, 8.0].map(|at| Symptom { at, node: "n1" });
        assert_eq!(blame_losses(&lost, &faults, &dependencies), [(0, 3)]);
        assert!(explain_losses(&lost, &faults, &dependencies)[0].contains("and 2 after it had ended"));
    }

    #[test]
    fn a_full_disk_is_blamed_before_a_later_restart() {
        let (restart, dependencies) = kill(vec![pod("a", "n1")], Vec::new());
        let (label, residents) = ("full disk on n1".to_owned(), restart.impacts.clone());
        let full = FaultRecord {
            kind: FaultKind::DiskFull,
            label,
            residents,
            start: 2.0,
            end: Some(6.0),
            ..FaultRecord::default()
        };
        let faults = [full, FaultRecord { start: 12.0, ..restart }];
        let causes = explain_losses(&[Symptom { at: 3.0, node: "n2" }], &faults, &dependencies);
        assert!(causes.len() == 1 && causes[0].contains("full disk on n1"), "{causes:?}");
    }

    #[test]
    fn anomalous_reads_are_explained_by_the_fault_that_they_met() {
        let (fault, dependencies) = kill(vec![pod("a", "n1")], Vec::new());
        let faults = [FaultRecord { kind: FaultKind::Partition, end: Some(6.0), ..fault }];
        let cause = |at, node| explain_reads(&[Symptom { at, node }], &faults, &dependencies).map(|(_, cause)| cause);
        assert!(cause(3.0, "n1").unwrap().contains("on the cut-off side"));
        assert!(cause(3.0, "n2").unwrap().contains("answered during"));
        let of_control_plane = [FaultRecord { groups: vec![vec!["n2".to_owned()]], ..faults[0].clone() }];
        let (_, found) = explain_reads(&[Symptom { at: 3.0, node: "n2" }], &of_control_plane, &dependencies).unwrap();
        assert!(found.contains("on the cut-off side"), "{found}");
        assert!(cause(9.0, "n1").unwrap().contains("3.0 s after"));
        assert_eq!((cause(0.5, "n1"), cause(60.0, "n1")), (None, None));
    }

    fn changed(mut object: Value, section: &str, field: &str, value: Value) -> Value {
        object[section][field] = value;
        object
    }

    #[test]
    fn no_advice_gives_a_volume_a_second_writer() {
        let advice = |kind: &str, mut volume: Value, read_only: bool| {
            volume["name"] = volume.get("name").cloned().unwrap_or("data".into());
            let mut pod = pod("a", "n1");
            pod["spec"]["containers"] = json!([{"volumeMounts": [{"name": volume["name"], "readOnly": read_only}]}]);
            pod["spec"]["volumes"] = json!([volume]);
            pod["metadata"]["ownerReferences"] = json!([{"kind": kind, "name": "web", "controller": true}]);
            let set = json!({"kind": "StatefulSet", "metadata": {"name": "web", "namespace": "default", "uid": "set"},
                "spec": {"volumeClaimTemplates": [{"metadata": {"name": "own"}}]}});
            causes(vec![pod, set], None).join(" ")
        };
        let claim = || json!({"persistentVolumeClaim": {}});
        for (kind, volume, words) in [
            ("ReplicaSet", claim(), "Do not just scale it up"),
            ("ReplicaSet", json!({"hostPath": {}}), "Do not just scale it up"),
            ("ReplicaSet", json!({"nfs": {}}), "Do not just scale it up"),
            ("StatefulSet", claim(), "Do not just scale it up"),
            ("StatefulSet", json!({"name": "own", "persistentVolumeClaim": {}}), "replication first"),
            ("Pod", claim(), "a StatefulSet with one replica"),
        ] {
            let found = advice(kind, volume, false);
            assert!(found.contains(words) && !found.contains("two or more"), "{found}");
        }
        assert!(advice("ReplicaSet", claim(), true).contains("Run two or more"));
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
            (vec![pod("a", "n1")], Some(pod("b", "n2")), "Trellis took 8.0 s"),
            (vec![pod("b", "n2")], None, "removed no Pod"),
        ] {
            let found = causes(objects, later);
            assert!(found[0].contains(cause), "{cause}: {found:?}");
        }
    }
}
