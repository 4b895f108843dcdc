//! Returns free heap memory to the kernel after Pods have changed. glibc would keep what a burst of starts has used.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;

/// Long enough for a start to finish, and the least time between two trims.
const DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct HeapTrimmer(Arc<Notify>);

impl HeapTrimmer {
    pub fn start() -> Self {
        let wanted = Arc::new(Notify::new());
        let trimmer = Self(Arc::clone(&wanted));
        tokio::spawn(async move {
            loop {
                wanted.notified().await;
                tokio::time::sleep(DELAY).await;
                drop(tokio::task::spawn_blocking(trellis_sandbox::process::trim_heap).await);
            }
        });
        trimmer
    }

    pub(crate) fn schedule(&self) {
        self.0.notify_one();
    }
}
