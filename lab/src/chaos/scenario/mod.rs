//! A validated chaos test: what to deploy, what to check, which faults to inject and what to expect.

mod check;
mod data;
mod fault;
mod file;
mod source;
#[cfg(test)]
mod tests;
mod values;

use std::{path::PathBuf, time::Duration};

use trellis_proto::patience::stretched;

pub use self::data::data_table;
#[cfg(test)]
pub(crate) use self::data::tests::parse as parse_data_check;
pub(crate) use self::data::{Commands, DataCheck, DataClient, EnvValue, Model, Preset, PresetKind};
pub use self::values::{Request, parse_duration};
pub(crate) use self::{
    check::{Check, Probe},
    fault::{Action, Fault, FaultCommands, Load, Timing},
    values::{Argv, DurationRange, Http, Target, TargetCommand},
};
use crate::{Error, Result, topology::Topology};

const MAX_CHECKS: usize = 16;
const MAX_FAULTS: u32 = 10_000;
/// Every request is kept in memory until the report is written.
const MAX_FAULT_TIME: Duration = Duration::from_secs(6 * 3600);

const DEFAULT_DURATION: Duration = Duration::from_secs(10);
const DEFAULT_INTERVAL: Duration = Duration::from_millis(50);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
const DEFAULT_MAX_OUTAGE: Duration = Duration::from_secs(5);
const DEFAULT_CONVERGENCE: Duration = Duration::from_secs(90);
const DEFAULT_SETTLE: Duration = Duration::from_secs(2);

/// One chaos test.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) seed: Option<u64>,
    pub(crate) manifests: Vec<PathBuf>,
    pub(crate) images: Vec<PathBuf>,
    pub(crate) checks: Vec<Check>,
    pub(crate) data: Vec<DataCheck>,
    pub(crate) faults: Vec<Fault>,
    /// How long the cluster must stay converged before the next random fault, and at the end.
    pub(crate) settle: Duration,
    pub(crate) converge_within: Duration,
    pub(crate) replacement_p99: Option<Duration>,
    pub(crate) cluster_checks: bool,
}

impl Scenario {
    /// Leaves out every cluster check except convergence.
    pub fn disable_cluster_checks(&mut self) {
        self.cluster_checks = false;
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

/// The options of `chaos kill-nodes`. `None` selects the default.
#[derive(Clone, Debug, Default)]
pub struct KillNodes {
    /// One check each.
    pub requests: Vec<Request>,
    /// The number of kills.
    pub rounds: Option<u32>,
    /// How long a node stays off.
    pub down: Option<Duration>,
    /// How long requests may fail after one kill.
    pub max_outage: Option<Duration>,
    /// The time between two requests.
    pub interval: Option<Duration>,
    /// The deadline of a request.
    pub timeout: Option<Duration>,
    /// The deadline for convergence.
    pub converge_within: Option<Duration>,
}

impl KillNodes {
    /// The equivalent scenario.
    pub fn scenario(self, topology: &Topology) -> Result<Scenario> {
        let invalid = |why: String| Error::Format { what: "kill-nodes".to_owned(), why };
        if topology.nodes.len() < 2 {
            return Err(invalid("the lab has only one node, so no other could send requests".to_owned()));
        }
        let rounds = self.rounds.unwrap_or(u32::try_from(topology.nodes.len()).unwrap_or(MAX_FAULTS));
        let down = or_default(self.down, DEFAULT_DURATION);
        let check = |request: &Request| Check {
            name: request.to_string(),
            probe: Probe::Request(request.clone()),
            interval: or_default(self.interval, DEFAULT_INTERVAL),
            timeout: or_default(self.timeout, DEFAULT_TIMEOUT),
            max_outage: or_default(self.max_outage, DEFAULT_MAX_OUTAGE),
            min_success: None,
        };
        let scenario = Scenario {
            name: "kill-nodes".to_owned(),
            description: format!("Kills one node at a time, for {down:?} each."),
            seed: None,
            manifests: Vec::new(),
            images: Vec::new(),
            checks: self.requests.iter().map(check).collect(),
            data: Vec::new(),
            faults: vec![Fault {
                action: Action::Kill,
                groups: vec![vec![Target::Any]],
                pods: Vec::new(),
                directory: PathBuf::from("."),
                except: None,
                timing: Timing::Random(rounds),
                duration: DurationRange::exactly(down),
                origin: "kill-nodes".to_owned(),
            }],
            settle: stretched(DEFAULT_SETTLE),
            converge_within: or_default(self.converge_within, DEFAULT_CONVERGENCE),
            replacement_p99: None,
            cluster_checks: true,
        };
        scenario.checks.iter().try_for_each(Check::validate).map_err(invalid)?;
        scenario.validate_size().map_err(invalid)?;
        Ok(scenario)
    }
}

/// Defaults scale with `TRELLIS_PATIENCE`; what the user wrote does not.
fn or_default(given: Option<Duration>, default: Duration) -> Duration {
    given.unwrap_or_else(|| stretched(default))
}
