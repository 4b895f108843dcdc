//! Which of the host's files a node sees: its programs and libraries, and the public parts of `/etc` that those need.
//!
//! Everything here is a list of what is allowed. A Pod with `hostPath: /` can read all of it.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use nix::sys::stat::{Mode, SFlag, mknod};
use trellis_sandbox::mountinfo::MountTable;

use crate::{Error, Result, base::error::if_exists};

/// Most of these are links into `/usr`.
const SYSTEM_DIRECTORIES: &[&str] = &["/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/nix/store"];
/// Of these, a node sees only the [`INSTALLED`] entries, because sources, settings and keys are kept there too.
const PREFIXES: [&str; 2] = ["/usr", "/usr/local"];
const INSTALLED: &[&str] = &["bin", "sbin", "lib", "lib32", "lib64", "libx32", "libexec", "share", "local"];
/// File systems that depend on no server. Asking any other could block forever.
const LOCAL: &[&str] = &["ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "erofs", "squashfs", "overlay"];

/// Below `/etc`. They are copied when the node starts.
const SETTINGS: &[&str] = &[
    // Programs and libraries
    "alternatives",
    "ld.so.cache",
    "ld.so.conf",
    "ld.so.conf.d",
    "mime.types",
    "mke2fs.conf",
    "terminfo",
    // The system
    "debian_version",
    "localtime",
    "mtab",
    "os-release",
    // su and runuser
    "login.defs",
    "pam.d",
    "security/limits.conf",
    "security/pam_env.conf",
    "shells",
    // Names of protocols and ports
    "authselect/nsswitch.conf",
    "ethertypes",
    "gai.conf",
    "host.conf",
    "iproute2",
    "netconfig",
    "nsswitch.conf",
    "protocols",
    "rpc",
    "services",
    // Trusted certificate authorities
    "ca-certificates/extracted",
    "crypto-policies",
    "pki/ca-trust/extracted",
    "pki/tls/cert.pem",
    "pki/tls/certs/ca-bundle.crt",
    "ssl/ca-bundle.pem",
    "ssl/cert.pem",
    "ssl/certs/ca-bundle.crt",
    "ssl/certs/ca-certificates.crt",
    "ssl/openssl.cnf",
];

/// What a new machine has, with the modes.
const EMPTY_DIRECTORIES: &[(&str, u32)] = &[
    ("boot", 0o755),
    ("dev", 0o755),
    ("etc/default", 0o755),
    ("home", 0o755),
    ("media", 0o755),
    ("mnt", 0o755),
    ("opt", 0o755),
    ("proc", 0o755),
    ("root", 0o700),
    ("run", 0o755),
    ("srv", 0o755),
    ("sys", 0o755),
    ("tmp", 0o1777),
    ("var/cache", 0o755),
    ("var/lib", 0o755),
    ("var/log", 0o755),
    ("var/tmp", 0o1777),
];

/// Fills the lower layer of a node's root.
pub(super) fn write_layer(layer: &Path) -> Result<()> {
    let write = || -> io::Result<()> {
        for (name, mode) in EMPTY_DIRECTORIES {
            fs::create_dir_all(layer.join(name))?;
            fs::set_permissions(layer.join(name), Permissions::from_mode(*mode))?;
        }
        symlink("/run", layer.join("var/run"))?;
        for directory in SYSTEM_DIRECTORIES {
            if let Ok(target) = fs::read_link(directory) {
                let link = below(layer, Path::new(directory));
                link.parent().map_or(Ok(()), fs::create_dir_all)?;
                symlink(target, link)?;
            }
        }
        Ok(())
    };
    write().map_err(Error::io("create the node's directories"))?;
    for name in SETTINGS {
        let source = Path::new("/etc").join(name);
        copy_public(&source, &below(layer, &source)).map_err(Error::io(format!("copy {}", source.display())))?;
    }
    Ok(())
}

/// Copies a tree without following its links, and leaves out what not every user may read.
fn copy_public(source: &Path, target: &Path) -> io::Result<()> {
    let Some(metadata) = if_exists(source.symlink_metadata())? else { return Ok(()) };
    if metadata.permissions().mode() & 0o004 == 0 {
        return Ok(());
    }
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    if metadata.is_symlink() {
        symlink(fs::read_link(source)?, target)?;
    } else if metadata.is_file() {
        fs::copy(source, target)?;
    } else if metadata.is_dir() {
        for entry in fs::read_dir(source)? {
            let name = entry?.file_name();
            copy_public(&source.join(&name), &target.join(&name))?;
        }
    }
    Ok(())
}

/// The system directories, and the disks that are mounted in them, which an overlay does not see. Parents come first.
pub(super) fn system_trees(mounts: &MountTable) -> Vec<PathBuf> {
    let mut trees: Vec<PathBuf> = SYSTEM_DIRECTORIES.iter().map(PathBuf::from).collect();
    for mount in mounts.mounts() {
        if LOCAL.contains(&mount.fs_type.as_str()) && is_visible(&mount.mount_point) {
            trees.push(mount.mount_point);
        }
    }
    trees.retain(|tree| tree.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()));
    trees.sort();
    trees.dedup();
    trees
}

