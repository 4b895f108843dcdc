//! `make test-operations`: random, overlapping cluster operations under faults, while applications write.
//!
//! ```text
//! seed ──plan──> rounds ──driver──> history ──model──> verdict
//!                 writers' journals ───┘
//! ```
//!
//! It uses only the command lines of `trellis` and `trellis-lab`, so it can test the programs of any build.

mod action;
mod driver;
mod history;
mod journal;
mod model;
mod plan;
mod writer;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Parser;

/// Exits with 0 for a pass, 1 for a violation, and 2 without a verdict.
#[derive(Parser)]
enum Command {
    /// Run one seed on a new lab
    Run(driver::Args),
    /// Judge the history.json of an earlier run
    Judge { file: PathBuf },
    /// Be the application in a Pod
    Write(writer::Args),
}

fn main() -> ExitCode {
    ExitCode::from(run(Command::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        2
    }))
}

fn run(command: Command) -> Result<u8> {
    let history = match command {
        Command::Write(args) => return writer::run(&args).map(|()| 0),
        Command::Run(args) => driver::run(&args)?,
        Command::Judge { file } => {
            let bytes = fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
            serde_json::from_slice(&bytes).with_context(|| format!("{} is not a history", file.display()))?
        }
    };
    let verdict = model::judge(&history);
    print!("\n{verdict}");
    Ok(verdict.exit_code())
}
