//! The application. It verifies its volume when it starts, and then makes synced writes until it is killed.
//!
//! The file `state` has one record for each process that has written, with its number of writes. A record never
//! crosses a sector. The file `ballast` has known contents, and gives transfers something to copy.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};

use crate::history::Segment;
use crate::journal::{Entry, Journal, now};

const PERIOD: Duration = Duration::from_millis(100);
const RECORD_BYTES: usize = 16;
const BLOCK_BYTES: usize = 4096;
const MIN_BLOCKS: u32 = 32;
/// Bounds `--fill` on a volume whose size is not enforced.
const MAX_BLOCKS: u64 = 4096;
const SPARE_BLOCKS: u64 = 16;

#[derive(clap::Args)]
pub struct Args {
    claim: String,
    volume: PathBuf,
    journals: PathBuf,
    /// Fill the volume except for 64 KiB
    #[arg(long)]
    fill: bool,
}

struct Record {
    segment: Segment,
    ballast_blocks: u32,
}

impl Record {
    fn encode(&self) -> [u8; RECORD_BYTES] {
        let Segment { writer, writes } = self.segment;
        ((u128::from(writer) << 64) | (u128::from(writes) << 32) | u128::from(self.ballast_blocks)).to_be_bytes()
    }

    fn decode(bytes: &[u8; RECORD_BYTES]) -> Self {
        let bits = u128::from_be_bytes(*bytes);
        let segment = Segment { writer: (bits >> 64) as u64, writes: (bits >> 32) as u32 };
        Self { segment, ballast_blocks: bits as u32 }
    }
}

fn parse(state: &[u8]) -> Vec<Record> {
    let mut records: Vec<_> = state.as_chunks().0.iter().map(Record::decode).collect();
    // A power cut can keep the new length of the file without the record.
    records.pop_if(|record| record.segment.writes == 0);
    records
}

/// What a writer would find in the volume; `None` if it would report damage.
pub fn verify(volume: &Path) -> io::Result<Option<Vec<Segment>>> {
    let read = |name: &str| match fs::read(volume.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && volume.exists() => Ok(Vec::new()),
        result => result,
    };
    let records = parse(&read("state")?);
    let blocks = records.last().map_or(0, |record| record.ballast_blocks);
    let is_intact = read("ballast")?.starts_with(&contents(0, blocks));
    Ok(is_intact.then(|| records.iter().map(|record| record.segment).collect()))
}

pub fn run(args: &Args) -> Result<()> {
    let id = rand::random();
    let mut journal = Journal::create(&args.journals, &args.claim)?;
    let (state_path, ballast_path) = (args.volume.join("state"), args.volume.join("ballast"));
    let (state, ballast) = (open(&state_path)?, open(&ballast_path)?);
    // The previous process may have died before its last sync.
    state.sync_all()?;
    File::open(&args.volume)?.sync_all()?;

    let mut expected = fs::read(&state_path)?;
    let records = parse(&expected);
    let found = records.iter().map(|record| record.segment).collect();
    journal.append(&Entry::Started { id, claim: args.claim.clone(), at: now(), found })?;
    let blocks = records.last().map_or(0, |record| record.ballast_blocks);
    if !fs::read(&ballast_path)?.starts_with(&contents(0, blocks)) {
        return damaged(&mut journal, "the ballast differs from what was written");
    }

    let mut record = Record { segment: Segment { writer: id, writes: 0 }, ballast_blocks: blocks };
    let offset = records.len() * RECORD_BYTES;
    ballast.set_len(bytes(blocks))?;
    loop {
        let space = rustix::fs::statvfs(&args.volume)?;
        let free_blocks = if args.fill { space.f_bavail * space.f_frsize / bytes(1) } else { 0 };
        let wanted = u64::from(record.ballast_blocks) + free_blocks.saturating_sub(SPARE_BLOCKS);
        let wanted = u32::try_from(wanted.min(MAX_BLOCKS))?.max(MIN_BLOCKS);
        if wanted > record.ballast_blocks {
            ballast.write_all_at(&contents(record.ballast_blocks, wanted), bytes(record.ballast_blocks))?;
            ballast.sync_all()?;
            record.ballast_blocks = wanted;
        }
        if fs::read(&state_path)? != expected {
            return damaged(&mut journal, "the state changed under a running process");
        }
        record.segment.writes += 1;
        expected.truncate(offset);
        expected.extend(record.encode());
        state.write_all_at(&record.encode(), offset as u64)?;
        state.sync_data()?;
        journal.append(&Entry::Acknowledged { at: now(), file_system_bytes: space.f_blocks * space.f_frsize })?;
        std::thread::sleep(PERIOD);
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).open(path)
}

fn damaged(journal: &mut Journal, what: &str) -> Result<()> {
    journal.append(&Entry::Damaged(what.to_owned()))?;
    bail!("{what}")
}

fn bytes(blocks: u32) -> u64 {
    u64::from(blocks) * BLOCK_BYTES as u64
}

fn contents(first_block: u32, end_block: u32) -> Vec<u8> {
    let block = |index: u32| (!index).to_be_bytes().repeat(BLOCK_BYTES / size_of::<u32>());
    (first_block..end_block).map(block).collect::<Vec<_>>().concat()
}
