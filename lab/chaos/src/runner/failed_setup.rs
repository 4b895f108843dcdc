//! The report of a test that ended before its first fault, for a CI job that keeps only the report.

use std::path::Path;

use super::{Options, Runner};
use crate::{
    Error, Result,
    environment::redaction,
    output::{console::say, report_directory::ReportDirectory},
    report::Report,
};

impl Runner<'_> {
    /// Call it before the cleanup, because it asks why the workloads are not Ready.
    pub(super) fn report_failed_setup(&self, error: &Error, options: &Options) {
        let Some(directory) = ReportDirectory::unfinished(&options.report) else { return };
        self.learn_secrets();
        let lab = self.lab.topology().name.clone();
        let report = Report {
            scenario: self.scenario.name.clone(),
            description: self.scenario.description.clone(),
            context: self.lab.remote().map(|_| lab.clone()),
            lab,
            seed: self.seed,
            timing: self.timing,
            nodes: self.node_names(),
            diagnoses: self.diagnose(),
            ..Report::default()
        };
        write(&directory, &options.report, report, error);
    }

    /// So that the report's files can be masked.
    pub(super) fn learn_secrets(&self) {
        let objects = self.observed.lock().history.objects.clone();
        redaction::learn_scenario(self.scenario);
        redaction::learn_cluster(&self.api, &objects);
    }
}

/// Removes an earlier verdict. From then on, an error ends in a report.
pub fn prepare_report(path: &Path) -> Result<()> {
    ReportDirectory::create(path).map(drop)
}

/// Writes a report with only the error, if a test has prepared the directory and has left no report in it.
pub fn report_error(path: &Path, error: &Error) {
    if let Some(directory) = ReportDirectory::unfinished(path) {
        write(&directory, path, Report { scenario: "the test".to_owned(), ..Report::default() }, error);
    }
}

fn write(directory: &ReportDirectory, path: &Path, report: Report, error: &Error) {
    match directory.write_results(&Report { error: Some(format!("the set-up failed: {error}")), ..report }) {
        Ok(()) => say(&format!("Report: {}", path.join("index.html").display())),
        Err(error) => say(&format!("cannot write the report: {error}")),
    }
}
