//! One exchange with one resolver.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, Query, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpStream, UdpSocket};

use super::respond::{Question, edns};
use super::wire;

/// The interval at which an unanswered datagram is sent again.
const RETRANSMIT: Duration = Duration::from_secs(1);
/// Some resolvers ignore the advertised size. A longer answer is fetched over TCP.
const RECEIVE_BYTES: usize = 4096;

/// A resolver's response.
pub struct Answer {
    pub message: Message,
    /// `message` as it was received.
    pub bytes: Vec<u8>,
}

/// Asks over UDP with a random id, and again over TCP if the answer is incomplete. The caller sets the time limit.
pub async fn ask(resolver: SocketAddr, question: &Question) -> io::Result<Answer> {
    let mut query = Message::query();
    query.metadata.id = rand::random();
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    // Always set, so that one cached answer suits clients that ask for the bit and those that do not.
    query.metadata.authentic_data = true;
    query.add_query(Query::query(question.name.clone(), question.record_type));
    query.set_edns(edns(question.dnssec_ok));
    let mut answer = over_udp(resolver, &query).await?;
    if answer.as_ref().is_some_and(|answer| answer.message.response_code == ResponseCode::FormErr) {
        // The resolver does not know EDNS.
        query.edns = None;
        answer = over_udp(resolver, &query).await?;
    }
    match answer {
        Some(answer) => Ok(answer),
        None => over_tcp(resolver, &query).await,
    }
}

/// `None` if the answer has the TC bit or ends in the middle of a record.
async fn over_udp(resolver: SocketAddr, query: &Message) -> io::Result<Option<Answer>> {
    // The kernel gives each new socket a random port, and a connected socket receives only from its peer.
    let any = if resolver.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(resolver).await?;
    let datagram = query.to_vec().map_err(io::Error::other)?;
    loop {
        socket.send(&datagram).await?;
        if let Ok(received) = tokio::time::timeout(RETRANSMIT, receive(&socket, query)).await {
            let bytes = received?;
            let complete = wire::decode(&bytes).filter(|message| !message.truncation);
            return Ok(complete.map(|message| Answer { message, bytes }));
        }
    }
}

async fn receive(socket: &UdpSocket, query: &Message) -> io::Result<Vec<u8>> {
    loop {
        // The buffer is allocated only when there is something to read.
        if socket.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
            return Err(socket.take_error()?.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()));
        }
        let mut bytes = vec![0; RECEIVE_BYTES];
        match socket.try_recv(&mut bytes) {
            Ok(length) => bytes.truncate(length),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        }
        if responds_to(query, &bytes) {
            return Ok(bytes);
        }
    }
}

async fn over_tcp(resolver: SocketAddr, query: &Message) -> io::Result<Answer> {
    let mut stream = TcpStream::connect(resolver).await?;
    stream.write_all(&wire::framed(&query.to_vec().map_err(io::Error::other)?)?).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    if !responds_to(query, &bytes) {
        return Err(io::Error::other("the response does not match the query"));
    }
    let message = wire::decode(&bytes).ok_or_else(|| io::Error::other("the response is malformed"))?;
    Ok(Answer { message, bytes })
}

fn responds_to(query: &Message, bytes: &[u8]) -> bool {
    let Some(response) = wire::decode_question(bytes) else { return false };
    // An error or a truncated response may come without the question. Neither is cached.
    let is_final = !response.truncation && wire::is_answer(&response);
    let same_question = response.queries == query.queries || (!is_final && response.queries.is_empty());
    response.id == query.id && response.message_type == MessageType::Response && same_question
}
