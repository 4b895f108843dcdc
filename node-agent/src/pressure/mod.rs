//! The latest measurements of the node's resources, and the conditions that follow from them.
//!
//! | Module | Job |
//! |---|---|
//! | `config` | Thresholds and reservations |
//! | `thresholds` | The policy for conditions and admission. No I/O. |
//! | `node` | Measurements, and the limits of the Pods' parent cgroup |

pub(crate) mod config;
pub(crate) mod node;
pub(crate) mod thresholds;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use trellis_image::gc::Limits;
use trellis_sandbox::cgroup::Cgroups;

pub(crate) use config::Signal;
pub use config::{ConfigError, EvictionConfig};
use node::{NodeMemory, Sampler};
use thresholds::{Breach, Conditions, Observations, Tracker};

/// The metric label of evictions for a Pod's own disk limits.
pub(crate) const LIMIT_LABEL: &str = "ephemeral-storage.limit";

/// What the Node's status says about pressure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodePressure {
    pub conditions: Conditions,
    pub memory: NodeMemory,
}

/// The node's pressure, for all parts of the agent.
#[derive(Debug)]
pub struct Pressure {
    pub(crate) config: EvictionConfig,
    /// Removes every unused image that is old enough.
    pub(crate) image_reclaim: Limits,
    pub(crate) cgroups: Option<Cgroups>,
    started: Instant,
    measuring: Mutex<(Sampler, Tracker)>,
    status: watch::Sender<NodePressure>,
    latest: Mutex<Latest>,
}

#[derive(Debug, Default)]
pub(crate) struct Latest {
    pub(crate) observations: Observations,
    pub(crate) breaches: Vec<Breach>,
    pub(crate) evictions: BTreeMap<&'static str, u64>,
}

/// What [`Pressure`] needs to know about its node.
pub(crate) struct Node<'a> {
    pub data_dir: &'a Path,
    pub cgroup_root: &'a str,
    pub is_member: bool,
    pub image_min_age: Duration,
}

impl Pressure {
    /// Takes the first measurement, so that no Pod is admitted or started without one.
    pub(crate) fn new(config: EvictionConfig, node: &Node<'_>) -> Self {
        let sampler = Sampler::new(node.cgroup_root, node.is_member);
        let labels = Signal::ALL.map(Signal::name).into_iter().chain([LIMIT_LABEL]);
        let pressure = Self {
            config,
            image_reclaim: Limits { high_percent: 0, low_percent: 0, min_age: node.image_min_age, max_age: None },
            cgroups: sampler.cgroups().cloned(),
            started: Instant::now(),
            measuring: Mutex::new((sampler, Tracker::default())),
            status: watch::Sender::default(),
            latest: Mutex::new(Latest { evictions: labels.map(|label| (label, 0)).collect(), ..Latest::default() }),
        };
        pressure.measure(node.data_dir);
        pressure
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<NodePressure> {
        self.status.subscribe()
    }

    pub(crate) fn status(&self) -> NodePressure {
        self.status.borrow().clone()
    }

    pub(crate) fn memory(&self) -> NodeMemory {
        self.status.borrow().memory
    }

    /// Why the node does not start this new Pod now, if it does not.
    pub(crate) fn rejection(&self, pod: &Pod) -> Option<String> {
        thresholds::rejection(&self.status.borrow().conditions, pod)
    }

    /// The node is under pressure with less than this available.
    pub(crate) fn threshold(&self, signal: Signal, capacity: u64) -> u64 {
        self.config.pressure_threshold(signal, capacity)
    }

    pub(crate) fn observations(&self) -> Observations {
        self.latest().observations.clone()
    }

    /// The evictions since the agent started, by signal.
    pub(crate) fn evictions(&self) -> BTreeMap<&'static str, u64> {
        self.latest().evictions.clone()
    }

    /// Blocks.
    pub(crate) fn measure(&self, data_dir: &Path) {
        let mut measuring = self.measuring.lock().unwrap_or_else(PoisonError::into_inner);
        let (sampler, tracker) = &mut *measuring;
        // The trash is emptied first, so a shortage on the disk counts only once that is done.
        let trash_gives_way = crate::transfer::trash_can_free_space(data_dir);
        let sample = sampler.sample(&self.config, data_dir);
        let mut judged = sample.observations.clone();
        judged.retain(|signal, _| !(trash_gives_way && signal.is_disk()));
        let breaches = tracker.observe(&self.config, &judged, self.started.elapsed());
        let status = NodePressure { conditions: tracker.conditions(), memory: sample.memory };
        self.status.send_if_modified(|old| std::mem::replace(old, status.clone()) != status);
        let mut latest = self.latest();
        latest.observations = sample.observations;
        latest.breaches = breaches;
    }

    pub(crate) fn latest(&self) -> MutexGuard<'_, Latest> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
