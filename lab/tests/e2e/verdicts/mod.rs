//! `make test-verdicts`: chaos tests of `trellis-test-store`, whose right verdicts are known.

mod batch;
mod cases;
pub mod explore;
mod triggers;
mod verdict;

use std::{
    fs,
    path::PathBuf,
    process::{Command, ExitCode},
    sync::Mutex,
    thread,
    time::Instant,
};

use clap::{Parser, value_parser};

use self::{batch::Batch, cases::Case, verdict::Verdict};
use crate::{
    cluster::{self, LIMIT, lab_exe},
    images::Builder,
};

pub const FLAG: &str = "--verdicts";
const PROGRAM: &str = "trellis-test-store";
const IMAGE: &str = "trellis.local/test/store:1";
const SECOND_IMAGE: &str = "trellis.local/test/store:2";
/// Next to the archive of the first.
const SECOND_ARCHIVE: &str = "second-version.tar";
const MAX_DATA_CHECKS: usize = 8;

#[derive(Parser)]
struct Options {
    /// Run the cases whose name contains one of these
    words: Vec<String>,
    /// Seeds for each case [default: 3 for a bug, 10 for a correct store]
    #[arg(long, value_parser = value_parser!(u16).range(1..=1000))]
    seeds: Option<u16>,
    /// Half as many labs run at once, rounded up
    #[arg(long, env = "TRELLIS_TEST_JOBS", default_value_t = 1, value_parser = value_parser!(u8).range(1..=16))]
    jobs: u8,
}

struct Row<'a> {
    case: &'a Case,
    seed: u16,
    actual: Verdict,
    directory: PathBuf,
}

pub fn main() -> ExitCode {
    let Options { words, seeds, jobs } = Options::parse_from(std::env::args().filter(|arg| arg != FLAG));
    let mut cases = cases::all();
    cases.retain(|case| words.is_empty() || words.iter().any(|word| case.name.contains(word)));
    let unknown = crate::harness::unknown_words(&words, &Vec::from_iter(cases.iter().map(|case| &*case.name)));
    if !unknown.is_empty() {
        eprintln!("no case's name contains {}; see lab/tests/e2e/verdicts/cases.rs", unknown.join(" or "));
        return ExitCode::FAILURE;
    }
    let mut rows = run(&batches(&cases, seeds), jobs.div_ceil(2));
    rows.sort_by_key(|row| (row.case.bug.is_none(), &row.case.name, row.seed));
    print(&rows);
    if rows.iter().all(|row| row.case.accepts(&row.actual)) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn batches(cases: &[Case], seeds: Option<u16>) -> Vec<Batch<'_>> {
    let mut batches = Vec::new();
    for cases in cases.chunk_by(|a, b| a.faults == b.faults).flat_map(|group| group.chunks(MAX_DATA_CHECKS)) {
        let seeds = seeds.unwrap_or(if cases[0].bug.is_some() { 3 } else { 10 });
        batches.extend((1..=seeds).map(|seed| Batch { cases, seed }));
    }
    batches.sort_by_key(|batch| batch.seed);
    batches
}

fn run<'a>(batches: &[Batch<'a>], labs: u8) -> Vec<Row<'a>> {
    let programs = lab_exe().parent().unwrap();
    let output = programs.with_file_name("verdicts");
    if output.exists() {
        fs::remove_dir_all(&output).unwrap();
    }
    fs::create_dir(&output).unwrap();
    let image = Builder::scratch(IMAGE).program_at(&programs.join(PROGRAM), &format!("/bin/{PROGRAM}")).write(&output);
    let second = Builder::scratch(SECOND_IMAGE).program_at(&programs.join(PROGRAM), &format!("/bin/{PROGRAM}"));
    let second = second.file(trellis_test_store::lifecycle::SECOND_VERSION_FILE, "").write(&output);
    fs::rename(second, output.join(SECOND_ARCHIVE)).unwrap();

    let queue = Mutex::new(batches.iter().zip(1..));
    let next = || queue.lock().unwrap().next();
    let work = || {
        let mut rows = Vec::new();
        while let Some((batch, number)) = next() {
            let (started, directory) = (Instant::now(), output.join(batch.name()));
            let verdicts = batch.run(&format!("v{number}"), &image, &directory);
            for (case, actual) in batch.cases.iter().zip(verdicts) {
                let result = if case.accepts(&actual) { "ok" } else { "FAILED" };
                println!("test {}::seed_{} ... {result}", case.name, batch.seed);
                rows.push(Row { case, seed: batch.seed, actual, directory: directory.clone() });
            }
            eprintln!("  chaos test {number} of {} took {} s", batches.len(), started.elapsed().as_secs());
        }
        rows
    };
    let rows = thread::scope(|scope| {
        let threads: Vec<_> = (0..labs).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    // Under sudo, `cargo clean` could not remove the output otherwise.
    cluster::run(Command::new("chown").args(["-R", "--reference"]).args([programs, &output]), LIMIT).ok();
    rows
}

fn print(rows: &[Row<'_>]) {
    println!("\n{:32}{:6}{:43}ACTUAL", "BUG", "SEED", "EXPECTED");
    let mut wrong = 0;
    for Row { case, seed, actual, directory } in rows {
        println!("{:32}{seed:<6}{:43}{actual}", case.name, case.expected());
        if !case.accepts(actual) {
            println!("  WRONG: see {}", directory.display());
            wrong += 1;
        }
    }
    crate::harness::summary(rows.len() - wrong, wrong, 0);
}
