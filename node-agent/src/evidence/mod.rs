//! Facts about Pods for `trellis why`. Nothing here judges them, changes a container or runs a program in one.
//!
//! [`History`] records what happens. Files are looked up on request, from the [`Layout`] of the latest run, so a
//! container that has exited or never started can be inspected too.
mod files;
mod header;
mod history;
mod layout;
pub(crate) mod listeners;
pub(crate) mod pull;
#[cfg(test)]
mod tests;
mod view;

use std::time::Duration;

use tokio::sync::Semaphore;
use trellis_proto::patience::stretched;

pub(crate) use files::{inspect, is_script_without_interpreter};
pub(crate) use history::{ContainerHistory, History};
pub(crate) use layout::Layout;

/// Bounds the threads that a hung volume can hold.
static FILE_LOOKUPS: Semaphore = Semaphore::const_new(4);
const FILE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs file lookups on a blocking thread. `None` if they take too long.
pub(crate) async fn bounded<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let run = async {
        let permit = FILE_LOOKUPS.acquire().await.ok()?;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.ok()
    };
    tokio::time::timeout(stretched(FILE_LOOKUP_TIMEOUT), run).await.ok().flatten()
}

/// This node's processor, as image platforms name it.
pub(crate) fn node_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The start of a text that comes from an image or a manifest.
pub(crate) fn clipped(text: &str) -> String {
    text.chars().take(256).collect()
}
