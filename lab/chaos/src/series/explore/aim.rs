//! The `[[fault]]` tables of each strategy.

use std::time::Duration;

use toml::{Table, Value};
use trellis_model::images::repository;
use trellis_proto::{node_config::Role, patience::stretched};

use super::{strategy::Strategy, survey::Component};
use crate::{record::FaultKind, scenario::document::duration_value, topology::Topology};

/// Outlasts the election timeout of most stores, and leaves time for writes to both sides.
const FAILOVER: f64 = 12.0;
/// Outlasts a lease of 30 s.
const LEASE: f64 = 40.0;
const RESTART: f64 = 2.0;
/// Undisturbed writes before a timed fault.
const LEAD_IN: f64 = 3.0;
/// Without a known primary, this many replicas are hit in turn.
const MAX_TURNS: usize = 5;
/// How long a power cut waits for a sync, and how long it then holds it.
const SYNC_WAIT: f64 = 5.0;
const SYNC_HOLD: f64 = 0.5;

/// Long enough to see that requests hang, and for a probe with the default period.
const OUTAGE: f64 = 13.0;
/// Long enough for a dozen requests of each check.
const GLITCH: f64 = 3.0;

/// Why a strategy cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsuitable {
    #[error("it needs replicas on {0} nodes")]
    Nodes(usize),
    #[error("the Pods have no claims")]
    NoClaims,
    #[error("no Service selects the Pods")]
    NoService,
    #[error("it needs three replicas with stable names, so that one is a minority")]
    NoMinority,
    #[error("it could delete a Pod that no controller replaces")]
    NoController,
    #[error("the workload has no rolling updates")]
    NoRollingUpdates,
    #[error("it needs --rollout-image with another version of the Pods' image")]
    NoImage,
    #[error("a PodDisruptionBudget allows no eviction")]
    Protected,
    #[error("the replicas' nodes have volumes, which would be lost for good")]
    PersistentData,
    #[error("the replicas' nodes have no test devices")]
    NoDevices,
    #[error("it or all its callers use hostNetwork")]
    NoCallers,
}

/// A `[[fault]]` table under construction.
#[derive(Clone)]
struct Draft(Table);

impl Draft {
    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    fn on_node_of(self, pod: &str) -> Self {
        self.with("node", format!("pod:{pod}"))
    }
}

/// What a strategy is aimed at, and how this schedule differs from its others.
pub(super) struct Aim<'a> {
    pub component: &'a Component,
    pub topology: &'a Topology,
    /// Multiplies all times.
    pub scale: f64,
    /// Chooses among replicas and modes.
    pub variant: usize,
    pub rollout_image: Option<&'a str>,
}

