//! The set of this node's Pods: one worker each, kept in step with what the control plane binds
//! here and with what netd holds.
//!
//! Nobody plans from an empty cache: until the first complete list, Pods known from the last run
//! go on (those whose shim lives at once; the others when the control plane stays silent for
//! [`STALE_START_AFTER`]), and nothing is removed. After it, Pods that are not in it are ended,
//! and what belongs to no Pod (shims, folders, netd's attachments) is cleaned up.
//!
//! A Pod of a StatefulSet or Job is never started from disk, nor is an exclusive Pod that another node could run: it may
//! have been replaced while this node was off.
use super::{
    backoff::Backoff,
    claims::{Claims, Use},
    event::Event,
    identity::Identities,
    steps::sandbox,
    worker::Worker,
};
use crate::{
    context::Context,
    eviction::{self, Verdict},
    runtime::netd::NetdError,
    state::{
        mailbox::{Mailbox, Message},
        persist::{self, Kept, PodDir},
        registry::Registry,
        reserve,
    },
    volume,
};
use k8s_openapi::api::core::v1::Pod;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
};
use trellis_client::Event as Item;
use trellis_client::node::{follow, objects};
use trellis_model::evacuation::must_withdraw_stop;
use trellis_model::failover::must_confirm_start;
use trellis_proto::netd::{Attached, StatusReply};
use trellis_proto::service::{ALIVE, Watchdog, notify};

/// How long a Pod without a living shim waits for the control plane before it is started from
/// disk: a member answers in milliseconds, a whole control plane that is away does not.
const STALE_START_AFTER: Duration = Duration::from_secs(5);
/// Events of the watch on their way.
const QUEUE: usize = 64;
/// netd is asked this often what it holds.
const NETD_POLL: Duration = Duration::from_secs(1);
const NETD_IPV6_POLL: Duration = Duration::from_secs(5);
/// A Pod whose watch is refused is of no use; the refusal may be a control plane of another age.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
const RESERVE_PERIOD: Duration = Duration::from_secs(30);

/// Runs for ever. `network` tells the Node's reporter whether netd works.
pub async fn run(ctx: Arc<Context>, network: watch::Sender<Result<(), String>>) {
    let (over_tx, over_rx) = mpsc::channel(QUEUE);
    let (items_tx, items_rx) = mpsc::channel(QUEUE);
    let mut manager = Manager {
        ctx: ctx.clone(),
        workers: HashMap::new(),
        gone: HashMap::new(),
        identities: Identities::default(),
        claims: Claims::default(),
        over: over_tx,
        seen: BTreeSet::new(),
        synced: false,
        stale: Vec::new(),
        detaching: None,
    };
    manager.load().await;
    let (evicted_tx, evicted_rx) = mpsc::channel(1);
    tokio::spawn(eviction::run(ctx.clone(), evicted_tx));
    tokio::spawn(keep_reserve(ctx.clone()));
    let (seen_tx, seen_rx) = mpsc::channel(1);
    tokio::spawn(follow_netd(ctx.clone(), seen_tx));
    tokio::spawn(follow_pods(ctx, items_tx));
    manager.run(items_rx, over_rx, evicted_rx, seen_rx, network).await;
}

async fn keep_reserve(ctx: Arc<Context>) {
    loop {
        let data_dir = ctx.data_dir.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || reserve::refill(&data_dir)).await {
            tracing::debug!(%error, "cannot reserve space for the Pods' state; will retry");
        }
        trellis_proto::thread::tick(RESERVE_PERIOD).await;
    }
}

/// Looks at what netd holds, on a task of its own: one that is stopped answers after seconds, if at
/// all, and Pods come and go meanwhile.
async fn follow_netd(ctx: Arc<Context>, tx: mpsc::Sender<Result<StatusReply, NetdError>>) {
    let mut ipv6_asked = None;
    while tx.send(ask_netd(&ctx, &mut ipv6_asked).await).await.is_ok() {
        trellis_proto::thread::tick(NETD_POLL).await;
    }
}

/// Publishes the answer about IPv6 first, so that the Node is never Ready before it has that capability.
async fn ask_netd(ctx: &Context, ipv6_asked: &mut Option<Instant>) -> Result<StatusReply, NetdError> {
    // After a failure, another release of netd may answer.
    let last = ipv6_asked.take();
    let status = ctx.netd.status().await?;
    if last.is_some_and(|at| at.elapsed() < NETD_IPV6_POLL) {
        *ipv6_asked = last;
        return Ok(status);
    }
    let ipv6 = ctx.netd.ipv6().await?;
    ctx.netd_ipv6.send_if_modified(|known| std::mem::replace(known, ipv6.clone()) != ipv6);
    // A new node's range is about to arrive.
    if !status.pod_cidr.is_empty() {
        *ipv6_asked = Some(Instant::now());
    }
    Ok(status)
}

