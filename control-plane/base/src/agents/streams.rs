//! Streaming calls to the agent of a Pod's node.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use tokio_util::sync::DropGuard;
use tonic::Streaming;
use tonic::metadata::MetadataValue;
use trellis_proto::api::pods_client::PodsClient;
use trellis_proto::api::{ExecInput, ExecOutput, PortForwardData, PortForwardStart};
use trellis_proto::ports;

use super::{AgentError, AgentLease, Agents, PodAgent, breakable};

type Result<T> = std::result::Result<T, AgentError>;

/// An agent answers this with an empty output once it has written all earlier input to the process. Breaking the call
/// off before that can lose input. Agents before 0.8 do not answer.
pub const FLUSH: ExecInput = ExecInput { input: None };
/// How long a process has to read the rest of its input after its client has left.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// What a client sent on a stream. A stream that stops without [`Input::End`] was broken off.
#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    Data(Bytes),
    End,
}

/// The input of a call. It never ends, because that would tell the agent that the client has sent everything.
pub struct Messages<T>(BoxStream<'static, T>);

impl<T: Send + 'static> Messages<T> {
    pub fn new(first: T, rest: impl Stream<Item = T> + Send + 'static) -> Self {
        Self(stream::iter([first]).chain(rest).chain(stream::pending()).boxed())
    }
}

impl<T> Stream for Messages<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_next_unpin(cx)
    }
}

/// An agent's output. Dropping it breaks the call off, which kills an exec's process.
pub struct Call<T> {
    node: String,
    output: Streaming<T>,
    _guard: DropGuard,
}

impl<T> Call<T> {
    pub async fn message(&mut self) -> Result<Option<T>> {
        self.output.message().await.map_err(|status| AgentError::of_newer_call(&self.node, status))
    }
}

/// A [`Call`] that carries a TCP connection to a Pod.
pub struct PortCall {
    call: Call<PortForwardData>,
    lease: AgentLease,
}

impl PortCall {
    pub async fn message(&mut self) -> Result<Option<PortForwardData>> {
        let message = self.call.message().await?;
        if message.as_ref().is_some_and(|message| message.eof) {
            self.lease.allow_reuse();
        }
        Ok(message)
    }
}

/// Which process a stream connects to: a new one, or the container's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    Exec,
    Attach,
}

/// Starts an exec or an attach. `input` begins with the start message.
pub async fn process(agent: PodAgent, process: Process, input: Messages<ExecInput>) -> Result<Call<ExecOutput>> {
    let (channel, guard) = breakable(agent.channel);
    let mut client = PodsClient::new(channel);
    let response = match process {
        Process::Exec => client.exec(input).await,
        Process::Attach => client.attach(input).await,
    };
    let output = response.map_err(|status| AgentError::of_newer_call(&agent.node, status))?.into_inner();
    Ok(Call { node: agent.node, output, _guard: guard })
}

/// A port of a Pod.
#[derive(Debug, Clone)]
pub struct Port {
    pub namespace: String,
    pub pod: String,
    pub number: u16,
    /// Whether a program that listens only on the Pod's loopback interface may be reached.
    pub loopback: bool,
}

/// Opens a TCP connection to a Pod and sends `input` to it.
pub async fn connect(
    agents: &Agents,
    port: Port,
    input: impl Stream<Item = Input> + Send + 'static,
) -> Result<PortCall> {
    let (agent, lease) = agents.of_pod_pooled(&port.namespace, &port.pod).await?;
    let start = PortForwardStart { namespace: port.namespace, pod: port.pod, port: port.number.into() };
    let first = PortForwardData { start: Some(start), ..PortForwardData::default() };
    let rest = input.map(|input| match input {
        Input::Data(data) => PortForwardData { data, ..PortForwardData::default() },
        Input::End => PortForwardData { eof: true, ..PortForwardData::default() },
    });
    let mut request = tonic::Request::new(Messages::new(first, rest));
    if !port.loopback {
        request.metadata_mut().insert(ports::POD_ADDRESS_ONLY, MetadataValue::from_static("true"));
    }
    let (channel, guard) = breakable(agent.channel);
    let response = PodsClient::new(channel.holding(&lease)).port_forward(request).await;
    let output = response.map_err(|status| AgentError::of_newer_call(&agent.node, status))?.into_inner();
    Ok(PortCall { call: Call { node: agent.node, output, _guard: guard }, lease })
}
