//! The sandbox: shim, network, and their removal.
use super::{
    super::{
        backoff::Backoff,
        event::{Event, Note},
        machine::{ShimContainer, ShimReport},
    },
    Step, cni, dns,
    foreign::{self, Unwanted},
    user_namespace,
};
use crate::{
    context::Context,
    runtime::{
        etc,
        shim::{self, Shim},
        spec::{capabilities, resources},
        userns::ranges,
    },
    state::{
        mailbox::{Mailbox, Message},
        persist::{Kept, PodDir, read_kept},
    },
    volume,
};
use k8s_openapi::api::core::v1::Pod;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};
use trellis_atomic_file::ignore_missing;
use trellis_model::validate::dotted_sysctl;
use trellis_sandbox::{
    Cleanup,
    cgroup::{CgroupRoot, Cgroups},
    cleanup as remove_leftovers,
};
pub use trellis_shim_protocol::launch::cgroup_path;
use trellis_shim_protocol::{ContainerState, Exit, Happening, Moment, Phase, SOCKET, SandboxConfig, SandboxState};

/// How long processes and cgroups may take to vanish.
const VANISH_WITHIN: Duration = Duration::from_secs(10);
/// The format of a shim's state file that this build reads.
const STATE_VERSION: u32 = 1;
/// Between two looks at a shim whose event stream broke.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Added to the Pod's memory limit on a node that cannot protect the shim with `oom_score_adj`. A container then
/// reaches its own limit first, and the OOM killer picks a process in it.
const SHIM_MEMORY_BYTES: u64 = 8 << 20;

/// The limits of the Pod's cgroup, which also holds its shim.
pub(crate) fn pod_limits(pod: &Pod) -> trellis_shim_protocol::CgroupLimits {
    let mut limits = resources::pod_cgroup(pod);
    if !capabilities::AVAILABLE.contains(&oci_spec::runtime::Capability::SysResource) {
        limits.memory_bytes = limits.memory_bytes.map(|bytes| bytes.saturating_add(SHIM_MEMORY_BYTES));
    }
    limits
}

/// Starts the shim. What an earlier one left is removed first.
pub async fn create(step: Step) -> Event {
    match launch(&step).await {
        Ok(()) => Event::SandboxCreated,
        Err(message) => Event::SandboxFailed { message },
    }
}

async fn launch(step: &Step) -> Result<(), String> {
    etc::check_hostname(&step.pod)?;
    // Before a start slot is taken: this may wait for netd.
    if step.host_network() {
        dns::write_etc(step, &step.pod_ips()).await?;
    }
    let _slot = step.ctx.starts.acquire().await.map_err(|_| "the node agent is shutting down")?;
    // The shim makes its folder before all else, and it is removed after all else: without it there
    // is nothing to look for.
    if step.ctx.shim_dir(step.uid()).exists() {
        remove(&step.ctx, step.uid()).await?;
    }
    step.ctx.cni.publish_list();
    let config = config(step);
    let ids = user_namespace::ids(step).await.map_err(|error| error.to_string())?;
    let containers = step.pod.spec.as_ref().map_or(&[][..], |spec| &spec.containers);
    let launched = Shim::launch(&step.ctx.shim_program, config, ids).await;
    launched.map(drop).map_err(|error| resources::start_failure(&error, containers))
}

fn config(step: &Step) -> SandboxConfig {
    let uid = step.uid();
    let spec = step.pod.spec.clone().unwrap_or_default();
    let host_network = step.host_network();
    let mut config = SandboxConfig::new(uid, step.ctx.shim_dir(uid), &cgroup_path(uid));
    config.cgroup_root = step.ctx.cgroup_root.clone();
    config.pod_namespace = step.namespace().to_owned();
    config.pod_name = step.pod.metadata.name.clone().unwrap_or_default();
    config.filters = Some(step.ctx.run_dir.join("agent").join("filters"));
    config.hostname = if host_network { String::new() } else { etc::hostname(&step.pod) };
    config.limits = pod_limits(&step.pod);
    config.host_network = host_network;
    config.host_ipc = spec.host_ipc.unwrap_or(false);
    config.host_pid = spec.host_pid.unwrap_or(false);
    config.share_pid = spec.share_process_namespace.unwrap_or(false);
    let sysctls = spec.security_context.and_then(|c| c.sysctls).unwrap_or_default();
    config.sysctls = sysctls.into_iter().map(|s| (dotted_sysctl(&s.name), s.value)).collect::<BTreeMap<_, _>>();
    config
}

