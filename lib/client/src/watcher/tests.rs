#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Mutex;

use futures::future::{join_all, ready};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Code;
use trellis_proto::pki::CertificateAuthority;
use trellis_proto::tls::{ClientTls, install_crypto};

use super::*;

const DEADLINE: Duration = Duration::from_secs(60);
const FAULTS: usize = 8;

/// The revision of each object, by name.
type Objects = BTreeMap<String, u64>;

/// Its members are never dialed.
fn connection() -> Connection {
    install_crypto();
    let ca = CertificateAuthority::create("c").unwrap();
    let endpoints = (0..3).map(|index| format!("unix:///unused/{index}")).collect();
    Connection::new(endpoints, ClientTls::without_certificate(ca.certificate_pem()).unwrap())
}

fn event(type_: EventType, name: &str, revision: u64) -> WatchEvent {
    let key = Some(ObjectKey { name: name.to_owned(), ..ObjectKey::default() });
    let object = (type_ != EventType::Bookmark).then(|| Object { key, revision, ..Object::default() });
    WatchEvent { r#type: type_.into(), object, revision }
}

fn name_of(object: &Object) -> String {
    object.key.clone().unwrap().name
}

/// A store that changes between streams, and ends each of the first [`FAULTS`] streams at a random place.
struct Cluster {
    random: StdRng,
    /// The change with revision `n` is at `n - 1`.
    history: Vec<WatchEvent>,
    compacted: u64,
    opened: usize,
    cuts_in_lists: usize,
    compactions: usize,
}

impl Cluster {
    fn objects_at(&self, revision: u64) -> Objects {
        let mut objects = Objects::new();
        for change in &self.history[..revision as usize] {
            let name = name_of(change.object.as_ref().unwrap());
            match change.r#type() {
                EventType::Deleted => objects.remove(&name),
                _ => objects.insert(name, change.revision),
            };
        }
        objects
    }

    fn write(&mut self) {
        for _ in 0..self.random.random_range(1..5) {
            let (name, last) = (self.random.random_range(0..6).to_string(), self.history.len() as u64);
            let deletes = self.objects_at(last).contains_key(&name) && self.random.random_bool(0.4);
            self.history.push(event(if deletes { EventType::Deleted } else { EventType::Modified }, &name, last + 1));
        }
    }

    fn open(&mut self, from: u64) -> Result<Response<Events>, Status> {
        self.opened += 1;
        let is_faulty = self.opened <= FAULTS;
        if is_faulty {
            self.write();
        }
        if is_faulty && self.random.random_bool(0.2) {
            self.compacted = self.history.len() as u64;
        }
        if from != 0 && from < self.compacted {
            self.compactions += 1;
            return Err(Status::out_of_range("compacted"));
        }
        let (mut events, mut after) = (Vec::new(), from);
        if from == 0 {
            after = self.history.len() as u64;
            events.extend(self.objects_at(after).iter().map(|(name, at)| event(EventType::Added, name, *at)));
            events.push(event(EventType::Bookmark, "", after));
        }
        let listed = events.len();
        if is_faulty {
            self.write();
        }
        events.extend_from_slice(&self.history[after as usize..]);
        events.push(event(EventType::Bookmark, "", self.history.len() as u64));
        let mut end = stream::pending().boxed();
        if is_faulty {
            events.truncate(self.random.random_range(0..=events.len()));
            self.cuts_in_lists += usize::from(events.len() < listed);
            let errors = [None, Some(Status::unavailable("no quorum")), Some(Status::internal("a broken member"))];
            end = stream::iter(errors[self.random.random_range(0..3)].clone()).map(Err).boxed();
        }
        Ok(Response::new(stream::iter(events).map(Ok).chain(end).boxed()))
    }
}

