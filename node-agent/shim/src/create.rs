//! The helper that makes a container: mounts its root, writes its bundle, runs libcontainer.
//!
//! It is a forked child of the shim. The container's first process is its child, too; when it
//! exits, that process becomes the shim's (the init of the PID namespace, or the subreaper).

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::oci_spec::runtime::Spec;
use libcontainer::syscall::syscall::SyscallType;
use rustix::fs::{AtFlags, FileType};
use rustix::pty::OpenptFlags;
use trellis_sandbox::{cgroup, devices, mounts, process, subpath};
use trellis_shim_protocol::client::receive_with_fds;
use trellis_shim_protocol::{CreateContainer, Rootfs, defaults, volumes};

use crate::dev;
use crate::diagnostics::Diagnostics;
use crate::filter::{self, Confined};
use crate::helper::{Report, report};
use crate::mount_points;
use crate::payload::Payload;
use crate::reason::concise;
use crate::sources;
use crate::spec::{Pids, Surroundings, keep_cgroup_options, prepare};
use crate::userns::{self, UserNamespace};

/// What the helper needs.
pub struct Create {
    /// The request.
    pub request: CreateContainer,
    /// The container's folder: bundle and mount point.
    pub bundle: PathBuf,
    /// libcontainer's state folder.
    pub runtime: PathBuf,
    /// Below the (rebased) hierarchies.
    pub cgroup_path: String,
    /// Which processes it sees.
    pub pids: Pids,
    /// Its folders in the (rebased) hierarchies of cgroup v1.
    pub v1_groups: Vec<(String, PathBuf)>,
    /// The Pod's shared `/dev/shm`.
    pub shm: PathBuf,
    /// The Pod's user namespace.
    pub users: Option<UserNamespace>,
    /// Files and values of sysctls that waited for the Pod's interface.
    pub late_sysctls: Vec<(PathBuf, String)>,
    /// Where compiled seccomp filters are kept.
    pub filters: Option<PathBuf>,
    /// The container's folder in cgroup v2, where that has the controllers.
    pub v2_group: Option<PathBuf>,
    /// The node's mount namespace. It is closed before a process of the container exists.
    pub node_mounts: Option<OwnedFd>,
    /// Standard input, output, error; `None` for a container with a terminal.
    pub stdio: Option<[OwnedFd; 3]>,
    /// Where to report.
    pub socket: UnixStream,
}

impl Create {
    /// The helper's whole life; its exit code.
    pub fn run(self) -> i32 {
        let Ok(socket) = self.socket.try_clone() else { return 1 };
        let mut notes = Vec::new();
        match self.make(&mut notes) {
            Ok((pid, console)) => {
                let fds: Vec<_> = console.iter().map(AsFd::as_fd).collect();
                report(&socket, &Report { pid: Some(pid), error: None, notes }, &fds);
                0
            }
            Err(error) => {
                report(&socket, &Report { pid: None, error: Some(error), notes }, &[]);
                1
            }
        }
    }

