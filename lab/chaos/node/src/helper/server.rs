//! The helper's side of the conversation.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
};

use serde_json::{Value, json};

use super::{
    Reply, Request, clock, containers, echo,
    files::WrittenFiles,
    intercept::{self, TracedPod},
    load::{self, Worker},
    logs::{LogSearch, log_directory},
    pending::{self, Pending, Undo},
};
use crate::{
    Error, Result,
    fault::{
        calls::{self, Callers, Origin},
        corruption::Original,
        isolation,
        ports::{self, PortFaults, dns},
    },
    helper::reversal::janitor,
    netns,
};

#[derive(Default)]
struct Server {
    pending: Pending,
    worker: Option<Worker>,
    ports: PortFaults,
    callers: Callers,
    /// The UIDs of the Pods that have an [`Undo::ReleaseNat`].
    caller_pods: BTreeSet<String>,
    traced: TracedPod,
    dns: Option<dns::Blocked>,
    original: Option<Original>,
    log_search: Option<LogSearch>,
    files: WrittenFiles,
}

/// Runs the helper until stdin closes.
pub fn serve() -> Result<()> {
    let mut server = Server::default();
    for line in io::stdin().lines().map_while(Result::ok) {
        let invalid = |error: serde_json::Error| Error::format("the request", error);
        let reply = match serde_json::from_str(&line).map_err(invalid).and_then(|request| server.handle(request)) {
            Ok(value) => Reply::Done(value),
            Err(error) => Reply::Failed(error.to_string()),
        };
        // If the reader is gone, stdin closes too.
        let _ = writeln!(io::stdout(), "{}", json!(reply));
    }
    // The proxies need NAT to close their connections.
    drop(server.callers);
    server.pending.undo()
}

