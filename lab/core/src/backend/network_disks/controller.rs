//! The helper on the host that runs the provisioner and the attacher. Network faults are between nodes, so they
//! do not cut it off, as they would not cut off a cloud's API.
//!
//! Both loops are level-triggered. A watch only wakes them, and each pass reads the API linearizably.

use std::{
    fs::{self, File},
    path::PathBuf,
    thread,
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream};
use trellis_client::{Connection, Retry, key_of};
use trellis_model::Resource;

use super::{attacher, images_of, provisioner};
use crate::{
    Error, Result,
    backend::{Lifecycle, helper::Helper},
    base::{layout::Layout, process::Process},
    client::Api,
};

/// The name of the helper, and of the hidden subcommand that runs it.
pub const NAME: &str = "disk-controller";

/// Also bounds the wait for a change that a member in a minority does not report.
const RESYNC_PERIOD: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// After the same error twice.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(1);
/// For each request.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(5);

fn file(layout: &Layout, extension: &str) -> PathBuf {
    layout.root.join(format!("{NAME}.{extension}"))
}

/// The helper, while it runs.
#[must_use]
pub fn process(layout: &Layout) -> Option<Process> {
    Process::load(&file(layout, "pid"))
}

/// Starts the helper, unless it runs or the lab has no network disks.
pub fn start(lab: &dyn Lifecycle) -> Result<()> {
    if !images_of(lab).is_enabled() {
        return Ok(());
    }
    // Nodes start concurrently, and each calls this.
    let path = file(lab.lab_layout(), "lock");
    let locked = File::create(&path).and_then(|lock| lock.lock().map(|()| lock));
    let _lock = locked.map_err(Error::io(format!("lock {}", path.display())))?;
    if process(lab.lab_layout()).is_some() {
        return Ok(());
    }
    let ready = file(lab.lab_layout(), "ready");
    // Left by an earlier process.
    let _ = fs::remove_file(&ready);
    let helper = Helper::new(lab, NAME);
    helper.start(helper.subcommand(NAME)?, || ready.exists())
}

/// Kills the helper, which is safe at any moment.
pub fn stop(layout: &Layout) -> Result<()> {
    process(layout).map_or(Ok(()), |process| process.kill_and_wait())
}

/// The body of the hidden subcommand. Runs until it is killed.
pub fn main(lab: &dyn Lifecycle) -> Result<()> {
    let layout = lab.lab_layout();
    let images = images_of(lab);
    images.remove_leftovers();
    let ready = file(layout, "ready");
    fs::write(&ready, "").map_err(Error::io(ready.display().to_string()))?;
    // A failover must not wait for the formatting of other disks.
    thread::scope(|scope| {
        scope.spawn(|| run(layout, &[Resource::VolumeAttachment], async |api| attacher::reconcile(api, &images).await));
        let kinds = [Resource::PersistentVolumeClaim, Resource::PersistentVolume];
        run(layout, &kinds, async |api| provisioner::reconcile(api, &images).await)
    })
}

/// Connects anew after each failure, because the lab's members and certificates can change.
fn run(layout: &Layout, kinds: &[Resource], reconcile: impl AsyncFn(&Connection) -> Result<()>) -> ! {
    let mut last_message = String::new();
    loop {
        let followed = Api::open(&layout.contexts())
            .and_then(|api| api.runtime().block_on(follow(api.connection(), kinds, &reconcile)));
        let message = followed.err().map(|error| error.to_string()).unwrap_or_default();
        let is_repeated = message == last_message;
        if !is_repeated && !message.is_empty() {
            log(&format!("will retry: {message}"));
        }
        last_message = message;
        thread::sleep(if is_repeated { LONG_RETRY_DELAY } else { RETRY_DELAY });
    }
}

async fn follow(
    connection: &Connection,
    kinds: &[Resource],
    reconcile: &impl AsyncFn(&Connection) -> Result<()>,
) -> Result<()> {
    let watch = |kind: &Resource| trellis_client::Api::raw(connection, key_of(*kind, "", "")).watch(Retry::Briefly);
    let mut changes = stream::select_all(kinds.iter().map(watch));
    loop {
        reconcile(connection).await?;
        let mut next = tokio::time::timeout(RESYNC_PERIOD, changes.next()).await.ok();
        // One pass serves all changes that have arrived.
        while let Some(change) = next {
            let Some(change) = change else { return Ok(()) };
            change.map_err(api_error("watch"))?;
            next = changes.next().now_or_never();
        }
    }
}

/// For `map_err`.
pub(super) fn api_error(what: impl Into<String>) -> impl FnOnce(trellis_client::Error) -> Error {
    |error| Error::api(what)(error.into())
}

/// The outcome of a write to one version of an object. If that has changed or gone, the watch brings another pass.
pub(super) fn unless_outdated<T>(written: Result<T, trellis_client::Error>, what: &str) -> Result<Option<T>> {
    match written {
        Err(trellis_client::Error::Conflict(_) | trellis_client::Error::NotFound(_)) => Ok(None),
        written => written.map(Some).map_err(api_error(what)),
    }
}

pub(super) fn log(message: &str) {
    eprintln!("{:.3} {message}", jiff::Timestamp::now());
}
