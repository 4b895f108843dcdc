//! Relays HTTP/1 byte for byte. It parses only enough to find each message's end, and tunnels what it cannot parse.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
};

use futures::FutureExt;
use httparse::{EMPTY_HEADER, Header, Status};
use hyper::StatusCode;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Interest, copy_buf, sink},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf, ReadHalf, WriteHalf},
    },
    sync::Notify,
    time::sleep,
};

use super::{Failure, ledger::Decision, proxy::Route};
use crate::base::wait;

const MAX_HEAD_BYTES: usize = 128 << 10;
const MAX_HEADERS: usize = 256;
const MAX_METHOD_BYTES: usize = 20;

/// Whether the bytes begin with a method and a request target.
pub(super) fn starts_request(bytes: &[u8]) -> bool {
    let method = bytes.iter().take(MAX_METHOD_BYTES).take_while(|byte| byte.is_ascii_uppercase()).count();
    method >= 3 && [" /", " *", " http://"].iter().any(|target| bytes[method..].starts_with(target.as_bytes()))
}

#[derive(Clone, Copy)]
enum Body {
    Length(u64),
    Chunked,
}

impl Body {
    /// `None` if only the end of the connection delimits it.
    fn of(headers: &[Header<'_>], default: Option<Self>) -> Option<Self> {
        match (header(headers, "transfer-encoding"), header(headers, "content-length")) {
            (Some(codings), _) => codings.ends_with("chunked").then_some(Self::Chunked),
            (None, Some(length)) => length.parse().ok().map(Self::Length),
            (None, None) => default,
        }
    }
}

/// The last value, in lowercase.
fn header(headers: &[Header<'_>], name: &str) -> Option<String> {
    let found = headers.iter().rfind(|header| header.name.eq_ignore_ascii_case(name))?;
    Some(String::from_utf8_lossy(found.value).trim().to_ascii_lowercase())
}

struct Request {
    method: String,
    target: String,
    body: Body,
    keeps_alive: bool,
    expects_continue: bool,
    is_idempotent: bool,
}

impl Request {
    fn parse(head: &[u8]) -> Option<Self> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut parsed = httparse::Request::new(&mut headers);
        parsed.parse(head).ok().filter(Status::is_complete)?;
        let (method, headers) = (parsed.method.filter(|method| *method != "CONNECT")?, &*parsed.headers);
        let has_key = headers.iter().any(|header| header.name.to_ascii_lowercase().contains("idempoten"));
        let closes = header(headers, "connection").is_some_and(|options| options.contains("close"));
        Some(Self {
            method: method.to_owned(),
            target: parsed.path?.to_owned(),
            body: Body::of(headers, Some(Body::Length(0)))?,
            keeps_alive: parsed.version == Some(1) && !closes,
            expects_continue: header(headers, "expect").is_some(),
            is_idempotent: has_key || !matches!(method, "POST" | "PATCH"),
        })
    }

    fn path(&self) -> &str {
        let target = self.target.split('?').next().unwrap_or_default();
        match target.strip_prefix("http://") {
            Some(absolute) => absolute.find('/').map_or("/", |start| &absolute[start..]),
            None => target,
        }
    }
}

enum Response {
    Interim,
    Final(Body),
    /// An upgrade, a body without a length, or no valid response.
    Unframed,
}

impl Response {
    fn parse(head: &[u8], request: &Request) -> Self {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut parsed = httparse::Response::new(&mut headers);
        let complete = parsed.parse(head).ok().filter(Status::is_complete);
        match complete.and(parsed.code) {
            None | Some(101) => Self::Unframed,
            Some(100..200) => Self::Interim,
            Some(status) if matches!(status, 204 | 304) || request.method == "HEAD" => Self::Final(Body::Length(0)),
            Some(_) => Body::of(parsed.headers, None).map_or(Self::Unframed, Self::Final),
        }
    }
}

/// What follows an exchange.
enum Next {
    Request,
    Tunnel,
    Close,
}

struct Connection<'a> {
    from_client: BufReader<ReadHalf<'a>>,
    to_client: WriteHalf<'a>,
    from_server: BufReader<OwnedReadHalf>,
    to_server: OwnedWriteHalf,
    route: &'a Route,
}

pub(super) async fn serve(client: &mut TcpStream, server: TcpStream, route: &Route) -> io::Result<()> {
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.into_split());
    let (from_client, from_server) = (BufReader::new(from_client), BufReader::new(from_server));
    let mut connection = Connection { from_client, to_client, from_server, to_server, route };
    loop {
        match connection.exchange().await? {
            Next::Request => {}
            Next::Close => return Ok(()),
            Next::Tunnel => {
                let Connection { from_client, to_client, from_server, to_server, .. } = &mut connection;
                return tokio::try_join!(pipe(from_client, to_server), pipe(from_server, to_client)).map(drop);
            }
        }
    }
}

