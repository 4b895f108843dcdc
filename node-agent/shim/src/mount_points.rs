//! Creates a container's mount points before libcontainer mounts anything.
//!
//! libcontainer creates them through the mounts it has already made, which fails below a read-only volume and
//! behind a dangling symlink. Here each destination is resolved as the container will see it, and what is missing is
//! created in the source directory that will be visible there.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{Mount, Spec};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use trellis_sandbox::subpath;
use trellis_shim_protocol::volumes::Volumes;

/// The kernel's limit for one path lookup.
const MAX_SYMLINKS: u32 = 40;

/// The root or an earlier mount.
struct Mounted {
    destination: PathBuf,
    /// `None` for a new file system such as tmpfs or proc, which does not exist yet.
    source: Option<PathBuf>,
    may_create: bool,
}

enum Entry {
    Directory,
    File,
    Symlink(PathBuf),
    /// In a file system that does not exist yet: left to libcontainer.
    Unknown,
}

/// Creates all mount points and the working directory, and replaces each destination by its resolved path.
///
/// # Errors
/// A message that names the volume and its mount path.
pub(crate) fn prepare(spec: &mut Spec, rootfs: &Path, volumes: &Volumes) -> Result<(), String> {
    let mut mounted = vec![Mounted { destination: "/".into(), source: Some(rootfs.to_owned()), may_create: true }];
    let mut writable = vec![true];
    for mount in spec.mounts_mut().iter_mut().flatten() {
        let wanted = mount.destination().clone();
        let source = mount.source().clone().filter(|_| mount.typ().as_deref() == Some("bind"));
        // libcontainer creates the container's cgroups later.
        let source = source.filter(|source| source.exists() || !wanted.starts_with("/sys/fs/cgroup"));
        let failed = |why: String| failure(volumes, &wanted, &why);
        let is_dir = match &source {
            Some(source) => source.metadata().map_err(|e| failed(format!("{}: {e}", source.display())))?.is_dir(),
            None => true,
        };
        let destination = resolve(&mounted, &wanted, is_dir).map_err(failed)?;
        let may_create = !is_read_only(mount) || volumes.get(&wanted).is_some_and(|v| v.pod_owned);
        mount.set_destination(destination.clone());
        mounted.push(Mounted { destination, source, may_create });
        writable.push(!is_read_only(mount));
    }
    // A link may lead the working directory into a mount. If it cannot be created, entering it gives the error.
    mounted.iter_mut().zip(writable).for_each(|(mount, is_writable)| mount.may_create = is_writable);
    if let Some(process) = spec.process() {
        drop(resolve(&mounted, process.cwd(), true));
    }
    Ok(())
}

/// The message for a mount that cannot be made.
pub(crate) fn failure(volumes: &Volumes, destination: &Path, why: &str) -> String {
    match volumes.get(destination) {
        Some(volume) => format!("cannot mount volume {:?} at {}: {why}", volume.name, destination.display()),
        None => format!("cannot mount {}: {why}", destination.display()),
    }
}

fn is_read_only(mount: &Mount) -> bool {
    mount.options().iter().flatten().any(|o| o == "ro" || o == "rro")
}

fn names(path: &Path) -> impl DoubleEndedIterator<Item = OsString> {
    path.iter().filter(|name| *name != "/" && *name != ".").map(OsStr::to_owned)
}

fn resolve(mounted: &[Mounted], wanted: &Path, is_dir: bool) -> Result<PathBuf, String> {
    let mut rest: VecDeque<OsString> = names(wanted).collect();
    let (mut path, mut symlinks) = (PathBuf::from("/"), 0);
    while let Some(name) = rest.pop_front() {
        if name == ".." {
            path.pop();
            continue;
        }
        path.push(name);
        let last = rest.is_empty();
        let needs_dir = is_dir || !last;
        let entry = find_or_create(mounted, &path, needs_dir);
        match entry.map_err(|e| format!("cannot create the mount point {}: {e}", path.display()))? {
            Entry::Symlink(_) if symlinks == MAX_SYMLINKS => return Err("too many levels of symbolic links".into()),
            Entry::Symlink(target) => {
                symlinks += 1;
                path.pop();
                if target.is_absolute() {
                    path = "/".into();
                }
                names(&target).rev().for_each(|name| rest.push_front(name));
            }
            Entry::File if !last => return Err(format!("{} is not a directory", path.display())),
            Entry::File if is_dir => {
                return Err(
                    "the source is a directory but the mount path is a file; to mount one file, set subPath".into()
                );
            }
            Entry::Directory if !needs_dir => {
                return Err(
                    "the source is a file but the mount path is a directory; add the file name to mountPath".into()
                );
            }
            Entry::Directory | Entry::File | Entry::Unknown => {}
        }
    }
    if path == Path::new("/") {
        return Err("it would replace the container's root directory".into());
    }
    Ok(path)
}