/// Hands the netns to netd, runs the CNI plugins, and writes what depends on the addresses.
pub async fn attach(step: Step) -> Event {
    match attach_network(&step).await {
        Ok(addresses) => Event::NetworkAttached { addresses },
        Err(error) => Event::NetworkFailed { message: error.to_string() },
    }
}

async fn attach_network(step: &Step) -> anyhow::Result<Vec<String>> {
    let fds = step.shim.netns().await?;
    let reply = step.ctx.netd.attach(step.attach_request(), fds).await?;
    cni::add(step, &reply).await?;
    // Attached once more, under containers that run: what they wrote into these files is theirs.
    let is_written = reply.addresses == step.addresses && step.dir.etc().join("hostname").exists();
    if !is_written {
        dns::write_etc(step, &reply.addresses).await.map_err(anyhow::Error::msg)?;
    }
    Ok(reply.addresses)
}

/// Tells the CNI plugins, and then netd, that the Pod goes.
pub async fn detach(step: Step) -> Event {
    if let Err(error) = cni::delete(&step).await {
        return Event::TeardownFailed { message: error.to_string() };
    }
    match step.ctx.netd.detach(step.uid()).await {
        Ok(()) => Event::NetworkDetached,
        Err(error) => Event::TeardownFailed { message: error.to_string() },
    }
}

/// Ends the shim and removes all that the Pod had on this node; a finished Pod's logs and state
/// stay until it is deleted, and volumes where the Pod goes on in another sandbox.
pub async fn cleanup(step: Step, keep_logs: bool, keep_volumes: bool) -> Event {
    let failed = |message: String| Event::TeardownFailed { message };
    if let Err(message) = remove(&step.ctx, step.uid()).await {
        return failed(message);
    }
    if !keep_volumes && let Err(error) = step.ctx.csi.unmount_all(step.uid()).await {
        return failed(format!("cannot unmount a volume: {error}"));
    }
    let dir = step.dir.clone();
    let memory = volume::memory_dir(&step.ctx.run_dir, step.uid());
    let removed = tokio::task::spawn_blocking(move || {
        if !keep_volumes {
            step.ctx.kubelet.remove(step.uid()).map_err(std::io::Error::other)?;
        }
        remove_files(&dir, &memory, keep_logs, keep_volumes)
    });
    match removed.await {
        Ok(Ok(())) => Event::CleanedUp,
        Ok(Err(error)) => failed(format!("removing the Pod's files: {error}")),
        Err(_) => failed("the node agent is shutting down".into()),
    }
}

fn remove_files(dir: &PodDir, memory: &Path, keep_logs: bool, keep_volumes: bool) -> std::io::Result<()> {
    if !keep_volumes {
        volume::local::remove(&dir.volumes())?;
        volume::local::remove(memory)?;
    }
    for folder in [dir.containers(), dir.etc()] {
        volume::local::remove(&folder)?;
    }
    let id_range = (!keep_volumes).then(|| ranges::record(dir.path()));
    for file in id_range.into_iter().chain([dir.shim_state()]) {
        ignore_missing(std::fs::remove_file(file))?;
    }
    if keep_logs {
        return Ok(());
    }
    crate::state::log_layout::remove(dir)?;
    volume::local::remove(dir.path())
}

/// Ends a shim, if there is one, and removes its processes, mounts, cgroup and folder.
pub async fn remove(ctx: &Context, uid: &str) -> Result<(), String> {
    let dir = ctx.shim_dir(uid);
    if dir.exists()
        && let Err(error) = Shim::at(&dir).shutdown().await
    {
        // It may hang; what follows kills it by its cgroup.
        tracing::warn!(uid, %error, "the shim did not shut down; killing it");
    }
    let what = Cleanup {
        cgroup_root: CgroupRoot::parse(&ctx.cgroup_root),
        cgroup_path: cgroup_path(uid),
        dirs: vec![dir],
        within: VANISH_WITHIN,
    };
    let done = tokio::task::spawn_blocking(move || remove_leftovers(&what).map_err(|e| e.to_string()));
    let cleaned = done.await.map_err(|e| e.to_string())??;
    tracing::debug!(uid, ?cleaned, "sandbox removed");
    // For an orphan, which is not detached first.
    let pod_dir = PodDir::new(&ctx.data_dir, uid);
    let warn = |warning: trellis_cni::Warning| tracing::warn!(uid, "{}", warning.message);
    ctx.cni.delete(pod_dir.path(), &warn).await.map_err(|error| error.to_string())
}

