//! Faults of a whole node: its power, its daemons and its disk.

use std::{collections::BTreeMap, time::Duration};

use nix::sys::signal::Signal;
use trellis_proto::patience::stretched;

use super::{
    Context, Injector, Observation,
    journal::{Entry, Undo},
    shell,
};
use crate::{
    Error, Result,
    backend::{ChaosTarget, Power},
    cluster::up,
    helper::{self, Helper, Request},
    lifecycle::Replacement,
    record::FaultRecord,
    wait,
};

/// Fills the file system of the node's data directory, without writing data, and prints the bytes that are left.
const FILL_DISK: &str = "cd /var/lib/trellis; mkdir -p chaos-filler; n=0
for size in 1T 64G 4G 256M 16M 1M 64K 4K; do
  while [ $(stat -f -c %f .) -gt 0 ] && n=$((n + 1)) && fallocate -l $size chaos-filler/$n 2>/dev/null; do :; done
done
echo $(($(stat -f -c '%a * %S' .)))";
const FREE_DISK: &str = "rm -rf /var/lib/trellis/chaos-filler";
const FREE_BYTES: &str = "echo $(($(stat -f -c '%a * %S' /var/lib/trellis)))";
/// A disk with less free space is full.
const FULL_BYTES: u64 = 1 << 20;
/// A synced file that only a wipe can remove.
const WIPE_MARKER: &str = "/var/lib/trellis/chaos-wipe-marker";
/// How long a stopped node's helper is given to answer. A running one needs a millisecond.
const SILENCE: Duration = Duration::from_millis(100);
/// A daemon that an earlier fault crashed may still be waiting for its restart.
const DAEMON_LIMIT: Duration = Duration::from_secs(30);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(30);

/// Removes the files that these faults leave on a node.
pub(super) fn heal(lab: &dyn ChaosTarget, node: &str) -> Result<()> {
    shell(lab, node, &format!("{FREE_DISK} {WIPE_MARKER}")).map(drop)
}

/// A process on a node that answered before the fault, and so shows whether the node's processes still run.
struct Witness {
    node: String,
    helper: Helper,
    boot: String,
}

impl Witness {
    fn start(lab: &dyn ChaosTarget, node: &str) -> Result<Self> {
        let mut helper = Helper::start(lab, node)?;
        let boot = helper.call(&Request::Boot)?;
        Ok(Self { node: node.to_owned(), helper, boot })
    }

    fn observe_stopped(&mut self, lab: &dyn ChaosTarget, expected: Power) -> Result<Observation> {
        let node = &self.node;
        if self.helper.call_within::<String>(&Request::Boot, stretched(SILENCE)).is_ok() {
            return Ok(Observation::NotYet(format!("a process on {node} still answers")));
        }
        let power = lab.power(node)?;
        let state = match power {
            Power::Off => "off",
            Power::On => "on",
            Power::Paused => "frozen",
        };
        let text = format!("{node} is {state}, and a process on it stopped answering");
        Ok(Observation::seen_if(power == expected, text))
    }
}

/// Whether the node runs all of its daemons.
fn observe_daemons(lab: &dyn ChaosTarget, node: &str, evidence: String) -> Result<Observation> {
    let daemons = lab.require_lab("listing daemons")?.daemons(node)?;
    for expected in up::daemons_of(lab.topology().node(node)?) {
        if !daemons.iter().any(|daemon| daemon.name == expected.name && daemon.pid.is_some()) {
            return Ok(Observation::NotYet(format!("{} is not running on {node}", expected.name)));
        }
    }
    Ok(Observation::Seen(evidence))
}

/// How an [`Outage`] stops its nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    PowerCut,
    Shutdown,
    /// A power cut that also erases the disks.
    Wipe,
    Pause,
}

/// Stops all processes of some nodes.
pub(super) struct Outage {
    nodes: Vec<String>,
    how: Stop,
    witnesses: Vec<Witness>,
    /// Of the wiped nodes.
    replacements: Vec<Replacement>,
    /// They give the nodes their labels back if the test is interrupted.
    journal: Vec<Entry>,
}

