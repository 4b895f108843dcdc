//! Eviction of Pods when the node is short of memory, PIDs or disk, or when they exceed their own disk limits.
//!
//! | Module | Job |
//! |---|---|
//! | `ranking`, `limits` | The policy: which Pod goes. No I/O. |
//! | `usage` | Measurements of Pods; those of the node are in [`crate::pressure`] |
//! | `evictor` | Evicts one Pod at a time |
//! | `monitor`, `disk` | The two loops. Counting files can take long, so memory and PIDs do not wait for it. |
//!
//! An idle node reads a few files in `/proc` and `/sys` every five seconds. Files are counted once a minute for Pods
//! with a disk limit, and for the others only under disk pressure.

mod disk;
mod evictor;
mod limits;
mod monitor;
mod ranking;
mod usage;

use std::sync::Arc;

use tokio::sync::mpsc;

pub use evictor::Verdict;

use crate::context::Context;
use evictor::Evictor;

/// Runs until the agent ends.
pub async fn run(ctx: Arc<Context>, verdicts: mpsc::Sender<Verdict>) {
    let evictor = || Evictor::new(ctx.clone(), verdicts.clone());
    tokio::join!(monitor::run(evictor()), disk::run(evictor()));
}
