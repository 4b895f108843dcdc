//! Watch: every change after a revision, once, in order. A stream is pulled: nothing is queued
//! for a slow client but one batch of pointers, and one that falls behind the store's bounded
//! history is told so.
//!
//! A change is told as seen through the selectors: an object that begins to match is ADDED, one
//! that ceases to is DELETED.
//!
//! One watch may follow several kinds: one cursor on the shared history, so that their changes come
//! in the order of their revisions, and begin at one revision.

mod batch;
mod conversion;
mod peers;

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;
use trellis_model::Resource;
use trellis_proto::identity::Identity;
use trellis_store::{Compacted, Event, Key, Scope, Topic, Versioned, WatchBatch, Watcher};

pub use self::batch::WatchBatches;
pub(super) use self::peers::PolicyTerms;
use self::peers::{PeerChange, PeerFilter};
use super::encode::Selectors;
use super::{Answer, ApiError, Ops, Target};
use crate::auth::{Caller, Rule, Verb};

/// A quiet stream says at least this often how far it is.
const BOOKMARK_EVERY: Duration = Duration::from_secs(5);
/// Sooner where changes were left out because the client may not, or need not, see them: it
/// waits to say that it has acted on everything up to there.
const BOOKMARK_AFTER_HIDDEN: Duration = Duration::from_millis(500);
/// Stretches that delay on a member with many watches, which would otherwise spend a burst on sending bookmarks.
const BOOKMARK_DELAY_PER_WATCHER: Duration = Duration::from_millis(1);
/// After a change that went to many watches, each waits this long per watch before it reads on. A burst then leaves in
/// a few large packets per watch, so their number per second does not grow with the number of watches.
const BATCH_DELAY_PER_WATCHER: Duration = Duration::from_millis(1);
/// Fewer watches of one topic get each change at once.
const BATCH_FROM_WATCHERS: usize = 16;
const MAX_BATCH_DELAY: Duration = Duration::from_secs(1);
/// Kinds in one watch: there are not many more, and each change is held against each.
const MAX_KINDS: usize = 8;

/// What a Watch asks for besides its target.
#[derive(Debug, Clone, Default)]
pub struct WatchArgs {
    /// Kubernetes' label selector syntax.
    pub label_selector: String,
    /// Kubernetes' field selector syntax.
    pub field_selector: String,
    /// 0: everything there is first.
    pub from_revision: u64,
    /// Pods: the network projection only.
    pub network: bool,
    /// Other kinds to follow in the same stream.
    pub also: Vec<Target>,
    /// With several kinds: a field selector for the Pods among them.
    pub pod_field_selector: String,
    /// With several kinds: only the Pods that this node's netd needs. It replaces `pod_field_selector`.
    pub policy_peers_of: Option<String>,
}

/// What happened to an object, as seen through the selectors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WatchKind {
    /// It is there, or begins to match.
    Added,
    /// It changed.
    Modified,
    /// It went, or ceases to match.
    Deleted,
}

/// One message of a watch.
#[derive(Debug, Clone)]
pub enum WatchItem {
    /// A change; the answer's revision is the change's.
    Change(WatchKind, Answer),
    /// Everything up to this revision was told.
    Bookmark(u64),
}

enum Pending {
    Existing(Arc<Versioned>),
    Change(Event),
    /// A message that a client must receive again if it resumes from the given revision.
    Provisional(WatchKind, Arc<Versioned>, u64),
    Bookmark(u64),
}

/// A [`WatchItem`] that still points into the store.
enum Visible {
    Change(Change),
    Bookmark(u64),
}

struct Change {
    kind: WatchKind,
    object: Arc<Versioned>,
    revision: u64,
    /// See [`Pending::Provisional`].
    resume_at: Option<u64>,
}

impl Change {
    fn is_node(&self) -> bool {
        self.object.key.group.is_empty() && self.object.key.kind == Resource::Node.name()
    }
}

/// One kind as this caller sees it.
struct Sight {
    target: Target,
    rule: Rule,
    selectors: Selectors,
    network: bool,
}

