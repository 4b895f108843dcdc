//! The Pods service: streams that end at the node agent. This member looks the Pod up, dials
//! its node's agent, and passes messages through; flow control reaches from end to end, since
//! nothing is read before it can be written on.

use std::pin::Pin;
use std::task::Poll;

use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Target, WriteOptions};
use trellis_base::agents::streams::{DELIVERY_TIMEOUT, FLUSH, Process};
use trellis_model::Resource;
use trellis_proto::api;
use trellis_proto::api::pods_client::PodsClient;
use trellis_proto::api::pods_server::Pods;
use trellis_proto::client;

use super::agents::{Agents, container, explain};
use super::login::{authorized, refuse_nodes};
use super::status::status;
use super::{audited, oversize, proxy};
use crate::limits::Limits;

/// The service.
#[derive(Debug, Clone)]
pub struct PodsService {
    agents: Agents,
    limits: Limits,
}

type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl PodsService {
    /// Reaching agents through `agents`.
    pub fn new(agents: Agents, limits: Limits) -> Self {
        Self { agents, limits }
    }

    async fn authorize(&self, caller: &Caller, subresource: &str, namespace: &str, pod: &str) -> Result<(), Status> {
        let verb = if subresource == "log" { "get" } else { "create" };
        authorized(self.agents.ops(), caller, verb, &Target::new(Resource::Pod, namespace, pod), subresource)
            .await
            .map(drop)
    }

    /// Asks admission webhooks and policies. Returns the options if they have changed them.
    async fn admit(
        &self,
        caller: &Caller,
        subresource: &str,
        pod: Target,
        options: Value,
    ) -> Result<Option<Value>, Status> {
        self.agents
            .ops()
            .admit_connect(caller, &pod, subresource, options, &WriteOptions::default())
            .await
            .map_err(status)
    }

    async fn process_stream(
        &self,
        request: Request<Streaming<api::ExecInput>>,
        process: Process,
    ) -> Result<Response<Boxed<api::ExecOutput>>, Status> {
        let verb = match process {
            Process::Exec => "exec",
            Process::Attach => "attach",
        };
        let (caller, permit) = self.limits.watch(&request)?;
        refuse_nodes(&caller, verb)?;
        let mut input = request.into_inner();
        let first = input.message().await?.and_then(|m| m.input);
        let Some(api::exec_input::Input::Start(mut start)) = first else {
            return Err(missing(&format!("the start of the {verb}")));
        };
        audited::process(&start);
        self.authorize(&caller, verb, &start.namespace, &start.pod).await?;
        // The stream cannot be resumed, so it must survive a busy node.
        let agent = self.agents.of_pod(&start.namespace, &start.pod, client::bulk_channel).await.map_err(status)?;
        start.container = container(&agent.pod, &start.container)?;
        let pod = Target::new(Resource::Pod, &*start.namespace, &*start.pod);
        if let Some(changed) = self.admit(&caller, verb, pod, options(process, &start)).await? {
            start.container = container(&agent.pod, changed["container"].as_str().unwrap_or_default())?;
            start.command = serde_json::from_value(changed["command"].clone()).unwrap_or_default();
            (start.stdin, start.tty) = (changed["stdin"] == true, changed["tty"] == true);
        }
        let api::ExecStart { namespace, pod, container, .. } = &start;
        tracing::info!(%caller, %namespace, %pod, %container, node = %agent.node, "{verb}");
        let first = api::ExecInput { input: Some(api::exec_input::Input::Start(start)) };
        let (channel, guard) = proxy::breakable(agent.channel);
        let (to_caller, output) = mpsc::channel(1);
        let rest = stream::unfold((input, to_caller.downgrade()), |(mut input, to_caller)| async move {
            match input.message().await {
                Ok(message) => return Some((message?, (input, to_caller))),
                Err(error) => drop(to_caller.upgrade()?.send(Err(oversize::named(error))).await),
            }
            None
        });
        let rest = rest.filter(|message| std::future::ready(*message != FLUSH));
        let messages = stream::iter([first]).chain(rest).chain(stream::iter([FLUSH]));
        let mut client = PodsClient::new(channel);
        let answer = match process {
            Process::Exec => client.exec(messages).await,
            Process::Attach => client.attach(messages).await,
        };
        let from = answer.map_err(|e| explain(&agent.node, e))?.into_inner();
        tokio::spawn(relay(pass(agent.node, from, (permit, guard)), to_caller));
        Ok(Response::new(Box::pin(ReceiverStream::new(output))))
    }
}

