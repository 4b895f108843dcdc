//! Judges a history file without a lab, and writes its report.

use std::{
    collections::BTreeSet,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

pub use trellis_lab_history::{checker::DEFAULT_BUDGET, file::Claims, guarantee};
use trellis_lab_history::{
    file::{self, MAX_FILE_BYTES},
    history::{FaultSpan, History},
    jepsen::{self, Syntax},
};

use crate::{
    Error, Report, Result,
    output::report_directory::{ReportDirectory, stream_file},
    record::{FaultKind, FaultRecord},
};

/// With more clients' nodes or processes, the timeline has only the lanes for all of them together.
const MAX_LANES: usize = 12;

/// What `chaos judge` is asked to do.
#[derive(Clone, Debug)]
pub struct Request {
    /// A history that a chaos test saved, or one of Jepsen's.
    pub file: PathBuf,
    /// What the history is held to.
    pub claims: Claims,
    /// The steps for which one register is searched.
    pub budget: u64,
    /// The directory of the report.
    pub report: PathBuf,
    /// Where to write the history in Jepsen's format, which the extension selects.
    pub export: Option<PathBuf>,
}

/// An error means that there is no verdict, and no report.
pub fn run(request: &Request) -> Result<Report> {
    let export = request.export.as_deref().map(|path| export_syntax(path, &request.file).map(|syntax| (path, syntax)));
    let export = export.transpose()?;
    if is_within(&request.file, &request.report.join("logs")) {
        let why = "it is the report of the test that saved this history; choose another one".to_owned();
        return Err(Error::Format { what: format!("report directory {}", request.report.display()), why });
    }
    let directory = ReportDirectory::create(&request.report)?;
    let history = load(&request.file, &request.claims)?;
    if let Some((path, syntax)) = export {
        stream_file(path, |output| jepsen::write(&history, syntax, output))?;
    }
    let report = report(&history, &request.file, request.budget);
    directory.write_results(&report)?;
    Ok(report)
}

fn export_syntax(path: &Path, input: &Path) -> Result<Syntax> {
    let refuse = |why: &str| Err(Error::Format { what: format!("--export {}", path.display()), why: why.to_owned() });
    match path.extension().and_then(|extension| extension.to_str()) {
        _ if is_within(input, path) => refuse("it would replace the history"),
        Some("edn") => Ok(Syntax::Edn),
        Some("json") => Ok(Syntax::Json),
        _ => refuse("the name must end in .edn or .json"),
    }
}

/// Whether both exist, and `path` is `ancestor` or below it.
fn is_within(path: &Path, ancestor: &Path) -> bool {
    matches!((path.canonicalize(), ancestor.canonicalize()), (Ok(path), Ok(ancestor)) if path.starts_with(&ancestor))
}

fn load(path: &Path, claims: &Claims) -> Result<History> {
    let (what, mut content) = (path.display().to_string(), Vec::new());
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut content));
    read.map_err(Error::io(what.clone()))?;
    file::read(&content, claims).map_err(|error| Error::Format { what, why: error.to_string() })
}

fn report(history: &History, file: &Path, budget: u64) -> Report {
    let name = file.file_name().unwrap_or(file.as_os_str()).to_string_lossy().into_owned();
    let data = history.judge_with_budget(&history.model.to_string(), budget);
    let writers = data.writes.iter().map(|write| (&write.node, write.at));
    let completions = writers.chain(data.reads.iter().map(|read| (&read.node, read.at)));
    let nodes: BTreeSet<&String> = completions.clone().map(|(node, _)| node).collect();
    let nodes = if nodes.len() > MAX_LANES { Vec::new() } else { nodes.into_iter().cloned().collect() };
    let duration = completions.map(|(_, at)| at).fold(0.0, f64::max);
    let fault = |span: &FaultSpan| FaultRecord {
        kind: FaultKind::Recorded,
        label: span.label.clone(),
        start: span.start,
        end: Some(span.end),
        ..FaultRecord::default()
    };
    Report {
        scenario: name,
        description: format!("{} history of {} operations", history.model, history.operations.len()),
        history_file: Some(file.display().to_string()),
        duration,
        faults: history.faults.iter().map(fault).collect(),
        nodes,
        data: vec![data],
        ..Report::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;
    use crate::Verdict;

    fn request(file: PathBuf, directory: &Path) -> Request {
        Request {
            file,
            claims: Claims::default(),
            budget: DEFAULT_BUDGET,
            report: directory.join("report"),
            export: None,
        }
    }

    #[test]
    fn a_released_history_and_its_export_have_the_same_verdict() {
        let logs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/level-4/chaos/logs");
        let directory = tempfile::tempdir().unwrap();
        for (name, verdict) in
            [("values", Verdict::Failed), ("transactions", Verdict::Passed), ("queue", Verdict::Passed)]
        {
            let export = directory.path().join("history.edn");
            let saved = request(logs.join(format!("data-{name}.json")), directory.path());
            let first = run(&Request { export: Some(export.clone()), ..saved }).unwrap();
            let second = run(&request(export, directory.path())).unwrap();
            assert_eq!((first.verdict(), second.verdict()), (verdict, verdict), "{}", second.summary());
            assert_eq!(first.data[0].lost, second.data[0].lost);
        }
    }

    #[test]
    fn the_report_marks_a_stale_read_and_an_error_leaves_no_earlier_verdict() {
        let directory = tempfile::tempdir().unwrap();
        let request = request(directory.path().join("history.edn"), directory.path());
        let stale = r#"{:type :ok :f :write :value 1} {:type :ok :f :write :value 2} {:type :ok :f :read :value 1 :node "<b>"}"#;
        fs::write(&request.file, stale).unwrap();
        assert_eq!(run(&request).unwrap().verdict(), Verdict::Failed);
        let page = fs::read_to_string(request.report.join("index.html")).unwrap();
        assert!(page.contains("Anomalous reads on &lt;b&gt;") && !page.contains("leader<"), "{page}");

        assert!(run(&Request { export: Some(request.file.clone()), ..request.clone() }).is_err());
        fs::write(&request.file, "\n{:type").unwrap();
        assert!(run(&request).unwrap_err().to_string().contains("history.edn: line 2: "));
        assert!(!request.report.join("report.json").exists());
    }
}
