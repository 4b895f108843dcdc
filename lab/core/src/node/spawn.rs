//! Making a node's namespaces: `node-spawn`, a short-lived, single-threaded process.
//!
//! It exists because namespaces are unshared by the one who shall be in them, and because a PID
//! namespace begins with the next child. It prints that child's number and ends.

use std::{
    fs,
    io::Read,
    os::fd::RawFd,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use nix::{
    sched::{CloneFlags, unshare},
    sys::signal::{SigSet, Signal},
};

use super::NodeSpec;
use crate::{
    Error, Result,
    base::{cgroup, layout::NodeLayout, log_file, process::Process, text_file::read_json},
};

/// All that a node's init gets of its caller's environment, which Pods can read in `/proc`.
const INIT_VARIABLES: [&str; 2] = ["RUST_BACKTRACE", "TRELLIS_PATIENCE"];

/// Starts a node's init in fresh namespaces. `lab_exe` is this program. The caller notes who it is when the node is
/// whole.
pub fn spawn(lab_exe: &Path, spec: &NodeSpec) -> Result<Process> {
    let node = NodeLayout { root: spec.root.clone() };
    let path = node.path("lab").join("spec.json");
    let bytes = serde_json::to_vec_pretty(spec).map_err(|e| Error::format(path.display(), e))?;
    fs::write(&path, bytes).map_err(Error::io(path.display().to_string()))?;
    run_spawner(lab_exe, &["node-spawn".as_ref(), path.as_os_str()], &node.log("init"))
}

/// Starts the process that holds the underlay's namespace.
pub(crate) fn spawn_underlay(lab_exe: &Path, cgroups: &[cgroup::CgroupDir], lab_root: &Path) -> Result<Process> {
    let path = lab_root.join("underlay.json");
    let bytes = serde_json::to_vec(cgroups).map_err(|e| Error::format(path.display(), e))?;
    fs::write(&path, bytes).map_err(Error::io(path.display().to_string()))?;
    run_spawner(lab_exe, &["underlay-spawn".as_ref(), path.as_os_str()], &lab_root.join("underlay.log"))
}

fn run_spawner(lab_exe: &Path, args: &[&std::ffi::OsStr], log: &Path) -> Result<Process> {
    let what = format!("start {} {}", lab_exe.display(), args[0].to_string_lossy());
    let log_file = log_file::append(log)?;
    let mut child = Command::new(lab_exe)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log_file)
        .current_dir("/")
        .spawn()
        .map_err(Error::io(what.clone()))?;
    let mut text = String::new();
    if let Some(mut out) = child.stdout.take() {
        out.read_to_string(&mut text).map_err(Error::io(what.clone()))?;
    }
    let status = child.wait().map_err(Error::io(what.clone()))?;
    let pid = text.trim().parse().ok().filter(|_| status.success());
    pid.and_then(Process::of).ok_or_else(|| Error::Command {
        what,
        status: status.to_string(),
        output: log_file::tail_of(log),
    })
}

/// The body of `node-spawn`: must run before the process has a second thread.
pub fn node_main(spec_path: &Path) -> Result<()> {
    let spec: NodeSpec = read_json(spec_path)?;
    close_inherited_files().map_err(Error::io("close inherited files"))?;
    cgroup::enter(&spec.cgroups)?;
    let all = CloneFlags::CLONE_NEWNET
        | CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWCGROUP;
    unshare(all).map_err(Error::errno(format!("unshare the namespaces of node {}", spec.name)))?;
    leave_v2_root(&spec)?;
    start_child("node-init", spec_path)
}

/// The init and every daemon would hold what the caller's shell has open. A directory leads to all the host's files.
fn close_inherited_files() -> std::io::Result<()> {
    let names = fs::read_dir("/proc/self/fd")?.map(|entry| Ok(entry?.file_name()));
    let names: Vec<_> = names.collect::<std::io::Result<_>>()?;
    let descriptors = names.iter().filter_map(|name| name.to_str()?.parse::<RawFd>().ok());
    for descriptor in descriptors.filter(|descriptor| *descriptor > nix::libc::STDERR_FILENO) {
        // The one that listed them is closed already.
        let _ = nix::unistd::close(descriptor);
    }
    Ok(())
}

/// In a real v2 hierarchy the node's own cgroup must hand controllers down to its Pods, and may
/// then hold no process itself.
fn leave_v2_root(spec: &NodeSpec) -> Result<()> {
    // Beside v1 hierarchies the v2 one has no controllers that Pods are given limits with.
    let [v2] = &spec.cgroups[..] else { return Ok(()) };
    let leaf = v2.path.join(cgroup::LEAF);
    fs::create_dir(&leaf).map_err(Error::io(leaf.display().to_string()))?;
    fs::write(leaf.join("cgroup.procs"), "0").map_err(Error::io(leaf.display().to_string()))?;
    cgroup::delegate(&v2.path);
    Ok(())
}

/// The body of `underlay-spawn`.
pub fn underlay_main(path: &Path) -> Result<()> {
    cgroup::enter(&read_json::<Vec<cgroup::CgroupDir>>(path)?)?;
    unshare(CloneFlags::CLONE_NEWNET).map_err(Error::errno("unshare the underlay's network namespace"))?;
    start_child("underlay-hold", path)
}

fn start_child(role: &str, path: &Path) -> Result<()> {
    nix::unistd::setsid().map_err(Error::errno("begin a session"))?;
    let exe: PathBuf = std::env::current_exe().map_err(Error::io("find this program"))?;
    let variables = std::env::vars_os().filter(|(name, _)| INIT_VARIABLES.iter().any(|allowed| name == allowed));
    let child = Command::new(exe)
        .arg(role)
        .arg(path)
        .env_clear()
        .envs(variables)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .map_err(Error::io(format!("start {role}")))?;
    // The one line that the spawner's caller reads.
    println!("{}", child.id());
    Ok(())
}

/// The body of `underlay-hold`. On SIGTERM it resumes the paused nodes, which would delay the host's shutdown.
pub fn hold_underlay(path: &Path) -> Result<()> {
    let mut lab = read_json::<Vec<cgroup::CgroupDir>>(path)?;
    lab.retain_mut(|switch| switch.path.pop());
    let terminate = SigSet::from(Signal::SIGTERM);
    terminate.thread_block().and_then(|()| terminate.wait()).map_err(Error::errno("wait for SIGTERM"))?;
    cgroup::thaw_all(&lab);
    Ok(())
}

/// Stays until it is killed, holding the namespace.
pub(crate) fn hold_main() -> ! {
    loop {
        std::thread::park();
    }
}
