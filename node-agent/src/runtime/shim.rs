//! One Pod's shim, from the async side: requests run on blocking threads with the protocol's own
//! client; the event stream, which waits for days, has an async socket instead of a thread.
use super::program::ShimProgram;
use crate::volume::propagation::{self, PropagationError};
use jiff::Timestamp;
use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    time::Instant,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};
use trellis_pod_machine::event::Exit as PodExit;
use trellis_shim_protocol::{
    Client, ClientError, ContainerState, CreateContainer, Event, Exec, Exit, Moment, Reply, Request, SandboxConfig,
    SandboxState,
    attach::Attach,
    codec::{CodecError, Decoder, encode},
    launch::{LaunchError, launch},
    offered_versions,
    userns::IdRange,
};

/// Label of a container that holds its name in the Pod.
pub(crate) const LABEL_NAME: &str = "trellis.container";
/// Label of a container that holds which start of it this is.
pub(crate) const LABEL_ATTEMPT: &str = "trellis.attempt";
/// Label: the signal's number.
const LABEL_STOP_SIGNAL: &str = "trellis.stop-signal";

/// Why something could not be done through a shim.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    /// It did not start.
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// A request failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A mount of the container cannot be made Bidirectional.
    #[error(transparent)]
    Propagation(#[from] PropagationError),
    /// Its event stream broke.
    #[error("event stream of the shim at {path}: {source}")]
    Stream {
        /// The socket.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Its event stream carries something else.
    #[error("event stream of the shim at {path}: {source}")]
    Codec {
        /// The socket.
        path: PathBuf,
        /// Why.
        source: CodecError,
    },
    /// The agent is going down.
    #[error("interrupted: the node agent is shutting down")]
    Ending,
}

impl ShimError {
    /// No shim runs behind the socket.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, Self::Client(e) if e.is_gone())
    }

    /// The shim lives, and no version of the protocol is common.
    pub(crate) fn is_other_version(&self) -> bool {
        matches!(self, Self::Client(ClientError::OtherVersion { .. }))
    }
}

/// A shim's socket.
#[derive(Clone, Debug)]
pub struct Shim {
    socket: PathBuf,
}

impl Shim {
    /// The shim whose folder is `dir`; it may or may not run.
    pub fn at(dir: &Path) -> Self {
        Self { socket: dir.join(trellis_shim_protocol::SOCKET) }
    }

    /// What it has written down, for whoever finds it dead.
    pub(crate) fn state_file(&self) -> PathBuf {
        self.socket.with_file_name(trellis_shim_protocol::STATE)
    }

    /// Starts one. With `ids`, the Pod gets a user namespace.
    pub(crate) async fn launch(
        program: &ShimProgram,
        config: SandboxConfig,
        ids: Option<IdRange>,
    ) -> Result<Self, ShimError> {
        let shim = Self { socket: config.socket() };
        let program = program.clone();
        let started = tokio::task::spawn_blocking(move || {
            let sealed = program.sealed();
            launch(program.path(), sealed.as_ref().map(AsFd::as_fd), &config, ids).map(drop)
        });
        started.await.map_err(|_| ShimError::Ending)??;
        Ok(shim)
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Client) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<T, ShimError> {
        let socket = self.socket.clone();
        let done = tokio::task::spawn_blocking(move || work(&mut Client::connect(&socket)?));
        Ok(done.await.map_err(|_| ShimError::Ending)??)
    }

    /// What it holds.
    pub async fn state(&self) -> Result<SandboxState, ShimError> {
        self.run(Client::state).await
    }

    /// The Pod's network namespace, and an rtnetlink socket in it.
    pub async fn netns(&self) -> Result<(OwnedFd, OwnedFd), ShimError> {
        self.run(Client::netns).await
    }

    /// Makes a container and lets it run.
    pub(crate) async fn create_and_start(&self, create: CreateContainer) -> Result<ContainerState, ShimError> {
        let socket = self.socket.clone();
        let started = tokio::task::spawn_blocking(move || -> Result<_, ShimError> {
            let (id, shared) = (create.id.clone(), propagation::requested(&create)?);
            let mut client = Client::connect(&socket)?;
            let start = || -> Result<_, ShimError> {
                let state = client.create(create)?;
                propagation::install(&shared, state.host_pid)?;
                client.start(&id)?;
                Ok(state)
            };
            let mut state = start().inspect_err(|_| delete_half(&socket, &id))?;
            if state.started_at.is_none() {
                let now = Timestamp::now().as_nanosecond();
                state.started_at = Some(Moment { wall_nanos: u64::try_from(now).unwrap_or(0), ..Moment::default() });
            }
            Ok(state)
        });
        started.await.map_err(|_| ShimError::Ending)?
    }

