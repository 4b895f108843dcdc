//! Both ends of the connection to a client on a node.
//!
//! The end of stdin is not a reliable signal: Kubernetes leaves a disconnected exec running. So the tunnel, on the
//! test's machine, inserts empty lines, and the session, on the node, ends the client when they stop.

use std::{
    env,
    io::{self, BufRead, BufReader, Read, Write},
    os::{
        linux::net::SocketAddrExt,
        unix::{
            net::{SocketAddr, UnixDatagram},
            process::{CommandExt, parent_id},
        },
    },
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use super::{Access, UPLOAD_LIMIT, node::HelperPod, program};
use crate::{
    Error, Result,
    backend::chaos::CLIENT_SUBCOMMAND,
    base::{concurrency::lock, wait},
};

const TARGET_VARIABLE: &str = "TRELLIS_CHAOS_TUNNEL";
/// A session's first line. Until then the tunnel leaves its stdin unread, and can try another Pod.
const GREETING: &[u8; 6] = b"ready\n";
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(2);
/// With [`EXIT_LIMIT`], this bounds how long a fault outlives its test. So neither scales with `TRELLIS_PATIENCE`.
const SILENCE_LIMIT: Duration = Duration::from_secs(15);
const EXIT_LIMIT: Duration = Duration::from_secs(8);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// The exit code of [`SESSION_SCRIPT`] in a Pod without the program.
const NOT_INSTALLED: i32 = 90;
const SESSION_SCRIPT: &str = "[ -d bin ] || exit 90; . bin/run";

#[derive(Serialize, Deserialize)]
pub(super) struct Target {
    pub access: Access,
    pub node: String,
    /// It may have been replaced.
    pub pod: String,
}

enum Attempt {
    Connected(Child),
    Failed { status: ExitStatus, stderr: String },
}

impl Target {
    pub fn command(&self) -> Result<Command> {
        let json = serde_json::to_string(self).map_err(io::Error::from).map_err(Error::io(TARGET_VARIABLE))?;
        let mut command = Command::new(program::OWN_PROGRAM);
        command.args([program::SUBCOMMAND, "tunnel"]).env(TARGET_VARIABLE, json);
        command.envs(self.access.kubectl()?.environment());
        Ok(command)
    }

    fn connect(&self, arguments: &[&str]) -> Result<Child> {
        if let Attempt::Connected(kubectl) = self.attempt(&self.pod, arguments)? {
            return Ok(kubectl);
        }
        let pod = self.access.running_pod(&self.node)?;
        let _turn = self.wait_for_turn(&pod)?;
        let mut attempt = self.attempt(&pod, arguments)?;
        if matches!(&attempt, Attempt::Failed { status, .. } if status.code() == Some(NOT_INSTALLED)) {
            self.access.upload(&self.node, &pod, &program::archive()?)?;
            attempt = self.attempt(&pod, arguments)?;
        }
        match attempt {
            Attempt::Connected(kubectl) => Ok(kubectl),
            Attempt::Failed { status, stderr } => Err(Error::Command {
                what: format!("kubectl exec in the helper on {}", self.node),
                status: status.to_string(),
                output: format!(": {}", stderr.trim().replace('\n', "; ")),
            }),
        }
    }

    /// Keeps the test's other tunnels from uploading the program at the same time. The socket is a lock without a file.
    fn wait_for_turn(&self, pod: &str) -> Result<UnixDatagram> {
        let bind = || UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("{pod}-{}", self.access.token))?);
        wait::until("another upload to the helper", UPLOAD_LIMIT, || bind().map_err(|error| error.to_string()))
    }

    fn attempt(&self, pod: &str, arguments: &[&str]) -> Result<Attempt> {
        let mut command = self.access.shell(pod, SESSION_SCRIPT)?;
        command.arg("session").args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut kubectl = command.spawn().map_err(Error::io("run kubectl"))?;
        let mut first = [0; GREETING.len()];
        if kubectl.stdout.as_mut().is_some_and(|stdout| stdout.read_exact(&mut first).is_ok()) && first == *GREETING {
            return Ok(Attempt::Connected(kubectl));
        }
        let output = kubectl.wait_with_output().map_err(Error::io("wait for kubectl"))?;
        Ok(Attempt::Failed { status: output.status, stderr: String::from_utf8_lossy(&output.stderr).into_owned() })
    }
}

