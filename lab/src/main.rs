//! `trellis-lab`: see the library's page. This file decodes the command line and nothing else.
#![forbid(unsafe_code)]

mod args;
mod chaos_command;
mod commands;
mod sudo;
mod vms;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    let args = args::Args::parse();
    // For a chaos test, 1 means a violated expectation.
    let failure = if matches!(args.command, args::Command::Chaos(_)) { 2 } else { 1 };
    match commands::dispatch(args) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("trellis-lab: {error}");
            ExitCode::from(failure)
        }
    }
}
