//! The peer for writes: three members of Debian's etcd on loopback, data on the lab's disk.
//!
//! Spoken to over gRPC as its own clients do; the two messages needed are written out here.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use tonic::{
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::{
    Error, Result,
    backend::Namespaces,
    cgroup::{self, CgroupDir},
    peer, wait,
};

/// etcdserverpb.PutRequest, the fields used.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// etcdserverpb.PutResponse, of which nothing is read.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// etcdserverpb.StatusRequest
#[derive(Clone, PartialEq, prost::Message)]
struct StatusRequest {}

/// etcdserverpb.StatusResponse, the fields used.
#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// etcdserverpb.ResponseHeader, the field used.
#[derive(Clone, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// Three members; ended when dropped.
pub(crate) struct Etcd {
    members: Vec<Child>,
    cgroups: Vec<CgroupDir>,
    endpoints: Vec<String>,
    data: PathBuf,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for member in &mut self.members {
            // Gone already is as good.
            drop(member.kill());
            drop(member.wait());
        }
        // What is left goes with the lab.
        drop(cgroup::remove(&self.cgroups));
        // The lab's folder goes as a whole soon after.
        drop(std::fs::remove_dir_all(&self.data));
    }
}

impl Etcd {
    /// Starts three members with their data in the lab's folder, each in a cgroup of the lab like a node: they end
    /// with it, however this process ends.
    pub fn start(lab: &Namespaces, lab_exe: &Path) -> Result<Self> {
        if which::which("etcd").is_err() {
            return Err(Error::lacking("no etcd on this machine", "apt-get install etcd-server"));
        }
        let data = lab.layout().root.join("etcd");
        std::fs::create_dir_all(&data).map_err(Error::io(data.display().to_string()))?;
        let ports = free_ports(6)?;
        let urls: Vec<[String; 2]> =
            ports.chunks(2).map(|p| [0, 1].map(|i| format!("http://127.0.0.1:{}", p[i]))).collect();
        let cluster: Vec<String> = urls.iter().enumerate().map(|(i, u)| format!("e{i}={}", u[1])).collect();
        let endpoints = urls.iter().map(|u| u[0].clone()).collect();
        let mut etcd = Self { members: Vec::new(), cgroups: Vec::new(), endpoints, data };
        for (i, [client, peer]) in urls.iter().enumerate() {
            let (mut command, cgroups) = peer::command(lab, lab_exe, &format!("etcd.e{i}"), "etcd")?;
            etcd.cgroups.extend(cgroups);
            let member = command
                .args(["--name", &format!("e{i}"), "--data-dir"])
                .arg(etcd.data.join(format!("e{i}")))
                .args(["--listen-client-urls", client, "--advertise-client-urls", client])
                .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
                .args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .map_err(Error::io("start etcd"))?;
            etcd.members.push(member);
        }
        Ok(etcd)
    }

    /// The client URL and process ID of each member.
    pub fn members(&self) -> impl Iterator<Item = (&str, u32)> {
        self.endpoints.iter().map(String::as_str).zip(self.members.iter().map(Child::id))
    }

    /// `count` connections, spread over the members, once the cluster takes writes.
    pub fn connect(&self, runtime: &tokio::runtime::Runtime, count: usize) -> Result<Vec<Channel>> {
        // A channel's driver is spawned as it is made.
        let _inside = runtime.enter();
        let channels: Vec<Channel> = (0..count)
            .map(|i| {
                Endpoint::from_shared(self.endpoints[i % self.endpoints.len()].clone())
                    .map(|e| e.connect_lazy())
                    .map_err(|e| Error::format("an etcd endpoint", e))
            })
            .collect::<Result<_>>()?;
        let first = channels[0].clone();
        wait::until("etcd takes writes", Duration::from_secs(30), || {
            runtime.block_on(put(first.clone(), b"ready".to_vec(), Vec::new()))
        })?;
        Ok(channels)
    }

    /// `count` connections to the leader.
    pub(crate) fn connect_to_leader(&self, runtime: &tokio::runtime::Runtime, count: usize) -> Result<Vec<Channel>> {
        let members = self.endpoints.len();
        let channels = self.connect(runtime, count * members)?;
        let leader = wait::until("etcd names its leader", Duration::from_secs(30), || {
            let leads = |channel: &Channel| runtime.block_on(is_leader(channel.clone())) == Some(true);
            channels[..members].iter().position(leads).ok_or_else(|| "no member leads".to_owned())
        })?;
        Ok(channels.into_iter().skip(leader).step_by(members).collect())
    }
}

async fn is_leader(channel: Channel) -> Option<bool> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.ok()?;
    let path = PathAndQuery::from_static("/etcdserverpb.Maintenance/Status");
    let codec: ProstCodec<StatusRequest, StatusResponse> = ProstCodec::default();
    let status = grpc.unary(tonic::Request::new(StatusRequest {}), path, codec).await.ok()?.into_inner();
    Some(status.header?.member_id == status.leader)
}

/// One put.
pub async fn put(channel: Channel, key: Vec<u8>, value: Vec<u8>) -> std::result::Result<(), String> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.map_err(|e| e.to_string())?;
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let codec: ProstCodec<PutRequest, PutResponse> = ProstCodec::default();
    let request = tonic::Request::new(PutRequest { key, value });
    grpc.unary(request, path, codec).await.map(drop).map_err(|e| e.to_string())
}

pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind("127.0.0.1:0").map_err(Error::io("find a free port")))
        .collect::<Result<_>>()?;
    listeners.iter().map(|l| l.local_addr().map(|a| a.port()).map_err(Error::io("find a free port"))).collect()
}
