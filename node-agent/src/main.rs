//! The program `trellis-node-agent`. This file is recompiled after every commit, so the code is in the library.
#![forbid(unsafe_code)]

fn main() -> anyhow::Result<()> {
    trellis_node_agent::main(trellis_commit::version!())
}
