//! The program `trellis-netd`. This file is recompiled after every commit, so the code is in the library.
#![forbid(unsafe_code)]

fn main() -> anyhow::Result<()> {
    trellis_netd::main(trellis_commit::version!())
}
