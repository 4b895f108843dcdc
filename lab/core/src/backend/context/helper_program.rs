//! Packs this program so that it runs on a node, whatever C library the node has.

use std::{
    env::consts::ARCH,
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use flate2::{Compression, write::GzEncoder};

use crate::{Error, Result};

pub(super) const OWN_PROGRAM: &str = "/proc/self/exe";
pub(super) const SUBCOMMAND: &str = "chaos-helper";
const PROGRAM: &str = "trellis-lab";
/// The dynamic loader. Its name becomes that of the process.
const LOADER: &str = "trellis-chaos";

/// `platform` is as in `linux/amd64`.
pub(super) fn check_platform(node: &str, platform: &str) -> Result<()> {
    let architecture = match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    if platform.strip_prefix("linux/") == Some(architecture) {
        return Ok(());
    }
    let what = format!("node {node} is {platform}, but this program, which it must run, is for linux/{architecture}");
    Err(Error::lacking(what, "run the test on a machine like the nodes, or remove the Node's label trellis.dev/chaos"))
}

/// Runs the unpacked program.
pub(super) fn command(directory: &Path) -> Command {
    if !directory.join(LOADER).exists() {
        return Command::new(OWN_PROGRAM);
    }
    let mut command = Command::new(directory.join(LOADER));
    command.arg("--library-path").arg(directory).arg(directory.join(PROGRAM));
    command
}

/// A compressed tar archive of the directory `bin`, whose script `run` starts `trellis-lab chaos-helper`.
pub(super) fn archive() -> Result<Vec<u8>> {
    pack().map_err(Error::io("pack this program for the nodes"))
}

fn pack() -> io::Result<Vec<u8>> {
    // This is how ldd(1) works. A static program prints its version instead.
    let listing = Command::new(OWN_PROGRAM).arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").output()?;
    let libraries = parse_libraries(&String::from_utf8_lossy(&listing.stdout));
    // A debug build would take longer to compress itself than to send itself.
    let level = if cfg!(debug_assertions) { Compression::none() } else { Compression::fast() };
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), level));
    let mut append = |name: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, Path::new("bin").join(name), bytes)
    };
    let loader = if libraries.is_empty() { String::new() } else { format!("bin/{LOADER} --library-path bin") };
    append("run", format!("exec {loader} bin/{PROGRAM} {SUBCOMMAND} \"$@\"\n").as_bytes())?;
    for (name, path) in libraries {
        append(&name, &fs::read(path)?)?;
    }
    let program = fs::read(OWN_PROGRAM)?;
    append(PROGRAM, loaded_part(&program).unwrap_or(&program))?;
    archive.into_inner()?.finish()
}

/// The name in the archive and the path of each file in the output of ldd(1).
fn parse_libraries(listing: &str) -> Vec<(String, PathBuf)> {
    let library = |line: &str| {
        let (entry, _address) = line.trim().rsplit_once(" (0x")?;
        let (name, path) = entry.split_once(" => ").unwrap_or((entry, entry));
        let name = if name.contains("/ld-") { LOADER } else { name };
        (path.starts_with('/') && !name.contains('/')).then(|| (name.to_owned(), path.into()))
    };
    listing.lines().filter_map(library).collect()
}

/// Cuts off the symbols and debug information, which follow the last segment. The offsets are those of elf(5).
fn loaded_part(elf: &[u8]) -> Option<&[u8]> {
    const LITTLE_ENDIAN_64: &[u8] = b"\x7fELF\x02\x01";
    let integer = |offset: usize, length: usize| {
        Some(elf.get(offset..)?.get(..length)?.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
    };
    elf.strip_prefix(LITTLE_ENDIAN_64)?;
    let (table, entry_bytes, entries) = (integer(32, 8)?, integer(54, 2)?, integer(56, 2)?);
    let mut end = 0;
    for header in (0..entries).map(|index| table + index * entry_bytes) {
        end = end.max(integer(header + 8, 8)? + integer(header + 32, 8)?);
    }
    elf.get(..end)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn libraries_keep_the_names_that_the_loader_asks_for() {
        let listing = "\tlinux-vdso.so.1 (0x7f)\n\t/opt/preload.so (0x7f)\n\tlibc.so.6 => /my lib/libc-2.31.so (0x7f)\n\
                       \t/lib64/ld-linux-x86-64.so.2 (0x7f)\n";
        let expected = [("libc.so.6", "/my lib/libc-2.31.so"), (LOADER, "/lib64/ld-linux-x86-64.so.2")];
        assert_eq!(parse_libraries(listing), expected.map(|(name, path)| (name.to_owned(), PathBuf::from(path))));
        assert!(parse_libraries("trellis-lab 0.5.0 (fc7ff01a)\n").is_empty());
    }

    #[test]
    fn only_the_segments_of_a_program_are_sent() {
        let program = fs::read(OWN_PROGRAM).unwrap();
        assert!((1..program.len()).contains(&loaded_part(&program).unwrap().len()));
        assert!(loaded_part(&program[..100]).is_none() && loaded_part(b"#!/bin/sh").is_none());
    }

    #[test]
    fn another_platform_is_refused() {
        let platforms = ["linux/amd64", "linux/arm64", "windows/amd64", "windows/arm64", "/"];
        assert_eq!(platforms.iter().filter(|platform| check_platform("n1", platform).is_ok()).count(), 1);
    }
}
