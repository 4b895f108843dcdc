//! Image volumes: an overlay of the image's layers, which containers mount read-only.
//!
//! The upper layer holds only what [`Image::lend`] needs and the mount points of nested volumes.
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use trellis_image::Image;
use trellis_sandbox::mounts::{Overlay, overlay};

const IMAGE_ID: &str = "image-id";

/// No volume's name has a dot.
fn state_dir(dir: &Path) -> PathBuf {
    dir.with_extension("overlay")
}

/// Mounts `image` at `dir`, where nothing is mounted. Blocking.
#[expect(clippy::disallowed_methods, reason = "the state of an image volume")]
pub fn mount(dir: &Path, image: &Image) -> io::Result<()> {
    let state = state_dir(dir);
    // Left from before a reboot, possibly for another image.
    if state.exists() {
        trellis_sandbox::remove_tree(&state)?;
    }
    let (upper, work) = (state.join("upper"), state.join("work"));
    for folder in [dir, upper.as_path(), work.as_path()] {
        fs::create_dir_all(folder)?;
    }
    // The upper layer gives the volume's root its mode, whatever the agent's umask.
    fs::set_permissions(&upper, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    fs::write(state.join(IMAGE_ID), &image.id)?;
    image.lend(&upper).map_err(|e| io::Error::other(e.to_string()))?;
    overlay(Overlay { lower: &image.stack(), upper: &upper, work: &work }, dir)
        .map_err(|e| io::Error::other(e.to_string()))
}

/// The id of the image that was mounted at `dir`. Its tag may have moved since.
pub fn mounted_id(dir: &Path) -> Option<String> {
    fs::read_to_string(state_dir(dir).join(IMAGE_ID)).ok()
}
