//! What runs on a lab's cluster: images made here, without a registry, and their manifests.

pub mod image;
pub mod web;

use std::{path::Path, process::Stdio};

use crate::{
    Error, Result,
    base::{error::require_success, layout::Layout},
};

/// Makes the web application's image present on all nodes that are on.
pub fn provide(layout: &Layout, bin_dir: &Path) -> Result<()> {
    let archive = web::write_archive(&layout.root)?;
    let mut command = layout.cli_command(&bin_dir.join("trellis"));
    command.args(["image", "import", "--all-nodes"]).arg(&archive).stdin(Stdio::null());
    let output = command.output().map_err(Error::io("run trellis"))?;
    require_success("trellis image import", output, |stderr| format!("\n{stderr}")).map(drop)
}
