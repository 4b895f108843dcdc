//! What is different on the user's own cluster: the dry run and the cleanup.

mod dry_run;
mod permissions;
#[cfg(test)]
mod tests;

use std::{
    io, thread,
    time::{Duration, Instant},
};

use trellis_model::{AnyObject, Resource, k8s_openapi::api::core::v1::Pod};
use trellis_proto::patience::stretched;

pub use self::dry_run::{dry_run, dry_run_derived};
use crate::{
    Error, Result,
    admission::review,
    application::{Application, manifests},
    backend::{ChaosTarget, KubeContext},
    cluster::Client,
    data,
    derive::Subject,
    faults,
    objects::{self, Metadata},
    output::console::say,
    reversal, wait,
};

/// For requests that the killed test's `kubectl` processes were about to send.
const WATCHDOG_DELAY: Duration = Duration::from_secs(2);
const WATCHDOG_LIMIT: Duration = Duration::from_secs(3600);
const REMOVAL_LIMIT: Duration = Duration::from_secs(60);

/// Refuses a Namespace without the label, and derives no check that writes unless that is allowed.
pub fn restrict(context: &KubeContext, subject: &mut Subject) -> Result<()> {
    subject.allow_writes = context.settings().allow_writes;
    let Some(namespace) = &subject.namespace else { return Ok(()) };
    let (allowed, _) = review(context, &subject.deployment(context.topology())?)?;
    allowed.require_namespace(namespace)
}

/// Removes everything that this process has added to the cluster.
pub fn finish(context: &KubeContext) -> Result<()> {
    context.end(&|| faults::heal_all(context), &|| remove_objects(context))
}

/// Undoes the faults of a test that was killed, and removes its objects.
pub fn clean(context: &KubeContext) -> Result<()> {
    context.clean(&|| faults::heal_all(context), &|| remove_objects(context))
}

/// Fails if a test's workload is left. Only the machine and context that created it know which claims are older.
pub fn require_no_workloads(context: &KubeContext) -> Result<()> {
    let api = Client::open(context)?;
    for kind in [Resource::StatefulSet, Resource::Deployment, Resource::DaemonSet] {
        let is_left = |object: &AnyObject| {
            object.meta().annotations.as_ref().is_some_and(|all| all.contains_key(manifests::CREATED_BY))
        };
        if let Some(object) = api.list_any(kind, "", "")?.into_iter().find(is_left) {
            let what = format!("a test's {kind:?} {}/{} is left", object.namespace(), object.name());
            let how = "unless it had --keep, run `chaos clean` on that test's machine, with its context";
            return Err(Error::lacking(what, how));
        }
    }
    Ok(())
}

/// Waits until the test that holds the standard input has died, and then cleans up after it.
pub fn watch_over(context: &KubeContext) -> Result<()> {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    let deadline = Instant::now() + WATCHDOG_LIMIT;
    loop {
        thread::sleep(WATCHDOG_DELAY);
        match clean(context) {
            // Another test has taken over.
            Err(error @ Error::Lacking { .. }) => return Err(error),
            Err(error) if Instant::now() < deadline && context.lab_layout().root.exists() => say(&error.to_string()),
            finished => return finished,
        }
    }
}

fn remove_objects(context: &KubeContext) -> Result<()> {
    let undone = reversal::finish_abandoned(context);
    let api = Client::open(context)?;
    data::remove_all(&api)?;
    Application::remove_recorded(context)?;
    wait::until("the removal of the data clients", stretched(REMOVAL_LIMIT), || {
        let pods = api.list::<Pod>("", objects::CLIENT_LABEL).map_err(|error| error.to_string())?;
        pods.first().map_or(Ok(()), |pod| Err(format!("Pod {}/{}", pod.namespace(), pod.name())))
    })?;
    undone
}