impl Aim<'_> {
    pub fn faults(&self, strategy: Strategy) -> Result<Vec<Table>, Unsuitable> {
        let partition = |pod: &str| self.fault(FaultKind::Partition, FAILOVER).on_node_of(pod);
        let kind = strategy.kind();
        let is_http = self.component.calls.as_ref().is_some_and(|calls| calls.is_http);
        let http = |seconds| self.on_calls(FaultKind::Http, seconds);
        let drafts = match strategy {
            Strategy::ResetCalls => vec![self.on_calls(kind, if is_http { GLITCH } else { OUTAGE })?],
            Strategy::FailCalls => vec![http(OUTAGE)?.with("status", 503)],
            // Without `abort`, all held requests would reach the server at once, which is a load test.
            Strategy::HangCalls if is_http => vec![http(OUTAGE)?.with("delay", "60s").with("abort", true)],
            Strategy::HangCalls => vec![self.on_calls(FaultKind::Loss, OUTAGE)?.with("percent", 100)],
            Strategy::AbortReplies => {
                vec![http(GLITCH)?.with("method", "POST").with("abort", true).with("replies_only", true)]
            }
            Strategy::Replace if self.component.rolls_out => vec![self.on_workload(kind)?.with("duration", "2s")],
            Strategy::Replace => return self.faults(Strategy::RestartPod),
            Strategy::Isolate => self.on_primary(|pod| self.isolate(pod, FAILOVER)),
            Strategy::OutlastLease => self.on_primary(|pod| self.isolate(pod, LEASE)),
            Strategy::PowerCut => self.on_primary(|pod| self.fault(FaultKind::Kill, FAILOVER).on_node_of(pod)),
            Strategy::Freeze => self.on_primary(|pod| self.fault(FaultKind::FreezePod, FAILOVER).with("pod", pod)),
            Strategy::Blackout => vec![self.blackout(LEAD_IN)],
            Strategy::BlackoutDuringSync => self.blackouts_during_syncs()?,
            Strategy::FaultDuringRecovery => self.during_recovery(),
            // Deleting the Pods would also delete their `emptyDir` volumes.
            Strategy::CrashAll => vec![self.on_all(FaultKind::KillContainer, RESTART)],
            Strategy::LoseReplies => vec![self.on_service(kind)?.with("percent", 100).with("replies_only", true)],
            Strategy::ResetConnections => vec![self.on_service(kind)?],
            Strategy::Delay => vec![self.on_service(kind)?.with("delay", self.choose(&["300ms", "2s"]))],
            Strategy::Throttle => vec![self.on_service(kind)?.with("rate", self.choose(&["64kbit", "1mbit"]))],
            Strategy::FailDns | Strategy::Overload => vec![self.fault(kind, FAILOVER / 2.0)],
            Strategy::IsolatePod | Strategy::CpuPressure | Strategy::IoPressure => {
                vec![self.fault(kind, FAILOVER).with("pod", self.one())]
            }
            Strategy::MemoryPressure => vec![self.fault(kind, FAILOVER).with("pod", self.one()).with("size", "256Mi")],
            Strategy::FailDevice => {
                let has_devices = |name: &str| self.topology.node(name).is_ok_and(|node| node.devices > 0);
                let replica = self.component.replicas.iter().find(|replica| has_devices(&replica.node));
                vec![self.fault(kind, FAILOVER).on_node_of(&replica.ok_or(Unsuitable::NoDevices)?.target)]
            }
            Strategy::Pause => vec![self.fault(kind, FAILOVER).on_node_of(self.one())],
            Strategy::CrashAgent => vec![self.fault(kind, RESTART).on_node_of(self.one()).with("daemon", "node-agent")],
            Strategy::RestartPod | Strategy::KillPod if self.component.workload.kind == "Pod" => {
                return Err(Unsuitable::NoController);
            }
            Strategy::RestartPod => self.on_primary(|pod| self.fault(kind, RESTART).with("pod", pod)),
            Strategy::KillPod => vec![self.fault(kind, RESTART).with("pod", self.one())],
            Strategy::Drain | Strategy::FillDisk | Strategy::Wipe
                if self.component.nodes.has_pod_without_controller =>
            {
                return Err(Unsuitable::NoController);
            }
            Strategy::Drain if self.component.nodes.has_protected_pod => return Err(Unsuitable::Protected),
            Strategy::Drain | Strategy::FillDisk => vec![self.fault(kind, FAILOVER).on_node_of(self.one())],
            Strategy::Wipe if self.component.nodes.has_persistent_data => return Err(Unsuitable::PersistentData),
            Strategy::Wipe => {
                self.spread(2)?;
                // A `pod:` target could be the only control-plane node.
                let mut nodes = self.component.replicas.iter().map(|replica| replica.node.as_str());
                let worker = nodes.find(|name| self.topology.node(name).is_ok_and(|node| !node.is_control_plane()));
                vec![self.fault(kind, RESTART).with("node", worker.unwrap_or(&self.component.replicas[0].node))]
            }
            Strategy::RollingRestart => vec![self.on_workload(kind)?],
            Strategy::Rollout => {
                let (rollout, image) = (self.on_workload(kind)?, self.rollout_image.ok_or(Unsuitable::NoImage)?);
                let is_other_version = |old: &str| old != image && repository(old) == repository(image);
                let mut containers = self.component.containers.iter();
                let (container, _) = containers.find(|(_, old)| is_other_version(old)).ok_or(Unsuitable::NoImage)?;
                vec![rollout.with("container", container.as_str()).with("image", image)]
            }
            Strategy::SlowDiskBlackout => {
                self.require_claims()?;
                let slow = self.on_all(FaultKind::DiskSlow, FAILOVER / 2.0 + RESTART / 2.0).with("delay", "2s");
                // Slow syncs may fail a readiness probe, and a `pod:` target would then wait until they have ended.
                vec![slow, self.blackout(LEAD_IN + FAILOVER / 2.0).with("nodes", self.workers())]
            }
            Strategy::ClockJump => {
                let jump =
                    |pod: &str, offset: &str| self.fault(kind, FAILOVER / 2.0).with("pod", pod).with("offset", offset);
                ["-30m", "+30m"].into_iter().flat_map(|offset| self.on_primary(|pod| jump(pod, offset))).collect()
            }
            Strategy::Bridge => {
                let nodes: Vec<String> = self.spread(3)?.iter().map(|pod| format!("pod:{pod}")).collect();
                vec![self.fault(FaultKind::Partition, FAILOVER).with("shape", "bridge").with("nodes", nodes)]
            }
            Strategy::Flap => {
                self.spread(2)?;
                self.on_primary(|pod| partition(pod).with("flap", self.time(FAILOVER / 4.0)))
            }
            Strategy::OneWay => {
                self.spread(2)?;
                self.on_primary(|pod| partition(pod).with("one_way", true))
            }
            Strategy::Corrupt => {
                let mode = self.choose(&["flip", "truncate", "tear"]);
                vec![self.fault(kind, FAILOVER).with("pod", self.minority()?).with("mode", mode).with("restore", true)]
            }
            Strategy::FailSyncs => {
                let pod = self.minority()?;
                let errors =
                    self.fault(FaultKind::DiskError, FAILOVER / 2.0).with("pod", pod).with("operations", "sync");
                vec![errors, self.fault(FaultKind::Kill, RESTART).on_node_of(pod)]
            }
        };
        Ok(drafts.into_iter().map(|draft| draft.0).collect())
    }

    fn time(&self, seconds: f64) -> Value {
        duration_value(stretched(Duration::from_secs_f64(seconds * self.scale)))
    }

    fn choose<'a>(&self, options: &[&'a str]) -> &'a str {
        options[self.variant % options.len()]
    }

    fn fault(&self, kind: FaultKind, seconds: f64) -> Draft {
        Draft(Table::new()).with("kind", kind.to_string()).with("duration", self.time(seconds))
    }

    /// Cutting off the whole node leaves a client on the replica's side.
    fn isolate(&self, pod: &str, seconds: f64) -> Draft {
        match self.topology.nodes.len() {
            1 => self.fault(FaultKind::PartitionPod, seconds).with("pod", pod),
            _ => self.fault(FaultKind::Partition, seconds).on_node_of(pod),
        }
    }

    /// A primary stays in office until it is hit, so hitting each replica in turn finds an unknown one.
    fn on_primary(&self, fault: impl Fn(&str) -> Draft) -> Vec<Draft> {
        let Component { primary, replicas, .. } = self.component;
        let turns = replicas.len().min(MAX_TURNS);
        match primary {
            Some(primary) => vec![fault(primary)],
            None if self.component.has_stable_names() => {
                let in_turn = replicas.iter().cycle().skip(self.variant).take(turns);
                in_turn.map(|replica| fault(&replica.target)).collect()
            }
            None => vec![fault(&replicas[0].target).with("count", turns as i64)],
        }
    }

    /// The primary, or else one of the replicas.
    fn one(&self) -> &str {
        let Component { primary, replicas, .. } = self.component;
        primary.as_deref().unwrap_or(&replicas[self.variant % replicas.len()].target)
    }

    fn on_service(&self, kind: FaultKind) -> Result<Draft, Unsuitable> {
        let service = self.component.service.as_deref().ok_or(Unsuitable::NoService)?;
        Ok(self.fault(kind, FAILOVER / 2.0).with("service", service))
    }

    /// These times are measured against the application's own timeouts, so `TRELLIS_PATIENCE` does not stretch them.
    fn on_calls(&self, kind: FaultKind, seconds: f64) -> Result<Draft, Unsuitable> {
        let calls = self.component.calls.as_ref().ok_or(Unsuitable::NoCallers)?;
        let duration = format!("{:.1}s", seconds * self.scale);
        Ok(self
            .on_service(kind)?
            .with("from", calls.callers.clone())
            .with("duration", duration)
            .with("required", false))
    }

    fn on_workload(&self, kind: FaultKind) -> Result<Draft, Unsuitable> {
        if !self.component.rolls_out {
            return Err(Unsuitable::NoRollingUpdates);
        }
        let workload = &self.component.workload;
        let name = format!("{}/{}/{}", workload.namespace, workload.kind.to_lowercase(), workload.name);
        Ok(self.fault(kind, FAILOVER / 2.0).with("workload", name))
    }

    fn on_all(&self, kind: FaultKind, seconds: f64) -> Draft {
        let pods: Vec<&str> = self.component.replicas.iter().map(|replica| replica.target.as_str()).collect();
        self.fault(kind, seconds).with("pods", pods).with("at", self.time(LEAD_IN))
    }

    fn workers(&self) -> Vec<String> {
        let workers = self.topology.nodes.iter().filter(|node| node.roles.contains(&Role::Worker));
        workers.map(|node| node.name.clone()).collect()
    }

    /// Replicas that cannot be named may be on any node in another run.
    fn blackout(&self, at: f64) -> Draft {
        let replicas = &self.component.replicas;
        let can_be_named = self.component.has_stable_names() && replicas.len() <= self.topology.nodes.len();
        let nodes: Vec<String> = if can_be_named || replicas.len() == 1 {
            replicas.iter().map(|replica| format!("pod:{}", replica.target)).collect()
        } else {
            self.workers()
        };
        self.fault(FaultKind::Kill, RESTART).with("nodes", nodes).with("at", self.time(at))
    }

    /// The first sync may be of a file that stalls the server without endangering a write, so there are several cuts.
    fn blackouts_during_syncs(&self) -> Result<Vec<Draft>, Unsuitable> {
        self.require_claims()?;
        let on = Draft(Table::new()).with("event", "sync").with("required", false);
        let on = on.with("within", self.time(SYNC_WAIT)).with("delay", self.time(SYNC_HOLD));
        let first = self.blackout(LEAD_IN).with("on", on.0);
        let mut later = first.clone().with("count", if self.component.replicas.len() == 1 { 2 } else { 1 });
        later.0.remove("at");
        Ok(vec![first, later])
    }

    /// A replica returns from a partition, and another loses power. A lone replica loses it again once it is Ready.
    fn during_recovery(&self) -> Vec<Draft> {
        let kill = |pod: &str| self.fault(FaultKind::Kill, RESTART).on_node_of(pod);
        let (first, second) = match self.spread(2) {
            Ok(pods) => (self.isolate(pods[0], FAILOVER), kill(pods[1])),
            Err(_) => {
                let pod = &self.component.replicas[0].target;
                (self.fault(FaultKind::Kill, FAILOVER).on_node_of(pod), kill(pod))
            }
        };
        vec![first.with("at", self.time(LEAD_IN)), second.with("at", self.time(LEAD_IN + FAILOVER + 0.5))]
    }

    /// Replicas on this many different nodes.
    fn spread(&self, nodes: usize) -> Result<Vec<&str>, Unsuitable> {
        let replicas = self.component.one_per_node();
        if replicas.len() < nodes {
            return Err(Unsuitable::Nodes(nodes));
        }
        Ok(replicas.into_iter().cycle().skip(self.variant).take(nodes).map(|replica| replica.target.as_str()).collect())
    }

    /// Always the same replica, because an application may outlive a run, and its damage with it.
    fn minority(&self) -> Result<&str, Unsuitable> {
        self.require_claims()?;
        match &self.component.replicas[..] {
            [first, _, _, ..] if self.component.has_stable_names() => Ok(&first.target),
            _ => Err(Unsuitable::NoMinority),
        }
    }

    fn require_claims(&self) -> Result<(), Unsuitable> {
        if self.component.has_claims { Ok(()) } else { Err(Unsuitable::NoClaims) }
    }
}
