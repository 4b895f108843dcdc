//! Container logs in the kubelet's layout, where log collectors look for them.
//!
//! ```text
//! DATA/logs/pods/NAMESPACE_POD_UID/CONTAINER/RUN.log          mounted at /var/log/pods
//! DATA/logs/containers/POD_NAMESPACE_CONTAINER-ID.log         links to them, mounted at /var/log/containers
//! DATA/pods/UID/logs                                          a link to the Pod's directory
//! ```
//!
//! The files stay on the data directory's disk, which eviction watches. Shims, the agent and earlier releases reach them
//! through the last link. They are mounted, because a collector's container could not follow a link out of `/var/log`.

use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::mount::{self, MountFlags, UnmountFlags};
use sha2::{Digest as _, Sha256};
use trellis_proto::pki::hex;

use super::persist::{self, PodDir};

const PODS: &str = "pods";
const CONTAINERS: &str = "containers";
const MAX_FILE_NAME_BYTES: usize = 255;

/// `DATA/logs`
struct Root(PathBuf);

/// A Pod's directory in `DATA/logs/pods`.
struct PodLogs<'a> {
    root: Root,
    namespace: &'a str,
    pod: &'a str,
    uid: &'a str,
}

fn ignoring(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// `before`, `name` and `after` as one file name, with as much of `name` as fits.
fn file_name(before: &str, name: &str, after: &str) -> String {
    let room = MAX_FILE_NAME_BYTES.saturating_sub(before.len() + after.len());
    [before, &name[..name.floor_char_boundary(room)], after].concat()
}

impl Root {
    fn of(dir: &PodDir) -> Self {
        Self(dir.path().ancestors().nth(2).unwrap_or(dir.path()).join("logs"))
    }

    fn create(&self) -> io::Result<()> {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o750);
        [PODS, CONTAINERS].iter().try_for_each(|name| builder.create(self.0.join(name)))
    }

    /// Removes the links in `containers` that lead into this Pod directory, if `is_stale` says so of their path.
    fn remove_links(&self, directory: &Path, is_stale: impl Fn(&Path) -> bool) -> io::Result<()> {
        let inside = Path::new("..").join(PODS).join(directory.file_name().unwrap_or_default());
        for link in entries(&self.0.join(CONTAINERS)).map(|entry| entry.path()) {
            if fs::read_link(&link).is_ok_and(|target| target.starts_with(&inside)) && is_stale(&link) {
                ignoring(ErrorKind::NotFound, fs::remove_file(link))?;
            }
        }
        Ok(())
    }

    fn remove(&self, directory: &Path) -> io::Result<()> {
        self.remove_links(directory, |_| true)?;
        let path = self.0.join(PODS).join(directory.file_name().ok_or(ErrorKind::InvalidInput)?);
        ignoring(ErrorKind::NotFound, trellis_sandbox::remove_tree(&path))
    }
}

impl<'a> PodLogs<'a> {
    fn new(dir: &PodDir, pod: &'a Pod) -> Self {
        let text = |field: &'a Option<String>| field.as_deref().unwrap_or_default();
        let metadata = &pod.metadata;
        Self {
            root: Root::of(dir),
            namespace: text(&metadata.namespace),
            pod: text(&metadata.name),
            uid: text(&metadata.uid),
        }
    }

    fn name(&self) -> String {
        file_name(&format!("{}_", self.namespace), self.pod, &format!("_{}", self.uid))
    }

    fn path(&self) -> PathBuf {
        self.root.0.join(PODS).join(self.name())
    }

    /// What `DATA/pods/UID/logs` points to.
    fn link_target(&self) -> PathBuf {
        Path::new("../../logs").join(PODS).join(self.name())
    }

    /// What a run's link in `containers` points to.
    fn run_target(&self, container: &str, run: u32) -> PathBuf {
        Path::new("..").join(PODS).join(self.name()).join(container).join(format!("{run}.log"))
    }

    fn link_run(&self, container: &str, run: u32, id: &str) -> io::Result<()> {
        let name = file_name("", self.pod, &format!("_{}_{container}-{id}.log", self.namespace));
        let link = self.root.0.join(CONTAINERS).join(name);
        ignoring(ErrorKind::AlreadyExists, symlink(self.run_target(container, run), link))
    }

