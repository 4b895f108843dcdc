//! The background loop: offers the Pods' images to the catalog, lists the node's images in its Node, and copies missed
//! imports and spare copies, one at a time. It removes the spare copies that are no longer needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Status;
use trellis_client::node::{follow, objects, one_object};
use trellis_client::{Error as ApiError, Event as Item, PostParams};
use trellis_image::ImageError;
use trellis_image::gc::{Disk, Limits};
use trellis_model::images::{self, DECLINED_IMAGES, MAX_PER_NODE, SPARE_IMAGES};
use trellis_proto::api::image_catalog_client::ImageCatalogClient;
use trellis_proto::api::{SharedImage, SyncImagesReply, SyncImagesRequest};
use trellis_proto::client::MESSAGE_LIMIT_BYTES;
use trellis_proto::patience::stretched;

use crate::copy::DiskGuard;
use crate::plan::{self, Backoff, Reserve, Spares, Users};
use crate::{CopyError, Pace, Sharing};

/// A change of the Node or of the store also starts a round.
const PERIOD: Duration = Duration::from_secs(60);
/// The least time between rounds, and the first after a failure.
const PAUSE: Duration = Duration::from_millis(250);
/// How often a node with spare copies looks at its disk, and on average asks the catalog about one of them.
const SPARE_PERIOD: Duration = Duration::from_secs(5);
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// What the loop needs of the node agent.
pub trait Agent: Send + Sync {
    /// The images of its Pods.
    fn users(&self) -> Users;
    /// Pods that wait for an image should try again.
    fn image_arrived(&self);
    /// The IDs of the images that its Pods name or run. Blocking.
    fn images_in_use(&self) -> BTreeSet<String>;
    /// With less than this available, the node is under disk pressure.
    fn eviction_threshold(&self, disk: Disk) -> Reserve;
}

impl Sharing {
    /// Also finds the missed imports, of which those in `overridden` count as applied.
    pub(crate) async fn sync(
        &self,
        offers: Vec<SharedImage>,
        overridden: &[String],
    ) -> Result<SyncImagesReply, Status> {
        let request = SyncImagesRequest { offers };
        let client = |chan| ImageCatalogClient::new(chan).max_decoding_message_size(MESSAGE_LIMIT_BYTES);
        let call =
            self.conn.call_within(stretched(SYNC_TIMEOUT), |chan| async { client(chan).sync(request.clone()).await });
        let reply = call.await?.into_inner();
        let is_here = |import: &SharedImage| {
            self.store.summary(&import.name).is_some_and(|own| own.id == import.id && own.imported)
        };
        if reply.sharing {
            self.imports.update(&reply.imports, |import| overridden.contains(&import.name) || is_here(import)).await;
        } else {
            self.imports.clear_missed();
        }
        Ok(reply)
    }

    async fn copy_in_background(&self, name: &str, is_import: bool, reserve: Reserve) -> Result<Outcome, CopyError> {
        // Only another import takes the name of one that an administrator has put on this node.
        if !is_import && self.store.summary(name).is_some_and(|own| own.imported) {
            return Ok(Outcome::UpToDate);
        }
        let location = self.locate(name, &[]).await?;
        if !is_import && !self.lacks(&location.image) {
            return Ok(Outcome::UpToDate);
        }
        let delivery = self.fetch(&location, Pace::Background, Some(&DiskGuard::new(&self.store, reserve))).await?;
        let copied = self.keep(delivery).await?;
        if copied.peer.is_some() {
            self.store.set_spare_only(&copied.image.id, true).await?;
        }
        Ok(Outcome::Copied)
    }
}

enum Outcome {
    Copied,
    UpToDate,
}