/// A running watch.
pub struct WatchStream {
    ops: Ops,
    caller: Caller,
    /// Each kind once, in no order that counts.
    sights: Vec<Sight>,
    peers: Option<PeerFilter>,
    watcher: Watcher,
    /// Set if `watcher` leaves out other nodes' Pods. Their changes are still due a bookmark, because an address is
    /// reused only after every netd has reported the revision that freed it.
    all_pods: Option<Watcher>,
    pending: VecDeque<Pending>,
    converting: Option<conversion::Task>,
    /// What the client was last told it is at.
    told: u64,
    /// When it got the last message.
    told_at: Instant,
    /// Until then, changes accumulate.
    batch_until: Option<Instant>,
}

impl Ops {
    /// Starts a watch.
    ///
    /// # Errors
    /// [`ApiError::Expired`] when the revision is compacted, or none of this cluster's, [`ApiError::Forbidden`],
    /// [`ApiError::BadRequest`], [`ApiError::Unavailable`].
    pub async fn watch(&self, caller: &Caller, target: &Target, args: &WatchArgs) -> Result<WatchStream, ApiError> {
        let from = args.from_revision;
        // What is ahead of this member may only be newer than it.
        if from == 0 || from > self.store().revision() {
            self.backend().read_barrier().await?;
        }
        let sights = self.sights(caller, target, args)?;
        for sight in &sights {
            self.require_served(sight.target.kind).await?;
        }
        let now = self.store().revision();
        if from > now {
            // Its changes would be taken for old ones until the cluster is there again.
            return Err(ApiError::Expired(format!(
                "revision {from} is ahead of the cluster's, {now}: the cluster was restored to an older state; list \
                 again and watch from there"
            )));
        }
        let start = if from == 0 { now } else { from };
        let peers_of = |node: &str| PeerFilter::at(node, self.store(), &self.inner.projections, start);
        let peers = args.policy_peers_of.as_deref().map(peers_of).transpose()?;
        let topics = topics(&sights, peers.as_ref());
        let hides_pods = peers.is_some() || !args.pod_field_selector.is_empty();
        let mut stream = WatchStream {
            ops: self.clone(),
            caller: caller.clone(),
            sights,
            peers,
            watcher: self.store().watch_topics(topics.clone(), start)?,
            all_pods: hides_pods
                .then(|| self.store().watch_topics(vec![peers::all(Resource::Pod)], now))
                .transpose()?,
            pending: VecDeque::new(),
            converting: None,
            told: start,
            told_at: Instant::now(),
            batch_until: None,
        };
        if from == 0 {
            stream.list(&topics)?;
        }
        Ok(stream)
    }

    /// What is watched: the target alone, seen through the selectors, or several kinds whole.
    fn sights(&self, caller: &Caller, target: &Target, args: &WatchArgs) -> Result<Vec<Sight>, ApiError> {
        let alone = args.also.is_empty();
        let selected = !(args.label_selector.is_empty() && args.field_selector.is_empty());
        let narrow = |t: &Target| !(t.namespace.is_empty() && t.name.is_empty());
        let all = || std::iter::once(target).chain(&args.also);
        if !alone && (selected || all().any(narrow)) {
            let why = "a watch of several kinds takes no selectors, namespaces or names";
            return Err(ApiError::BadRequest(why.into()));
        }
        if alone && !args.pod_field_selector.is_empty() {
            return Err(ApiError::BadRequest("pod_field_selector is only for a watch of several kinds".into()));
        }
        if args.also.len() >= MAX_KINDS {
            let why = format!("the watch names {} kinds; the limit is {MAX_KINDS}", args.also.len() + 1);
            return Err(ApiError::BadRequest(why));
        }
        let inputs = [Resource::Pod, Resource::Namespace, Resource::NetworkPolicy];
        if args.policy_peers_of.is_some() && !inputs.iter().all(|kind| all().any(|target| target.kind == *kind)) {
            let why = "a watch of policy peers must include Pods, Namespaces and NetworkPolicies";
            return Err(ApiError::BadRequest(why.into()));
        }
        let is_netd = matches!(caller, Caller::Peer(Identity::Netd(_)));
        let mut sights: Vec<Sight> = Vec::with_capacity(1 + args.also.len());
        for target in all() {
            if sights.iter().any(|sight| sight.target.kind == target.kind) {
                return Err(ApiError::BadRequest(format!("a watch names {} twice", target.kind.name())));
            }
            let network = args.network && (alone || target.kind == Resource::Pod);
            let selects_pods = !alone && target.kind == Resource::Pod && args.policy_peers_of.is_none();
            let fields = if selects_pods { &args.pod_field_selector } else { &args.field_selector };
            let texts = (&*args.label_selector, &**fields, network);
            let (rule, selectors, network) = self.selection(caller, Verb::Watch, target, texts)?;
            let network = network || (args.network && is_netd && target.kind == Resource::Node);
            sights.push(Sight { target: target.clone(), rule, selectors, network });
        }
        Ok(sights)
    }
}

