//! Copies a container's output to attached clients, and hands them its stdin.
//!
//! A slow client slows the container down instead of losing output: while it has a backlog, the container's pipes
//! are not read. A client that makes no progress is dropped.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use trellis_shim_protocol::attach::Attach;
use trellis_shim_protocol::{ErrorCode, Reply};

use crate::server::{Shim, refuse};

/// Clients of one container.
const MAX_CLIENTS: usize = 16;
/// Output kept for the first client.
const REPLAY_BYTES: usize = 256 * 1024;
/// Approximate cost of a kept chunk beside its bytes.
const CHUNK_OVERHEAD: usize = 64;
/// How long a client may block the container.
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// The pipe size that an unprivileged process may ask for by default.
const LAST_PIPE_BYTES: usize = 1 << 20;

/// Pieces of output, each with its stream: 0 for stdout, 1 for stderr.
type Chunks = VecDeque<(usize, Vec<u8>)>;

struct Client {
    pipes: [OwnedFd; 2],
    backlog: Chunks,
    progress: Instant,
}

impl Client {
    /// Writes as much as the pipes take. Returns false if the client is gone or stalled.
    fn flush(&mut self, now: Instant) -> bool {
        while let Some((stream, data)) = self.backlog.front_mut() {
            match rustix::io::write(&self.pipes[*stream], data) {
                Ok(n) if n == data.len() => drop(self.backlog.pop_front()),
                Ok(n) => drop(data.drain(..n)),
                Err(Errno::AGAIN | Errno::INTR) => return now < self.progress + STALL_LIMIT,
                Err(_) => return false,
            }
            self.progress = now;
        }
        true
    }

    /// Whether the reader has closed its end.
    fn is_gone(&self) -> bool {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        let mut fds = [PollFd::new(&self.pipes[0], PollFlags::empty())];
        poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).is_ok_and(|ready| ready > 0)
    }
}

/// The clients attached to one container.
pub(crate) struct Attachments {
    clients: Vec<Client>,
    /// Output so far and its size, until the first attach.
    replay: Option<(Chunks, usize)>,
}

impl Attachments {
    /// Only a container with stdin keeps output for replay; for others the log has all of it.
    pub fn new(has_stdin: bool) -> Self {
        Self { clients: Vec::new(), replay: has_stdin.then(Default::default) }
    }

    fn add(&mut self, pipes: [OwnedFd; 2], replay: bool) {
        let kept = self.replay.take().filter(|_| replay);
        self.clients.push(Client { pipes, backlog: kept.unwrap_or_default().0, progress: Instant::now() });
        self.flush();
    }

    /// Passes on what the container wrote to `stream`.
    pub fn write(&mut self, stream: usize, data: &[u8]) {
        if let Some((chunks, size)) = &mut self.replay {
            chunks.push_back((stream, data.to_vec()));
            *size += data.len() + CHUNK_OVERHEAD;
            while *size > REPLAY_BYTES {
                *size -= chunks.pop_front().map_or(*size, |(_, old)| old.len() + CHUNK_OVERHEAD);
            }
        }
        for client in &mut self.clients {
            if client.backlog.is_empty() {
                client.progress = Instant::now();
            }
            client.backlog.push_back((stream, data.to_vec()));
        }
        self.flush();
    }

    /// Writes backlogs, and drops clients that are gone or stalled.
    pub(crate) fn flush(&mut self) {
        self.clients.retain_mut(|client| client.flush(Instant::now()));
    }

    /// The pipes that must become writable before the container is read again, and when each is given up.
    pub(crate) fn blocked(&self) -> impl Iterator<Item = (&OwnedFd, Instant)> {
        self.clients.iter().filter_map(|c| Some((&c.pipes[c.backlog.front()?.0], c.progress + STALL_LIMIT)))
    }

