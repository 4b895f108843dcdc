//! The ext4 image behind a size-limited volume.
//!
//! The volume's data is the directory `data` inside the file system. That hides `lost+found` from Pods, and a path to
//! the data does not exist while the image is not mounted.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use trellis_model::storage::MIN_ENFORCED_BYTES;
use trellis_sandbox::loop_device::LoopDevice;
use trellis_sandbox::{ext4_image, mounts};

use super::layout::Layout;
use super::local::is_mount_point;
use super::store::{
    StoreError, create_marker, create_open_directory, create_parent, io_error, remove_record, sync, sync_parents,
};

const LOOP_CONTROL: &str = "/dev/loop-control";
/// A service's `PATH` does not always have these.
const TOOL_DIRECTORIES: &str = ":/usr/sbin:/sbin";
/// Images grow in whole steps, because ext4 rounds its size down to blocks and pages.
const SIZE_STEP_BYTES: u64 = 64 << 10;
/// Smaller file systems get 1 KiB blocks, with which the smallest journal takes 1 MiB instead of 4.
const LARGE_BLOCKS_FROM_BYTES: u64 = 64 << 20;
const EXTENDED_OPTIONS: &str = "lazy_journal_init=1";
/// e2fsck's exit codes 1 and 2 report errors that it corrected.
const FSCK_CORRECTED: i32 = 3;

#[derive(Debug, Clone)]
pub(super) struct DiskImage {
    pub file: PathBuf,
    pub mount_point: PathBuf,
    pub growing_marker: PathBuf,
}

impl DiskImage {
    pub fn data(&self) -> PathBuf {
        self.mount_point.join("data")
    }

    /// Creates a sparse image with an empty data directory, and leaves it mounted.
    pub fn create(&self, bytes: u64, layout: Option<Layout>) -> Result<(), StoreError> {
        let bytes = image_bytes(bytes);
        File::create_new(&self.file).and_then(|file| file.set_len(bytes)).map_err(io_error("create", &self.file))?;
        let block_size = if bytes < LARGE_BLOCKS_FROM_BYTES { "1024" } else { "4096" };
        let layout = layout.filter(|layout| layout.suits(bytes));
        let options = match layout {
            Some(layout) => layout.options(bytes, EXTENDED_OPTIONS),
            None => vec![format!("-b{block_size}"), format!("-E{EXTENDED_OPTIONS}")],
        };
        let mut arguments = vec!["-q", "-F", "-t", "ext4", "-m", "0"];
        arguments.extend(options.iter().map(String::as_str));
        self.run("mke2fs", &arguments, 0)?;
        self.mount()?;
        if layout.is_some()
            && let Err(error) = self.release_half_of_reserve()
        {
            tracing::debug!(%error, "cannot use ext4's reserve; the copy of a full volume may not fit");
        }
        create_open_directory(&self.data())
    }

    /// The copy of a full volume can need a few more blocks for directories and extent trees. They come out of the 2%
    /// that the kernel holds back. The next mount resets this.
    #[expect(clippy::disallowed_methods, reason = "a setting in sysfs")]
    fn release_half_of_reserve(&self) -> io::Result<()> {
        let device = LoopDevice::find(&self.file).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
        let settings = Path::new("/sys/fs/ext4").join(device.path().file_name().unwrap_or_default());
        let reserve = settings.join("reserved_clusters");
        let clusters: u64 = fs::read_to_string(&reserve)?.trim().parse().map_err(io::Error::other)?;
        fs::write(reserve, (clusters / 2).to_string())
    }

    pub(crate) fn is_mounted(&self) -> bool {
        is_mount_point(&self.mount_point).unwrap_or(false)
    }

    pub fn mount(&self) -> Result<(), StoreError> {
        if self.is_mounted() {
            return Ok(());
        }
        fs::create_dir_all(&self.mount_point).map_err(io_error("create", &self.mount_point))?;
        ext4_image::mount(&self.file, &self.mount_point)
            .map_err(|error| if Path::new(LOOP_CONTROL).exists() { error.into() } else { StoreError::NoLoopDevices })
    }

