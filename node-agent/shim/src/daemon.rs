//! From the agent's child to a detached shim inside the Pod's namespaces.
//!
//! The started process reads the configuration, makes the Pod's cgroup, moves into its child
//! `shim` (away from the agent's), forks the shim proper into a PID namespace, and ends with 0
//! when that one says that it listens. Errors before that go to standard error, to the agent.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Component, Path, PathBuf};

use nix::sched::CloneFlags;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::mount::MountFlags;
use trellis_sandbox::cgroup::{Cgroup, CgroupRoot, Cgroups, Limits};
use trellis_sandbox::{SandboxError, mounts, netns, pause, process};
use trellis_shim_protocol::userns::IdRange;
use trellis_shim_protocol::{SANDBOX, SHIM_LOG, SandboxConfig};

use crate::server::{Shim, Surface};
use crate::state;
use crate::userns::UserNamespace;

/// A configuration is a few kilobytes; sysctls and names bound it.
const MAX_CONFIG_BYTES: u64 = 256 * 1024;

/// Why the shim did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration on standard input.
    #[error("its configuration is not valid: {0}")]
    Config(String),
    /// A file or folder of the shim.
    #[error("{what} {path}: {source}")]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    /// The kernel refused.
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The forked shim ended early; it has said why on standard error.
    #[error("the sandbox of pod {0} could not be set up")]
    Child(String),
}

fn io_error<'a>(what: &'static str, path: &'a Path) -> impl Fn(io::Error) -> StartError + 'a {
    move |source| StartError::Io { what, path: path.to_owned(), source }
}

/// The whole program. With `ids`, the Pod gets a user namespace.
pub fn run(ids: Option<IdRange>) -> Result<(), StartError> {
    let root = Path::new("/");
    std::env::set_current_dir(root).map_err(io_error("cannot enter", root))?;
    let config = read_config()?;
    if ids.is_some() && (config.host_network || config.host_pid || config.host_ipc) {
        return Err(StartError::Config("hostUsers: false excludes hostNetwork, hostPID and hostIPC".to_owned()));
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&config.dir)
        .map_err(io_error("cannot create directory", &config.dir))?;
    let text = serde_json::to_vec(&config).map_err(|e| StartError::Config(e.to_string()))?;
    state::replace_json(&config.dir.join(SANDBOX), &text).map_err(io_error("cannot write", &config.dir))?;
    let cgroups = Cgroups::detect(&CgroupRoot::parse(&config.cgroup_root))?;
    enter_cgroup_root(&cgroups, &config.cgroup_root)?;
    let group = make_group(&cgroups, &config)?;
    group.attach_as("shim", 0)?;

    let proc = Path::new("/proc");
    let outer_proc: OwnedFd = File::open(proc).map_err(io_error("cannot open", proc))?.into();
    let (mut ready, ready_child) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)
        .map(|(r, w)| (File::from(r), File::from(w)))
        .map_err(|e| SandboxError::new("make", "a pipe", e))?;
    if !config.host_pid {
        unshare(CloneFlags::CLONE_NEWPID)?;
    }
    let uid = config.pod_uid.clone();
    let keep = [outer_proc.as_raw_fd(), ready_child.as_raw_fd()];
    process::fork_child(&keep, || match become_shim(config, ids, &cgroups, outer_proc, ready_child) {
        Ok(()) => 0,
        Err(e) => {
            eprintln!("trellis-shim: {e}");
            1
        }
    })?;
    // The other copy of the writing end is the child's: its death ends the read, too.
    let mut byte = [0];
    match ready.read_exact(&mut byte) {
        Ok(()) => Ok(()),
        Err(_) => {
            // Otherwise its message and ours would be interleaved.
            let _ = nix::sys::wait::wait();
            Err(StartError::Child(uid))
        }
    }
}

fn read_config() -> Result<SandboxConfig, StartError> {
    let mut text = Vec::new();
    io::stdin()
        .take(MAX_CONFIG_BYTES)
        .read_to_end(&mut text)
        .map_err(|e| StartError::Config(format!("reading standard input: {e}")))?;
    let config: SandboxConfig = serde_json::from_slice(&text).map_err(|e| StartError::Config(e.to_string()))?;
    if config.version != 1 {
        return Err(StartError::Config(format!("unsupported version {}; expected 1", config.version)));
    }
    let name_ok = |s: &str| !s.is_empty() && s.len() <= 128 && !s.contains(['/', '\0']) && s != "." && s != "..";
    if !name_ok(&config.pod_uid) || !config.dir.is_absolute() || config.cgroup_path.trim_matches('/').is_empty() {
        return Err(StartError::Config("pod_uid, dir (absolute) and cgroup_path (not the root) are needed".to_owned()));
    }
    Ok(config)
}

