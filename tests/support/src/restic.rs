//! The restic programs that tests run, and their repositories.
#![allow(missing_docs)]

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::ports;

pub const NOT_INSTALLED: &str = "restic is not installed (make test installs it where it may)";
pub const NO_RCLONE: &str = "rclone is not installed (make test installs it where it may)";
const START_LIMIT: Duration = Duration::from_secs(120);

/// The directory of the distribution's restic.
pub fn system() -> Option<PathBuf> {
    Some(PathBuf::from("/usr/bin")).filter(|bin| bin.join("restic").is_file())
}

/// The directory of the release that `scripts/need` installs.
pub fn current() -> Option<PathBuf> {
    let bin = Path::new(&std::env::var_os("HOME")?).join(".cache/trellis/restic-0.18/bin");
    bin.join("restic").is_file().then_some(bin)
}

pub fn directories() -> Vec<PathBuf> {
    system().into_iter().chain(current()).collect()
}

/// Creates a repository whose key takes no time to open.
pub fn init(directory: &Path, password: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("restic-init");
    let status = Command::new(script).arg(directory).env("RESTIC_PASSWORD", password).status().unwrap();
    assert!(status.success(), "cannot create a repository in {}", directory.display());
}

/// rclone's `rest:` server, which deletes nothing but locks.
pub struct AppendOnlyServer {
    address: SocketAddr,
    process: Child,
}

impl AppendOnlyServer {
    /// Serves the repositories in the subdirectories of `root`. `None` without rclone.
    pub fn start(root: &Path, flags: &[&str]) -> Option<Self> {
        let address = ports::reserve().unwrap();
        let mut command = Command::new("rclone");
        command.args(["serve", "restic", "--append-only", "--cache-objects=false", "--config=/dev/null"]).args(flags);
        let process = command.arg(format!("--addr={address}")).arg(root).stderr(Stdio::null()).spawn().ok()?;
        let server = Self { address, process };
        let deadline = Instant::now() + START_LIMIT;
        while TcpStream::connect(address).is_err() {
            assert!(Instant::now() < deadline, "rclone did not start");
            thread::sleep(Duration::from_millis(50));
        }
        Some(server)
    }

    pub fn location(&self, name: &str) -> String {
        format!("rest:http://{}/{name}/", self.address)
    }
}

impl Drop for AppendOnlyServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
