//! What a Pod's machine is told, and what it answers.
use super::plan::PodPlan;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The two clocks, as the driver read them: `mono` measures waits, also those that an agent before
/// this one began; `wall` is written into status.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Now {
    /// Monotonic time since the machine's start, or any moment before the Pod's.
    pub mono: Duration,
    /// Wall time.
    pub wall: Timestamp,
}

/// How a container's process ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Exit code; 128 + signal when killed.
    pub code: i32,
    /// The signal that killed it, if one did.
    pub signal: Option<i32>,
    /// The kernel's OOM killer struck in its cgroup.
    pub oom_killed: bool,
    /// When it had started.
    pub started: Option<Timestamp>,
    /// When it ended.
    pub finished: Timestamp,
    /// Its last words (`terminationMessagePath` or log, as the spec says).
    pub message: String,
}

/// Which probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProbeKind {
    /// Decides when the other two begin.
    Startup,
    /// Decides whether traffic may come.
    Readiness,
    /// Decides whether the container is restarted.
    Liveness,
}

impl ProbeKind {
    /// As Kubernetes' events name it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }
}

/// When to repeat the setup of volumes or of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The cause is expected to pass, such as an unreachable control plane.
    Soon,
    /// The cause is likely to stay.
    WithBackoff,
    /// A ConfigMap or Secret has to change, and the driver watches for that.
    OnChange,
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// The object changed (or is seen for the first time).
    Updated(PodPlan),
    /// metadata.deletionTimestamp is set; `grace` runs from now.
    Delete {
        /// metadata.deletionGracePeriodSeconds.
        grace: Duration,
    },
    /// The object is not in the API any more.
    Gone,
    /// Everything the volumes need is in place.
    VolumesReady,
    /// A volume could not be made ready; it is tried again.
    VolumesFailed {
        /// What is wrong, for people.
        message: String,
        /// When.
        retry: Retry,
    },
    /// The shim holds the Pod's namespaces.
    SandboxCreated,
    /// The sandbox could not be made; it is tried again.
    SandboxFailed {
        /// What is wrong, for people.
        message: String,
    },
    /// This node lacks the handler of the Pod's RuntimeClass; the sandbox is tried again.
    HandlerUnavailable {
        /// Names the class and its handler.
        message: String,
    },
    /// The shim died, with everything it held.
    SandboxLost,
    /// A restore is about to replace one of the Pod's volumes.
    Suspend,
    /// A restore has ended, or a ConfigMap or Secret has changed, so a mount that failed may work now.
    VolumesReleased,
    /// netd acknowledged addresses, routes and policy.
    NetworkAttached {
        /// The Pod's addresses.
        addresses: Vec<String>,
    },
    /// The Pod has taken some of its addresses off its interfaces, or put them back.
    AddressesRemoved {
        /// All that are missing now.
        addresses: Vec<String>,
    },
    /// netd refused or cannot be reached; it is tried again.
    NetworkFailed {
        /// What is wrong, for people.
        message: String,
    },
    /// The image is being fetched, and that takes its time.
    Pulling {
        /// Container.
        container: String,
        /// How far it is, for people.
        message: String,
    },
    /// The image is on this node.
    ImageReady {
        /// Container.
        container: String,
        /// `status.containerStatuses[].imageID`.
        image_id: String,
        /// Its STOPSIGNAL, where it has one.
        stop_signal: Option<String>,
    },
    /// The image is not there and could not be fetched.
    ImageFailed {
        /// Container.
        container: String,
        /// ErrImagePull, ErrImageNeverPull, InvalidImageName.
        reason: String,
        /// What is wrong, for people.
        message: String,
    },
    /// The container's process runs.
    Started {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// Runtime's id.
        id: String,
        /// When.
        at: Timestamp,
    },
    /// The postStart hook is over.
    Hooked {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// It did what it should.
        ok: bool,
    },
    /// What the spec refers to is missing or wrong; it is tried again.
    ConfigFailed {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// What is wrong, for people.
        message: String,
        /// When.
        retry: Retry,
    },
    /// A ConfigMap or Secret that the container waits for has changed.
    ConfigChanged {
        /// Container.
        container: String,
    },
    /// The hook that [`Effect::PreStop`] started has ended or run out of time.
    PreStopEnded {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
    },
    /// The preStop hook is over, and the stop signal sent.
    Asked {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
    },
    /// SIGKILL could not be sent; it is tried again.
    KillFailed {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// What is wrong, for people.
        message: String,
    },
    /// The runtime could not start it: counts as an exit with code 128.
    StartFailed {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// What is wrong, for people.
        message: String,
    },
    /// The container's process ended.
    Exited {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// Runtime's id: the exit may be told before the start.
        id: String,
        /// How.
        exit: Exit,
    },
    /// A probe crossed its threshold.
    Probe {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// Which probe.
        kind: ProbeKind,
        /// Which way.
        healthy: bool,
        /// What the last try said.
        message: String,
    },
    /// netd let go of the Pod.
    NetworkDetached,
    /// Processes, mounts, cgroups and files are gone.
    CleanedUp,
    /// The object is out of the API (or another one bears its name).
    ApiDeleted,
    /// The teardown's present step failed; it is tried again.
    TeardownFailed {
        /// What is wrong, for people.
        message: String,
    },
    /// Images were brought to the node: one that could not be had may be among them.
    ImagesImported,
    /// It exceeds a disk limit of its own.
    Evicted {
        /// Why, for people.
        message: String,
    },
    /// The node does not admit the Pod.
    Rejected {
        /// The Pod's `status.reason`.
        reason: &'static str,
        /// The cause, for its `status.message`.
        message: String,
    },
    /// The node is short of a resource that it uses.
    EvictedForPressure {
        /// Why, for people.
        message: String,
        /// The most time that it gets to stop.
        grace: Duration,
    },
    /// A deadline may have come.
    Tick,
}

