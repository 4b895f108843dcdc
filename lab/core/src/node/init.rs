//! PID 1 of a node: builds its root, keeps its daemons running, reaps its orphans.
//!
//! Single-threaded: whether a child is a daemon or an orphan is asked in the order in which
//! things happened.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::{
        signal::{Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    signal::unix::{SignalKind, signal},
};

use super::{
    CONTROL_SOCKET, NODE_PATH, NodeSpec,
    control::{DaemonSpec, LINE_LIMIT_BYTES, Reply, Request},
    rootfs,
    socket_store::SocketStore,
    supervisor::Supervisor,
};
use crate::{
    Error, Result,
    base::{log_file, netns, text_file::read_json},
};

/// Who connects speaks at once; a stuck one must not hold the init.
const REQUEST_LIMIT: Duration = Duration::from_secs(2);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// `LimitNOFILE` of the node agent's systemd unit.
const OPEN_FILES: u64 = 1_048_576;
/// Where daemons' logs lie on the node.
const LOGS: &str = "/var/log/trellis";

/// The body of `node-init`.
pub fn main(spec_path: &Path) -> Result<()> {
    let spec: NodeSpec = read_json(spec_path)?;
    raise_open_files().map_err(Error::io("raise the limit of open files"))?;
    rootfs::enter(&spec)?;
    netns::block_on(serve())
}

/// Gives the daemons, and through them the containers, the limit of an installed node as far as this machine allows.
fn raise_open_files() -> std::io::Result<()> {
    let set = |limit| setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit });
    Ok(set(Some(OPEN_FILES)).or_else(|_| set(getrlimit(Resource::Nofile).maximum))?)
}

async fn serve() -> Result<()> {
    let mut children = signal(SignalKind::child()).map_err(Error::io("watch for SIGCHLD"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::io("watch for SIGTERM"))?;
    let socket = Path::new("/run/lab").join(CONTROL_SOCKET);
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).map_err(Error::io(socket.display().to_string()))?;
    let mut supervisor = Supervisor::default();
    let mut store = SocketStore::bind().map_err(Error::io("listen for netd's sockets"))?;
    loop {
        reap(&mut supervisor);
        let now = Instant::now();
        store.receive();
        for daemon in supervisor.take_due(now) {
            match run(&daemon, (daemon.name == "netd").then_some(&store)) {
                Ok(pid) => supervisor.spawned(&daemon.name, pid, now),
                Err(e) => supervisor.failed(&daemon.name, e.to_string(), now),
            }
        }
        let wake = supervisor.next_due().unwrap_or(now + Duration::from_secs(60));
        tokio::select! {
            _ = children.recv() => {}
            _ = terminate.recv() => {
                // The host shuts down, and has sent SIGTERM to every process. The kernel kills those that outlive this one.
                tokio::time::sleep(SHUTDOWN_GRACE).await;
                return Ok(());
            }
            () = tokio::time::sleep_until(wake.into()) => {}
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted {
                    // One at a time: each is a line; who dawdles is dropped.
                    let _ = tokio::time::timeout(REQUEST_LIMIT, answer(stream, &mut supervisor)).await;
                }
            }
        }
    }
}

async fn answer(mut stream: UnixStream, supervisor: &mut Supervisor) -> std::io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut line = String::new();
    BufReader::new(reader.take(LINE_LIMIT_BYTES)).read_line(&mut line).await?;
    let reply = match serde_json::from_str(&line) {
        Ok(request) => handle(request, supervisor),
        Err(e) => Reply::Refused { why: e.to_string() },
    };
    let mut text = serde_json::to_vec(&reply)?;
    text.push(b'\n');
    writer.write_all(&text).await
}

fn handle(request: Request, supervisor: &mut Supervisor) -> Reply {
    match request {
        Request::Ping => Reply::Ok,
        Request::Start { daemon } => {
            supervisor.start(daemon, Instant::now());
            Reply::Ok
        }
        Request::Stop { name } => match supervisor.stop(&name) {
            Some(pid) => send(pid, Signal::SIGTERM),
            None => Reply::Ok,
        },
        Request::Signal { name, signal } => match (supervisor.pid(&name), Signal::try_from(signal)) {
            (Some(pid), Ok(signal)) => send(pid, signal),
            (None, _) => Reply::Refused { why: format!("daemon {name} is not running") },
            (_, Err(_)) => Reply::Refused { why: format!("there is no signal {signal}") },
        },
        Request::List => Reply::Daemons { daemons: supervisor.states() },
    }
}

fn send(pid: i32, signal: Signal) -> Reply {
    match kill(Pid::from_raw(pid), signal) {
        Ok(()) | Err(Errno::ESRCH) => Reply::Ok,
        Err(e) => Reply::Refused { why: format!("{signal} to {pid}: {e}") },
    }
}

fn run(daemon: &DaemonSpec, store: Option<&SocketStore>) -> Result<i32> {
    let Some((program, args)) = daemon.argv.split_first() else {
        return Err(Error::Format { what: format!("daemon {}", daemon.name), why: "no program".to_owned() });
    };
    let log = log_file::append(&Path::new(LOGS).join(format!("{}.log", daemon.name)))?;
    let errors = log.try_clone().map_err(Error::io("share a log"))?;
    let mut command = store.and_then(|store| store.wrapper(program)).unwrap_or_else(|| Command::new(program));
    if let Some(user) = daemon.user {
        command.uid(user).gid(user);
    }
    command
        .args(args)
        .env_clear()
        .env("PATH", NODE_PATH)
        .env("HOME", "/root")
        .envs(&daemon.env)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .current_dir("/")
        .process_group(0);
    if let Some(store) = store {
        store.attach(&mut command).map_err(Error::io("pass netd its sockets"))?;
    }
    // Not waited for here: `reap` does it for every child.
    let child = command.spawn().map_err(Error::io(format!("start {program}")))?;
    Ok(child.id().cast_signed())
}

fn reap(supervisor: &mut Supervisor) {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) => {
                supervisor.exited(pid.as_raw(), format!("exit code {code}"), Instant::now());
            }
            Ok(WaitStatus::Signaled(pid, signal, _)) => {
                supervisor.exited(pid.as_raw(), format!("signal {signal}"), Instant::now());
            }
            Ok(WaitStatus::StillAlive) | Err(_) => return,
            Ok(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_soft_limit_of_open_files_rises_to_the_hard_one() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum.map(|limit| limit - 1), maximum }).unwrap();
        raise_open_files().unwrap();
        let raised = getrlimit(Resource::Nofile);
        assert_eq!(raised.current, raised.maximum);
        assert!(raised.current >= maximum.min(Some(OPEN_FILES)));
    }
}
