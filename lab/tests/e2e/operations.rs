//! `make test-operations`: builds the image of `trellis-test-operations`, and runs that program for each seed.

use std::{
    fs,
    path::PathBuf,
    process::{Command, ExitCode},
};

use clap::Parser;
use trellis_lab_core::base::layout::Layout;
use trellis_proto::patience;

use crate::{
    cluster::{self, Cluster, LIMIT, lab_exe},
    harness::{self, Outcome, Scenario},
    images::Builder,
};

pub const FLAG: &str = "--operations";
const PROGRAM: &str = "trellis-test-operations";
const IMAGE: &str = "trellis.local/test/operations:1";

pub const SCENARIOS: &[Scenario] = &[Scenario::new("random_operations_under_faults_keep_the_data", short_seed).long()];

#[derive(Parser, Default)]
struct Options {
    #[arg(default_value = "1")]
    seeds: Vec<u64>,
    /// Kinds of operations, separated by commas [default: all]
    #[arg(long)]
    only: Option<String>,
    /// Directory with the programs to test [default: this build's]
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Leave the lab running
    #[arg(long)]
    keep: bool,
}

pub fn main() -> ExitCode {
    let options = Options::parse_from(std::env::args().filter(|arg| arg != FLAG));
    let mut failed = 0;
    for seed in &options.seeds {
        let passed = run(*seed, &options);
        println!("test operations::seed_{seed} ... {}", if passed { "ok" } else { "FAILED" });
        failed += usize::from(!passed);
    }
    harness::summary(options.seeds.len() - failed, failed, 0);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn short_seed(_: &mut Cluster) -> Outcome {
    let only = "move,import,damaged-import,restore-claims,expand,scale,delete-claim,rotate";
    assert!(run(1, &Options { only: Some(only.to_owned()), ..Options::default() }), "see the verdict above");
    Outcome::Passed
}

fn run(seed: u64, options: &Options) -> bool {
    let programs = lab_exe().parent().unwrap();
    let (program, results) = (programs.join(PROGRAM), programs.with_file_name("operations"));
    let output = results.join(format!("seed-{seed}"));
    if output.exists() {
        fs::remove_dir_all(&output).unwrap();
    }
    fs::create_dir_all(&results).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let image = Builder::scratch(IMAGE).program_at(&program, &format!("/bin/{PROGRAM}")).write(folder.path());

    let mut command = Command::new(program);
    command.args(["run", &format!("--seed={seed}"), &format!("--timeout-scale={}", patience::factor())]);
    command.arg("--bin-dir").arg(options.bin_dir.as_deref().unwrap_or(programs));
    command.arg("--image").arg(image).arg("--output").arg(output).arg("--lab-dir").arg(Layout::base());
    command.args(options.only.iter().map(|only| format!("--only={only}"))).args(options.keep.then_some("--keep"));
    let status = command.status().unwrap();
    // Under sudo, `cargo clean` could not remove the output otherwise.
    cluster::run(Command::new("chown").args(["-Rh", "--reference"]).args([programs, &results]), LIMIT).ok();
    status.success()
}