/// SIGTERM (or the image's stop signal) or SIGKILL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopKind {
    /// preStop hook first, then the image's stop signal.
    Ask {
        /// The time that the hook may take; zero skips it.
        grace: Duration,
    },
    /// SIGKILL.
    Kill,
}

/// What to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Make all volumes ready.
    PrepareVolumes,
    /// Start the shim.
    CreateSandbox,
    /// Hand the netns to netd and await its acknowledgement.
    AttachNetwork,
    /// See that the image is here.
    EnsureImage {
        /// Container.
        container: String,
    },
    /// Create and start a container.
    Start {
        /// Container.
        container: String,
        /// Which start of it: 0 is the first.
        attempt: u32,
    },
    /// Run the postStart hook.
    PostStart {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
    },
    /// Run the preStop hook of a sidecar whose stop signal comes later.
    PreStop {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// The time that the hook may take.
        grace: Duration,
    },
    /// Signal a running container.
    Stop {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// How.
        kind: StopKind,
    },
    /// Begin probing a container with this probe.
    StartProbe {
        /// Container.
        container: String,
        /// Which start of it.
        attempt: u32,
        /// Which probe.
        kind: ProbeKind,
    },
    /// End the probes of a container.
    StopProbes {
        /// Container.
        container: String,
        /// Readiness too. While a container is only asked to stop it goes on: traffic is to leave it
        /// when it says so.
        readiness: bool,
    },
    /// Tell netd that the Pod goes.
    DetachNetwork,
    /// Remove processes, mounts, cgroups, files.
    Cleanup {
        /// A finished Pod's logs stay until it is deleted.
        keep_logs: bool,
        /// A Pod that goes on in another sandbox has its emptyDirs as they were.
        keep_volumes: bool,
    },
    /// Take the object out of the API with grace 0.
    DeleteFromApi,
    /// Write what must survive the agent's death, before the effects that follow.
    Persist {
        /// It must also survive a power cut, or a container or Pod that has finished would run again.
        sync: bool,
    },
    /// The status may have changed.
    ReportStatus,
    /// Tell people.
    Note(Note),
    /// This Pod is over; its worker ends.
    Finished,
}

pub use trellis_model::note::Note;
