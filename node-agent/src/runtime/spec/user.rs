//! Who a container runs as: securityContext over the image's USER, names looked up in the image's
//! own `/etc/passwd` and `/etc/group`.
//!
//! The image is not mounted yet at that time (the shim does that), so the two files are looked
//! for in its layers, topmost first, each opened with RESOLVE_IN_ROOT: a symlink in an image
//! leads nowhere but into its layers. Where the file itself is a link, its target is looked for in all
//! of them; a folder above it that is one is followed within its own layer only.
use super::SpecError;
use k8s_openapi::api::core::v1::{Container, Pod};
use oci_spec::runtime::User;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

/// A user database larger than this is not read: it comes from an image.
const FILE_LIMIT_BYTES: u64 = 1 << 20;
/// Symbolic links followed for one file; the kernel's own limit.
const LINKS_MAX: usize = 40;
/// runc's default. Without it a container would have the agent's.
const UMASK: u32 = 0o022;

/// The image's user database.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserDb {
    /// `/etc/passwd`
    pub passwd: String,
    /// `/etc/group`
    pub group: String,
}

/// The outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolved {
    /// User.
    pub uid: u32,
    /// Primary group.
    pub gid: u32,
    /// Further groups.
    pub groups: Vec<u32>,
    /// Home directory, `/` if unknown.
    pub home: String,
    /// Where a kubelet would decide otherwise.
    pub warnings: Vec<String>,
}

impl Resolved {
    /// As the OCI spec has it.
    pub(crate) fn to_oci(&self) -> User {
        let mut user = User::default();
        user.set_uid(self.uid).set_gid(self.gid).set_umask(Some(UMASK));
        // The primary group is a supplementary one, too, as other runtimes have it.
        let mut groups = vec![self.gid];
        groups.extend(self.groups.iter().filter(|g| **g != self.gid));
        user.set_additional_gids(Some(groups));
        user
    }
}

struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

impl UserDb {
    /// Reads both files out of layers, topmost first. A file that is not there is empty.
    pub fn read(layers_top_first: &[PathBuf]) -> Self {
        Self { passwd: find(layers_top_first, "passwd"), group: find(layers_top_first, "group") }
    }

    fn accounts(&self) -> impl Iterator<Item = Account<'_>> {
        entries(&self.passwd).filter_map(|line| {
            let f: Vec<&str> = line.split(':').collect();
            let (name, uid, gid) = (f.first()?, f.get(2)?.parse().ok()?, f.get(3)?.parse().ok()?);
            Some(Account { name, uid, gid, home: f.get(5).copied().unwrap_or("/") })
        })
    }

    /// (name, gid, members)
    fn groups(&self) -> impl Iterator<Item = (&str, u32, &str)> {
        entries(&self.group).filter_map(|line| {
            let f: Vec<&str> = line.split(':').collect();
            Some((*f.first()?, f.get(2)?.parse().ok()?, f.get(3).copied().unwrap_or_default()))
        })
    }
}

fn entries(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.starts_with('#'))
}

/// Decides who `c` of `pod` runs as, given the image's USER.
pub(crate) fn resolve(db: &UserDb, image_user: &str, pod: &Pod, c: &Container) -> Result<Resolved, SpecError> {
    let pod_context = pod.spec.as_ref().and_then(|s| s.security_context.clone()).unwrap_or_default();
    let context = c.security_context.clone().unwrap_or_default();
    let number = |v: Option<i64>| v.and_then(|v| u32::try_from(v).ok());
    let run_as_user = number(context.run_as_user.or(pod_context.run_as_user));
    let run_as_group = number(context.run_as_group.or(pod_context.run_as_group));
    let (user_text, group_text) = image_user.split_once(':').unwrap_or((image_user, ""));
    let (uid, account) = match run_as_user {
        Some(uid) => (uid, db.accounts().find(|a| a.uid == uid)),
        None if user_text.is_empty() => (0, db.accounts().find(|a| a.uid == 0)),
        None => match (db.accounts().find(|a| a.name == user_text), user_text.parse()) {
            (_, Ok(uid)) => (uid, db.accounts().find(|a| a.uid == uid)),
            (Some(a), Err(_)) => (a.uid, Some(a)),
            (None, Err(_)) => return Err(SpecError::NoUser { user: user_text.to_owned() }),
        },
    };
    let gid = match run_as_group {
        Some(gid) => gid,
        None if run_as_user.is_none() && !group_text.is_empty() => {
            let named = db.groups().find(|(name, ..)| *name == group_text).map(|(_, gid, _)| gid);
            group_text.parse().ok().or(named).ok_or_else(|| SpecError::NoGroup { group: group_text.to_owned() })?
        }
        None => account.as_ref().map_or(0, |a| a.gid),
    };
    let non_root = context.run_as_non_root.or(pod_context.run_as_non_root) == Some(true);
    if non_root && uid == 0 {
        let meta = &pod.metadata;
        let [name, namespace, uid] = [&meta.name, &meta.namespace, &meta.uid].map(|v| v.as_deref().unwrap_or_default());
        let place = format!("pod: \"{name}_{namespace}({uid})\", container: {}", c.name);
        return Err(if run_as_user.is_some() { SpecError::RunAsRoot(place) } else { SpecError::Root(place) });
    }
    let mut warnings = Vec::new();
    if non_root && run_as_user.is_none() && user_text.parse::<u32>().is_err() {
        warnings.push(format!(
            "Kubernetes would not start the container, because runAsNonRoot cannot verify the image's user {user_text:?}; \
             set runAsUser: {uid}"
        ));
    }
    let account_gid = account.as_ref().map_or(0, |a| a.gid);
    if run_as_group.is_none() && gid != account_gid {
        warnings.push(format!(
            "Kubernetes would ignore the group in the image's USER, and use group {account_gid}; set the container's \
             runAsGroup: {gid}"
        ));
    }
    let strict = pod_context.supplemental_groups_policy.as_deref() == Some("Strict");
    let mut groups = Vec::new();
    if let Some(name) = account.as_ref().map(|a| a.name).filter(|_| !strict) {
        let member = |members: &str| members.split(',').any(|m| m.trim() == name);
        for (group, gid, _) in db.groups().filter(|(_, _, members)| member(members)) {
            // containerd does not count the group that has the user's name.
            if group != name {
                groups.push(gid);
            }
        }
    }
    let extra = pod_context.supplemental_groups.into_iter().flatten().chain(pod_context.fs_group);
    groups.extend(extra.filter_map(|g| u32::try_from(g).ok()));
    groups.sort_unstable();
    groups.dedup();
    let home = account.map_or("/", |a| a.home);
    let home = if home.is_empty() { "/" } else { home }.to_owned();
    Ok(Resolved { uid, gid, groups, home, warnings })
}

