//! Damage at any byte of a log is noticed, and a salvage then returns a prefix of the writes and names the others.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::vote::RaftLeaderIdExt;
use trellis_store::raft::disk::{Disk, RealDisk};
use trellis_store::raft::salvage::{self, Salvaged};
use trellis_store::raft::{LogStore, Payload, Snapshots, Tuning, TypeConfig, offline};
use trellis_store::{Command, Op, Store, SysWhen};
use trellis_test_support::files::flip_bits;

type Entry = openraft::alias::EntryOf<TypeConfig>;
type LogId = openraft::alias::LogIdOf<TypeConfig>;
type Meta = openraft::alias::SnapshotMetaOf<TypeConfig>;
type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new_committed(term, 1), index)
}

fn put(name: &str) -> Command {
    Command::new(1, vec![Op::SysPut { key: format!("key-{name}"), when: SysWhen::Always, value: "".into() }])
}

fn tuning() -> Tuning {
    Tuning { segment_bytes: 4096, ..Tuning::default() }
}

/// A member's directory.
struct Data(tempfile::TempDir);

impl Data {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Each time begins a segment.
    fn open(&self) -> LogStore {
        LogStore::open(Arc::new(RealDisk), &self.0.path().join("log"), &tuning()).unwrap()
    }

    fn segment(&self, number: u64) -> PathBuf {
        self.0.path().join(format!("log/{number:016x}.log"))
    }

    /// Of the entries 0 and 1.
    fn snapshot(&self) -> PathBuf {
        let (store, dir) = (Store::default(), self.0.path().join("snapshots"));
        store.apply_commands(vec![(1, put("a")), (1, put("b"))]);
        let meta = Meta { last_log_id: Some(log_id(1, 1)), ..Meta::default() };
        Snapshots::open(Arc::new(RealDisk), &dir).unwrap().write(&meta, &store.capture()).unwrap();
        fs::read_dir(dir).unwrap().next().unwrap().unwrap().path()
    }

    fn salvage(&self) -> std::io::Result<Salvaged> {
        salvage::read(&(Arc::new(RealDisk) as Arc<dyn Disk>), self.0.path())
    }

    async fn refusal(&self) -> ErrorKind {
        offline::read(Arc::new(RealDisk), self.0.path(), &tuning()).await.unwrap_err().kind()
    }
}

/// One entry for each letter.
async fn append(log: &mut LogStore, term: u64, first_index: u64, names: &str) {
    for (index, name) in (first_index..).zip(names.chars()) {
        let payload = EntryPayload::Normal(Payload(put(&name.to_string()).encode().unwrap()));
        let (sender, flushed) = TypeConfig::oneshot();
        log.append([Entry { log_id: log_id(term, index), payload }], IOFlushed::signal(sender)).await.unwrap();
        flushed.await.unwrap().unwrap();
    }
}

/// a, b and c in one segment; after a restart, d and e.
async fn five_writes() -> Data {
    let data = Data::new();
    append(&mut data.open(), 1, 0, "abc").await;
    append(&mut data.open(), 2, 3, "de").await;
    data
}

fn kept(salvaged: &Salvaged) -> String {
    salvaged.store.sys_list("key-").into_iter().map(|(key, _)| key["key-".len()..].to_owned()).collect()
}

fn position(path: &Path, name: &str) -> usize {
    fs::read(path).unwrap().windows(5).position(|bytes| bytes == format!("key-{name}").as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_damaged_byte_leaves_a_prefix_and_an_account_of_the_rest() {
    let data = five_writes().await;
    let path = data.segment(0);
    let mut outcomes = std::collections::BTreeSet::new();
    for at in 0..fs::read(&path).unwrap().len() {
        flip_bits(&path, at, 1);
        let damaged = fs::read(&path).unwrap();
        assert_eq!(data.refusal().await, ErrorKind::InvalidData, "byte {at}");
        match data.salvage() {
            Ok(salvaged) => {
                let (kept, loss) = (kept(&salvaged), &salvaged.loss);
                assert!("abcde".starts_with(&kept) && loss.damage.len() == 1, "byte {at}: {kept} {loss:?}");
                assert_eq!(kept.len() as u64 + loss.readable_entries + loss.unreadable_entries, 5, "byte {at}");
                assert_eq!(salvaged.term, 2);
                outcomes.insert(kept);
            }
            Err(error) => assert!(error.to_string().contains("nothing can be salvaged"), "byte {at}: {error}"),
        }
        assert_eq!(fs::read(&path).unwrap(), damaged);
        flip_bits(&path, at, 1);
    }
    assert!(["a", "ab", "abcde"].iter().all(|kept| outcomes.contains(*kept)), "{outcomes:?}");

    flip_bits(&path, position(&path, "c"), 1);
    let loss = data.salvage().unwrap().loss;
    assert_eq!((loss.unreadable_entries, loss.ends_in_damage), (1, false));
    assert_eq!(loss.writes, ["write cluster record key-d", "write cluster record key-e"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_entry_is_not_combined_with_those_of_the_next_leader() {
    let data = Data::new();
    let mut log = data.open();
    append(&mut log, 1, 0, "ax").await;
    drop(log);
    let mut log = data.open();
    log.truncate_after(Some(log_id(1, 0))).await.unwrap();
    append(&mut log, 2, 1, "bc").await;
    drop(log);
    // The truncation and b, which replaced x.
    let path = data.segment(1);
    let mut bytes = fs::read(&path).unwrap();
    bytes[..position(&path, "b")].fill(0);
    fs::write(&path, bytes).unwrap();
    let salvaged = data.salvage().unwrap();
    assert_eq!(kept(&salvaged), "ax");
    assert_eq!(salvaged.loss.writes, ["write cluster record key-c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_snapshot_and_the_log_cover_for_each_other() {
    let data = five_writes().await;
    let (snapshot, segment) = (data.snapshot(), data.segment(0));
    let first_entry = position(&segment, "a");
    flip_bits(&segment, first_entry, 1);
    assert_eq!(kept(&data.salvage().unwrap()), "abcde");
    flip_bits(&snapshot, position(&snapshot, "a"), 1);
    assert_eq!(data.salvage().unwrap_err().kind(), ErrorKind::InvalidData);
    flip_bits(&segment, first_entry, 1);
    assert_eq!(kept(&data.salvage().unwrap()), "abcde");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_format_byte_is_told_from_a_newer_format() {
    let data = five_writes().await;
    let snapshot = data.snapshot();
    let inner = fs::read(&snapshot).unwrap().windows(8).position(|bytes| bytes == b"TRLSTORE").unwrap();
    for (path, format) in [(data.segment(0), 7), (data.segment(1), 7), (snapshot.clone(), 7), (snapshot, inner + 8)] {
        for bits in [0x01, 0x03, 0x40] {
            flip_bits(&path, format, bits);
            assert_eq!(data.refusal().await, ErrorKind::InvalidData, "{} {bits}", path.display());
            flip_bits(&path, format, bits);
        }
        // In another format the first checksum differs too.
        let other_format = || [(format, 0x03), (format + 5, 0x01)].map(|(at, bits)| flip_bits(&path, at, bits));
        other_format();
        assert_eq!(data.refusal().await, ErrorKind::Unsupported, "{}", path.display());
        assert_eq!(data.salvage().unwrap_err().kind(), ErrorKind::Unsupported);
        other_format();
    }
}