    fn make(mut self, notes: &mut Vec<String>) -> Result<(i32, Option<OwnedFd>), String> {
        // A container must not inherit the daemon's blocked and ignored signals.
        process::reset_signals().map_err(|e| format!("cannot reset signals: {e}"))?;
        // Best effort, as in runc: a kernel may lack keyrings.
        let _ = process::join_session_keyring(&self.request.id);
        for (file, value) in &self.late_sysctls {
            fs::write(file, value).map_err(|e| format!("cannot set sysctl {}: {e}", file.display()))?;
        }
        let rootfs = self.mount_root()?;
        let mut spec: Spec = serde_json::from_value(std::mem::take(&mut self.request.spec))
            .map_err(|e| format!("the container's spec is not a valid OCI runtime spec: {e}"))?;
        let around = Surroundings {
            rootfs: &rootfs,
            cgroup_path: &self.cgroup_path,
            pids: &self.pids,
            v1_groups: &self.v1_groups,
            cgroup_namespace: self.request.cgroup_namespace,
            shm: &self.shm,
        };
        prepare(&mut spec, &around).map_err(|e| e.to_string())?;
        if !self.request.cgroup_namespace && self.v1_groups.is_empty() {
            keep_cgroup_options(&mut spec, &mounts::all().map_err(|e| e.to_string())?);
        }
        let volumes = volumes::of(&spec);
        let users = self.users.take();
        if let Some(node) = self.node_mounts.take() {
            sources::stage(
                &mut spec,
                &self.request.sub_paths,
                &node,
                &self.bundle.join("sources"),
                users.as_ref(),
                &self.shm,
            )
            .map_err(|e| e.to_string())?;
        }
        let volume_on_dev = dev::set_aside(&mut spec)?;
        let owner = users.as_ref().map(UserNamespace::create_files_as_root).transpose().map_err(|e| e.to_string())?;
        if matches!(self.request.rootfs, Rootfs::Overlay { .. }) {
            make_way(&spec, &rootfs)?;
        }
        make_cwd(&spec, &rootfs)?;
        self.mount_writable(&mut spec, &rootfs, notes);
        mount_points::prepare(&mut spec, &rootfs, &volumes)?;
        drop(owner);
        if let Some(users) = &users {
            userns::mounts::hand_over(users, &mut spec).map_err(|e| e.to_string())?;
        }
        clamp_oom_score(&mut spec, notes);
        let save = |spec: &Spec, name| {
            spec.save(self.bundle.join(name)).map_err(|e| format!("cannot write the bundle's {name}: {e}"))
        };
        save(&spec, PREPARED)?;
        let payload = Payload { confined: self.confined(&mut spec)?, volume_on_dev };
        save(&spec, "config.json")?;
        let rules = crate::spec::device_rules(&spec);
        let (group, v1_groups) = (self.v2_group.take(), std::mem::take(&mut self.v1_groups));
        let made = self.run_libcontainer(payload)?;
        if let (Some(master), Some(process)) = (&made.1, spec.process()) {
            // Best effort: most programs never open it again.
            let _ = own_terminal(master, userns::on_node(users.as_ref(), process.user().uid()));
        }
        deny_swap(&spec, group.iter().chain(v1_groups.iter().map(|(_, dir)| dir)))?;
        deny_console(&rules, &v1_groups)?;
        if let Some(dir) = group {
            // Its process waits for its start: no device was opened yet.
            if !rules.is_empty() {
                devices::attach(&dir, &rules).map_err(|e| e.to_string())?;
            }
            cgroup::oom_kills_all(&dir).map_err(|e| e.to_string())?;
        }
        Ok(made)
    }

    /// With the filter that is there already, or can be kept for the next container; `None` where
    /// libcontainer must see to it.
    fn confined(&self, spec: &mut Spec) -> Result<Option<Confined>, String> {
        let rules = spec.linux().as_ref().and_then(|l| l.seccomp().as_ref());
        let program = match (rules, &self.filters) {
            (None, _) => None,
            (Some(_), None) => return Ok(None),
            (Some(rules), Some(folder)) => match filter::compiled(folder, rules).map_err(|e| e.to_string())? {
                None => return Ok(None),
                program => program,
            },
        };
        Ok(Confined::take(spec, program))
    }

    fn mount_root(&self) -> Result<PathBuf, String> {
        let Rootfs::Overlay { lower, upper, work } = &self.request.rootfs else {
            let Rootfs::Path { path } = &self.request.rootfs else { unreachable!("two variants") };
            return Ok(path.clone());
        };
        let target = self.bundle.join("rootfs");
        for dir in [upper, work, &target] {
            fs::create_dir_all(dir).map_err(|e| format!("cannot create directory {}: {e}", dir.display()))?;
        }
        let layers = mounts::Overlay { lower, upper, work };
        let mounted = match &self.users {
            Some(users) => userns::mounts::overlay(users, layers, &self.bundle.join("layers"), &target),
            None => mounts::overlay(layers, &target),
        };
        mounted.map_err(|e| e.to_string())?;
        Ok(target)
    }