/// Returns the cuts inside lists, the compactions and the changes of member that it went through.
async fn mirror(seed: u64) -> [usize; 3] {
    let (random, history) = (StdRng::seed_from_u64(seed), Vec::new());
    let cluster = Cluster { random, history, compacted: 0, opened: 0, cuts_in_lists: 0, compactions: 0 };
    let (cluster, connection) = (Arc::new(Mutex::new(cluster)), connection());
    let served = Arc::clone(&cluster);
    let open: Open = Arc::new(move |from| ready(served.lock().unwrap().open(from)).boxed());
    let mut updates = Watcher::start(connection.clone(), ObjectKey::default(), open, Retry::Forever);
    let mut objects = Objects::new();
    let mut revision = None;
    loop {
        let update = updates.try_next().await.unwrap().unwrap();
        let is_bookmark = update.is_bookmark();
        if let (Some(Event::Present(_) | Event::Gone(_)), Some(last)) = (&update.event, &mut revision) {
            *last += 1;
            assert_eq!(update.revision, *last, "seed {seed}: a change is missing or repeated");
        }
        match update.event {
            Some(Event::Relist) => (objects, revision) = (Objects::new(), None),
            Some(Event::Present(object)) => drop(objects.insert(name_of(&object), object.revision)),
            Some(Event::Gone(object)) => assert!(objects.remove(&name_of(&object)).is_some(), "seed {seed}"),
            Some(Event::Synced) => assert_eq!(revision.replace(update.revision), None, "seed {seed}"),
            None => assert_eq!(revision, Some(update.revision), "seed {seed}"),
        }
        let cluster = cluster.lock().unwrap();
        if let Some(revision) = revision {
            assert_eq!(objects, cluster.objects_at(revision), "seed {seed}");
        }
        if is_bookmark && cluster.opened > FAULTS && revision == Some(cluster.history.len() as u64) {
            return [cluster.cuts_in_lists, cluster.compactions, connection.in_use() as usize];
        }
    }
}

#[tokio::test]
async fn a_mirror_stays_exact_through_cuts_compactions_and_changes_of_member() {
    let counts = tokio::time::timeout(DEADLINE, join_all((0..200).map(mirror))).await.unwrap();
    for fault in 0..3 {
        assert!(counts.iter().filter(|counts| counts[fault] > 0).count() > 50, "fault {fault} is too rare");
    }
}

#[tokio::test]
async fn a_refusal_ends_every_watch_and_another_error_only_a_brief_one() {
    for (code, retry, ends) in [
        (Code::PermissionDenied, Retry::Forever, true),
        (Code::InvalidArgument, Retry::Forever, true),
        (Code::Unauthenticated, Retry::Briefly, true),
        (Code::Unauthenticated, Retry::Forever, false),
    ] {
        let connection = connection();
        let members = connection.clone();
        let open: Open = Arc::new(move |_| {
            let refusal = trellis_proto::status::with_details(code, "refused", "Any", Vec::new());
            let works = members.in_use() > 0;
            ready(if works { Ok(Response::new(stream::pending().boxed())) } else { Err(refusal) }).boxed()
        });
        let mut updates = Watcher::start(connection.clone(), ObjectKey::default(), open, retry);
        let first = tokio::time::timeout(DEADLINE, updates.next()).await.unwrap().unwrap();
        assert_eq!((first.is_err(), connection.in_use()), (ends, u64::from(!ends)), "{code:?} {retry:?}");
    }
}

#[tokio::test]
async fn an_obstacle_ends_the_changes_without_trying_another_member() {
    let connection = connection();
    let mut stream = changes(&connection, WatchRequest::default(), Detail::Rows, || Some("switched off".to_owned()));
    let error = tokio::time::timeout(DEADLINE, stream.next()).await.unwrap().unwrap().unwrap_err();
    assert_eq!(Status::from(error).message(), "switched off");
    assert_eq!(connection.in_use(), 0);
    assert!(stream.next().await.is_none());
}

#[test]
fn a_bookmark_is_no_change() {
    let row = Some(TableRow { object: None, cells: vec!["web".to_owned()] });
    let message = |type_: EventType| RowEvent { r#type: type_.into(), row: row.clone(), revision: 1 };
    assert!(change_in(message(EventType::Bookmark)).is_none());
    let change = change_in(message(EventType::Deleted)).unwrap();
    assert_eq!(change.event, EventType::Deleted);
    assert_eq!(change.cells, ["web"]);
}