/// Takes back what netd holds of Pods that are no more.
async fn detach_orphans(ctx: Arc<Context>, uids: Vec<String>) {
    for uid in uids {
        tracing::info!(uid, "detaching a deleted Pod from netd");
        if let Err(error) = ctx.netd.detach(&uid).await {
            tracing::warn!(uid, %error, "cannot detach");
        }
    }
}

async fn follow_pods(ctx: Arc<Context>, tx: mpsc::Sender<Item<Pod>>) {
    let pods = objects::<Pod>(&ctx.conn, "").fields(&format!("spec.nodeName={}", ctx.node_name));
    loop {
        match follow(pods.clone(), tx.clone()).await {
            Ok(()) => return,
            Err(error) => tracing::error!(%error, "cannot watch this node's Pods"),
        }
        tokio::time::sleep(REFUSED_PAUSE).await;
    }
}

struct Manager {
    ctx: Arc<Context>,
    workers: HashMap<String, Mailbox>,
    /// The workers that are removing a Pod that was gone, each with the object if a restore has brought it back.
    gone: HashMap<String, Option<Arc<Pod>>>,
    identities: Identities,
    claims: Claims,
    over: mpsc::Sender<String>,
    seen: BTreeSet<String>,
    synced: bool,
    stale: Vec<Arc<Pod>>,
    /// Orphans that netd is being asked to let go: one round at a time.
    detaching: Option<JoinHandle<()>>,
}

impl Manager {
    /// Pods of the last run: adopts those whose shim lives.
    async fn load(&mut self) {
        for uid in persist::known_uids(&self.ctx.data_dir) {
            let dir = PodDir::new(&self.ctx.data_dir, &uid);
            let pod = match persist::read_kept::<Pod>(&dir.object()) {
                Kept::Whole(pod) => pod,
                Kept::Missing => continue,
                Kept::Broken(why) => {
                    let path = dir.object();
                    tracing::error!(uid, path = %path.display(), why, "a Pod's saved state is corrupt, possibly \
                        after a power failure; the Pod will be recreated once the control plane is reachable");
                    continue;
                }
            };
            if pod.metadata.uid.as_deref() != Some(uid.as_str()) {
                continue;
            }
            let pod = Arc::new(pod);
            if sandbox::listens(&self.ctx.shim_dir(&uid)).await {
                self.start(pod);
            } else if must_withdraw_stop(&pod.metadata) || must_confirm_start(&pod.metadata) {
                tracing::info!(uid, "a Pod that must not run twice waits for the control plane to confirm it");
            } else {
                self.stale.push(pod);
            }
        }
        tracing::info!(running = self.workers.len(), waiting = self.stale.len(), "recovered Pods from disk");
    }

