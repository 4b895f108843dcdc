//! The `trellis` program. Only this file embeds the commit, so a new commit does not rebuild the library.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    trellis_cli::main(trellis_commit::version!())
}
