//! A port on the host's 127.0.0.1 that leads to the API, for clients that know only one server, such as kubectl.
//!
//! A background process forwards each connection to the unix socket of a member that has a quorum. It does not
//! terminate TLS. `trellis config kubeconfig` reads the URL from the lab's directory.

use std::{
    fs, io,
    net::{self, Ipv4Addr},
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    net::{TcpListener, TcpStream, UnixStream},
    sync::{Mutex, Semaphore},
};
use trellis_client::key_of;
use trellis_model::Resource;
use trellis_proto::{api::GetRequest, client::ClusterContext, patience::stretched};

use super::Helper;
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    base::netns,
    client::contexts,
};

const NAME: &str = "api-port";
/// Further clients wait in the listen backlog.
const MAX_CONNECTIONS: usize = 400;
/// Long enough for an election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// New connections go to the same member for this long without another probe.
const PROBE_VALIDITY: Duration = Duration::from_secs(1);
const NODE_POLL_PERIOD: Duration = Duration::from_millis(500);

/// Where the host reaches the API; `None` if the port was never opened.
#[must_use]
pub fn url(lab: &Namespaces) -> Option<String> {
    Some(fs::read_to_string(Helper::new(lab, NAME).file("url")).ok()?.trim().to_owned())
}

/// Starts the process unless it runs. It keeps its previous port if that is free, so kubeconfigs stay valid.
pub(super) fn start(lab: &Namespaces) -> Result<()> {
    let helper = Helper::new(lab, NAME);
    if helper.process().is_some() {
        return Ok(());
    }
    let io = || Error::io("listen on 127.0.0.1 for the API");
    let bind = |port| net::TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let previous = url(lab).and_then(|url| url.rsplit(':').next()?.parse().ok());
    let listener = bind(previous.unwrap_or(0)).or_else(|_| bind(0)).map_err(io())?;
    let file = helper.file("url");
    let text = format!("https://{}\n", listener.local_addr().map_err(io())?);
    fs::write(&file, text).map_err(Error::io(file.display().to_string()))?;
    let mut command = helper.subcommand(NAME)?;
    command.stdin(OwnedFd::from(listener));
    let ready = helper.file("ready");
    // Left by an earlier process.
    let _ = fs::remove_file(&ready);
    helper.start(command, || ready.exists())
}

/// The body of the hidden `api-port` subcommand, whose standard input is the listening socket.
pub fn main(lab: Namespaces) -> Result<()> {
    let io = || Error::io("take over the listening socket");
    let listener = net::TcpListener::from(io::stdin().as_fd().try_clone_to_owned().map_err(io())?);
    listener.set_nonblocking(true).map_err(io())?;
    let ready = Helper::new(&lab, NAME).file("ready");
    fs::write(&ready, "").map_err(Error::io(ready.display().to_string()))?;
    let balancer = Arc::new(Balancer { lab, chosen: Mutex::new(None) });
    netns::block_on(async {
        let listener = TcpListener::from_std(listener).map_err(io())?;
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let Ok((client, _)) = listener.accept().await else {
                // Out of file descriptors.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let balancer = balancer.clone();
            tokio::spawn(async move {
                balancer.forward(client).await;
                drop(slot);
            });
        }
        Ok(())
    })
}

struct Balancer {
    lab: Namespaces,
    /// The result of the last probe, and when it ended.
    chosen: Mutex<Option<(Option<String>, Instant)>>,
}

impl Balancer {
    /// Closes the connection if no member runs.
    async fn forward(&self, mut client: TcpStream) {
        // Members may have been added or removed.
        let Ok(lab) = self.lab.reload() else { return };
        let Some((member, mut upstream)) = self.connect(&lab).await else { return };
        // A failure only costs latency.
        let _ = client.set_nodelay(true);
        // A paused member would hold its clients until it resumes.
        let stopped = async {
            while lab.awake(&member).is_ok() {
                tokio::time::sleep(NODE_POLL_PERIOD).await;
            }
        };
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut upstream) => {}
            () = stopped => {}
        }
    }

    /// Without a quorum, any running member will do: it tells the client what is wrong.
    async fn connect(&self, lab: &Namespaces) -> Option<(String, UnixStream)> {
        let ready = self.ready_member(lab).await;
        for member in ready.into_iter().chain(members(lab)) {
            if lab.awake(&member).is_ok()
                && let Ok(stream) = UnixStream::connect(lab.layout().node(&member).api_socket()).await
            {
                return Some((member, stream));
            }
        }
        None
    }

    async fn ready_member(&self, lab: &Namespaces) -> Option<String> {
        let mut chosen = self.chosen.lock().await;
        if chosen.as_ref().is_none_or(|(_, at)| at.elapsed() > PROBE_VALIDITY) {
            let member = tokio::time::timeout(stretched(PROBE_TIMEOUT), self.probe(lab)).await.ok().flatten();
            *chosen = Some((member, Instant::now()));
        }
        chosen.as_ref()?.0.clone()
    }

    /// The first member that completes a linearizable read.
    async fn probe(&self, lab: &Namespaces) -> Option<String> {
        let context = &contexts::read(&self.lab.layout().contexts()).ok()?;
        let read = |member: String| async move {
            let context = ClusterContext { endpoints: vec![self.lab.api_endpoint(&member)], ..context.clone() };
            let request = GetRequest { key: Some(key_of(Resource::Namespace, "", "default")), ..GetRequest::default() };
            context.connect("lab").ok()?.resources().get(request).await.ok().map(|_| member)
        };
        let mut reads: FuturesUnordered<_> = members(lab).into_iter().map(read).collect();
        while let Some(result) = reads.next().await {
            if result.is_some() {
                return result;
            }
        }
        None
    }
}

fn members(lab: &Namespaces) -> Vec<String> {
    lab.topology().control_planes().map(|node| node.name.clone()).collect()
}