fn sight_of<'s>(sights: &'s [Sight], key: &Key) -> Option<&'s Sight> {
    sights.iter().find(|sight| sight.target.group_kind() == (&*key.group, &*key.kind))
}

impl Sight {
    fn is_pods(&self) -> bool {
        self.target.kind == Resource::Pod
    }

    fn shows(&self, object: &Versioned, ops: &Ops) -> bool {
        self.contains(&object.key) && self.selectors.matches(self.target.kind, object, ops.sealer())
    }

    fn contains(&self, key: &Key) -> bool {
        let Target { namespace, name, .. } = &self.target;
        (namespace.is_empty() || key.namespace == *namespace) && (name.is_empty() || key.name == *name)
    }
}

/// The topics that cover a watch; the store leaves out everything else.
fn topics(sights: &[Sight], peers: Option<&PeerFilter>) -> Vec<Topic> {
    let of_sight = |sight: &Sight| match peers {
        Some(peers) if sight.is_pods() => peers.topics(),
        _ => vec![topic(&sight.target, &sight.selectors)],
    };
    sights.iter().flat_map(of_sight).collect()
}

fn topic(target: &Target, selectors: &Selectors) -> Topic {
    let name = if target.name.is_empty() { selectors.required("metadata.name") } else { Some(target.name.as_str()) };
    let scope = if let Some(name) = name {
        Scope::Name(name.to_owned())
    } else if let Some(node) = selectors.required("spec.nodeName") {
        Scope::Node(node.to_owned())
    } else if let Some((key, value)) = selectors.required_label() {
        Scope::Label(key.to_owned(), value.to_owned())
    } else {
        Scope::All
    };
    // The empty namespace of a cluster-scoped object lets the store look up its name.
    let one_namespace = !target.namespace.is_empty() || (name.is_some() && !target.kind.namespaced());
    Topic { kind: target.group_kind().into(), namespace: one_namespace.then(|| target.namespace.clone()), scope }
}

/// Quiet watches drift onto one grid, where they share a read barrier and a packet.
fn quiet_bookmark_at(last: Instant) -> Instant {
    static GRID: OnceLock<Instant> = OnceLock::new();
    let since = last.saturating_duration_since(*GRID.get_or_init(|| last));
    let past_grid = u64::try_from(since.as_nanos() % BOOKMARK_EVERY.as_nanos()).unwrap_or_default();
    last + BOOKMARK_EVERY - Duration::from_nanos(past_grid).min(BOOKMARK_EVERY / 5)
}

impl WatchStream {
    /// The next message. After an error the watch is over. Safe to cancel.
    ///
    /// # Errors
    /// [`ApiError::Expired`] when the client has fallen behind the history,
    /// [`ApiError::Forbidden`] when it may no longer see what it watches.
    pub async fn next(&mut self) -> Result<WatchItem, ApiError> {
        let item = self.next_visible().await?;
        self.render(&item)
    }

    async fn next_visible(&mut self) -> Result<Visible, ApiError> {
        let item = self.follow().await?;
        self.told_at = Instant::now();
        Ok(item)
    }

    /// Queues the objects as of the cursor, and a bookmark.
    fn list(&mut self, topics: &[Topic]) -> Result<(), ApiError> {
        let revision = self.watcher.cursor();
        let mut listed = HashSet::new();
        for topic in topics {
            for object in self.ops.store().objects_at(topic, revision)? {
                // Selectors apply to custom resources only after their conversion.
                let is_custom = sight_of(&self.sights, &object.key).is_some_and(|sight| sight.target.kind.is_custom());
                // Topics may overlap.
                if (is_custom || self.shows(&object)) && (topics.len() == 1 || listed.insert(object.revision)) {
                    self.pending.push_back(Pending::Existing(object));
                }
            }
        }
        self.pending.push_back(Pending::Bookmark(revision));
        Ok(())
    }

