//! Writes the report's files.

use std::{
    fs, io,
    os::unix::fs::lchown,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::{Report, Verdict, html, junit, printable};
use crate::{Error, Result, backend::ChaosBackend, cluster::up::daemons_of};

const PAGE: &str = "index.html";
const JSON: &str = "report.json";
const JUNIT: &str = "junit.xml";
/// Tells a report's page from any other `index.html`.
pub(crate) const GENERATOR: &str = r#"<meta name="generator" content="trellis-lab chaos">"#;

/// Where each daemon's log ended when the test started.
pub(crate) struct Logs(Vec<(String, String, u64)>);

impl Logs {
    pub fn mark(lab: &dyn ChaosBackend) -> Self {
        let mut positions = Vec::new();
        for node in &lab.topology().nodes {
            for daemon in daemons_of(node) {
                let position = lab.log_position(&node.name, &daemon.name);
                positions.push((node.name.clone(), daemon.name, position));
            }
        }
        Self(positions)
    }
}

#[derive(Serialize)]
struct Document<'a> {
    version: u32,
    verdict: Verdict,
    #[serde(flatten)]
    report: &'a Report,
}

pub(crate) struct ReportDirectory(PathBuf);

impl ReportDirectory {
    /// Creates the directory, and removes an earlier verdict so that it cannot be taken for this test's.
    pub fn create(path: &Path) -> Result<Self> {
        let what = format!("report directory {}", path.display());
        if fs::read(path.join(PAGE)).is_ok_and(|page| !String::from_utf8_lossy(&page).contains(GENERATOR)) {
            return Err(Error::Format { what, why: format!("its {PAGE} is not a chaos report; choose another one") });
        }
        let logs = path.join("logs");
        let missing: Vec<&Path> = logs.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.exists()).collect();
        fs::create_dir_all(&logs).map_err(Error::io(what.clone()))?;
        missing.into_iter().for_each(give_to_caller);
        for file in [PAGE, JSON, JUNIT] {
            remove(&path.join(file)).map_err(Error::io(what.clone()))?;
        }
        Ok(Self(path.to_owned()))
    }

    pub fn write(&self, report: &Report, logs: &Logs, lab: &dyn ChaosBackend) -> Result<()> {
        self.file(PAGE, html::render(report))?;
        self.file(JSON, json(report))?;
        self.file(JUNIT, junit::render(report))?;
        self.file("logs/requests.csv", requests(report))?;
        let operations = report.operations.iter().filter_map(|entry| serde_json::to_string(entry).ok());
        self.file("logs/operations.jsonl", operations.map(|line| line + "\n").collect::<String>())?;
        for (path, json) in report.data.iter().filter_map(|data| data.history.as_ref()) {
            self.file(path, json)?;
        }
        for (node, daemon, position) in &logs.0 {
            let log = lab.log_since(node, daemon, *position);
            let log = log.unwrap_or_else(|error| format!("cannot read the log: {error}\n").into_bytes());
            self.file(&format!("logs/{node}-{daemon}.log"), log)?;
        }
        Ok(())
    }

    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.0.join(name);
        // This runs as root, and must not write through a link.
        let created = remove(&path).and_then(|()| fs::File::create_new(&path));
        let written = created.and_then(|mut file| io::Write::write_all(&mut file, content.as_ref()));
        written.map_err(Error::io(path.display().to_string()))?;
        give_to_caller(&path);
        Ok(())
    }
}

pub(crate) fn json(report: &Report) -> String {
    serde_json::to_string_pretty(&Document { version: 1, verdict: report.verdict(), report }).unwrap_or_default()
}

fn requests(report: &Report) -> String {
    // The apostrophe keeps a spreadsheet from evaluating the text.
    let quote = |text: &str| {
        let guard = if text.starts_with(['=', '+', '-', '@']) { "'" } else { "" };
        format!("\"{guard}{}\"", printable(text).replace('"', "\"\""))
    };
    let mut csv = "check,node,start_seconds,latency_seconds,error\n".to_owned();
    for check in &report.availability {
        let name = quote(&check.name);
        for sample in &check.samples {
            let node = sample.node.map_or("", |index| &report.nodes[index]);
            let error = sample.error.as_deref().map(quote).unwrap_or_default();
            csv += &format!("{name},{node},{:.3},{:.4},{error}\n", sample.start, sample.latency);
        }
    }
    csv
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Under sudo, the report belongs to the user who ran the command.
fn give_to_caller(path: &Path) {
    let id = |name| std::env::var(name).ok()?.parse().ok();
    let _ = lchown(path, id("SUDO_UID"), id("SUDO_GID"));
}