    /// Has all containers killed at `deadline`, unless this is called again before.
    pub(crate) async fn set_stop_deadline(&self, deadline: Instant) -> Result<(), ShimError> {
        self.run(move |c| {
            let left = deadline.saturating_duration_since(Instant::now());
            c.set_stop_deadline(Some(u64::try_from(left.as_millis()).unwrap_or(0)))
        })
        .await
    }

    /// Signals a container.
    pub async fn signal(&self, id: String, signal: i32, all: bool) -> Result<(), ShimError> {
        self.run(move |c| c.signal(&id, signal, all)).await
    }

    /// Removes a container. Its writable layer is left to the caller: the shim has one thread, and the
    /// output of the Pod's other containers would wait while it removes many files.
    pub async fn delete(&self, id: String) -> Result<(), ShimError> {
        self.run(move |c| c.delete(&id, false)).await
    }

    /// Runs a process without terminal.
    pub async fn exec(&self, exec: Exec, stdio: [OwnedFd; 3]) -> Result<u64, ShimError> {
        self.run(move |c| {
            let [i, o, e] = &stdio;
            c.exec(exec, [i.as_fd(), o.as_fd(), e.as_fd()])
        })
        .await
    }

    /// Runs a process on a terminal.
    pub(crate) async fn exec_tty(&self, exec: Exec) -> Result<(u64, OwnedFd), ShimError> {
        self.run(move |c| c.exec_tty(exec)).await
    }

    /// Attaches two pipes to a container's output. Returns its stdin or terminal, if there is one.
    pub async fn attach(&self, attach: Attach, output: [OwnedFd; 2]) -> Result<Option<OwnedFd>, ShimError> {
        self.run(move |c| c.attach(&attach, output.each_ref().map(AsFd::as_fd))).await
    }

    /// Asks for a container's exit now, so that the answer arrives even if the container is deleted soon after.
    pub(crate) async fn subscribe_to_exit(&self, id: String) -> Result<Stream, ShimError> {
        self.open(&Request::Wait { id }).await
    }

    /// Signals an exec'd process.
    pub(crate) async fn signal_exec(&self, exec_id: u64, signal: i32) -> Result<(), ShimError> {
        self.run(move |c| c.signal_exec(exec_id, signal)).await
    }

    /// Ends the Pod: everything in it is killed. A shim that is gone is fine.
    pub async fn shutdown(&self) -> Result<(), ShimError> {
        let socket = self.socket.clone();
        let done = tokio::task::spawn_blocking(move || Client::connect(&socket)?.shutdown());
        match done.await.map_err(|_| ShimError::Ending)? {
            Err(e) if e.is_gone() => Ok(()),
            other => Ok(other?),
        }
    }

    /// Awaits the end of an exec'd process without occupying a thread.
    pub(crate) async fn wait_exec(&self, exec_id: u64) -> Result<Exit, ShimError> {
        self.open(&Request::WaitExec { exec_id }).await?.exit().await
    }

    /// The events after `after`.
    pub async fn events(&self, after: u64) -> Result<Stream, ShimError> {
        self.open(&Request::Events { after }).await
    }

    async fn open(&self, request: &Request) -> Result<Stream, ShimError> {
        let path = self.socket.clone();
        let io = |source| ShimError::Stream { path: path.clone(), source };
        let codec = |source| ShimError::Codec { path: path.clone(), source };
        let mut socket = UnixStream::connect(&path).await.map_err(io)?;
        let hello = encode(&Request::Hello { versions: offered_versions() }).map_err(codec)?;
        socket.write_all(&hello).await.map_err(io)?;
        let mut stream = Stream { socket, decoder: Decoder::default(), path: path.clone() };
        match stream.next().await? {
            Some(Reply::Hello { .. }) => {}
            Some(Reply::Error { code, message }) => return Err(ClientError::Refused { code, message }.into()),
            _ => return Err(stream.broken(io::ErrorKind::UnexpectedEof.into())),
        }
        let bytes = encode(request).map_err(codec)?;
        stream.socket.write_all(&bytes).await.map_err(io)?;
        Ok(stream)
    }
}

/// Half a container helps nobody, and one whose making was given up must not be there later: its id
/// is never used again. On a connection of its own: an answer may be due on the one that failed.
fn delete_half(socket: &Path, id: &str) {
    match Client::connect(socket).and_then(|mut c| c.delete(id, true)) {
        Err(error) if !error.is_gone() => {
            tracing::warn!(%id, %error, "cannot delete a container that did not start");
        }
        _ => {}
    }
}

/// A connection on which answers arrive by themselves.
#[derive(Debug)]
pub struct Stream {
    socket: UnixStream,
    decoder: Decoder<Reply>,
    path: PathBuf,
}

