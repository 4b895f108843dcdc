//! Files that exist and are accessible, but whose owner, mode or contents the program rejects.

use std::path::Path;

use trellis_proto::evidence::{FileKind, PathFacts};

use super::Inspected;
use super::files::{MAX_ENTRIES, crash, listing};
use crate::code::Code;
use crate::object::text;
use crate::report::Finding;
use crate::text::quoted_path;

impl Inspected<'_> {
    /// Only a file's owner may change its mode, and databases insist on owning their directories.
    pub(super) fn not_owner(&self, file: &PathFacts) -> Option<Finding> {
        let (uid, path) = (self.files.uid, &file.resolved);
        if file.owner == uid || uid == 0 || self.is_projected(file) {
            return None;
        }
        let chown = format!("run `chown -R {uid} {}` in an init container with runAsUser: 0", quoted_path(path));
        let is_on_node = self.volume(file).is_some_and(|volume| volume.host_path.is_some() || volume.nfs.is_some());
        let chown = if is_on_node { format!("if nothing else uses those files, {chown}") } else { chown };
        let fix = match file.owner {
            0 if file.volume.is_empty() => format!("give it to user {uid} in the image"),
            0 => format!("{chown}; fsGroup changes only the group"),
            owner if file.volume.is_empty() => format!("set runAsUser: {owner}, the owner"),
            owner => format!("set runAsUser: {owner}, the owner; or {chown}"),
        };
        let cause =
            format!("the program needs to own {path}, but it runs as user {uid} and the owner is {}", file.owner);
        Some(crash(Code::NotOwner, cause, fix).with(self.ownership(file)))
    }

    pub(super) fn too_open(&self, file: &PathFacts, line: &str) -> Option<Finding> {
        let PathFacts { path, volume, mode, .. } = file;
        let (uid, private) = (self.files.uid, if file.kind() == FileKind::Directory { 700 } else { 600 });
        let word = quoted_path(path);
        let fix = if volume.is_empty() {
            format!("run `chmod {private} {word}` when the image is built")
        } else if !self.is_projected(file) {
            format!(
                "run `[ ! -e {word} ] || chmod {private} {word}` in an init container; fsGroup adds the group's access in each new Pod"
            )
        } else if line.contains("private key file") && line.contains("group or world") {
            // PostgreSQL accepts this for a key that belongs to root.
            format!("set defaultMode: 0640 in volume {volume:?}, and fsGroup to the group ID of the database's user")
        } else if uid == 0 && self.fs_group().is_none() {
            format!("set defaultMode: 0400 in volume {volume:?}")
        } else {
            format!("copy it to an emptyDir in an init container that runs as user {uid}, with mode 0{private}")
        };
        let cause = format!("the program rejects {path}, because its mode {mode:04o} gives others access");
        (mode & 0o077 != 0).then(|| crash(Code::ModeTooOpen, cause, fix).with(self.ownership(file)))
    }

    pub(super) fn not_empty(&self, file: &PathFacts) -> Option<Finding> {
        let PathFacts { resolved, volume, .. } = file;
        let is_inside = |path: &str| Path::new(path) != Path::new(resolved) && Path::new(path).starts_with(resolved);
        let fix = match self.files.mounts.iter().find(|mount| is_inside(&mount.path)) {
            Some(inner) => format!(
                "mount volume {:?} outside it, and use a new subdirectory: the mount point stays behind",
                inner.volume
            ),
            None if volume.is_empty() || file.entries.is_empty() => return None,
            None => {
                format!("mount a new subdirectory of volume {volume:?} with subPath; the present files stay beside it")
            }
        };
        let cause = format!("the program needs {resolved} to be empty, and it is not");
        Some(crash(Code::NotEmpty, cause, fix).with(listing(file)))
    }

    /// A web server's root is a volume without a start page.
    pub(super) fn no_index(&self, file: &PathFacts) -> Option<Finding> {
        let is_index = |entry: &str| entry.starts_with("index.");
        let mount = self.files.mounts.iter().find(|mount| mount.resolved == file.resolved)?;
        if !mount.may_read || mount.entries.len() >= MAX_ENTRIES || mount.entries.iter().any(|entry| is_index(entry)) {
            return None;
        }
        let cause = format!("volume {:?} is mounted at {} and has no index file", mount.volume, mount.path);
        let mut fix = "put an index.html into the volume".to_owned();
        if mount.covered_entries.iter().any(|entry| is_index(entry)) {
            fix += ". It hides the image's own: to keep that, mount the volume elsewhere, or single files with subPath";
        }
        Some(crash(Code::FileMissing, cause, fix).with(listing(mount)))
    }

    /// A file of a ConfigMap that the program cannot parse.
    pub(super) fn rejected(&self, file: &PathFacts, line: &str) -> Option<Finding> {
        let source = &self.volume(file)?.config_map.as_ref()?.name;
        let is_fragment =
            line.contains("\"server\" directive is not allowed here") && file.path.ends_with("/nginx.conf");
        let fix = if is_fragment {
            "put the server block inside http { }, beside events { }; or mount the file in /etc/nginx/conf.d".to_owned()
        } else {
            format!("correct the file in ConfigMap {source} as the error says, and recreate the Pod")
        };
        let cause = format!("the program rejects {}, which comes from ConfigMap {source}", file.path);
        Some(crash(Code::InvalidConfig, cause, fix))
    }

    /// A mount covers an entry of the image that is wanted, and has none of that name.
    pub(super) fn covered(&self, is_wanted: impl Fn(&str) -> bool) -> Option<Finding> {
        self.files.mounts.iter().filter(|mount| mount.may_read && mount.entries.len() < MAX_ENTRIES).find_map(|mount| {
            let entry = mount.covered_entries.iter().find(|entry| is_wanted(entry))?;
            let path = format!("{}/{entry}", mount.path.trim_end_matches('/'));
            let missing = PathFacts { path, kind: FileKind::Missing.into(), ..mount.clone() };
            (!mount.entries.iter().any(|entry| is_wanted(entry))).then(|| self.hidden(&missing))
        })
    }

    /// An interpreter names a module, and not the file that it looked for.
    pub(super) fn hidden_module(&self, line: &str) -> Option<Finding> {
        let markers = ["No module named ", "Cannot find module ", "Could not import module ", "load main class "];
        let (marker, rest) = markers.iter().find_map(|marker| Some((marker, line.split_once(marker)?.1)))?;
        let module = rest.trim_start_matches(['\'', '"']).split(['\'', '"', '.', ' ']).next()?;
        let is_node = marker.starts_with("Cannot");
        let is_wanted = |entry: &str| entry.split('.').next() == Some(module) || (is_node && entry == "node_modules");
        let finding = self.covered(is_wanted).filter(|_| !module.is_empty())?;
        Some(finding.likely().with([line.to_owned()]))
    }

    /// A file cannot be mounted on a directory, nor a directory on a file.
    pub(super) fn mismatched_mount(&self) -> Option<Finding> {
        self.files.mounts.iter().find_map(|mount| match mount.kind() {
            FileKind::Directory if mount.hidden => Some(self.directory(mount)),
            FileKind::File if !mount.covered_entries.is_empty() => {
                let name = Path::new(text(&self.mount(mount)?.sub_path)).file_name()?.display();
                let cause =
                    format!("a file of volume {:?} is mounted on {}, which is a directory", mount.volume, mount.path);
                let fix =
                    format!("end the mountPath with the file's name: {}/{name}", mount.path.trim_end_matches('/'));
                Some(crash(Code::IsDirectory, cause, fix))
            }
            _ => None,
        })
    }
}
