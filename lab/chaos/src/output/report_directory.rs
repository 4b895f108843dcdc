//! Writes the report's files.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufWriter, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, lchown},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering},
};

use super::masked::Masked;
use crate::{
    Error, Result, Timing,
    backend::ChaosTarget,
    cluster::up::daemons_of,
    environment::{
        credentials,
        redaction::{self, Shareable},
    },
    report::{
        Report, SeedResult, Verdict,
        exploration::Exploration,
        files::{excused, json, requests, writes},
        html::{self, GENERATOR},
        junit, printable,
    },
    scenario::{
        DataCheck, DataClient, EnvValue, Scenario, Variable,
        document::{self, Document},
        manifest,
    },
    topology::Topology,
};

const PAGE: &str = "index.html";
pub(crate) const JSON: &str = "report.json";
const JUNIT: &str = "junit.xml";
const SCENARIO: &str = "scenario.toml";
const SCENARIO_HEADER: &str = "# The scenario of this report. Edit a copy, because the next report replaces this file.";
/// How much of a command shows what a variable in it stands for.
const CONTEXT_BYTES: usize = 30;
const POD_LOGS: &str = "logs/pods";

static UMASK: AtomicU32 = AtomicU32::new(0);

/// For a process that has replaced its user's umask. Reports still get that.
pub fn set_report_umask(mask: u32) {
    UMASK.store(mask, Ordering::Relaxed);
}

fn without_umask(mode: u32) -> u32 {
    mode & !UMASK.load(Ordering::Relaxed)
}

/// Where each daemon's log ended when the test started.
pub(crate) struct Logs(Vec<(String, String, u64)>);