/// Whom to ask what a Pod's shim holds.
pub struct Inquiry<'a> {
    /// The shim.
    pub shim: &'a Shim,
    /// Its Pod.
    pub pod: &'a Pod,
    /// The Pod's folder.
    pub dir: &'a PodDir,
    /// What the Pods' cgroups are below.
    pub cgroup_root: &'a str,
    /// Changes when the Pod is to go.
    pub unwanted: Unwanted,
    /// Where people are told.
    pub tell: &'a (dyn Fn(Note) + Send + Sync),
}

/// What a living shim holds, or a dead one has left of exits; `None` when there is neither.
/// Containers that were made and never started are deleted: their start did not happen.
///
/// A shim that cannot be asked now (no descriptor is free, the machine stalls) is asked again: taken
/// for dead, its Pod would be killed. Once `unwanted`, the Pod goes anyway: a failure is enough then.
pub async fn report(inquiry: Inquiry<'_>, ids: &mut HashMap<String, (String, u32)>) -> Option<ShimReport> {
    let Inquiry { shim, pod, dir, cgroup_root, mut unwanted, tell } = inquiry;
    let (mut pause, mut told) = (Backoff::step(), false);
    let state = loop {
        let wait = match shim.state().await {
            Ok(state) => break state,
            Err(error) if error.is_gone() => return last_words(shim, pod, dir).await,
            Err(error) if unwanted.borrow().is_some() => {
                tracing::error!(%error, "the shim of a deleted Pod does not respond; treating it as dead");
                if error.is_other_version() {
                    foreign::end(cgroup_root, pod.metadata.uid.as_deref().unwrap_or_default(), &unwanted).await;
                }
                return None;
            }
            Err(error) if error.is_other_version() => {
                if !std::mem::replace(&mut told, true) {
                    tell(foreign::note(&error.to_string()));
                }
                foreign::ASK_AGAIN
            }
            Err(error) => {
                let wait = pause.advance();
                tracing::warn!(%error, ?wait, "the shim does not respond; retrying");
                wait
            }
        };
        // Either way it is asked again: whether time is over, or the Pod is to go.
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            Ok(_) = unwanted.wait_for(Option::is_some) => {}
        }
    };
    let mut report = ShimReport::default();
    let mut held = HashSet::new();
    for c in &state.containers {
        if c.phase == Phase::Created {
            if let Err(error) = shim.delete(c.id.clone()).await {
                tracing::warn!(id = c.id, %error, "cannot delete a container that was never started");
                held.insert(c.id.as_str());
            }
            continue;
        }
        held.insert(c.id.as_str());
        let message = match &c.exit {
            Some(exit) => crate::pod::termination_message::of_state(pod, dir, c, exit.code),
            None => String::new(),
        };
        if let Some(found) = shim_container(c, message) {
            ids.insert(found.id.clone(), (found.name.clone(), found.attempt));
            report.containers.push(found);
        }
    }
    remove_layers(dir, &held);
    Some(report)
}

/// Removes, in the background, the writable layers of containers that the shim does not hold: the agent
/// before this one was killed when it had deleted the container and not yet its layer.
fn remove_layers(dir: &PodDir, held: &HashSet<&str>) {
    let all = std::fs::read_dir(dir.containers()).into_iter().flatten().flatten();
    let left: Vec<_> = all.filter(|e| !e.file_name().to_str().is_some_and(|id| held.contains(id))).collect();
    if !left.is_empty() {
        tokio::task::spawn_blocking(move || left.iter().for_each(|e| drop(trellis_sandbox::remove_tree(&e.path()))));
    }
}

/// Is there somebody behind a shim's socket, though he may not answer now?
pub(crate) async fn listens(dir: &Path) -> bool {
    match tokio::net::UnixStream::connect(dir.join(SOCKET)).await {
        Ok(_) => true,
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused),
    }
}

/// The exits that a dead shim had seen: nobody else knows them if the agent was away.
async fn last_words(shim: &Shim, pod: &Pod, dir: &PodDir) -> Option<ShimReport> {
    let mut known = left(shim.state_file()).await;
    if known.is_empty() {
        // `end-pods` has shut the shim down, whether or not a reboot followed.
        known = left(dir.shim_state()).await;
    }
    let containers = known.into_iter().filter(|c| c.exit.is_some()).filter_map(|c| {
        let message = crate::pod::termination_message::of_state(pod, dir, &c, c.exit.as_ref().map_or(0, |e| e.code));
        shim_container(&c, message)
    });
    let containers: Vec<_> = containers.collect();
    (!containers.is_empty()).then_some(ShimReport { containers, dead: true })
}

