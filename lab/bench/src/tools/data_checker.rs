//! The chaos tests' data checkers and their report, on generated histories.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use trellis_lab_chaos::{GeneratedHistory, Verdict, judge};

use crate::{
    Bench, Error, Result,
    report::{Aim, Figure},
};

const ROUNDS: usize = 5;
const MEMORY: &str = "data checker, peak memory";
const FROM_EDN: &str = "chaos judge, 100,000 transactions from EDN";
const OPENING: &str = "data checker, Chromium opens the report of 1,000,000 operations";

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    judge_file(bench)?;
    reset_peak_memory()?;
    let mut measure = |what: &str, history: GeneratedHistory, limit: f64| {
        let samples = seconds(|| history.judge());
        samples
            .map(|all| bench.report.add(Figure::limit(format!("data checker, {what}"), "s", all, Aim::AtMost(limit))))
    };
    measure("100,000 set operations", GeneratedHistory::set(100_000), 1.0)?;
    measure("500,000 set operations", GeneratedHistory::set(500_000), 5.0)?;
    measure("1,000,000 set operations", GeneratedHistory::set(1_000_000), 5.0)?;
    measure("100,000 register operations", GeneratedHistory::register(100_000), 1.0)?;
    measure("1,000,000 queue operations", GeneratedHistory::queue(1_000_000), 5.0)?;
    measure("100,000 transactions", GeneratedHistory::list_append(100_000), 10.0)?;
    let page = GeneratedHistory::set(1_000_000).page();
    match peak_megabytes() {
        Some(peak) => bench.report.add(Figure::limit(MEMORY, "MB", vec![peak], Aim::AtMost(1000.0))),
        None => bench.report.missing(MEMORY, "/proc/self/status has no VmHWM"),
    }

    let directory = std::env::temp_dir().join(format!("trellis-bench-report-{}", std::process::id()));
    let what = directory.display().to_string();
    fs::create_dir(&directory)
        .and_then(|()| fs::write(directory.join("index.html"), page))
        .map_err(Error::io(what.clone()))?;
    match seconds(|| open_in_chromium(&directory)) {
        Ok(samples) => bench.report.add(Figure::limit(OPENING, "s", samples, Aim::AtMost(2.0))),
        Err(error) => bench.report.missing(OPENING, &error.to_string()),
    }
    fs::remove_dir_all(&directory).map_err(Error::io(what))
}

/// From reading the file to writing the report. The peak includes what this process held before.
fn judge_file(bench: &mut Bench<'_>) -> Result<()> {
    let directory = std::env::temp_dir().join(format!("trellis-bench-judge-{}", std::process::id()));
    let (what, file) = (directory.display().to_string(), directory.join("history.edn"));
    let text = GeneratedHistory::list_append(100_000).edn()?;
    fs::create_dir(&directory).and_then(|()| fs::write(&file, text)).map_err(Error::io(what.clone()))?;
    let (claims, budget, report) = (judge::Claims::default(), judge::DEFAULT_BUDGET, directory.join("report"));
    let request = judge::Request { file, claims, budget, report, export: None };
    reset_peak_memory()?;
    let samples = seconds(|| match judge::run(&request)? {
        report if report.verdict() == Verdict::Failed => Ok(()),
        report => Err(Error::Format { what: "the checker's verdict".to_owned(), why: report.verdict_line() }),
    });
    fs::remove_dir_all(&directory).map_err(Error::io(what))?;
    bench.report.add(Figure::limit(FROM_EDN, "s", samples?, Aim::AtMost(3.0)));
    let memory = format!("{FROM_EDN}, peak memory");
    match peak_megabytes() {
        Some(peak) => bench.report.add(Figure::limit(memory, "MB", vec![peak], Aim::AtMost(500.0))),
        None => bench.report.missing(&memory, "/proc/self/status has no VmHWM"),
    }
    Ok(())
}

/// Earlier measurements have raised it.
fn reset_peak_memory() -> Result<()> {
    fs::write("/proc/self/clear_refs", "5").map_err(Error::io("reset the peak memory"))
}

fn seconds(work: impl Fn() -> Result<()>) -> Result<Vec<f64>> {
    (0..ROUNDS).map(|_| crate::storage::backup::seconds(&work)).collect()
}

fn peak_megabytes() -> Option<f64> {
    let kibibytes = procfs::process::Process::myself().ok()?.status().ok()?.vmhwm?;
    Some(kibibytes as f64 * 1024.0 / 1e6)
}

/// Starts the browser without a network, and waits until it has painted the page and exited.
fn open_in_chromium(directory: &Path) -> Result<()> {
    let mut command = Command::new("unshare");
    command.args(["--net", "timeout", "60", "chromium", "--headless", "--no-sandbox", "--disable-gpu"]);
    command.args(["--user-data-dir=profile", "--screenshot=page.png"]).arg(directory.join("index.html"));
    let output = command.current_dir(directory).stdin(Stdio::null()).output().map_err(Error::io("unshare"))?;
    if output.status.success() && fs::remove_file(directory.join("page.png")).is_ok() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("it painted nothing").to_owned();
    Err(Error::Format { what: "chromium".to_owned(), why })
}
