//! restic with its defaults and a repository on the volume's disk. Like Trellis, it encrypts and verifies.

use super::{SCRATCH, seconds};
use crate::{Error, Result};

pub(super) const PEER: &str = "restic";

pub(super) struct Restic<'a> {
    /// Runs a script in the volume's directory.
    in_volume: &'a dyn Fn(&str) -> Result<()>,
}

impl<'a> Restic<'a> {
    pub fn find(in_volume: &'a dyn Fn(&str) -> Result<()>) -> Result<Self> {
        let lacking = |_| Error::Lacking { what: "no restic on this machine".into(), how: "install restic".into() };
        in_volume("command -v restic").map_err(lacking)?;
        Ok(Self { in_volume })
    }

    pub(crate) fn create_repository(&self) -> Result<()> {
        self.run("init").map(drop)
    }

    /// Returns the seconds that it took. After the first backup, it reads only the files that have changed.
    pub fn back_up(&self) -> Result<f64> {
        self.run("backup .")
    }

    /// Returns the seconds that it took. `target` is a new directory in [`SCRATCH`].
    pub fn restore(&self, target: &str) -> Result<f64> {
        self.run(&format!("restore latest --target {target}"))
    }

    /// Removes the repository, and what was restored from it.
    pub fn remove_all(&self) -> Result<()> {
        (self.in_volume)(&format!("rm -r {SCRATCH}; sync -f ."))
    }

    fn run(&self, arguments: &str) -> Result<f64> {
        let restic = format!("RESTIC_PASSWORD=benchmark restic -r {SCRATCH}/repository --cache-dir {SCRATCH}/cache");
        seconds(|| (self.in_volume)(&format!("{restic} {arguments}; sync -f .")))
    }
}