/// The containers of the state file that a dead shim has left; none where it cannot be read.
async fn left(path: PathBuf) -> Vec<ContainerState> {
    let read = tokio::task::spawn_blocking(move || read_kept::<SandboxState>(&path)).await;
    match read {
        Ok(Kept::Whole(state)) if state.version == STATE_VERSION => state.containers,
        Ok(Kept::Whole(state)) => {
            tracing::warn!(
                version = state.version,
                "the state of a dead shim has an unknown format; its containers' exit codes are lost"
            );
            Vec::new()
        }
        Ok(Kept::Broken(why)) => {
            tracing::warn!(why, "the state of a dead shim cannot be read; its containers' exit codes are lost");
            Vec::new()
        }
        Ok(Kept::Missing) | Err(_) => Vec::new(),
    }
}

/// The exit of the containers that died with their shim, if the OOM killer killed it. It can where it has no
/// protection (no CAP_SYS_RESOURCE) and files in memory fill the Pod's limit.
fn oom_exit(cgroup_root: &str, uid: &str) -> Option<Exit> {
    let cgroups = Cgroups::detect(&CgroupRoot::parse(cgroup_root)).ok()?;
    let pod = cgroups.group(&cgroup_path(uid));
    let shim = if cgroups.is_v2() { pod.child("shim") } else { pod };
    let wall_nanos = u64::try_from(jiff::Timestamp::now().as_nanosecond()).ok()?;
    let at = Moment { wall_nanos, ..Moment::default() };
    (shim.oom_kills() > 0).then_some(Exit { code: 137, signal: Some(9), oom_killed: true, at })
}

