//! What the client does differently on Linux, macOS and Windows.

pub mod socket;
pub mod terminal;
mod windows;

use std::ffi::{OsStr, OsString};
use std::fs::{DirBuilder, File, FileType};
use std::io;
#[cfg(unix)]
use std::os::fd::AsFd as AsStream;
#[cfg(windows)]
use std::os::windows::io::AsHandle as AsStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
#[cfg(target_os = "linux")]
pub use trellis_sandbox::{page_cache::Writeback, process::retain_freed_buffers};

pub const DEFAULT_EDITOR: &str = if cfg!(windows) { "notepad" } else { "vi" };
pub const DEFAULT_DIFF: &str = if cfg!(windows) { "git --no-pager diff --no-index" } else { "diff -u -N" };
/// Characters that Linux allows in a file's name, and this system does not.
pub const RESERVED_IN_NAMES: &[char] = if cfg!(windows) { &['\\', ':', '*', '?', '"', '<', '>', '|'] } else { &[] };

/// Pacing writes protects a member on the same disk, and members run only on Linux.
#[cfg(not(target_os = "linux"))]
#[derive(Default)]
#[non_exhaustive]
pub struct Writeback;

#[cfg(not(target_os = "linux"))]
impl Writeback {
    pub fn with_background_syncs() -> Self {
        Self
    }

    pub fn wait_for_sync(&self) -> io::Result<()> {
        Ok(())
    }

    pub fn wrote(&self, _: &File, _: u64) -> io::Result<()> {
        Ok(())
    }
}

/// Only glibc's allocator needs it.
#[cfg(not(target_os = "linux"))]
pub fn retain_freed_buffers() {}

/// Runs the program with the stack and the terminal escape sequences that it has on Linux.
pub fn run_main(main: fn() -> ExitCode) -> ExitCode {
    cfg_select! {
        unix => main(),
        windows => {
            crossterm::ansi_support::supports_ansi();
            let thread = std::thread::Builder::new().stack_size(8 << 20).spawn(main);
            thread.ok().and_then(|thread| thread.join().ok()).unwrap_or(ExitCode::FAILURE)
        }
    }
}

/// Runs `command`, which may have arguments, with `paths` after them.
pub fn shell(command: &str, paths: &[&Path]) -> Command {
    let mut shell = Command::new(if cfg!(windows) { "cmd" } else { "sh" });
    cfg_select! {
        unix => {
            shell.args(["-c", &format!("{command} \"$@\""), "sh"]).args(paths);
        }
        windows => {
            let quoted: String = paths.iter().map(|path| format!(" \"{}\"", path.display())).collect();
            std::os::windows::process::CommandExt::raw_arg(&mut shell, format!("/D /S /C \"{command}{quoted}\""));
        }
    }
    shell
}

/// Whether the [`shell`] could not find the program. `cmd` then exits with 1, as if the program had run.
pub fn is_missing_program(command: &str, exit_code: i32) -> bool {
    if cfg!(windows) { exit_code != 0 && !windows::finds_program(command, variable) } else { exit_code == 127 }
}

/// The directory that has kubectl's `.kube`.
pub(crate) fn kubectl_home() -> Option<PathBuf> {
    if cfg!(windows) { windows::kubectl_home(variable) } else { std::env::home_dir() }
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Opens the URL that is added as an argument.
pub fn browser() -> Command {
    match std::env::var_os("BROWSER") {
        Some(program) => Command::new(program),
        None if cfg!(windows) => {
            let mut command = Command::new("rundll32");
            command.arg("url.dll,FileProtocolHandler");
            command
        }
        None => Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" }),
    }
}

/// False if Windows takes the name for a drive, a stream or a device such as `NUL`, or drops its last dots or spaces.
pub fn is_file_name(name: &OsStr) -> bool {
    let is_kept = || std::path::absolute(name).is_ok_and(|path| path.file_name() == Some(name));
    cfg!(unix) || (!name.to_string_lossy().contains(RESERVED_IN_NAMES) && is_kept())
}

/// On Windows, a directory inherits its parent's permissions.
pub fn private_directory() -> DirBuilder {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
}

/// A temporary directory for copies of the user's files, which may be keys. `tempfile` alone lets others read it.
pub fn private_temporary_directory() -> io::Result<tempfile::TempDir> {
    cfg_select! {
        unix => tempfile::Builder::new().permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700)).tempdir(),
        windows => tempfile::tempdir(),
    }
}

/// On Windows, this needs Developer Mode.
pub fn symlink(original: &Path, link: &Path) -> io::Result<()> {
    cfg_select! {
        unix => std::os::unix::fs::symlink(original, link),
        windows => {
            use std::os::windows::fs::{symlink_dir, symlink_file};
            if original.is_dir() { symlink_dir(original, link) } else { symlink_file(original, link) }
        }
    }
}

/// A standard stream as an unbuffered file.
pub fn duplicate(stream: impl AsStream) -> io::Result<File> {
    cfg_select! {
        unix => stream.as_fd().try_clone_to_owned().map(File::from),
        windows => stream.as_handle().try_clone_to_owned().map(File::from),
    }
}

/// On Windows, this also moves the file's position.
pub fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    cfg_select! {
        unix => std::os::unix::fs::FileExt::read_at(file, buffer, offset),
        windows => std::os::windows::fs::FileExt::seek_read(file, buffer, offset),
    }
}

pub fn is_pipe(kind: FileType) -> bool {
    cfg_select! {
        unix => std::os::unix::fs::FileTypeExt::is_fifo(&kind),
        windows => false,
    }
}

/// The free space of the file's file system. Windows reports a full disk only when a write fails.
pub fn available_bytes(file: &File) -> io::Result<u64> {
    cfg_select! {
        unix => Ok(rustix::fs::fstatvfs(file).map(|found| found.f_bavail.saturating_mul(found.f_frsize))?),
        windows => Ok(u64::MAX),
    }
}

/// False for a file in memory.
pub fn is_on_disk(file: &File) -> bool {
    #[cfg(target_os = "linux")]
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    cfg_select! {
        target_os = "linux" => rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type != TMPFS_MAGIC),
        _ => true,
    }
}

/// Completes at Ctrl-C, or at SIGTERM or Ctrl-Break. From this call on, they no longer end the process.
pub fn stop_requested() -> io::Result<impl Future<Output = ()>> {
    let (mut interrupt, mut terminate) = cfg_select! {
        unix => (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?),
        windows => (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_break()?),
    };
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn only_its_owner_can_enter_a_temporary_directory() -> std::io::Result<()> {
        let directory = super::private_temporary_directory()?;
        assert_eq!(directory.path().metadata()?.permissions().mode() & 0o777, 0o700);
        Ok(())
    }
}