fn find(layers: &[PathBuf], name: &str) -> String {
    let mut path = format!("etc/{name}");
    for _ in 0..=LINKS_MAX {
        let found = layers.iter().map(|layer| look(layer, &path)).find(|look| !matches!(look, Look::Below));
        match found {
            Some(Look::Text(text)) => return text,
            Some(Look::Link(target)) => path = behind(&path, &target),
            Some(Look::Hidden | Look::Below) | None => break,
        }
    }
    String::new()
}

/// Where a link at `path` leads, from the image's root; nothing climbs above that.
fn behind(path: &str, target: &str) -> String {
    let mut at: Vec<&str> = if target.starts_with('/') { Vec::new() } else { path.split('/').collect() };
    at.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(at.pop()),
            name => at.push(name),
        }
    }
    at.join("/")
}

enum Look {
    Text(String),
    /// A symbolic link, with its target.
    Link(String),
    /// A whiteout or an opaque folder: lower layers do not count.
    Hidden,
    Below,
}

fn look(layer: &Path, path: &str) -> Look {
    let Ok(root) = rustix::fs::open(layer, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) else {
        return Look::Below;
    };
    let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    // O_PATH first: a device node or pipe from an image must never be opened for reading.
    let handle = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if let Ok(fd) = rustix::fs::openat2(&root, path, handle, Mode::empty(), inside) {
        let Ok(stat) = rustix::fs::fstat(&fd) else { return Look::Hidden };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {}
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(&fd, "", Vec::new()).ok().and_then(|t| t.into_string().ok());
                return target.map_or(Look::Hidden, Look::Link);
            }
            _ => return Look::Hidden,
        }
        let read = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(fd) = rustix::fs::openat2(&root, path, read, Mode::empty(), inside) else { return Look::Hidden };
        let mut bytes = Vec::new();
        return match File::from(fd).take(FILE_LIMIT_BYTES).read_to_end(&mut bytes) {
            Ok(_) => Look::Text(String::from_utf8_lossy(&bytes).into_owned()),
            Err(_) => Look::Hidden,
        };
    }
    let folder = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for above in path.match_indices('/').map(|(end, _)| &path[..end]) {
        match rustix::fs::openat2(&root, above, folder, Mode::empty(), inside) {
            Ok(above) => {
                let mut value = [0u8; 4];
                let opaque = rustix::fs::fgetxattr(&above, "trusted.overlay.opaque", &mut value[..]);
                if opaque.is_ok_and(|n| value.get(..n) == Some(b"y")) {
                    return Look::Hidden;
                }
            }
            // A whiteout or file where the folder would be.
            Err(rustix::io::Errno::NOTDIR) => return Look::Hidden,
            Err(_) => return Look::Below,
        }
    }
    Look::Below
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::{fs, os::unix::fs::symlink};

    #[test]
    fn a_user_database_may_be_a_link_into_another_layer() {
        let dir = tempfile::tempdir().unwrap();
        let [top, bottom] = ["top", "bottom"].map(|name| dir.path().join(name));
        for folder in [top.join("etc"), top.join("usr/etc"), bottom.join("etc"), bottom.join("usr/etc")] {
            fs::create_dir_all(folder).unwrap();
        }
        let layers = [top.clone(), bottom.clone()];
        let read = || UserDb::read(&layers);
        fs::write(bottom.join("usr/etc/passwd"), "low:x:1:1::/:").unwrap();
        fs::write(bottom.join("etc/passwd"), "hidden:x:0:0::/:").unwrap();
        symlink("/usr/etc/accounts", top.join("etc/passwd")).unwrap();
        symlink("../../../usr/./etc/passwd", bottom.join("usr/etc/accounts")).unwrap();
        assert_eq!(read().passwd, "low:x:1:1::/:");
        // What lies above the target replaces it, also for a link of the layer below.
        fs::write(top.join("usr/etc/passwd"), "high:x:2:2::/:").unwrap();
        assert_eq!(read().passwd, "high:x:2:2::/:");
        // A ring has an end.
        symlink("group", top.join("etc/group")).unwrap();
        assert_eq!(read().group, "");
    }
}
