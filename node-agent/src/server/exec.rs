//! Exec: a process in a running container, its stdio carried over the stream; its exit code is
//! the last message. If the client disconnects, the process runs on: its input ends, and its output is discarded.
use super::detached::{DetachedCommands, MAX_PER_POD};
use super::service::{Service, container};
use crate::{
    runtime::shim::Shim,
    state::registry::{ContainerView, PodView},
};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use rustix::termios::Winsize;
use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest, unix::AsyncFd},
    net::unix::pipe,
    sync::{mpsc::Sender, watch},
    task::JoinHandle,
    time::Instant,
};
use tonic::{Status, Streaming};
use trellis_proto::STREAM_CHUNK_BYTES;
use trellis_proto::api::{ExecInput, ExecOutput, ExecStart, TerminalSize, exec_input::Input, exec_output::Output};
use trellis_shim_protocol::Exec;

/// Bytes of one read from a terminal.
const TERMINAL_CHUNK_BYTES: usize = 32 * 1024;
/// The size of a pipe that has carried a whole chunk, so that the process and the agent wake each other less often.
const BULK_PIPE_BYTES: usize = 256 * 1024;
/// See [`Batching`].
const SMALL_READ_BYTES: usize = 1024;
const SMALL_READS_BEFORE_BATCHING: usize = 16;
const BATCH_PAUSE: Duration = Duration::from_millis(1);
/// How long the client has to say what it wants.
const START_WITHIN: Duration = Duration::from_secs(10);
/// After a process has exited, its children may hold its output open and write for ever. The output then ends after
/// this much waiting in total, or after `DRAIN_BYTES`. What the process itself wrote is in the pipe: it takes no
/// waiting, and a pipe holds no more.
const DRAIN_WAIT: Duration = Duration::from_secs(3);
/// The output of a terminal also ends after this much silence, because a user is waiting.
const TERMINAL_DRAIN_IDLE: Duration = Duration::from_millis(300);
const DRAIN_BYTES: usize = 1 << 20;
/// The pause after each discarded chunk, so that an abandoned command that only prints costs the agent little.
const DISCARD_PAUSE: Duration = Duration::from_millis(20);
/// Ctrl-D, the end of input on a terminal.
const TERMINAL_EOF: [u8; 1] = [4];

type Tx = Sender<Result<ExecOutput, Status>>;

/// Starts the process; the rest happens in tasks.
pub(crate) async fn begin(service: &Service, mut input: Streaming<ExecInput>, tx: Tx) -> Result<(), Status> {
    let start = read_start(&mut input).await?;
    if start.command.is_empty() {
        return Err(Status::invalid_argument("a command must be given"));
    }
    let view = service.pod(&start.namespace, &start.pod)?;
    let found = container(&view, &start.container)?;
    if !found.running || found.id.is_empty() {
        return Err(not_running(&view, found));
    }
    let shim = Shim::at(&service.ctx.shim_dir(view.uid()));
    let exec = Exec {
        id: found.id.clone(),
        argv: start.command.clone(),
        tty: start.tty,
        size: start.size.as_ref().and_then(size),
        ..Exec::default()
    };
    let (uid, detached) = (view.uid().to_owned(), service.detached.clone());
    let session = Session { shim, uid, detached, ended: watch::Sender::new(false), tx };
    if start.tty { terminal(session, exec, input).await } else { pipes(session, exec, &start, input).await }
}

