//! Why a Job does not finish, or a CronJob starts none.

use trellis_model::batch;
use trellis_model::k8s_openapi::api::batch::v1::{CronJob, Job};
use trellis_model::k8s_openapi::api::core::v1::{Container, Event, Pod};

use super::suspect::Suspect;
use super::{admission, command, pod, pod_info, sockets};
use crate::context::Context;
use crate::object::{Named, Parts, containers, items, text};
use crate::report::{Finding, Reason, Report};

fn suspended(flag: Option<bool>) -> Option<Finding> {
    flag?.then(|| Finding::new(Reason::Suspended, "it is suspended", "set spec.suspend to false"))
}

pub(super) fn examine<'a>(cx: Context<'a>, job: &'a Job) -> Report {
    if batch::true_condition(job, "Complete").is_some() {
        cx.checked("the Job has completed");
        return Report::new(job, "Complete", []);
    }
    let (spec, status) = (job.spec(), job.status());
    let [active, succeeded, failed] = [status.active, status.succeeded, status.failed].map(Option::unwrap_or_default);
    let mut pods = cx.owned_by::<Pod>(job.uid()).unwrap_or_default();
    let failure = batch::true_condition(job, "Failed").or_else(|| batch::true_condition(job, "FailureTarget"));
    let mut findings = Vec::from_iter(suspended(spec.suspend));
    if spec.parallelism == Some(0) {
        findings.push(Finding::new(Reason::Suspended, "its parallelism is 0", "set spec.parallelism to 1 or more"));
    }
    if pod_info::active(&pods) == 0 {
        findings.extend(admission::refusal(cx, job.uid(), None, &spec.template));
    }
    pods.retain(|pod| failure.is_none() || !pod.is_deleted());
    findings.extend(pod::examine_all(cx, &pods));
    if let Some(failure) = failure {
        if pods.is_empty() {
            findings.extend(without_pods(cx, job));
        }
        let cause = format!("the Job has failed ({}): {}", text(&failure.reason), text(&failure.message));
        let fix = match (text(&failure.reason), spec.active_deadline_seconds) {
            ("DeadlineExceeded", Some(seconds)) if findings.is_empty() => format!(
                "check that its command exits when the work is done. If that takes more than {seconds} s, create it \
                 again with a higher activeDeadlineSeconds"
            ),
            _ if findings.is_empty()
                && pods.is_empty()
                && spec.template.spec.iter().any(|pod| text(&pod.restart_policy) == "OnFailure") =>
            {
                "with restartPolicy: OnFailure its Pod and log were deleted; run it again with Never to keep them"
                    .to_owned()
            }
            _ => "fix the cause, then delete the Job and create it again".to_owned(),
        };
        findings.push(Finding::new(Reason::JobFailed, cause, fix).into_symptom());
    } else if findings.is_empty() && !cx.is_survey() {
        findings.extend(pods.iter().find(|pod| pod_info::is_ready(pod)).and_then(|pod| never_ends(cx, pod)));
    }
    cx.checked("it is not suspended, and the API refuses none of its Pods");
    Report::new(job, format!("{active} Pods active, {succeeded} succeeded, {failed} failed"), findings)
}

/// A Job deletes its active Pods when it fails. That leaves their template and their Events.
fn without_pods(cx: Context<'_>, job: &Job) -> Option<Finding> {
    let is_own = |event: &&Event| {
        let about = &event.involved_object;
        text(&about.kind) == "Pod"
            && text(&about.name).rsplit_once('-').is_some_and(|(prefix, _)| prefix == job.name())
            && event.metadata.creation_timestamp >= job.metadata.creation_timestamp
    };
    let events: Vec<&Event> = cx.all::<Event>().into_iter().filter(is_own).collect();
    let failures = events.iter().filter(|event| text(&event.reason).starts_with("Failed"));
    let messages: Vec<&str> = failures.map(|event| text(&event.message)).collect();
    containers(job.spec().template.spec.as_ref()?).find_map(|container| wrong_command(container, &messages))
}

fn wrong_command(container: &Container, messages: &[&str]) -> Option<Finding> {
    let words: Vec<&str> = items(&container.command).chain(items(&container.args)).map(String::as_str).collect();
    let (program, subject) = (words.first()?, format!("container {:?}", container.name));
    let Some(message) = messages.iter().find(|message| message.contains(&format!("exec: {program:?}"))) else {
        return command::shell_mistake(&words, &subject, Reason::Crash).map(Finding::likely);
    };
    let field = if container.command.is_some() { "command" } else { "args" };
    let fix = if program.starts_with('-') {
        format!("start {field} with the program: it replaces the image's own, so the option is run as a program")
    } else if program.contains(char::is_whitespace) {
        format!("make each word a separate item of {field}, or run the line in a shell: [sh, -c, LINE]")
    } else {
        format!("start {field} with a program that the image has and may execute")
    };
    let cause = format!("{subject} could not run {program:?}");
    Some(Finding::new(Reason::CannotStart, cause, fix).with([(*message).to_owned()]))
}

