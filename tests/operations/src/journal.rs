//! Each writer's account of what it found and wrote, in a directory that power cuts do not affect.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::action::{CLAIMS, Node};
use crate::history::{Segment, Time, Writer};

pub fn now() -> Time {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

#[derive(Serialize, Deserialize)]
pub enum Entry {
    Started { id: u64, claim: String, at: Time, found: Vec<Segment> },
    Acknowledged { at: Time, file_system_bytes: u64 },
    Damaged(String),
}

pub struct Journal(File);

impl Journal {
    pub fn create(directory: &Path, claim: &str) -> Result<Self> {
        Ok(Self(File::create_new(directory.join(format!("{claim}-{}.jsonl", now())))?))
    }

    pub fn append(&mut self, entry: &Entry) -> Result<()> {
        let line = serde_json::to_string(entry)? + "\n";
        Ok(self.0.write_all(line.as_bytes())?)
    }
}

pub fn read_all(directory: &Path, node: Node) -> Result<Vec<Writer>> {
    let mut writers = Vec::new();
    for file in fs::read_dir(directory)? {
        let path = file?.path();
        writers.extend(read(&path, node).with_context(|| format!("cannot read {}", path.display()))?);
    }
    Ok(writers)
}

/// `None` if the writer has not read its volume yet.
fn read(path: &Path, node: Node) -> Result<Option<Writer>> {
    let text = fs::read_to_string(path)?;
    let mut entries = text.split_inclusive('\n').filter(|line| line.ends_with('\n')).map(serde_json::from_str::<Entry>);
    let Some(Entry::Started { id, claim: name, at, found }) = entries.next().transpose()? else { return Ok(None) };
    let claim =
        CLAIMS.into_iter().find(|claim| claim.to_string() == name).with_context(|| format!("unknown claim {name}"))?;
    let mut writer =
        Writer { id, claim, node, started: at, found, acknowledged: Vec::new(), file_system_bytes: 0, damage: None };
    for entry in entries {
        match entry? {
            Entry::Acknowledged { at, file_system_bytes } => {
                writer.acknowledged.push(at);
                writer.file_system_bytes = file_system_bytes;
            }
            Entry::Damaged(damage) => writer.damage = Some(damage),
            Entry::Started { .. } => anyhow::bail!("the writer started twice"),
        }
    }
    Ok(Some(writer))
}