    fn shows(&self, object: &Versioned) -> bool {
        sight_of(&self.sights, &object.key).is_some_and(|sight| {
            let peers = self.peers.as_ref().filter(|_| sight.is_pods());
            peers.is_none_or(|peers| peers.needs(object)) && sight.shows(object, &self.ops)
        })
    }

    fn bookmark_delay(&self) -> Duration {
        let watchers = u32::try_from(self.ops.store().watchers()).unwrap_or(u32::MAX);
        BOOKMARK_DELAY_PER_WATCHER.saturating_mul(watchers).clamp(BOOKMARK_AFTER_HIDDEN, BOOKMARK_EVERY)
    }

    /// The pause after a batch that began at `cursor`. A watch that is behind does not pause.
    fn batch_delay(&self, cursor: u64) -> Option<Duration> {
        let watchers = self.watcher.fan_out(cursor);
        if watchers < BATCH_FROM_WATCHERS || self.watcher.has_more() {
            return None;
        }
        let watchers = u32::try_from(watchers).unwrap_or(u32::MAX);
        Some(BATCH_DELAY_PER_WATCHER.saturating_mul(watchers).min(MAX_BATCH_DELAY))
    }

    /// Waits for changes. The batch is empty if the first one is to a Pod that is left out.
    async fn changes(&mut self, behind: bool) -> Result<WatchBatch, Compacted> {
        let Some(all_pods) = self.all_pods.as_ref().filter(|_| !behind) else { return self.watcher.next().await };
        let cursor = self.watcher.cursor();
        tokio::select! {
            () = self.watcher.changed_after(cursor) => {}
            () = all_pods.changed_after(cursor) => {}
        }
        self.watcher.poll()
    }

    async fn follow(&mut self) -> Result<Visible, ApiError> {
        loop {
            while let Some(pending) = self.next_pending().await? {
                if let Some(item) = self.item(pending)? {
                    return Ok(item);
                }
            }
            // Otherwise every netd's watch would keep room for a list of all Nodes.
            self.pending.shrink_to_fit();
            if let Some(sight) = self.sights.iter().find(|sight| self.ops.is_withdrawn(sight.target.kind)) {
                // The client first gets the deletions that preceded the definition's.
                self.pending.extend(self.watcher.poll()?.events.into_iter().map(Pending::Change));
                if !self.pending.is_empty() {
                    continue;
                }
                let name = sight.target.kind.qualified_plural();
                return Err(ApiError::Expired(format!("the definition of {name} was changed or deleted; list again")));
            }
            if let Some(until) = self.batch_until {
                tokio::time::sleep_until(until).await;
                self.batch_until = None;
            }
            let cursor = self.watcher.cursor();
            let behind = cursor > self.told;
            let until = if behind { self.told_at + self.bookmark_delay() } else { quiet_bookmark_at(self.told_at) };
            // Hidden changes that come without a pause must not put it off.
            if behind && Instant::now() >= until {
                self.told = cursor;
                return Ok(Visible::Bookmark(cursor));
            }
            let batch = match tokio::time::timeout_at(until, self.changes(behind)).await {
                // Only hidden changes, for which a bookmark is due later.
                Ok(Ok(batch)) if batch.events.is_empty() => continue,
                Ok(batch) => batch?,
                Err(_) => {
                    // Silence may be this member's alone, cut off from the others: then the watch
                    // ends here, and goes on at a member that hears of changes.
                    if !behind {
                        self.ops.backend().read_barrier().await?;
                    }
                    self.watcher.poll()?
                }
            };
            if batch.events.is_empty() {
                self.told = batch.revision;
                return Ok(Visible::Bookmark(batch.revision));
            }
            self.batch_until = self.batch_delay(cursor).map(|delay| Instant::now() + delay);
            self.pending.extend(batch.events.into_iter().map(Pending::Change));
        }
    }

