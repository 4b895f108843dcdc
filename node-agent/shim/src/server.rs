//! The poll loop: connections, containers' output, helpers, signals, deadlines. One thread, nothing blocks
//! but the removal of a container (bounded).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::signalfd::SignalFd;
use rustix::event::{PollFd, PollFlags, Timespec};
use trellis_sandbox::cgroup::Cgroup;
use trellis_sandbox::process;
use trellis_shim_protocol::{ErrorCode, Event, Exit, HELPER_TIMEOUT, Moment, Reply, SandboxConfig};

use crate::clock;
use crate::conn::{Conn, Waiting};
use crate::container::Container;
use crate::descendants::OutputDrain;
use crate::helper::Helper;
use crate::logs::READ_BYTES;
use crate::requests::MAX_RUNNING_EXECS;
use crate::userns::UserNamespace;

/// An agent uses a handful to ask and for events, and one for each exec that runs. Who comes when all are taken is not
/// heard, not even to end the Pod.
const MAX_CONNECTIONS: usize = MAX_RUNNING_EXECS + 128;

/// What the daemon has opened for the loop.
pub struct Surface {
    /// The agent's way in.
    pub listener: UnixListener,
    /// SIGCHLD, and those that are ignored.
    pub signals: SignalFd,
    /// The /proc of the agent's PID namespace.
    pub outer_proc: OwnedFd,
    /// The agent's mount namespace.
    pub node_mounts: OwnedFd,
    /// The Pod's cgroup.
    pub group: Cgroup,
    /// Limits are set through cgroup v2.
    pub is_v2: bool,
    /// The `/dev/shm` that the Pod's containers share.
    pub shm: PathBuf,
    /// The first process of the PID namespace that the Pod's containers share, if they do.
    pub pause: Option<i32>,
    /// The Pod's user namespace.
    pub users: Option<UserNamespace>,
    /// Files and values of sysctls that can only be set when the Pod has its interface.
    pub late_sysctls: Vec<(PathBuf, String)>,
}

/// An exec'd process.
pub(crate) struct ExecRecord {
    /// Its process; 0 while it is being started.
    pub pid: i32,
    /// How it ended.
    pub exit: Option<Exit>,
    /// To be killed with this connection.
    pub bound_to: Option<u64>,
    /// The container.
    pub container: String,
}

/// Everything.
pub(crate) struct Shim {
    pub config: SandboxConfig,
    pub surface: Surface,
    pub host_pid: i32,
    pub started_at: Moment,
    pub containers: BTreeMap<String, Container>,
    pub execs: BTreeMap<u64, ExecRecord>,
    pub drains: Vec<OutputDrain>,
    pub helpers: Vec<Helper>,
    pub conns: BTreeMap<u64, Conn>,
    pub events: VecDeque<Event>,
    pub last_event: u64,
    pub next_id: u64,
    /// Children that ended before their helper had named them.
    pub unclaimed: VecDeque<(i32, rustix::process::WaitStatus)>,
    pub stop_deadline: Option<Instant>,
    /// The stop deadline has passed, and no container may start until it is set again.
    pub fenced: bool,
    pub ending: bool,
    pub notes: u32,
    pub said: BTreeSet<String>,
    buffer: Vec<u8>,
}

/// Whom a poll answer concerns.
enum Token {
    Listener,
    Signals,
    Conn(u64),
    Helper(i32),
    Output(String, usize),
    Drain(u64),
    /// Only wakes the loop, which flushes every attached client.
    Attached,
}

impl Shim {
    pub fn new(config: SandboxConfig, surface: Surface) -> Self {
        let own = i32::try_from(std::process::id()).unwrap_or(0);
        let host_pid =
            process::pidfd(own).and_then(|fd| process::pid_as_seen_by(&surface.outer_proc, &fd)).unwrap_or(0);
        Self {
            config,
            surface,
            host_pid,
            started_at: clock::now(),
            containers: BTreeMap::new(),
            execs: BTreeMap::new(),
            drains: Vec::new(),
            helpers: Vec::new(),
            conns: BTreeMap::new(),
            events: VecDeque::new(),
            last_event: 0,
            next_id: 1,
            unclaimed: VecDeque::new(),
            stop_deadline: None,
            fenced: false,
            ending: false,
            notes: 0,
            said: BTreeSet::new(),
            buffer: vec![0; READ_BYTES],
        }
    }

