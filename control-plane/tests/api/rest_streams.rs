//! Streams as client libraries use them, against a mock node agent. End-to-end scenarios cover kubectl.

mod delivery;
mod watches;

use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::api::exec_input::Input;
use trellis_proto::api::exec_output::Output;
use trellis_proto::api::pods_server::{Pods, PodsServer};
use trellis_proto::api::{ExecInput, ExecOutput, LogChunk, LogsRequest, PortForwardData, PortForwardStart};
use trellis_proto::identity::Identity;
use trellis_proto::ports;
use trellis_proto::server::{Listen, listen, peer};
use trellis_proto::tls::{ClientAuth, server_config};

use crate::bed::{Bed, LOCALHOST, credentials};
use crate::rest_client::Rest;

const POD: &str = "/api/v1/namespaces/default/pods/p";
const V4: &str = "v4.channel.k8s.io";
const V5: &str = "v5.channel.k8s.io";
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
/// The payload of a normal close.
const NORMAL: &[u8] = &1000_u16.to_be_bytes();
/// The mock agent answers on this port with the address of the member's connection, and leaves the call open.
const WHO_CALLS: u32 = 2;
const DEADLINE: Duration = Duration::from_secs(60);

type Answer<T> = Result<Response<BoxStream<'static, Result<T, Status>>>, Status>;

/// Its processes report what they receive, and its Pod's ports are those of 127.0.0.1.
struct Agent {
    /// Told how many bytes a process got, when its input ends without an end-of-file message.
    broken: mpsc::UnboundedSender<usize>,
}

#[tonic::async_trait]
impl Pods for Agent {
    type LogsStream = BoxStream<'static, Result<LogChunk, Status>>;
    type ExecStream = BoxStream<'static, Result<ExecOutput, Status>>;
    type AttachStream = Self::ExecStream;
    type PortForwardStream = BoxStream<'static, Result<PortForwardData, Status>>;

    async fn logs(&self, request: Request<LogsRequest>) -> Answer<LogChunk> {
        let LogsRequest { container, tail_lines, follow, .. } = request.into_inner();
        let data = format!("{container} {tail_lines:?} {follow}\n").into();
        Ok(Response::new(stream::iter([Ok(LogChunk { data })]).boxed()))
    }

    async fn exec(&self, request: Request<Streaming<ExecInput>>) -> Answer<ExecOutput> {
        let (mut input, broken) = (request.into_inner(), self.broken.clone());
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut bytes = 0;
            while let Ok(Some(ExecInput { input })) = input.message().await {
                let output = match input {
                    Some(Input::Start(start)) => Some(Output::Stderr(format!("{:?}", start.command).into())),
                    Some(Input::Stdin(data)) => {
                        bytes += data.len();
                        Some(Output::Stdout(data))
                    }
                    Some(Input::Resize(size)) => Some(Output::Stdout(format!("{}x{}", size.columns, size.rows).into())),
                    Some(Input::StdinEof(_)) => {
                        return drop(sender.send(Ok(ExecOutput { output: Some(Output::ExitCode(3)) })));
                    }
                    None => None,
                };
                drop(sender.send(Ok(ExecOutput { output })));
            }
            let _ = broken.send(bytes);
        });
        Ok(Response::new(tokio_stream::wrappers::UnboundedReceiverStream::new(receiver).boxed()))
    }

    async fn attach(&self, request: Request<Streaming<ExecInput>>) -> Answer<ExecOutput> {
        let first = request.into_inner().message().await?.and_then(|message| message.input);
        if matches!(first, Some(Input::Start(start)) if start.stdin) {
            return Err(Status::failed_precondition("it takes no input"));
        }
        Err(Status::failed_precondition("it is not running"))
    }

    async fn port_forward(&self, request: Request<Streaming<PortForwardData>>) -> Answer<PortForwardData> {
        let address = peer(&request).unwrap().address.clone();
        let mut input = request.into_inner();
        let port = input.message().await?.unwrap().start.unwrap().port;
        if port == 1 {
            return Err(Status::failed_precondition("connection refused"));
        }
        if port == WHO_CALLS {
            let answer = PortForwardData { start: None, data: address.into(), eof: true };
            return Ok(Response::new(stream::iter([Ok(answer)]).chain(stream::pending()).boxed()));
        }
        let (from, mut to) = TcpStream::connect((LOCALHOST, u16::try_from(port).unwrap())).await?.into_split();
        tokio::spawn(async move {
            while let Ok(Some(PortForwardData { data, eof: false, .. })) = input.message().await {
                drop(to.write_all(&data).await);
            }
        });
        let data = ReaderStream::new(from).map(|data| Ok(PortForwardData { data: data?, ..Default::default() }));
        Ok(Response::new(data.chain(stream::iter([Ok(PortForwardData { eof: true, ..Default::default() })])).boxed()))
    }
}