/// Reads the first message of an exec or attach.
pub(super) async fn read_start(input: &mut Streaming<ExecInput>) -> Result<ExecStart, Status> {
    let first = tokio::time::timeout(START_WITHIN, input.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no start message within 10 s"))??;
    let Some(Input::Start(start)) = first.and_then(|f| f.input) else {
        return Err(Status::invalid_argument("the first message must be `start`"));
    };
    Ok(start)
}

fn not_running(view: &PodView, c: &ContainerView) -> Status {
    let pod = view.pod.metadata.name.as_deref().unwrap_or_default();
    Status::failed_precondition(format!(
        "cannot exec in container {} of pod {pod}: it is not running but {}; `trellis describe pod {pod}` says why",
        c.name, c.state
    ))
}

fn size(s: &TerminalSize) -> Option<(u16, u16)> {
    Some((u16::try_from(s.rows).ok()?, u16::try_from(s.columns).ok()?))
}

pub(super) fn refused(error: impl std::fmt::Display) -> Status {
    Status::failed_precondition(error.to_string())
}

struct Session {
    shim: Shim,
    /// The Pod's.
    uid: String,
    detached: DetachedCommands,
    /// Whether the process has exited.
    ended: watch::Sender<bool>,
    tx: Tx,
}

impl Session {
    /// Sends the exit code after all output.
    async fn supervise(self, exec_id: u64, input: JoinHandle<()>, outputs: Vec<JoinHandle<()>>) {
        let mut exit = std::pin::pin!(self.shim.wait_exec(exec_id));
        let exit = tokio::select! {
            exit = &mut exit => exit,
            () = self.tx.closed() => {
                let slot = self.detached.admit(&self.uid);
                if slot.is_none() {
                    tracing::warn!(pod = self.uid, "killing a command whose client disconnected: the Pod already has \
                        {MAX_PER_POD} such commands");
                    // If the shim fails, so does the wait.
                    drop(self.shim.signal_exec(exec_id, 9).await);
                }
                exit.await
            }
        };
        self.ended.send_replace(true);
        drop(futures::future::join_all(outputs).await);
        let output = match exit {
            Ok(exit) => Ok(ExecOutput { output: Some(Output::ExitCode(exit.code)) }),
            Err(error) => Err(Status::unavailable(format!("cannot get the command's exit code: {error}"))),
        };
        drop(self.tx.send(output).await);
        input.abort();
    }
}

async fn send_or_discard(tx: &Tx, output: Output) {
    if tx.send(Ok(ExecOutput { output: Some(output) })).await.is_err() {
        tokio::time::sleep(DISCARD_PAUSE).await;
    }
}

/// Reads of one stream of a process' output. Only waiting for bytes counts against what may come after the
/// process' end, not the time that a slow caller takes to receive them.
struct Drain {
    ended: watch::Receiver<bool>,
    idle: Duration,
    wait: Duration,
    bytes: usize,
}

impl Drain {
    fn new(ended: &watch::Sender<bool>) -> Self {
        Self { ended: ended.subscribe(), idle: DRAIN_WAIT, wait: DRAIN_WAIT, bytes: DRAIN_BYTES }
    }

    /// What `read` gives; `None` at the end of the output.
    async fn next(&mut self, read: impl Future<Output = io::Result<usize>>) -> Option<usize> {
        let (began, late) = (Instant::now(), *self.ended.borrow());
        if late && self.bytes == 0 {
            return None;
        }
        let patience = self.idle.min(self.wait);
        let idle = async {
            // Err: whoever waits for the process is gone, and so is the caller.
            drop(self.ended.wait_for(|ended| *ended).await);
            tokio::time::sleep(patience).await;
        };
        let n = tokio::select! {
            biased;
            read = read => read.ok().filter(|n| *n > 0)?,
            () = idle => return None,
        };
        if late {
            self.wait = self.wait.saturating_sub(began.elapsed());
            self.bytes = self.bytes.saturating_sub(n);
        }
        Some(n)
    }
}

async fn pipes(session: Session, exec: Exec, start: &ExecStart, input: Streaming<ExecInput>) -> Result<(), Status> {
    let (in_read, in_write): (OwnedFd, Option<OwnedFd>) = if start.stdin {
        let (r, w) = std::io::pipe().map_err(refused)?;
        (r.into(), Some(w.into()))
    } else {
        (std::fs::File::open("/dev/null").map_err(refused)?.into(), None)
    };
    let (out_read, out_write) = std::io::pipe().map_err(refused)?;
    let (err_read, err_write) = std::io::pipe().map_err(refused)?;
    let stdio = [in_read, out_write.into(), err_write.into()];
    let (stdout, stderr) = (receiver(out_read.into())?, receiver(err_read.into())?);
    let stdin = in_write.map(|fd| nonblocking(fd).and_then(|fd| pipe::Sender::from_owned_fd(fd).map_err(refused)));
    let stdin = stdin.transpose()?;
    let exec_id = session.shim.exec(exec, stdio).await.map_err(refused)?;
    let batching = Batching::of(start);
    let outputs = vec![
        tokio::spawn(copy_out(stdout, session.tx.clone(), Output::Stdout, Drain::new(&session.ended), batching)),
        tokio::spawn(copy_out(stderr, session.tx.clone(), Output::Stderr, Drain::new(&session.ended), batching)),
    ];
    let feed = tokio::spawn(copy_in(stdin, input, session.tx.clone()));
    tokio::spawn(session.supervise(exec_id, feed, outputs));
    Ok(())
}

#[allow(clippy::result_large_err)]
pub(super) fn nonblocking(fd: OwnedFd) -> Result<OwnedFd, Status> {
    rustix::io::ioctl_fionbio(&fd, true).map_err(refused)?;
    Ok(fd)
}

#[allow(clippy::result_large_err)]
pub(super) fn receiver(fd: OwnedFd) -> Result<pipe::Receiver, Status> {
    pipe::Receiver::from_owned_fd(nonblocking(fd)?).map_err(refused)
}

/// Decides when output may collect in its pipe. A program that writes many small pieces, as `tar` does for small files,
/// would otherwise cost the agent, the member and the client a message for each.
#[derive(Clone, Copy)]
enum Batching {
    /// The client may be waiting for an answer to its input.
    Never,
    /// After this many more small reads, so that a short command ends without delay.
    After(usize),
}

impl Batching {
    fn of(start: &ExecStart) -> Self {
        if start.stdin { Self::Never } else { Self::After(SMALL_READS_BEFORE_BATCHING) }
    }

    fn pauses_after(&mut self, read_bytes: usize) -> bool {
        match self {
            Self::After(left) if read_bytes <= SMALL_READ_BYTES => {
                let pauses = *left == 0;
                *left = left.saturating_sub(1);
                pauses
            }
            _ => false,
        }
    }
}

/// Enlarges a pipe once, and only for bulk data: all of root's pipes, those of containers too, share one quota.
#[derive(Default)]
struct PipeGrowth {
    is_done: bool,
}

impl PipeGrowth {
    fn carries(&mut self, pipe: &impl AsFd, bytes: usize) {
        if !self.is_done && bytes >= STREAM_CHUNK_BYTES {
            self.is_done = true;
            // A small pipe is only slower. The process may have chosen a larger one.
            if rustix::pipe::fcntl_getpipe_size(pipe).is_ok_and(|size| size < BULK_PIPE_BYTES) {
                let _ = rustix::pipe::fcntl_setpipe_size(pipe, BULK_PIPE_BYTES);
            }
        }
    }
}

async fn copy_out(
    mut from: pipe::Receiver,
    tx: Tx,
    wrap: fn(Bytes) -> Output,
    mut drain: Drain,
    mut batching: Batching,
) {
    let mut growth = PipeGrowth::default();
    loop {
        let mut buffer: Vec<u8> = Vec::with_capacity(STREAM_CHUNK_BYTES);
        let Some(n) = drain.next(from.read_buf(&mut buffer)).await else { return };
        growth.carries(&from, n);
        send_or_discard(&tx, wrap(buffer.into())).await;
        // A pause would not count against the drain's time.
        let has_ended = *drain.ended.borrow();
        if batching.pauses_after(n) && !has_ended {
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }
}

/// The next input, to be read after the previous one is written. An empty message asks whether that has happened, and
/// is answered by an empty one.
pub(super) async fn next_input(
    input: &mut (impl Stream<Item = Result<ExecInput, Status>> + Unpin),
    tx: &Tx,
) -> Option<Input> {
    loop {
        match input.next().await?.ok()?.input {
            Some(input) => return Some(input),
            None => drop(tx.send(Ok(ExecOutput::default())).await),
        }
    }
}

async fn copy_in(
    mut to: Option<pipe::Sender>,
    mut input: impl Stream<Item = Result<ExecInput, Status>> + Unpin,
    tx: Tx,
) {
    let mut growth = PipeGrowth::default();
    while let Some(message) = next_input(&mut input, &tx).await {
        match message {
            Input::Stdin(data) => {
                let Some(pipe) = &mut to else { continue };
                growth.carries(pipe, data.len());
                if pipe.write_all(&data).await.is_err() {
                    to = None;
                }
            }
            Input::StdinEof(true) => to = None,
            _ => {}
        }
    }
}

async fn terminal(session: Session, exec: Exec, input: Streaming<ExecInput>) -> Result<(), Status> {
    let (exec_id, master) = session.shim.exec_tty(exec).await.map_err(refused)?;
    let master = Arc::new(watched(nonblocking(master)?).map_err(refused)?);
    let (reader, out, mut drain) = (Arc::clone(&master), session.tx.clone(), Drain::new(&session.ended));
    drain.idle = TERMINAL_DRAIN_IDLE;
    let read = tokio::spawn(async move {
        let mut buffer = vec![0; TERMINAL_CHUNK_BYTES];
        // EIO is a terminal's end of file.
        while let Some(n) = drain
            .next(reader.async_io(Interest::READABLE, |fd| rustix::io::read(fd, &mut buffer[..]).map_err(Into::into)))
            .await
        {
            send_or_discard(&out, Output::Stdout(Bytes::copy_from_slice(&buffer[..n]))).await;
        }
    });
    let client = session.tx.clone();
    let feed = tokio::spawn(async move {
        drop(copy_to_terminal(&master, input, &client).await);
        // Closing the terminal would hang up on a process that has redirected its output.
        std::future::pending::<()>().await;
    });
    tokio::spawn(session.supervise(exec_id, feed, vec![read]));
    Ok(())
}

async fn copy_to_terminal(master: &AsyncFd<OwnedFd>, mut input: Streaming<ExecInput>, client: &Tx) -> io::Result<()> {
    let mut has_ended = false;
    while let Some(message) = next_input(&mut input, client).await {
        match message {
            Input::Stdin(data) => write_all(master, &data).await?,
            Input::Resize(s) => resize(master, &s)?,
            Input::StdinEof(true) => {
                has_ended = true;
                write_all(master, &TERMINAL_EOF).await?;
            }
            _ => {}
        }
    }
    client.closed().await;
    // This ends an idle shell. A second one could make it run a half-typed line.
    if has_ended { Ok(()) } else { write_all(master, &TERMINAL_EOF).await }
}

/// `AsyncFd::new` is deprecated for descriptors that may be closed behind its back; an `OwnedFd`
/// that is never taken out again cannot be.
#[allow(deprecated)]
pub(super) fn watched(fd: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::new(fd)
}

pub(super) async fn write_all(master: &AsyncFd<OwnedFd>, mut data: &[u8]) -> std::io::Result<()> {
    while !data.is_empty() {
        let n = master.async_io(Interest::WRITABLE, |fd| rustix::io::write(fd, data).map_err(Into::into)).await?;
        data = &data[n..];
    }
    Ok(())
}

pub(super) fn resize(master: &AsyncFd<OwnedFd>, s: &TerminalSize) -> std::io::Result<()> {
    let Some((rows, columns)) = size(s) else { return Ok(()) };
    let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(rustix::termios::tcsetwinsize(master.get_ref(), size)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Write;

    /// One byte at a time into a pipe, until nobody reads it.
    fn ticking(mut to: std::io::PipeWriter) {
        // The thread may start after the reader has given up.
        to.write_all(b"x").unwrap();
        std::thread::spawn(move || {
            while to.write_all(b"x").is_ok() {
                std::thread::sleep(TERMINAL_DRAIN_IDLE / 4);
            }
        });
    }

    async fn all(from: std::io::PipeReader, slow: Duration) -> usize {
        let (ended, _) = watch::channel(true);
        let (tx, mut rx) = tokio::sync::mpsc::channel(1);
        let from = receiver(from.into()).unwrap();
        let copied = tokio::spawn(copy_out(from, tx, Output::Stdout, Drain::new(&ended), Batching::After(0)));
        let mut bytes = 0;
        loop {
            tokio::time::sleep(slow).await;
            let next = tokio::time::timeout(Duration::from_secs(20), rx.recv()).await;
            match next.expect("something, or the end") {
                Some(Ok(ExecOutput { output: Some(Output::Stdout(data)) })) => bytes += data.len(),
                Some(other) => panic!("{other:?}"),
                None => break,
            }
        }
        copied.await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn what_lies_in_the_pipe_is_sent_however_slow_its_reader_is() {
        let (from, mut to) = std::io::pipe().unwrap();
        to.write_all(&[b'x'; 60_000]).unwrap();
        // Held open: somebody else has it, too, and writes nothing.
        assert_eq!(all(from, TERMINAL_DRAIN_IDLE * 2).await, 60_000);
        drop(to);
    }

    #[tokio::test]
    async fn a_flush_is_answered_after_the_earlier_input_is_written() {
        let (to, mut from) = pipe::pipe().unwrap();
        let (tx, mut rx) = tokio::sync::mpsc::channel(1);
        let mut data = vec![0; 4 << 20];
        let inputs = [Some(Input::Stdin(data.clone().into())), None].map(|input| Ok(ExecInput { input }));
        tokio::spawn(copy_in(Some(to), futures::stream::iter(inputs), tx));
        let (first, rest) = data.split_at_mut(1);
        from.read_exact(first).await.unwrap();
        assert!(rx.is_empty(), "the pipe cannot hold the rest");
        from.read_exact(rest).await.unwrap();
        assert_eq!(rx.recv().await.unwrap().unwrap(), ExecOutput::default());
    }

    #[test]
    fn only_many_small_reads_of_a_command_without_input_are_batched() {
        let pauses = |stdin, read_bytes| {
            let mut batching = Batching::of(&ExecStart { stdin, ..ExecStart::default() });
            (0..SMALL_READS_BEFORE_BATCHING + 2).filter(|_| batching.pauses_after(read_bytes)).count()
        };
        assert_eq!(pauses(false, 512), 2);
        assert_eq!(pauses(false, 4096), 0);
        assert_eq!(pauses(true, 512), 0);
    }

    #[test]
    fn a_pipe_grows_only_for_bulk_data() {
        let (pipe, _writer) = std::io::pipe().unwrap();
        let size = || rustix::pipe::fcntl_getpipe_size(&pipe).unwrap();
        let before = size();
        let mut growth = PipeGrowth::default();
        growth.carries(&pipe, STREAM_CHUNK_BYTES - 1);
        assert_eq!(size(), before);
        growth.carries(&pipe, STREAM_CHUNK_BYTES);
        assert!(size() >= BULK_PIPE_BYTES);
    }

    #[tokio::test]
    async fn a_child_may_write_after_a_pause() {
        let (from, mut to) = std::io::pipe().unwrap();
        let late = async move {
            tokio::time::sleep(TERMINAL_DRAIN_IDLE * 2).await;
            to.write_all(b"late").unwrap();
        };
        assert_eq!(tokio::join!(all(from, Duration::ZERO), late).0, 4);
    }

    #[tokio::test]
    async fn children_that_write_for_ever_do_not_keep_the_caller() {
        let (from, to) = std::io::pipe().unwrap();
        ticking(to);
        let limit = Duration::from_secs(60);
        assert!(tokio::time::timeout(limit, all(from, Duration::ZERO)).await.expect("an end") >= 1);
        let (from, mut to) = std::io::pipe().unwrap();
        to.write_all(b"x").unwrap();
        std::thread::spawn(move || while to.write_all(&[b'x'; 4096]).is_ok() {});
        let bytes = tokio::time::timeout(limit, all(from, Duration::ZERO)).await.expect("an end");
        assert!((1..DRAIN_BYTES + STREAM_CHUNK_BYTES).contains(&bytes), "{bytes}");
    }
}