/// On cgroup v1, libcontainer joins a process' path in `/proc/self/cgroup` to the mount points; that is
/// right only if both begin at the same group. Hence a cgroup namespace whose root is ours, and, later,
/// mounts that begin there ([`build_sandbox`]). On v2 it asks the mounts alone, and our root, which hands
/// controllers down, takes no process.
fn enter_cgroup_root(cgroups: &Cgroups, root: &str) -> Result<(), SandboxError> {
    if cgroups.is_v2() {
        return Ok(());
    }
    match CgroupRoot::parse(root) {
        CgroupRoot::Mounted => return Ok(()),
        CgroupRoot::Own => {}
        CgroupRoot::Path(_) => {
            let group = cgroups.group("");
            group.create()?;
            group.attach(0)?;
        }
    }
    unshare(CloneFlags::CLONE_NEWCGROUP)
}

fn make_group(cgroups: &Cgroups, config: &SandboxConfig) -> Result<Cgroup, SandboxError> {
    let group = cgroups.group(&config.cgroup_path);
    group.create()?;
    let limits = &config.limits;
    group.apply(&Limits {
        memory_bytes: limits.memory_bytes,
        cpu_quota_micros: limits.cpu_quota_micros,
        cpu_period_micros: limits.cpu_period_micros,
        cpu_shares: limits.cpu_shares,
        pids: limits.pids,
    })?;
    Ok(group)
}

/// In the forked child: detaches, builds the sandbox, says so, and serves.
fn become_shim(
    config: SandboxConfig,
    ids: Option<IdRange>,
    cgroups: &Cgroups,
    outer_proc: OwnedFd,
    ready: File,
) -> Result<(), StartError> {
    let kernel = |verb: &'static str| move |e: io::Error| SandboxError::new(verb, "the shim's process", e);
    rustix::process::setsid().map_err(|e| kernel("make a session of")(e.into()))?;
    // It is wanted alive when memory is short; without CAP_SYS_RESOURCE it stays as the agent's.
    let _ = crate::create::set_oom_score(-998);
    process::set_child_subreaper().map_err(kernel("make a subreaper of"))?;
    // Those that a service manager or a terminal sends to whole groups must not end a Pod.
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGPIPE] {
        signals.add(signal);
    }
    signals.thread_block().map_err(|e| kernel("block signals of")(e.into()))?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(|e| kernel("read signals of")(e.into()))?;

    let node_mounts = crate::sources::own_namespace().map_err(kernel("open the mount namespace of"))?;
    let users = build_sandbox(&config, ids, cgroups)?;
    let late_sysctls = set_sysctls(&config, users.as_ref())?;
    // Not the shim's own namespace: it has the node's root and every capability.
    let start_pause = || pause::start_in(users.as_ref().map(|users| users.file.as_path()));
    let pause = (config.share_pid && !config.host_pid).then(start_pause).transpose()?;
    let log_path = config.dir.join(SHIM_LOG);
    let log = File::options()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&log_path)
        .map_err(io_error("cannot open", &log_path))?;
    let socket = config.socket();
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).map_err(io_error("cannot listen on", &socket))?;
    listener.set_nonblocking(true).map_err(io_error("cannot listen on", &socket))?;
    let shm = if config.host_ipc { PathBuf::from("/dev/shm") } else { config.dir.join("shm") };
    // The hierarchies were rebased: paths are relative to where they are mounted now.
    let rebased = Cgroups::detect(&CgroupRoot::Mounted)?;
    let (group, is_v2) = (rebased.group(&config.cgroup_path), rebased.is_v2());
    let surface = Surface { listener, signals, outer_proc, node_mounts, group, is_v2, shm, pause, users, late_sysctls };
    let mut shim = Shim::new(config, surface);
    shim.persist().map_err(io_error("cannot write the state in", &log_path))?;

    detach_stdio(&log).map_err(kernel("detach the standard descriptors of"))?;
    { ready }.write_all(b"1").map_err(kernel("tell the launcher of"))?;
    process::trim_heap();
    shim.serve();
    Ok(())
}