    /// Mounts folders of the root over themselves: these mounts stay writable when the root's own becomes read-only,
    /// and what is written goes to the container's layer. They come first, so that none covers another mount.
    fn mount_writable(&self, spec: &mut Spec, rootfs: &Path, notes: &mut Vec<String>) {
        let mut binds = Vec::new();
        for (number, place) in self.request.writable.iter().enumerate() {
            let target = self.bundle.join("writable").join(number.to_string());
            let made = subpath::make_folders(rootfs, place, 0o755).map_err(|e| e.to_string());
            match made.and_then(|()| subpath::mount(rootfs, place, &target).map_err(|e| e.to_string())) {
                Ok(()) => binds.push(defaults::bind(&target.to_string_lossy(), &place.to_string_lossy(), false)),
                Err(e) => notes.push(format!("the image's volume {} stays read-only: {e}", place.display())),
            }
        }
        spec.mounts_mut().get_or_insert_default().splice(0..0, binds);
    }

    /// By a short name: an address holds 107 bytes, the bundle's path may be longer.
    fn listen_for_console(&self) -> io::Result<UnixListener> {
        let dir = fs::File::open(&self.bundle)?;
        UnixListener::bind(Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(CONSOLE))
    }

    fn run_libcontainer(mut self, payload: Payload) -> Result<(i32, Option<OwnedFd>), String> {
        let diagnostics = Diagnostics::start();
        let words = |e: &dyn std::error::Error| {
            let events = diagnostics.as_ref().map(Diagnostics::text).unwrap_or_default();
            concise(&chain(e), &events)
        };
        let builder = ContainerBuilder::new(self.request.id.clone(), SyscallType::Linux)
            .with_root_path(&self.runtime)
            .map_err(|e| words(&e))?;
        let (builder, console) = match self.stdio.take() {
            Some([stdin, stdout, stderr]) => (builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr), None),
            None => {
                let listener = self.listen_for_console().map_err(|e| words(&e))?;
                (builder.with_console_socket(Some(self.bundle.join(CONSOLE))), Some(listener))
            }
        };
        // The second value is the terminal of a container in the foreground.
        let (container, _) = builder
            .with_executor(payload)
            .validate_id()
            .and_then(|b| b.as_init(&self.bundle).with_systemd(false).with_detach(true).build())
            .map_err(|e| words(&e))?;
        let pid = container.pid().map(|p| p.as_raw()).ok_or("libcontainer returned no process ID")?;
        let master = console.as_ref().map(receive_master).transpose().map_err(|e| words(&e))?;
        Ok((pid, master))
    }
}

/// The whole spec as prepared, for exec; libcontainer's own copy may lack what is done for it.
pub(crate) const PREPARED: &str = "prepared.json";

/// An image may have a link that leads nowhere where something is to be mounted, as `/etc/resolv.conf` to a file of
/// systemd's. libcontainer can neither follow it nor make anything there: it goes, from the container's layer only.
fn make_way(spec: &Spec, rootfs: &Path) -> Result<(), String> {
    for mount in spec.mounts().iter().flatten() {
        let place = mount.destination();
        let (Some(parent), Some(name)) = (place.parent(), place.file_name()) else { continue };
        let Ok(parent) = subpath::open(rootfs, parent) else { continue };
        let is_link = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|s| FileType::from_raw_mode(s.st_mode) == FileType::Symlink);
        let missing = |e: io::Error| e.kind() == io::ErrorKind::NotFound;
        if is_link && subpath::open(rootfs, place).is_err_and(missing) {
            rustix::fs::unlinkat(&parent, name, AtFlags::empty())
                .map_err(|e| format!("cannot remove the dangling link {} of the image: {e}", place.display()))?;
        }
    }
    Ok(())
}

