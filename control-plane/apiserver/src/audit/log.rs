//! The audit log's file. A thread of its own writes and rotates it, so a slow or full disk delays no request: events that
//! do not fit into the queue, or cannot be written, are dropped and counted.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The size of the events that wait for the disk.
const MAX_QUEUED_BYTES: usize = 8 << 20;
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Where events are written.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// The file, or `-` for standard output.
    pub path: PathBuf,
    /// The file is rotated before it would exceed this size.
    pub max_bytes: u64,
    /// How many rotated files are kept, at least one, as `PATH.1` (the newest), `PATH.2` and so on.
    pub max_backups: u16,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    queued_bytes: AtomicUsize,
    pub written: AtomicU64,
    pub dropped: AtomicU64,
}

#[derive(Debug)]
pub(super) struct Log {
    queue: mpsc::Sender<Vec<u8>>,
    pub counters: Arc<Counters>,
}

impl Log {
    /// Opens the file and starts the thread, which ends when the log is dropped.
    pub fn open(options: LogOptions) -> io::Result<Self> {
        if options.path == Path::new("-") {
            return Self::start(|line| io::stdout().write_all(line));
        }
        let mut file = RotatingFile { file: Some(open(&options.path)?), options };
        Self::start(move |line| file.write(line))
    }

    fn start(mut write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (queue, lines) = mpsc::channel::<Vec<u8>>();
        let counters = Arc::new(Counters::default());
        let shared = Arc::clone(&counters);
        std::thread::Builder::new().name("audit-log".into()).spawn(move || {
            let (mut reported, mut warned_at, mut last_error) = (0, None::<Instant>, None);
            for line in lines {
                match write(&line) {
                    Ok(()) => shared.written.fetch_add(1, Ordering::Relaxed),
                    Err(error) => {
                        last_error = Some(error);
                        shared.dropped.fetch_add(1, Ordering::Relaxed)
                    }
                };
                shared.queued_bytes.fetch_sub(line.len(), Ordering::Release);
                let dropped = shared.dropped.load(Ordering::Relaxed);
                if dropped > reported && warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                    let why = last_error.take().map_or_else(|| "the disk is too slow".to_owned(), |e| e.to_string());
                    tracing::error!(events = dropped - reported, why, "dropped audit events");
                    (reported, warned_at) = (dropped, Some(Instant::now()));
                }
            }
        })?;
        Ok(Self { queue, counters })
    }

    /// Queues a line, which ends with a newline. Never blocks.
    pub fn send(&self, line: Vec<u8>) {
        let reserve = |queued: usize| Some(queued + line.len()).filter(|sum| *sum <= MAX_QUEUED_BYTES);
        let fits = self.counters.queued_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reserve).is_ok();
        if !fits || self.queue.send(line).is_err() {
            self.counters.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn is_idle(&self) -> bool {
        self.counters.queued_bytes.load(Ordering::Acquire) == 0
    }
}

struct RotatingFile {
    options: LogOptions,
    /// `None` after a failure to open it.
    file: Option<File>,
}

fn open(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    File::options().create(true).append(true).mode(0o600).open(path)
}

impl RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        // By name, because an operator may have removed or truncated the file.
        let mut size = fs::metadata(&self.options.path).ok().map(|metadata| metadata.len());
        if size.is_some_and(|size| size > 0 && size + line.len() as u64 > self.options.max_bytes) {
            self.rotate()?;
            size = None;
        }
        let file = match self.file.take().filter(|_| size.is_some()) {
            Some(file) => file,
            None => open(&self.options.path)?,
        };
        let file = self.file.insert(file);
        // After a partial write, the next event would start in the middle of a line.
        file.write_all(line).inspect_err(|_| drop(file.set_len(size.unwrap_or(0))))
    }

    fn rotate(&self) -> io::Result<()> {
        let LogOptions { path, max_backups, .. } = &self.options;
        let backup = |number: u16| path.with_added_extension(number.to_string());
        for number in (1..*max_backups).rev() {
            match fs::rename(backup(number), backup(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        fs::rename(path, backup(1))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn rotation_keeps_the_newest_events_whole_and_in_order() {
        let directory = std::env::temp_dir().join(format!("trellis-audit-{}", std::process::id()));
        let options = LogOptions { path: directory.join("audit.log"), max_bytes: 25, max_backups: 2 };
        let mut file = RotatingFile { options, file: None };
        (0..9).for_each(|number| file.write(format!("event {number:03}\n").as_bytes()).unwrap());
        let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap_or_default();
        let files = ["audit.log.3", "audit.log.2", "audit.log.1", "audit.log"].map(read);
        assert_eq!(files, ["", "event 004\nevent 005\n", "event 006\nevent 007\n", "event 008\n"]);
        fs::remove_dir_all(&directory).unwrap();
        file.write(b"after\n").unwrap();
        assert_eq!(read("audit.log"), "after\n");
        fs::remove_dir_all(&directory).unwrap();
    }

    #[test]
    fn a_stalled_disk_costs_events_but_no_time_or_memory() {
        let (resume, stalled) = mpsc::channel::<()>();
        let log = Log::start(move |_| stalled.recv().or(Ok(()))).unwrap();
        (0..20).for_each(|_| log.send(vec![0; MAX_QUEUED_BYTES / 8]));
        assert_eq!(log.counters.dropped.load(Ordering::Relaxed), 12);
        drop(resume);
        let deadline = Instant::now() + Duration::from_secs(20);
        while !log.is_idle() {
            assert!(Instant::now() < deadline, "the queue was not drained");
            std::thread::yield_now();
        }
        assert_eq!(log.counters.written.load(Ordering::Relaxed), 8);
    }
}
