//! Kubernetes Events: what people see in `describe`. Bounded and rate-limited: a crash loop on a
//! thousand Pods must not fill the log of the control plane. Repetitions raise the count of their Event.
use super::{event_batches, objects};
use crate::{Api, Connection, Error, PostParams, object::Named};
use jiff::Timestamp;
use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};
use tokio::sync::mpsc;
use trellis_model::k8s_openapi::{
    api::core::v1::{Event, EventSource, ObjectReference, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use trellis_model::{conditions, names::event_name, note::Note};

/// What tools select a node's Events by. `reportingComponent` names the program.
const SOURCE: &str = "kubelet";
/// Notes waiting to be written; more are dropped, and counted.
const QUEUE: usize = 256;
/// Notes of lost data waiting for the control plane. The channel allocates only what it holds.
const LOSS_QUEUE: usize = 16_384;
const LOSS_RETRY: Duration = Duration::from_secs(5);
/// Events remembered for counting repetitions.
const REMEMBERED: usize = 512;
/// An Event's count is updated after this, then after twice that, up to the last.
const REPEAT_FIRST: Duration = Duration::from_secs(1);
const REPEAT_LAST: Duration = Duration::from_secs(600);
/// Writes a second over all Pods, and how many at once after a quiet time.
const RATE_PER_SEC: f64 = 20.0;
const BURST: f64 = 100.0;
/// A note is written this long after it was taken: what happens at a Pod's start comes before what
/// is told about it, and when thirty start at once their own writes do not wait behind Events.
const WRITTEN_AFTER: Duration = Duration::from_millis(500);
/// While notes keep coming, Pods are still starting: then it waits longer, up to this.
const WRITTEN_WITHIN: Duration = Duration::from_secs(2);
/// The starts of five Pods. With more than 16 writes at once, the client would count as busy.
const BATCH_EVENTS: usize = 15;
/// Without 50 ms between batches, the client would count as busy and open a second connection, to the leader.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// Messages come from programs' output: bounded as Kubernetes bounds them.
const MESSAGE_MAX_BYTES: usize = 1024;

/// Takes notes without ever waiting.
#[derive(Clone, Debug)]
pub struct Recorder {
    tx: mpsc::Sender<Taken>,
    losses: mpsc::Sender<Taken>,
    /// Each note holds a weak reference until it is written or dropped.
    backlog: Arc<()>,
    node: String,
}

/// A note, and when it was taken.
#[derive(Debug)]
struct Taken {
    at: Instant,
    time: Timestamp,
    about: ObjectReference,
    note: Note,
    _backlog: Weak<()>,
}

impl Recorder {
    /// Starts the writer.
    pub fn start(conn: Connection, node: String) -> Self {
        let (tx, rx) = mpsc::channel(QUEUE);
        let (losses, loss_queue) = mpsc::channel(LOSS_QUEUE);
        let writer = || Writer {
            conn: conn.clone(),
            node: node.clone(),
            seen: Recent::default(),
            tokens: BURST,
            refilled: Instant::now(),
        };
        tokio::spawn(writer().run(rx));
        tokio::spawn(writer().write_each(loss_queue));
        Self { tx, losses, backlog: Arc::default(), node }
    }

    /// Notes something about this Node.
    pub fn node(&self, note: Note) {
        self.send(&self.tx, self.node_reference(), note);
    }

    /// Like [`Self::node`], but a burst or an unreachable control plane only delays the Event.
    pub fn data_loss(&self, note: Note) {
        self.send(&self.losses, self.node_reference(), note);
    }

    /// Whether a note is queued or being written.
    pub fn has_backlog(&self) -> bool {
        Arc::weak_count(&self.backlog) > 0
    }

    fn node_reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Node".into()),
            // Events of what lies in no namespace lie here, in Kubernetes, too.
            namespace: Some("default".into()),
            name: Some(self.node.clone()),
            uid: Some(self.node.clone()),
            ..Default::default()
        }
    }

    /// Notes something about a Pod.
    pub fn note(&self, pod: &Pod, note: Note) {
        let field = note.container.as_ref().map(|name| {
            let inits = pod.spec.iter().flat_map(|s| s.init_containers.iter().flatten());
            let list = if inits.map(|c| &c.name).any(|n| n == name) {
                "initContainers"
            } else if pod.spec.as_ref().is_some_and(|s| trellis_model::ephemeral::find(s, name).is_some()) {
                "ephemeralContainers"
            } else {
                "containers"
            };
            format!("spec.{list}{{{name}}}")
        });
        let reference = ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Pod".into()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            resource_version: pod.metadata.resource_version.clone(),
            field_path: field,
        };
        self.send(&self.tx, reference, note);
    }

    fn send(&self, queue: &mpsc::Sender<Taken>, reference: ObjectReference, note: Note) {
        tracing::info!(
            object = %format!("{}/{}", reference.namespace.as_deref().unwrap_or(""), reference.name.as_deref().unwrap_or("")),
            reason = note.reason,
            "{}",
            note.message
        );
        let _backlog = Arc::downgrade(&self.backlog);
        let taken = Taken { at: Instant::now(), time: Timestamp::now(), about: reference, note, _backlog };
        if queue.try_send(taken).is_err() {
            tracing::debug!("the Event queue is full; dropping an Event");
        }
    }
}