/// A working directory that is missing is made, as every other runtime does: in the volume that will
/// cover its place, or else in the root. What is mounted read-only stays as it is.
fn make_cwd(spec: &Spec, rootfs: &Path) -> Result<(), String> {
    let Some(cwd) = spec.process().as_ref().map(|p| p.cwd()) else { return Ok(()) };
    let covering = spec.mounts().iter().flatten().filter(|m| cwd.starts_with(m.destination()));
    let (root, inside) = match covering.max_by_key(|m| m.destination().components().count()) {
        None => (rootfs, cwd.as_path()),
        Some(mount) => {
            let read_only = mount.options().iter().flatten().any(|o| o == "ro" || o == "rro");
            match (mount.source(), cwd.strip_prefix(mount.destination())) {
                (Some(source), Ok(inside)) if mount.typ().as_deref() == Some("bind") && !read_only => {
                    (source.as_path(), inside)
                }
                _ => return Ok(()),
            }
        }
    };
    match subpath::make_folders(root, inside, 0o755) {
        // A link in a volume may lead out of it: whether the folder is there shows when it is entered.
        Err(e) if root == rootfs => Err(format!("cannot create the working directory {}: {e}", cwd.display())),
        _ => Ok(()),
    }
}

/// A container whose memory is limited gets no swap besides, as Kubernetes has it. The spec's own `swap` would not do:
/// libcgroups 0.7 writes no 0 on cgroup v2, and on v1 it fails where the kernel accounts for no swap.
fn deny_swap<'a>(spec: &Spec, groups: impl Iterator<Item = &'a PathBuf>) -> Result<(), String> {
    let resources = spec.linux().as_ref().and_then(|l| l.resources().as_ref());
    let limit = resources.and_then(|r| r.memory().as_ref()).and_then(|m| m.limit());
    let Some(limit) = limit.filter(|bytes| *bytes > 0) else { return Ok(()) };
    for dir in groups {
        // v1 counts memory and swap together.
        for (file, most) in [("memory.swap.max", 0), ("memory.memsw.limit_in_bytes", limit)] {
            let file = dir.join(file);
            if file.exists() {
                fs::write(&file, most.to_string())
                    .map_err(|e| format!("cannot write {most} to {}: {e}", file.display()))?;
            }
        }
    }
    Ok(())
}

/// On cgroup v1, libcgroups 0.7 always allows the node's system console, which root could reach with `mknod`.
fn deny_console(rules: &[devices::Rule], v1_groups: &[(String, PathBuf)]) -> Result<(), String> {
    let Some((_, dir)) = v1_groups.iter().find(|(name, _)| name == "devices") else { return Ok(()) };
    if rules.is_empty() || devices::decide(rules, devices::Kind::Char, 5, 1, devices::READ) {
        return Ok(());
    }
    let file = dir.join("devices.deny");
    fs::write(&file, "c 5:1 rwm").map_err(|e| format!("cannot write {}: {e}", file.display()))
}

/// The console socket's name in the bundle.
const CONSOLE: &str = "console.sock";

fn receive_master(listener: &UnixListener) -> io::Result<OwnedFd> {
    let (stream, _) = listener.accept()?;
    let mut fds = VecDeque::new();
    receive_with_fds(&stream, &mut [0; 256], &mut fds)?;
    fds.pop_front().ok_or_else(|| io::Error::other("the runtime sent no terminal"))
}

/// A program that opens /dev/stdout again does so as the container's user.
fn own_terminal(master: &OwnedFd, uid: u32) -> rustix::io::Result<()> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let slave = rustix::pty::ioctl_tiocgptpeer(master, flags)?;
    rustix::fs::fchown(&slave, Some(rustix::fs::Uid::from_raw(uid)), None)
}

/// libcontainer writes the value to the process it runs in. Lowering it below what this process
/// started with needs CAP_SYS_RESOURCE; without it the container would not start at all.
fn clamp_oom_score(spec: &mut Spec, notes: &mut Vec<String>) {
    let Some(process) = spec.process_mut() else { return };
    let Some(wanted) = process.oom_score_adj() else { return };
    if set_oom_score(wanted).is_err() {
        process.set_oom_score_adj(None);
        notes.push(format!(
            "oom_score_adj {wanted} needs CAP_SYS_RESOURCE, which is missing; keeping the inherited value"
        ));
    }
}

/// Sets this process' oom_score_adj, which its children inherit.
pub(crate) fn set_oom_score(value: i32) -> io::Result<()> {
    fs::write(Path::new("/proc/self/oom_score_adj"), value.to_string())
}