fn is_visible(path: &Path) -> bool {
    let is_installed = |prefix: &&str| match path.strip_prefix(prefix).ok().and_then(|rest| rest.iter().next()) {
        Some(entry) => INSTALLED.iter().any(|name| entry == *name),
        None => true,
    };
    SYSTEM_DIRECTORIES.iter().any(|directory| path.starts_with(directory)) && PREFIXES.iter().all(is_installed)
}

/// Writes the overlay whiteouts that hide `labs` and the rest of the [`PREFIXES`], each at its path below `layer`.
pub(super) fn write_whiteouts(layer: &Path, labs: &Path, mounts: &MountTable) -> Result<()> {
    let mut hidden = Vec::new();
    for prefix in PREFIXES.map(Path::new) {
        let is_share = mounts.mounts().any(|mount| mount.mount_point == prefix && !LOCAL.contains(&&*mount.fs_type));
        // No node can do without /usr, wherever it is.
        if is_share && !SYSTEM_DIRECTORIES.iter().any(|directory| prefix == Path::new(directory)) {
            continue;
        }
        let entries = if_exists(fs::read_dir(prefix)).map_err(Error::io(prefix.display().to_string()))?;
        hidden.extend(entries.into_iter().flatten().flatten().map(|entry| entry.path()));
    }
    hidden.retain(|path| !is_visible(path));
    if is_visible(labs) {
        hidden.push(labs.to_owned());
    }
    for path in hidden {
        let whiteout = below(layer, &path);
        let what = format!("hide {}", path.display());
        whiteout.parent().map_or(Ok(()), fs::create_dir_all).map_err(Error::io(&what))?;
        mknod(&whiteout, SFlag::S_IFCHR, Mode::empty(), 0).map_err(Error::errno(what))?;
    }
    Ok(())
}

pub(super) fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_what_is_installed_is_visible() {
        for path in ["/usr", "/usr/local", "/usr/lib/modules", "/usr/local/bin/tool", "/lib64"] {
            assert!(is_visible(Path::new(path)), "{path}");
        }
        for path in ["/", "/home/a", "/opt", "/var", "/etc", "/usr/src/app", "/usr/local/etc", "/library", "/nix"] {
            assert!(!is_visible(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn a_copy_has_no_private_file_and_follows_no_link() {
        let directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("source");
        fs::create_dir_all(source.join("private")).unwrap();
        for name in ["public", "key", "private/public"] {
            fs::write(source.join(name), name).unwrap();
        }
        for (name, mode) in [("", 0o755), ("public", 0o644), ("key", 0o640), ("private", 0o700)] {
            fs::set_permissions(source.join(name), Permissions::from_mode(mode)).unwrap();
        }
        symlink("key", source.join("link")).unwrap();
        let target = directory.path().join("target");
        copy_public(&source, &target).unwrap();
        assert_eq!(fs::read_to_string(target.join("public")).unwrap(), "public");
        assert_eq!(fs::read_link(target.join("link")).unwrap(), Path::new("key"));
        assert_eq!(fs::read_dir(&target).unwrap().count(), 2);
    }
}
