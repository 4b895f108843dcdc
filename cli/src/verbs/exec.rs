//! `exec`: run a command in a container, with or without a terminal; its exit code is ours.

use std::io::{self, IsTerminal, Read};
use std::sync::{Arc, OnceLock};

use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use trellis_client::{k8s_openapi::api::core::v1::Pod, object::Named};
use trellis_proto::STREAM_CHUNK_BYTES;
use trellis_proto::api::{ExecInput, ExecStart, exec_input::Input as Sent, exec_output::Output};

use super::{container, pod_of};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::platform::terminal::{self, RawMode};
use crate::session::Session;
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis exec web-1 -- cat /etc/hosts
  trellis exec -it deploy/web -- sh
  tar c src | trellis exec -i web-1 -c app -- tar x -C /srv";

/// Messages on their way to the server; stdin is not read faster than it is sent.
const QUEUE: usize = 8;

/// Arguments of `exec`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// POD or TYPE/NAME
    #[arg(value_name = "POD|TYPE/NAME")]
    target: String,
    /// Container name [default: the Pod's default container]
    #[arg(short, long)]
    container: Option<String>,
    /// Pass stdin to the container
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a terminal; needs -i
    #[arg(short = 't', long)]
    tty: bool,
    /// Command and arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Whether the command gets a terminal. Not without stdin: nobody would read ours, whose Ctrl-C is mere input then.
pub(crate) fn gets_terminal((stdin, tty): (bool, bool), stdin_is_terminal: bool) -> bool {
    let wanted = tty && stdin;
    if wanted && terminal::is_emulated() {
        eprintln!("Unable to use a TTY - {}", terminal::USE_A_CONSOLE);
        return false;
    }
    if wanted && !stdin_is_terminal {
        eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
    }
    wanted && stdin_is_terminal
}

/// Runs the command.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (kind, name) = target::one(&session, &args.target, Kind::POD).await?;
    let pod = pod_of(&session, kind, &name).await?;
    let container = container::meant(&pod, args.container.as_deref())?;
    in_container(&session, &pod, container, args.command, (args.stdin, args.tty)).await
}

/// Runs a command in a container, with our stdin and a terminal if they are wanted; its exit code is ours.
async fn in_container(
    session: &Session,
    pod: &Pod,
    container: String,
    command: Vec<String>,
    (stdin, tty): (bool, bool),
) -> Result<(), CliError> {
    let tty = gets_terminal((stdin, tty), io::stdin().is_terminal());
    let start = ExecStart { container, command, stdin, tty, ..start_in(pod) };
    exit_with(interact(session, start).await?)
}

/// The first message of a stream to this Pod.
pub(crate) fn start_in(pod: &Pod) -> ExecStart {
    ExecStart { namespace: pod.namespace().to_owned(), pod: pod.name().to_owned(), ..ExecStart::default() }
}

/// Makes a remote exit code this program's.
pub(crate) fn exit_with(code: i32) -> Result<(), CliError> {
    match u8::try_from(code) {
        Ok(0) => Ok(()),
        Ok(c) => Err(CliError::Exit(c)),
        Err(_) => Err(CliError::Exit(1)),
    }
}

/// Connects this program's stdin, stdout and terminal to a remote process, and returns its exit code.
pub(crate) async fn interact(session: &Session, mut start: ExecStart) -> Result<i32, CliError> {
    let tty = start.tty;
    start.size = if tty { terminal::size() } else { None };
    let mut print = output::write;
    let input = start.stdin.then(own_input).transpose().map_err(CliError::local)?;
    let conversation = converse(session, start, input, &mut print);
    if !tty {
        return conversation.await;
    }
    let ending = terminal::ending_signal().map_err(CliError::local)?;
    // Dropping the conversation restores the terminal.
    tokio::select! {
        code = conversation => code,
        signalled = ending => Err(CliError::Exit(signalled)),
    }
}

/// What a command reads.
pub(crate) type Input = Box<dyn Read + Send>;

/// The standard library's handle takes a descriptor that is not open for reading for an empty one.
#[cfg(unix)]
fn own_input() -> io::Result<Input> {
    let descriptor = std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned()?;
    Ok(Box::new(std::fs::File::from(descriptor)))
}

#[cfg(not(unix))]
fn own_input() -> io::Result<Input> {
    Ok(Box::new(io::stdin()))
}