/// An error with all its sources.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        source = inner.source();
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use libcontainer::oci_spec::runtime::LinuxMemory;

    #[test]
    fn a_working_directory_is_made_where_it_will_be_seen() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let bind = |name: &str, place: &str, read_only| {
            fs::create_dir_all(at(name)).unwrap();
            defaults::bind(at(name).to_str().unwrap(), place, read_only)
        };
        let mounts =
            [bind("outer", "/data", false), bind("inner", "/data/in", false), bind("fixed", "/data/fixed", true)];
        fs::create_dir(at("root")).unwrap();
        std::os::unix::fs::symlink("/data/releases/7", at("outer/current")).unwrap();
        for (cwd, made) in [
            ("/app/x", Some("root/app/x")),
            ("/data/a/b", Some("outer/a/b")),
            ("/data/in/c", Some("inner/c")),
            ("/data/fixed/d", None),
            ("/data/current/web", None),
            ("/database", Some("root/database")),
        ] {
            let mut spec = defaults::base_spec(vec!["x".to_owned()]);
            spec.mounts_mut().as_mut().unwrap().extend(mounts.iter().cloned());
            spec.process_mut().as_mut().unwrap().set_cwd(cwd.into());
            make_cwd(&spec, &at("root")).unwrap();
            assert!(made.is_none_or(|made| at(made).is_dir()), "{cwd}");
        }
        assert!(!at("fixed/d").exists() && !at("root/data").exists());
    }

    #[test]
    fn a_link_that_leads_nowhere_makes_way_for_a_mount() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("etc")).unwrap();
        fs::write(at("etc/real"), "").unwrap();
        for (link, target) in [("etc/resolv.conf", "/run/none"), ("etc/hosts", "/etc/real"), ("etc/other", "/none")] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        let mut spec = defaults::base_spec(vec!["x".to_owned()]);
        let binds =
            ["/etc/resolv.conf", "/etc/hosts", "/new/place"].map(|place| defaults::bind("/source", place, false));
        spec.mounts_mut().as_mut().unwrap().extend(binds);
        make_way(&spec, dir.path()).unwrap();
        let there = ["etc/resolv.conf", "etc/hosts", "etc/other"].map(|link| at(link).is_symlink());
        assert_eq!(there, [false, true, true], "the last has nothing mounted on it");
    }

    #[test]
    fn the_system_console_is_denied_and_tun_is_allowed() {
        let dir = tempfile::tempdir().unwrap();
        let rules = crate::spec::device_rules(&defaults::base_spec(vec!["x".to_owned()]));
        assert!(devices::decide(&rules, devices::Kind::Char, 10, 200, devices::READ | devices::WRITE));
        deny_console(&rules, &[("devices".to_owned(), dir.path().to_owned())]).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("devices.deny")).unwrap(), "c 5:1 rwm");
    }

    #[test]
    fn only_a_container_with_limited_memory_is_denied_swap() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["v2/memory.swap.max", "v1/memory.memsw.limit_in_bytes"].map(|name| dir.path().join(name));
        for file in &files {
            fs::create_dir(file.parent().unwrap()).unwrap();
            fs::write(file, "max").unwrap();
        }
        // Of other controllers, or of a kernel that accounts for no swap.
        let groups = ["v2", "v1", "other"].map(|name| dir.path().join(name));
        let mut spec = defaults::base_spec(vec!["x".to_owned()]);
        for (limit, wanted) in [(None, ["max", "max"]), (Some(-1), ["max", "max"]), (Some(4096), ["0", "4096"])] {
            let mut memory = LinuxMemory::default();
            memory.set_limit(limit);
            spec.linux_mut().as_mut().unwrap().resources_mut().get_or_insert_default().set_memory(Some(memory));
            deny_swap(&spec, groups.iter()).unwrap();
            assert_eq!(files.each_ref().map(|file| fs::read_to_string(file).unwrap()), wanted, "{limit:?}");
        }
        assert!(!groups[2].exists());
    }
}
