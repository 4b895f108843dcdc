//! The directories that an image declares with `VOLUME`.
//!
//! Each is a copy of the image's content in the container's own directory, beside its writable layer. So it is not on
//! the overlay, counts as the container's ephemeral storage, and is removed with the container, also by an older agent.
//!
//! Unlike containerd's, it never covers a part of another mount: data that was meant for a Pod's volume would be lost.

mod copy;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

use nix::sched::{CloneFlags, unshare};
use oci_spec::runtime::Mount;
use rustix::mount::MountFlags;
use trellis_sandbox::mounts::{self, Overlay};
use trellis_shim_protocol::defaults;

use crate::local::{self, Access};
use crate::mounts::clean;

const MAX_VOLUMES: usize = 64;
/// The kernel's limit for one path lookup.
const MAX_SYMLINKS: usize = 40;
const SYSTEM_DIRECTORIES: [&str; 3] = ["/proc", "/sys", "/dev"];

/// What became of an image's volumes.
#[derive(Debug, Default)]
pub struct Declared {
    /// Parents first, with destinations that are free of links. None lies inside another mount of the container.
    pub mounts: Vec<Mount>,
    /// Those that could not be copied, and remain directories of the root.
    pub in_root: Vec<PathBuf>,
    /// For the Pod's Events.
    pub warnings: Vec<String>,
}

/// A container that is about to be created.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The image's volumes.
    pub paths: &'a [String],
    /// Topmost first.
    pub layers: &'a [PathBuf],
    /// The destinations of the container's other bind mounts.
    pub mounted: &'a [PathBuf],
    /// The container's own directory.
    pub dir: &'a Path,
}

#[derive(Debug, thiserror::Error)]
enum Skipped {
    #[error("is ignored; on Kubernetes, it would cover a directory that the container needs")]
    System,
    #[error(
        "stays part of the volume at {}; on Kubernetes, it is a separate directory whose data is deleted with the \
         container, unless you mount a volume at exactly that path",
        .0.display()
    )]
    Inside(PathBuf),
    #[error("stays part of the container's root file system: {0}")]
    Failed(#[from] io::Error),
}

/// Copies the volumes. One that cannot be copied does not stop the container. Blocks.
pub fn create(request: Request<'_>) -> Declared {
    let is_replaced = |path: &&String| request.mounted.contains(&clean(path));
    let paths: Vec<&String> = request.paths.iter().filter(|path| !is_replaced(path)).collect();
    if paths.is_empty() {
        return Declared::default();
    }
    let populated = with_image_root(request, |root| populate(root, &paths, request));
    populated.unwrap_or_else(|error| Declared {
        mounts: Vec::new(),
        in_root: paths.iter().map(|path| Path::new("/").join(path)).collect(),
        warnings: vec![format!("The image's VOLUMEs stay part of the container's root file system: {error}")],
    })
}

/// Runs `work` on a thread whose own mount namespace has the merged layers, so that a crash leaves no mount behind.
fn with_image_root<T: Send>(request: Request<'_>, work: impl FnOnce(&Path) -> T + Send) -> io::Result<T> {
    let scratch = request.dir.join("image");
    fs::create_dir_all(&scratch)?;
    let mount_and_work = || -> io::Result<T> {
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mounts::all_downstream().map_err(io::Error::other)?;
        // Unmounting an overlay syncs the whole file system of its upper layer, so that is in memory.
        mounts::filesystem("tmpfs", &scratch, MountFlags::empty(), "mode=700").map_err(io::Error::other)?;
        let [upper, workdir, root] = ["upper", "work", "root"].map(|name| scratch.join(name));
        [&upper, &workdir, &root].into_iter().try_for_each(fs::create_dir)?;
        let overlay = Overlay { lower: request.layers, upper: &upper, work: &workdir };
        mounts::overlay(overlay, &root).map_err(io::Error::other)?;
        Ok(work(&root))
    };
    let result = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, mount_and_work)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the copying thread panicked")))
    });
    drop(fs::remove_dir(&scratch));
    result
}

fn populate(root: &Path, paths: &[&String], request: Request<'_>) -> Declared {
    let resolved = request.mounted.iter().filter_map(|path| resolve(root, path).ok());
    let mut copier = Copier {
        root,
        mounted: request.mounted.iter().cloned().chain(resolved).collect(),
        dir: request.dir.join("volumes"),
        copies: BTreeMap::new(),
    };
    let mut declared = Declared::default();
    for (number, path) in paths.iter().enumerate() {
        let Err(skipped) = copier.add(&clean(path), number) else { continue };
        if matches!(skipped, Skipped::Failed(_)) {
            declared.in_root.push(Path::new("/").join(path));
        }
        if number <= MAX_VOLUMES {
            declared.warnings.push(format!("The image's VOLUME {path:?} {skipped}"));
        }
    }
    for (destination, source) in copier.copies {
        // Its programs can be executed like the image's others, also if the data directory is mounted `noexec`.
        let mut mount = defaults::mount("", "bind", "", &["rbind", "rw", "rexec"]);
        mount.set_source(Some(source)).set_destination(destination);
        declared.mounts.push(mount);
    }
    declared
}

struct Copier<'a> {
    root: &'a Path,
    /// As written, and resolved.
    mounted: Vec<PathBuf>,
    dir: PathBuf,
    /// By destination.
    copies: BTreeMap<PathBuf, PathBuf>,
}

impl Copier<'_> {
    #[expect(clippy::disallowed_methods, reason = "an unfinished copy of an image's files")]
    fn add(&mut self, path: &Path, number: usize) -> Result<(), Skipped> {
        let destination = resolve(self.root, path)?;
        let is_inside = |outer: &Path| path.starts_with(outer) || destination.starts_with(outer);
        if self.mounted.contains(&destination) || self.copies.contains_key(&destination) {
            return Ok(());
        } else if destination == Path::new("/") || SYSTEM_DIRECTORIES.iter().any(|dir| is_inside(Path::new(dir))) {
            return Err(Skipped::System);
        } else if let Some(outer) = self.mounted.iter().find(|outer| is_inside(outer)) {
            return Err(Skipped::Inside(outer.clone()));
        } else if number >= MAX_VOLUMES {
            return Err(io::Error::other(format!("only {MAX_VOLUMES} volumes of an image are copied")).into());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let (content, copy) = (below(self.root, &destination), self.dir.join(number.to_string()));
        let copied = match content.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => copy::tree(&content, &copy),
            Ok(_) => Err(io::Error::other("it is not a directory, which Kubernetes refuses")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                local::directory(&copy, Access { mode: 0o755, group: None })
            }
            Err(error) => Err(error),
        };
        copied.inspect_err(|_| drop(trellis_sandbox::remove_tree(&copy)))?;
        self.copies.insert(destination, copy);
        Ok(())
    }
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Follows the image's links as a container would. The path need not exist. Nothing changes the image meanwhile.
fn resolve(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let (mut resolved, mut rest, mut symlinks) = (PathBuf::from("/"), path.to_owned(), 0);
    loop {
        let mut components = rest.components();
        let Some(first) = components.next() else { return Ok(resolved) };
        let mut after = components.as_path().to_owned();
        match first {
            Component::RootDir => resolved = "/".into(),
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => match fs::read_link(below(root, &resolved).join(name)) {
                Ok(_) if symlinks == MAX_SYMLINKS => return Err(rustix::io::Errno::LOOP.into()),
                Ok(target) => (after, symlinks) = (target.join(after), symlinks + 1),
                Err(_) => resolved.push(name),
            },
            Component::CurDir | Component::Prefix(_) => {}
        }
        rest = after;
    }
}
