//! The real pool of a move's files, without the store that would remove its directory.

use std::io;
use std::path::{Path, PathBuf};

#[path = "../../../../node-agent/volume/src/store/dispose/pool.rs"]
mod pool;

pub(crate) use pool::{Pool, PoolFile};

type StoreError = io::Error;

struct Scratch {
    path: PathBuf,
    is_kept: bool,
}

fn io_error(_action: &str, _path: &Path) -> fn(io::Error) -> StoreError {
    std::convert::identity
}