    /// Serves until [`trellis_shim_protocol::Request::Shutdown`].
    pub(crate) fn serve(&mut self) {
        loop {
            let ready = self.wait();
            // First, so that a request which waited while the machine was paused cannot extend a deadline that is over.
            self.enforce_stop_deadline();
            for (token, flags) in ready {
                match token {
                    Token::Listener => self.accept(),
                    Token::Signals => while matches!(self.surface.signals.read_signal(), Ok(Some(_))) {},
                    Token::Conn(id) => self.serve_conn(id, flags),
                    Token::Helper(pid) => {
                        if let Some(helper) = self.helpers.iter_mut().find(|h| h.pid == pid) {
                            helper.listen();
                        }
                    }
                    Token::Drain(id) => {
                        // Without IN it is a hangup: the last writer has gone.
                        let readable = flags.contains(PollFlags::IN);
                        self.drains.retain(|d| d.exec_id != id || (readable && d.discard(&mut self.buffer)));
                    }
                    Token::Attached => {}
                    Token::Output(id, which) => {
                        self.read_output(&id, which);
                    }
                }
            }
            self.containers.values_mut().for_each(|c| c.attachments.flush());
            self.reap();
            self.finish_helpers();
            self.check_deadlines();
            self.send();
            if self.ending && self.conns.values().all(|c| !c.wants_write()) {
                return;
            }
        }
    }

    fn wait(&self) -> Vec<(Token, PollFlags)> {
        let mut tokens = vec![Token::Signals];
        let mut fds = vec![PollFd::new(&self.surface.signals, PollFlags::IN)];
        if self.conns.len() < MAX_CONNECTIONS {
            tokens.push(Token::Listener);
            fds.push(PollFd::new(&self.surface.listener, PollFlags::IN));
        }
        for (id, conn) in &self.conns {
            let mut flags = if conn.waiting == Waiting::No { PollFlags::IN } else { PollFlags::RDHUP };
            if conn.wants_write() {
                flags |= PollFlags::OUT;
            }
            tokens.push(Token::Conn(*id));
            fds.push(PollFd::new(&conn.stream, flags));
        }
        for helper in self.helpers.iter().filter(|h| !h.ended) {
            tokens.push(Token::Helper(helper.pid));
            fds.push(PollFd::new(&helper.socket, PollFlags::IN));
        }
        for (id, container) in &self.containers {
            let unblocked = fds.len();
            for (pipe, _) in container.attachments.blocked() {
                tokens.push(Token::Attached);
                fds.push(PollFd::new(pipe, PollFlags::OUT));
            }
            if fds.len() > unblocked {
                continue;
            }
            for (which, stream) in container.streams.iter().enumerate() {
                if let Some(stream) = stream {
                    tokens.push(Token::Output(id.clone(), which));
                    fds.push(PollFd::from_borrowed_fd(stream.fd.as_fd(), PollFlags::IN));
                }
            }
        }
        let now = Instant::now();
        for drain in &self.drains {
            tokens.push(Token::Drain(drain.exec_id));
            fds.push(PollFd::new(&drain.fd, if drain.is_active(now) { PollFlags::IN } else { PollFlags::empty() }));
        }
        let handovers = self.drains.iter().filter_map(|d| d.from).filter(|from| *from > now);
        let timeout = handovers.chain(self.next_deadline()).min().map(|d| {
            let left = d.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
            Timespec { tv_sec: left.as_secs() as i64, tv_nsec: i64::from(left.subsec_nanos()) }
        });
        // EINTR and the like: go round with nothing.
        if rustix::event::poll(&mut fds, timeout.as_ref()).is_err() {
            return Vec::new();
        }
        let flags: Vec<PollFlags> = fds.iter().map(PollFd::revents).collect();
        tokens.into_iter().zip(flags).filter(|(_, f)| !f.is_empty()).collect()
    }

