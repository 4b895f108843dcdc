//! Eviction of Pods when the node is short of memory, PIDs or disk, or when they exceed their own disk limits.
//!
//! | Module | Job |
//! |---|---|
//! | `config` | Thresholds and reservations |
//! | `thresholds`, `ranking`, `limits` | The policy: conditions, admission, and which Pod goes. No I/O. |
//! | `node`, `usage` | Measurements, and the limits of the Pods' parent cgroup |
//! | `pressure` | The latest measurements and conditions, for the rest of the agent |
//! | `evictor` | Evicts one Pod at a time |
//! | `monitor`, `disk` | The two loops. Counting files can take long, so memory and PIDs do not wait for it. |
//!
//! An idle node reads a few files in `/proc` and `/sys` every five seconds. Files are counted once a minute for Pods
//! with a disk limit, and for the others only under disk pressure.

mod config;
mod disk;
mod evictor;
mod limits;
mod monitor;
mod node;
pub(crate) mod pressure;
pub(crate) mod ranking;
pub(crate) mod thresholds;
mod usage;

use std::sync::Arc;

use tokio::sync::mpsc;

pub(crate) use config::Signal;
pub use config::{ConfigError, EvictionConfig};
pub use evictor::Verdict;
pub use pressure::Pressure;

use crate::context::Context;
use evictor::Evictor;

/// Runs until the agent ends.
pub async fn run(ctx: Arc<Context>, verdicts: mpsc::Sender<Verdict>) {
    let evictor = || Evictor::new(ctx.clone(), verdicts.clone());
    tokio::join!(monitor::run(evictor()), disk::run(evictor()));
}
