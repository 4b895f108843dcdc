//! Explains a file error by the file's owner, mode and mount.

use std::path::{MAIN_SEPARATOR, Path, PathBuf};

use trellis_model::k8s_openapi::api::core::v1::{Volume, VolumeMount};
use trellis_proto::evidence::{FileKind, PathFacts};

use super::complaints::{Complaint, FileError};
use super::{CANNOT_EXECUTE, Inspected};
use crate::code::Code;
use crate::object::{Parts, items, text};
use crate::report::{Finding, Reason};
use crate::text::{near_match, quoted, quoted_path};

/// A shell's exit code.
const COMMAND_NOT_FOUND: i32 = 127;
/// A node lists no more of a directory, so such a listing may be incomplete.
pub(super) const MAX_ENTRIES: usize = 16;
/// Programs keep nothing in these that must outlive them.
const SCRATCH: [&str; 5] = ["/tmp", "/run", "/var/cache", "/var/run", "/var/tmp"];
const CLAIM_OR_SCRATCH: &str = "a claim, or an emptyDir if the files may be lost with the Pod";

pub(super) fn crash(code: Code, cause: String, fix: impl Into<String>) -> Finding {
    Finding::new(Reason::Crash, cause, fix).code(code)
}

fn file_name(path: &str) -> &str {
    path.trim_end_matches('/').rsplit('/').next().unwrap_or(path)
}

/// A container's path has slashes, also for a client on Windows.
fn with_slashes(path: &Path) -> String {
    path.display().to_string().replace(MAIN_SEPARATOR, "/")
}

/// The missing path, with its first missing name replaced by a similar one that exists.
pub(super) fn near_path(missing: &PathFacts) -> Option<String> {
    let path = Path::new(&missing.path);
    let mut rest = path.strip_prefix(&missing.resolved).ok()?.iter();
    let similar = near_match(rest.next()?.to_str()?, missing.entries.iter().map(String::as_str))?;
    let mut near = Path::new(&missing.resolved).join(similar);
    near.extend(rest);
    Some(with_slashes(&near))
}

pub(super) fn listing(file: &PathFacts) -> Option<String> {
    let shown = &file.entries[..file.entries.len().min(8)];
    let more = if shown.len() < file.entries.len() { ", …" } else { "" };
    let names = if shown.is_empty() { "nothing".to_owned() } else { shown.join(", ") };
    file.may_read.then(|| format!("{} contains {names}{more}", file.resolved))
}

