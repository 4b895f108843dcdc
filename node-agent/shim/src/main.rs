//! The program `trellis-shim`. This file is recompiled after every commit, so the code is in the library.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    trellis_shim::main(trellis_commit::version!())
}
