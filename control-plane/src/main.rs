//! The program `trellis-control-plane`. This file is compiled again after every commit, so the code is in the library.
#![forbid(unsafe_code)]

/// A write makes and frees some hundred small things: with glibc's allocator, a fifth of what the leader spends on it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    trellis_control_plane::main(trellis_commit::version!())
}