impl Inspected<'_> {
    /// `None` unless the node sees what the log claims.
    pub(super) fn confirm(&self, complaint: &Complaint<'_>) -> Option<Finding> {
        let looked_up = |path: &String| self.files.paths.iter().find(|file| file.path == *path);
        let files: Vec<&PathFacts> = complaint.paths.iter().filter_map(looked_up).collect();
        let finding = match complaint.error {
            FileError::NoCommand => self.no_command(&files),
            error => files.iter().find_map(|file| self.explain(error, file, complaint.line)),
        }?;
        // The error is certain, but not that the program gave up because of it.
        Some(finding.with([complaint.line.to_owned()]).likely())
    }

    fn explain(&self, error: FileError, file: &PathFacts, line: &str) -> Option<Finding> {
        let is_known = !file.resolved.is_empty();
        Some(match (error, file.kind()) {
            (FileError::ReadOnly, _) if file.read_only && (is_known || !file.volume.is_empty()) => self.read_only(file),
            // A program may have left a working directory that is no volume.
            _ if !is_known || (file.path == "." && file.volume.is_empty()) => return None,
            (FileError::Missing, FileKind::Missing) if file.hidden => self.hidden(file),
            (FileError::Missing, FileKind::Missing) => self.missing(file),
            // A program whose interpreter is missing is reported as missing itself.
            (FileError::Missing | FileError::CannotExecute, FileKind::File) => {
                let program = self.files.programs.iter().find(|program| program.name == file.path)?;
                Finding { reason: Reason::Crash, ..self.contents(program, file)? }
            }
            (FileError::IsDirectory, FileKind::Directory) => self.directory(file),
            (FileError::Denied, FileKind::File) if !file.may_execute && self.exit_code() == Some(CANNOT_EXECUTE) => {
                self.not_executable(file)
            }
            (FileError::Denied, kind) if kind != FileKind::Missing && !file.may_read => self.unreadable(file),
            (FileError::Denied, _) if !file.may_write && file.read_only => self.read_only(file),
            (FileError::CannotWrite, _) if file.read_only => self.read_only(file),
            (FileError::Denied | FileError::CannotWrite, _) if !file.may_write => self.unwritable(file),
            (FileError::Denied, _) => self.after_user_change(file)?,
            (FileError::NotOwner, FileKind::File | FileKind::Directory) => self.not_owner(file)?,
            (FileError::TooOpen, FileKind::File | FileKind::Directory) => self.too_open(file, line)?,
            (FileError::NotEmpty, FileKind::Directory) => self.not_empty(file)?,
            (FileError::NoIndex, FileKind::Directory) => self.no_index(file)?,
            (FileError::Rejected, FileKind::File) => self.rejected(file, line)?,
            _ => return None,
        })
    }

    pub(super) fn volume(&self, file: &PathFacts) -> Option<&Volume> {
        items(&self.pod.spec().volumes).find(|volume| volume.name == file.volume)
    }

    pub(super) fn mount(&self, file: &PathFacts) -> Option<&VolumeMount> {
        let is_at = |mount: &&VolumeMount| Path::new("/").join(&mount.mount_path) == Path::new(&file.mount_path);
        items(&self.container.volume_mounts).find(is_at)
    }

    /// Whether the volume's files are the keys of API objects.
    pub(super) fn is_projected(&self, file: &PathFacts) -> bool {
        self.volume(file).is_some_and(|volume| {
            volume.config_map.is_some()
                || volume.secret.is_some()
                || volume.projected.is_some()
                || volume.downward_api.is_some()
        })
    }

    pub(super) fn fs_group(&self) -> Option<i64> {
        self.pod.spec().security_context.as_ref()?.fs_group
    }

    pub(super) fn ownership(&self, file: &PathFacts) -> [String; 2] {
        [
            format!("{} belongs to {}:{} and has mode {:04o}", file.resolved, file.owner, file.group, file.mode),
            format!("the container runs as {}:{}", self.files.uid, self.files.gid),
        ]
    }

    /// Where a volume would make the path writable, while covering as little as possible.
    fn directory_to_mount(&self, file: &PathFacts) -> Option<String> {
        let path: PathBuf = Path::new(&self.files.working_directory).join(&file.path).components().collect();
        let is_new_top_level =
            file.kind() == FileKind::Missing && path.iter().count() == 2 && path.extension().is_none();
        let directory = if file.kind() == FileKind::Directory || is_new_top_level { &path } else { path.parent()? };
        let program = Path::new(&self.files.program.as_ref()?.file.as_ref()?.resolved);
        let covers_files = file.kind() == FileKind::File || program.starts_with(directory);
        let is_system = ["/", "/etc", "/usr", "/var", "/var/lib"].map(Path::new).contains(&directory);
        (!covers_files && !is_system).then(|| with_slashes(directory))
    }

    fn scratch_fix(&self, file: &PathFacts) -> String {
        let has_run = self.files.mounts.iter().any(|mount| matches!(mount.path.as_str(), "/run" | "/var/run"));
        match self.directory_to_mount(file) {
            // nginx stops at its first error, and would fail on the PID file next.
            Some(directory) if directory == "/var/cache/nginx" && !has_run => format!(
                "mount a writable volume, such as an emptyDir, at {directory}, and another at /var/run for the PID file"
            ),
            Some(directory) if SCRATCH.iter().any(|scratch| Path::new(&directory).starts_with(scratch)) => {
                format!("mount a writable volume, such as an emptyDir, at {}", quoted(&directory))
            }
            Some(directory) => format!("mount a writable volume at {}: {CLAIM_OR_SCRATCH}", quoted(&directory)),
            None => format!("have the program write to a volume: {CLAIM_OR_SCRATCH}"),
        }
    }

    pub(super) fn hidden(&self, file: &PathFacts) -> Finding {
        if file.kind() == FileKind::Directory {
            return self.directory(file);
        }
        let PathFacts { path, volume, mount_path, .. } = file;
        let cause = format!("volume {volume:?} is mounted at {mount_path} and hides the image's {path}");
        let fix = match &file.entries[..] {
            [only] if self.is_projected(file) => {
                format!(
                    "mount only the file: mountPath: {} with subPath: {}",
                    quoted(&format!("{mount_path}/{only}")),
                    quoted(only)
                )
            }
            _ if self.is_projected(file) => {
                "mount the volume at another directory, or mount single files with subPath".to_owned()
            }
            _ => "mount the volume at another directory, and have the program keep its data there".to_owned(),
        };
        crash(Code::HiddenByMount, cause, fix).with(listing(file))
    }

    pub(super) fn directory(&self, file: &PathFacts) -> Finding {
        let PathFacts { path, volume, .. } = file;
        let mount = self.mount(file).filter(|_| [path, &file.resolved].contains(&&file.mount_path));
        let (why, fix) = match (mount.map(|mount| text(&mount.sub_path)), &file.entries[..]) {
            (None, _) => (String::new(), "name a file instead".to_owned()),
            (Some(""), entries) => {
                let own_name = file_name(path);
                let key = quoted(if let [only] = entries { only } else { own_name });
                (format!(": all of volume {volume:?} is mounted there"), format!("add subPath: {key} to the mount"))
            }
            (Some(sub_path), _) => (
                format!(": volume {volume:?} has no file {sub_path:?} for the subPath"),
                format!("set subPath to the name of a file in volume {volume:?}"),
            ),
        };
        crash(Code::IsDirectory, format!("{path} is a directory, not a file{why}"), fix).with(listing(file))
    }

    fn missing(&self, file: &PathFacts) -> Finding {
        let (path, name) = (&file.path, file_name(&file.path));
        let holder = self.files.mounts.iter().find(|mount| mount.entries.iter().any(|entry| entry == name));
        let is_mounted = |volume: &&Volume| items(&self.container.volume_mounts).any(|mount| mount.name == volume.name);
        let unmounted = items(&self.pod.spec().volumes).find(|volume| !is_mounted(volume));
        let directory = Path::new(&self.files.working_directory).join(path);
        let directory = with_slashes(directory.parent().unwrap_or(&directory));
        let fix = if let Some(mount) = holder {
            format!("use {}/{name}, or mount that file of volume {:?} in {directory}", mount.path, mount.volume)
        } else if let Some(near) = near_path(file) {
            format!("use {}, if that is what you meant", quoted_path(&near))
        } else if !file.volume.is_empty() {
            format!("put the file into volume {:?}, or correct the path", file.volume)
        } else if let Some(volume) = unmounted {
            format!("if volume {:?} has the file, add it to this container's volumeMounts", volume.name)
        } else {
            "correct the path, or provide it in the image or a volume".to_owned()
        };
        let cause = format!("{path} does not exist in container {:?}", self.container.name);
        crash(Code::FileMissing, cause, fix).with(listing(file))
    }

    /// `candidates` are the command in each of the usual directories.
    fn no_command(&self, candidates: &[&PathFacts]) -> Option<Finding> {
        let name = file_name(&candidates.first()?.path);
        if let Some(hidden) = candidates.iter().find(|file| file.hidden) {
            return Some(self.hidden(hidden));
        }
        if let Some(found) = candidates.iter().find(|file| file.kind() != FileKind::Missing) {
            let sets_path = items(&self.container.env).any(|variable| variable.name == "PATH");
            let cause = format!("the Pod's PATH replaces the image's, so the shell does not find {}", found.path);
            let fix =
                format!("add {} to PATH; $PATH is not expanded in env", Path::new(&found.path).parent()?.display());
            return (sets_path && found.may_execute).then(|| crash(Code::ProgramElsewhere, cause, fix));
        }
        let cause = format!("the shell of container {:?} does not find the program {name:?}", self.container.name);
        let fix = format!("use an image that has {}, or correct the command", quoted(name));
        (self.exit_code() == Some(COMMAND_NOT_FOUND)).then(|| crash(Code::ProgramMissing, cause, fix))
    }

    pub(super) fn not_executable(&self, file: &PathFacts) -> Finding {
        let fix = match &*file.volume {
            "" => format!("make it executable in the image (chmod 755 {})", quoted_path(&file.path)),
            volume if self.is_projected(file) => format!("set defaultMode: 0755 in volume {volume:?}"),
            volume => format!("make it executable in volume {volume:?} (chmod 755)"),
        };
        let cause = format!("user {} may not execute {}", self.files.uid, file.path);
        crash(Code::NotExecutable, cause, fix).with(self.ownership(file))
    }

    pub(super) fn unreadable(&self, file: &PathFacts) -> Finding {
        let cause = format!("user {} may not read {}", self.files.uid, file.path);
        crash(Code::NotReadable, cause, self.ownership_fix(file)).with(self.ownership(file))
    }

    /// Root has access, so the entrypoint has switched to another user, as those of most databases do.
    fn after_user_change(&self, file: &PathFacts) -> Option<Finding> {
        let (bit_for_others, fix) = match self.is_projected(file) {
            true => (0o004, "set fsGroup in the Pod's securityContext to that user's group ID".to_owned()),
            false => {
                (0o002, format!("give {} to that user with chown in an init container", quoted_path(&file.resolved)))
            }
        };
        let fits = self.files.uid == 0 && file.owner == 0 && !file.volume.is_empty() && file.mode & bit_for_others == 0;
        let code = if self.is_projected(file) { Code::NotReadable } else { Code::NotWritable };
        let cause = format!("the program switches from root to a user that has no access to {}", file.path);
        fits.then(|| {
            crash(code, cause, format!("{fix}; the image's /etc/passwd has the IDs")).with(self.ownership(file))
        })
    }

    fn unwritable(&self, file: &PathFacts) -> Finding {
        let cause = format!("user {} may not write to {}", self.files.uid, file.resolved);
        let mut fix = self.ownership_fix(file);
        if file.volume.is_empty() {
            fix = format!("{}; or {fix}", self.scratch_fix(file));
        }
        crash(Code::NotWritable, cause, fix).with(self.ownership(file))
    }

    fn ownership_fix(&self, file: &PathFacts) -> String {
        let uid = self.files.uid;
        let fs_group = self.fs_group();
        let root = self.files.mounts.iter().find(|mount| mount.path == file.mount_path);
        let is_applied = root.is_none_or(|root| Some(i64::from(root.group)) == fs_group);
        let group = if self.files.gid == 0 { uid } else { self.files.gid };
        let chown = format!("give {} to user {uid} with chown in an init container", quoted_path(&file.resolved));
        match self.volume(file) {
            _ if file.owner == uid => format!("change the mode of {}", quoted_path(&file.resolved)),
            None if file.owner != 0 => format!("set runAsUser: {}, the owner", file.owner),
            None => format!("give it to user {uid} in the image"),
            Some(volume) if volume.host_path.is_some() => format!("{chown} or on the node; fsGroup skips a hostPath"),
            // An emptyDir starts out writable for all, so a container has made this file, after fsGroup would apply.
            Some(volume) if volume.empty_dir.is_some() => {
                format!("run the container that creates it as user {uid}, or {chown}")
            }
            Some(volume) if volume.persistent_volume_claim.is_some() && !is_applied => {
                let stop = "stop all Pods that use the volume: scale to zero, wait until they are gone, and scale up";
                match fs_group {
                    Some(_) => format!("fsGroup is not applied to a volume in use, so {stop}; or {chown}"),
                    None => format!("set fsGroup: {group} in the Pod's securityContext, and {stop}"),
                }
            }
            Some(_) if fs_group.is_some() => chown,
            Some(_) => format!("set fsGroup: {group} in the Pod's securityContext"),
        }
    }

    fn read_only(&self, file: &PathFacts) -> Finding {
        let PathFacts { path, volume, .. } = file;
        if volume.is_empty() {
            let cause = format!("the program writes to {path}, but readOnlyRootFilesystem is set");
            return crash(Code::ReadOnlyRoot, cause, self.scratch_fix(file));
        }
        let fix = if self.is_projected(file) || self.volume(file).is_some_and(|volume| volume.image.is_some()) {
            "such a volume is always read-only: write elsewhere, or copy its files to an emptyDir in an init container \
             if the changes may be lost with the Pod"
        } else if self.mount(file).is_some_and(|mount| mount.read_only == Some(true)) {
            "remove readOnly from the volume's mount, if the program may change those files and no other writes them"
        } else {
            "remove readOnly from the volume, if the program may change those files and no other writes them"
        };
        crash(Code::ReadOnlyMount, format!("the program writes to {path}, but volume {volume:?} is read-only"), fix)
    }
}
