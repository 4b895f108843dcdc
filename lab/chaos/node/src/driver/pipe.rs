//! Byte streams from the relay to a program in a client Pod, or through the Pod to a server.
//!
//! The other end is `scripts/client.sh`. Dropping a pipe kills everything that serves it.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Mutex, Notify},
    time::timeout,
};

use crate::{
    clock::Shared,
    failure::{Failure, MAX_OUTPUT_BYTES},
};

/// Follows a program's output, and precedes the end of its standard error and its exit code.
const EXIT_MARKER: &str = "\0trellis-exit ";
const MAX_EXIT_BYTES: u64 = 8 << 10;
/// A running Pod replaces a used connection at once.
const OFFER_LIMIT: Duration = Duration::from_secs(1);

/// One check's client Pod on this node.
#[derive(Default)]
pub struct Pod {
    unused: Shared<Option<Pipe>>,
    address: Shared<Option<Ipv4Addr>>,
    offered: Notify,
    /// Serves the clients in order. True if the last one has waited in vain.
    queue: Mutex<bool>,
}

impl Pod {
    pub fn offer(&self, pipe: Pipe, from: IpAddr) {
        *self.unused.lock() = Some(pipe);
        if let IpAddr::V4(address) = from {
            *self.address.lock() = Some(address);
        }
        self.offered.notify_one();
    }

    pub fn address(&self) -> Option<Ipv4Addr> {
        *self.address.lock()
    }

    /// Starts the shell function `do_JOB`, which may be followed by an argument.
    pub(super) async fn start(&self, job: &str) -> Result<Pipe, Failure> {
        let absent = || Failure::NotStarted(String::new());
        let mut pipe = self.take().await.ok_or_else(absent)?;
        pipe.send(format!("{job}\n")).await.map_err(|_| absent())?;
        match pipe.line().await {
            Ok(_started) => Ok(pipe),
            Err(Failure::Exited { output, .. }) => Err(Failure::Refused(output.trim_start_matches("nc: ").to_owned())),
            Err(_) => Err(absent()),
        }
    }

    /// Opens a TCP connection from the Pod. The host may come from a server's reply.
    pub(super) async fn dial(&self, host: &str, port: u16) -> Result<Pipe, Failure> {
        if !host.starts_with(char::is_alphanumeric) || host.contains(char::is_whitespace) {
            return Err(Failure::Refused(format!("{host:?} is not a host name")));
        }
        self.start(&format!("dial {host} {port}")).await
    }

    async fn take(&self) -> Option<Pipe> {
        let mut is_absent = self.queue.lock().await;
        loop {
            if let Some(pipe) = self.unused.lock().take() {
                *is_absent = false;
                return Some(pipe);
            }
            if *is_absent {
                return None;
            }
            *is_absent = timeout(OFFER_LIMIT, self.offered.notified()).await.is_err();
        }
    }
}

/// The Pod's programs cannot turn off Nagle's algorithm, so a delayed ACK would stall a reply in two parts for 40 ms.
struct QuickAck(OwnedReadHalf);

impl AsyncRead for QuickAck {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.0).poll_read(cx, buffer);
        #[cfg(target_os = "linux")]
        if polled.is_pending() {
            let _ = self.0.as_ref().set_quickack(true);
        }
        polled
    }
}

pub struct Pipe {
    reader: BufReader<QuickAck>,
    writer: OwnedWriteHalf,
    /// How many more bytes the reply to the last request may have.
    allowance: usize,
}

impl Pipe {
    pub fn new(stream: TcpStream) -> Self {
        let _ = stream.set_nodelay(true);
        let (reader, writer) = stream.into_split();
        Self { reader: BufReader::new(QuickAck(reader)), writer, allowance: MAX_OUTPUT_BYTES }
    }

    pub(super) async fn send(&mut self, request: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.allowance = MAX_OUTPUT_BYTES;
        self.writer.write_all(request.as_ref()).await.map_err(|_| Failure::Disconnected)
    }

    /// The next complete line, without its end.
    pub async fn line(&mut self) -> Result<String, Failure> {
        let mut bytes = Vec::new();
        // After an error the line is incomplete, which is handled below.
        let _ = (&mut self.reader).take(self.allowance as u64 + 1).read_until(b'\n', &mut bytes).await;
        self.spend(bytes.len())?;
        let line = String::from_utf8_lossy(&bytes);
        if let Some((_, start)) = line.split_once(EXIT_MARKER) {
            return Err(self.exit(start.into()).await);
        }
        let line = line.strip_suffix('\n').ok_or(Failure::Disconnected)?;
        Ok(line.trim_end_matches('\r').to_owned())
    }

    pub(super) async fn bytes(&mut self, length: usize) -> Result<Vec<u8>, Failure> {
        self.spend(length)?;
        let mut bytes = vec![0; length];
        self.reader.read_exact(&mut bytes).await.map_err(|_| Failure::Disconnected)?;
        Ok(bytes)
    }

    pub(super) async fn text(&mut self, length: usize) -> Result<String, Failure> {
        Ok(String::from_utf8_lossy(&self.bytes(length).await?).into_owned())
    }

    pub(super) fn into_stream(self) -> impl AsyncRead + AsyncWrite + Send + Unpin {
        tokio::io::join(self.reader, self.writer)
    }

    fn spend(&mut self, bytes: usize) -> Result<(), Failure> {
        self.allowance = self.allowance.checked_sub(bytes).ok_or(Failure::TooLong)?;
        Ok(())
    }

    async fn exit(&mut self, mut report: Vec<u8>) -> Failure {
        let _ = (&mut self.reader).take(MAX_EXIT_BYTES).read_to_end(&mut report).await;
        match String::from_utf8_lossy(&report).rsplit_once(' ').map(|(output, code)| (output, code.parse())) {
            Some((output, Ok(code))) => Failure::Exited { code, output: output.to_owned() },
            _ => Failure::Disconnected,
        }
    }
}

/// A pipe whose other end sends `output` and nothing more, and ignores its input.
#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) async fn scripted(output: impl Into<Vec<u8>>) -> Pipe {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let output = output.into();
    tokio::spawn(async move {
        peer.write_all(&output).await?;
        peer.shutdown().await?;
        tokio::io::copy(&mut peer, &mut tokio::io::sink()).await
    });
    Pipe::new(listener.accept().await.unwrap().0)
}