    fn start(&mut self, pod: Arc<Pod>) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        if !self.identities.acquire(&pod) {
            tracing::info!(uid, "StatefulSet Pod waits for its predecessor to stop");
            return;
        }
        self.claims.acquire(&pod);
        let mailbox = Worker::start(self.ctx.clone(), pod, self.over.clone());
        self.workers.insert(uid, mailbox);
    }

    fn start_or_wait(&mut self, pod: Arc<Pod>) {
        if self.claims.must_wait(&pod, blocks_its_claims(&self.seen, &self.gone, &self.ctx.registry)) {
            tracing::info!(uid = pod.metadata.uid, "Pod waits for a deleted Pod with the same claim to stop");
        } else {
            self.start(pod);
        }
    }

    fn start_unblocked(&mut self) {
        for pod in self.claims.take_unblocked(blocks_its_claims(&self.seen, &self.gone, &self.ctx.registry)) {
            self.start(pod);
        }
    }

    async fn run(
        mut self,
        mut items: mpsc::Receiver<Item<Pod>>,
        mut over: mpsc::Receiver<String>,
        mut evicted: mpsc::Receiver<Verdict>,
        mut netd: mpsc::Receiver<Result<StatusReply, NetdError>>,
        network: watch::Sender<Result<(), String>>,
    ) {
        let stale = tokio::time::sleep(STALE_START_AFTER);
        tokio::pin!(stale);
        let mut watchdog = Watchdog::from_env();
        let ctx = Arc::clone(&self.ctx);
        let heap = super::heap::HeapTrimmer::start();
        let mut host_ipv6 = ctx.host_ipv6.subscribe();
        // The adopted Pods may have reported before the address was known.
        host_ipv6.mark_changed();
        loop {
            tokio::select! {
                () = ctx.imported.notified() => {
                    for mailbox in self.workers.values() {
                        drop(mailbox.send(Message::Event(Event::ImagesImported)).await);
                    }
                }
                Ok(()) = host_ipv6.changed() => {
                    for mailbox in self.workers.values() {
                        drop(mailbox.send(Message::NodeAddressChanged).await);
                    }
                }
                () = crate::monitoring::answer_liveness_check() => {}
                () = watchdog.due() => notify(ALIVE),
                item = items.recv() => match item {
                    Some(item) => {
                        heap.schedule();
                        self.on_item(item).await;
                    }
                    None => return,
                },
                Some(uid) = over.recv() => {
                    heap.schedule();
                    self.workers.remove(&uid);
                    self.claims.release(&uid);
                    if let Some(successor) = self.identities.release(&uid) {
                        self.start(successor);
                    }
                    if let Some(returned) = self.gone.remove(&uid).flatten() {
                        self.start(returned);
                    }
                    self.start_unblocked();
                }
                Some((uid, event)) = evicted.recv() => {
                    if let Some(mailbox) = self.workers.get(&uid) {
                        drop(mailbox.send(Message::Event(event)).await);
                    }
                }
                Some(held) = netd.recv() => {
                    self.on_netd(held, &network);
                    // A worker that cannot unmount a volume outlives its containers.
                    self.start_unblocked();
                }
                () = &mut stale, if !self.stale.is_empty() => {
                    tracing::warn!(pods = self.stale.len(), "the control plane is unreachable; starting Pods \
                        from the disk cache");
                    for pod in std::mem::take(&mut self.stale) {
                        self.start(pod);
                    }
                }
            }
        }
    }

    async fn on_item(&mut self, item: Item<Pod>) {
        match item {
            Item::Relist => {
                self.seen.clear();
                // Those that still exist are listed again.
                self.claims.retain_waiting(|_| false);
            }
            Item::Present(pod) => {
                let uid = pod.metadata.uid.clone().unwrap_or_default();
                if !self.synced {
                    self.stale.retain(|p| p.metadata.uid != pod.metadata.uid);
                }
                self.seen.insert(uid.clone());
                let pod = Arc::new(pod);
                if let Some(returned) = self.gone.get_mut(&uid) {
                    *returned = Some(pod);
                    return;
                }
                match self.workers.get(&uid) {
                    // A worker that has just ended takes no more mail: the object is as good as gone,
                    // or it comes again with the next event.
                    Some(mailbox) => {
                        self.claims.acquire(&pod);
                        drop(mailbox.send(Message::Pod(pod)).await);
                    }
                    None => self.start_or_wait(pod),
                }
            }
            Item::Gone(pod) => {
                let uid = pod.metadata.uid.unwrap_or_default();
                self.seen.remove(&uid);
                self.identities.retain_waiting(|waiting| waiting != uid);
                self.claims.retain_waiting(|waiting| waiting != uid);
                if let Some(mailbox) = self.workers.get(&uid) {
                    drop(mailbox.send(Message::Gone).await);
                    self.gone.insert(uid, None);
                }
            }
            Item::Synced => self.on_synced().await,
        }
    }

    async fn on_synced(&mut self) {
        self.identities.retain_waiting(|uid| self.seen.contains(uid));
        for (uid, mailbox) in &self.workers {
            let message = if self.seen.contains(uid) {
                Message::Relisted
            } else {
                self.gone.insert(uid.clone(), None);
                Message::Gone
            };
            drop(mailbox.send(message).await);
        }
        self.start_unblocked();
        if std::mem::replace(&mut self.synced, true) {
            self.ctx.csi.report_again();
            return;
        }
        self.stale.clear();
        // A listed Pod that waits has no worker yet, but may have state from the last run.
        let keep: BTreeSet<String> = self.workers.keys().chain(&self.seen).cloned().collect();
        tokio::spawn(remove_orphans(self.ctx.clone(), keep));
    }

    /// Hands netns over again after netd's restart, and takes back what nobody wants any more.
    fn on_netd(&mut self, held: Result<StatusReply, NetdError>, network: &watch::Sender<Result<(), String>>) {
        let ready = match &held {
            Ok(status) if status.pod_cidr.is_empty() => Err("netd has no pod CIDR for this node yet".to_owned()),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        network.send_if_modified(|now| std::mem::replace(now, ready.clone()) != ready);
        let Ok(status) = held else { return };
        let held: HashMap<&str, &Attached> = status.attached.iter().map(|pod| (pod.pod_uid.as_str(), pod)).collect();
        for (uid, mailbox) in &self.workers {
            let Some(view) = self.ctx.registry.get(uid) else { continue };
            let host_network = view.pod.spec.as_ref().and_then(|s| s.host_network).unwrap_or(false);
            if !view.attached || host_network {
                continue;
            }
            // A full mailbox gets its message with the next look.
            let Some(pod) = held.get(uid.as_str()).filter(|pod| pod.netns_held) else {
                tracing::info!(uid, "netd lost the Pod's network namespace; passing it again");
                drop(mailbox.try_send(Message::Reattach));
                continue;
            };
            let removed = view.addresses.iter().filter(|address| !pod.addresses.contains(address));
            let addresses: Vec<String> = removed.cloned().collect();
            if addresses != view.removed_addresses {
                drop(mailbox.try_send(Message::Event(Event::AddressesRemoved { addresses })));
            }
        }
        if !self.synced || self.detaching.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let unknown = |uid: &&str| !self.workers.contains_key(*uid) && !self.seen.contains(*uid);
        let orphans: Vec<String> = held.into_keys().filter(unknown).map(str::to_owned).collect();
        if !orphans.is_empty() {
            self.detaching = Some(tokio::spawn(detach_orphans(self.ctx.clone(), orphans)));
        }
    }
}

