//! `trellis-lab chaos-client --faults`, the process that injects and observes faults inside a node.
//!
//! It reads one [`Request`] per line from stdin and answers each with one line. When stdin closes, it undoes what it
//! has done and exits, so that a fault ends even if the test is killed. Its pipe is not subject to network faults.

mod clock;
pub mod containers;
pub mod echo;
mod files;
pub mod intercept;
pub mod load;
pub mod logs;
mod pending;
pub mod reversal;
pub mod roles;
mod server;
pub mod volumes;

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, SocketAddr},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        LazyLock,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use trellis_proto::patience::stretched;

use self::containers::Containers;
pub use self::server::kernel_boot_id;
pub use self::server::serve;
use super::job::Capture;
use crate::{
    Error, Result,
    backend::{ChaosTarget, context::helpers::node::HelperPod},
    clock::Shared,
    fault::{
        calls::CallerSpec,
        corruption::Corruption,
        intercept::Kind,
        kernel::Feature,
        ports::{Effect, PodPorts},
        shaper::Protocol,
    },
    printable, wait,
};

/// The flag of `chaos-client` that makes it a helper.
const FLAG: &str = "--faults";
const AGENT_PODS_DIRECTORY: &str = "/var/lib/trellis/node-agent/pods";
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// A helper on a frozen node exits later, when the node is resumed.
const EXIT_LIMIT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Returns a `String` that differs after every restart of the node.
    Boot,
    /// Undoes what killed helpers left behind.
    Heal,
    /// Sends up to `count` ICMP echo requests and returns [`echo::Echoes`].
    Echo {
        to: Ipv4Addr,
        count: u32,
        wait: Duration,
    },
    /// Returns the [`crate::client::Fetched`], or `None`.
    Fetch {
        address: SocketAddr,
        request: Box<crate::scenario::Request>,
        limit: Duration,
    },
    /// Freezes containers until the helper exits, and returns the number of frozen processes.
    Freeze(Containers),
    CountFrozen(Containers),
    /// Holds the files outside the volumes that change after this Unix time. Returns one that already has, or `None`.
    WatchFiles {
        pod_uid: String,
        since: i64,
    },
    /// Returns the name and the next bytes, in Base64, of a held file whose container has exited, or `None`.
    ReadLostFile {
        pod_uid: String,
    },
    /// Kills containers, and returns the number of their processes once those have exited.
    Kill(Containers),
    /// Returns a `String` that differs for every network namespace that the Pod has had, or `None` if it has none.
    Sandbox {
        pod_uid: String,
    },
    /// Drops all packets from and to a Pod until the helper exits.
    Isolate {
        pod_uid: String,
    },
    /// Keeps the fault in effect on exactly these Pods, until the helper exits. Succeeds when probes have met the new
    /// faults and the kernel no longer has the old ones.
    SetPortFaults {
        effect: Effect,
        pods: Vec<PodPorts>,
    },
    /// Returns how many packets have met this helper's fault of the Pod's ports.
    CountShaped {
        pod_uid: String,
    },
    /// Sends a probe from a Pod, and returns whether it was refused.
    ProbePort {
        pod_uid: String,
        to: SocketAddr,
        protocol: Protocol,
    },
    /// Returns the addresses of the servers to which a Pod is connected.
    Servers {
        pod_uid: String,
    },
    /// Watches exactly these callers until the helper exits, and returns a `CallerState` for each.
    SetCallers(Vec<CallerSpec>),
    /// Drops the queries to the node's DNS server until the helper exits.
    BlockDns {
        server: Ipv4Addr,
    },
    /// Returns whether the server answered.
    QueryDns {
        server: Ipv4Addr,
    },
    /// Runs a worker process until the helper exits.
    StartLoad(load::Spec),
    /// Returns the worker's [`load::Usage`], or `None` if it has exited.
    MeasureLoad,
    /// Returns whether the worker's cgroup exists.
    HasLoad(load::Spec),
    /// Makes this helper the worker.
    Work(load::Spec),
    /// Returns the wall-clock time of the kernel's boot, in seconds as an `f64`. Setting the clock shifts it.
    ClockBase,
    /// Shifts the wall clock and stops the time services until the helper exits. It is refused on the kernel with this
    /// boot ID.
    JumpClock {
        millis: i64,
        protected_kernel: String,
    },
    /// Fails unless the helper's Pod can reach the API.
    CheckApi,
    /// Fails unless the node can intercept system calls.
    CheckTracing,
    /// Fails unless the node's kernel has the feature.
    CheckKernel(Feature),
    /// Fails unless the volumes are on the node's own disk.
    CheckVolumes(volumes::VolumePaths),
    /// Gives a Pod the fault unless it has it, and returns an [`intercept::State`]. A helper traces one Pod at a time.
    Intercept(intercept::Spec),
    /// Returns a list of [`intercept::Probed`].
    ProbeInterception(Kind),
    /// Returns the traced Pod's `HeldSync`, or `None`.
    HeldSync,
    /// Returns an [`intercept::Removal`].
    EndInterception(Kind),
    /// Returns how many of the Pod's processes have a tracer.
    CountTraced {
        pod_uid: String,
    },
    /// Returns an [`intercept::DiskResult`].
    WriteAndSync {
        directory: PathBuf,
    },
    /// Damages a file of frozen containers, kills them, and returns a description of the damage.
    Corrupt {
        containers: Containers,
        volumes: volumes::VolumePaths,
        corruption: Corruption,
        seed: u64,
    },
    /// Undoes this helper's `Corrupt` and kills the containers, if the file is unchanged. Returns whether it did.
    RestoreFile(Containers),
    /// Starts a search in logs. With `skip`, it begins at the end of that Pod's logs.
    WatchLog {
        query: logs::Query,
        skip: Option<String>,
    },
    /// Returns the next [`logs::Match`], or `None`.
    SearchLog {
        pod_uid: String,
    },
}

