//! Traces one Pod, together with a probe: a process that the helper can ask what the faults look like from inside.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    time::{Duration, Instant},
};

use nix::libc;
use serde::{Deserialize, Serialize};

use super::{
    Helper, Request, clock,
    containers::{pod_cgroups, subdirectories},
    load::WORKER_CGROUPS,
    volumes::VolumePaths,
};
use crate::{
    Error, Result,
    cgroup::{self, CgroupDir},
    fault::{
        intercept::{HeldSync, Interception, Interceptor, Kind, Role, Tally, is_traced},
        volume::Volume,
    },
    process::Process,
};

/// Below the Pod's cgroup, as are those of its containers and of pressure workers.
const SHIM_CGROUP: &str = "shim";
/// Starts the name of the cgroup of CRI-O's monitor of a container.
const MONITOR_PREFIX: &str = "crio-conmon-";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub pod_uid: String,
    pub fault: Interception,
    pub volumes: VolumePaths,
    pub seed: u64,
}

#[derive(Serialize, Deserialize)]
pub enum State {
    NotRunning,
    /// The Pod did not have the fault until now.
    Started,
    /// A new container has run without the fault until now.
    Extended,
    InEffect(Tally),
}

/// What the probe has met.
#[derive(Serialize, Deserialize)]
pub enum Probed {
    Clock { shift_seconds: f64 },
    Volume { name: String, result: DiskResult, was_intercepted: bool },
}

#[derive(Serialize, Deserialize)]
pub struct DiskResult {
    pub write_failed: bool,
    pub sync_failed: bool,
    pub sync_time: Duration,
}

/// The end of a fault.
#[derive(Serialize, Deserialize)]
pub struct Removal {
    pub tally: Tally,
    /// Whether the Pod is still traced, for another fault.
    pub is_shared: bool,
}

struct Session {
    /// Declared first, because it must have detached before anything else waits for the probe.
    interceptor: Interceptor,
    probe: Helper,
    /// The shim, or else the pause process.
    sandbox: Process,
    cgroups: Vec<CgroupDir>,
    /// The names of the traced containers' cgroups. `None` if the Pod's shim is traced, and with it every container.
    containers: Option<BTreeSet<OsString>>,
    pod_uid: String,
    faults: BTreeMap<Kind, Vec<Volume>>,
}

#[derive(Default)]
pub(super) struct TracedPod(Option<Session>);

impl TracedPod {
    pub fn ensure(&mut self, spec: Spec) -> Result<State> {
        self.0.take_if(|session| session.pod_uid != spec.pod_uid || !session.sandbox.alive());
        if self.0.is_none() {
            self.0 = Session::start(&spec.pod_uid)?;
        }
        let (Some(session), kind) = (&mut self.0, spec.fault.kind()) else { return Ok(State::NotRunning) };
        if session.faults.contains_key(&kind) {
            if session.trace_new_processes()? {
                return Ok(State::Extended);
            }
            return Ok(State::InEffect(session.interceptor.tally(kind).map_err(tracing_error)?));
        }
        let volumes = spec.volumes.open()?;
        session.interceptor.add(spec.fault, volumes.clone(), spec.seed).map_err(tracing_error)?;
        session.faults.insert(kind, volumes);
        Ok(State::Started)
    }

    /// Empty if the Pod does not have the fault.
    pub fn probe(&mut self, kind: Kind) -> Result<Vec<Probed>> {
        let Some(Session { interceptor, probe, faults, .. }) = &mut self.0 else { return Ok(Vec::new()) };
        if kind == Kind::ClockJump {
            return Ok(vec![Probed::Clock { shift_seconds: probe.call::<f64>(&Request::ClockBase)? - clock::base()? }]);
        }
        let hits = || interceptor.tally(kind).map(|tally| tally.probe_hits).map_err(tracing_error);
        let probe_volume = |volume: &Volume| {
            let before = hits()?;
            let result = probe.call(&Request::WriteAndSync { directory: volume.directory.clone() })?;
            Ok(Probed::Volume { name: volume.name.clone(), result, was_intercepted: hits()? > before })
        };
        faults.get(&kind).into_iter().flatten().map(probe_volume).collect()
    }

    pub fn held_sync(&self) -> Result<Option<HeldSync>> {
        self.0.as_ref().map_or(Ok(None), |session| session.interceptor.held_sync().map_err(tracing_error))
    }

    pub fn remove(&mut self, kind: Kind) -> Result<Removal> {
        let mut tally = Tally::default();
        if let Some(session) = &mut self.0 {
            session.faults.remove(&kind);
            tally = session.interceptor.remove(kind).map_err(tracing_error)?;
        }
        self.0.take_if(|session| session.faults.is_empty());
        Ok(Removal { tally, is_shared: self.0.is_some() })
    }
}