impl Logs {
    pub fn mark(lab: &dyn ChaosTarget) -> Self {
        let Some(lab) = lab.as_lab() else { return Self(Vec::new()) };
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

type ReportFile = Masked<BufWriter<fs::File>>;

pub(crate) struct ReportDirectory(PathBuf);

impl ReportDirectory {
    /// Creates the directory, and removes an earlier verdict so that it cannot be taken for this test's.
    pub fn create(path: &Path) -> Result<Self> {
        let what = format!("report directory {}", path.display());
        if fs::read(path.join(PAGE)).is_ok_and(|page| !String::from_utf8_lossy(&page).contains(GENERATOR)) {
            return Err(Error::Format { what, why: format!("its {PAGE} is not a chaos report; choose another one") });
        }
        let logs = path.join(POD_LOGS);
        let missing: Vec<&Path> = logs.ancestors().take_while(|p| !p.as_os_str().is_empty() && !p.exists()).collect();
        fs::DirBuilder::new()
            .recursive(true)
            .mode(without_umask(0o777))
            .create(&logs)
            .map_err(Error::io(what.clone()))?;
        missing.into_iter().for_each(give_to_caller);
        for file in [PAGE, JSON, JUNIT] {
            remove(&path.join(file)).map_err(Error::io(what.clone()))?;
        }
        // Pods have other names in each run, so their logs would pile up.
        let is_own = ["logs", POD_LOGS].iter().all(|directory| !path.join(directory).is_symlink());
        for entry in fs::read_dir(&logs).map_err(Error::io(what.clone()))?.flatten() {
            if is_own && is_pod_log(&entry.file_name().to_string_lossy()) {
                remove(&entry.path()).map_err(Error::io(what.clone()))?;
            }
        }
        Ok(Self(path.to_owned()))
    }

    /// The directory, if it was created for a report and has none.
    pub fn unfinished(path: &Path) -> Option<Self> {
        let was_created = !path.as_os_str().is_empty() && path.join(POD_LOGS).is_dir();
        (was_created && !path.join(PAGE).exists()).then(|| Self(path.to_owned()))
    }

    pub(crate) fn write_seeds(
        &self,
        scenario: &str,
        verdict: Verdict,
        tally: &str,
        results: &[SeedResult],
    ) -> Result<()> {
        self.file(PAGE, html::render_seeds(scenario, verdict, tally, results))
    }

    pub(crate) fn write_exploration(&self, exploration: &Exploration) -> Result<()> {
        self.file(PAGE, exploration.html())?;
        self.file(JSON, exploration.json())?;
        self.file(JUNIT, exploration.junit())
    }

    /// The files that need no lab.
    pub(crate) fn write_results(&self, report: &Report) -> Result<()> {
        let log_lines = report.pod_logs.iter().flat_map(|log| &log.lines).map(|(_, line)| line.as_str());
        redaction::learn_cut(log_lines.chain(report.events.iter().map(|event| event.message.as_str())));
        self.file(PAGE, html::render(report))?;
        self.file(JSON, json(report))?;
        self.file(JUNIT, junit::render(report))?;
        stream_file(&self.0.join("logs/writes.csv"), |file| writes(report, file))
    }

    pub fn write(&self, report: &Report, logs: &Logs, lab: &dyn ChaosTarget) -> Result<()> {
        self.write_results(report)?;
        stream_file(&self.0.join("logs/run.json"), |file| Ok(serde_json::to_writer(file, &report.input)?))?;
        self.file("logs/requests.csv", requests(report))?;
        self.file("logs/excused.csv", excused(report))?;
        for log in &report.pod_logs {
            let lines = log.lines.iter().map(|(at, line)| format!("{at:.3} {}\n", printable(line)));
            self.file(&log.file, lines.collect::<String>())?;
        }
        let operations = report.operations.iter().filter_map(|entry| serde_json::to_string(entry).ok());
        self.file("logs/operations.jsonl", operations.map(|line| line + "\n").collect::<String>())?;
        for (path, history) in report.data.iter().filter_map(|data| data.history.as_ref()) {
            stream_file(&self.0.join(path), |file| Ok(serde_json::to_writer(file, history.as_ref())?))?;
        }
        for (node, daemon, position) in &logs.0 {
            let log = lab.require_lab("a daemon's log")?.log_since(node, daemon, *position);
            let log = log.unwrap_or_else(|error| format!("cannot read the log: {error}\n").into_bytes());
            self.file(&format!("logs/{node}-{daemon}.log"), log)?;
        }
        Ok(())
    }

    /// Saves the scenario that repeats the test. A file of the user's stays, and so does one that has this scenario already.
    pub(crate) fn write_scenario(&self, scenario: &Scenario, report: &Report, topology: &Topology) -> Result<()> {
        let Shareable { mut document, variables: new_variables } = Shareable::of(&scenario.document);
        if let Ok(seed) = i64::try_from(report.seed) {
            document.set("seed", seed);
        }
        let mut headers = scenario.headers.clone();
        for (name, _) in credentials::headers() {
            if !headers.keys().any(|own| own.eq_ignore_ascii_case(name)) {
                headers.insert(name.clone(), credentials::variable_for_header(name));
            }
        }
        if !headers.is_empty() {
            let references = headers.iter().map(|(name, variable)| (name.clone(), variable.to_value()));
            document.set("headers", toml::Table::from_iter(references));
        }
        let path = self.0.join(SCENARIO);
        if path.is_file() {
            let existing = fs::read_to_string(&path).unwrap_or_default();
            let is_same = toml::from_str(&existing).is_ok_and(|existing: Document| existing == document);
            if is_same || !existing.starts_with(SCENARIO_HEADER) {
                return Ok(());
            }
        }
        let timing =
            if report.timing == Timing::Kubernetes && report.context.is_none() { " --timing kubernetes" } else { "" };
        let mut text = format!("{SCENARIO_HEADER}\n# Repeat the test with: trellis-lab chaos run {SCENARIO}{timing}\n");
        if report.context.is_none() && document.0.contains_key("manifests") {
            text += &format!("# In a new lab like this one, add: {}\n", fresh_flags(topology));
        }
        if scenario.document.0.get("manifests").is_some_and(|all| document::strings(all).contains(&manifest::STDIN)) {
            text += "# Pipe the same manifests to it.\n";
        }
        let of_headers = headers.iter().map(|(name, variable)| (variable, format!("the value of the header {name}")));
        let hooks = Vec::from_iter(scenario.hooks.iter().map(|hook| hook.client(&hook.command)));
        let mut variables = BTreeMap::from_iter(scenario.data.iter().chain(&hooks).flat_map(describe_variables));
        variables.extend(new_variables.iter().map(|(variable, meaning)| (variable, meaning.clone())));
        variables.extend(of_headers);
        if !variables.is_empty() {
            text += "# First set these variables:\n";
        }
        for (variable, meaning) in variables {
            text += &format!("#   {}: {}\n", variable.name(), printable(&meaning.replace('\n', " ")));
        }
        write_file(&path, text + &document.to_toml())
    }

    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        write_file(&self.0.join(name), content)
    }
}

fn fresh_flags(topology: &Topology) -> String {
    let control_planes = topology.control_planes().count();
    let workers = topology.nodes.len() - control_planes;
    let flags = format!("--fresh --control-planes {control_planes} --workers {workers} --storage {}", topology.storage);
    topology.storage_classes.iter().fold(flags, |flags, class| format!("{flags} --class {class}"))
}

/// The variables of a data check, each with its place in the commands.
fn describe_variables(check: &DataCheck) -> Vec<(&Variable, String)> {
    let commands = match &check.client {
        DataClient::Commands(commands) => {
            [commands.setup.as_deref().unwrap_or_default(), &commands.write, &commands.read].concat().join(" ")
        }
        DataClient::Process(_) | DataClient::Preset(_) => String::new(),
    };
    let mut described = Vec::new();
    for (name, value) in &check.env {
        let EnvValue::Variable(variable) = value else { continue };
        let meaning = match commands.split_once(&format!("$({name})")) {
            Some((before, _)) => {
                let start = before.floor_char_boundary(before.len().saturating_sub(CONTEXT_BYTES));
                format!("the text for $({name}) in `{}$({name})`", &before[start..])
            }
            None => format!("the value of {name}"),
        };
        described.push((variable, meaning));
    }
    described
}

/// Replaces a file, which then belongs to the user who ran the command. Secrets' values are masked.
pub(crate) fn write_file(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    stream_file(path, |file| file.write_all(content.as_ref()))
}

/// For content that is too large to hold in memory a second time.
pub(crate) fn stream_file(path: &Path, write: impl FnOnce(&mut ReportFile) -> io::Result<()>) -> Result<()> {
    // This runs as root, and must not write through a link.
    let create = |()| fs::File::options().write(true).create_new(true).mode(without_umask(0o666)).open(path);
    let written = remove(path).and_then(create).and_then(|file| {
        let mut file = Masked::new(BufWriter::new(file), path, redaction::redactor());
        write(&mut file)?;
        file.finish()
    });
    written.map_err(Error::io(path.display().to_string()))?;
    give_to_caller(path);
    Ok(())
}

/// `NAMESPACE_POD_CONTAINER_UID.log`.
fn is_pod_log(name: &str) -> bool {
    let parts: Vec<&str> = name.strip_suffix(".log").unwrap_or_default().split('_').collect();
    matches!(parts[..], [_, _, _, uid] if uid.len() == 8 && uid.chars().all(|c| c.is_ascii_hexdigit()))
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(crate::error::ignore_missing)
}

/// Under sudo, the report belongs to the user who ran the command.
fn give_to_caller(path: &Path) {
    let id = |name| std::env::var(name).ok()?.parse().ok();
    let _ = lchown(path, id("SUDO_UID"), id("SUDO_GID"));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn an_earlier_report_is_replaced_and_another_page_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let page = directory.path().join("index.html");
        fs::write(&page, html::render(&Report::default())).unwrap();
        assert!(ReportDirectory::create(directory.path()).is_ok() && !page.exists());
        fs::write(&page, "<h1>My site</h1>").unwrap();
        assert!(ReportDirectory::create(directory.path()).is_err() && page.exists());
    }
}
