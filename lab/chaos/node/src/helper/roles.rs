//! `trellis-lab chaos-helper`: the processes that connect a test to the nodes of a cluster that is not a lab.

use std::{
    os::unix::process::parent_id,
    thread,
    time::{Duration, Instant},
};

use super::{FLAG, pending};
use crate::{
    Result,
    backend::context::helpers::{api::PodApi, node::HelperPod, tunnel},
    cluster::Kubectl,
    helper::reversal,
    process::Process,
};

const SWEEP_PERIOD: Duration = Duration::from_millis(250);
/// After the Pod's end, the sessions need this long to notice it.
const MIN_LINGER: Duration = Duration::from_secs(1);
const MAX_LINGER: Duration = Duration::from_secs(30);

/// The argument of `trellis-lab chaos-helper`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
#[non_exhaustive]
pub enum HelperRole {
    /// Connects to a session, from the test's machine
    Tunnel,
    /// Runs a client on the node
    Session,
    /// Undoes the faults of killed clients
    Janitor,
    /// Caches the answers of kubectl's credential plugin
    Credentials,
}

impl HelperRole {
    /// `faults` is the flag of `chaos-client`. The process must have only one thread.
    pub fn run(self, faults: bool) -> Result<()> {
        let arguments = faults.then_some(FLAG);
        match self {
            Self::Tunnel => tunnel::connect(arguments.as_slice()),
            Self::Session => tunnel::serve(arguments.as_slice()),
            Self::Janitor => janitor(),
            Self::Credentials => Kubectl::print_credentials(),
        }
    }
}

/// Its parent, the container's main process, restarts it. It outlives that parent until nothing is left to undo.
fn janitor() -> Result<()> {
    let main_process = Process::of(parent_id().cast_signed());
    // An orphan's parent is the runtime, which would never exit.
    let namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let main_process = main_process.filter(|parent| namespace(&parent.pid.to_string()) == namespace("self"));
    let pod = HelperPod::enter_node()?;
    // A runtime may kill the container's process group.
    let _ = nix::unistd::setsid();
    if let Some(process) = main_process {
        pod.announce_janitor(process)?;
        reversal::janitor::start(PodApi::of(&pod)?);
    }
    let mut last_alive = Instant::now();
    loop {
        let swept = pending::undo_orphans();
        if main_process.is_some_and(|process| process.alive()) {
            last_alive = Instant::now();
        }
        let lingered = last_alive.elapsed();
        if lingered >= MAX_LINGER || (lingered >= MIN_LINGER && pending::remove_directory()) {
            return swept;
        }
        thread::sleep(SWEEP_PERIOD);
    }
}
