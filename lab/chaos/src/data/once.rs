//! Runs one command to its end, in a Pod like a data check's client.

use std::{
    thread,
    time::{Duration, Instant},
};

use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::{
    clients::last_words,
    pods,
    program::Program,
    secrets::{InNamespace, Lookup, Redactor},
};
use crate::{
    Error, Result,
    backend::{ChaosTarget, context::guard::Allowed},
    cluster::Client,
    history::obstacle,
    interrupt,
    objects::{self, Metadata, items, text},
    relay::Failure,
    scenario::{DataCheck, DataClient},
};

const POLL_PERIOD: Duration = Duration::from_millis(200);

/// Runs the `setup` command of `check`. The outer error means that it could not be started.
pub(crate) fn run_setup(
    lab: &dyn ChaosTarget,
    api: &Client,
    check: &DataCheck,
    limit: Duration,
) -> Result<Result<(), Failure>> {
    let DataClient::Commands(commands) = &check.client else { return Err(Error::format(&check.origin, "no command")) };
    let lookup = InNamespace { api, namespace: &check.namespace };
    let token = format!("{:08x}", rand::random::<u32>());
    let program = Program::of_commands(check, commands, &lookup)?;
    let mut pod = pods::single_run(check, &token, pods::client_pod(check, program, &token, &lookup)?);
    if let Some(context) = lab.remote() {
        Allowed::read(context.api())?.require_namespace(&check.namespace)?;
        pods::confine(&mut pod, context.settings().image());
    }
    let redactor = Redactor::for_pod(objects::pod_spec(&pod), &lookup)?;
    let name = pod.name().to_owned();
    let policies = pods::policies(check, &token, &lookup.list("")?);
    let created = policies.into_iter().try_for_each(|policy| api.apply(policy)).and_then(|()| api.apply(pod));
    let ended = created.and_then(|()| wait_for_exit(&name, &lookup, &redactor, limit));
    let removed = pods::remove_single_run(api, &token);
    ended.and_then(|ended| removed.map(|()| ended))
}

fn wait_for_exit(
    name: &str,
    lookup: &impl Lookup,
    redactor: &Redactor,
    limit: Duration,
) -> Result<Result<(), Failure>> {
    let deadline = Instant::now() + limit;
    loop {
        interrupt::check()?;
        let pod = lookup.get::<Pod>(name);
        if let Ok(Some(pod)) = &pod
            && let Some(ended) = exit_of(pod, redactor)
        {
            return Ok(ended);
        }
        if Instant::now() >= deadline {
            let Some(why) = pod?.as_ref().and_then(obstacle) else { return Ok(Err(Failure::TimedOut)) };
            return Err(Error::format("its Pod cannot start", why));
        }
        thread::sleep(POLL_PERIOD);
    }
}

/// `None` while the command has not ended.
fn exit_of(pod: &Pod, redactor: &Redactor) -> Option<Result<(), Failure>> {
    let status = objects::pod_status(pod);
    let ended = items(&status.container_statuses).find_map(|one| one.state.as_ref()?.terminated.as_ref());
    match ended {
        Some(ended) if ended.exit_code == 0 => Some(Ok(())),
        Some(ended) => Some(Err(Failure::Exited {
            code: u8::try_from(ended.exit_code).unwrap_or(u8::MAX),
            output: last_words(&redactor.apply(text(&ended.message))),
        })),
        None if text(&status.phase) == "Failed" => {
            Some(Err(Failure::Refused(format!("its Pod failed: {}", text(&status.message)))))
        }
        None => None,
    }
}