/// Whether the Pod with a UID may have left the API or is ending its use of a claim, and may still write. During a
/// list, any Pod that has not been listed yet may have left.
fn blocks_its_claims<'a>(
    seen: &'a BTreeSet<String>,
    gone: &'a HashMap<String, Option<Arc<Pod>>>,
    registry: &'a Registry,
) -> impl Fn(&str, Use) -> bool + 'a {
    move |uid, use_| {
        let is_idle =
            || registry.get(uid).is_some_and(|view| view.containers.iter().all(|c| !c.running && !c.starting));
        if seen.contains(uid) {
            return use_ == Use::Ending && !is_idle();
        }
        !(gone.contains_key(uid) && is_idle())
    }
}

/// Shims, folders and kept objects that belong to no Pod of this node.
async fn remove_orphans(ctx: Arc<Context>, keep: BTreeSet<String>) {
    let kept = Arc::clone(ctx.refs.kept());
    // Err: the agent is ending.
    drop(tokio::task::spawn_blocking(move || kept.sweep()).await);
    let mut all = persist::uids_with_state(&ctx.run_dir, &ctx.data_dir);
    all.extend(ctx.csi.pods());
    all.retain(|uid| !keep.contains(uid));
    until_done(all, |uid| remove_orphan(Arc::clone(&ctx), uid)).await;
}

/// Does what is to be done for each; again, after a growing wait, where it failed.
async fn until_done<F: Future<Output = bool>>(mut left: BTreeSet<String>, remove: impl Fn(String) -> F) {
    let mut pause = Backoff::step();
    loop {
        let mut failed = BTreeSet::new();
        for uid in left {
            if !remove(uid.clone()).await {
                failed.insert(uid);
            }
        }
        if failed.is_empty() {
            return;
        }
        left = failed;
        tokio::time::sleep(pause.advance()).await;
    }
}

/// True when nothing is left of it.
async fn remove_orphan(ctx: Arc<Context>, uid: String) -> bool {
    // One that was bound here in the meantime has a worker, and is in the registry.
    if ctx.registry.get(&uid).is_some() {
        return true;
    }
    tracing::info!(uid, "removing orphaned Pod state");
    if let Err(error) = sandbox::remove(&ctx, &uid).await {
        tracing::warn!(uid, %error, "cannot remove a stale sandbox, will be tried again");
        return false;
    }
    if let Err(error) = ctx.csi.unmount_all(&uid).await {
        tracing::warn!(uid, %error, "cannot unmount a deleted Pod's volume; will retry");
        return false;
    }
    let dir = PodDir::new(&ctx.data_dir, &uid);
    let memory = volume::memory_dir(&ctx.run_dir, &uid);
    let orphan = uid.clone();
    let removed = tokio::task::spawn_blocking(move || {
        ctx.kubelet.remove(&orphan).map_err(std::io::Error::other)?;
        volume::local::remove(&dir.volumes())?;
        volume::local::remove(&memory)?;
        crate::state::log_layout::remove(&dir)?;
        volume::local::remove(dir.path())
    });
    match removed.await {
        Ok(Err(error)) => {
            tracing::warn!(uid, %error, "cannot remove a stale Pod directory; will retry");
            false
        }
        // Err: the agent is ending.
        Ok(Ok(())) | Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::Mutex;

    #[tokio::test]
    async fn what_could_not_be_removed_is_tried_again_and_nothing_else() {
        let tried = Mutex::new(Vec::new());
        let all = ["a", "b", "c"].map(str::to_owned).into_iter().collect();
        let remove = |uid: String| {
            let mut tried = tried.lock().unwrap();
            tried.push(uid.clone());
            let times = tried.iter().filter(|t| **t == uid).count();
            std::future::ready(uid == "a" || times == 3)
        };
        until_done(all, remove).await;
        assert_eq!(*tried.lock().unwrap(), ["a", "b", "c", "b", "c", "b", "c"]);
    }
}