/// Passes a process' output on. If the caller leaves, keeps the call open until the agent has answered [`FLUSH`].
async fn relay(mut from: Boxed<api::ExecOutput>, to_caller: mpsc::Sender<Result<api::ExecOutput, Status>>) {
    let delivered = Notify::new();
    let forward = async {
        while let Some(message) = from.next().await {
            match message {
                Ok(api::ExecOutput { output: None }) => delivered.notify_one(),
                message => drop(to_caller.send(message).await),
            }
        }
    };
    let abandoned = to_caller.closed().then(|()| tokio::time::timeout(DELIVERY_TIMEOUT, delivered.notified()));
    tokio::select! {
        () = forward => {}
        _ = abandoned => {}
    }
}

/// The object that admission sees.
fn options(process: Process, start: &api::ExecStart) -> Value {
    let mut options = json!({"apiVersion": "v1", "kind": "PodAttachOptions", "container": start.container,
        "stdin": start.stdin, "stdout": true, "stderr": !start.tty, "tty": start.tty});
    if process == Process::Exec {
        options["kind"] = "PodExecOptions".into();
        options["command"] = start.command.clone().into();
    }
    options
}

/// Passes the agent's answers on, holding the caller's place and what else lasts as long as they.
fn pass<T: Send + 'static>(node: String, from: Streaming<T>, held: impl Send + 'static) -> Boxed<T> {
    Box::pin(from.map(move |message| {
        let _held = &held;
        message.map_err(|e| explain(&node, e))
    }))
}

fn missing(what: &str) -> Status {
    status(ApiError::BadRequest(format!("the first message must be {what}")))
}

#[trellis_grpc_service::implement]
impl Pods for PodsService {
    type LogsStream = Boxed<api::LogChunk>;

    async fn logs(&self, request: Request<api::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let (caller, permit) = self.limits.watch(&request)?;
        refuse_nodes(&caller, "reading logs")?;
        let mut r = request.into_inner();
        audited::logs(&r);
        self.authorize(&caller, "log", &r.namespace, &r.pod).await?;
        let agent = self.agents.of_pod(&r.namespace, &r.pod, client::channel).await.map_err(status)?;
        r.container = container(&agent.pod, &r.container)?;
        let answer = PodsClient::new(agent.channel).logs(r).await;
        let from = answer.map_err(|e| explain(&agent.node, e))?.into_inner();
        Ok(Response::new(pass(agent.node, from, permit)))
    }

    type ExecStream = Boxed<api::ExecOutput>;

    async fn exec(&self, request: Request<Streaming<api::ExecInput>>) -> Result<Response<Self::ExecStream>, Status> {
        self.process_stream(request, Process::Exec).await
    }

    type AttachStream = Boxed<api::ExecOutput>;

    async fn attach(
        &self,
        request: Request<Streaming<api::ExecInput>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        self.process_stream(request, Process::Attach).await
    }

    type PortForwardStream = Boxed<api::PortForwardData>;

    async fn port_forward(
        &self,
        request: Request<Streaming<api::PortForwardData>>,
    ) -> Result<Response<Self::PortForwardStream>, Status> {
        let (caller, permit) = self.limits.watch(&request)?;
        refuse_nodes(&caller, "port-forward")?;
        let mut input = request.into_inner();
        let first = input.message().await?.ok_or_else(|| missing("the start of the forward"))?;
        let Some(start) = &first.start else {
            return Err(missing("the start of the forward"));
        };
        audited::port_forward(start);
        self.authorize(&caller, "portforward", &start.namespace, &start.pod).await?;
        let options = json!({"apiVersion": "v1", "kind": "PodPortForwardOptions", "ports": [start.port]});
        self.admit(&caller, "portforward", Target::new(Resource::Pod, &*start.namespace, &*start.pod), options).await?;
        let (agent, lease) = self.agents.of_pod_pooled(&start.namespace, &start.pod).await.map_err(status)?;
        let (channel, guard) = proxy::breakable(agent.channel);
        let (report, mut input_errors) = mpsc::channel(1);
        let input = input.inspect_err(move |error| drop(report.try_send(oversize::named(error.clone()))));
        let answer = PodsClient::new(channel.holding(&lease)).port_forward(proxy::messages(first, input)).await;
        let from = answer.map_err(|e| explain(&agent.node, e))?.into_inner();
        let mut output = pass(agent.node, from, (permit, guard)).inspect_ok(move |message| {
            if message.eof {
                lease.allow_reuse();
            }
        });
        Ok(Response::new(Box::pin(stream::poll_fn(move |cx| match input_errors.poll_recv(cx) {
            Poll::Ready(Some(error)) => Poll::Ready(Some(Err(error))),
            _ => output.poll_next_unpin(cx),
        }))))
    }
}