fn build_sandbox(
    config: &SandboxConfig,
    ids: Option<IdRange>,
    cgroups: &Cgroups,
) -> Result<Option<UserNamespace>, StartError> {
    let mut flags = CloneFlags::CLONE_NEWNS;
    if !config.host_network {
        flags |= CloneFlags::CLONE_NEWNET;
    }
    if !config.host_ipc {
        flags |= CloneFlags::CLONE_NEWIPC;
    }
    if !config.hostname.is_empty() {
        flags |= CloneFlags::CLONE_NEWUTS;
    }
    unshare(if ids.is_some() { CloneFlags::CLONE_NEWNS } else { flags })?;
    mounts::all_downstream()?;
    let harmless = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    if !config.host_pid {
        mounts::filesystem("proc", Path::new("/proc"), harmless, "")?;
    }
    let users = ids.map(|ids| UserNamespace::create(ids, &config.dir)).transpose()?;
    if let Some(users) = &users {
        users.enter_owned_namespaces()?;
    }
    for hierarchy in cgroups.hierarchies() {
        if hierarchy.base != hierarchy.mount_point {
            // libcontainer's paths start at the mount points: let those be our root.
            mounts::bind(&hierarchy.base, &hierarchy.mount_point, false)?;
        }
    }
    if !config.host_ipc {
        let shm = config.dir.join("shm");
        fs::create_dir_all(&shm).map_err(io_error("cannot create directory", &shm))?;
        let owner = ids.map(|root| format!(",uid={root},gid={root}")).unwrap_or_default();
        mounts::filesystem("tmpfs", &shm, harmless, &format!("mode=1777,size={}{owner}", config.shm_bytes))?;
    }
    if !config.hostname.is_empty() {
        rustix::system::sethostname(config.hostname.as_bytes())
            .map_err(|e| SandboxError::new("set hostname", &config.hostname, e))?;
    }
    if !config.host_network {
        netns::loopback_up()?;
    }
    Ok(users)
}

/// Returns the sysctls of interfaces that are still to come.
fn set_sysctls(config: &SandboxConfig, users: Option<&UserNamespace>) -> Result<Vec<(PathBuf, String)>, StartError> {
    let write = |path: &Path, value: &str| match users {
        Some(users) => users.write_sysctl(path, value),
        None => fs::write(path, value),
    };
    if !config.host_network {
        // Any user may listen on ports below 1024, and ping, as under containerd and Docker: images count on it.
        let all_groups = if users.is_some() { "0 65535" } else { "0 2147483647" };
        for (name, value) in [("ip_unprivileged_port_start", "0"), ("ping_group_range", all_groups)] {
            // Best effort: a Pod runs without it, too.
            let _ = write(&Path::new("/proc/sys/net/ipv4").join(name), value);
        }
    }
    let mut late = Vec::new();
    for (name, value) in &config.sysctls {
        let allowed = name.starts_with("net.") && !config.host_network
            || (name.starts_with("kernel.shm") || name.starts_with("kernel.msg") || name.starts_with("kernel.sem"))
                && !config.host_ipc
            || name.starts_with("fs.mqueue.") && !config.host_ipc;
        // Between names stand dots; a slash is a dot within one, as in that of an interface.
        let swap = |c| match c {
            '.' => '/',
            '/' => '.',
            c => c,
        };
        let inside = PathBuf::from(name.chars().map(swap).collect::<String>());
        if !allowed || !inside.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(StartError::Config(format!("sysctl {name} is not namespaced: it would change the node")));
        }
        let path = Path::new("/proc/sys").join(inside);
        let of_interface = ["net.ipv4.conf.", "net.ipv6.conf.", "net.ipv4.neigh.", "net.ipv6.neigh."];
        match write(&path, value) {
            Err(e)
                if e.kind() == io::ErrorKind::NotFound && of_interface.iter().any(|begin| name.starts_with(begin)) =>
            {
                late.push((path, value.clone()));
            }
            done => done.map_err(io_error("cannot set sysctl", &path))?,
        }
    }
    Ok(late)
}

fn unshare(flags: CloneFlags) -> Result<(), SandboxError> {
    nix::sched::unshare(flags).map_err(|e| SandboxError::new("make namespaces", format!("{flags:?}"), e))
}

/// The launcher waits for the end of standard error.
fn detach_stdio(log: &File) -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(log)?;
    rustix::stdio::dup2_stderr(log)?;
    rustix::process::chdir("/")?;
    Ok(())
}