    fn next_deadline(&self) -> Option<Instant> {
        let stalls = self.containers.values().flat_map(|c| c.attachments.blocked().map(|(_, deadline)| deadline));
        self.helpers.iter().map(|h| h.deadline).chain(stalls).chain(self.stop_deadline).min()
    }

    fn check_deadlines(&mut self) {
        let now = Instant::now();
        for helper in self.helpers.iter_mut().filter(|h| h.deadline <= now) {
            helper.said.error = Some(format!("the container runtime timed out after {} s", HELPER_TIMEOUT.as_secs()));
            helper.ended = true;
            helper.kill();
        }
        if self.helpers.iter().any(|h| h.deadline <= now) {
            self.finish_helpers();
        }
    }

    /// Kills all containers if the stop deadline has passed.
    fn enforce_stop_deadline(&mut self) {
        if self.stop_deadline.is_some_and(|d| d <= Instant::now()) {
            self.stop_deadline = None;
            self.fenced = true;
            self.note("the agent did not renew its stop deadline: all containers are killed");
            self.kill_all();
        }
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.surface.listener.accept() {
            if let Ok(conn) = Conn::new(stream) {
                let id = self.next_id;
                self.next_id += 1;
                self.conns.insert(id, conn);
            }
            if self.conns.len() >= MAX_CONNECTIONS {
                break;
            }
        }
    }

    fn serve_conn(&mut self, id: u64, flags: PollFlags) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        let gone = flags.intersects(PollFlags::ERR | PollFlags::NVAL)
            || (conn.waiting != Waiting::No && flags.intersects(PollFlags::HUP | PollFlags::RDHUP))
            || (conn.waiting == Waiting::No
                && flags.intersects(PollFlags::IN | PollFlags::HUP)
                && !conn.fill(&mut self.buffer));
        if gone {
            self.drop_conn(id);
            return;
        }
        while let Some((request, fds)) = self.conns.get_mut(&id).and_then(Conn::request) {
            self.handle(id, request, fds);
        }
    }

    fn send(&mut self) {
        let mut gone = Vec::new();
        for (id, conn) in &mut self.conns {
            if !conn.flush() || (conn.closing && !conn.wants_write()) {
                gone.push(*id);
            }
        }
        for id in gone {
            self.drop_conn(id);
        }
        // A reply frees its connection for the request that is already here.
        let idle: Vec<u64> = self.conns.iter().filter(|(_, c)| c.waiting == Waiting::No).map(|(id, _)| *id).collect();
        for id in idle {
            while let Some((request, fds)) = self.conns.get_mut(&id).and_then(Conn::request) {
                self.handle(id, request, fds);
            }
            if let Some(conn) = self.conns.get_mut(&id) {
                conn.flush();
            }
        }
    }

    fn drop_conn(&mut self, id: u64) {
        self.conns.remove(&id);
        for record in self.execs.values().filter(|r| r.bound_to == Some(id) && r.exit.is_none() && r.pid > 0) {
            let _ = process::kill(record.pid, rustix::process::Signal::KILL.as_raw());
        }
    }

    /// Answers a connection that waits, and frees it for its next request.
    pub(crate) fn answer(&mut self, conn: u64, reply: &Reply, fds: Vec<OwnedFd>) {
        if let Some(conn) = self.conns.get_mut(&conn) {
            conn.waiting = Waiting::No;
            conn.reply(reply, fds);
        }
    }

    /// Answers all that wait for something.
    pub(crate) fn answer_waiting(&mut self, what: &Waiting, reply: &Reply) {
        let waiting: Vec<u64> = self.conns.iter().filter(|(_, c)| c.waiting == *what).map(|(id, _)| *id).collect();
        for id in waiting {
            self.answer(id, reply, Vec::new());
        }
    }

    /// Reads one chunk of a container's output into its log.
    pub(crate) fn read_output(&mut self, id: &str, which: usize) -> bool {
        self.containers.get_mut(id).is_some_and(|container| container.read_output(which, &mut self.buffer))
    }
}

/// An error reply.
pub(crate) fn refuse(code: ErrorCode, message: impl Into<String>) -> Reply {
    Reply::Error { code, message: message.into() }
}