struct Known {
    id: String,
    event: Event,
    /// It has repetitions that are not written yet.
    is_outdated: bool,
    next_write: Instant,
    /// The time from its last write to `next_write`.
    gap: Duration,
}

/// The last [`REMEMBERED`] Events, least recently seen first. A hash table under constant replacement would grow to
/// four times as many slots, of 1 kB each.
#[derive(Default)]
struct Recent(VecDeque<Known>);

impl Recent {
    fn insert(&mut self, known: Known) {
        if self.0.len() >= REMEMBERED {
            self.0.pop_front();
        }
        self.0.push_back(known);
    }

    /// Makes an Event the most recent, so that one that repeats is not evicted and created a second time.
    fn touch(&mut self, id: &str) -> Option<&mut Known> {
        let position = self.0.iter().rposition(|known| known.id == id)?;
        let known = self.0.remove(position)?;
        self.0.push_back(known);
        self.0.back_mut()
    }
}

struct Writer {
    conn: Connection,
    node: String,
    seen: Recent,
    tokens: f64,
    refilled: Instant,
}

impl Writer {
    async fn run(mut self, mut rx: mpsc::Receiver<Taken>) {
        loop {
            let outdated = self.seen.0.iter().filter(|known| known.is_outdated);
            let next = outdated.map(|known| (known.next_write, &known.id)).min().map(|(at, id)| (at, id.clone()));
            let due = async {
                let (at, id) = next?;
                tokio::time::sleep_until(at.into()).await;
                Some(id)
            };
            tokio::select! {
                biased;
                taken = rx.recv() => {
                    let Some(taken) = taken else { return };
                    let mut next = Some(taken);
                    while let Some(first) = next {
                        until_due(first.at, &rx).await;
                        let mut notes = vec![first];
                        next = take_due(&mut rx, &mut notes);
                        let events = notes.iter_mut().filter_map(|taken| self.record(taken)).collect();
                        self.create_all(events).await;
                    }
                }
                Some(id) = due => self.write_count(&id).await,
            }
        }
    }

    async fn write_each(self, mut queue: mpsc::Receiver<Taken>) {
        while let Some(Taken { time, about, mut note, .. }) = queue.recv().await {
            truncate(&mut note.message, MESSAGE_MAX_BYTES);
            let mut event = self.event(about, &note, time);
            while let Err(error) = events_of(&self.conn, &event).create(&event).await {
                use Error::{AlreadyExists, Conflict, Invalid, Json, NotFound};
                if matches!(error, AlreadyExists(_) | Conflict(_) | Invalid(_) | Json(_) | NotFound(_)) {
                    break;
                }
                tokio::time::sleep(LOSS_RETRY).await;
                // Events expire by this time.
                event.last_timestamp = Some(conditions::time(Timestamp::now()));
            }
            tokio::time::sleep(Duration::from_secs_f64(1.0 / RATE_PER_SEC)).await;
        }
    }