/// `path` has no symlink before its last component. A running container may swap one in, so the parent is opened with
/// the source as its root.
fn find_or_create(mounted: &[Mounted], path: &Path, directory: bool) -> io::Result<Entry> {
    let top = mounted.iter().rev().find_map(|m| Some((m, path.strip_prefix(&m.destination).ok()?)));
    let Some((Mounted { source: Some(source), may_create, destination }, inside)) = top else {
        return Ok(Entry::Unknown);
    };
    let (Some(parent), Some(name)) = (inside.parent(), inside.file_name()) else {
        return Ok(if source.is_dir() { Entry::Directory } else { Entry::File });
    };
    let parent = subpath::open(source, &Path::new(".").join(parent))?;
    let stat = || rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW);
    if matches!(stat(), Err(Errno::NOENT)) {
        if !may_create {
            return Err(io::Error::other(format!("{} is mounted read-only", destination.display())));
        }
        let created = if directory {
            rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755))
        } else {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            rustix::fs::openat(&parent, name, flags, Mode::from_raw_mode(0o644)).map(drop)
        };
        // Another container of the Pod may have created it at the same time.
        created.or_else(|e| if e == Errno::EXIST { Ok(()) } else { Err(e) })?;
    }
    Ok(match FileType::from_raw_mode(stat()?.st_mode) {
        FileType::Directory => Entry::Directory,
        FileType::Symlink => {
            let target = rustix::fs::readlinkat(&parent, name, Vec::new())?;
            Entry::Symlink(OsStr::from_bytes(target.as_bytes()).into())
        }
        _ => Entry::File,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::{fs, os::unix::fs::symlink};
    use trellis_shim_protocol::{defaults, volumes::Volume};

    fn tree() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in ["root/www", "root/etc", "outer", "inner", "host"] {
            fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        for name in ["file", "root/etc/passwd"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        dir
    }

    /// Mounts each source read-only as a volume of that name; returns the last resolved destination.
    fn prepared(dir: &Path, mounts: &[(&str, &str)]) -> Result<PathBuf, String> {
        let mut spec = defaults::base_spec(vec!["x".to_owned()]);
        let binds = mounts.iter().map(|(name, at)| defaults::bind(dir.join(name).to_str().unwrap(), at, true));
        spec.mounts_mut().as_mut().unwrap().extend(binds);
        let volumes = mounts.iter().map(|(name, at)| (PathBuf::from(at), Volume::new(name, *name != "host"))).collect();
        prepare(&mut spec, &dir.join("root"), &volumes)?;
        Ok(spec.mounts().as_ref().unwrap().last().unwrap().destination().clone())
    }

    #[test]
    fn nested_mount_points_are_created_in_the_enclosing_volume() {
        let dir = tree();
        prepared(dir.path(), &[("outer", "/conf"), ("inner", "/conf/a/tls"), ("file", "/conf/a/tls/key")]).unwrap();
        assert!(dir.path().join("outer/a/tls").is_dir() && dir.path().join("inner/key").is_file());
        assert!(!dir.path().join("root/conf/a").exists());
    }

    #[test]
    fn symlinks_resolve_as_the_container_sees_them() {
        let dir = tree();
        let at = |name: &str| dir.path().join(name);
        for (link, target, resolved, created) in [
            ("absolute", "/srv/conf", "/srv/conf", "root/srv/conf"),
            ("relative", "sub/dir", "/e/sub/dir", "outer/sub/dir"),
            ("climbing", "../../../../up", "/up", "root/up"),
        ] {
            symlink(target, at("outer").join(link)).unwrap();
            let found = prepared(dir.path(), &[("outer", "/e"), ("inner", &format!("/e/{link}"))]);
            assert_eq!(found, Ok(resolved.into()));
            assert!(at(created).is_dir(), "{link}");
        }
        symlink("loop", at("outer/loop")).unwrap();
        assert!(
            prepared(dir.path(), &[("outer", "/e"), ("inner", "/e/loop")]).unwrap_err().contains("too many levels")
        );
    }

    #[test]
    fn the_working_directory_is_created_in_the_writable_mount_that_its_links_lead_to() {
        let dir = tree();
        symlink("/data", dir.path().join("root/link")).unwrap();
        for (name, read_only) in [("outer", false), ("inner", true)] {
            let mut spec = defaults::base_spec(vec!["x".to_owned()]);
            let bind = defaults::bind(dir.path().join(name).to_str().unwrap(), "/data", read_only);
            spec.mounts_mut().as_mut().unwrap().push(bind);
            spec.process_mut().as_mut().unwrap().set_cwd("/link/work".into());
            prepare(&mut spec, &dir.path().join("root"), &[("/data".into(), Volume::new(name, true))].into()).unwrap();
            assert_eq!(dir.path().join(name).join("work").exists(), !read_only);
        }
    }

    #[test]
    fn errors_name_the_volume_and_the_path() {
        let dir = tree();
        for (mounts, why) in [
            (&[("file", "/www")][..], "the source is a file but the mount path is a directory"),
            (&[("inner", "/etc/passwd")], "the source is a directory but the mount path is a file"),
            (&[("inner", "/etc/passwd/x")], "/etc/passwd is not a directory"),
            (&[("inner", "/")], "root directory"),
            (&[("host", "/host"), ("inner", "/host/new")], "/host is mounted read-only"),
        ] {
            let (name, path) = mounts.last().unwrap();
            let error = prepared(dir.path(), mounts).unwrap_err();
            assert!(error.starts_with(&format!("cannot mount volume \"{name}\" at {path}: ")), "{error}");
            assert!(error.contains(why), "{error}");
        }
        assert!(!dir.path().join("host/new").exists());
    }
}
