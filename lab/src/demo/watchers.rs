//! Observes a failover: gossip through netd's sockets on the surviving nodes, and the rest through the API's watches.

use std::{
    path::PathBuf,
    pin::pin,
    time::{Duration, Instant},
};

use futures::TryStreamExt;
use serde_json::Value;
use tokio::{net::UnixStream, runtime::Runtime, sync::mpsc, task::JoinSet};
use tonic::transport::{Endpoint, Uri};
use trellis_client::key_of;
use trellis_model::Resource;
use trellis_proto::{
    api::{EventType, WatchRequest, resources_client::ResourcesClient},
    client::Connection,
    netd::{self, membership_client::MembershipClient},
};

use super::{
    Pod, client, is_serving,
    timeline::{Observation, Seen, Source, TOLERANCE, Timeline},
};
use trellis_lab_core::{
    Error, Result,
    cluster::{Api, api::condition},
};

/// A failover has a few observations for each node and Pod.
const QUEUE: usize = 4096;
const RETRY_DELAY: Duration = Duration::from_millis(50);
const STALL_CHECK_PERIOD: Duration = Duration::from_millis(50);

/// Dropping it ends the watches.
pub(super) struct Watchers<'a> {
    runtime: &'a Runtime,
    observations: mpsc::Receiver<Observation>,
    tasks: JoinSet<Result<()>>,
}

impl<'a> Watchers<'a> {
    /// Watches the gossip behind `sockets`, the Node `victim`, and the Pods labelled `app`. Also runs a client in the first
    /// Pod of `connected`, with a connection to the second.
    pub(super) fn start(
        api: &'a Api,
        sockets: Vec<PathBuf>,
        victim: &str,
        app: &str,
        connected: Option<(&Pod, &Pod)>,
    ) -> Self {
        let (send, observations) = mpsc::channel(QUEUE);
        let reporter = Reporter(send);
        let _context = api.runtime().enter();
        let mut tasks = JoinSet::new();
        for (observer, socket) in sockets.into_iter().enumerate() {
            tasks.spawn(watch_gossip(socket, observer, victim.to_owned(), reporter.clone()));
        }
        let node = WatchRequest { key: Some(key_of(Resource::Node, "", victim)), ..WatchRequest::default() };
        let pods = WatchRequest {
            key: Some(key_of(Resource::Pod, "default", "")),
            label_selector: format!("app={app}"),
            ..WatchRequest::default()
        };
        for (source, request) in [(Source::Node, node), (Source::Pods, pods)] {
            tasks.spawn(watch_objects(api.connection().clone(), source, request, reporter.clone()));
        }
        if let Some((from, to)) = connected {
            tasks.spawn(client::run(api.connection().clone(), from.clone(), to.clone(), reporter.clone()));
        }
        tasks.spawn(detect_stalls(reporter));
        Self { runtime: api.runtime(), observations, tasks }
    }

    /// Records observations until `done`. Returns false if `limit` passes first, and an error if a watch fails for good.
    pub(super) fn record_until(
        &mut self,
        timeline: &mut Timeline,
        limit: Duration,
        done: impl Fn(&Timeline) -> bool,
    ) -> Result<bool> {
        let deadline = tokio::time::Instant::now() + limit;
        self.runtime.block_on(async {
            while !done(timeline) || !self.observations.is_empty() {
                tokio::select! {
                    biased;
                    Some(observation) = self.observations.recv() => timeline.record(observation),
                    Some(Ok(ended)) = self.tasks.join_next() => ended?,
                    () = tokio::time::sleep_until(deadline) => return Ok(false),
                }
            }
            Ok(true)
        })
    }
}

#[derive(Clone)]
pub(super) struct Reporter(mpsc::Sender<Observation>);

impl Reporter {
    pub(super) async fn report(&self, seen: Seen, delayed: bool) {
        // The tasks are aborted together with the receiver.
        let _ = self.0.send(Observation { at: Instant::now(), delayed, seen }).await;
    }
}

/// Shares the watches' thread, so it notices when they get no CPU time.
async fn detect_stalls(reporter: Reporter) -> Result<()> {
    let mut since = Instant::now();
    loop {
        tokio::time::sleep(STALL_CHECK_PERIOD).await;
        let now = Instant::now();
        if now - since > TOLERANCE {
            reporter.report(Seen::Stall { since }, false).await;
        }
        since = now;
    }
}

async fn watch_gossip(socket: PathBuf, observer: usize, victim: String, reporter: Reporter) -> Result<()> {
    loop {
        if let Ok(mut views) = open_gossip(socket.clone()).await {
            let mut last = None;
            while let Ok(Some(view)) = views.message().await {
                let Some(member) = view.members.iter().find(|m| m.node == victim) else { continue };
                let liveness = member.liveness();
                if last != Some(liveness) {
                    // A stream's first view does not say since when it holds.
                    reporter.report(Seen::Gossip { observer, liveness }, last.is_none()).await;
                }
                last = Some(liveness);
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn open_gossip(socket: PathBuf) -> Result<tonic::Streaming<netd::MembershipView>> {
    let what = socket.display().to_string();
    let connector = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(hyper_util::rt::TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://netd").connect_with_connector_lazy(connector);
    let views = MembershipClient::new(channel).watch(netd::WatchRequest {}).await;
    views.map(tonic::Response::into_inner).map_err(Error::api(what))
}

async fn watch_objects(
    connection: Connection,
    source: Source,
    request: WatchRequest,
    reporter: Reporter,
) -> Result<()> {
    let what = "watch the failover";
    let mut watch = pin!(connection.watch(0, move |chan, from_revision| {
        let request = WatchRequest { from_revision, ..request.clone() };
        async move { Ok(ResourcesClient::new(chan).watch(request).await?.into_inner()) }
    }));
    while let Some(delivery) = watch.try_next().await.map_err(Error::api(what))? {
        let seen = match (delivery.message.r#type(), delivery.message.object) {
            (EventType::Bookmark, _) => Some(Seen::Synced(source)),
            (EventType::Deleted, _) | (_, None) => None,
            (_, Some(object)) => {
                let object = serde_json::from_slice(&object.json);
                interpret(source, &object.map_err(|e| Error::Format { what: what.to_owned(), why: e.to_string() })?)
            }
        };
        if let Some(seen) = seen {
            reporter.report(seen, delivery.catching_up).await;
        }
    }
    Ok(())
}

fn interpret(source: Source, object: &Value) -> Option<Seen> {
    if source == Source::Node {
        let status = condition(object, "Ready").filter(|status| *status != "True")?;
        return Some(Seen::NodeLost { status: if status == "Unknown" { "Unknown" } else { "NotReady" } });
    }
    Some(Seen::Pod {
        uid: object["metadata"]["uid"].as_str()?.to_owned(),
        name: object["metadata"]["name"].as_str()?.to_owned(),
        node: object["spec"]["nodeName"].as_str().map(str::to_owned),
        ready: is_serving(object),
    })
}
