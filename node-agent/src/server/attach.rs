//! Attach: connects a stream to a running container's stdio. The container keeps running when the caller leaves.
use super::{
    exec::{next_input, nonblocking, read_start, receiver, refused, resize, watched, write_all},
    service::{Service, container},
};
use crate::runtime::shim::{Shim, ShimError};
use bytes::Bytes;
use std::{os::fd::OwnedFd, time::Duration};
use tokio::{
    io::{AsyncReadExt, unix::AsyncFd},
    net::unix::pipe,
    sync::mpsc::Sender,
};
use tonic::{Status, Streaming};
use trellis_model::k8s_openapi::api::core::v1::{Container, Pod};
use trellis_proto::api::{ExecInput, ExecOutput, exec_input::Input, exec_output::Output};
use trellis_shim_protocol::{ErrorCode, attach::Attach};

const CHUNK_BYTES: usize = 32 * 1024;
/// How long output is still forwarded after the end of input has detached the caller.
const LINGER: Duration = Duration::from_millis(500);
/// The shim reports an exit right after it closes the pipes. If it does not, it dropped a stalled caller.
const EXIT_WITHIN: Duration = Duration::from_secs(10);

type Tx = Sender<Result<ExecOutput, Status>>;

/// What the container and the caller agreed on.
#[derive(Clone, Copy)]
struct Mode {
    stdin: bool,
    stdin_once: bool,
    tty: bool,
}

/// Attaches, and forwards the streams in a task.
pub(crate) async fn begin(service: &Service, mut input: Streaming<ExecInput>, tx: Tx) -> Result<(), Status> {
    let start = read_start(&mut input).await?;
    let view = service.pod(&start.namespace, &start.pod)?;
    let found = container(&view, &start.container)?;
    let fail = |why: &str| refused(format!("cannot attach to container {} of pod {}: {why}", found.name, start.pod));
    let spec = spec_of(&view.pod, &found.name).filter(|_| found.running && !found.id.is_empty());
    let spec = spec.ok_or_else(|| fail("it is not running"))?;
    if start.stdin && spec.stdin != Some(true) {
        return Err(fail("it does not have stdin: true"));
    }
    let mode = Mode { stdin: start.stdin, stdin_once: spec.stdin_once == Some(true), tty: spec.tty == Some(true) };
    let explain = |error: ShimError| match &error {
        ShimError::Client(e) if e.code() == Some(ErrorCode::Unsupported) => {
            fail("the Pod was started by a release without attach; recreate it")
        }
        _ => fail(&error.to_string()),
    };
    let shim = Shim::at(&service.ctx.shim_dir(view.uid()));
    let exit = shim.subscribe_to_exit(found.id.clone()).await.map_err(explain)?;
    let (out, out_write) = std::io::pipe().map_err(refused)?;
    let (err, err_write) = std::io::pipe().map_err(refused)?;
    let (out, err) = (receiver(out.into())?, receiver(err.into())?);
    let mut request = Attach::default();
    request.id = found.id.clone();
    (request.stdin, request.stdin_once, request.replay) = (mode.stdin, mode.stdin_once, start.replay);
    let stdin = match shim.attach(request, [out_write.into(), err_write.into()]).await.map_err(explain)? {
        Some(fd) => Some(watched(nonblocking(fd)?).map_err(refused)?),
        None => None,
    };
    tokio::spawn(async move {
        let output = async {
            tokio::join!(forward(out, &tx, Output::Stdout), forward(err, &tx, Output::Stderr));
            match tokio::time::timeout(EXIT_WITHIN, exit.exit()).await {
                Ok(Ok(exit)) => Ok(exit.code),
                Ok(Err(error)) => Err(Status::unavailable(format!("the container's exit code is unknown: {error}"))),
                Err(_) => Err(Status::resource_exhausted("detached because the output was not read for 30 s")),
            }
        };
        let code = tokio::select! {
            code = output => code,
            () = feed(input, stdin, mode, &tx) => Ok(0),
            () = tx.closed() => return,
        };
        drop(tx.send(code.map(|code| ExecOutput { output: Some(Output::ExitCode(code)) })).await);
    });
    Ok(())
}

fn spec_of(pod: &Pod, name: &str) -> Option<Container> {
    trellis_model::ephemeral::any_container(pod.spec.as_ref()?, name)
}

async fn forward(mut from: pipe::Receiver, tx: &Tx, wrap: fn(Bytes) -> Output) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(n @ 1..) = from.read(&mut buffer).await {
        if tx.send(Ok(ExecOutput { output: Some(wrap(Bytes::copy_from_slice(&buffer[..n]))) })).await.is_err() {
            return;
        }
    }
}

/// Forwards input and terminal sizes. Returns only when the end of input detaches the caller.
async fn feed(mut input: Streaming<ExecInput>, mut to: Option<AsyncFd<OwnedFd>>, mode: Mode, tx: &Tx) {
    while let Some(message) = next_input(&mut input, tx).await {
        let result = match (message, &to) {
            (Input::Stdin(data), Some(to)) if mode.stdin => write_all(to, &data).await,
            (Input::Resize(size), Some(to)) if mode.tty => resize(to, &size),
            // The container's stdin stays open for the next caller.
            (Input::StdinEof(true), _) if !mode.stdin_once => return tokio::time::sleep(LINGER).await,
            // A terminal's end of file is Ctrl-D.
            (Input::StdinEof(true), Some(to)) if mode.tty && mode.stdin => write_all(to, &[4]).await,
            (Input::StdinEof(true), _) => {
                to = None;
                Ok(())
            }
            _ => Ok(()),
        };
        if result.is_err() {
            to = None;
        }
    }
    drop(to);
    std::future::pending().await
}
