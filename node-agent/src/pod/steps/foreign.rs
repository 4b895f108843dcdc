//! A Pod whose shim speaks no version of the protocol that this agent does: a release far from this
//! one started it. Its containers run on, and are not looked after: nobody can be asked how they are.
//! People are told once. When the Pod is to go, its processes get their signal by its cgroup, and their
//! time; the cleanup that follows kills what is left, as where a shim is dead.
use super::super::event::Note;
use std::{collections::BTreeSet, time::Duration};
use tokio::{sync::watch, time::Instant};
use trellis_sandbox::{
    SandboxError,
    cgroup::{CgroupRoot, Cgroups},
    process,
};
use trellis_shim_protocol::launch::cgroup_path;

/// Only its end can change what such a shim answers; the Pod is then made anew.
pub(crate) const ASK_AGAIN: Duration = Duration::from_secs(60);
/// Between two looks at processes that were asked to end.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Until it is `Some`, the Pod is wanted; then it has that long to end.
pub type Unwanted = watch::Receiver<Option<Duration>>;

/// What people are told.
pub fn note(refusal: &str) -> Note {
    let message = format!(
        "The Pod's containers are running, but the node agent cannot probe or restart them or update their \
         status. They were started by a release with another version of the shim \
         protocol ({refusal}). Delete the Pod to recreate it, or install an agent that supports that version"
    );
    Note { warning: true, reason: "IncompatibleShim", message, container: None }
}

/// Sends SIGTERM to all that runs in the Pod's containers; returns when it has ended, or when the time
/// that `unwanted` leaves is over.
pub async fn end(cgroup_root: &str, uid: &str, unwanted: &Unwanted) {
    let began = Instant::now();
    let mut asked = BTreeSet::new();
    loop {
        let (root, uid, known) = (cgroup_root.to_owned(), uid.to_owned(), asked.clone());
        let looked = tokio::task::spawn_blocking(move || ask(&root, &uid, &known)).await;
        match looked {
            Ok(Ok(left)) if left.is_empty() => return,
            Ok(Ok(left)) => asked.extend(left),
            Ok(Err(error)) => return tracing::warn!(%error, "cannot signal a Pod's processes to stop"),
            // The agent is ending.
            Err(_) => return,
        }
        if unwanted.borrow().is_none_or(|grace| began.elapsed() >= grace) {
            return;
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Signals whoever is not in `known`; gives all that still run.
fn ask(cgroup_root: &str, uid: &str, known: &BTreeSet<i32>) -> Result<BTreeSet<i32>, SandboxError> {
    let group = Cgroups::detect(&CgroupRoot::parse(cgroup_root))?.group(&cgroup_path(uid));
    let shim = group.child("shim").processes();
    let left: BTreeSet<i32> = group.processes().difference(&shim).copied().collect();
    for pid in left.difference(known) {
        process::kill(*pid, rustix::process::Signal::TERM.as_raw())?;
    }
    Ok(left)
}