    /// Every Pod that started since the mount has a copy of it in its mount namespace;
    /// removing the mount point detaches those.
    pub fn unmount(&self) -> Result<(), StoreError> {
        if self.is_mounted() {
            super::kubelet::release_image(&self.mount_point)?;
        }
        mounts::detach(&self.mount_point)?;
        match fs::remove_dir(&self.mount_point) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove", &self.mount_point)(error)),
            _ => Ok(ext4_image::wait_until_detached(&self.file)?),
        }
    }

    /// Whether the mounted file system has stopped after an I/O error, as when the node's disk was full. The mount's
    /// flags do not show that on every kernel, so this tries a write.
    pub(crate) fn has_failed(&self) -> bool {
        let touch = || File::open(&self.mount_point)?.set_modified(SystemTime::now());
        self.is_mounted() && touch().is_err()
    }

    /// No Pod may be using the volume. Leaves it unmounted.
    pub fn check(&self) -> Result<(), StoreError> {
        self.unmount()?;
        self.run("e2fsck", &["-f", "-p"], FSCK_CORRECTED)
    }

    /// Whether the file system has yet to grow to `bytes`. The image is extended first, so a marker file tells an
    /// unfinished expansion from a finished one.
    pub(crate) fn is_smaller_than(&self, bytes: u64) -> Result<bool, StoreError> {
        let length = fs::metadata(&self.file).map_err(io_error("read", &self.file))?.len();
        Ok(length < image_bytes(bytes) || self.growing_marker.exists())
    }

    /// Needs `CAP_SYS_RESOURCE`.
    pub(crate) fn grow_online(&self, bytes: u64) -> Result<(), StoreError> {
        self.extend_file(bytes)?;
        ext4_image::grow_mounted(&self.file, &self.mount_point)?;
        remove_record(&self.growing_marker)
    }

    /// No Pod may be using the volume. Leaves it unmounted.
    pub(crate) fn grow_offline(&self, bytes: u64) -> Result<(), StoreError> {
        self.check()?;
        self.extend_file(bytes)?;
        self.run("resize2fs", &[], 0)?;
        sync(&self.file)?;
        remove_record(&self.growing_marker)
    }

    #[expect(clippy::disallowed_methods, reason = "the image only grows")]
    fn extend_file(&self, bytes: u64) -> Result<(), StoreError> {
        create_parent(&self.growing_marker)?;
        create_marker(&self.growing_marker)?;
        sync_parents(&self.growing_marker)?;
        let extend = || {
            let file = OpenOptions::new().write(true).open(&self.file)?;
            file.set_len(image_bytes(bytes).max(file.metadata()?.len()))?;
            file.sync_all()
        };
        extend().map_err(io_error("extend", &self.file))
    }

    fn run(&self, tool: &'static str, arguments: &[&str], highest_success: i32) -> Result<(), StoreError> {
        let mut search_path = std::env::var_os("PATH").unwrap_or_default();
        search_path.push(TOOL_DIRECTORIES);
        let program = which::which_in(tool, Some(search_path), "/").map_err(|_| StoreError::ToolMissing(tool))?;
        let output = Command::new(&program).args(arguments).arg(&self.file).stdin(Stdio::null()).output();
        let output = output.map_err(io_error("run", &program))?;
        if output.status.code().is_some_and(|code| code <= highest_success) {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&output.stderr);
        let message = text.split_whitespace().take(60).collect::<Vec<_>>().join(" ");
        Err(StoreError::ToolFailed { tool, status: output.status, message })
    }
}

fn image_bytes(capacity: u64) -> u64 {
    (capacity - capacity % SIZE_STEP_BYTES).max(MIN_ENFORCED_BYTES)
}
