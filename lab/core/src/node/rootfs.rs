//! A node's root file system: an overlay of the host's, with the upper layer on the node's disk.
//!
//! So every program of the host is there (a shell, curl), and what a node writes is its own. The node's folders are
//! bind mounts, because an overlay cannot hold the upper layers of containers.

use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs,
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, symlink},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::{Mode, SFlag, makedev, mknod, umask},
    unistd::{chdir, pivot_root},
};
use trellis_proto::patience::stretched;
use trellis_sandbox::mountinfo::{self, MountTable};

use super::{NODE_BIN, NODE_PATH, NodeSpec, identity, shared};
use crate::{
    Error, Result,
    base::{cgroup, layout::NodeLayout, topology::mount::real_path},
    disk,
};

/// In the node's directory: one upper layer for each file system of the host that the node can write to.
pub(crate) const LAYERS: &str = "layers";
/// The upper layer of `/`, below [`LAYERS`].
pub(crate) const ROOT_UPPER: &str = "root/upper";
/// For the layers that are not on the disk. Memory is used only as it is written.
const MEMORY_OPTIONS: &str = "size=512m,mode=0755";
/// The host's files change between two boots of a node, which an overlay allows only without these features.
const OVERLAY_OPTIONS: &str = "index=off,metacopy=off,xino=off,redirect_dir=off";
/// File systems that a node sees none or its own of.
const NOT_SHARED: &[&str] = &[
    "proc",
    "sysfs",
    "devtmpfs",
    "devpts",
    "tmpfs",
    "ramfs",
    "mqueue",
    "cgroup",
    "cgroup2",
    "debugfs",
    "tracefs",
    "securityfs",
    "pstore",
    "bpf",
    "configfs",
    "hugetlbfs",
    "fusectl",
    "autofs",
    "binfmt_misc",
    "nsfs",
    "rpc_pipefs",
    "efivarfs",
];
/// File systems that depend on no server.
const LOCAL: &[&str] = &["ext4", "xfs", "btrfs", "zfs", "vfat", "squashfs", "overlay"];
const SHARE_TIMEOUT: Duration = Duration::from_secs(2);
/// Tells a node's init which of the host's mounts to show, one on each line.
pub(super) const DISKS_VARIABLE: &str = "TRELLIS_LAB_HOST_DISKS";
/// Places that a node has of its own.
const OWN_PLACES: &[&str] =
    &["/proc", "/sys", "/dev", "/run", "/tmp", "/mnt", "/media", "/boot", "/var/lib/trellis", "/var/lib/kubelet"];
/// Where a node's agent mounts its container logs. The machine may have its own there.
const CONTAINER_LOGS: &[&str] = &["/var/log/pods", "/var/log/containers"];
/// Where container engines mount what comes and goes with each container: a node would hold on to it.
const ENGINES: &[&str] = &["/var/lib/docker", "/var/lib/containers", "/var/lib/containerd"];
/// The node's folders that outlive it, and where it sees them.
const FOLDERS: &[(&str, &str)] = &[
    ("etc", "/etc/trellis"),
    ("data", "/var/lib/trellis"),
    ("logs", "/var/log/trellis"),
    ("kubelet", "/var/lib/kubelet"),
];
/// Character devices of a machine that containers and daemons ask for.
const DEVICES: &[(&str, u64, u64)] = &[
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
    ("fuse", 10, 229),
    ("net/tun", 10, 200),
];