/// A task may listen too, for example for metrics, so the port must be one that the image exposes.
fn runs_default_server(container: &Suspect<'_>) -> Option<String> {
    container.running_since().filter(|_| container.words().is_empty())?;
    let exposed = &container.facts()?.image.as_ref()?.exposed_ports;
    let is_exposed = |port: &u32| exposed.iter().any(|entry| entry.trim_end_matches("/tcp").parse() == Ok(*port));
    let listeners = sockets::current(container.cx, container.pod)?;
    let port = sockets::own_ports(container, listeners).into_iter().find(is_exposed)?;
    Some(format!("container {:?} has no command, so it runs its image's server, on port {port}", container.name))
}

fn never_ends<'a>(cx: Context<'a>, pod: &'a Pod) -> Option<Finding> {
    let all = Suspect::all(cx, pod);
    let mut main = all.iter().filter(|container| !container.is_init());
    let evidence = main.find_map(|one| command::runs_forever(one).or_else(|| runs_default_server(one)))?;
    let fix = "give it a command that exits when its work is done, or use a Deployment";
    Some(
        Finding::new(Reason::Misconfigured, "the Job cannot complete, because its command does not exit", fix)
            .likely()
            .with([evidence]),
    )
}

/// Leads on to the newest Job.
pub(super) fn examine_cron<'a>(cx: Context<'a>, cron: &'a CronJob) -> Report {
    let jobs = cx.owned_by::<Job>(cron.uid()).unwrap_or_default();
    let newest = jobs.into_iter().max_by_key(|job| &job.metadata.creation_timestamp);
    let mut findings = Vec::from_iter(suspended(cron.spec().suspend));
    findings.extend(newest.into_iter().flat_map(|job| examine(cx, job).into_causes()));
    if cron.spec().suspend != Some(true) {
        findings.extend(overdue(cx, cron, newest).unwrap_or_default());
    }
    cx.checked("the CronJob is not suspended, and its newest Job, if any, has not failed");
    let last = cron.status().last_schedule_time.as_ref();
    Report::new(
        cron,
        last.map_or("has not run yet".to_owned(), |time| format!("last scheduled at {}", time.0)),
        findings,
    )
}

fn overdue(cx: Context<'_>, cron: &CronJob, newest: Option<&Job>) -> Option<Vec<Finding>> {
    let spec = cron.spec();
    let (schedule, zone) =
        (batch::Schedule::parse(&spec.schedule).ok()?, batch::time_zone(spec.time_zone.as_deref()).ok()?);
    let since = cron.status().last_schedule_time.as_ref().or(cron.metadata.creation_timestamp.as_ref())?.0;
    let Some(due) = schedule.next_after(since.min(cx.now()), &zone) else {
        let fix = "correct spec.schedule: its fields are minute, hour, day of month, month and day of week";
        return Some(vec![Finding::new(
            Reason::Misconfigured,
            format!("no date matches the schedule {:?}", spec.schedule),
            fix,
        )]);
    };
    if due >= cx.now() {
        cx.checked(format!(
            "its next run is at {due}; the schedule's timeZone is {}",
            spec.time_zone.as_deref().unwrap_or("UTC")
        ));
        return None;
    }
    if let Some(job) = newest.filter(|job| batch::finished(job).is_none() && text(&spec.concurrency_policy) == "Forbid")
    {
        let cause = format!(
            "no run has started since {due}, because Job {} is unfinished and concurrencyPolicy is Forbid",
            job.name()
        );
        let fix = "let that Job end, or delete it if its work may be cut short; activeDeadlineSeconds in the \
                   jobTemplate limits each run";
        return Some(vec![Finding::new(Reason::UpdateHeld, cause, fix).into_symptom()]);
    }
    if let Some(message) = cx.warning(cron.uid(), &["FailedCreate"]) {
        let found = admission::by_webhook_or_policy(cx, message, "the Jobs");
        return Some(if found.is_empty() { vec![admission::otherwise(cx, message, "the Jobs")] } else { found });
    }
    let message = cx.warning(cron.uid(), &["MissSchedule"])?;
    let cause = format!(
        "a run was skipped, because it did not start within its startingDeadlineSeconds of {}",
        spec.starting_deadline_seconds?
    );
    Some(vec![
        Finding::new(Reason::UpdateHeld, cause, "raise or remove startingDeadlineSeconds").with([message.to_owned()]),
    ])
}