    /// Moves the directory that an earlier release has made. Its shim may be writing, so the path works at every moment.
    /// `linked` has the targets of the existing links.
    fn adopt(&self, dir: &PodDir, linked: &HashSet<PathBuf>) -> io::Result<()> {
        if dir.logs().symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            // An interrupted attempt leaves a link there.
            let cleared = fs::remove_file(self.path()).or_else(|_| trellis_sandbox::remove_tree(&self.path()));
            ignoring(ErrorKind::NotFound, cleared)?;
            symlink(self.link_target(), self.path())?;
            renameat_with(CWD, self.path(), CWD, dir.logs(), RenameFlags::EXCHANGE)?;
        }
        for container in entries(&self.path()) {
            let names = entries(&container.path()).map(|file| file.file_name());
            for run in names.filter_map(|name| name.to_str()?.strip_suffix(".log")?.parse().ok()) {
                let container = container.file_name().to_string_lossy().into_owned();
                if !linked.contains(&self.run_target(&container, run)) {
                    // The run's own ID is in an older format, and collectors expect 64 hexadecimal digits.
                    let id = hex(&Sha256::digest(format!("{}/{container}/{run}", self.uid)));
                    self.link_run(&container, run, &id)?;
                }
            }
        }
        Ok(())
    }
}

/// Prepares the log of a container's next run, after the logs of its oldest runs have been pruned.
pub(crate) fn prepare(dir: &PodDir, pod: &Pod, container: &str, run: u32, id: &str) -> io::Result<()> {
    let logs = PodLogs::new(dir, pod);
    fs::create_dir_all(logs.path())?;
    ignoring(ErrorKind::AlreadyExists, symlink(logs.link_target(), dir.logs()))?;
    // An earlier try of this run had another ID. Other containers may be starting, and have a link but no file yet.
    let own = logs.run_target(container, run);
    let is_stale = |link: &Path| {
        fs::read_link(link).is_ok_and(|target| target == own || (target.parent() == own.parent() && !link.exists()))
    };
    logs.root.remove_links(&logs.path(), is_stale)?;
    logs.link_run(container, run, id)
}

/// Removes all logs of a Pod.
pub(crate) fn remove(dir: &PodDir) -> io::Result<()> {
    if let Ok(target) = fs::read_link(dir.logs()) {
        Root::of(dir).remove(&target)?;
        return ignoring(ErrorKind::NotFound, fs::remove_file(dir.logs()));
    }
    ignoring(ErrorKind::NotFound, trellis_sandbox::remove_tree(&dir.logs()))
}

/// Takes over the logs of an earlier release, and removes those whose Pod is gone. Call it before any Pod is started.
pub(crate) fn recover(data_dir: &Path) -> io::Result<()> {
    let root = Root(data_dir.join("logs"));
    root.create()?;
    let uids = persist::known_uids(data_dir);
    for name in entries(&root.0.join(PODS)).map(|entry| entry.file_name()) {
        let uid = name.to_str().and_then(|name| name.rsplit('_').next());
        if !uids.iter().any(|known| Some(known.as_str()) == uid) {
            root.remove(name.as_ref())?;
        }
    }
    let linked = entries(&root.0.join(CONTAINERS)).filter_map(|link| fs::read_link(link.path()).ok()).collect();
    for uid in &uids {
        let dir = PodDir::new(data_dir, uid);
        if let persist::Kept::Whole(pod) = persist::read_kept::<Pod>(&dir.object())
            && let Err(error) = PodLogs::new(&dir, &pod).adopt(&dir, &linked)
        {
            tracing::warn!(uid, %error, "cannot make a Pod's logs available to log collectors");
        }
    }
    Ok(())
}

fn is_same_directory(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()));
    identity(a).is_some() && identity(a) == identity(b)
}

/// A process that has a file below `directory` open for writing.
fn writer_below(directory: &Path) -> Option<u32> {
    let writes = |descriptor: fs::DirEntry| {
        // The link's own permissions show how the file was opened.
        fs::read_link(descriptor.path()).is_ok_and(|file| file.starts_with(directory))
            && descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0)
    };
    let mut pids = entries(Path::new("/proc")).filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.find(|pid| entries(Path::new(&format!("/proc/{pid}/fd"))).any(writes))
}

/// Mounts the logs read-only at `pods` and `containers` in `log_dir`, unless they are there already. The logs that a
/// stopped kubelet has left stay under the mounts.
pub(crate) fn publish(data_dir: &Path, log_dir: &Path) -> io::Result<()> {
    for name in [PODS, CONTAINERS] {
        let (source, target) = (data_dir.join("logs").join(name), log_dir.join(name));
        if is_same_directory(&source, &target) {
            continue;
        }
        // The mount of a data directory that has been deleted since.
        if target.metadata().is_ok_and(|metadata| metadata.nlink() == 0) {
            mount::unmount(&target, UnmountFlags::DETACH)?;
        }
        fs::create_dir_all(&target)?;
        if entries(&target).next().is_some() {
            if let Some(pid) = writer_below(&target.canonicalize()?) {
                let why = format!("process {pid} writes to {}; stop it, or set --log-dir", target.display());
                return Err(io::Error::new(ErrorKind::ResourceBusy, why));
            }
            tracing::info!(directory = %target.display(), "mounting the container logs over another program's old logs");
        }
        mount::mount_bind(&source, &target)?;
        let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount::mount_remount(&target, MountFlags::BIND | flags, "")?;
    }
    Ok(())
}

