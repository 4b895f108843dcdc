use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::mpsc::Sender;

use trellis_atomic_file::AtomicFile;

/// A private file, `TARGET.PID.partial`, that is deleted unless it gets its final name.
#[derive(Debug)]
pub struct Partial {
    file: AtomicFile,
    _flusher: Option<Sender<()>>,
}

impl Partial {
    /// Creates the file next to `target`.
    pub fn create(target: &Path) -> io::Result<Self> {
        let mut path = target.as_os_str().to_owned();
        path.push(format!(".{}.partial", std::process::id()));
        let file = AtomicFile::create(path, 0o600)?;
        let flusher = cfg_select! {
            target_os = "linux" => flush_periodically(file.file()).ok(),
            _ => None,
        };
        Ok(Self { file, _flusher: flusher })
    }

    /// The open file.
    pub fn file(&self) -> &File {
        self.file.file()
    }

    /// Syncs the file and renames it to `target`, which must be in the same directory.
    pub fn persist(self, target: &Path) -> io::Result<()> {
        self.file.persist(target)
    }
}

/// Writes the file to disk while it grows, which shortens the final sync. Dropping the result ends that.
#[cfg(target_os = "linux")]
fn flush_periodically(file: &File) -> io::Result<Sender<()>> {
    use std::os::fd::AsRawFd as _;
    use std::sync::mpsc::{self, RecvTimeoutError};
    use std::time::Duration;

    const FLUSH_PERIOD: Duration = Duration::from_millis(250);
    // Linux reports a write error once to each open file, so a mere duplicate would hide it from the final sync.
    let reopened = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let (running, stopped) = mpsc::channel::<()>();
    let flush = move || {
        while stopped.recv_timeout(FLUSH_PERIOD) == Err(RecvTimeoutError::Timeout) {
            if reopened.sync_data().is_err() {
                return;
            }
        }
    };
    std::thread::Builder::new().name("writeback".into()).spawn(flush)?;
    Ok(running)
}
