//! Reads an earlier report, to run its faults again.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::{
    Error, Options, Result, Timing, Verdict,
    output::{
        recording::{self, Recording, Targeting},
        report_directory::JSON,
    },
    scenario::Scenario,
    topology::Topology,
};

const MAX_REPORT_BYTES: u64 = 256 << 20;

#[derive(Deserialize)]
struct Stored {
    verdict: Verdict,
    seed: u64,
    #[serde(default)]
    timing: Timing,
    recording: Option<Recording>,
}

/// A run that has a report.
pub struct EarlierRun {
    pub(super) path: PathBuf,
    pub(super) verdict: Verdict,
    pub(super) seed: u64,
    /// That of the runs which repeat it.
    pub timing: Timing,
    pub(super) recording: Recording,
}

impl EarlierRun {
    /// `report` is a report's directory, its `report.json` or its `index.html`.
    pub fn load(report: &Path) -> Result<Self> {
        let path = match report.file_name() {
            _ if report.is_dir() => report.join(JSON),
            Some(name) if name == "index.html" => report.with_file_name(JSON),
            _ => report.to_owned(),
        };
        let what = path.display().to_string();
        let invalid = |why: String| Error::Format { what: what.clone(), why };
        if !path.exists() && path.with_file_name("index.html").exists() {
            return Err(invalid("no such file; after --seeds, name one of the seed-N directories".to_owned()));
        }
        let metadata = path.metadata().map_err(Error::io(what.clone()))?;
        if !metadata.is_file() || metadata.len() > MAX_REPORT_BYTES {
            return Err(invalid("a report must be a regular file of at most 256 MiB".to_owned()));
        }
        let file = File::open(&path).map_err(Error::io(what.clone()))?;
        let stored: Stored = serde_json::from_reader(BufReader::new(file))
            .map_err(|error| invalid(format!("not a chaos report: {}", trellis_model::message::shorten(error))))?;
        let Stored { verdict, seed, timing, recording } = stored;
        let Some(recording) = recording else {
            return Err(invalid(format!("an older version wrote this report; run its scenario with --seed {seed}")));
        };
        if recording.faults.is_empty() {
            return Err(invalid("the run injected no fault".to_owned()));
        }
        if recording.failures.iter().flat_map(|failure| &failure.suspects).any(|i| *i >= recording.faults.len()) {
            return Err(invalid("not a chaos report: a failure refers to a fault that it does not have".to_owned()));
        }
        Ok(Self { path, verdict, seed, timing, recording })
    }

    /// The directory of the report.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new(""))
    }

    /// What the run ended with.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// The numbers of control-plane nodes and of other nodes in its lab.
    #[must_use]
    pub fn lab_size(&self) -> (usize, usize) {
        (self.recording.control_planes, self.recording.workers)
    }

    /// Looks for the scenario's files in another directory, as for a report from another machine.
    pub fn relocate(&mut self, directory: &Path) -> Result<()> {
        let absolute = directory.canonicalize().map_err(Error::io(directory.display().to_string()))?;
        self.recording.scenario.insert("directory".into(), absolute.to_string_lossy().as_ref().into());
        Ok(())
    }

    /// The run's faults, in their order, with their durations.
    pub fn scenario(&self, topology: &Topology, targeting: Targeting) -> Result<Scenario> {
        let all: Vec<usize> = (0..self.recording.faults.len()).collect();
        self.scenario_of(&all, topology, targeting)
    }

    /// Refuses to overwrite the earlier report.
    pub fn options(&self, report: PathBuf) -> Result<Options> {
        if report.join(JSON).canonicalize().is_ok_and(|new| self.path.canonicalize().is_ok_and(|old| old == new)) {
            let what = format!("report directory {}", report.display());
            return Err(Error::Format { what, why: "it holds the report to repeat; choose another one".to_owned() });
        }
        Ok(Options { seed: Some(self.seed), report, keep: false, timing: self.timing, wipes_only_own_data: false })
    }

    pub(super) fn scenario_of(&self, faults: &[usize], topology: &Topology, targeting: Targeting) -> Result<Scenario> {
        let what = format!("the scenario in {}", self.path.display());
        let directory = self.recording.scenario.get("directory").and_then(toml::Value::as_str).unwrap_or(".");
        if !Path::new(directory).is_dir() {
            let why = format!("its directory {directory} does not exist here; name another with --directory");
            return Err(Error::Format { what, why });
        }
        // The user cannot see the text whose lines an error would name.
        let parsed = recording::document(&self.recording, faults, targeting).scenario("replay", topology);
        let mut scenario = parsed.map_err(|error| match error {
            Error::Format { why, .. } => Error::Format { what, why },
            other => other,
        })?;
        for (fault, index) in scenario.faults.iter_mut().zip(faults) {
            fault.origin = format!("fault {} of {}", index + 1, self.path.display());
        }
        Ok(scenario)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_report_that_cannot_be_repeated_is_refused_with_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let load = |report: serde_json::Value| {
            std::fs::write(directory.path().join(JSON), report.to_string()).unwrap();
            EarlierRun::load(directory.path())
        };
        let with = |node: &str, suspect: usize| {
            let table = json!({"kind": "kill", "node": node});
            json!({"verdict": "failed", "seed": 7, "recording": {"scenario": {}, "controlPlanes": 3, "workers": 2,
                "faults": [{"label": "kill", "byNode": table, "byRole": table}],
                "failures": [{"check": "web", "kind": "failed", "cluster": false, "suspects": [suspect]}]}})
        };
        let error = |report| load(report).err().unwrap().to_string();
        assert!(error(json!([1])).contains("not a chaos report"));
        assert!(error(json!({"version": 1, "verdict": "failed", "seed": 7})).contains("with --seed 7"));
        assert!(error(with("n1", 1)).contains("a fault that it does not have"));

        let run = load(with("n5", 0)).unwrap();
        let smaller = run.scenario(&Topology::simple("lab", 3, 0).unwrap(), Targeting::ByNode);
        assert!(smaller.unwrap_err().to_string().contains("no node \"n5\""));
        assert!(run.options(directory.path().join(".")).is_err());
        assert_eq!(run.options(directory.path().join("replay")).unwrap().seed, Some(7));
    }
}