/// Builds it and moves into it. For the init of a node, in fresh mount, PID, network, UTS and
/// cgroup namespaces.
pub fn enter(spec: &NodeSpec) -> Result<()> {
    let node = NodeLayout { root: spec.root.clone() };
    let hierarchies = cgroup::hierarchies()?;
    rustix::system::sethostname(spec.name.as_bytes()).map_err(|e| Error::io("set the host name")(e.into()))?;

    let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
        .map_err(Error::errno("make the node's mounts private"))?;
    let shared = shared::Detached::open(&spec.mounts)?;
    let mut new_mount_points: Vec<PathBuf> = spec.mounts.iter().map(|mount| real_path(&mount.node)).collect();
    new_mount_points.retain(|path| !path.exists());
    let memory = node.path("root");
    fs_mount("tmpfs", &memory, MsFlags::empty(), MEMORY_OPTIONS)?;
    let (identity_layer, root) = (memory.join("identity"), memory.join("merged"));
    identity::write_layer(spec, &identity_layer)?;
    // Exact modes below, whatever the caller's mask.
    umask(Mode::empty());
    make_dir(&root, 0o755)?;
    let layers = mount_root(&node, &identity_layer, &root)?;
    let disks = std::env::var_os(DISKS_VARIABLE).unwrap_or_default();
    let disks = disks.as_bytes().split(|byte| *byte == b'\n').map(|line| Path::new(OsStr::from_bytes(line)));
    for disk in disks.filter(|disk| disk.is_absolute()) {
        let target = below(&root, disk);
        // The mount point may be in a file system that the node does not see, as an automounted home's is.
        if let Err(error) = make_dir_all(&target) {
            eprintln!("the node will not see {disk:?}: {error}");
            continue;
        }
        if carries_folders(disk) || new_mount_points.iter().any(|path| path.starts_with(disk)) {
            let lower = disk.to_string_lossy();
            overlay(&lower, &layers.join(format!("root{}", lower.replace('/', "-"))), &target)?;
        } else if let Err(error) = bind(disk, &target) {
            eprintln!("the node will not see {disk:?}: {error}");
        } else {
            read_only(&target)?;
        }
    }
    bind_folders(spec, &node, &root)?;
    own_places(&root)?;
    mount_cgroups(&root, &hierarchies)?;

    chdir(&root).map_err(Error::errno("enter the node's root"))?;
    pivot_root(".", ".").map_err(Error::errno("pivot to the node's root"))?;
    umount2(".", MntFlags::MNT_DETACH).map_err(Error::errno("unmount the host's root"))?;
    chdir("/").map_err(Error::errno("enter /"))?;
    umask(Mode::from_bits_truncate(0o022));
    shared.attach()?;
    // As systemd does, for mount propagation to and from Pods. These are new peer groups, unknown to the machine.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SHARED, None::<&str>)
        .map_err(Error::errno("make the node's mounts shared"))?;
    // A node with a full disk must still boot.
    if let Err(error) = identity::refresh_hosts(spec) {
        eprintln!("cannot update /etc/hosts: {error}");
    }
    Ok(())
}

/// Returns the directory of the upper layers. It is in memory if the node has no disk, and the host's file system
/// cannot hold an upper layer.
fn mount_root(node: &NodeLayout, identity_layer: &Path, target: &Path) -> Result<PathBuf> {
    let lower = format!("{}:/", identity_layer.display());
    let mount_with = |layers: PathBuf| overlay(&lower, &layers.join("root"), target).map(|()| layers);
    // A process of an earlier release that is still running starts nodes without this link.
    if node.path(LAYERS).is_symlink() {
        match mount_with(node.path(LAYERS)) {
            Err(error) if !disk::exists(node) => eprintln!("{error}"),
            mounted => return mounted,
        }
    }
    mount_with(node.path("root").join("memory"))
}

/// Shows `lower` at `target`; what is written there stays in `layer`.
fn overlay(lower: &str, layer: &Path, target: &Path) -> Result<()> {
    let [upper, work] = ["upper", "work"].map(|n| layer.join(n));
    make_dir_all(&upper)?;
    make_dir_all(&work)?;
    let options = format!("lowerdir={lower},upperdir={},workdir={},{OVERLAY_OPTIONS}", upper.display(), work.display());
    fs_mount("overlay", target, MsFlags::empty(), &options)
}

/// Whether a path of the node is in one of its bind-mounted folders.
pub(crate) fn is_in_folder(path: &Path) -> bool {
    FOLDERS.iter().any(|(_, place)| path.starts_with(place))
}

/// Whether one of the node's folders has its place on that disk (a separate /var, say), where it is to be made first.
fn carries_folders(disk: &Path) -> bool {
    FOLDERS.iter().map(|(_, place)| *place).chain([NODE_BIN]).any(|place| Path::new(place).starts_with(disk))
}