#[derive(Serialize, Deserialize)]
enum Reply<T> {
    Done(T),
    Failed(String),
}

/// A running helper. Dropping it makes it undo its faults.
pub struct Helper {
    node: String,
    /// `None` only while it is dropped.
    child: Option<Child>,
    replies: Receiver<String>,
    /// Requests that timed out, whose replies may still arrive.
    abandoned: usize,
    stderr: Capture,
}

impl Helper {
    /// Returns when the helper answers.
    pub fn start(lab: &dyn ChaosTarget, node: &str) -> Result<Self> {
        let mut helper = Self::spawn(lab.client_command(node)?, node)?;
        helper.call::<String>(&Request::Boot)?;
        Ok(helper)
    }

    /// Starts a child of this helper.
    fn spawn_on_own_node() -> Result<Self> {
        let mut client = HelperPod::current().map_or_else(|| Command::new("/proc/self/exe"), |pod| pod.command());
        client.arg("chaos-client");
        Self::spawn(client, "its node")
    }

    /// `client` runs `trellis-lab chaos-client`.
    fn spawn(mut client: Command, node: &str) -> Result<Self> {
        // Its own process group keeps Ctrl-C from it.
        client.arg(FLAG).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = client.spawn().map_err(Error::io(format!("start the fault helper on {node}")))?;
        let (sender, replies) = mpsc::sync_channel(1);
        if let Some(stdout) = child.stdout.take() {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        }
        let stderr = Capture::start(child.stderr.take());
        Ok(Self { node: node.to_owned(), child: Some(child), replies, abandoned: 0, stderr })
    }

    pub fn call<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        self.call_within(request, stretched(ANSWER_LIMIT))
    }

    pub fn call_within<T: DeserializeOwned>(&mut self, request: &Request, limit: Duration) -> Result<T> {
        let what = format!("the fault helper on {}", self.node);
        let failed = |why: String| Error::Format { what: what.clone(), why: printable(why.trim()) };
        let line = serde_json::to_string(request).map_err(|error| failed(error.to_string()))? + "\n";
        if let Some(stdin) = self.child.as_mut().and_then(|child| child.stdin.as_mut()) {
            // If this fails, the helper has exited and its stderr says why.
            let _ = stdin.write_all(line.as_bytes());
        }
        let reply = loop {
            match self.replies.recv_timeout(limit) {
                Ok(_) if self.abandoned > 0 => self.abandoned -= 1,
                Ok(reply) => break reply,
                Err(RecvTimeoutError::Disconnected) => return Err(failed(format!("exited: {}", self.stderr.finish()))),
                Err(RecvTimeoutError::Timeout) => {
                    self.abandoned += 1;
                    return Err(failed(format!("no answer within {limit:?}")));
                }
            }
        };
        match serde_json::from_str(&reply).map_err(|error| failed(error.to_string()))? {
            Reply::Done(value) => Ok(value),
            Reply::Failed(why) => Err(failed(why)),
        }
    }

    /// Like dropping it, but gives it a moment to undo its faults.
    pub fn finish(mut self) {
        drop(self.child.as_mut().and_then(|child| child.stdin.take()));
        while self.replies.recv_timeout(stretched(EXIT_LIMIT)).is_ok() {}
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        drop(child.stdin.take());
        thread::spawn(move || {
            let exited = || !matches!(child.try_wait(), Ok(None));
            // The ssh process of a VM that lost power does not exit.
            if wait::until_true("the helper's exit", stretched(ANSWER_LIMIT), exited).is_err() {
                let _ = child.kill();
                let _ = child.wait();
            }
        });
    }
}

/// Where this node has a directory for each Pod, named by its UID.
fn pods_directory() -> PathBuf {
    HelperPod::current().map_or_else(|| AGENT_PODS_DIRECTORY.into(), |pod| pod.pods_directory)
}

/// Like [`crate::backend::ChaosBackend::require_kernel`], but the nodes of a user's cluster are asked, once for each feature.
pub fn require_kernel(lab: &dyn ChaosTarget, feature: Feature) -> Result<()> {
    static PRESENT: LazyLock<Shared<BTreeSet<Feature>>> = LazyLock::new(Shared::default);
    if lab.remote().is_some() && !PRESENT.lock().contains(&feature) {
        lab.topology().nodes.iter().try_for_each(|node| ask::<()>(lab, &node.name, &Request::CheckKernel(feature)))?;
        PRESENT.lock().insert(feature);
    }
    lab.as_lab().map_or(Ok(()), |lab| lab.require_kernel(feature))
}

/// Sends one request to a helper of its own.
pub fn ask<T: DeserializeOwned>(lab: &dyn ChaosTarget, node: &str, request: &Request) -> Result<T> {
    Helper::spawn(lab.client_command(node)?, node)?.call(request)
}