    /// The container has exited. The pipes grow to take the rest of its output, which then outlives the shim.
    pub(crate) fn close(&mut self) {
        for pipe in self.clients.iter().filter(|c| !c.backlog.is_empty()).flat_map(|c| &c.pipes) {
            // If this fails, the client loses what does not fit; the log still has it.
            let _ = rustix::pipe::fcntl_setpipe_size(pipe, LAST_PIPE_BYTES);
        }
        self.flush();
        *self = Self::new(false);
    }
}

impl Shim {
    /// Handles an attach frame.
    pub(crate) fn attach(&mut self, conn: u64, request: &Attach, fds: Vec<OwnedFd>) {
        match self.add_client(request, fds) {
            Ok(input) => self.answer(conn, &Reply::Done, input.into_iter().collect()),
            Err(reply) => self.answer(conn, &reply, Vec::new()),
        }
    }

    fn add_client(&mut self, request: &Attach, fds: Vec<OwnedFd>) -> Result<Option<OwnedFd>, Reply> {
        let failed = |e: std::io::Error| refuse(ErrorCode::Failed, format!("cannot attach: {e}"));
        let Some(container) = self.containers.get_mut(&request.id).filter(|c| c.is_live()) else {
            return Err(refuse(ErrorCode::WrongPhase, format!("container {} is not running", request.id)));
        };
        let pipes: [OwnedFd; 2] = fds
            .try_into()
            .map_err(|_| refuse(ErrorCode::Invalid, "attach needs two descriptors: stdout and stderr"))?;
        container.attachments.clients.retain(|client| !client.is_gone());
        if container.attachments.clients.len() >= MAX_CLIENTS {
            return Err(refuse(
                ErrorCode::LimitReached,
                format!("at most {MAX_CLIENTS} clients can attach to a container"),
            ));
        }
        for pipe in &pipes {
            rustix::io::ioctl_fionbio(pipe, true).map_err(|e| failed(e.into()))?;
        }
        let terminal = container.streams[0].as_ref().map(|s| &s.fd).filter(|fd| rustix::termios::isatty(fd));
        let input = match (terminal, request.stdin, request.stdin_once) {
            (Some(master), ..) => Some(master.try_clone().map_err(failed)?),
            (None, true, true) => container.stdin.take(),
            (None, true, false) => container.stdin.as_ref().map(OwnedFd::try_clone).transpose().map_err(failed)?,
            (None, false, _) => None,
        };
        container.attachments.add(pipes, request.replay);
        Ok(input)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::{PipeReader, pipe, read_to_string};

    fn attach(to: &mut Attachments, replay: bool) -> [PipeReader; 2] {
        let ((out, out_write), (err, err_write)) = (pipe().unwrap(), pipe().unwrap());
        let pipes = [OwnedFd::from(out_write), err_write.into()];
        pipes.iter().for_each(|p| rustix::io::ioctl_fionbio(p, true).unwrap());
        to.add(pipes, replay);
        [out, err]
    }

    #[test]
    fn only_the_first_client_gets_earlier_output() {
        let mut attachments = Attachments::new(true);
        attachments.write(0, &[b'x'; REPLAY_BYTES]);
        attachments.write(0, b"$ ");
        let (first, second) = (attach(&mut attachments, true), attach(&mut attachments, true));
        attachments.write(1, b"oops");
        attachments.close();
        assert_eq!(first.map(|pipe| read_to_string(pipe).unwrap()), ["$ ", "oops"]);
        assert_eq!(second.map(|pipe| read_to_string(pipe).unwrap()), ["", "oops"]);
    }

    #[test]
    fn a_slow_client_blocks_the_container_for_a_limited_time_and_loses_nothing() {
        let mut attachments = Attachments::new(false);
        let [out, _err] = attach(&mut attachments, false);
        let mut written = 0;
        while attachments.blocked().next().is_none() {
            attachments.write(0, &[b'x'; 32 * 1024]);
            written += 32 * 1024;
        }
        assert!(!attachments.clients[0].flush(Instant::now() + STALL_LIMIT));
        attachments.clients[0].progress = Instant::now();
        attachments.close();
        assert_eq!(read_to_string(out).unwrap().len(), written);
    }
}