/// Runs `start.command`, or attaches if it is empty, and returns the exit code. Remote stderr goes to ours.
pub(crate) async fn converse(
    session: &Session,
    start: ExecStart,
    input: Option<Input>,
    output: &mut dyn FnMut(&[u8]) -> Result<(), CliError>,
) -> Result<i32, CliError> {
    crate::platform::retain_freed_buffers();
    let (tty, attaches) = (start.tty, start.command.is_empty());
    let (tx, rx) = mpsc::channel(QUEUE);
    let message = |i: Sent| ExecInput { input: Some(i) };
    // The stream cannot be resumed, so it must survive a slow network.
    let conn = session.conn()?.for_bulk();
    tx.send(message(Sent::Start(start))).await.map_err(CliError::local)?;
    // A stream of input cannot be sent twice, so this call is made once; a first call has made
    // sure that a member answers.
    let (mut pods, requests) = (conn.pods(), ReceiverStream::new(rx));
    let mut replies = if attaches { pods.attach(requests).await? } else { pods.exec(requests).await? }.into_inner();
    let raw = if tty { RawMode::enter().ok() } else { None };
    let read_error = Arc::new(OnceLock::new());
    if let Some(input) = input {
        let tx = tx.clone();
        let read_error = Arc::clone(&read_error);
        std::thread::spawn(move || pump(input, tty, &tx, &read_error));
    }
    if tty {
        tokio::spawn(pump_size(tx.clone()));
    }
    let mut code = None;
    while let Some(reply) = replies.message().await.map_err(interrupted)? {
        match reply.output {
            Some(Output::Stdout(data)) => output(&data)?,
            Some(Output::Stderr(data)) => output::write_stderr(&data),
            Some(Output::ExitCode(c)) => {
                code = Some(c);
                break;
            }
            None => {}
        }
    }
    drop(raw);
    drop(tx);
    if let Some(error) = read_error.get() {
        return Err(CliError::Local(format!("cannot read the input, so the process got only part of it: {error}")));
    }
    code.ok_or_else(|| CliError::Local("the connection closed before the process exited".into()))
}

/// A status with a source comes from the connection, and not from the server.
fn interrupted(status: tonic::Status) -> CliError {
    if std::error::Error::source(&status).is_none() {
        return status.into();
    }
    CliError::Local(format!("the connection was lost, and the process may still be running ({})", status.message()))
}

/// Reads on a thread of its own: a read of stdin cannot be cancelled, and the process must end
/// without it. A failed read ends the input, and is in `read_error` before the process can notice that.
fn pump(mut from: Input, tty: bool, tx: &mpsc::Sender<ExecInput>, read_error: &OnceLock<io::Error>) {
    let mut buffer = vec![0; STREAM_CHUNK_BYTES];
    loop {
        let input = match from.read(&mut buffer) {
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
            // The standard library reads Ctrl-Z on a console as the end of the input.
            Ok(0) if tty && cfg!(windows) => Sent::Stdin(b"\x1a"[..].into()),
            // A terminal that is closed reports an error.
            Err(error) if !tty => {
                read_error.get_or_init(|| error);
                Sent::StdinEof(true)
            }
            Ok(0) | Err(_) => Sent::StdinEof(true),
            Ok(n) => Sent::Stdin(buffer[..n].to_vec().into()),
        };
        let last = matches!(input, Sent::StdinEof(_));
        if tx.blocking_send(ExecInput { input: Some(input) }).is_err() || last {
            return;
        }
    }
}

async fn pump_size(tx: mpsc::Sender<ExecInput>) {
    let Ok(mut resizes) = terminal::resizes() else { return };
    let mut sent = None;
    loop {
        // Once at first: it may have changed since the start message.
        if let Some(size) = terminal::size()
            && sent.replace(size) != Some(size)
            && tx.send(ExecInput { input: Some(Sent::Resize(size)) }).await.is_err()
        {
            return;
        }
        if resizes.next().await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use clap::Parser;
    use rustix::process::{Signal, getpid, kill_process};

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn input_that_cannot_be_read_is_not_taken_for_empty() {
        let (tx, mut rx) = mpsc::channel(QUEUE);
        let read_error = OnceLock::new();
        pump(Box::new(std::fs::File::open("/").unwrap()), false, &tx, &read_error);
        assert_eq!(read_error.get().map(io::Error::kind), Some(io::ErrorKind::IsADirectory));
        assert_eq!(rx.try_recv().unwrap().input, Some(Sent::StdinEof(true)));
    }

    #[test]
    fn a_terminal_needs_stdin() {
        for (flags, stdin_is_terminal, tty) in
            [("-it", true, true), ("-t", true, false), ("-i", true, false), ("-it", false, false), ("-t", false, false)]
        {
            let args = P::parse_from(["x", "web-1", flags, "--", "sh"]).a;
            assert_eq!(gets_terminal((args.stdin, args.tty), stdin_is_terminal), tty, "{flags} {stdin_is_terminal}");
        }
    }

    #[tokio::test]
    async fn a_signal_is_waited_for_and_ends_nothing_by_itself() {
        for (sent, code) in [(Signal::TERM, 143), (Signal::HUP, 129)] {
            let ending = terminal::ending_signal().unwrap();
            kill_process(getpid(), sent).unwrap();
            assert_eq!(ending.await, code);
        }
    }
}
