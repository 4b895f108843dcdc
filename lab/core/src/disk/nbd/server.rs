//! The host's `qemu-nbd` processes. They outlive the controller that starts them, so its restart interrupts no disk.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use procfs::net::TcpState;
use trellis_proto::patience::stretched;

use super::Export;
use crate::{
    Error, Result,
    base::{
        error::{ignore_missing, require_success},
        files,
        layout::Layout,
        log_file,
        process::Process,
        shared_network::SharedNetwork,
        text_file::read_json,
    },
};

const PROGRAM: &str = "qemu-nbd";
/// A VM that loses power never closes its connection, so the number of clients is not limited.
const OPTIONS: [&str; 5] = ["--format=raw", "--cache=writeback", "--discard=unmap", "--persistent", "--shared=0"];
/// Passes standard output on as the listening socket, by systemd's protocol. It first waits for a line, which says that
/// its process ID is recorded: a server that nobody knows could not be fenced.
const LAUNCHER: &str = r#"read -r _ && LISTEN_PID=$$ LISTEN_FDS=1 exec "$@" 3>&1 >/dev/null </dev/null"#;
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Fails unless the host has the server.
pub(crate) fn probe() -> Result<()> {
    let how = "install it (`apt-get install qemu-utils`)";
    let missing = |error| Error::lacking(format!("network disks for VMs need {PROGRAM} ({error})"), how);
    let output = Command::new(PROGRAM).arg("--version").stdin(Stdio::null()).output().map_err(missing)?;
    require_success(PROGRAM, output, |stderr| format!(": {}", stderr.trim())).map(drop)
}

/// The server of one disk, which need not run. Its files are `exports/HANDLE.*` in the lab's directory.
pub(crate) struct Server {
    directory: PathBuf,
    handle: String,
}

impl Server {
    /// The handle must be a valid file name.
    pub(crate) fn of(layout: &Layout, handle: &str) -> Self {
        Self { directory: layout.root.join("exports"), handle: handle.to_owned() }
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.directory.join(format!("{}.{extension}", self.handle))
    }

    fn recorded(&self) -> Option<Export> {
        read_json(&self.file("json")).ok()
    }

    /// The export, while the server runs.
    pub(crate) fn running(&self) -> Option<Export> {
        Process::load(&self.file("pid")).and_then(|_| self.recorded())
    }

    /// Starts the server, unless it runs. Until [`Server::stop`], the export keeps its name and, if possible, its port.
    pub(crate) fn start(&self, image: &Path, network: SharedNetwork) -> Result<Export> {
        if let Some(export) = self.running() {
            return Ok(export);
        }
        files::create_private(&self.directory)?;
        let earlier = self.recorded();
        let port = earlier.as_ref().map_or(0, |export| export.address.port());
        let listener = network.listen(port).or_else(|_| network.listen(0))?;
        let export = Export {
            address: listener.local_addr().map_err(Error::io("read a socket's address"))?,
            name: earlier.map_or_else(|| format!("{:032x}", rand::random::<u128>()), |export| export.name),
        };
        let record = serde_json::to_vec(&export).map_err(|error| Error::format("an export", error))?;
        files::write_atomically(&self.file("json"), &record)?;
        self.launch(image, &export, listener)?;
        if let Err(error) = read_greeting(export.address) {
            self.kill()?;
            let what = format!("{PROGRAM} for disk {}", self.handle);
            return Err(Error::command(what, error, log_file::tail_of(&self.file("log"))));
        }
        Ok(export)
    }

    fn launch(&self, image: &Path, export: &Export, listener: TcpListener) -> Result<()> {
        let io = || Error::io(format!("start {PROGRAM}"));
        let image = std::path::absolute(image).map_err(io())?;
        let mut command = Command::new("sh");
        command.args(["-c", LAUNCHER, "sh", PROGRAM]).args(OPTIONS).arg("--export-name").arg(&export.name).arg(image);
        command.stdin(Stdio::piped()).stdout(OwnedFd::from(listener)).stderr(log_file::append(&self.file("log"))?);
        let mut child = command.process_group(0).spawn().map_err(io())?;
        let process = Process::of(child.id().cast_signed());
        let stdin = child.stdin.take();
        thread::spawn(move || child.wait());
        if let (Some(process), Some(mut stdin)) = (process, stdin) {
            process.store(&self.file("pid"))?;
            stdin.write_all(b"\n").map_err(io())?;
        }
        Ok(())
    }

    fn kill(&self) -> Result<()> {
        Process::load(&self.file("pid")).map_or(Ok(()), |process| process.kill_and_wait())
    }

    /// When this returns, no write of a client is in progress, and none can follow. What the server has acknowledged
    /// is in the image.
    pub(crate) fn stop(&self) -> Result<()> {
        self.kill()?;
        for path in ["json", "pid", "log"].map(|extension| self.file(extension)) {
            fs::remove_file(&path).or_else(ignore_missing).map_err(Error::io(format!("remove {}", path.display())))?;
        }
        Ok(())
    }

    /// The connection of a VM that has lost power counts too.
    pub(crate) fn has_client(&self) -> Result<bool> {
        let Some(export) = self.running() else { return Ok(false) };
        if export.address.is_ipv6() {
            return Ok(true);
        }
        let sockets = procfs::net::tcp().map_err(|error| Error::format("the TCP sockets", error))?;
        Ok(sockets.iter().any(|socket| socket.local_address == export.address && socket.state == TcpState::Established))
    }
}

/// The server greets a client once it has opened the image.
fn read_greeting(address: SocketAddr) -> std::io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, stretched(START_TIMEOUT))?;
    stream.set_read_timeout(Some(stretched(START_TIMEOUT)))?;
    stream.read_exact(&mut [0; 18])
}
