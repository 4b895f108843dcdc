//! Sets the wall clock of a node that has a kernel of its own.

use std::{
    path::Path,
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use procfs::{Current as _, Uptime};

use super::kernel_boot_id;
use crate::{Error, Result, job};

/// Exists on every node of a namespace lab.
const LAB_DIRECTORY: &str = "/run/lab";
const SET_LIMIT: Duration = Duration::from_secs(20);
/// Exists if systemd is the init system.
const SYSTEMD_DIRECTORY: &str = "/run/systemd/system";
/// The units that would correct a jump. The last two are VirtualBox's Guest Additions.
const TIME_SERVICES: [&str; 8] = [
    "systemd-timesyncd.service",
    "chrony.service",
    "chronyd.service",
    "ntp.service",
    "ntpsec.service",
    "openntpd.service",
    "vboxadd-service.service",
    "virtualbox-guest-utils.service",
];

/// Names of systemd units that synchronize the clock.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct TimeServices(Vec<String>);

impl TimeServices {
    pub fn running() -> Result<Self> {
        if !Path::new(SYSTEMD_DIRECTORY).exists() {
            return Ok(Self::default());
        }
        let mut list = Command::new("systemctl");
        list.args(["list-units", "--state=active,activating", "--plain", "--no-legend", "--full"]);
        list.args(TIME_SERVICES);
        Ok(Self::parse(&job::run(list, SET_LIMIT)?))
    }

    fn parse(listing: &str) -> Self {
        let units = listing.lines().filter_map(|line| line.split_whitespace().next());
        Self(units.filter(|unit| TIME_SERVICES.contains(unit)).map(str::to_owned).collect())
    }

    /// The units stay enabled, so a reboot starts them too.
    pub fn stop(&self) -> Result<()> {
        self.systemctl("stop")
    }

    pub fn start(&self) -> Result<()> {
        self.systemctl("start")
    }

    fn systemctl(&self, verb: &str) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut command = Command::new("systemctl");
        command.arg(verb).args(&self.0);
        job::run(command, SET_LIMIT).map(drop)
    }
}

fn uptime() -> Result<f64> {
    Ok(Uptime::current().map_err(|error| Error::format("the uptime", error))?.uptime)
}

/// The wall-clock time of the kernel's boot, in seconds since the epoch.
pub(super) fn base() -> Result<f64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(now.as_secs_f64() - uptime()?)
}

pub(super) fn require_own_kernel(protected_kernel: &str) -> Result<()> {
    if protected_kernel.is_empty() || kernel_boot_id()? == protected_kernel || Path::new(LAB_DIRECTORY).exists() {
        return Err(Error::format("cannot set the clock", "the node shares it with the machine that runs the test"));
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

    #[test]
    fn only_the_listed_time_services_are_recorded() {
        let listing = "systemd-timesyncd.service loaded active running Network Time Synchronization\n\
            vboxadd-service.service   loaded active running vboxadd-service.service\n\n2 loaded units listed.\n";
        assert_eq!(TimeServices::parse(listing).0, ["systemd-timesyncd.service", "vboxadd-service.service"]);
        assert!(TimeServices::parse("").0.is_empty());
    }
}
