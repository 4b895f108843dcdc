//! `pods/portforward`. kubectl speaks SPDY, plain or tunnelled in WebSocket, with a pair of streams for each
//! connection. Client libraries name their ports in the URL and get one connection to each, on WebSocket channels.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use trellis_apiserver::auth::Caller;
use trellis_base::agents::streams::{self, Port, PortCall};
use trellis_proto::client;

use super::channel::{self, Address, Input, Reader, Writer};
use super::spdy;
use super::upgrade::{Link, Upgrade, after};
use crate::limits::Permit;
use crate::rest::{Error, Request, Response, Result, Route, State};

const SPDY_PROTOCOL: &str = "portforward.k8s.io";
const WEBSOCKET_PROTOCOLS: [&str; 5] =
    ["SPDY/3.1+portforward.k8s.io", "v5.channel.k8s.io", "v4.channel.k8s.io", "v4.base64.channel.k8s.io", ""];
/// Each port takes two of the 255 WebSocket channels.
const MAX_PORTS: usize = 127;
/// Error streams whose data stream has not been opened yet.
const MAX_UNPAIRED: usize = 1_024;
const MAX_REQUEST_ID_BYTES: usize = 64;
/// How long a Pod has to read the rest and close, after a WebSocket client has left.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn serve(state: &State, request: Request, route: &Route) -> Result<Response> {
    let agent = state.agents.of_pod(&route.namespace, &route.name, client::bulk_channel).await?;
    let upgrade = Upgrade::negotiate(&request, &WEBSOCKET_PROTOCOLS, SPDY_PROTOCOL)?;
    let (caller, namespace, pod) = (request.caller.clone(), route.namespace.clone(), route.name.clone());
    tracing::info!(%caller, %namespace, %pod, node = %agent.node, "port-forward");
    let session = Session { state: state.clone(), caller, namespace, pod };
    if upgrade.is_spdy() {
        return Ok(upgrade.accept(state, |link| spdy::serve(link, |streams| session.over_spdy(streams))));
    }
    let lists = request.query.all("ports").chain(request.query.all("port"));
    let ports = lists.flat_map(|list| list.split(',')).map(port_number).collect::<Result<Vec<u16>>>()?;
    if !(1..=MAX_PORTS).contains(&ports.len()) {
        return Err(Error::bad_request(format!("the query parameter \"ports\" must name 1 to {MAX_PORTS} ports")));
    }
    Ok(upgrade.accept(state, |link| session.over_websocket(link, ports)))
}

pub(super) fn port_number(text: &str) -> Result<u16> {
    let number = text.parse().ok().filter(|number| *number > 0);
    number.ok_or_else(|| Error::bad_request(format!("port {text:?} is not a number from 1 to 65535")))
}

struct Session {
    state: State,
    caller: Caller,
    namespace: String,
    pod: String,
}

impl Session {
    async fn over_websocket(self, link: Link, ports: Vec<u16>) {
        let (mut channels, mut connections) = (Vec::new(), Vec::new());
        for (port, channel) in ports.into_iter().zip((0..u8::MAX).step_by(2)) {
            let (sender, reader) = channel::inbound();
            let [data, error] = [channel, channel + 1].map(|n| Writer::new(&link.outgoing, Address::WebSocket(n)));
            data.write(&port.to_le_bytes()).await;
            error.write(&port.to_le_bytes()).await;
            channels.push((channel, sender));
            let session = &self;
            connections.push(async move {
                if let Err(failure) = session.download(port, reader, &data).await {
                    error.write(session.describe(&port.to_string(), &failure).as_bytes()).await;
                }
            });
        }
        let upload = async {
            channel::demultiplex(link.incoming, &channels).await;
            // Version 4 has no other way to end the input.
            for (_, sender) in &channels {
                drop(sender.send(Input::End).await);
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = futures::future::join_all(connections) => {}
            () = upload => {}
            () = after(&link.gone, CLOSE_TIMEOUT) => {}
        }
    }

    async fn over_spdy(self, mut streams: mpsc::Receiver<spdy::Stream>) {
        let mut unpaired: HashMap<String, Writer> = HashMap::new();
        let mut connections = FuturesUnordered::new();
        loop {
            let stream = tokio::select! {
                Some(()) = connections.next() => continue,
                stream = streams.recv() => stream,
            };
            let Some(stream) = stream else { return };
            let id = stream.header("requestid").to_owned();
            let is_error = stream.header("streamtype") == "error";
            if is_error && id.len() <= MAX_REQUEST_ID_BYTES && unpaired.len() < MAX_UNPAIRED {
                unpaired.insert(id, stream.writer);
            } else if let Some(error) = unpaired.remove(&id).filter(|_| stream.header("streamtype") == "data") {
                connections.push(self.spdy_connection(stream, error));
            } else {
                tracing::warn!(caller = %self.caller, "closing a port-forward: a stream is unpaired or over the limit");
                return;
            }
        }
    }

    async fn spdy_connection(&self, stream: spdy::Stream, error: Writer) {
        let port = stream.header("port").to_owned();
        let spdy::Stream { reader, writer, reset, .. } = stream;
        let download = async { self.download(port_number(&port)?, reader, &writer).await };
        let result = reset.run_until_cancelled(download).await;
        if let Some(Err(failure)) = &result {
            error.write(self.describe(&port, failure).as_bytes()).await;
        }
        // kubectl closes the local connection only after both streams have ended.
        writer.finish().await;
        error.finish().await;
        if let Some(Ok((mut call, _permit))) = result {
            // The Pod may still be reading.
            reset.run_until_cancelled(call.message()).await;
        }
    }

    /// Connects, and copies to the client until the Pod has ended its direction. Each connection counts as one of the
    /// caller's streams, as it does over gRPC.
    async fn download(&self, number: u16, input: Reader, output: &Writer) -> Result<(PortCall, Permit)> {
        let permit = self.state.limits.request(self.caller.clone(), true)?;
        let port = Port { namespace: self.namespace.clone(), pod: self.pod.clone(), number, loopback: true };
        let mut call = streams::connect(&self.state.agents, port, input).await?;
        while let Some(message) = call.message().await? {
            output.write(&message.data).await;
            if message.eof {
                break;
            }
        }
        Ok((call, permit))
    }

    fn describe(&self, port: &str, failure: &Error) -> String {
        format!("error forwarding port {port} to pod {}: {}", self.pod, failure.message())
    }
}