/// Tells the worker of every exit, whatever happens to the stream; returns when the shim is gone.
pub(crate) async fn follow(shim: Shim, tx: Mailbox, cgroup_root: String, uid: String) {
    let mut after = 0;
    loop {
        match shim.events(after).await {
            Ok(mut stream) => {
                // The shim keeps a bounded number of events; its state has every exit.
                if tell_exits(&shim, &tx).await.is_err() {
                    return;
                }
                while let Ok(Some(event)) = stream.next_event().await {
                    after = event.sequence;
                    if let Happening::Exited(exit) = event.what
                        && tx.send(Message::ShimExit(event.id, exit)).await.is_err()
                    {
                        return;
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "following a shim"),
        }
        match shim.state().await {
            Err(error) if error.is_gone() => {
                // What it had seen last may not have been told.
                let oom = oom_exit(&cgroup_root, &uid);
                for c in left(shim.state_file()).await {
                    if let Some(exit) = c.exit.or_else(|| oom.clone().filter(|_| c.phase == Phase::Running))
                        && tx.send(Message::ShimExit(c.id, exit)).await.is_err()
                    {
                        return;
                    }
                }
                drop(tx.send(Message::Event(Event::SandboxLost)).await);
                return;
            }
            _ => tokio::time::sleep(LOOK_AGAIN).await,
        }
    }
}

async fn tell_exits(shim: &Shim, tx: &Mailbox) -> Result<(), ()> {
    let Ok(state) = shim.state().await else { return Ok(()) };
    for c in state.containers {
        if let Some(exit) = c.exit {
            tx.send(Message::ShimExit(c.id, exit)).await.map_err(|_| ())?;
        }
    }
    Ok(())
}

/// A container of a shim's state, for the machine.
pub(crate) fn shim_container(state: &trellis_shim_protocol::ContainerState, message: String) -> Option<ShimContainer> {
    let (name, attempt) = shim::labels(state)?;
    if state.phase == trellis_shim_protocol::Phase::Created {
        return None;
    }
    Some(ShimContainer {
        name,
        attempt,
        id: state.id.clone(),
        started: state.started_at.map(shim::wall),
        exit: state.exit.as_ref().map(|e| shim::exit(e, state.started_at, message)),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::runtime::fake_shim::{hello, serve};
    use std::sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    };
    use tokio::sync::watch;
    use trellis_shim_protocol::{ErrorCode, Moment, Reply, Request};

    fn state() -> SandboxState {
        SandboxState {
            version: STATE_VERSION,
            pod_uid: "u".into(),
            shim_pid: 1,
            started_at: Moment::default(),
            last_event: 0,
            containers: Vec::new(),
        }
    }

    /// A shim that fails the first `failures` questions for its state.
    fn ailing(dir: &Path, failures: u32) -> Arc<AtomicU32> {
        let asked = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&asked);
        serve(dir, move |request| match request {
            Request::Hello { .. } => hello(),
            _ if count.fetch_add(1, Ordering::Relaxed) < failures => {
                Reply::Error { code: ErrorCode::Failed, message: "too many open files".into() }
            }
            _ => Reply::State(Box::new(state())),
        });
        asked
    }

    async fn reported(dir: &Path, unwanted: bool) -> Option<ShimReport> {
        let (_wanted, unwanted) = watch::channel(unwanted.then_some(Duration::ZERO));
        asked(dir, unwanted, &|_| {}).await
    }

    async fn asked(dir: &Path, unwanted: Unwanted, tell: &(dyn Fn(Note) + Send + Sync)) -> Option<ShimReport> {
        let (shim, pod, dir) = (&Shim::at(dir), &Pod::default(), &PodDir::new(dir, "u"));
        report(Inquiry { shim, pod, dir, cgroup_root: "own", unwanted, tell }, &mut HashMap::new()).await
    }

    #[tokio::test]
    async fn a_shim_of_another_release_is_told_of_once_and_its_pod_can_go() {
        let dir = tempfile::tempdir().unwrap();
        let greeted = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&greeted);
        serve(dir.path(), move |request| {
            assert!(matches!(request, Request::Hello { .. }), "{request:?}");
            count.fetch_add(1, Ordering::Relaxed);
            Reply::Error { code: ErrorCode::Unsupported, message: "this shim speaks version 9, not [1]".into() }
        });
        let told = Mutex::new(Vec::new());
        let (going, unwanted) = watch::channel(None);
        let tell = |note: Note| told.lock().unwrap().push(note);
        let found = asked(dir.path(), unwanted, &tell);
        tokio::pin!(found);
        // Longer than many tries of one that only stumbles.
        let early = tokio::time::timeout(Duration::from_secs(2), &mut found).await;
        assert!(early.is_err(), "its Pod is neither adopted nor given up: {early:?}");
        assert_eq!(greeted.load(Ordering::Relaxed), 1);
        going.send_replace(Some(Duration::from_secs(30)));
        let gone = tokio::time::timeout(foreign::ASK_AGAIN / 2, found).await.unwrap();
        assert!(gone.is_none(), "taken for dead at once");
        let told = told.lock().unwrap();
        assert_eq!(told.len(), 1);
        assert!(told[0].message.contains("speaks version 9") && told[0].message.contains("Delete the Pod"));
    }

    #[tokio::test]
    async fn a_shim_that_fails_to_answer_is_asked_again() {
        let dir = tempfile::tempdir().unwrap();
        let asked = ailing(dir.path(), 2);
        assert!(listens(dir.path()).await);
        let found = reported(dir.path(), false).await.unwrap();
        assert_eq!((found.dead, asked.load(Ordering::Relaxed)), (false, 3));
    }

    #[tokio::test]
    async fn layers_that_an_agent_left_behind_are_removed() {
        let data = tempfile::tempdir().unwrap();
        let dir = PodDir::new(data.path(), "u");
        for id in ["a.0.x", "a.1.x"] {
            std::fs::create_dir_all(dir.containers().join(id).join("upper/etc")).unwrap();
        }
        remove_layers(&dir, &HashSet::from(["a.1.x"]));
        let gone = async {
            while dir.containers().join("a.0.x").exists() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), gone).await.unwrap();
        assert!(dir.containers().join("a.1.x/upper/etc").exists());
    }

    #[test]
    fn a_cleanup_leaves_what_the_pod_goes_on_with() {
        for (keep_logs, keep_volumes, left) in [
            (true, true, [true, true, true, false, false]),
            (true, false, [false, false, true, false, false]),
            (false, false, [false; 5]),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (dir, memory) = (PodDir::new(root.path(), "u"), root.path().join("memory"));
            let all =
                [dir.volumes().join("v"), memory.join("v"), dir.log("c", 0), dir.containers().join("c"), dir.etc()];
            all.iter().for_each(|f| std::fs::create_dir_all(f).unwrap());
            remove_files(&dir, &memory, keep_logs, keep_volumes).unwrap();
            assert_eq!(all.map(|f| f.exists()), left, "logs: {keep_logs}, volumes: {keep_volumes}");
        }
    }

    #[tokio::test]
    async fn a_pod_that_is_to_go_waits_for_no_shim() {
        let dir = tempfile::tempdir().unwrap();
        let asked = ailing(dir.path(), u32::MAX);
        assert!(reported(dir.path(), true).await.is_none());
        assert_eq!(asked.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn where_nobody_listens_nobody_is_asked_again() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!listens(dir.path()).await);
        assert!(reported(dir.path(), false).await.is_none());
        // A killed shim leaves its socket. This one never listens, because another test's child could inherit it.
        tokio::net::UnixSocket::new_stream().unwrap().bind(dir.path().join(SOCKET)).unwrap();
        assert!(!listens(dir.path()).await);
        assert!(reported(dir.path(), false).await.is_none());
    }
}