impl Connection<'_> {
    async fn exchange(&mut self) -> io::Result<Next> {
        let head = tokio::select! {
            biased;
            // The server closes an idle connection.
            unasked = self.from_server.fill_buf() => return unasked.map(|_| Next::Tunnel),
            head = read_head(&mut self.from_client) => head?,
        };
        let Some(request) = Request::parse(&head) else {
            self.to_server.write_all(&head).await?;
            return Ok(Next::Tunnel);
        };
        let mut decision = self.route.ledger.request(self.route.destination, &request.method, request.path());
        if let Some(decision) = decision.take_if(|decision| !decision.fault.replies_only) {
            decision.hold(closed(self.to_client.as_ref())).await;
            if let Some(failure) = decision.fault.failure {
                if !request.expects_continue {
                    copy_body(&mut self.from_client, &mut sink(), request.body, |_| ()).await?;
                }
                return fail(&mut self.to_client, failure, request.keeps_alive && !request.expects_continue).await;
            }
            // The delay may have exceeded the server's idle timeout.
            if self.from_server.fill_buf().now_or_never().is_some() {
                let (from_server, to_server) = self.route.connect().await?.into_split();
                (self.from_server, self.to_server) = (BufReader::new(from_server), to_server);
            }
        }
        self.to_server.write_all(&head).await?;
        self.forward(&request, decision.as_ref()).await
    }

    /// Relays the request's body and the response concurrently, because a server may answer early.
    async fn forward(&mut self, request: &Request, decision: Option<&Decision>) -> io::Result<Next> {
        let Self { from_client, to_client, from_server, to_server, route } = self;
        let answered = Notify::new();
        let upload = async {
            let mut fingerprint = DefaultHasher::new();
            (&request.method, &request.target).hash(&mut fingerprint);
            if copy_body(from_client, to_server, request.body, |bytes| fingerprint.write(bytes)).await.is_err() {
                let _ = to_server.shutdown().await;
                return Ok(false);
            }
            if !request.is_idempotent {
                route.ledger.delivered_write(fingerprint.finish(), decision);
            }
            let has_left = tokio::select! {
                () = answered.notified() => false,
                more = from_client.fill_buf() => more?.is_empty(),
            };
            if has_left {
                let _ = to_server.shutdown().await;
            }
            io::Result::Ok(!has_left)
        };
        let download = respond(from_server, to_client, request, decision).inspect(|_| answered.notify_one());
        Ok(match tokio::try_join!(upload, download)? {
            (true, next) => next,
            (false, Next::Tunnel) => pipe(from_server, to_client).await.map(|()| Next::Close)?,
            (false, _) => Next::Close,
        })
    }
}

async fn respond(
    from_server: &mut BufReader<OwnedReadHalf>,
    to_client: &mut WriteHalf<'_>,
    request: &Request,
    decision: Option<&Decision>,
) -> io::Result<Next> {
    let (head, body) = loop {
        let head = read_head(from_server).await?;
        match Response::parse(&head, request) {
            Response::Interim => to_client.write_all(&head).await?,
            Response::Final(body) => break (head, Some(body)),
            Response::Unframed => break (head, None),
        }
    };
    if let Some(decision) = decision {
        decision.hold(closed(to_client.as_ref())).await;
        if let Some(failure) = decision.fault.failure {
            return fail(to_client, failure, false).await;
        }
    }
    to_client.write_all(&head).await?;
    match body {
        Some(body) => copy_body(from_server, to_client, body, |_| ()).await.map(|()| Next::Request),
        None => Ok(Next::Tunnel),
    }
}

async fn fail(to_client: &mut WriteHalf<'_>, failure: Failure, keep_alive: bool) -> io::Result<Next> {
    let (status, mut headers) = failure.response().ok_or(io::ErrorKind::ConnectionAborted)?;
    if !keep_alive {
        headers.push(("connection", "close".to_owned()));
    }
    let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason()).unwrap_or("Injected");
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    to_client.write_all(format!("HTTP/1.1 {status} {reason}\r\n{headers}content-length: 0\r\n\r\n").as_bytes()).await?;
    Ok(if keep_alive { Next::Request } else { Next::Close })
}

/// Completes when the peer has stopped sending, even if some of its data is unread.
async fn closed(stream: &TcpStream) {
    while stream.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        sleep(wait::PERIOD).await;
    }
}

async fn pipe(from: &mut (impl AsyncBufRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    copy_buf(from, to).await?;
    // If the receiver is gone, the other direction ends too.
    let _ = to.shutdown().await;
    Ok(())
}

/// Returns what it has read, also at the end of the stream or at the size limit.
async fn read_head(from: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    let (mut head, mut limited) = (Vec::new(), from.take(MAX_HEAD_BYTES as u64));
    while limited.read_until(b'\n', &mut head).await? > 0 && !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {}
    Ok(head)
}

async fn copy_body(
    from: &mut (impl AsyncBufRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    body: Body,
    mut inspect: impl FnMut(&[u8]),
) -> io::Result<()> {
    if let Body::Length(length) = body {
        return copy_exactly(from, to, length, &mut inspect).await;
    }
    loop {
        match httparse::parse_chunk_size(&copy_line(from, to).await?) {
            Ok(Status::Complete((_, 0))) => break,
            Ok(Status::Complete((_, length))) => copy_exactly(from, to, length, &mut inspect).await?,
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
        copy_line(from, to).await?;
    }
    // The trailers.
    while !copy_line(from, to).await?.trim_ascii().is_empty() {}
    Ok(())
}

async fn copy_line(from: &mut (impl AsyncBufRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    from.take(MAX_HEAD_BYTES as u64).read_until(b'\n', &mut line).await?;
    if !line.ends_with(b"\n") {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    to.write_all(&line).await?;
    Ok(line)
}

async fn copy_exactly(
    from: &mut (impl AsyncBufRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    length: u64,
    inspect: &mut impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut rest = from.take(length);
    while rest.limit() > 0 {
        let bytes = rest.fill_buf().await?;
        let count = bytes.len();
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        inspect(bytes);
        to.write_all(bytes).await?;
        rest.consume(count);
    }
    Ok(())
}
