//! The cluster's programs: beside this one where they were built, in `lib/trellis` where they were installed.
//!
//! A lab takes them from one folder. Where they lie in several, that folder is made in
//! the lab, of links to the same files (copies on another disk), which an update of the machine's does not change.
//! So it is where they are not everybody's to run, built under a strict umask: not all daemons are root.

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use crate::{
    Error, Result,
    base::{error::ignore_missing, layout::Layout},
};

/// What needs to be there before anything is made.
pub const NAMES: &[&str] = &["trellis", "trellis-control-plane", "trellis-netd", "trellis-node-agent", "trellis-shim"];

/// Where each of them is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Programs(BTreeMap<String, PathBuf>);

impl Programs {
    /// Those that belong to this program: beside it, or where installations put them.
    pub fn of(exe: &Path) -> Result<Self> {
        let beside = exe.canonicalize().map_err(Error::io(exe.display().to_string()))?;
        let beside = beside.parent().unwrap_or(Path::new("/")).to_path_buf();
        let installed = beside.join("../lib/trellis");
        Self::find(&[beside, installed, "/usr/local/lib/trellis".into(), "/usr/lib/trellis".into()])
    }

    /// All in one folder.
    pub fn within(folder: &Path) -> Result<Self> {
        Self::find(&[folder.canonicalize().map_err(Error::io(folder.display().to_string()))?])
    }

    /// Each in the first of the folders that has it.
    fn find(folders: &[PathBuf]) -> Result<Self> {
        let place = |name: &&str| folders.iter().map(|f| f.join(name)).find(|p| p.is_file());
        let missing: Vec<&str> = NAMES.iter().filter(|n| place(n).is_none()).copied().collect();
        if !missing.is_empty() {
            let looked: Vec<String> = folders.iter().map(|f| f.display().to_string()).collect();
            return Err(Error::lacking(
                format!("cannot find {} in {}", missing.join(", "), looked.join(", ")),
                "build them (`cargo build --bins`), install them, or pass their directory with --bin-dir",
            ));
        }
        let found = NAMES.iter().filter_map(|n| {
            let path = place(n)?;
            Some(((*n).to_owned(), path.canonicalize().unwrap_or(path)))
        });
        Ok(Self(found.collect()))
    }

    /// The one folder that has them all, for everybody; none where they lie apart.
    fn folder(&self) -> Option<&Path> {
        let mut folders = self.0.iter().map(|(name, path)| path.parent().filter(|p| p.join(name) == *path));
        let first = folders.next()??;
        let open = is_open(first) && self.0.values().all(|path| is_open(path));
        (open && folders.all(|f| f == Some(first))).then_some(first)
    }

    /// The name and the path of each.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Path)> {
        self.0.iter().map(|(name, path)| (name.as_str(), path.as_path()))
    }

    /// The path of the CLI.
    #[must_use]
    pub fn trellis(&self) -> Option<&Path> {
        self.0.get("trellis").map(PathBuf::as_path)
    }

    /// The folder that the lab takes them from.
    #[must_use]
    pub fn bin_dir(&self, layout: &Layout) -> PathBuf {
        self.folder().map_or_else(|| layout.bin(), Path::to_path_buf)
    }

    /// Puts them into that folder, unless it is where they lie.
    pub fn gather(&self, bin_dir: &Path) -> Result<()> {
        if self.folder() == Some(bin_dir) {
            return Ok(());
        }
        fs::create_dir_all(bin_dir).map_err(Error::io(bin_dir.display().to_string()))?;
        for (name, path) in &self.0 {
            let to = bin_dir.join(name);
            fs::remove_file(&to).or_else(ignore_missing).map_err(Error::io(to.display().to_string()))?;
            if !is_open(path) || fs::hard_link(path, &to).is_err() {
                fs::copy(path, &to)
                    .and_then(|_| fs::set_permissions(&to, Permissions::from_mode(0o755)))
                    .map_err(Error::io(format!("copy {} to {}", path.display(), to.display())))?;
            }
        }
        Ok(())
    }
}

/// Whether it is everybody's, and not only its owner's.
fn is_open(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|m| m.permissions().mode() & 0o001 != 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Whatever the umask of who runs the tests.
    fn allow(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    fn put(folder: &Path, names: &[&str]) {
        fs::create_dir_all(folder).unwrap();
        allow(folder, 0o755);
        for name in names {
            fs::write(folder.join(name), name).unwrap();
            allow(&folder.join(name), 0o755);
        }
    }

    #[test]
    fn programs_are_found_where_they_were_built_and_where_they_were_installed() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let layout = Layout { root: dir.join("lab"), name: "lab".to_owned() };
        let (built, prefix) = (dir.join("debug"), dir.join("usr"));
        put(&built, &[&["trellis-lab"], NAMES].concat());
        let programs = Programs::of(&built.join("trellis-lab")).unwrap();
        assert_eq!(programs.bin_dir(&layout), built);
        programs.gather(&built).unwrap();
        assert!(!layout.root.exists(), "nothing to gather");

        put(&prefix.join("bin"), &["trellis-lab", "trellis"]);
        put(&prefix.join("lib/trellis"), &NAMES[1..]);
        let programs = Programs::of(&prefix.join("bin/trellis-lab")).unwrap();
        let bin_dir = programs.bin_dir(&layout);
        assert_eq!(bin_dir, layout.root.join("bin"));
        // Twice: a lab whose making was interrupted is made anew.
        programs.gather(&bin_dir).unwrap();
        programs.gather(&bin_dir).unwrap();
        for name in NAMES {
            assert_eq!(fs::read_to_string(bin_dir.join(name)).unwrap(), *name);
        }
        assert_eq!(Programs::within(&bin_dir).unwrap().bin_dir(&layout), bin_dir);
    }

    #[test]
    fn programs_that_are_not_everybodys_are_copied_for_the_daemons_that_are_not_root() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let layout = Layout { root: dir.join("lab"), name: "lab".to_owned() };
        let built = dir.join("debug");
        put(&built, NAMES);
        let program = built.join(NAMES[1]);
        allow(&program, 0o750);
        let programs = Programs::within(&built).unwrap();
        let bin_dir = programs.bin_dir(&layout);
        assert_eq!(bin_dir, layout.root.join("bin"));
        programs.gather(&bin_dir).unwrap();
        assert!(is_open(&bin_dir.join(NAMES[1])) && !is_open(&program));
        allow(&program, 0o755);
        assert_eq!(programs.bin_dir(&layout), built);
        allow(&built, 0o750);
        assert_ne!(programs.bin_dir(&layout), built);
    }

    #[test]
    fn what_is_missing_is_named() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), &NAMES[..3]);
        let told = Programs::within(dir.path()).unwrap_err().to_string();
        assert!(
            told.contains("cannot find trellis-node-agent, trellis-shim in") && told.contains("--bin-dir"),
            "{told}"
        );
        assert!(Programs::within(&dir.path().join("none")).is_err());
    }
}
