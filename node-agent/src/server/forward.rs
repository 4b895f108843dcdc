//! Port-forward: a TCP connection made inside the Pod's network namespace, by a thread that enters
//! it and ends; the socket stays there and is then driven from here.
use super::service::Service;
use crate::{runtime::shim::Shim, state::registry::PodView};
use futures::{Stream, StreamExt as _};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsFd,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc::Sender,
};
use tonic::{Status, Streaming};
use trellis_proto::{STREAM_CHUNK_BYTES, api::PortForwardData};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client has to say which port it wants.
const START_WITHIN: Duration = Duration::from_secs(10);

/// Opens the connection and carries both directions until both are finished. Without `loopback`, only the Pod's
/// addresses are tried.
pub(crate) async fn begin(
    service: &Service,
    mut input: Streaming<PortForwardData>,
    loopback: bool,
    tx: Sender<Result<PortForwardData, Status>>,
) -> Result<(), Status> {
    let first = tokio::time::timeout(START_WITHIN, input.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no start message within 10 s"))??
        .ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
    let start = first.start.ok_or_else(|| Status::invalid_argument("the first message must carry `start`"))?;
    let port = u16::try_from(start.port)
        .ok()
        .filter(|p| *p > 0)
        .ok_or_else(|| Status::invalid_argument(format!("port {} is out of range", start.port)))?;
    let view = service.pod(&start.namespace, &start.pod)?;
    if !view.attached {
        return Err(Status::failed_precondition(format!("pod {} has no network namespace yet", start.pod)));
    }
    let stream = connect(service, &view, port, loopback).await?;
    tokio::spawn(carry(stream, first.data, input, tx));
    Ok(())
}

async fn connect(service: &Service, view: &PodView, port: u16, loopback: bool) -> Result<TcpStream, Status> {
    let refused = |e: String| Status::failed_precondition(format!("port {port} of the Pod: {e}"));
    let shim = Shim::at(&service.ctx.shim_dir(view.uid()));
    let (netns, _) = shim.netns().await.map_err(|e| refused(e.to_string()))?;
    // What listens on "localhost" may have taken either address for that, as Node.js does.
    let localhost: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let mut hosts = if loopback { localhost.to_vec() } else { Vec::new() };
    hosts.extend(view.addresses.iter().filter_map(|a| a.parse::<IpAddr>().ok()));
    if view.pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) {
        hosts.extend(service.ctx.host_ips(&view.pod).iter().filter_map(|a| a.parse::<IpAddr>().ok()));
    }
    let made = tokio::task::spawn_blocking(move || {
        trellis_sandbox::netns::inside(netns.as_fd(), || first_that_answers(&hosts, port))
    });
    let stream = made
        .await
        .map_err(|_| refused("the node agent is shutting down".into()))?
        .map_err(|e| refused(e.to_string()))?
        .map_err(refused)?;
    // Nagle's algorithm would delay the second half of a request, such as a webhook call, by 40 ms.
    let configured = stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true));
    configured.and_then(|()| TcpStream::from_std(stream)).map_err(|e| refused(e.to_string()))
}

/// Otherwise the first one's error: the others may be of a kind that is not there, such as IPv6.
fn first_that_answers(hosts: &[IpAddr], port: u16) -> Result<std::net::TcpStream, String> {
    let mut first = None;
    for host in hosts {
        match std::net::TcpStream::connect_timeout(&SocketAddr::new(*host, port), CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => first = first.or(Some(error.to_string())),
        }
    }
    Err(first.unwrap_or_default())
}

async fn carry(
    stream: TcpStream,
    first: bytes::Bytes,
    mut input: impl Stream<Item = Result<PortForwardData, Status>> + Unpin,
    tx: Sender<Result<PortForwardData, Status>>,
) {
    let (mut from_pod, mut to_pod) = stream.into_split();
    let upwards = async {
        let mut part = PortForwardData { start: None, data: first, eof: false };
        // A Pod that takes no more has hung up, perhaps after an answer: that is still read to its end.
        while to_pod.write_all(&part.data).await.is_ok() {
            if part.eof {
                drop(to_pod.shutdown().await);
                break;
            }
            let Some(Ok(next)) = input.next().await else {
                return Err(std::io::Error::from(std::io::ErrorKind::ConnectionAborted));
            };
            part = next;
        }
        Ok(())
    };
    let downwards = async {
        loop {
            let mut buffer: Vec<u8> = Vec::with_capacity(STREAM_CHUNK_BYTES);
            let n = from_pod.read_buf(&mut buffer).await?;
            let data = PortForwardData { start: None, data: buffer.into(), eof: n == 0 };
            if tx.send(Ok(data)).await.is_err() {
                return Err(std::io::ErrorKind::ConnectionAborted.into());
            }
            if n == 0 {
                return Ok(());
            }
        }
    };
    let both = async { tokio::try_join!(upwards, downwards) };
    let ended: Result<((), ()), std::io::Error> = tokio::select! {
        ended = both => ended,
        // The client is gone: so is its interest in what the Pod has to say, which may be nothing for ever.
        () = tx.closed() => Err(std::io::ErrorKind::ConnectionAborted.into()),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a port-forward ended");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    async fn connected() -> (TcpStream, TcpStream) {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let ours = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (ours, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn the_answer_of_a_pod_that_takes_no_more_is_carried() {
        let (mut ours, mut pod) = connected().await;
        ours.write_all(b"a large request").await.unwrap();
        pod.peek(&mut [0]).await.unwrap();
        pod.write_all(b"too large").await.unwrap();
        // With something unread this is a reset.
        drop(pod);
        let (tx, mut rx) = tokio::sync::mpsc::channel(1);
        tokio::spawn(carry(ours, "its rest".into(), futures::stream::pending(), tx));
        assert_eq!(rx.recv().await.expect("an answer").unwrap().data, "too large");
    }

    #[tokio::test]
    async fn a_silent_pod_keeps_no_connection_whose_client_is_gone() {
        let (ours, _pod) = connected().await;
        let end = PortForwardData { eof: true, ..PortForwardData::default() };
        let (tx, rx) = tokio::sync::mpsc::channel(1);
        let carried = tokio::spawn(carry(ours, "all".into(), futures::stream::iter([Ok(end)]), tx));
        drop(rx);
        tokio::time::timeout(Duration::from_secs(10), carried).await.expect("an end").unwrap();
    }

    #[test]
    fn whoever_listens_on_either_localhost_is_reached() {
        let hosts: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        for host in hosts {
            let Ok(listener) = std::net::TcpListener::bind((host, 0)) else {
                eprintln!("SKIPPED: {host} is not there");
                continue;
            };
            let address = listener.local_addr().unwrap();
            assert_eq!(first_that_answers(&hosts, address.port()).unwrap().peer_addr().unwrap(), address);
        }
        let nobody = first_that_answers(&hosts, 1).unwrap_err();
        assert!(nobody.contains("refused"), "also without IPv6: {nobody}");
    }
}