impl Session {
    /// `None` if the Pod has no sandbox. Tracing the shim catches new containers before their first instruction.
    fn start(pod_uid: &str) -> Result<Option<Self>> {
        let cgroups = pod_cgroups(pod_uid);
        let shims = cgroup::processes(&cgroup::of_node(&cgroups, SHIM_CGROUP));
        let containers = shims.is_empty().then(|| running_containers(&cgroups));
        let sandbox = Process::oldest(shims).or_else(|| Process::oldest(cgroup::processes(&cgroups)));
        let name = cgroups.first().and_then(|pod| pod.path.file_name());
        let (Some(sandbox), Some(name)) = (sandbox, name) else { return Ok(None) };
        let marker = format!("/{}/", name.display());
        let role_of =
            move |thread| role(&fs::read_to_string(format!("/proc/{thread}/cgroup")).unwrap_or_default(), &marker);
        let interceptor = Interceptor::start(role_of).map_err(tracing_error)?;
        let probe = Helper::spawn_on_own_node()?;
        let probe_pid = probe.child.as_ref().map(|child| child.id().cast_signed());
        let (pod_uid, faults) = (pod_uid.to_owned(), BTreeMap::new());
        let session = Self { interceptor, probe, sandbox, cgroups: cgroups.clone(), containers, pod_uid, faults };
        let list = move || cgroup::processes(&cgroups).into_iter().chain(probe_pid).collect();
        session.interceptor.attach(list).map_err(tracing_error)?;
        Ok(Some(session))
    }

    /// Returns whether a container has started. A kubelet's runtime is outside the Pod, and is never traced.
    fn trace_new_processes(&mut self) -> Result<bool> {
        let Some(known) = &mut self.containers else { return Ok(false) };
        let (running, cgroups) = (running_containers(&self.cgroups), self.cgroups.clone());
        if !cgroup::processes(&cgroups).into_iter().all(is_traced) {
            self.interceptor.attach(move || cgroup::processes(&cgroups)).map_err(tracing_error)?;
        }
        let has_new = !running.is_subset(known);
        *known = running;
        Ok(has_new)
    }
}

fn running_containers(pod: &[CgroupDir]) -> BTreeSet<OsString> {
    let mut names = BTreeSet::new();
    for path in pod.iter().flat_map(|pod| subdirectories(&pod.path)) {
        let name = path.file_name().unwrap_or_default().to_owned();
        let group = CgroupDir { controllers: String::new(), path };
        if is_container(&name.to_string_lossy()) && !cgroup::processes(&[group]).is_empty() {
            names.insert(name);
        }
    }
    names
}

/// `group` is a cgroup's path below its Pod's.
fn is_container(group: &str) -> bool {
    group != SHIM_CGROUP && !WORKER_CGROUPS.contains(&group) && !group.starts_with(MONITOR_PREFIX)
}

/// By a thread's `/proc/PID/cgroup`. Beside cgroup v1, a container may stay in the shim's group in some hierarchies.
fn role(cgroups: &str, pod_marker: &str) -> Role {
    let groups: Vec<&str> = cgroups.lines().filter_map(|line| Some(line.split_once(pod_marker)?.1)).collect();
    if groups.is_empty() {
        Role::Probe
    } else if !groups.into_iter().any(is_container) {
        Role::Parent
    } else {
        Role::Target
    }
}

fn tracing_error(error: io::Error) -> Error {
    Error::io("trace the Pod")(error)
}

pub(super) fn count_traced(pod_uid: &str) -> usize {
    cgroup::processes(&pod_cgroups(pod_uid)).into_iter().filter(|pid| is_traced(*pid)).count()
}

/// Fails if this node cannot trace a process.
pub(super) fn check_support() -> Result<()> {
    let is_forbidden = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").is_ok_and(|scope| scope.trim() == "3");
    if cfg!(target_arch = "x86_64") && !is_forbidden {
        return Ok(());
    }
    let how = "it needs x86-64 nodes, and kernel.yama.ptrace_scope below 3";
    Err(Error::lacking("this fault traces a Pod's system calls", how))
}

/// Uses a file without a name, which the Pod cannot see.
pub(super) fn write_and_sync(directory: &Path) -> Result<DiskResult> {
    let created = File::options().write(true).custom_flags(libc::O_TMPFILE).open(directory);
    let mut file = created.map_err(Error::io(format!("create a file in {}", directory.display())))?;
    let is_eio = |error: io::Error| error.raw_os_error() == Some(libc::EIO);
    let (write_failed, start) = (file.write_all(b"probe").is_err_and(is_eio), Instant::now());
    Ok(DiskResult { write_failed, sync_failed: file.sync_data().is_err_and(is_eio), sync_time: start.elapsed() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_are_targets() {
        let of = |group: &str| role(&format!("3:cpu:/trellis/poda/{group}\n0::/trellis/poda/shim\n"), "/poda/");
        assert_eq!(["chaos-io.0.1f2e", "shim", "chaos-io"].map(of), [Role::Target, Role::Parent, Role::Parent]);
        assert_eq!(role("0::/\n", "/poda/"), Role::Probe);
    }
}