    fn item(&mut self, pending: Pending) -> Result<Option<Visible>, ApiError> {
        let event = match pending {
            Pending::Existing(object) => {
                let is_hidden = |sight: &Sight| sight.target.kind.is_custom() && !sight.shows(&object, &self.ops);
                if sight_of(&self.sights, &object.key).is_some_and(is_hidden) {
                    return Ok(None);
                }
                let change = Change { kind: WatchKind::Added, revision: object.revision, object, resume_at: None };
                return Ok(Some(Visible::Change(change)));
            }
            Pending::Provisional(kind, object, resume_at) => {
                let change = Change { kind, revision: object.revision, object, resume_at: Some(resume_at) };
                return Ok(Some(Visible::Change(change)));
            }
            Pending::Bookmark(revision) => {
                self.told = revision;
                return Ok(Some(Visible::Bookmark(revision)));
            }
            Pending::Change(event) => event,
        };
        let old = event.old.clone().filter(|old| self.shows(old));
        let peer_change = match &mut self.peers {
            Some(peers) => peers.observe(&event, self.ops.store(), &self.ops.inner.projections)?,
            None => None,
        };
        let new = event.new.clone().filter(|new| self.shows(new));
        let visible = self.visible_change(old, new)?;
        if let Some(peer_change) = peer_change {
            self.change_peers(peer_change, visible, event.revision)?;
            return Ok(None);
        }
        let revision = event.revision;
        Ok(visible.map(|(kind, object)| Visible::Change(Change { kind, object, revision, resume_at: None })))
    }

    fn visible_change(
        &self,
        old: Option<Arc<Versioned>>,
        new: Option<Arc<Versioned>>,
    ) -> Result<Option<(WatchKind, Arc<Versioned>)>, ApiError> {
        Ok(match (old, new) {
            (None, None) => None,
            (None, Some(new)) => Some((WatchKind::Added, new)),
            // The last state that the client may know of.
            (Some(old), None) => Some((WatchKind::Deleted, old)),
            (Some(old), Some(new)) => {
                let projected = sight_of(&self.sights, &new.key).is_some_and(|sight| sight.network);
                let differs = !projected || self.ops.inner.projections.differ(&old, &new)?;
                differs.then_some((WatchKind::Modified, new))
            }
        })
    }

    /// New peers precede the change that needs them, so that a Pod's policy is complete when netd learns of the Pod.
    /// Former peers follow it, so that no allowed connection is cut in between. Until the closing bookmark, a client
    /// that reconnects resumes before all of them.
    fn change_peers(
        &mut self,
        peers: PeerChange,
        cause: Option<(WatchKind, Arc<Versioned>)>,
        revision: u64,
    ) -> Result<(), ApiError> {
        // What is pending was read with the old topics.
        self.pending.clear();
        self.batch_until = None;
        self.watcher = self.ops.store().watch_topics(topics(&self.sights, self.peers.as_ref()), revision)?;
        let bound = |pod: &Arc<Versioned>| pod.object.index.field("spec.nodeName").is_some();
        let added = peers.added.into_iter().filter(bound).map(|pod| (WatchKind::Added, pod));
        let removed = peers.removed.into_iter().filter(bound).map(|pod| (WatchKind::Deleted, pod));
        let changes = added.chain(cause).chain(removed);
        self.pending.extend(changes.map(|(kind, object)| Pending::Provisional(kind, object, revision - 1)));
        self.pending.push_back(Pending::Bookmark(revision));
        Ok(())
    }

    fn render(&self, item: &Visible) -> Result<WatchItem, ApiError> {
        let Change { kind, object, revision, resume_at } = match item {
            Visible::Change(change) => change,
            Visible::Bookmark(revision) => return Ok(WatchItem::Bookmark(*revision)),
        };
        let unwatched = || ApiError::Internal(format!("{} is not of a watched kind", object.key));
        let sight = sight_of(&self.sights, &object.key).ok_or_else(unwatched)?;
        if matches!(sight.rule, Rule::ReferencedOn(_)) {
            // The Pod that referred to it may be gone by now.
            self.ops.rule(&self.caller, Verb::Watch, &sight.target)?;
        }
        let mut answer = self.ops.shown(sight.target.kind, object, *revision, sight.network)?;
        answer.revision = resume_at.unwrap_or(*revision);
        Ok(WatchItem::Change(*kind, answer))
    }
}
