//! What a report was measured with. `scripts/bench-tables` publishes only finished release runs.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::Path,
    process::Command,
};

use serde::Serialize;
use serde_json::Value;
use trellis_proto::version;

use crate::{Error, Result, programs::Programs};

/// The variables that change what is measured.
const VARIABLES: [&str; 4] = ["TRELLIS_PATIENCE", "TRELLIS_BENCH_PODS", "TRELLIS_FLOWS", "RUST_LOG"];

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Profile {
    Debug,
    Release,
    /// The `optimized` profile, or a mixture.
    Other,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Provenance {
    /// Of `trellis-lab`.
    commit: Option<&'static str>,
    program_commits: BTreeMap<String, Option<String>>,
    profile: Profile,
    started: String,
    cores: usize,
    options: Value,
    environment: BTreeMap<&'static str, String>,
    /// False if the run was cut short.
    pub finished: bool,
}

impl Provenance {
    pub fn collect(programs: &Programs, options: Value) -> Result<Self> {
        let profile = match (cfg!(debug_assertions), are_stripped(programs)?) {
            (true, _) => Profile::Debug,
            (false, true) => Profile::Release,
            (false, false) => Profile::Other,
        };
        Ok(Self {
            commit: version::split(version::program()).1,
            program_commits: programs.iter().map(|(name, path)| (name.to_owned(), commit_of(path))).collect(),
            profile,
            started: format!("{:.0}", jiff::Timestamp::now()),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            options,
            environment: VARIABLES.into_iter().filter_map(|name| Some((name, env::var(name).ok()?))).collect(),
            finished: false,
        })
    }
}

fn commit_of(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout)
        .split_whitespace()
        .find_map(|word| version::split(word).1)
        .map(str::to_owned)
}

/// Programs do not report their build profile, but only the release profile strips symbols.
pub(crate) fn are_stripped(programs: &Programs) -> Result<bool> {
    for (_, path) in programs.iter() {
        if has_symbols(path).map_err(Error::io(format!("read the ELF sections of {}", path.display())))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// For little-endian ELF64, as on both supported architectures.
fn has_symbols(program: &Path) -> io::Result<bool> {
    const E_SHOFF: u64 = 0x28;
    const E_SHNUM: u64 = 0x3c;
    const SECTION_HEADER_BYTES: u64 = 64;
    const SH_TYPE: u64 = 4;
    const SHT_SYMTAB: u64 = 2;
    let mut file = File::open(program)?;
    let mut field = |offset, length: usize| {
        let mut bytes = [0; 8];
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(&mut bytes[..length]).map(|()| u64::from_le_bytes(bytes))
    };
    let table = field(E_SHOFF, 8)?;
    for section in 0..field(E_SHNUM, 2)? {
        if field(table.saturating_add(section * SECTION_HEADER_BYTES + SH_TYPE), 4)? == SHT_SYMTAB {
            return Ok(true);
        }
    }
    Ok(false)
}