impl Outage {
    pub fn new(nodes: Vec<String>, how: Stop) -> Self {
        Self { nodes, how, witnesses: Vec::new(), replacements: Vec::new(), journal: Vec::new() }
    }
}

impl Injector for Outage {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if self.how == Stop::Wipe { lab.require_lab("wiping a node")?.check_wipe() } else { Ok(()) }
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        if self.how == Stop::Wipe {
            let lab = cx.lab.require_lab("wiping a node")?;
            for node in &self.nodes {
                let replacement = Replacement::prepare(lab, cx.api.lab_api()?, node)?;
                if let Some(old) = replacement.node() {
                    self.journal.push(Entry::record(cx.lab, Undo::RestoreLabels(Box::new(old.clone())))?);
                }
                self.replacements.push(replacement);
                shell(cx.lab, node, &format!("touch {WIPE_MARKER}; sync {WIPE_MARKER} /var/lib/trellis"))?;
            }
        }
        self.witnesses = self.nodes.iter().map(|node| Witness::start(cx.lab, node)).collect::<Result<_>>()?;
        Ok(())
    }

    fn describe(&self, cx: &Context<'_>, _: &str, record: &mut FaultRecord) {
        record.impaired.clone_from(&self.nodes);
        record.erases_helpers = self.how != Stop::Pause && cx.lab.remote().is_some();
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        match self.how {
            Stop::PowerCut => cx.lab.kill_all(&self.nodes),
            Stop::Shutdown => cx.lab.require_lab("a shutdown")?.shut_down_all(&self.nodes, SHUTDOWN_GRACE),
            Stop::Wipe => cx.lab.require_lab("wiping a node")?.wipe_all(&self.nodes),
            Stop::Pause => cx.lab.require_lab("pausing a node")?.pause_all(&self.nodes),
        }
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let expected = if self.how == Stop::Pause { Power::Paused } else { Power::Off };
        Observation::of_each(&mut self.witnesses, |witness| witness.observe_stopped(cx.lab, expected))
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| match self.how {
            Stop::PowerCut | Stop::Shutdown | Stop::Wipe => cx.lab.restart(node),
            Stop::Pause => cx.lab.require_lab("resuming a node")?.resume(node),
        })?;
        for replacement in &self.replacements {
            replacement.finish(cx.lab.require_lab("wiping a node")?, cx.api.lab_api()?)?;
        }
        self.journal.drain(..).try_for_each(|entry| entry.withdraw(cx.lab))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.witnesses, |Witness { node, boot, .. }| {
            cx.observe_on(node, || match self.how {
                Stop::PowerCut | Stop::Shutdown => observe_reboot(cx.lab, node, boot),
                Stop::Wipe => observe_wipe(cx.lab, node),
                Stop::Pause => observe_daemons(cx.lab, node, format!("{node} answers again and runs its daemons")),
            })
        })
    }
}

fn observe_reboot(lab: &dyn ChaosTarget, node: &str, earlier_boot: &str) -> Result<Observation> {
    if helper::ask::<String>(lab, node, &Request::Boot)? == earlier_boot {
        return Ok(Observation::NotYet(format!("{node} has not rebooted")));
    }
    if lab.remote().is_some() {
        return Ok(Observation::Seen(format!("{node} has a new boot ID, and runs Pods again")));
    }
    observe_daemons(lab, node, format!("{node} booted again and runs its daemons"))
}

fn observe_wipe(lab: &dyn ChaosTarget, node: &str) -> Result<Observation> {
    if !shell(lab, node, &format!("test ! -e {WIPE_MARKER} || echo kept"))?.is_empty() {
        return Ok(Observation::NotYet(format!("{node} still has a file from before the wipe")));
    }
    observe_daemons(lab, node, format!("{node} runs its daemons again, without its old files"))
}