    /// Whether a write at `at` is within the rate limit, and leaves `reserve` writes to others.
    fn take_token(&mut self, at: Instant, reserve: f64) -> bool {
        let since = at.saturating_duration_since(self.refilled);
        self.tokens = (self.tokens + since.as_secs_f64() * RATE_PER_SEC).min(BURST);
        self.refilled += since;
        let is_allowed = self.tokens >= 1.0 + reserve;
        if is_allowed {
            self.tokens -= 1.0;
        }
        is_allowed
    }

    /// Returns the Event to create, unless the note is a repetition or exceeds the rate limit.
    fn record(&mut self, taken: &mut Taken) -> Option<Event> {
        truncate(&mut taken.note.message, MESSAGE_MAX_BYTES);
        let Taken { at, time, about: ref reference, ref note, .. } = *taken;
        let id = format!(
            "{}|{}|{}|{}",
            reference.uid.as_deref().unwrap_or_default(),
            reference.field_path.as_deref().unwrap_or_default(),
            note.reason,
            note.message
        );
        if let Some(known) = self.seen.touch(&id) {
            known.event.count = known.event.count.map(|count| count.saturating_add(1));
            known.event.last_timestamp = Some(conditions::time(time));
            known.is_outdated = true;
            return None;
        }
        // By when notes were taken: waiting bunches them up, and must not make them too many.
        if !self.take_token(at, 0.0) {
            return None;
        }
        let event = self.event(reference.clone(), note, time);
        let next_write = Instant::now() + REPEAT_FIRST;
        self.seen.insert(Known { id, event: event.clone(), is_outdated: false, next_write, gap: REPEAT_FIRST });
        Some(event)
    }