/// Runs `chaos-client` with `arguments` on the node that the environment names, until either side closes.
pub fn connect(arguments: &[&str]) -> Result<()> {
    let target = serde_json::from_str::<Target>(&env::var(TARGET_VARIABLE).unwrap_or_default());
    let mut kubectl = target.map_err(io::Error::from).map_err(Error::io(TARGET_VARIABLE))?.connect(arguments)?;
    let (stdout, stderr) = (kubectl.stdout.take(), kubectl.stderr.take());
    let copies = [
        thread::spawn(|| stdout.map(|stream| copy_lines(stream, io::stdout()))),
        thread::spawn(|| stderr.map(|stream| copy_lines(stream, io::stderr()))),
    ];
    let input = Input::forward_to(&mut kubectl);
    let heartbeats = Arc::clone(&input);
    thread::spawn(move || {
        loop {
            if !is_suspended(parent_id()) {
                heartbeats.send(b"\n");
            }
            thread::sleep(HEARTBEAT_PERIOD);
        }
    });
    input.supervise(kubectl, || true)?;
    copies.into_iter().for_each(|copy| drop(copy.join()));
    Ok(())
}

/// Runs `chaos-client` with `arguments` on this Pod's node, for as long as the heartbeats and the Pod last.
pub fn serve(arguments: &[&str]) -> Result<()> {
    let pod = HelperPod::enter_node()?;
    let main_process = pod.wait_for_janitor()?;
    io::stdout().write_all(GREETING).map_err(Error::io("greet the test"))?;
    let mut command = pod.command();
    // In its own process group, it can still undo its faults when a runtime kills the exec.
    command.arg(CLIENT_SUBCOMMAND).args(arguments).stdin(Stdio::piped()).process_group(0);
    let mut client = command.spawn().map_err(Error::io("start the client"))?;
    let input = Input::forward_to(&mut client);
    input.supervise(client, || main_process.alive() && lock(&input.last_line).elapsed() < SILENCE_LIMIT)
}

/// Keeps reading when the reader is gone, so that the writer can finish.
fn copy_lines(from: impl Read, mut to: impl Write) {
    for mut line in BufReader::new(from).split(b'\n').map_while(io::Result::ok) {
        line.push(b'\n');
        let _ = to.write_all(&line);
    }
}

/// As after Ctrl-Z. Such a test cannot end its faults.
fn is_suspended(pid: u32) -> bool {
    let stat = procfs::process::Process::new(pid.cast_signed()).and_then(|process| process.stat());
    stat.is_ok_and(|stat| stat.state == 'T')
}

/// A child's stdin, which gets this process's lines except for the empty ones.
struct Input {
    pipe: Mutex<Option<ChildStdin>>,
    last_line: Mutex<Instant>,
}

impl Input {
    fn forward_to(child: &mut Child) -> Arc<Self> {
        let input = Arc::new(Self { pipe: Mutex::new(child.stdin.take()), last_line: Mutex::new(Instant::now()) });
        let shared = Arc::clone(&input);
        thread::spawn(move || {
            for line in io::stdin().lines().map_while(io::Result::ok) {
                *lock(&shared.last_line) = Instant::now();
                if !line.is_empty() {
                    shared.send((line + "\n").as_bytes());
                }
            }
            *lock(&shared.pipe) = None;
        });
        input
    }

    fn send(&self, bytes: &[u8]) {
        lock(&self.pipe).take_if(|pipe| pipe.write_all(bytes).is_err());
    }

    /// Waits for the child. Once it is not wanted or its stdin is closed, it has [`EXIT_LIMIT`] to exit.
    fn supervise(&self, mut child: Child, is_wanted: impl Fn() -> bool) -> Result<()> {
        let mut has_exited = || !matches!(child.try_wait(), Ok(None));
        // A write to a child that hangs holds the lock.
        let is_closed = || self.pipe.try_lock().is_ok_and(|pipe| pipe.is_none());
        while is_wanted() && !is_closed() && !has_exited() {
            thread::sleep(POLL_PERIOD);
        }
        let exited = wait::until_true("the client to exit", EXIT_LIMIT, || {
            if let Ok(mut pipe) = self.pipe.try_lock() {
                *pipe = None;
            }
            has_exited()
        });
        if exited.is_err() {
            let _ = child.kill();
        }
        exited
    }
}
