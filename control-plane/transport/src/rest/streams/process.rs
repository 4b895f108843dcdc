//! `pods/exec` and `pods/attach`: the channel protocol.

use std::collections::HashMap;
use std::future::{pending, ready};
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use trellis_base::agents::streams::{self, Messages, Process};
use trellis_base::agents::{PodAgent, container};
use trellis_model::ephemeral::any_container;
use trellis_proto::api::{ExecInput, ExecStart, TerminalSize, exec_input, exec_output::Output};
use trellis_proto::client;

use super::channel::{self, Address, Input, Reader, Writer};
use super::spdy;
use super::upgrade::{Link, Upgrade};
use crate::rest::{Error, Request, Response, Result, Route, State};

/// How much output waits while the command is behind with its input.
const MAX_HELD_BYTES: usize = 1 << 20;
const V4: &str = "v4.channel.k8s.io";
const V5: &str = "v5.channel.k8s.io";
const WEBSOCKET_PROTOCOLS: [&str; 6] =
    [V5, V4, "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io", ""];
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// How long a SPDY client has to open its streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a command waits for its terminal's size, which kubectl sends as soon as it is connected.
const SIZE_TIMEOUT: Duration = Duration::from_millis(250);
/// Limit of one terminal size in JSON.
const MAX_SIZE_BYTES: usize = 1_024;

