//! Why a workload lacks Pods: they cannot be created, it is paused, or the Pods themselves fail.

use serde_json::Value;

use super::lookup::{Lookup, is_owned_by, message, text};
use super::report::{Finding, Reason, Report};
use super::{admission, pod, stateful_set};
use crate::error::CliError;
use crate::kinds::{self, Kind};
use crate::session::identity;
use crate::verbs::condition;

fn count(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

fn holds<'o>(object: &'o Value, type_: &str) -> Option<&'o Value> {
    condition(object, type_).filter(|condition| condition["status"] == "True")
}

pub async fn examine(lookup: Lookup<'_>, kind: Kind, workload: &Value) -> Result<Report, CliError> {
    if kind == Kind::CRON_JOB {
        return cron_job(lookup, workload).await;
    }
    with_pods(lookup, kind, workload).await
}

async fn with_pods(lookup: Lookup<'_>, kind: Kind, workload: &Value) -> Result<Report, CliError> {
    let (spec, status) = (&workload["spec"], &workload["status"]);
    let labels = kind.selector_of(workload).map(kinds::selector_text).transpose()?.unwrap_or_default();
    let mut creators = vec![workload.clone()];
    if kind == Kind::DEPLOYMENT {
        creators = lookup.owned_by(Kind::REPLICA_SET, &labels, &creators).await?;
    }
    let pods = lookup.owned_by(Kind::POD, &labels, &creators).await?;

    let (symptom, wanted) = match kind.name() {
        "Job" if holds(workload, "Complete").is_some() => {
            lookup.checked("the Job has completed");
            return Ok(Report::new(workload, "Complete", []));
        }
        "Job" => (
            format!(
                "{} Pods active, {} succeeded, {} failed",
                count(&status["active"]),
                count(&status["succeeded"]),
                count(&status["failed"])
            ),
            1,
        ),
        name => {
            let wanted = count(if name == "DaemonSet" { &status["desiredNumberScheduled"] } else { &spec["replicas"] });
            (format!("{} of {wanted} Pods are Ready", pods.iter().filter(|pod| pod::is_ready(pod)).count()), wanted)
        }
    };
    let mut findings = Vec::from_iter(held(lookup, kind, workload));
    lookup.checked("it is not paused, suspended or scaled to zero, and the API refuses none of its Pods");
    if kind == Kind::DEPLOYMENT && count(&status["updatedReplicas"]) < wanted {
        let events = lookup.warnings(workload).await?;
        let refusal = message(&events, &["ReplicaSetCreateError"]);
        findings.extend(refusal.and_then(|why| admission::finding(why, "its ReplicaSet")));
    }
    for creator in &creators {
        let wanted = if kind == Kind::DEPLOYMENT { count(&creator["spec"]["replicas"]) } else { wanted };
        if (pods.iter().filter(|pod| is_owned_by(pod, creator)).count() as i64) < wanted {
            let refusal = refusal(lookup, creator).await?;
            match kind == Kind::DEPLOYMENT {
                true => findings.extend(Report::new(creator, "cannot create Pods", refusal).into_causes()),
                false => findings.extend(refusal),
            }
        }
    }
    findings.extend(pod::examine_all(lookup, &pods).await?);
    if kind == Kind::STATEFUL_SET {
        findings.extend(stateful_set::examine(lookup, workload, &pods).await?);
    }
    if findings.is_empty() && kind != Kind::JOB && (pods.len() as i64) < wanted {
        let cause = format!("only {} of its {wanted} Pods exist, and its controller reports no error", pods.len());
        let fix = "wait, then ask again; `trellis cluster status` shows whether the control plane has a leader";
        findings.push(Finding::new(Reason::Starting, cause, fix));
    }
    if let Some(failed) = holds(workload, "Failed") {
        let cause = format!("the Job has failed ({}): {}", text(&failed["reason"]), text(&failed["message"]));
        let fix = "fix the cause, then delete the Job and create it again";
        findings.push(Finding::new(Reason::JobFailed, cause, fix).into_symptom());
    }
    Ok(Report::new(workload, symptom, findings))
}

/// A setting that keeps the controller from acting.
fn held(lookup: Lookup<'_>, kind: Kind, workload: &Value) -> Option<Finding> {
    let (spec, name) = (&workload["spec"], format!("{}/{}", kind.name().to_ascii_lowercase(), identity(workload).1));
    let (cause, fix) = if spec["paused"] == true {
        ("its rollout is paused", format!("run {}", lookup.command(&format!("rollout resume {name}"))))
    } else if spec["suspend"] == true {
        ("it is suspended", "set spec.suspend to false".to_owned())
    } else if spec["replicas"] == 0 {
        ("it is scaled to zero", format!("run {}", lookup.command(&format!("scale {name} --replicas=1"))))
    } else if workload["status"]["desiredNumberScheduled"] == 0 {
        (
            "no node matches its node selector, affinity and tolerations",
            "label a node, or correct those fields".to_owned(),
        )
    } else {
        return None;
    };
    Some(Finding::new(Reason::Suspended, cause, fix))
}

/// Why the API refuses a controller's Pods.
async fn refusal(lookup: Lookup<'_>, creator: &Value) -> Result<Option<Finding>, CliError> {
    let events = lookup.warnings(creator).await?;
    let said = holds(creator, "ReplicaFailure").map(|failure| text(&failure["message"]));
    Ok(said.or(message(&events, &["FailedCreate"])).map(|why| {
        let objects = if creator["kind"] == "CronJob" { "the Jobs" } else { "the Pods" };
        if let Some(finding) = admission::finding(why, objects) {
            return finding;
        }
        let (reason, cause, fix) = if why.contains("exceeded quota") {
            let fix =
                format!("raise the quota ({}), or lower the replicas or requests", lookup.command("describe quota"));
            (Reason::Quota, "a ResourceQuota is used up", fix)
        } else if why.contains("failed quota") {
            (Reason::Quota, "a ResourceQuota needs requests or limits", "set those that the message names".to_owned())
        } else if why.contains("PodSecurity") {
            let fix = "change the fields that the message names, or the Namespace's level".to_owned();
            (Reason::PodsRefused, "the Pods violate the Namespace's Pod Security level", fix)
        } else {
            (Reason::PodsRefused, "the API refuses the Pods", "correct the Pod template".to_owned())
        };
        Finding::new(reason, cause, fix).with([why.to_owned()])
    }))
}

/// Leads on to the newest Job.
async fn cron_job(lookup: Lookup<'_>, cron_job: &Value) -> Result<Report, CliError> {
    let mut findings = Vec::from_iter(held(lookup, Kind::CRON_JOB, cron_job));
    let jobs = lookup.owned_by(Kind::JOB, "", std::slice::from_ref(cron_job)).await?;
    let newest = jobs.iter().max_by_key(|job| text(&job["metadata"]["creationTimestamp"]));
    lookup.checked("the CronJob is not suspended, and its newest Job, if any, has not failed");
    match newest {
        Some(job) => {
            let kind = lookup.0.kinds().await?.complete(Kind::JOB);
            findings.extend(with_pods(lookup, kind, job).await?.into_causes());
        }
        None => findings.extend(refusal(lookup, cron_job).await?),
    }
    let last = cron_job["status"]["lastScheduleTime"].as_str();
    Ok(Report::new(
        cron_job,
        last.map_or("has not run yet".to_owned(), |time| format!("last scheduled at {time}")),
        findings,
    ))
}
