//! `make test-explore`: how many planted bugs `chaos explore` finds in scenarios without faults.

use std::{
    fs,
    path::PathBuf,
    process::{Command, ExitCode},
    sync::Mutex,
    thread,
    time::Duration,
};

use clap::{Parser, value_parser};
use serde_json::Value;
use trellis_proto::patience::stretched;

use super::{
    IMAGE, PROGRAM,
    batch::Batch,
    cases::{self, Case, Fault},
    verdict::Verdict,
};
use crate::{
    cluster::{self, LIMIT, lab_exe},
    images::Builder,
};

pub const FLAG: &str = "--explore";
const BUDGET: Duration = Duration::from_secs(300);
const REQUIRED_PERCENT: usize = 80;

#[derive(Parser)]
struct Options {
    /// Run the cases whose name contains one of these
    words: Vec<String>,
    #[arg(long, default_value_t = 1)]
    seed: u16,
    /// The programs to test [default: those of this build]. The results go to `explore` next to this directory
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Half as many labs run at once, rounded up
    #[arg(long, env = "TRELLIS_TEST_JOBS", default_value_t = 1, value_parser = value_parser!(u8).range(1..=16))]
    jobs: u8,
}

struct Scoring {
    programs: PathBuf,
    output: PathBuf,
    image: PathBuf,
    seed: u16,
}

pub fn main() -> ExitCode {
    let Options { words, seed, bin_dir, jobs } = Options::parse_from(std::env::args().filter(|arg| arg != FLAG));
    let mut cases = cases::all();
    cases.retain(|case| case.faults.iter().all(|fault| [Fault::Partition, Fault::Blackout].contains(fault)));
    cases.retain(|case| words.is_empty() || words.iter().any(|word| case.name.contains(word)));
    let unknown = crate::harness::unknown_words(&words, &Vec::from_iter(cases.iter().map(|case| &*case.name)));
    if !unknown.is_empty() {
        eprintln!("no case's name contains {}; see lab/tests/e2e/verdicts/cases.rs", unknown.join(" or "));
        return ExitCode::FAILURE;
    }
    let programs = bin_dir.unwrap_or_else(|| lab_exe().with_file_name("")).canonicalize().unwrap();
    let output = programs.with_file_name("explore");
    fs::create_dir_all(&output).unwrap();
    let image = Builder::scratch(IMAGE).program_at(&programs.join(PROGRAM), &format!("/bin/{PROGRAM}")).write(&output);
    let scoring = Scoring { programs, output, image, seed };

    let queue = Mutex::new(cases.iter());
    let next = || queue.lock().unwrap().next();
    let work = || std::iter::from_fn(next).filter(|case| !scoring.is_right(case)).collect::<Vec<_>>();
    let wrong: Vec<&Case> = thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.div_ceil(2)).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    // Under sudo, `cargo clean` could not remove the output otherwise.
    cluster::run(Command::new("chown").args(["-R", "--reference"]).args([&scoring.programs, &scoring.output]), LIMIT)
        .ok();

    let bugs = cases.iter().filter(|case| case.bug.is_some()).count();
    let missed = wrong.iter().filter(|case| case.bug.is_some()).count();
    let (found, correct, doubted) = (bugs - missed, cases.len() - bugs, wrong.len() - missed);
    println!("\nfound {found} of {bugs} bugs; passed {} of {correct} correct stores", correct - doubted);
    let mut failed = 0;
    for (name, holds) in
        [("finds_most_bugs", found * 100 >= bugs * REQUIRED_PERCENT), ("passes_correct_stores", doubted == 0)]
    {
        println!("test explore::{name} ... {}", if holds { "ok" } else { "FAILED" });
        failed += usize::from(!holds);
    }
    crate::harness::summary(2 - failed, failed, 0);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Scoring {
    /// A bug is found if the data check fails within the budget. Other faults than its case's may give other anomalies.
    fn is_right(&self, case: &Case) -> bool {
        let (directory, budget) = (self.output.join(&case.name), stretched(BUDGET));
        let scenario = Batch { cases: std::slice::from_ref(case), seed: self.seed }.write(&self.image, &directory, &[]);
        let report = directory.join("report");
        let mut command = Command::new(self.programs.join("trellis-lab"));
        command.env("TRELLIS_LAB_OFFLINE", "1");
        command.args(["chaos", "explore", "--no-shrink", "--fresh", "--control-planes=1", "--workers=2"]);
        command.arg(format!("--budget={}s", budget.as_secs())).arg("--report").args([&report, &scenario]);
        let ran = cluster::run(&mut command, budget * 3);
        fs::write(directory.join("output.txt"), format!("{}{}", ran.stderr, ran.stdout)).unwrap();

        let json = fs::read(report.join("report.json")).unwrap_or_default();
        let overview: Value = serde_json::from_slice(&json).unwrap_or_default();
        let seconds = overview["duration"].as_f64().unwrap_or_default();
        let runs = overview["runs"].as_array().map_or(0, Vec::len);
        let verdict = Verdict::of(&case.name, &ran, &report.join(format!("run-{runs}")));
        let is_right = match verdict {
            Verdict::Failed(_) => case.bug.is_some() && seconds <= budget.as_secs_f64(),
            Verdict::Passed => case.bug.is_none(),
            Verdict::Missing(_) => false,
        };
        let mark = if is_right { "right" } else { "WRONG" };
        println!("{mark}  {:24}{seconds:4.0} s  schedules: {runs}  {verdict}", case.name);
        is_right
    }
}
