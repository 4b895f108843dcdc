//! What a test prints and saves.

pub(crate) mod console;
mod masked;
pub(crate) mod recording;
pub(crate) mod report_directory;
