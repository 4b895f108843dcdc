//! A netd that takes namespaces and gives addresses, without touching the kernel.
use rustix::net::{AddressFamily, RecvAncillaryBuffer, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType};
use std::{
    collections::BTreeMap,
    io::IoSliceMut,
    mem::MaybeUninit,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};
use trellis_proto::netd::*;

#[derive(Clone, Default)]
pub struct FakeNetd {
    /// uid → (netns handed over, attached)
    pub pods: Arc<Mutex<BTreeMap<String, (bool, bool)>>>,
    /// `None`: a netd without a DNS server.
    pub cluster_dns: Arc<Mutex<Option<String>>>,
    /// `None`: a netd without IPv6.
    pub ipv6: Arc<Mutex<Option<DualStackReply>>>,
    /// It answers no question about its status, as while it restarts.
    pub is_down: Arc<AtomicBool>,
}

impl FakeNetd {
    pub fn start(run_dir: &Path) -> Self {
        let this = Self::default();
        let dir = run_dir.join("netd");
        std::fs::create_dir_all(&dir).unwrap();
        let listener = tokio::net::UnixListener::bind(dir.join("attach.sock")).unwrap();
        let service = pod_network_server::PodNetworkServer::new(this.clone());
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(dual_stack_server::DualStackServer::new(this.clone()))
                .serve_with_incoming(UnixListenerStream::new(listener)),
        );
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        rustix::net::bind(&socket, &SocketAddrUnix::new(dir.join("handoff.sock")).unwrap()).unwrap();
        rustix::net::listen(&socket, 8).unwrap();
        let pods = this.pods.clone();
        std::thread::spawn(move || {
            while let Ok(peer) = rustix::net::accept(&socket) {
                let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
                let mut control = RecvAncillaryBuffer::new(&mut space);
                let mut buffer = [0; 256];
                let got = rustix::net::recvmsg(
                    &peer,
                    &mut [IoSliceMut::new(&mut buffer)],
                    &mut control,
                    RecvFlags::CMSG_CLOEXEC,
                );
                let Ok(got) = got else { continue };
                let fds: usize = control
                    .drain()
                    .map(|m| match m {
                        rustix::net::RecvAncillaryMessage::ScmRights(fds) => fds.count(),
                        _ => 0,
                    })
                    .sum();
                let uid = String::from_utf8_lossy(&buffer[..got.bytes]).into_owned();
                pods.lock().unwrap().entry(uid).or_default().0 = fds == 2;
                let _ = rustix::net::send(&peer, b"ok", SendFlags::NOSIGNAL);
            }
        });
        this
    }
}

#[tonic::async_trait]
impl dual_stack_server::DualStack for FakeNetd {
    async fn status(&self, _: Request<DualStackRequest>) -> Result<Response<DualStackReply>, Status> {
        self.ipv6.lock().unwrap().clone().map(Response::new).ok_or_else(|| Status::unimplemented(""))
    }
}

/// Only a Pod named `dual` has IPv6.
fn addresses(uid: &str) -> Vec<String> {
    let ipv6 = uid.ends_with("-dual").then_some("fd00::af4:107");
    ["10.244.1.7"].into_iter().chain(ipv6).map(str::to_owned).collect()
}

#[tonic::async_trait]
impl pod_network_server::PodNetwork for FakeNetd {
    async fn attach(&self, r: Request<AttachRequest>) -> Result<Response<AttachReply>, Status> {
        let uid = r.into_inner().pod_uid;
        let addresses = addresses(&uid);
        let mut pods = self.pods.lock().unwrap();
        let pod = pods.entry(uid).or_default();
        if !pod.0 {
            return Err(Status::failed_precondition("no namespace was handed over"));
        }
        pod.1 = true;
        Ok(Response::new(AttachReply { addresses, gateway: "169.254.1.1".into(), mtu: 1450, policy_revision: 1 }))
    }

    async fn detach(&self, r: Request<DetachRequest>) -> Result<Response<DetachReply>, Status> {
        self.pods.lock().unwrap().remove(&r.into_inner().pod_uid);
        Ok(Response::new(DetachReply {}))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(Status::unavailable("restarting"));
        }
        let pods = self.pods.lock().unwrap();
        let attached = pods.iter().filter(|(_, p)| p.1).map(|(uid, p)| Attached {
            pod_uid: uid.clone(),
            addresses: addresses(uid),
            interface: "t1".into(),
            netns_held: p.0,
        });
        Ok(Response::new(StatusReply {
            attached: attached.collect(),
            pod_cidr: "10.244.1.0/24".into(),
            applied_revision: 1,
            repairs: 0,
            cluster_dns: self.cluster_dns.lock().unwrap().clone(),
        }))
    }
}
