//! A node's root file system: overlays of [what it may see of the host](host_files), with the upper layers on its disk.
//!
//! So every program of the host is there (a shell, curl), and what a node writes is its own. The node's folders are
//! bind mounts, because an overlay cannot hold the upper layers of containers.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{DirBuilderExt, symlink},
    path::{Path, PathBuf},
};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::{Mode, SFlag, makedev, mknod, umask},
    unistd::{chdir, pivot_root},
};
use trellis_sandbox::mountinfo::{self, MountTable};

use super::{
    NODE_BIN, NodeSpec,
    host_files::{self, below},
    identity, shared,
};
use crate::{
    Error, Result,
    base::{cgroup, files, layout::NodeLayout, topology::mount::real_path},
    disk,
};

/// In the node's directory: the upper layers of its root and of each system directory.
pub(crate) const LAYERS: &str = "layers";
/// The upper layer of `/`, below [`LAYERS`].
pub(crate) const ROOT_UPPER: &str = "root/upper";
/// For the layers that are not on the disk. Memory is used only as it is written.
const MEMORY_OPTIONS: &str = "size=512m,mode=0755";
/// The host's files change between two boots of a node, which an overlay allows only without these features.
const OVERLAY_OPTIONS: &str = "index=off,metacopy=off,xino=off,redirect_dir=off";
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
    let memory = node.path("root");
    fs_mount("tmpfs", &memory, MsFlags::empty(), MEMORY_OPTIONS)?;
    let base_layer = memory.join("base");
    let root = memory.join("merged");
    umask(Mode::from_bits_truncate(0o022));
    host_files::write_layer(&base_layer)?;
    identity::write_layer(spec, &base_layer)?;
    let mounts = MountTable::own().map_err(Error::io(mountinfo::OWN_PATH))?;
    let trees = host_files::system_trees(&mounts);
    trees.iter().try_for_each(|tree| make_dir_all(&below(&base_layer, tree)))?;
    let whiteouts = memory.join("whiteouts");
    host_files::write_whiteouts(&whiteouts, &real_path(&spec.labs), &mounts)?;
    // Exact modes below, whatever the caller's mask.
    umask(Mode::empty());
    make_dir(&root, 0o755)?;
    let layers = mount_root(&node, &base_layer, &root)?;
    mount_earlier_layers(&layers, &mounts, &trees, &base_layer, &root)?;
    for tree in &trees {
        mount_system_tree(tree, &whiteouts, &layers, &root)?;
    }
    // In a machine's order: the runtime reads the mount table up to the cgroups, several times for each container.
    own_places(&root)?;
    mount_cgroups(&root, &hierarchies)?;
    bind_folders(spec, &node, &root)?;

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
fn mount_root(node: &NodeLayout, base_layer: &Path, target: &Path) -> Result<PathBuf> {
    let lower = base_layer.to_string_lossy();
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

/// The layer of an overlay other than the root's.
fn layer_of(layers: &Path, path: &Path) -> PathBuf {
    layers.join(format!("root{}", path.to_string_lossy().replace('/', "-")))
}

fn mount_system_tree(tree: &Path, whiteouts: &Path, layers: &Path, root: &Path) -> Result<()> {
    let hiding = below(whiteouts, tree);
    make_dir_all(&hiding)?;
    let lower = format!("{}:{}", hiding.display(), tree.display());
    let layer = layer_of(layers, tree);
    let target = below(root, tree);
    make_dir_all(&target)?;
    // Before 0.10, the root's layer had the node's changes to this directory.
    let earlier = below(&layers.join(ROOT_UPPER), tree);
    let mount_writable = || {
        if earlier.is_dir() && !layer.join("upper").exists() {
            make_dir_all(&layer)?;
            files::rename(&earlier, &layer.join("upper"))?;
        }
        overlay(&lower, &layer, &target)
    };
    // A node with a full disk must still boot.
    mount_writable().or_else(|error| {
        eprintln!("{} is read-only: {error}", tree.display());
        fs_mount("overlay", &target, MsFlags::MS_RDONLY, &format!("lowerdir={lower}"))
    })
}

/// Before 0.10, a node had a layer for a separate file system of the host, such as `/var`. It may hold `hostPath` data.
fn mount_earlier_layers(
    layers: &Path,
    mounts: &MountTable,
    trees: &[PathBuf],
    base_layer: &Path,
    root: &Path,
) -> Result<()> {
    let mount_points: BTreeSet<PathBuf> = mounts.mounts().map(|mount| mount.mount_point).collect();
    for path in mount_points.iter().filter(|path| !trees.contains(path)) {
        let layer = layer_of(layers, path);
        if layer.exists() {
            let lower = below(base_layer, path);
            let target = below(root, path);
            make_dir_all(&target)?;
            make_dir_all(&lower)?;
            overlay(&lower.to_string_lossy(), &layer, &target)?;
        }
    }
    Ok(())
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