/// A member with the Pod `p` on the mock agent's node.
async fn start() -> (Bed, Rest, mpsc::UnboundedReceiver<usize>) {
    let bed = Bed::start().await;
    // Every agent has the same port, so each test takes a loopback address of its own.
    let address = Ipv4Addr::new(127, rand::random(), rand::random(), 2);
    let tls = server_config(&credentials(&bed.ca, &Identity::Agent("w1".into())), ClientAuth::Required).unwrap();
    let incoming = listen(&Listen::Tcp((address, ports::AGENT).into()), tls).await.unwrap();
    let (broken, breaks) = mpsc::unbounded_channel();
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(PodsServer::new(Agent { broken }), incoming));

    let rest = Rest::admin(&bed);
    rest.post("/api/v1/nodes", &json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}}))
        .await
        .expect(201);
    let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}});
    rest.patch("/api/v1/nodes/w1/status", "application/merge-patch+json", &status).await.expect(200);
    let spec = json!({"nodeName": "w1", "tolerations": [{"operator": "Exists"}], "containers": [{"name": "c", "image": "i:1"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec});
    rest.post("/api/v1/namespaces/default/pods", &pod).await.expect(201);
    let status = json!({"status": {"podIP": "10.244.0.9", "podIPs": [{"ip": "10.244.0.9"}]}});
    rest.patch(&format!("{POD}/status"), "application/merge-patch+json", &status).await.expect(200);
    (bed, rest, breaks)
}

/// Echoes each connection. With a `greeting`, it waits for the head of an HTTP request and sends that first.
async fn echo_server(greeting: &'static str) -> u16 {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !greeting.is_empty() && !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await?);
                }
                stream.write_all(&[greeting.as_bytes(), &head].concat()).await?;
                if greeting.contains("close") {
                    return Ok(0);
                }
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    port
}

fn offering(rest: &Rest, protocol: &str) -> Rest {
    let rest = rest.header("connection", "Upgrade").header("upgrade", "websocket");
    let rest = rest.header("sec-websocket-version", "13").header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==");
    rest.header("sec-websocket-protocol", protocol)
}

struct WebSocket(TokioIo<Upgraded>);

impl WebSocket {
    async fn connect(rest: &Rest, protocol: &str, path: &str) -> Self {
        Self::open(rest, protocol, &format!("{POD}{path}")).await
    }

    async fn open(rest: &Rest, protocol: &str, path: &str) -> Self {
        let response = offering(rest, protocol).start("GET", path, "", Bytes::new()).await;
        assert_eq!(response.status(), 101);
        assert!(!format!("{:?}", response.headers()).contains("bearer"), "{response:?}");
        Self(TokioIo::new(hyper::upgrade::on(response).await.unwrap()))
    }

