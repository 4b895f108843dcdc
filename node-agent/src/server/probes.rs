//! Sends one connection attempt or datagram from a Pod's network namespace, for `trellis net can-reach --probe`.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use tonic::{Request, Response, Status};
use trellis_proto::api::probes_server::Probes;
use trellis_proto::api::{ProbeOutcome, ProbeReply, ProbeRequest};

use super::service::Service;
use crate::evidence::listeners;
use crate::runtime::shim::Shim;

const MAX_TIMEOUT_MILLIS: u32 = 10_000;

#[tonic::async_trait]
impl Probes for Service {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        let ProbeRequest { namespace, pod, address, port, udp, timeout_millis } = request.into_inner();
        let address = address.parse().map_err(|_| Status::invalid_argument("the address is not an IP address"))?;
        let port = u16::try_from(port).ok().filter(|port| *port > 0);
        let port = port.ok_or_else(|| Status::invalid_argument("the port must be between 1 and 65535"))?;
        if !(1..=MAX_TIMEOUT_MILLIS).contains(&timeout_millis) {
            return Err(Status::invalid_argument(format!("the timeout must be between 1 and {MAX_TIMEOUT_MILLIS} ms")));
        }
        let view = self.pod(&namespace, &pod)?;
        if !view.attached {
            return Err(Status::failed_precondition(format!("pod {pod} has no network now")));
        }
        let failed =
            |why: &dyn std::fmt::Display| Status::failed_precondition(format!("cannot probe from {pod}: {why}"));
        let (netns, _) = Shim::at(&self.ctx.shim_dir(view.uid())).netns().await.map_err(|e| failed(&e))?;
        let (to, timeout) = (SocketAddr::new(address, port), Duration::from_millis(timeout_millis.into()));
        let sent = tokio::task::spawn_blocking(move || {
            trellis_sandbox::netns::inside(netns.as_fd(), || outcome(send(to, udp, timeout)))
        });
        let outcome = sent.await.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
        Ok(Response::new(ProbeReply { outcome: outcome.into() }))
    }
}

fn send(to: SocketAddr, udp: bool, timeout: Duration) -> io::Result<()> {
    if !udp {
        let stream = TcpStream::connect_timeout(&to, timeout)?;
        return check_not_intercepted(&stream, to);
    }
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(to)?;
    socket.send(&[])?;
    socket.recv(&mut [0]).map(drop)
}

/// A mesh's proxy accepts every connection of its Pod, whether or not the destination would.
fn check_not_intercepted(stream: &TcpStream, to: SocketAddr) -> io::Result<()> {
    let source = stream.local_addr()?;
    let Some((address, port)) = listeners::accepted_from(source) else { return Ok(()) };
    let is_own_address = source.ip() == to.ip() || to.ip().is_loopback();
    if is_own_address && port == u32::from(to.port()) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the connection was redirected to {address}:{port} inside the Pod, probably to a sidecar proxy, so it says \
         nothing about {to}"
    )))
}

fn outcome(sent: io::Result<()>) -> io::Result<ProbeOutcome> {
    let Err(error) = sent else { return Ok(ProbeOutcome::Answered) };
    match error.kind() {
        ErrorKind::ConnectionRefused => Ok(ProbeOutcome::Refused),
        ErrorKind::TimedOut | ErrorKind::WouldBlock => Ok(ProbeOutcome::TimedOut),
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Ok(ProbeOutcome::Unreachable),
        // The Pod has no address of that family.
        ErrorKind::AddrNotAvailable => Ok(ProbeOutcome::Unreachable),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_probe_tells_an_open_ipv6_port_from_a_closed_one() {
        let probe = |to, udp| outcome(send(to, udp, Duration::from_millis(200))).unwrap();
        let Ok(listener) = std::net::TcpListener::bind("[::1]:0") else {
            return eprintln!("SKIPPED: the loopback interface has no IPv6");
        };
        let to = listener.local_addr().unwrap();
        assert_eq!(probe(to, false), ProbeOutcome::Answered);
        assert_eq!(probe(to, true), ProbeOutcome::Refused);
    }

    #[test]
    fn a_connection_that_ends_in_the_same_pod_counts_only_if_it_was_meant_to() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let _accepted = listener.accept().unwrap();
        check_not_intercepted(&stream, SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)).unwrap();
        let error = check_not_intercepted(&stream, SocketAddr::new([192, 0, 2, 1].into(), port)).unwrap_err();
        assert!(error.to_string().contains("sidecar proxy"), "{error}");
    }
}
