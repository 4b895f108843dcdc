//! A file system of its own for a node's data directory, so that it can be filled.
//!
//! It is ext4 in a sparse image. Filling it with `fallocate` writes no data, so it takes no space on this machine.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    process::{Command, Stdio},
};

use nix::mount::{MntFlags, umount2};

use crate::{Error, Result, layout::NodeLayout, node::NODE_PATH};

const SIZE_BYTES: u64 = 16 << 30;

fn image(node: &NodeLayout) -> PathBuf {
    node.path("data.ext4")
}

pub(super) fn is_mounted(node: &NodeLayout) -> bool {
    let device = |path| fs::metadata(path).map(|metadata| metadata.dev());
    matches!((device(node.path("data")), device(node.root.clone())), (Ok(data), Ok(parent)) if data != parent)
}

/// Creates the image from the data directory and mounts it there. The node must be off.
pub(super) fn create(node: &NodeLayout) -> Result<()> {
    if !image(node).exists() {
        let partial = node.path("data.ext4.part");
        let io = || Error::io(partial.display().to_string());
        File::create(&partial).and_then(|file| file.set_len(SIZE_BYTES)).map_err(io())?;
        let options = ["-q", "-F", "-t", "ext4", "-m", "0", "-J", "size=16", "-E", "lazy_itable_init=1", "-d"];
        run(Command::new("mke2fs").args(options).arg(node.path("data")).arg(&partial), "e2fsprogs")?;
        fs::rename(&partial, image(node)).map_err(io())?;
        mount(node).inspect_err(|_| {
            // Without loop devices the node keeps its directory.
            let _ = fs::remove_file(image(node));
        })?;
    }
    mount(node)
}

/// Mounts the node's image, if it has one and it is not mounted, as after a reboot of this machine.
pub(super) fn mount(node: &NodeLayout) -> Result<()> {
    if !image(node).exists() || is_mounted(node) {
        return Ok(());
    }
    run(Command::new("mount").args(["-o", "loop,noinit_itable"]).arg(image(node)).arg(node.path("data")), "mount")
}

pub(super) fn unmount(node: &NodeLayout) -> Result<()> {
    if !image(node).exists() || !is_mounted(node) {
        return Ok(());
    }
    let data = node.path("data");
    umount2(&data, MntFlags::MNT_DETACH).map_err(Error::errno(format!("unmount {}", data.display())))
}

fn run(command: &mut Command, package: &str) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.env("PATH", NODE_PATH).stdin(Stdio::null()).output().map_err(|error| Error::Lacking {
        what: format!("cannot run {program} to give the node a disk ({error})"),
        how: format!("apt-get install {package}"),
    })?;
    if output.status.success() {
        return Ok(());
    }
    let printed = format!("\n    {}", String::from_utf8_lossy(&output.stderr).trim());
    Err(Error::Command { what: program, status: output.status.to_string(), output: printed })
}
