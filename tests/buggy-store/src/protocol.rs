//! What clients and replicas send each other: one line of JSON for a call, and one for its reply.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    time::Duration,
};

use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::storage::{Entry, Position, Snapshot};

/// The TCP port for clients and peers.
pub const PORT: u16 = 7000;
pub(crate) const REPLICAS: usize = 3;
const MAX_LINE_BYTES: u64 = 32 << 20;
/// The first is short, so that a client in a partition soon finds the replica on its side.
const CONNECT_TIMEOUTS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];
const IO_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) type RequestId = u64;

/// A call names its receiver, because a Pod's address can pass to another Pod.
#[derive(Serialize, Deserialize)]
pub(crate) enum Call {
    Client { service: String, operation: Operation },
    Peer { service: String, to: usize, messages: Vec<Message> },
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Operation {
    Write(u32),
    Read,
}

/// Only a read returns values.
pub(crate) type Reply = Result<Vec<u32>, Failure>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Failure {
    NoLeader,
    TimedOut,
    ReadOnly,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Message {
    pub from: usize,
    pub term: u32,
    pub body: Body,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Body {
    RequestVote { last: Position },
    Vote,
    TakeOver,
    Append(Append),
    Accepted { index: usize, round: u64, is_preferred: bool },
    Rejected { retry_after: usize },
    Forward { id: RequestId, operation: Operation },
    Written { id: RequestId },
    Refused { id: RequestId },
    ReadAt { id: RequestId, index: usize },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Append {
    /// For a follower that needs compacted entries. It ends at `previous`.
    pub snapshot: Option<Snapshot>,
    pub previous: Position,
    pub entries: Vec<Entry>,
    pub commit: usize,
    /// Counts the leader's broadcasts. A quorum for a round confirms the reads that preceded it.
    pub round: u64,
}

pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Tries the host's addresses in random order.
    pub fn open(host: &str) -> io::Result<Self> {
        let mut addresses: Vec<_> = (host, PORT).to_socket_addrs()?.collect();
        addresses.shuffle(&mut rand::rng());
        for timeout in CONNECT_TIMEOUTS {
            for address in &addresses {
                if let Ok(stream) = TcpStream::connect_timeout(address, timeout) {
                    return Self::new(stream);
                }
            }
        }
        Err(io::Error::other(format!("cannot connect to {host} at any of {addresses:?}")))
    }

    pub(crate) fn with_reply_timeout(self, timeout: Duration) -> io::Result<Self> {
        self.0.get_ref().set_read_timeout(Some(timeout))?;
        Ok(self)
    }

    /// Waits without a timeout until there is something to receive.
    pub fn wait(&mut self) -> io::Result<()> {
        loop {
            match self.0.fill_buf() {
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                result => return result.map(drop),
            }
        }
    }

    pub fn call(&mut self, call: &Call) -> io::Result<Reply> {
        self.send(call)?;
        self.receive()
    }

    pub fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(value)? + "\n";
        self.0.get_mut().write_all(line.as_bytes())
    }

    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        self.0.by_ref().take(MAX_LINE_BYTES).read_line(&mut line)?;
        if !line.ends_with('\n') {
            return Err(io::Error::other(format!("the connection closed, or a line exceeds {MAX_LINE_BYTES} bytes")));
        }
        Ok(serde_json::from_str(&line)?)
    }
}