    /// A frame that is masked with zeros.
    async fn send_frame(&mut self, opcode: u8, payload: &[u8]) {
        let length = match payload.len() {
            short @ ..126 => vec![0x80 + u8::try_from(short).unwrap()],
            long => [&[0xff], &(long as u64).to_be_bytes()[..]].concat(),
        };
        self.0.write_all(&[&[0x80 + opcode], &length[..], &[0; 4], payload].concat()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn send(&mut self, channel: u8, data: &[u8]) {
        self.send_frame(BINARY, &[&[channel], data].concat()).await;
    }

    /// The opcode and payload of the next frame that is no ping.
    async fn frame(&mut self) -> (u8, Vec<u8>) {
        loop {
            let opcode = tokio::time::timeout(DEADLINE, self.0.read_u8()).await.unwrap().unwrap() & 0x0f;
            let length = match self.0.read_u8().await.unwrap() {
                126 => self.0.read_u16().await.unwrap(),
                short => short.into(),
            };
            let mut payload = vec![0; length.into()];
            self.0.read_exact(&mut payload).await.unwrap();
            if opcode != PING {
                return (opcode, payload);
            }
        }
    }

    /// The channel and data of the next message; `None` for a normal close.
    async fn receive(&mut self) -> Option<(u8, Vec<u8>)> {
        let (opcode, payload) = self.frame().await;
        match (opcode, &payload[..]) {
            (BINARY, [channel, data @ ..]) => Some((*channel, data.to_vec())),
            (CLOSE, NORMAL) => None,
            other => panic!("unexpected frame {other:?}"),
        }
    }

    async fn expect(&mut self, channel: u8, data: &[u8]) {
        assert_eq!(self.receive().await, Some((channel, data.to_vec())));
    }

    async fn status(mut self) -> Value {
        let (channel, status) = self.receive().await.unwrap();
        assert_eq!((channel, self.receive().await), (3, None));
        serde_json::from_slice(&status).unwrap()
    }
}

#[tokio::test]
async fn exec_carries_its_channels_and_ends_with_its_client() {
    let (_bed, rest, mut breaks) = start().await;
    let mut socket = WebSocket::connect(&rest, V5, "/exec?command=a&command=b+c&stdin=1&stdout=1&stderr=1").await;
    socket.expect(1, b"").await;
    socket.expect(2, br#"["a", "b c"]"#).await;
    socket.send(9, b"no such channel").await;
    socket.send(0, b"hello").await;
    socket.expect(1, b"hello").await;
    socket.send(255, &[0]).await;
    assert_eq!(socket.status().await["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));

    let mut socket = WebSocket::connect(&rest, V4, "/exec?command=sh&stdin=true&stdout=True&tty=true").await;
    socket.expect(1, b"").await;
    socket.send(0, b"ready").await;
    socket.expect(1, b"ready").await;
    socket.send(4, br#"{"Width":100,"Height":30}"#).await;
    socket.expect(1, b"100x30").await;
    drop(socket);
    tokio::time::timeout(DEADLINE, breaks.recv()).await.expect("the call is broken off, and not ended");

    // The container has no stdin, so the agent is not asked for it.
    let mut socket = WebSocket::connect(&rest, V4, "/attach?stderr=true&stdin=true").await;
    socket.expect(2, b"").await;
    assert_eq!(socket.status().await["message"], "it is not running");
}

#[tokio::test]
async fn older_websocket_protocols_are_served() {
    let (_bed, rest, _breaks) = start().await;
    for protocol in ["channel.k8s.io", ""] {
        let mut socket = WebSocket::connect(&rest, protocol, "/attach?stderr=true").await;
        socket.expect(2, b"").await;
        socket.expect(3, b"it is not running").await;
    }

    let port = echo_server("hello").await;
    let mut socket = WebSocket::connect(&rest, "", &format!("/portforward?ports={port}")).await;
    socket.expect(0, &port.to_le_bytes()).await;

    let WebSocket(mut log) = WebSocket::connect(&rest, "binary.k8s.io", "/log").await;
    let mut frames = [0; 17];
    tokio::time::timeout(DEADLINE, log.read_exact(&mut frames)).await.unwrap().unwrap();
    assert_eq!(&frames, b"\x82\x00\x82\x0dc None false\n");
}

#[tokio::test]
async fn ports_named_in_the_url_are_forwarded() {
    let (_bed, rest, _) = start().await;
    let port = echo_server("").await;
    let mut socket = WebSocket::connect(&rest, V4, &format!("/portforward?ports=1,{port}")).await;
    for (channel, port) in [(0, 1), (1, 1), (2, port), (3, port)] {
        socket.expect(channel, &port.to_le_bytes()).await;
    }
    socket.expect(1, b"error forwarding port 1 to pod p: connection refused").await;
    socket.send(2, b"hello").await;
    socket.expect(2, b"hello").await;
    socket.send(255, &[2]).await;
    assert_eq!(socket.receive().await, None);
}

#[tokio::test]
async fn a_port_forward_reuses_a_connection_to_the_agent_only_after_its_last_stream() {
    let (bed, _rest, _) = start().await;
    let admin = bed.admin();
    let forward = async || {
        let start = PortForwardStart { namespace: "default".into(), pod: "p".into(), port: WHO_CALLS };
        let first = PortForwardData { start: Some(start), ..PortForwardData::default() };
        let mut output = admin.pods().port_forward(stream::iter([first])).await.unwrap().into_inner();
        let address = output.message().await.unwrap().unwrap().data;
        (address, output)
    };
    let (in_use, _open) = forward().await;
    let reused = async {
        let mut seen = Vec::new();
        loop {
            let (address, _) = forward().await;
            assert_ne!(address, in_use);
            if seen.contains(&address) {
                return;
            }
            seen.push(address);
        }
    };
    tokio::time::timeout(DEADLINE, reused).await.unwrap();
}

#[tokio::test]
async fn the_proxy_hides_credentials_and_carries_tls_and_upgrades() {
    let (bed, rest, _) = start().await;
    let port = echo_server("HTTP/1.1 302 Found\r\nlocation: /login\r\nconnection: close\r\n\r\n").await;
    let prefix = format!("{POD}:{port}/proxy");
    let sender = rest.header("proxy-authorization", "secret").header("x-kept", "yes");
    let reply = sender.send("DELETE", &format!("{prefix}/a%20b/?c=d"), "", "").await;
    let received = String::from_utf8_lossy(&reply.body);
    assert!(received.starts_with("DELETE /a%20b/?c=d HTTP/1.1\r\n"), "{reply:?}");
    assert!(received.contains(&format!("host: 10.244.0.9:{port}\r\n")) && received.contains("x-kept: yes"));
    assert!(!received.contains("secret"), "{received}");
    assert_eq!((reply.code, reply.headers["location"].to_str().unwrap()), (302, &*format!("{prefix}/login")));
    assert_eq!(rest.get(&prefix).await.headers["location"], format!("{prefix}/"));

    let (_, api_port) = bed.member.api_address.split_once(':').unwrap();
    let version = rest.get(&format!("/api/v1/namespaces/default/pods/https:p:{api_port}/proxy/version")).await;
    assert_eq!(version.expect(200), rest.get("/version").await.json());

    let port =
        echo_server("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n").await;
    let WebSocket(mut upgraded) = WebSocket::connect(&rest, "chat", &format!(":{port}/proxy/socket")).await;
    upgraded.write_all(b"the end").await.unwrap();
    upgraded.flush().await.unwrap();
    let mut echoed = Vec::new();
    while !echoed.ends_with(b"the end") {
        echoed.push(tokio::time::timeout(DEADLINE, upgraded.read_u8()).await.unwrap().unwrap());
    }
    assert!(echoed.starts_with(b"GET /socket HTTP/1.1\r\n"));
}

#[tokio::test]
async fn logs_take_options_and_bad_requests_name_their_cause() {
    let (bed, rest, _) = start().await;
    assert_eq!(rest.get(&format!("{POD}/log?tailLines=2&follow=true")).await.body, "c Some(2) true\n");
    assert_eq!(rest.get(&format!("{POD}/log?limitBytes=3")).await.body, "c N");
    let spec = json!({"schedulerName": "absent", "containers": [{"name": "c", "image": "i:1"}]});
    let pending = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pending"}, "spec": spec});
    rest.post("/api/v1/namespaces/default/pods", &pending).await.expect(201);
    assert_eq!(rest.get("/api/v1/namespaces/default/pods/pending/log").await.code, 204);

    let (websocket, old) = (offering(&rest, V4), offering(&rest, "v9.channel.k8s.io"));
    let node_agent = offering(&Rest::as_identity(&bed, &Identity::Agent("w1".into())), V4);
    for (client, path, code, message) in [
        (&rest, "x/log", 404, "pods \"px\" not found"),
        (&rest, "/log?container=x", 400, "choose one of: [c]"),
        (&rest, "/log?tailLines=-1", 422, "must be at least 0"),
        (&rest, "/log?sinceSeconds=1&sinceTime=2026-01-01T00:00:00Z", 422, "at most one"),
        (&rest, "/log?sinceTime=yesterday", 400, "RFC 3339"),
        (&rest, "/exec?command=a&stdout=1", 400, "Upgrade request required"),
        (&old, "/exec?command=a&stdout=1", 400, "must be v5.channel.k8s.io or v4.channel.k8s.io"),
        (&websocket, "/exec?stdout=1", 400, "at least 1 command"),
        (&websocket, "/exec?command=a", 400, "at least 1 of stdin"),
        (&websocket, "/portforward", 400, "must name 1 to 127 ports"),
        (&websocket, "/portforward?ports=65536", 400, "not a number from 1 to 65535"),
        (&rest, ":1/proxy/", 503, "connection refused"),
        (&node_agent, "/log", 403, "forbidden"),
        (&node_agent, "/exec?command=a&stdout=1", 403, "forbidden"),
        (&node_agent, "/portforward?ports=1", 403, "forbidden"),
        (&node_agent, ":1/proxy/", 403, "forbidden"),
    ] {
        let status = client.get(&format!("{POD}{path}")).await.expect(code);
        assert!(status["message"].as_str().unwrap().contains(message), "{path}: {status}");
    }
}

#[tokio::test]
async fn a_protobuf_body_creates_its_object() {
    let (bed, protobuf) = (Bed::start().await, "application/vnd.kubernetes.protobuf");
    let (rest, path) = (Rest::admin(&bed), "/api/v1/namespaces/default/configmaps");
    let body = b"k8s\0\x0a\x0f\x0a\x02v1\x12\x09ConfigMap\x12\x0d\x0a\x03\x0a\x01a\x12\x06\x0a\x01k\x12\x01v";
    assert_eq!(rest.send("POST", path, protobuf, &body[..]).await.expect(201)["data"], json!({"k": "v"}));
    rest.send("POST", path, protobuf, &body[..30]).await.expect(400);
    rest.send("POST", path, protobuf, &b"k8s\0\x0a\x08\x12\x06Widget"[..]).await.expect(415);
}
