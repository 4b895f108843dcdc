//! Deploys a scenario's images and manifests with the `trellis` program, and removes them afterwards.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::scenario::Scenario;
use crate::{Error, Result, backend::ChaosBackend, workload::web};

pub(crate) struct Application<'a> {
    lab: &'a dyn ChaosBackend,
    scenario: &'a Scenario,
    archives: Vec<PathBuf>,
    /// The manifests of which no object existed before.
    created: Vec<&'a Path>,
}

impl<'a> Application<'a> {
    pub fn new(lab: &'a dyn ChaosBackend, scenario: &'a Scenario) -> Self {
        Self { lab, scenario, archives: scenario.images.clone(), created: Vec::new() }
    }

    pub fn deploy(&mut self) -> Result<()> {
        let uses_demo = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.contains(web::IMAGE));
        let has_own_pods = self.scenario.cluster_checks || !self.scenario.data.is_empty();
        if has_own_pods || self.scenario.manifests.iter().any(uses_demo) {
            self.archives.push(web::write_archive(&self.lab.lab_layout().root)?);
        }
        self.import(&["--all-nodes"])?;
        for manifest in &self.scenario.manifests {
            let printed = self.trellis(&["apply", "-f"], manifest)?;
            if printed.lines().all(|line| line.ends_with(" created")) {
                self.created.push(manifest);
            }
        }
        Ok(())
    }

    /// Gives a wiped node its images again.
    pub fn import_to(&self, node: &str) -> Result<()> {
        self.import(&["--node", node])
    }

    /// Deletes what the test created. A manifest that also describes older objects is left alone.
    pub fn remove(&self) -> Result<()> {
        let args = ["delete", "--ignore-not-found", "-f"];
        self.created.iter().rev().try_for_each(|manifest| self.trellis(&args, manifest).map(drop))
    }

    fn import(&self, nodes: &[&str]) -> Result<()> {
        let args = [&["image", "import"], nodes].concat();
        self.archives.iter().try_for_each(|archive| self.trellis(&args, archive).map(drop))
    }

    fn trellis(&self, args: &[&str], file: impl AsRef<OsStr>) -> Result<String> {
        let what = format!("trellis {} {}", args.join(" "), file.as_ref().display());
        let mut command = Command::new(self.lab.cli());
        command.args(args).arg(file).env("TRELLIS_CONFIG", self.lab.lab_layout().contexts());
        let output = command.env_remove("TRELLIS_CONTEXT").stdin(Stdio::null()).output();
        let output = output.map_err(Error::io(what.clone()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let printed = String::from_utf8_lossy(&output.stderr).lines().map(|line| format!("\n    {line}")).collect();
        Err(Error::Command { what, status: output.status.to_string(), output: printed })
    }
}