/// Undoes the mounts in `log_dir`.
///
/// # Errors
/// One of them cannot be unmounted.
pub(crate) fn unpublish(data_dir: &Path, log_dir: &Path) -> io::Result<()> {
    for name in [PODS, CONTAINERS] {
        let target = log_dir.join(name);
        if is_same_directory(&data_dir.join("logs").join(name), &target) {
            mount::unmount(&target, UnmountFlags::DETACH)?;
            // It stays if it is a mount point itself.
            drop(fs::remove_dir(&target));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write as _;

    use serde_json::json;

    use super::*;
    use crate::pod::steps::container::new_id;

    fn pod(data: &Path, name: &str, uid: &str) -> (PodDir, Pod) {
        let metadata = json!({"name": name, "namespace": "shop", "uid": uid});
        let pod = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let dir = PodDir::new(data, uid);
        dir.write_object(&pod).unwrap();
        (dir, pod)
    }

    fn write(dir: &PodDir, container: &str, run: u32, text: &str) {
        fs::create_dir_all(dir.logs().join(container)).unwrap();
        fs::write(dir.log(container, run), text).unwrap();
    }

    /// The name of each link in `containers` without its ID, and the text that it leads to.
    fn links(data: &Path) -> Vec<(String, String)> {
        let describe = |link: fs::DirEntry| {
            let name = link.file_name().into_string().unwrap();
            let (start, id) = name.strip_suffix(".log").unwrap().rsplit_once('-').unwrap();
            assert_eq!(id.len(), 64);
            (start.to_owned(), fs::read_to_string(link.path()).unwrap())
        };
        let mut links: Vec<_> = entries(&data.join("logs/containers")).map(describe).collect();
        links.sort();
        links
    }

    #[test]
    fn links_follow_the_runs_and_go_with_the_pod() {
        let data = tempfile::tempdir().unwrap();
        recover(data.path()).unwrap();
        let ((dir, web), (other_dir, other)) =
            (pod(data.path(), "web", "u1"), pod(data.path(), &"x".repeat(253), "u2"));
        prepare(&other_dir, &other, "app", 0, &new_id()).unwrap();
        write(&other_dir, "app", 0, "other");
        for run in 0..3 {
            dir.prune_logs("app", run).unwrap();
            prepare(&dir, &web, "app", run, &new_id()).unwrap();
            write(&dir, "app", run, &run.to_string());
        }
        assert_eq!(fs::read_to_string(data.path().join("logs/pods/shop_web_u1/app/2.log")).unwrap(), "2");
        assert_eq!(links(data.path())[..2], ["1", "2"].map(|text| ("web_shop_app".to_owned(), text.to_owned())));
        remove(&dir).unwrap();
        remove(&dir).unwrap();
        assert_eq!(links(data.path()).into_iter().map(|(_, text)| text).collect::<Vec<_>>(), ["other"]);

        // An earlier release, after a rollback, removes only the link.
        fs::remove_dir_all(other_dir.path()).unwrap();
        recover(data.path()).unwrap();
        assert_eq!((entries(&data.path().join("logs/pods")).count(), links(data.path())), (0, vec![]));
    }

    #[test]
    fn a_run_has_one_link_which_names_its_container_id() {
        let data = tempfile::tempdir().unwrap();
        recover(data.path()).unwrap();
        let ((dir, web), id) = (pod(data.path(), "web", "u1"), new_id());
        prepare(&dir, &web, "app", 0, &new_id()).unwrap();
        prepare(&dir, &web, "app", 0, &id).unwrap();
        write(&dir, "app", 0, "text");
        recover(data.path()).unwrap();
        let names: Vec<_> = entries(&data.path().join("logs/containers")).map(|link| link.file_name()).collect();
        assert_eq!(names, [format!("web_shop_app-{id}.log").as_str()]);
    }

    #[test]
    fn the_open_log_of_an_earlier_release_stays_readable_and_is_published() {
        let data = tempfile::tempdir().unwrap();
        let (dir, _) = pod(data.path(), "web", "u1");
        write(&dir, "app", 0, "before ");
        let mut shim = fs::File::options().append(true).open(dir.log("app", 0)).unwrap();
        for _ in 0..2 {
            recover(data.path()).unwrap();
        }
        shim.write_all(b"after").unwrap();
        assert_eq!(fs::read_to_string(dir.log("app", 0)).unwrap(), "before after");
        assert_eq!(links(data.path()), [("web_shop_app".to_owned(), "before after".to_owned())]);
    }

    #[test]
    fn the_logs_of_a_running_program_are_not_hidden() {
        let (data, log_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        recover(data.path()).unwrap();
        fs::create_dir_all(log_dir.path().join("pods/theirs")).unwrap();
        let _open = fs::File::create(log_dir.path().join("pods/theirs/0.log")).unwrap();
        assert_eq!(publish(data.path(), log_dir.path()).unwrap_err().kind(), ErrorKind::ResourceBusy);
    }
}