    async fn create_all(&mut self, mut unsent: Vec<Event>) {
        let mut limit = BATCH_EVENTS;
        while !unsent.is_empty() {
            let batch = event_batches::take(&mut unsent, limit);
            let sent = batch.len();
            let calls = batch.into_iter().map(|event| try_create(&self.conn, event));
            let failed: Vec<Event> = futures::future::join_all(calls).await.into_iter().flatten().collect();
            // Only an outage makes it send one at a time, and not an Event that was refused.
            limit = if failed.len() == sent { 1 } else { BATCH_EVENTS };
            if let Some(dropped) = event_batches::requeue(&mut unsent, failed) {
                // One that has been repeated is created when its count is due.
                self.seen.0.retain(|known| known.is_outdated || known.event.metadata != dropped.metadata);
            } else if sent > 1 {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
        }
    }

    async fn write_count(&mut self, id: &str) {
        let now = Instant::now();
        // Counts must not use up what new Events need.
        let is_allowed = self.take_token(now, BURST / 2.0);
        let Some(known) = self.seen.0.iter_mut().find(|known| known.id == id) else { return };
        known.gap = (known.gap * 2).min(REPEAT_LAST);
        known.next_write = now + known.gap;
        if !is_allowed {
            return;
        }
        known.is_outdated = false;
        let event = &mut known.event;
        let events = events_of(&self.conn, event);
        if events.replace(event.name(), &PostParams::default(), event).await.is_ok() {
            return;
        }
        // The Event has expired, or the control plane is of a release that does not let agents update Events.
        event.metadata.name = Some(name_of(&event.involved_object, Timestamp::now()));
        if let Err(error) = events.create(event).await {
            tracing::debug!(%error, "cannot record the repetition of an Event");
        }
    }

    fn event(&self, reference: ObjectReference, note: &Note, now: Timestamp) -> Event {
        Event {
            metadata: ObjectMeta {
                name: Some(name_of(&reference, now)),
                namespace: reference.namespace.clone(),
                ..Default::default()
            },
            involved_object: reference,
            type_: Some(if note.warning { "Warning" } else { "Normal" }.into()),
            reason: Some(note.reason.into()),
            message: Some(note.message.clone()),
            count: Some(1),
            first_timestamp: Some(conditions::time(now)),
            last_timestamp: Some(conditions::time(now)),
            source: Some(EventSource { component: Some(SOURCE.into()), host: Some(self.node.clone()) }),
            reporting_component: Some("trellis-node-agent".into()),
            reporting_instance: Some(self.node.clone()),
            ..Default::default()
        }
    }
}

/// Returns the Event if it failed. It exists already if the reply to an earlier attempt was lost.
async fn try_create(conn: &Connection, event: Event) -> Option<Event> {
    let error = events_of(conn, &event).create(&event).await.err()?;
    tracing::debug!(%error, "cannot create an Event");
    (!matches!(error, Error::AlreadyExists(_))).then_some(event)
}

/// Moves the queued notes that are old enough to `due`, and returns the first that is not.
fn take_due(queue: &mut mpsc::Receiver<Taken>, due: &mut Vec<Taken>) -> Option<Taken> {
    loop {
        match queue.try_recv().ok()? {
            taken if taken.at.elapsed() < WRITTEN_AFTER => return Some(taken),
            taken => due.push(taken),
        }
    }
}

fn name_of(about: &ObjectReference, time: Timestamp) -> String {
    let stamp = u64::try_from(time.as_nanosecond()).unwrap_or(0);
    event_name(about.name.as_deref().unwrap_or_default(), &format!("{stamp:x}"))
}

fn events_of(conn: &Connection, event: &Event) -> Api<Event> {
    objects(conn, event.namespace())
}

/// Returns when a note that was taken `at` is to be written.
async fn until_due(at: Instant, queue: &mpsc::Receiver<Taken>) {
    let mut delay = Some(WRITTEN_AFTER);
    while let Some(so_far) = delay {
        let before = queue.len();
        tokio::time::sleep_until((at + so_far).into()).await;
        delay = longer(so_far, before, queue.len());
    }
}

/// A note's next delay, by how many were queued before and after its last wait: none unless more came, and the queue
/// has plenty of room still.
fn longer(delay: Duration, before: usize, after: usize) -> Option<Duration> {
    (after > before && after <= QUEUE / 4 && delay < WRITTEN_WITHIN).then_some(delay + WRITTEN_AFTER)
}

fn truncate(text: &mut String, max: usize) {
    text.truncate(text.floor_char_boundary(max));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn churn_neither_grows_the_cache_nor_evicts_a_repeating_event() {
        let mut recent = Recent::default();
        for number in 0..20_000 {
            let (id, event) = (number.to_string(), Event::default());
            recent.insert(Known { id, event, is_outdated: false, next_write: Instant::now(), gap: REPEAT_FIRST });
            assert_eq!(recent.touch("0").map(|known| known.id.as_str()), Some("0"));
        }
        assert!(recent.touch("1").is_none());
        assert_eq!(recent.0.len(), REMEMBERED);
        assert!(recent.0.capacity() < 2 * REMEMBERED);
    }

    #[test]
    fn a_note_waits_for_a_quiet_time_but_not_for_ever_nor_until_others_are_dropped() {
        assert_eq!(longer(WRITTEN_AFTER, 2, 5), Some(2 * WRITTEN_AFTER));
        assert_eq!(longer(WRITTEN_AFTER, 5, 5), None);
        assert_eq!(longer(WRITTEN_WITHIN, 2, 5), None);
        assert_eq!(longer(WRITTEN_AFTER, 2, QUEUE / 2), None);
    }
}
