//! Sends one connection attempt or datagram from a Pod's network namespace, for `trellis net can-reach --probe`.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use tonic::{Request, Response, Status};
use trellis_proto::api::probes_server::Probes;
use trellis_proto::api::{ProbeOutcome, ProbeReply, ProbeRequest};

use super::service::Service;
use crate::runtime::shim::Shim;

const MAX_TIMEOUT_MILLIS: u32 = 10_000;

#[tonic::async_trait]
impl Probes for Service {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeReply>, Status> {
        let ProbeRequest { namespace, pod, address, port, udp, timeout_millis } = request.into_inner();
        let address = address.parse().map_err(|_| Status::invalid_argument("the address is not an IPv4 address"))?;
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
        let (to, timeout) = (SocketAddrV4::new(address, port), Duration::from_millis(timeout_millis.into()));
        let sent = tokio::task::spawn_blocking(move || {
            trellis_sandbox::netns::inside(netns.as_fd(), || outcome(send(to, udp, timeout)))
        });
        let outcome = sent.await.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
        Ok(Response::new(ProbeReply { outcome: outcome.into() }))
    }
}

fn send(to: SocketAddrV4, udp: bool, timeout: Duration) -> io::Result<()> {
    if !udp {
        return TcpStream::connect_timeout(&to.into(), timeout).map(drop);
    }
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(to)?;
    socket.send(&[])?;
    socket.recv(&mut [0]).map(drop)
}

fn outcome(sent: io::Result<()>) -> io::Result<ProbeOutcome> {
    let Err(error) = sent else { return Ok(ProbeOutcome::Answered) };
    match error.kind() {
        ErrorKind::ConnectionRefused => Ok(ProbeOutcome::Refused),
        ErrorKind::TimedOut | ErrorKind::WouldBlock => Ok(ProbeOutcome::TimedOut),
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Ok(ProbeOutcome::Unreachable),
        _ => Err(error),
    }
}
