//! `trellis`, the command line: data on stdout, messages on stderr.
//!
//! Exit codes: 0 done; 1 refused or failed; 2 wrong usage; 3 not found; 4 conflict or already
//! there; 5 the control plane or a node cannot be reached; 124 a wait ran out of time; 141 whoever
//! read stdout has gone, as by SIGPIPE; `exec` passes on the exit code of what it ran.
#![forbid(unsafe_code)]
// Doc comments of arguments are their help texts: brackets in them are the grammar's, not links.
#![allow(rustdoc::broken_intra_doc_links)]
// Some items serve only the commands for the local node.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

// Replaces the standard `eprintln!`.
#[macro_use]
extern crate trellis_cli_core;

mod cli;
mod flags;
mod kubectl_only;
#[cfg(test)]
mod reference;
mod switches;
mod verbs;

use std::process::ExitCode;

use clap::FromArgMatches;
use tokio::runtime::{Builder, Runtime};
#[cfg(target_os = "linux")]
use trellis_cli_core::machine;
use trellis_cli_core::{
    api_address, duration, error, global, kinds, kubeconfig, lab, login, manifest, object, output, platform, selector,
    session, target, yaml,
};
use trellis_completion::{Position, Values};

use crate::verbs::completion;

/// One thread beside the main one: the server's keepalive is answered while stdout waits for its reader.
fn runtime() -> std::io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(1).enable_all().build()
}

/// Runs the command in this process's arguments. `version` includes the commit.
pub fn main(version: &'static str) -> ExitCode {
    trellis_proto::version::set(version);
    platform::run_main(run)
}

fn run() -> ExitCode {
    trellis_proto::tls::install_crypto();
    let values = |at: &Position<'_>| {
        let Ok(runtime) = runtime() else { return Values::NONE };
        let values = runtime.block_on(completion::values(at));
        // A name lookup cannot be cancelled.
        runtime.shutdown_background();
        values
    };
    if trellis_completion::answer(cli::command, values) {
        return ExitCode::SUCCESS;
    }
    let mut command = cli::command();
    let words = switches::plain(&command, std::env::args_os().collect());
    let parsed = command.try_get_matches_from_mut(&words).and_then(|m| Ok((cli::Cli::from_arg_matches(&m)?, m)));
    let (cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(e) => {
            if let Some(advice) = kubectl_only::advice(&e, &command, &words) {
                eprintln!("error: {advice}");
                return ExitCode::from(error::USAGE);
            }
            let e = trellis_completion::with_suggestion(e, cli::command(), std::env::args_os(), completion::suggestion);
            // Nothing better can be done when the terminal is gone.
            let _ = e.print();
            return if e.use_stderr() { ExitCode::from(error::USAGE) } else { ExitCode::SUCCESS };
        }
    };
    let runtime = match runtime() {
        Ok(r) => r,
        Err(e) => {
            eprintln!("error: cannot start the async runtime: {e}");
            return ExitCode::FAILURE;
        }
    };
    let result = flags::check(&command, &words, &matches).and_then(|warnings| {
        session::warn(&warnings);
        runtime.block_on(cli.run())
    });
    // A read of stdin cannot be cancelled: do not wait for it.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            let text = e.to_string();
            if !text.is_empty() {
                output::print_message(&output::coloured_error(&text));
            }
            ExitCode::from(e.exit_code())
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use std::sync::mpsc::channel;
    use std::time::Duration;

    /// Only a connection whose task does not run takes so long.
    const LIMIT: Duration = Duration::from_secs(10);

    /// Waits for a reader who goes on when the connection's task has run.
    fn written_beside_a_connection() -> bool {
        let (ran, reads) = channel();
        tokio::spawn(async move { ran.send(()) });
        output::at_the_readers_pace(|| reads.recv_timeout(LIMIT).is_ok())
    }

    #[test]
    fn a_slow_reader_keeps_no_connection_waiting() {
        let runtime = runtime().unwrap();
        assert!(runtime.block_on(async { written_beside_a_connection() }), "a verb's own output");
        let several = runtime.spawn(async { written_beside_a_connection() });
        assert!(runtime.block_on(several).unwrap(), "logs that are followed together");
    }
}
