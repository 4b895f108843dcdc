//! The summary lines of the kinds whose description needs no other object.

use trellis_client::object::{Parts, items, text};
use trellis_model::AnyObject;

use super::{Description, joined};

pub(crate) fn describe(object: &AnyObject, out: &mut Description<'_>) {
    match object {
        AnyObject::Pod(_) => out.columns(&["Status", "Ready", "Restarts"]),
        AnyObject::PersistentVolume(_) => out.columns(&["Status", "Claim", "Capacity", "Node"]),
        AnyObject::Secret(secret) => {
            out.field("Type", text(&secret.type_));
            let sizes = secret.data.iter().flatten().map(|(key, value)| format!("  {key}:  {} bytes\n", value.0.len()));
            out.body = format!("Data:\n{}", String::from_iter(sizes));
        }
        AnyObject::ResourceQuota(quota) => {
            for (name, hard) in quota.spec().hard.iter().flatten() {
                let used = quota.status().used.as_ref().and_then(|used| used.get(name));
                out.field(name, format!("{} of {}", used.map_or("?", |used| &used.0), hard.0));
            }
        }
        AnyObject::Deployment(deployment) => {
            let status = deployment.status();
            let counts = [
                ("desired", deployment.spec().replicas.or(Some(1))),
                ("updated", status.updated_replicas),
                ("total", status.replicas),
                ("available", status.available_replicas),
                ("unavailable", status.unavailable_replicas),
            ];
            out.field("Replicas", counted(counts));
        }
        AnyObject::StatefulSet(set) => {
            let (status, strategy) = (set.status(), set.spec().update_strategy.clone().unwrap_or_default());
            let counts = [
                ("desired", set.spec().replicas.or(Some(1))),
                ("total", Some(status.replicas)),
                ("updated", status.updated_replicas),
                ("ready", status.ready_replicas),
                ("available", status.available_replicas),
            ];
            out.field("Replicas", counted(counts));
            out.field("Update Strategy", text(&strategy.type_));
            if let Some(partition @ 1..) = strategy.rolling_update.and_then(|update| update.partition) {
                out.field("Partition", partition.to_string());
            }
        }
        AnyObject::DaemonSet(set) => {
            let status = set.status();
            let counts = [
                ("desired", Some(status.desired_number_scheduled)),
                ("scheduled", Some(status.current_number_scheduled)),
                ("updated", status.updated_number_scheduled),
                ("available", status.number_available),
                ("misscheduled", Some(status.number_misscheduled)),
            ];
            out.columns(&["Node Selector"]);
            out.field("Nodes", counted(counts));
            out.field("Update Strategy", set.spec().update_strategy.as_ref().map_or("", |how| text(&how.type_)));
        }
        AnyObject::ReplicaSet(set) => {
            let status = set.status();
            replicas(out, status.replicas, set.spec().replicas, [status.ready_replicas, status.available_replicas]);
        }
        AnyObject::ReplicationController(set) => {
            let status = set.status();
            replicas(out, status.replicas, set.spec().replicas, [status.ready_replicas, status.available_replicas]);
        }
        AnyObject::HorizontalPodAutoscaler(autoscaler) => {
            let (min, max) = (autoscaler.spec().min_replicas.unwrap_or(1), autoscaler.spec().max_replicas);
            let (current, desired) =
                (autoscaler.status().current_replicas.unwrap_or(0), autoscaler.status().desired_replicas);
            out.columns(&["Reference", "Targets"]);
            out.field("Replicas", format!("{current} current / {desired} desired ({min} to {max})"));
        }
        AnyObject::Job(job) => {
            let status = job.status();
            let [active, ready, succeeded, failed] =
                [status.active, status.ready, status.succeeded, status.failed].map(Option::unwrap_or_default);
            out.columns(&["Status", "Completions", "Duration"]);
            out.field(
                "Pods Statuses",
                format!("{active} Active ({ready} Ready) / {succeeded} Succeeded / {failed} Failed"),
            );
        }
        AnyObject::CronJob(cron) => {
            out.columns(&["Schedule", "Suspend", "Last Schedule"]);
            out.field("Time Zone", cron.spec().time_zone.as_deref().unwrap_or("UTC"));
            out.field("Active Jobs", joined(items(&cron.status().active).map(|job| text(&job.name)), ", "));
        }
        _ => {}
    }
}

fn counted(counts: [(&str, Option<i32>); 5]) -> String {
    counts.map(|(word, count)| format!("{} {word}", count.unwrap_or(0))).join(" | ")
}

fn replicas(out: &mut Description<'_>, current: i32, desired: Option<i32>, ready_and_available: [Option<i32>; 2]) {
    let (desired, [ready, available]) = (desired.unwrap_or(1), ready_and_available.map(Option::unwrap_or_default));
    out.field("Replicas", format!("{current} current / {desired} desired, {ready} ready, {available} available"));
}
