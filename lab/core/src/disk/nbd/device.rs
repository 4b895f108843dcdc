//! A VM's block device for an export, made with `nbd-client`.

use std::{
    fs::File,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use nix::fcntl::OFlag;
use trellis_proto::patience::stretched;

use super::Export;
use crate::{Error, Result, base::error::require_success};

/// A shell command that succeeds on a VM that can have such devices.
pub(crate) const PROBE: &str = "command -v nbd-client && modprobe nbd";

const PROGRAM: &str = "nbd-client";
const PATH_PREFIX: &str = "/dev/nbd";
/// Without a timeout, I/O would wait for ever for a host that does not answer.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// Direct I/O needs an aligned buffer.
#[repr(align(4096))]
struct Block([u8; 4096]);

fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().map_err(Error::io(format!("run {PROGRAM}")))?;
    let output = require_success(PROGRAM, output, |stderr| format!(": {}", stderr.trim()))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the new device, which the kernel chooses.
pub(crate) fn connect(export: &Export) -> Result<PathBuf> {
    let mut command = Command::new(PROGRAM);
    command.arg(export.address.ip().to_string()).arg(export.address.port().to_string());
    command.arg("-name").arg(&export.name).arg("-timeout").arg(stretched(IO_TIMEOUT).as_secs().to_string());
    let printed = run(&mut command)?;
    let device = printed.split_whitespace().find(|word| word.starts_with(PATH_PREFIX));
    device.map(PathBuf::from).ok_or_else(|| Error::format(PROGRAM, format!("it named no device: {printed:?}")))
}

/// Whether the source of a mount is such a device.
pub(crate) fn is_device(source: &Path) -> bool {
    source.to_str().is_some_and(|path| path.starts_with(PATH_PREFIX))
}

pub(crate) fn disconnect(device: &Path) -> Result<()> {
    run(Command::new(PROGRAM).arg("-d").arg(device)).map(drop)
}

/// Whether the device has lost its server. It never gets it back.
pub(crate) fn is_fenced(device: &Path) -> bool {
    let file = File::options().read(true).custom_flags(OFlag::O_DIRECT.bits()).open(device);
    let mut block = Block([0; 4096]);
    file.and_then(|file| file.read_exact_at(&mut block.0, 0)).is_err()
}
