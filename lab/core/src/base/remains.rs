//! What is left of a lab on this machine: `down` looks here before it says that nothing is.

use std::{fs, path::Path};

use trellis_sandbox::mountinfo::{self, MountTable};

use crate::{
    Error, Result,
    base::{cgroup, layout::Layout},
};

/// Folders, processes, mounts and cgroups of the lab, each in words.
pub fn of(name: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let layout = Layout::of(name);
    if layout.root.exists() {
        found.push(format!("folder {}", layout.root.display()));
    }
    let marker = format!("{}/", layout.root.display());
    for entry in fs::read_dir("/proc").map_err(Error::io("/proc"))?.filter_map(std::result::Result::ok) {
        // Of processes that ended meanwhile, and of corpses, there is nothing to read.
        let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        let program = fs::read_link(entry.path().join("exe")).unwrap_or_default();
        let cgroups = fs::read_to_string(entry.path().join("cgroup")).unwrap_or_default();
        if command.contains(&marker) && is_of(name, &program, &cgroups) {
            found.push(format!("process {}: {}", entry.file_name().display(), command.replace('\0', " ")));
        }
    }
    let mounts = MountTable::own().map_err(Error::io(mountinfo::OWN_PATH))?;
    found.extend(mounts.lines_mentioning(&marker).map(|line| format!("mount {line}")));
    for dir in cgroup::plan(&cgroup::hierarchies()?, name) {
        if dir.path.exists() {
            found.push(format!("cgroup {}", dir.path.display()));
        }
    }
    Ok(found)
}

/// Whether a process that names the lab's folder is the lab's: in its cgroups, or on its way there. Any other only
/// looks at the folder, as `tail -f` at a log.
fn is_of(lab: &str, program: &Path, cgroups: &str) -> bool {
    let program = program.file_name().map(|n| n.to_string_lossy()).unwrap_or_default();
    let folder = format!("trellis-lab-{lab}");
    // " (deleted)" stands after a program that was built anew meanwhile.
    program.trim_end_matches(" (deleted)") == "trellis-lab" || cgroups.split(['/', '\n']).any(|part| part == folder)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn who_looks_at_a_log_is_none_of_the_lab() {
        let name = format!("watched-{}", std::process::id());
        let log = Layout::of(&name).root.join("nodes/n1/logs/netd.log");
        let mut reader =
            Command::new("sh").args(["-c", "read line", "tail"]).arg(log).stdin(Stdio::piped()).spawn().unwrap();
        let found = of(&name);
        reader.kill().unwrap();
        reader.wait().unwrap();
        assert_eq!(found.unwrap(), Vec::<String>::new());
        for (program, cgroups, want) in [
            ("/usr/bin/tail", "4:memory:/user\n0::/trellis-lab-other/n1\n", false),
            ("/usr/bin/etcd", "4:memory:/user/trellis-lab-l\n0::/\n", true),
            ("/b/trellis-lab (deleted)", "0::/\n", true),
        ] {
            assert_eq!(is_of("l", Path::new(program), cgroups), want, "{program}");
        }
    }
}
