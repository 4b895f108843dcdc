//! A validated chaos test: what to deploy, what to check, which faults to inject and what to expect.

mod check;
mod data;
pub mod document;
mod fault;
mod file;
pub mod har;
mod kill_nodes;
pub mod manifest;
pub mod request;
mod source;
mod survival;
#[cfg(test)]
mod tests;
mod values;
mod variable;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use trellis_lab_history::guarantee;
use trellis_lab_model::check::IN_FLIGHT_WINDOW;
pub use trellis_lab_model::check::{CheckKind, CheckSpec, Sender};
use trellis_proto::patience::stretched;

pub use self::data::hook::{Hook, HookTime};
pub use self::data::parse_data_check;
pub use self::data::url::data_table;
pub use self::data::{
    ClientImage, Commands, DataCheck, DataClient, EnvValue, MAX_DATA_CHECKS, MAX_NAME_CHARS, Model, Preset, Process,
    Rate,
    preset::{PresetKind, PresetOptions, QueueType, ReadConcern, SqlIsolation, preset_of_image},
};
pub use self::{
    check::{Check, Origin, Probe, When},
    fault::{
        Action, Caller, Event, Fault, FaultCommands, ImageChange, Layout, Load, PartitionShape, PortName, PortScope,
        ServiceName, Timing, Trigger, log_regex,
    },
    guarantee::{Consistency, Delivery, Isolation, MessageOrder},
    request::Http,
    values::{Argv, DurationRange, Target, TargetCommand},
};
pub use self::{
    kill_nodes::{Disk, KillNodes, irreplaceable_members},
    request::{AddressError, Request},
    survival::Survival,
    values::parse_duration,
    variable::Variable,
};

pub const MAX_CHECKS: usize = 16;
const MAX_FAULTS: u32 = 10_000;
/// Every request is kept in memory until the report is written.
const MAX_FAULT_TIME: Duration = Duration::from_secs(6 * 3600);

const DEFAULT_DURATION: Duration = Duration::from_secs(10);
pub const DEFAULT_INTERVAL: Duration = Duration::from_millis(50);
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// The default interval with `resilience`.
pub const RESILIENCE_INTERVAL: Duration = Duration::from_millis(200);
/// However rarely a check is sent, enough of its requests can hang to show that.
const MIN_IN_FLIGHT: u128 = 3;
const DEFAULT_MAX_OUTAGE: Duration = Duration::from_secs(5);
const DEFAULT_CONVERGENCE: Duration = Duration::from_secs(90);
const DEFAULT_SETTLE: Duration = Duration::from_secs(2);

/// One chaos test.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: String,
    pub description: String,
    pub seed: Option<u64>,
    pub manifests: Vec<PathBuf>,
    /// For the charts among the manifests.
    pub values: Vec<PathBuf>,
    /// For the manifests' objects that name none.
    pub namespace: Option<String>,
    pub images: Vec<PathBuf>,
    pub hooks: Vec<Hook>,
    /// For the requests of all checks, by their names.
    pub headers: BTreeMap<String, Variable>,
    pub checks: Vec<Check>,
    pub data: Vec<DataCheck>,
    pub faults: Vec<Fault>,
    /// How long the cluster must stay converged before the next random fault, and at the end.
    pub settle: Duration,
    pub converge_within: Duration,
    pub replacement_p99: Option<Duration>,
    pub cluster_checks: bool,
    /// Whether the common weaknesses of services fail the test, except the `accepted` ones.
    pub resilience: bool,
    pub accepted: Vec<crate::weakness::Weakness>,
    /// The rules that give each kill an outcome.
    pub survival: Option<Survival>,
    /// Whether the faults without `at` run in a seeded order, instead of the listed one.
    pub shuffle: bool,
    /// What it was read from, with an absolute `directory`.
    pub document: document::Document,
}

impl Scenario {
    /// Leaves out every cluster check except convergence.
    pub fn disable_cluster_checks(&mut self) {
        self.cluster_checks = false;
        self.document.expect("cluster_checks", false);
    }

    /// Without what only a deployment needs. The document keeps that, for a later run.
    #[must_use]
    pub fn already_deployed(mut self) -> Self {
        self.manifests.clear();
        self.images.clear();
        self.hooks.retain(|hook| hook.when != HookTime::Before);
        self
    }

    /// For each sender, so that a test of resilience is no load test. Retries of an error are measured at the full rate.
    pub fn max_in_flight(&self, check: &Check, nodes: usize) -> Option<usize> {
        let counts_retries = |one: &Fault| matches!(&one.action, Action::Http { fault, .. } if fault.delay.is_none());
        let limit = IN_FLIGHT_WINDOW.as_millis().div_ceil(check.spec().round(nodes).as_millis());
        let limit = limit.max(MIN_IN_FLIGHT.div_ceil(nodes.max(1) as u128));
        limit.try_into().ok().filter(|_| self.resilience && !self.faults.iter().any(counts_retries))
    }

    fn validate_size(&self) -> Result<(), String> {
        let count: u64 = self.faults.iter().map(|fault| u64::from(fault.count())).sum();
        if self.checks.len() > MAX_CHECKS {
            return Err(format!("{} checks; the limit is {MAX_CHECKS}", self.checks.len()));
        }
        if count > u64::from(MAX_FAULTS) {
            return Err(format!("{count} faults; the limit is {MAX_FAULTS}"));
        }
        let time: Duration = self.faults.iter().map(|fault| (fault.duration.max + self.settle) * fault.count()).sum();
        if time > MAX_FAULT_TIME {
            return Err(format!("the faults take {:.1} hours; the limit is 6", time.as_secs_f64() / 3600.0));
        }
        Ok(())
    }
}

/// Defaults scale with `TRELLIS_PATIENCE`; what the user wrote does not.
fn or_default(given: Option<Duration>, default: Duration) -> Duration {
    given.unwrap_or_else(|| stretched(default))
}
