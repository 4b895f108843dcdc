//! Tries what the node agent will do for each Pod, and undoes it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use rustix::fs::Mode;
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags};
use trellis_model::thresholds::{Signal, thresholds};
use trellis_sandbox::cgroup::{CgroupRoot, Cgroups, Version};

use super::facts::{Grade, Line};

/// The environment of the systemd units.
const DEFAULTS: &str = "/etc/default/trellis";
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];

/// Mounts an overlay in the data directory and sets a memory limit, as far as this user may.
pub fn containers(data_dir: &Path) -> Vec<Line> {
    let is_root = rustix::process::geteuid().is_root();
    let agent_dir = data_dir.join("node-agent");
    let directory = existing(&agent_dir);
    let overlay = match is_root.then(|| mount_overlay(directory)) {
        None => Line::new(Grade::Warn, "overlay mounts and memory limits were not tested: that needs root"),
        Some(Ok(())) => Line::new(Grade::Ok, format!("overlay mounts in {directory:?}")),
        Some(Err(error)) => {
            let remedy = match rustix::io::Errno::from_io_error(&error) {
                Some(rustix::io::Errno::NODEV) => "install the kernel's module overlay".to_owned(),
                Some(rustix::io::Errno::PERM) => "in a container, use --privileged".to_owned(),
                _ => {
                    format!("put {data_dir:?} on writable ext4, XFS or Btrfs with free space, not on NFS or an overlay")
                }
            };
            Line::new(Grade::Fail, format!("cannot mount a container's overlay in {directory:?}: {error}; {remedy}"))
        }
    };
    let cgroups = match limit_memory(is_root) {
        Ok(Version::V1) => Line::new(Grade::Ok, "cgroup v1 with cpu, memory and pids"),
        Ok(Version::V2) => Line::new(Grade::Ok, "cgroup v2 with cpu, memory and pids"),
        Err(error) => Line::new(Grade::Fail, format!("cgroups: {error}")),
    };
    vec![overlay, cgroups]
}

fn existing(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("."))
}

/// The mount is never attached, so it ends with its descriptor.
fn mount_overlay(directory: &Path) -> io::Result<()> {
    let scratch = tempfile::tempdir_in(directory)?;
    // A path through a descriptor needs no escaping.
    let opened = File::open(scratch.path())?;
    let context = mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for layer in ["lowerdir", "upperdir", "workdir"] {
        fs::create_dir(scratch.path().join(layer))?;
        mount::fsconfig_set_string(&context, layer, format!("/proc/self/fd/{}/{layer}", opened.as_raw_fd()))?;
    }
    // Otherwise the unmount syncs the whole file system.
    mount::fsconfig_set_flag(&context, "volatile")?;
    mount::fsconfig_create(&context)?;
    let root = mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    // With an unfit work directory, the kernel falls back to a read-only mount.
    Ok(rustix::fs::mkdirat(&root, "written", Mode::RWXU)?)
}

#[derive(Debug, thiserror::Error)]
enum CgroupError {
    #[error(
        "the {0} controller is missing; add cgroup_enable={0} to the kernel's command line (on Raspberry Pi OS, in \
         /boot/firmware/cmdline.txt) and reboot"
    )]
    Missing(&'static str),
    #[error("{0}; run `mount -t cgroup2 none /sys/fs/cgroup`")]
    NotMounted(#[from] trellis_sandbox::SandboxError),
    #[error("cannot set a memory limit: {0}; /sys/fs/cgroup must be writable, which in a container needs --privileged")]
    Refused(#[from] io::Error),
}

fn limit_memory(is_root: bool) -> Result<Version, CgroupError> {
    let cgroups = Cgroups::detect(&CgroupRoot::Own)?;
    let find = |name| cgroups.hierarchies().iter().find(|found| found.has(name)).ok_or(CgroupError::Missing(name));
    let [memory, cpu, pids] = CONTROLLERS.map(find);
    let memory = cpu.and(pids).and(memory)?;
    if !is_root {
        return Ok(memory.version);
    }
    let (parent, file) = match memory.version {
        Version::V1 => (&memory.base, "memory.limit_in_bytes"),
        // This process's own cgroup cannot enable controllers for children.
        Version::V2 => (&memory.mount_point, "memory.max"),
    };
    let group = tempfile::Builder::new().prefix("trellis-check-").tempdir_in(parent)?.keep();
    let set_limit = || fs::write(group.join(file), "64M");
    let result = if group.join(file).exists() {
        set_limit()
    } else {
        // Without systemd, nothing has enabled the controller yet.
        let control = parent.join("cgroup.subtree_control");
        fs::write(&control, "+memory").and_then(|()| set_limit().and(fs::write(&control, "-memory")))
    };
    result.and(fs::remove_dir(&group))?;
    Ok(memory.version)
}

/// Compares the free space and inodes with the thresholds at which the agent reports DiskPressure.
pub fn disk(data_dir: &Path) -> Line {
    let stats = match rustix::fs::statvfs(existing(&data_dir.join("node-agent"))) {
        Ok(stats) => stats,
        Err(error) => return Line::new(Grade::Warn, format!("disk: cannot examine {data_dir:?}: {error}")),
    };
    let configured = |name| thresholds(&agent_setting(name).unwrap_or_default());
    let (hard, soft) = match (configured("TRELLIS_EVICTION_HARD"), configured("TRELLIS_EVICTION_SOFT")) {
        (Ok(hard), Ok(soft)) => (hard, soft),
        (Err(error), _) | (_, Err(error)) => {
            return Line::new(Grade::Fail, format!("disk: invalid eviction threshold: {error}; see {DEFAULTS}"));
        }
    };
    let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);
    let bytes = (Signal::DiskBytes, "space", free_bytes, stats.f_blocks.saturating_mul(stats.f_frsize));
    for (signal, noun, free, capacity) in [bytes, (Signal::DiskInodes, "inodes", stats.f_favail, stats.f_files)] {
        let hard = hard.get(&signal).map_or(signal.default_threshold(capacity), |amount| amount.of(capacity));
        let threshold = hard.max(soft.get(&signal).map_or(0, |amount| amount.of(capacity)));
        if capacity > 0 && free < threshold {
            let (free, threshold, name) = (signal.format(free), signal.format(threshold), signal.name());
            let text = format!(
                "disk: {name} is {free} in {data_dir:?}, and the agent evicts Pods below {threshold}; free some {noun}, \
                 or lower TRELLIS_EVICTION_HARD in {DEFAULTS}"
            );
            return Line::new(Grade::Fail, text);
        }
    }
    Line::new(Grade::Ok, format!("{} MiB of disk free, above the eviction thresholds", free_bytes >> 20))
}

fn agent_setting(name: &str) -> Option<String> {
    std::env::var(name).ok().or_else(|| {
        let text = fs::read_to_string(DEFAULTS).ok()?;
        let value = text.lines().rev().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))?;
        Some(value.trim_matches(['"', '\'']).to_owned())
    })
}
