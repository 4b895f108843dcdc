//! The program `trellis-lab`. This file is recompiled after every commit, so the code is in the library.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    trellis_lab::main(trellis_commit::version!())
}
