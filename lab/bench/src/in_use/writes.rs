//! The bytes that both clusters write to their block devices, and the causes of Trellis' share.
//!
//! Log segments and snapshots are written too rarely for a window of minutes. Those that fall into it are subtracted,
//! and their long-term rate is added.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use super::{Load, PEER};
use crate::{Aim, Error, Figure, Result, backend::Namespaces, idle, memory, workloads::kubelet::Kubelet};

/// Linux's default for `vm.dirty_expire_centisecs`. Some machines keep unsynced data for longer than a window lasts.
const WRITEBACK_PERIOD: Duration = Duration::from_secs(30);
const SECTOR_BYTES: f64 = 512.0;
/// With the next, the store's `Tuning`. [`Rates::between`] follows the rule in its `upkeep`.
const SNAPSHOT_ENTRIES: f64 = 20_000.0;
const SNAPSHOT_LOG_BYTES: f64 = (32 << 20) as f64;
/// Each process that writes, and what it writes.
const CAUSES: [(&str, &str); 4] = [
    (memory::MEMBER, "Raft log"),
    (memory::AGENT, "agent's state"),
    (memory::NETD, "netd's state"),
    (memory::SHIM, "Pod logs"),
];

/// The mount points of Trellis' disk and of Kubernetes'.
pub(super) struct Disks(pub [PathBuf; 2]);

impl Disks {
    /// Runs `work`, and meanwhile writes unsynced data back as often as Linux does by default.
    pub(super) fn with_writeback<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.sync()?;
        let (running, ended) = mpsc::channel::<()>();
        let result = thread::scope(|scope| {
            scope.spawn(move || {
                // The last sync, below, reports an error.
                while ended.recv_timeout(WRITEBACK_PERIOD) == Err(RecvTimeoutError::Timeout) && self.sync().is_ok() {}
            });
            let _running = running;
            work()
        });
        self.sync().and(result)
    }

    fn sync(&self) -> Result<()> {
        let sync = |disk| Ok(rustix::fs::syncfs(File::open(disk)?)?);
        self.0.iter().try_for_each(sync).map_err(Error::io("sync the clusters' disks"))
    }
}

/// Counters at one time, in bytes unless named otherwise.
pub(super) struct Sample {
    time: Instant,
    /// Trellis' and Kubernetes'.
    totals: [f64; 2],
    /// The kernel's count for the processes of each of the [`CAUSES`].
    causes: [f64; 4],
    /// The sizes of the log's segments and of the snapshots, by inode and time of creation.
    raft_files: BTreeMap<(u64, Option<std::time::SystemTime>), f64>,
    /// What is used of each segment, by name.
    segments: BTreeMap<PathBuf, f64>,
    entry_count: f64,
    state: f64,
}

impl Sample {
    pub(super) fn take(lab: &Namespaces, kubelet: &Kubelet, disks: &Disks, load: &Load<'_>) -> Result<Self> {
        let daemons = memory::daemons(lab);
        let pids = [daemons.iter().map(|daemon| daemon.pid.clone()).collect(), kubelet.daemons()?];
        let mut totals = [0.0; 2];
        for (side, disk) in disks.0.iter().enumerate() {
            let written = device_bytes(disk).map_err(Error::io(format!("count the writes to {}", disk.display())))?;
            totals[side] = written + daemon_log_bytes(&pids[side]);
        }
        let causes = CAUSES.map(|(name, _)| {
            let processes = daemons.iter().filter(|daemon| daemon.name == name);
            processes.filter_map(|daemon| idle::bytes_written(&daemon.pid)).sum()
        });
        let mut sample = Self {
            time: Instant::now(),
            totals,
            causes,
            raft_files: BTreeMap::new(),
            segments: BTreeMap::new(),
            entry_count: load.metric("trellis_raft_last_log_index")?,
            state: load.metric("trellis_store_object_bytes")? + load.metric("trellis_store_history_bytes")?,
        };
        let raft = lab.layout().node("n1").path("data/control-plane/raft");
        sample.read_raft_files(&raft).map_err(Error::io(format!("read {}", raft.display())))?;
        Ok(sample)
    }

    fn read_raft_files(&mut self, raft: &Path) -> io::Result<()> {
        for entry in fs::read_dir(raft.join("log"))?.chain(fs::read_dir(raft.join("snapshots"))?) {
            let path = entry?.path();
            let metadata = fs::metadata(&path)?;
            self.raft_files.insert((metadata.ino(), metadata.created().ok()), metadata.len() as f64);
            if path.extension().is_some_and(|extension| extension == "log") {
                let used = fs::read(&path)?.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                self.segments.insert(path, used as f64);
            }
        }
        Ok(())
    }
}