pub(super) async fn serve(state: &State, request: Request, route: &Route, process: Process) -> Result<Response> {
    let query = &request.query;
    let (stdin, tty) = (query.flag("stdin"), query.flag("tty"));
    let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr") && !tty);
    let command: Vec<String> = query.all("command").map(str::to_owned).collect();
    let agent = state.agents.of_pod(&route.namespace, &route.name, client::bulk_channel).await?;
    let container = container(&agent.pod, query.text("container"))?;
    if !(stdin || stdout || stderr) {
        return Err(Error::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    if process == Process::Exec && command.is_empty() {
        return Err(Error::bad_request("you must specify at least 1 command"));
    }
    let mut upgrade = Upgrade::negotiate(&request, &WEBSOCKET_PROTOCOLS, V4)?;
    let (namespace, pod) = (route.namespace.clone(), route.name.clone());
    tracing::info!(caller = %request.caller, %namespace, %pod, %container, node = %agent.node, "{}", route.subresource);
    let start = ExecStart { namespace, pod, container, command, stdin, tty, ..ExecStart::default() };
    let json_status = upgrade.protocol.starts_with('v');
    upgrade.status_channel = json_status.then_some(STATUS);
    // client-go, and so kubectl, stays until the command has ended.
    let is_client_go = request.header("user-agent").is_some_and(|agent| agent.contains(" kubernetes/"));
    upgrade.max_held_bytes = if is_client_go { 0 } else { MAX_HELD_BYTES };
    let session = Session { agent, process, start, stdout, stderr, json_status };
    Ok(if upgrade.is_spdy() {
        upgrade.accept(state, |link| {
            let gone = link.gone.clone();
            spdy::serve(link, |streams| session.over_spdy(streams, gone))
        })
    } else {
        upgrade.accept(state, |link| session.over_websocket(link))
    })
}

struct Session {
    agent: PodAgent,
    process: Process,
    start: ExecStart,
    stdout: bool,
    stderr: bool,
    /// Before version 4, only a failure is reported, and as text.
    json_status: bool,
}

/// The streams that the client asked for.
struct Stdio {
    stdin: Option<Reader>,
    resize: Option<Reader>,
    stdout: Option<Writer>,
    stderr: Option<Writer>,
    status: Writer,
}

impl Session {
    async fn over_websocket(self, link: Link) {
        let writer = |channel| Writer::new(&link.outgoing, Address::WebSocket(channel));
        let ((to_stdin, stdin), (to_resize, resize)) = (channel::inbound(), channel::inbound());
        let stdio = Stdio {
            stdin: self.start.stdin.then_some(stdin),
            resize: self.start.tty.then_some(resize),
            stdout: self.stdout.then(|| writer(STDOUT)),
            stderr: self.stderr.then(|| writer(STDERR)),
            status: writer(STATUS),
        };
        // An empty message on the first output channel tells the client that it is connected.
        let first = [(self.stdout, STDOUT), (self.stderr, STDERR)].into_iter().find(|(wanted, _)| *wanted);
        drop(link.outgoing.send(vec![first.map_or(STATUS, |(_, channel)| channel)].into()).await);
        let demultiplex =
            async { channel::demultiplex(link.incoming, &[(STDIN, to_stdin), (RESIZE, to_resize)]).await };
        tokio::select! {
            () = self.run(stdio, link.gone) => {}
            () = demultiplex.then(|()| pending()) => {}
        }
    }

    async fn over_spdy(self, streams: mpsc::Receiver<spdy::Stream>, gone: CancellationToken) {
        match tokio::time::timeout(OPEN_TIMEOUT, self.accept(streams)).await {
            Ok(Some(stdio)) => self.run(stdio, gone).await,
            Ok(None) | Err(_) => tracing::warn!(pod = %self.start.pod, "a SPDY client did not open its streams"),
        }
    }

    async fn accept(&self, mut streams: mpsc::Receiver<spdy::Stream>) -> Option<Stdio> {
        let ExecStart { stdin, tty, .. } = self.start;
        let all =
            [("error", true), ("stdin", stdin), ("stdout", self.stdout), ("stderr", self.stderr), ("resize", tty)];
        let expected: Vec<&str> = all.into_iter().filter_map(|(name, wanted)| wanted.then_some(name)).collect();
        let mut open = HashMap::new();
        while open.len() < expected.len() {
            let stream = streams.recv().await?;
            if let Some(name) = expected.iter().find(|name| **name == stream.header("streamtype")) {
                open.insert(*name, stream);
            }
        }
        Some(Stdio {
            stdin: open.remove("stdin").map(|stream| stream.reader),
            resize: open.remove("resize").map(|stream| stream.reader),
            stdout: open.remove("stdout").map(|stream| stream.writer),
            stderr: open.remove("stderr").map(|stream| stream.writer),
            status: open.remove("error")?.writer,
        })
    }

    async fn run(self, mut stdio: Stdio, gone: CancellationToken) {
        let (process, json_status) = (self.process, self.json_status);
        let status = match self.exit_code(&mut stdio, gone).await {
            Ok(None) => return,
            // As in Kubernetes, the container's exit code is not the result of attaching to it.
            Ok(Some(code)) if code == 0 || process == Process::Attach => json!({"metadata": {}, "status": "Success"}),
            Ok(Some(code)) => failed_with(code),
            Err(error) => error.status(),
        };
        if json_status {
            stdio.status.write(status.to_string().as_bytes()).await;
        } else if let Some(message) = status["message"].as_str() {
            stdio.status.write(message.as_bytes()).await;
        }
        for writer in [stdio.stdout, stdio.stderr, Some(stdio.status)].into_iter().flatten() {
            writer.finish().await;
        }
    }

    fn container_has_stdin(&self) -> bool {
        let container = self.agent.pod.spec.as_ref().and_then(|spec| any_container(spec, &self.start.container));
        container.is_some_and(|container| container.stdin == Some(true))
    }

    /// `None` if the client has left, and the process has got all its input.
    async fn exit_code(mut self, stdio: &mut Stdio, gone: CancellationToken) -> Result<Option<i32>> {
        let mut sizes = sizes(stream::iter(stdio.resize.take()).flatten());
        if self.process == Process::Exec {
            self.start.size = tokio::time::timeout(SIZE_TIMEOUT, sizes.next()).await.ok().flatten();
        }
        // As in Kubernetes, `attach -i` to a container without stdin shows its output and discards the input.
        self.start.stdin &= self.process == Process::Exec || self.container_has_stdin();
        let takes_input = self.start.stdin;
        let stdin = stream::iter(stdio.stdin.take()).flatten().filter(move |_| ready(takes_input)).map(stdin_message);
        let rest = stream::select(stdin, sizes.map(exec_input::Input::Resize));
        let message = |input| ExecInput { input: Some(input) };
        let flush = gone.cancelled_owned().map(|()| streams::FLUSH).into_stream();
        let input = Messages::new(message(exec_input::Input::Start(self.start)), rest.map(message).chain(flush));
        let mut call = streams::process(self.agent, self.process, input).await?;
        while let Some(message) = call.message().await? {
            match (message.output, &stdio.stdout, &stdio.stderr) {
                (Some(Output::Stdout(data)), Some(writer), _) | (Some(Output::Stderr(data)), _, Some(writer)) => {
                    writer.write(&data).await;
                }
                (Some(Output::ExitCode(code)), ..) => return Ok(Some(code)),
                (None, ..) => return Ok(None),
                _ => {}
            }
        }
        Err(Error::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", "the node agent sent no exit code"))
    }
}

fn stdin_message(input: Input) -> exec_input::Input {
    match input {
        Input::Data(data) => exec_input::Input::Stdin(data),
        Input::End => exec_input::Input::StdinEof(true),
    }
}

fn failed_with(code: i32) -> Value {
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("command terminated with non-zero exit code: {code}"),
        "reason": "NonZeroExitCode",
        "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
    })
}

/// The terminal sizes in a stream of JSON objects, which may be split anywhere. Invalid ones are skipped.
fn sizes(input: impl Stream<Item = Input>) -> impl Stream<Item = TerminalSize> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Size {
        #[serde(alias = "width")]
        width: u16,
        #[serde(alias = "height")]
        height: u16,
    }
    let mut text = Vec::new();
    input.flat_map(move |input| {
        let mut sizes = Vec::new();
        let Input::Data(data) = input else { return stream::iter(sizes) };
        for part in data.split_inclusive(|byte| *byte == b'}') {
            text.extend_from_slice(part);
            if part.ends_with(b"}") || text.len() > MAX_SIZE_BYTES {
                let size = serde_json::from_slice::<Size>(&std::mem::take(&mut text));
                sizes.extend(size.map(|size| TerminalSize { rows: size.height.into(), columns: size.width.into() }));
            }
        }
        stream::iter(sizes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn terminal_sizes_are_read_across_messages() {
        let parts = [r#"{"Width":80,"Hei"#, "ght\":24}\n{\"Width\":-1}", r#"{"Width":100,"Height":30}"#];
        let input = stream::iter(parts.map(|part| Input::Data(part.into())));
        let read: Vec<_> = sizes(input).map(|size| (size.columns, size.rows)).collect().await;
        assert_eq!(read, [(80, 24), (100, 30)]);
    }
}