/// The host's mounts below the root, such as a separate /usr, which an overlay does not see. The result is the value of
/// [`DISKS_VARIABLE`].
pub(super) fn responsive_disks(labs: &Path) -> Result<OsString> {
    let table = MountTable::own().map_err(Error::io(mountinfo::OWN_PATH))?;
    let mut mounts: Vec<_> = table.mounts().filter(|mount| !NOT_SHARED.contains(&mount.fs_type.as_str())).collect();
    let own = || OWN_PLACES.iter().chain(ENGINES).chain(CONTAINER_LOGS).map(Path::new).chain([labs]);
    mounts.retain(|mount| mount.mount_point != Path::new("/") && !own().any(|own| mount.mount_point.starts_with(own)));
    let shares = mounts.iter().filter(|mount| !LOCAL.contains(&mount.fs_type.as_str()));
    let silent = unresponsive(shares.map(|mount| mount.mount_point.as_path()));
    // Sorted, so that parents come first.
    let mut disks: BTreeSet<&Path> = mounts.iter().map(|mount| mount.mount_point.as_path()).collect();
    disks.retain(|disk| !silent.iter().any(|share| disk.starts_with(share)) && disk.is_dir());
    disks.retain(|disk| !disk.as_os_str().as_bytes().contains(&b'\n'));
    Ok(disks.into_iter().map(Path::as_os_str).collect::<Vec<_>>().join(OsStr::new("\n")))
}

/// Asks each file system from another process, because a call to a dead server may never return.
fn unresponsive<'a>(shares: impl Iterator<Item = &'a Path>) -> Vec<&'a Path> {
    let ask = |share| {
        let mut stat = Command::new("stat");
        stat.arg("-f").arg(share).env("PATH", NODE_PATH).stdout(Stdio::null()).spawn().ok()
    };
    let mut waiting: Vec<_> = shares.filter_map(|share| Some((share, ask(share)?))).collect();
    let deadline = Instant::now() + stretched(SHARE_TIMEOUT);
    while !waiting.is_empty() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
        waiting.retain_mut(|(_, stat)| matches!(stat.try_wait(), Ok(None)));
    }
    for (share, stat) in &mut waiting {
        eprintln!("the node will not see {share:?}, which does not respond");
        let _ = stat.kill();
    }
    waiting.into_iter().map(|(share, _)| share).collect()
}