/// What was written to the block device of a file system.
fn device_bytes(mount_point: &Path) -> io::Result<f64> {
    let device = fs::metadata(mount_point)?.dev();
    let stat = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let sectors = fs::read_to_string(stat)?.split_whitespace().nth(6).and_then(|field| field.parse::<f64>().ok());
    Ok(sectors.ok_or(io::ErrorKind::InvalidData)? * SECTOR_BYTES)
}

/// The length of the daemons' own logs, which neither cluster keeps on its disk.
fn daemon_log_bytes(pids: &[String]) -> f64 {
    let files = pids.iter().filter_map(|pid| fs::metadata(format!("/proc/{pid}/fd/2")).ok());
    let lengths: BTreeMap<_, _> = files.map(|file| ((file.dev(), file.ino()), file.len())).collect();
    lengths.values().sum::<u64>() as f64
}

/// Megabytes an hour between two samples.
pub(super) struct Rates {
    totals: [f64; 2],
    causes: [f64; 4],
    snapshot_megabytes: f64,
    snapshots_an_hour: f64,
}

impl Rates {
    pub(super) fn between(before: &Sample, after: &Sample) -> Self {
        let hours = (after.time - before.time).as_secs_f64() / 3600.0;
        let rate = |bytes: f64| bytes / 1e6 / hours;
        let new_files = after.raft_files.iter().filter(|(file, _)| !before.raft_files.contains_key(file));
        let new_file_bytes: f64 = new_files.map(|(_, size)| size).sum();
        let growth = |(name, used): (&PathBuf, &f64)| used - before.segments.get(name).unwrap_or(&0.0);
        let appended: f64 = after.segments.iter().map(growth).sum();
        let interval_factor = (1.0 + 2.0 * after.state / SNAPSHOT_LOG_BYTES).floor().min(3.0);
        let by_entries = (after.entry_count - before.entry_count) / (SNAPSHOT_ENTRIES * interval_factor);
        let snapshots = by_entries.max(appended / SNAPSHOT_LOG_BYTES.max(after.state));

        let mut totals = [0, 1].map(|side| rate(after.totals[side] - before.totals[side]));
        let mut causes = [0, 1, 2, 3].map(|cause| rate(after.causes[cause] - before.causes[cause]));
        // A segment is filled with zeros before it is used.
        let log_correction = rate(appended - new_file_bytes);
        causes[0] += log_correction;
        totals[0] += log_correction + rate(snapshots * after.state);
        Self { totals, causes, snapshot_megabytes: after.state / 1e6, snapshots_an_hour: snapshots / hours }
    }

    pub(super) fn total(&self, state: &str, aim: Aim) -> Figure {
        let [ours, theirs] = self.totals.map(|rate| vec![rate]);
        Figure::beside(format!("one node {state}, disk writes an hour"), "MB", ours, PEER, theirs, aim)
    }

    /// The parts of Trellis' total, and the snapshots' size and interval.
    pub(super) fn details(&self) -> Vec<Figure> {
        let snapshots = self.snapshot_megabytes * self.snapshots_an_hour;
        let metadata = self.totals[0] - snapshots - self.causes.iter().sum::<f64>();
        let parts = CAUSES.iter().map(|(_, cause)| *cause).zip(self.causes);
        let parts = parts.chain([("snapshots", snapshots), ("journal and metadata", metadata)]);
        let mut figures: Vec<_> =
            parts.map(|(cause, rate)| Figure::plain(format!("of those writes, {cause}"), "MB", vec![rate])).collect();
        figures.push(Figure::plain("size of a snapshot", "MB", vec![self.snapshot_megabytes]));
        figures.push(Figure::plain("time between snapshots", "min", vec![60.0 / self.snapshots_an_hour]));
        figures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_writes_count_at_their_long_term_rate_whether_or_not_they_fall_into_the_window() {
        let begin = Instant::now();
        let sample = |hours: u64, written: f64, files: &[(u64, f64)]| Sample {
            time: begin + Duration::from_secs(3600 * hours),
            totals: [written, 0.0],
            causes: [written, 0.0, 0.0, 0.0],
            raft_files: files.iter().map(|&(inode, size)| ((inode, None), size)).collect(),
            segments: BTreeMap::from([("0.log".into(), 2e6 * hours as f64)]),
            entry_count: 30_000.0 * hours as f64,
            state: 40e6,
        };
        let before = sample(0, 0.0, &[(1, 16e6)]);
        for after in [sample(1, 50e6, &[(1, 16e6)]), sample(1, 106e6, &[(1, 16e6), (2, 16e6), (3, 40e6)])] {
            let rates = Rates::between(&before, &after);
            assert_eq!([rates.causes[0], rates.snapshots_an_hour, rates.totals[0]], [52.0, 0.5, 72.0]);
        }
    }
}
