//! How programs on Windows find things. These functions take the environment as an argument, so they are tested on Linux.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

const DEFAULT_EXTENSIONS: &str = ".COM;.EXE;.BAT;.CMD";

/// The directory whose `.kube` kubectl uses. Its order of preference changes once one of them has a kubeconfig.
pub(super) fn kubectl_home(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let home = variable("HOME").map(PathBuf::from);
    let profile = variable("USERPROFILE").map(PathBuf::from);
    let home_drive = variable("HOMEDRIVE").zip(variable("HOMEPATH")).map(|(mut drive, path)| {
        drive.push(path);
        PathBuf::from(drive)
    });
    let configured =
        [&home, &home_drive, &profile].into_iter().flatten().find(|home| home.join(".kube/config").exists());
    let candidates = || [&home, &profile, &home_drive].into_iter().flatten();
    let is_writable =
        |home: &Path| home.metadata().is_ok_and(|found| found.is_dir() && !found.permissions().readonly());
    configured
        .or_else(|| candidates().find(|home| is_writable(home)))
        .or_else(|| candidates().find(|home| home.exists()))
        .or_else(|| candidates().next())
        .cloned()
}

/// Whether `cmd` finds the program that starts a command line.
pub(super) fn finds_program(command: &str, variable: impl Fn(&str) -> Option<OsString>) -> bool {
    let command = command.trim_start();
    let program = match command.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => command.split_whitespace().next(),
    };
    let Some(program) = program else { return false };
    // Only `cmd` can tell what a variable expands to.
    if program.contains('%') {
        return true;
    }
    let extensions = variable("PATHEXT").unwrap_or_else(|| DEFAULT_EXTENSIONS.into());
    let mut names = vec![program.to_owned()];
    names.extend(extensions.to_string_lossy().split(';').map(|extension| format!("{program}{extension}")));
    let path = variable("PATH").unwrap_or_default();
    let mut directories = std::iter::once(PathBuf::from(".")).chain(std::env::split_paths(&path));
    directories.any(|directory| names.iter().any(|name| directory.join(name).is_file()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn the_home_is_the_one_that_kubectl_chooses() {
        let root = tempfile::tempdir().unwrap();
        let [home, drive, profile] = ["home", "drive", "profile"].map(|name| root.path().join(name));
        let chosen = || {
            kubectl_home(|name| match name {
                "HOME" => Some(home.clone().into()),
                "HOMEDRIVE" => Some(root.path().into()),
                "HOMEPATH" => Some("/drive".into()),
                _ => Some(profile.clone().into()),
            })
        };
        assert_eq!(chosen().as_ref(), Some(&home), "none exists");
        for preferred in [&drive, &profile, &home] {
            fs::create_dir_all(preferred.join(".kube")).unwrap();
            assert_eq!(chosen().as_ref(), Some(preferred), "none has a kubeconfig");
        }
        for preferred in [&profile, &drive, &home] {
            fs::write(preferred.join(".kube/config"), "").unwrap();
            assert_eq!(chosen().as_ref(), Some(preferred));
        }
        assert_eq!(kubectl_home(|_| None), None);
    }

    #[test]
    fn a_program_is_found_by_its_path_or_with_an_extension() {
        let directory = tempfile::TempDir::with_prefix("Program Files").unwrap();
        fs::write(directory.path().join("git.EXE"), "").unwrap();
        let finds = |command: &str| finds_program(command, |name| (name == "PATH").then(|| directory.path().into()));
        let path = directory.path().join("git").display().to_string();
        for command in ["git diff", " git.EXE", &format!("\"{path}\" diff"), "%TOOL% -u"] {
            assert!(finds(command), "{command}");
        }
        for command in ["colordiff git", "", &format!("{path} diff")] {
            assert!(!finds(command), "{command}");
        }
    }
}