fn bind_folders(spec: &NodeSpec, node: &NodeLayout, root: &Path) -> Result<()> {
    let folders = FOLDERS.iter().map(|(name, place)| (node.path(name), *place));
    for (source, place) in folders.chain([(spec.bin_dir.clone(), NODE_BIN)]) {
        let target = below(root, Path::new(place));
        make_dir_all(&source)?;
        make_dir_all(&target)?;
        bind(&source, &target)?;
    }
    read_only(&below(root, Path::new(NODE_BIN)))?;
    // /run is fresh; the lab's two folders in it are seen from the machine.
    fs_mount("tmpfs", &root.join("run"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=0755")?;
    for (source, target) in [("run", "run/trellis"), ("lab", "run/lab")] {
        let target = root.join(target);
        make_dir_all(&target)?;
        bind(&node.path(source), &target)?;
    }
    // What shims write is in memory on a machine, and nobody outside reads it.
    let shims = root.join("run/trellis/shims");
    make_dir_all(&shims)?;
    fs_mount("tmpfs", &shims, MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=0700")?;
    // A node does not see its lab's other nodes.
    let labs = below(root, &spec.labs);
    if labs.is_dir() {
        fs_mount("tmpfs", &labs, MsFlags::empty(), "mode=0755,size=4k")?;
    }
    Ok(())
}

fn own_places(root: &Path) -> Result<()> {
    let none = MsFlags::empty();
    let safe = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    fs_mount("proc", &root.join("proc"), safe, "")?;
    fs_mount("sysfs", &root.join("sys"), safe, "")?;
    // The runtime looks there to find out whether it can apply an AppArmor profile.
    if Path::new("/sys/kernel/security/apparmor").is_dir() {
        fs_mount("securityfs", &root.join("sys/kernel/security"), safe, "")?;
    }
    fs_mount("tmpfs", &root.join("tmp"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=1777")?;
    for place in CONTAINER_LOGS.iter().map(|place| below(root, Path::new(place))).filter(|place| place.is_dir()) {
        fs_mount("tmpfs", &place, safe, "mode=0750,size=4k")?;
    }
    let dev = root.join("dev");
    fs_mount("tmpfs", &dev, MsFlags::MS_NOSUID, "mode=0755")?;
    for dir in ["pts", "shm", "mqueue", "net"] {
        make_dir(&dev.join(dir), 0o755)?;
    }
    for (name, major, minor) in DEVICES {
        mknod(&dev.join(name), SFlag::S_IFCHR, Mode::from_bits_truncate(0o666), makedev(*major, *minor))
            .map_err(Error::errno(format!("create device {name}")))?;
    }
    // For size-limited volumes. The agent creates the node of each loop device that it is given.
    mknod(&dev.join("loop-control"), SFlag::S_IFCHR, Mode::from_bits_truncate(0o600), makedev(10, 237))
        .map_err(Error::errno("create device loop-control"))?;
    fs_mount(
        "devpts",
        &dev.join("pts"),
        MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC,
        "newinstance,ptmxmode=0666,mode=0620",
    )?;
    fs_mount("tmpfs", &dev.join("shm"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=1777")?;
    fs_mount("mqueue", &dev.join("mqueue"), none, "")?;
    let links = [
        ("pts/ptmx", "ptmx"),
        ("/proc/self/fd", "fd"),
        ("/proc/self/fd/0", "stdin"),
        ("/proc/self/fd/1", "stdout"),
        ("/proc/self/fd/2", "stderr"),
    ];
    for (target, name) in links {
        symlink(target, dev.join(name)).map_err(Error::io(format!("make /dev/{name}")))?;
    }
    Ok(())
}

/// The node's own part of every hierarchy, where the machine has it. Mounted from inside the
/// cgroup namespace, so that the node's cgroup is the root of what it sees.
fn mount_cgroups(root: &Path, hierarchies: &[cgroup::Hierarchy]) -> Result<()> {
    let top = Path::new("/sys/fs/cgroup");
    let unified = hierarchies.iter().any(|h| h.controllers.is_empty() && h.mount_point == top);
    if !unified {
        fs_mount("tmpfs", &below(root, top), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=0755")?;
    }
    for h in hierarchies {
        let target = below(root, &h.mount_point);
        if !unified {
            make_dir_all(&target)?;
        }
        let (kind, options) = match h.controllers.as_str() {
            "" => ("cgroup2", String::new()),
            named if named.starts_with("name=") => ("cgroup", format!("none,{named}")),
            controllers => ("cgroup", controllers.to_owned()),
        };
        fs_mount(kind, &target, MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, &options)?;
    }
    Ok(())
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn make_dir(path: &Path, mode: u32) -> Result<()> {
    fs::DirBuilder::new().mode(mode).create(path).map_err(Error::io(format!("make {}", path.display())))
}

fn make_dir_all(path: &Path) -> Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o755).create(path);
    made.map_err(Error::io(format!("make {}", path.display())))
}

fn bind(source: &Path, target: &Path) -> Result<()> {
    let what = format!("bind {} to {}", source.display(), target.display());
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).map_err(Error::errno(what))
}

fn read_only(target: &Path) -> Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
        .map_err(Error::errno(format!("make {} read-only", target.display())))
}

fn fs_mount(kind: &str, target: &Path, flags: MsFlags, options: &str) -> Result<()> {
    mount(Some(kind), target, Some(kind), flags, Some(options))
        .map_err(Error::errno(format!("mount {kind} ({options}) on {}", target.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_disks_that_the_nodes_folders_lie_on_are_written_to() {
        for (disk, want) in [
            ("/var", true),
            ("/var/log", true),
            ("/opt", true),
            ("/usr", false),
            ("/home", false),
            ("/var/lib/mysql", false),
        ] {
            assert_eq!(carries_folders(Path::new(disk)), want, "{disk}");
        }
    }
}