impl Stream {
    /// The next answer; `None` when the shim has closed: it is shut down or dead.
    async fn next(&mut self) -> Result<Option<Reply>, ShimError> {
        loop {
            let frame = self.decoder.next_frame();
            if let Some(reply) = frame.map_err(|source| ShimError::Codec { path: self.path.clone(), source })? {
                return Ok(Some(reply));
            }
            let mut buffer = [0; 2048];
            match self.socket.read(&mut buffer).await {
                Ok(0) => return Ok(None),
                Ok(n) => self.decoder.feed(&buffer[..n]),
                Err(source) => return Err(self.broken(source)),
            }
        }
    }

    /// The answer to a wait request.
    pub async fn exit(mut self) -> Result<Exit, ShimError> {
        match self.next().await? {
            Some(Reply::Exited(exit)) => Ok(exit),
            Some(Reply::Error { code, message }) => Err(ClientError::Refused { code, message }.into()),
            _ => Err(self.broken(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// The next event; `None` when the shim is gone.
    pub(crate) async fn next_event(&mut self) -> Result<Option<Event>, ShimError> {
        match self.next().await? {
            Some(Reply::Event(event)) => Ok(Some(event)),
            Some(Reply::Error { code, message }) => Err(ClientError::Refused { code, message }.into()),
            Some(_) => Err(self.broken(io::ErrorKind::InvalidData.into())),
            None => Ok(None),
        }
    }

    fn broken(&self, source: io::Error) -> ShimError {
        ShimError::Stream { path: self.path.clone(), source }
    }
}

/// A shim's moment as wall time.
pub(crate) fn wall(at: Moment) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(at.wall_nanos)).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// A shim's exit in the Pod machine's words; the message is read elsewhere.
pub fn exit(exit: &Exit, started: Option<Moment>, message: String) -> PodExit {
    PodExit {
        code: exit.code,
        signal: exit.signal,
        oom_killed: exit.oom_killed,
        started: started.map(wall),
        finished: wall(exit.at),
        message,
    }
}

/// The container's name and attempt, as its labels say.
pub fn labels(state: &ContainerState) -> Option<(String, u32)> {
    let get = |name: &str| state.labels.get(name);
    Some((get(LABEL_NAME)?.clone(), get(LABEL_ATTEMPT)?.parse().ok()?))
}

/// Labels for a new container; by `stop_signal` it is asked to end when the agent is not there to know.
pub(crate) fn make_labels(name: &str, attempt: u32, stop_signal: i32) -> BTreeMap<String, String> {
    let (attempt, signal) = (attempt.to_string(), stop_signal.to_string());
    [(LABEL_NAME, name.to_owned()), (LABEL_ATTEMPT, attempt), (LABEL_STOP_SIGNAL, signal)]
        .map(|(label, value)| (label.to_owned(), value))
        .into()
}

/// By which signal it is asked to end.
pub(crate) fn stop_signal(state: &ContainerState) -> i32 {
    let label = state.labels.get(LABEL_STOP_SIGNAL).and_then(|signal| signal.parse().ok());
    label.unwrap_or(rustix::process::Signal::TERM.as_raw())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::runtime::fake_shim::{hello, serve};
    use std::sync::{Arc, Mutex};
    use trellis_shim_protocol::{ErrorCode, LogConfig, Rootfs};

    #[tokio::test]
    async fn what_was_not_made_is_deleted_whatever_has_become_of_it() {
        let dir = tempfile::tempdir().unwrap();
        let asked = Arc::new(Mutex::new(Vec::new()));
        let told = Arc::clone(&asked);
        serve(dir.path(), move |request| match request {
            Request::Hello { .. } => hello(),
            Request::CreateContainer(_) => {
                Reply::Error { code: ErrorCode::Failed, message: "it took longer than 60 s".to_owned() }
            }
            Request::DeleteContainer { id, remove_upper } => {
                told.lock().unwrap().push((id.clone(), *remove_upper));
                Reply::Done
            }
            other => panic!("{other:?}"),
        });
        let create = CreateContainer {
            id: "a.0.x".to_owned(),
            labels: BTreeMap::new(),
            rootfs: Rootfs::Path { path: "/".into() },
            spec: serde_json::Value::Null,
            cgroup_namespace: false,
            log: LogConfig::file("/dev/null"),
            stdin: false,
            sub_paths: Vec::new(),
            writable: Vec::new(),
        };
        let error = Shim::at(dir.path()).create_and_start(create).await.unwrap_err();
        assert_eq!(error.to_string(), "it took longer than 60 s");
        assert_eq!(*asked.lock().unwrap(), [("a.0.x".to_owned(), true)]);
        Shim::at(dir.path()).delete("b.0.x".to_owned()).await.unwrap();
        assert_eq!(asked.lock().unwrap()[1], ("b.0.x".to_owned(), false), "a large layer would hold up the shim");
    }
}