#[derive(Debug, thiserror::Error)]
enum RoundError {
    #[error("{}", .0.message())]
    Catalog(#[from] Status),
    #[error(transparent)]
    Node(#[from] ApiError),
}

type Job = JoinHandle<(String, Result<Outcome, CopyError>)>;

struct Driver {
    sharing: Arc<Sharing>,
    agent: Arc<dyn Agent>,
    limits: Limits,
    /// The watch of this node's Node. It begins once the feature level allows reports.
    nodes: Option<mpsc::Receiver<Item<Node>>>,
    node: Option<Node>,
    is_sharing: bool,
    spares: Spares,
    failures: Backoff,
    /// When each spare copy was last compared with the catalog, whose tag may have moved.
    checked: BTreeMap<String, Instant>,
    job: Option<Job>,
}

/// Runs forever. `limits` are those of garbage collection.
pub async fn run(sharing: Arc<Sharing>, agent: Arc<dyn Agent>, limits: Limits) {
    let (spares, failures, checked) = (Spares::new(), Backoff::for_failures(), BTreeMap::new());
    let mut driver = Driver {
        sharing,
        agent,
        limits,
        nodes: None,
        node: None,
        is_sharing: false,
        spares,
        failures,
        checked,
        job: None,
    };
    let mut retry = PAUSE;
    loop {
        let wait = match driver.round().await {
            Ok(()) => {
                retry = PAUSE;
                PERIOD
            }
            Err(error) => {
                tracing::debug!(%error, "cannot report this node's images");
                retry = (retry * 2).min(PERIOD / 4);
                retry
            }
        };
        driver.maintain().await;
        let due = Instant::now() + wait;
        tokio::time::sleep(PAUSE).await;
        while !driver.wait_for_change(due).await {
            driver.maintain().await;
        }
    }
}

impl Driver {
    async fn round(&mut self) -> Result<(), RoundError> {
        let sharing = Arc::clone(&self.sharing);
        // Before the offers, so that the Node lists no image in use that other nodes cannot copy yet.
        let stored = sharing.store.summaries();
        let reply = sharing.sync(Vec::new(), &[]).await?;
        self.is_sharing = reply.sharing;
        let users = self.agent.users();
        let offers = if reply.sharing { self.offers(&users, &reply.imports).await } else { Vec::new() };
        if !offers.is_empty() {
            sharing.sync(offers, &[]).await?;
        }
        if !reply.report_images {
            return Ok(());
        }
        self.follow_node();
        let (assigned, now) = (self.assigned(), Instant::now());
        let id_of = |name: &String| Some((name.clone(), sharing.id_of(name)?));
        sharing.store.set_spares(self.assigned_ids());
        self.spares.observe(&assigned, |name| sharing.store.summary(name).is_some(), now);
        // Release 0.5.0 did not mark its spare copies.
        let used: BTreeSet<String> = users.keys().filter_map(|name| sharing.id_of(name)).collect();
        for id in self.assigned_ids().difference(&used) {
            if let Err(error) = sharing.store.set_spare_only(id, true).await {
                tracing::warn!(id, %error, "cannot mark an image as a spare copy");
            }
        }

        let Some(mut node) = self.node.clone() else { return Ok(()) };
        let nodes = objects::<Node>(&sharing.conn, "");
        let declined: BTreeSet<String> = self.spares.declined.waiting(now).into_iter().take(MAX_PER_NODE).collect();
        if images::listed(&node, DECLINED_IMAGES) != declined {
            images::set_listed(&mut node, DECLINED_IMAGES, &declined);
            node = nodes.replace(&sharing.node, &PostParams::default(), &node).await?.object;
        }
        let inventory = plan::inventory(stored, &users.keys().chain(&assigned).filter_map(id_of).collect());
        if images::of_node(&node) != inventory {
            node.status.get_or_insert_default().images = Some(inventory);
            node = nodes.replace_status(&sharing.node, &PostParams::default(), &node).await?.object;
        }
        self.node = Some(node);
        Ok(())
    }

    async fn offers(&self, users: &Users, imports: &[SharedImage]) -> Vec<SharedImage> {
        let (store, mut offers) = (&self.sharing.store, Vec::new());
        for (name, namespaces) in users.iter().take(MAX_PER_NODE) {
            let Some(image) = store.summary(name) else { continue };
            if imports.iter().any(|import| import.name == *name && import.id == image.id) {
                continue;
            }
            match store.contents(&image.id).await {
                Ok(contents) => offers.push(plan::offer(name, &image, contents.digest(), namespaces)),
                Err(error) => tracing::debug!(image = name, %error, "cannot offer an image to other nodes"),
            }
        }
        offers
    }

    /// Starts the watch if necessary, and takes its latest Node.
    fn follow_node(&mut self) {
        let nodes = self.nodes.get_or_insert_with(|| {
            let (items, nodes) = mpsc::channel(2);
            tokio::spawn(follow(one_object::<Node>(&self.sharing.conn, "", &self.sharing.node), items));
            nodes
        });
        while let Ok(item) = nodes.try_recv() {
            if let Item::Present(node) = item {
                self.node = Some(node);
            }
        }
    }

    fn assigned(&self) -> BTreeSet<String> {
        self.node.as_ref().map(|node| images::listed(node, SPARE_IMAGES)).unwrap_or_default()
    }

    fn assigned_ids(&self) -> BTreeSet<String> {
        self.assigned().iter().filter_map(|name| self.sharing.id_of(name)).collect()
    }

    async fn maintain(&mut self) {
        let disk = match self.sharing.store.disk() {
            Ok(disk) => disk,
            Err(error) => return tracing::warn!(%error, "cannot measure the disk for spare copies"),
        };
        let eviction = self.agent.eviction_threshold(disk);
        let has_room = Reserve::for_keeping(disk, eviction).leaves_room(disk, 0);
        if let Err(error) = self.remove_spares(has_room).await {
            tracing::warn!(%error, "cannot remove spare copies");
        }
        self.start_copy(Reserve::for_copying(disk, eviction, &self.limits));
    }

    /// Removes the spare copies that are no longer assigned, or all if there is no room for them.
    async fn remove_spares(&mut self, has_room: bool) -> Result<(), ImageError> {
        // Until the Node arrives, the assignments are unknown.
        if self.node.is_none() && has_room {
            return Ok(());
        }
        let (store, agent, now) = (self.sharing.store.clone(), Arc::clone(&self.agent), Instant::now());
        let mut unwanted = store.spare_only();
        if has_room {
            unwanted = self.spares.expired(&unwanted - &self.assigned_ids(), now);
        }
        if unwanted.is_empty() {
            return Ok(());
        }
        let remove = move || store.remove(&Vec::from_iter(&unwanted - &agent.images_in_use()), now);
        let removed = tokio::task::spawn_blocking(remove).await.unwrap_or(Ok(Vec::new()))?;
        if !removed.is_empty() {
            tracing::info!(images = ?removed, disk_is_full = !has_room, "removed spare copies");
            if has_room {
                self.spares.declined.end_all(now);
            }
            self.sharing.images_changed();
        }
        Ok(())
    }

    fn start_copy(&mut self, reserve: Reserve) {
        if self.job.is_some() || !self.is_sharing {
            return;
        }
        let (assigned, now) = (self.assigned(), Instant::now());
        let period = (SPARE_PERIOD * assigned.len() as u32).min(PERIOD);
        self.checked.retain(|name, at| assigned.contains(name) && now < *at + period);
        let (failed, declined) = (self.failures.waiting(now), self.spares.declined.waiting(now));
        let imports = self.sharing.imports.missed().into_iter().map(|name| (name, true));
        let spares = assigned.into_iter().map(|name| (name, false));
        let is_due = |(name, _): &(String, bool)| !failed.contains(name) && !declined.contains(name);
        let mut wanted = imports.chain(spares.filter(|(name, _)| !self.checked.contains_key(name)));
        let Some((name, is_import)) = wanted.find(is_due) else { return };
        let mut conditions = self.node.iter().flat_map(|node| node.status.as_ref()?.conditions.as_ref()).flatten();
        let is_pressed = conditions.any(|condition| condition.type_ == "DiskPressure" && condition.status == "True");
        let (sharing, reserve) = (Arc::clone(&self.sharing), if is_pressed { Reserve::EVERYTHING } else { reserve });
        self.job = Some(tokio::spawn(async move {
            let outcome = sharing.copy_in_background(&name, is_import, reserve).await;
            (name, outcome)
        }));
    }

    /// Returns whether another round is needed.
    async fn wait_for_change(&mut self, due: Instant) -> bool {
        let now = Instant::now();
        let due = self.failures.next_end(now).map_or(due, |retry| retry.min(due));
        let has_spares = !self.assigned().is_empty() || !self.sharing.store.spare_only().is_empty();
        let item: OptionFuture<_> = self.nodes.as_mut().map(mpsc::Receiver::recv).into();
        let job: OptionFuture<_> = self.job.as_mut().into();
        tokio::select! {
            () = tokio::time::sleep_until(due.into()) => true,
            () = tokio::time::sleep(SPARE_PERIOD), if has_spares => false,
            () = self.sharing.changed.notified() => true,
            Some(item) = item => match item {
                Some(Item::Present(node)) => self.node.replace(node) != self.node,
                Some(_) => false,
                // The watch was refused. The next round starts another.
                None => self.nodes.take().is_none(),
            },
            Some(ended) = job => {
                self.job = None;
                ended.is_ok_and(|(name, outcome)| self.copy_ended(name, outcome))
            }
        }
    }

    /// Returns whether there is something to report.
    fn copy_ended(&mut self, name: String, outcome: Result<Outcome, CopyError>) -> bool {
        let now = Instant::now();
        match &outcome {
            Ok(Outcome::Copied) => self.agent.image_arrived(),
            Ok(Outcome::UpToDate) => drop(self.checked.insert(name, now)),
            Err(CopyError::NoRoom) => {
                self.sharing.remove_unused_layers();
                tracing::warn!(image = name, "not copying an image in advance, because the disk is too full");
                self.spares.declined.strike(&name, now);
            }
            Err(error) => {
                tracing::debug!(image = name, %error, "cannot copy an image in advance");
                self.failures.strike(&name, now);
                // Another attempt would use the layers that have arrived, unless a pull has overtaken the copy.
                let is_wanted = self.assigned().contains(&name) || self.sharing.imports.missed().contains(&name);
                if !is_wanted || matches!(error, CopyError::Superseded | CopyError::Store(_)) {
                    self.sharing.remove_unused_layers();
                }
            }
        }
        matches!(outcome, Ok(Outcome::Copied) | Err(CopyError::NoRoom))
    }
}