pub(super) struct Crash {
    nodes: Vec<String>,
    daemon: String,
    /// By node: the process that is killed, and how often the daemon had been restarted before.
    victims: BTreeMap<String, (i32, u32)>,
}

impl Crash {
    pub fn new(nodes: Vec<String>, daemon: &str) -> Self {
        Self { nodes, daemon: daemon.to_owned(), victims: BTreeMap::new() }
    }

    fn process(&self, lab: &dyn ChaosTarget, node: &str) -> Result<Option<(i32, u32)>> {
        let state =
            lab.require_lab("listing daemons")?.daemons(node)?.into_iter().find(|state| state.name == self.daemon);
        Ok(state.and_then(|state| Some((state.pid?, state.restarts))))
    }
}

impl Injector for Crash {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        for node in &self.nodes {
            let victim = wait::until(&format!("{} on {node}", self.daemon), stretched(DAEMON_LIMIT), || {
                let process = self.process(cx.lab, node).map_err(|error| error.to_string())?;
                process.ok_or_else(|| "it is not running".to_owned())
            })?;
            self.victims.insert(node.clone(), victim);
        }
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("crash {} on {targets}", self.daemon);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| {
            cx.lab.require_lab("killing a daemon")?.signal_daemon(node, &self.daemon, Signal::SIGKILL as i32)
        })
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.victims, |(node, victim)| {
            let gone = self.process(cx.lab, node)? != Some(*victim);
            let state = if gone { "is gone" } else { "still runs" };
            Ok(Observation::seen_if(gone, format!("process {} of {} on {node} {state}", victim.0, self.daemon)))
        })
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let daemon = &self.daemon;
        Observation::of_each(&self.nodes, |node| {
            cx.observe_on(node, || {
                Ok(match self.process(cx.lab, node)? {
                    Some((pid, _)) => Observation::Seen(format!("{daemon} runs on {node} as process {pid}")),
                    None => Observation::NotYet(format!("{daemon} is not running on {node}")),
                })
            })
        })
    }
}

pub(super) struct DiskFull {
    nodes: Vec<String>,
    /// By node. Measured at once, because the daemons respond by freeing space.
    free_when_filled: BTreeMap<String, u64>,
}

impl DiskFull {
    pub fn new(nodes: Vec<String>) -> Self {
        Self { nodes, free_when_filled: BTreeMap::new() }
    }
}

fn free_bytes(lab: &dyn ChaosTarget, node: &str, script: &str) -> Result<u64> {
    let printed = shell(lab, node, script)?;
    let invalid = |_| Error::Format { what: format!("the free space on {node}"), why: format!("got {printed:?}") };
    printed.trim().parse().map_err(invalid)
}

fn require_own_disk(lab: &dyn ChaosTarget, node: &str) -> Result<()> {
    if lab.as_lab().is_some_and(|lab| lab.has_own_disk(node)) {
        return Ok(());
    }
    let what = format!("cannot fill the disk of {node}: its data directory is on this machine's own disk");
    Err(Error::lacking(what, "create the lab without --no-disks, on a machine with loop devices"))
}

impl Injector for DiskFull {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| require_own_disk(cx.lab, node))
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("full disk on {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        for node in &self.nodes {
            require_own_disk(cx.lab, node)?;
            self.free_when_filled.insert(node.clone(), free_bytes(cx.lab, node, FILL_DISK)?);
        }
        Ok(())
    }

    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.free_when_filled, |(node, free)| {
            Ok(Observation::seen_if(*free < FULL_BYTES, format!("{node} had {free} bytes free")))
        })
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| shell(cx.lab, node, FREE_DISK).map(drop))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.nodes, |node| {
            cx.observe_on(node, || {
                let free = free_bytes(cx.lab, node, FREE_BYTES)?;
                Ok(Observation::seen_if(free >= FULL_BYTES, format!("{node} has {} MiB free", free >> 20)))
            })
        })
    }
}
