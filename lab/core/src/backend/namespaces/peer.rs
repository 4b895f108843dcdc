//! Programs of this machine that a lab is measured beside. They run in cgroups of the lab, so that `down` ends
//! them too, whoever started them and whether or not that one still lives.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{
    Error, Result,
    backend::Namespaces,
    base::{
        cgroup::{self, CgroupDir},
        text_file::read_json,
    },
    disk,
};

/// A program to be started in the lab's cgroup `name`; and the cgroup, to be removed when it has ended. `lab_exe`
/// is this program: who moves a child of its own there can be killed before it does.
pub fn command(lab: &Namespaces, lab_exe: &Path, name: &str, program: &str) -> Result<(Command, Vec<CgroupDir>)> {
    let cgroups = lab.cgroups_beside(name);
    cgroup::create(&cgroups)?;
    let path = lab.layout().root.join(format!("{name}.json"));
    let bytes = serde_json::to_vec(&cgroups).map_err(|e| Error::format(path.display(), e))?;
    fs::write(&path, bytes).map_err(Error::io(path.display().to_string()))?;
    let mut command = Command::new(lab_exe);
    command.arg("peer").arg(path).arg("--").arg(program);
    Ok((command, cgroups))
}

/// Makes a disk like a node's for a peer's files, and returns its mount point. It is removed with the lab.
pub fn create_disk(lab: &Namespaces) -> Result<PathBuf> {
    let layout = lab.layout().peer();
    disk::create(&layout, disk::DEFAULT_DISK_BYTES)?;
    Ok(disk::mount_point(&layout))
}

/// The body of `peer`: enters the cgroups and becomes the program.
pub fn main(path: &Path, argv: &[String]) -> Result<()> {
    let cgroups: Vec<CgroupDir> = read_json(path)?;
    let Some((program, args)) = argv.split_first() else {
        return Err(Error::format("the command", "it is empty"));
    };
    cgroup::enter(&cgroups)?;
    Err(Error::io(format!("run {program}"))(Command::new(program).args(args).exec()))
}