impl Server {
    fn handle(&mut self, request: Request) -> Result<Value> {
        Ok(match request {
            Request::Boot => json!(boot()?),
            Request::Heal => json!(pending::undo_everything()?),
            Request::Echo { to, count, wait } => json!(echo::send(to, count, wait)?),
            Request::Fetch { address, request, limit } => json!(crate::client::fetch(address, &request, limit)),
            Request::Freeze(containers) => {
                self.pending.remember(&Undo::Thaw(containers.clone()))?;
                containers.freeze()?;
                json!(containers.count_frozen())
            }
            Request::CountFrozen(containers) => json!(containers.count_frozen()),
            Request::WatchFiles { pod_uid, since } => {
                json!(self.files.watch_pod(pod_uid, since).map_err(Error::io("watch a container's files"))?)
            }
            Request::ReadLostFile { pod_uid } => {
                json!(self.files.read_lost(&containers::running(&pod_uid)).map_err(Error::io("save all lost files"))?)
            }
            Request::Kill(containers) => json!(containers.kill()?),
            Request::Sandbox { pod_uid } => {
                // The kernel reuses the number of a namespace at once.
                let shim = containers::process_in_pod_network(&pod_uid).and_then(crate::process::Process::of);
                json!(shim.map(|shim| format!("{shim:?}")))
            }
            Request::Isolate { pod_uid } => {
                let pid = pod_process(&pod_uid)?;
                self.pending.remember(&Undo::Reconnect { pod_uid })?;
                json!(netns::inside(pid, isolation::isolate)?)
            }
            Request::SetPortFaults { effect, pods } => {
                json!(self.ports.set(effect, pods, containers::process_in_pod_network)?)
            }
            Request::CountShaped { pod_uid } => json!(self.ports.shaped_packets(&pod_uid)),
            Request::ProbePort { pod_uid, to, protocol } => {
                json!(netns::inside(pod_process(&pod_uid)?, move || Ok(ports::is_refused(to, protocol)))?)
            }
            Request::Servers { pod_uid } => json!(netns::inside(pod_process(&pod_uid)?, calls::servers)?),
            Request::SetCallers(specs) => {
                for spec in &specs {
                    if let Origin::Pod { uid, .. } = &spec.origin
                        && !self.caller_pods.contains(uid)
                    {
                        self.pending.remember(&Undo::ReleaseNat { pod_uid: uid.clone() })?;
                        self.caller_pods.insert(uid.clone());
                    }
                }
                json!(self.callers.set(specs, containers::process_in_pod_network))
            }
            Request::BlockDns { server } => {
                self.dns = Some(dns::block(server)?);
                Value::Null
            }
            Request::QueryDns { server } => json!(dns::answers(server)),
            Request::StartLoad(spec) => {
                self.pending.remember(&Undo::EndLoad(spec.clone()))?;
                self.worker = Some(Worker::start(spec)?);
                Value::Null
            }
            Request::MeasureLoad => json!(self.worker.as_ref().and_then(Worker::usage)),
            Request::HasLoad(spec) => json!(spec.cgroups().iter().any(|dir| dir.path.exists())),
            Request::Work(spec) => json!(load::work(&spec)?),
            Request::ClockBase => json!(clock::base()?),
            Request::JumpClock { millis, protected_kernel } => {
                clock::require_own_kernel(&protected_kernel)?;
                let services = clock::TimeServices::running()?;
                let base = clock::base()?;
                self.pending.remember(&Undo::RestoreClock {
                    base,
                    protected_kernel: protected_kernel.clone(),
                    services: services.clone(),
                })?;
                services.stop()?;
                json!(clock::set_base(base + millis as f64 / 1e3, &protected_kernel)?)
            }
            Request::CheckApi => json!(janitor::check_api()?),
            Request::CheckTracing => json!(intercept::check_support()?),
            Request::CheckKernel(feature) => json!(feature.require()?),
            Request::CheckVolumes(volumes) => volumes.open().map(|_| Value::Null)?,
            Request::Intercept(spec) => json!(self.traced.ensure(spec)?),
            Request::ProbeInterception(kind) => json!(self.traced.probe(kind)?),
            Request::HeldSync => json!(self.traced.held_sync()?),
            Request::EndInterception(kind) => json!(self.traced.remove(kind)?),
            Request::CountTraced { pod_uid } => json!(intercept::count_traced(&pod_uid)),
            Request::WriteAndSync { directory } => json!(intercept::write_and_sync(&directory)?),
            Request::Corrupt { containers, volumes, corruption, seed } => {
                let failed = |why: String| Error::format("cannot corrupt a file", why);
                if containers.count_frozen() == 0 {
                    return Err(failed("the Pod's containers have just stopped or restarted".to_owned()));
                }
                let damaged = corruption.apply(&volumes.open()?, seed).map_err(|error| failed(error.to_string()))?;
                containers.kill()?;
                self.original = damaged.original;
                json!(damaged.description)
            }
            Request::RestoreFile(containers) => {
                let Some(original) = self.original.take() else { return Ok(json!(false)) };
                self.pending.remember(&Undo::Thaw(containers.clone()))?;
                containers.freeze()?;
                let is_restored = original.restore().map_err(Error::io("restore the damaged file"))?;
                if is_restored {
                    containers.kill()?;
                }
                containers.thaw()?;
                json!(is_restored)
            }
            Request::WatchLog { query, skip } => {
                let invalid = |error: regex::Error| Error::format("pattern", error);
                let search = self.log_search.insert(LogSearch::new(query).map_err(invalid)?);
                if let Some(pod_uid) = skip {
                    search.skip_to_end(&log_directory(&pod_uid));
                }
                Value::Null
            }
            Request::SearchLog { pod_uid } => {
                json!(self.log_search.as_mut().and_then(|search| search.next_match(&log_directory(&pod_uid))))
            }
        })
    }
}

fn pod_process(pod_uid: &str) -> Result<i32> {
    containers::process_in_pod_network(pod_uid)
        .ok_or_else(|| Error::format(format!("Pod {pod_uid}"), "it has no process in a network namespace of its own"))
}

pub fn kernel_boot_id() -> Result<String> {
    const PATH: &str = "/proc/sys/kernel/random/boot_id";
    Ok(fs::read_to_string(PATH).map_err(Error::io(PATH))?.trim().to_owned())
}

/// The nodes of a namespace lab share a kernel, but each boot has its own init process.
fn boot() -> Result<String> {
    Ok(format!("{} {:?}", kernel_boot_id()?, crate::process::Process::of(1)))
}
