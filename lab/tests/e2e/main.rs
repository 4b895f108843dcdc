//! End-to-end scenarios on a real lab: the real programs, a real kernel, real faults.
//!
//! Scenarios share labs, so this is a program of its own rather than
//! libtest's: it prints the same lines. `cargo test -p trellis-lab --test e2e -- NAME…` runs the
//! scenarios whose name contains one of the words, or with `--exact` is one. Needs root.
//! Without words it leaves out the long scenarios; `--long` runs only those.
//! With `--upgrade` it runs the upgrade scenarios instead, each on a lab of its own; `--previous` leaves out older releases.
//! With `--verdicts` it tests the chaos verdicts on a store with planted bugs, and with `--explore` the search for them.
//! With `--operations` it runs random cluster operations under faults.
#![allow(clippy::unwrap_used, missing_docs)]

mod browser;
mod clients;
mod cluster;
mod csi_driver;
mod groups;
mod harness;
mod images;
mod internet;
mod operations;
mod own_lab;
mod postgres;
mod pty;
mod scenarios;
mod sidecar;
mod verdicts;
mod web_server;
mod workers;

fn main() -> std::process::ExitCode {
    match &std::env::args().collect::<Vec<_>>()[..] {
        [_, argument, role] if argument == csi_driver::ARGUMENT => csi_driver::main(role),
        [_, argument] if argument == sidecar::ARGUMENT => sidecar::main(),
        [_, flag, ..] if flag == verdicts::FLAG => verdicts::main(),
        [_, flag, ..] if flag == verdicts::explore::FLAG => verdicts::explore::main(),
        [_, flag, ..] if flag == operations::FLAG => operations::main(),
        _ => harness::main(),
    }
}
