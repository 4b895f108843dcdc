//! Notes SIGINT, SIGTERM and SIGHUP for the rest of the process, so that one between two runs is not lost.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use tokio::signal::unix::{SignalKind, signal};
use trellis_lab_core::base::concurrency::{local_runtime, lock};

use crate::{Error, Result};

static RECEIVED: AtomicBool = AtomicBool::new(false);
static WATCHING: Mutex<bool> = Mutex::new(false);

/// From now on the signals no longer end the process. Further calls do nothing.
pub fn watch() -> Result<()> {
    let mut watching = lock(&WATCHING);
    if *watching {
        return Ok(());
    }
    let runtime = local_runtime()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = runtime.block_on(async { signal(kind) }).map_err(Error::io("handle signals"))?;
        runtime.spawn(async move {
            signals.recv().await;
            RECEIVED.store(true, Ordering::Relaxed);
        });
    }
    let spawned = thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()));
    spawned.map_err(Error::io("handle signals"))?;
    *watching = true;
    Ok(())
}

/// Whether one of the signals has arrived since [`watch`].
pub fn received() -> bool {
    RECEIVED.load(Ordering::Relaxed)
}

/// Fails once a signal has arrived.
pub(crate) fn check() -> Result<()> {
    if received() {
        return Err(Error::Format { what: "the test".to_owned(), why: "interrupted".to_owned() });
    }
    Ok(())
}
