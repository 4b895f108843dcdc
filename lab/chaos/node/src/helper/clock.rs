//! Sets the wall clock of a node that has a kernel of its own.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::kernel_boot_id;
use crate::{Error, Result, job};

/// Exists on every node of a namespace lab.
const LAB_DIRECTORY: &str = "/run/lab";
const SET_LIMIT: Duration = Duration::from_secs(20);

fn uptime() -> Result<f64> {
    const PATH: &str = "/proc/uptime";
    let text = fs::read_to_string(PATH).map_err(Error::io(PATH))?;
    let seconds = text.split(' ').next().and_then(|seconds| seconds.parse().ok());
    seconds.ok_or_else(|| Error::Format { what: PATH.to_owned(), why: format!("cannot parse {text:?}") })
}

/// The wall-clock time of the kernel's boot, in seconds since the epoch.
pub(super) fn base() -> Result<f64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(now.as_secs_f64() - uptime()?)
}

pub(super) fn require_own_kernel(protected_kernel: &str) -> Result<()> {
    if protected_kernel.is_empty() || kernel_boot_id()? == protected_kernel || Path::new(LAB_DIRECTORY).exists() {
        let why = "the node shares it with the machine that runs the test".to_owned();
        return Err(Error::Format { what: "cannot set the clock".to_owned(), why });
    }
    Ok(())
}

pub(super) fn set_base(base: f64, protected_kernel: &str) -> Result<()> {
    require_own_kernel(protected_kernel)?;
    let mut date = Command::new("date");
    date.args(["-u", "-s", &format!("@{:.3}", base + uptime()?)]);
    job::run(date, SET_LIMIT).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_kernel_that_runs_the_test_is_protected() {
        assert!(require_own_kernel(&kernel_boot_id().unwrap()).is_err());
        assert!(require_own_kernel("").is_err());
    }
}
