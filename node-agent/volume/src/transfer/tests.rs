//! What transfers, deletions and full disks do to the trash, on the node `n1`.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::Pod;
use rustix::mount::MountFlags;
use serde_json::json;
use tonic::Request;
use trellis_model::note::Note;
use trellis_model::storage::{self, node_path};
use trellis_model::volume_move::{self, Move};
use trellis_proto::api::node_trash_server::NodeTrash as _;
use trellis_proto::api::{ListNodeTrashRequest, NodeTrashRequest, TrashPolicy};
use trellis_proto::client::Connection;
use trellis_proto::identity::Identity;
use trellis_proto::pki::CertificateAuthority;
use trellis_proto::tls::{ClientTls, Credentials, install_crypto};
use trellis_proto::trash::{Attachment as _, LiveCopy, TrashGaps, TrashSpace};
use trellis_sandbox::mounts;

use super::error::TransferError;
use super::local_copy::Plan;
use super::trash::room::Replaced;
use super::volume::Volume;
use super::*;
use crate::departure;
use crate::store::{Disposal, Owner, Removal, Staging, Store, TrashEntry, TrashRecord};

const MIB: u64 = 1 << 20;
const POLICY: TrashPolicy = TrashPolicy { enabled: true, ttl_seconds: 60, now_millis: 0 };

/// An agent without Pods, whose eviction threshold is 10%.
#[derive(Default)]
struct Events(Mutex<Vec<String>>);

impl Agent for Events {
    fn pod(&self, _: &str) -> Option<LocalPod> {
        None
    }
    fn pods(&self) -> Vec<LocalPod> {
        Vec::new()
    }
    fn volumes_dir(&self, _: &str) -> PathBuf {
        PathBuf::new()
    }
    fn suspend(&self, _: &str) {}
    fn volumes_released(&self, _: &str) {}
    fn sync_state(&self, _: &str) -> io::Result<()> {
        Ok(())
    }
    fn record_event(&self, _: &Pod, _: Note) {}
    fn record_node_event(&self, note: Note) {
        self.0.lock().unwrap().push(note.message);
    }
    fn reserved_bytes(&self, capacity: u64) -> u64 {
        capacity / 10
    }
    fn reserved_inodes(&self, _: u64) -> u64 {
        0
    }
}

pub(super) struct Node {
    pub ctx: Arc<Context>,
    events: Arc<Events>,
    /// Has the volumes: the data directory, or a `nodePath`.
    pub disk: PathBuf,
    _dir: tempfile::TempDir,
}

const DATA_DIRECTORY: &str = "agent";
pub(super) const NODE_PATH: &str = "ssd";

impl Node {
    pub fn new(disk: &str) -> Self {
        install_crypto();
        let ca = CertificateAuthority::create("test").unwrap();
        let issued = ca.issue(&Identity::Agent("n1".into())).unwrap();
        let credentials = Credentials::from_pem(ca.certificate_pem(), &issued.pem, &issued.key_pem).unwrap();
        let (dir, events) = (tempfile::tempdir().unwrap(), Arc::new(Events::default()));
        [DATA_DIRECTORY, NODE_PATH].iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        let ctx = Context {
            conn: Connection::new(Vec::new(), ClientTls::to_member(&credentials).unwrap()),
            node_name: "n1".to_owned(),
            data_dir: dir.path().join(DATA_DIRECTORY),
            run_dir: dir.path().join("run"),
            cgroup_root: "own".to_owned(),
            gate: Arc::default(),
            agent: events.clone(),
        };
        Self { ctx: Arc::new(ctx), events, disk: dir.path().join(disk), _dir: dir }
    }

    /// With a disk of 200 MiB, whose trash gives way at 40 MiB. `None` without the right to mount one.
    fn small(disk: &str) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            eprintln!("SKIPPED: the trash on a small disk: needs root");
            return None;
        }
        let node = Self::new(disk);
        mounts::filesystem("tmpfs", &node.disk, MountFlags::empty(), "size=200m,nr_inodes=2000").unwrap();
        Some(node)
    }

    fn leave_free(&self, mib: u64) {
        let filler = File::create(self.disk.join("filler")).unwrap();
        let space = rustix::fs::statvfs(&self.disk).unwrap();
        let bytes = space.f_bavail * space.f_frsize - mib * MIB;
        rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    }

    fn volume(&self, name: &str) -> Volume {
        let mut annotations =
            json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n1"});
        let mut path = storage::provisioned_path(name);
        if self.disk.ends_with(NODE_PATH) {
            annotations[node_path::ANNOTATION] = json!(self.disk);
            path = self.disk.join(node_path::DIRECTORY).join(name);
        }
        let object = json!({"metadata": {"name": name, "uid": name, "annotations": annotations},
            "spec": {"local": {"path": path}}});
        Volume::decode(&self.ctx, object.to_string().as_bytes()).unwrap()
    }

    fn filled(&self, name: &str, mib: u64) -> Volume {
        let volume = self.volume(name);
        volume.location.create().unwrap();
        write_rows(volume.location.path(), mib);
        volume
    }

    fn delete(&self, volume: &Volume) {
        let (namespace, claim) = ("shop".to_owned(), volume.name().to_owned());
        let deleted_at_millis = self.entries().len() as u64;
        let record = TrashRecord { namespace, claim, deleted_at_millis, ..TrashRecord::default() };
        trash::remove_volume(&self.ctx, &volume.location, Disposal::new(&POLICY, record)).unwrap();
    }

    /// Oldest first.
    fn entries(&self) -> Vec<TrashEntry> {
        let disks = Store::new(&self.ctx.data_dir).disks();
        let mut entries: Vec<_> = disks.iter().flat_map(|disk| disk.trash_entries().unwrap()).collect();
        entries.sort_by_key(|entry| entry.record.deleted_at_millis);
        entries
    }

    /// The claims that are in the trash after the periodic check of its space.
    fn survivors(&self) -> Vec<String> {
        trash::check_disks(&self.ctx);
        self.entries().into_iter().map(|entry| entry.record.claim).collect()
    }

    fn events(&self) -> Vec<String> {
        self.events.0.lock().unwrap().clone()
    }

    fn unpack(&self, target: &Volume, mib: u64, replaced: Replaced) -> Result<Staging, TransferError> {
        let (source, mut packed) = (tempfile::tempdir().unwrap(), Vec::new());
        write_rows(source.path(), mib);
        archive::pack(source.path(), None, &mut packed).unwrap();
        let nothing_more = tokio::sync::mpsc::channel(1).1;
        write::unpack(&self.ctx, &target.location, replaced, packed.into(), nothing_more).map(|staged| staged.0)
    }

    /// As the target of a move from `n2`.
    fn receive(&self, fence: u64, live: Option<u64>) {
        let (volume, live) = (elsewhere(self.volume("v"), "n2"), live.map(LiveCopy::installed_at));
        let staging = volume.location.stage().unwrap();
        write_rows(&staging.path(), 0);
        let job = write::Job { ctx: self.ctx.clone(), volume, replace: true, fence, live };
        job.install(staging, Disposal::trash()).unwrap();
    }

    fn discard(&self, owner: &str, live: Option<u64>) {
        let volume = elsewhere(self.volume("v"), owner);
        write::remove_stale_copy(&self.ctx, &volume, live.map(LiveCopy::installed_at), Disposal::trash()).unwrap();
        assert!(!volume.location.exists());
    }

    async fn list(&self) -> (usize, TrashGaps) {
        let reply = Service::new(self.ctx.clone()).list(Request::new(ListNodeTrashRequest::default())).await.unwrap();
        (reply.get_ref().entries.len(), TrashGaps::from_metadata(reply.metadata()).unwrap())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = mounts::detach(&self.disk);
    }
}

fn write_rows(directory: &Path, mib: u64) {
    fs::write(directory.join("rows"), vec![1; (mib * MIB) as usize]).unwrap();
}

fn elsewhere(mut volume: Volume, node: &str) -> Volume {
    volume_move::relocate(&mut volume.object, node);
    volume
}

#[test]
fn the_source_of_a_move_skips_the_trash_only_while_its_copy_is_installed() {
    for (what, attempt, owner, live, entries) in [
        ("committed", Some("20"), "n2", Some(20), 0),
        ("abandoned, imported or restored on the target", Some("20"), "n2", Some(21), 1),
        ("the target has lost it, or the member is older", Some("20"), "n2", None, 1),
        ("on a third node", Some("20"), "n3", Some(20), 1),
        ("sent by an older release", None, "n2", Some(0), 1),
    ] {
        let node = Node::new(DATA_DIRECTORY);
        let mut moving = node.filled("v", 0).object;
        Move::new("m".into(), "n2".into()).store(&mut moving);
        moving.metadata.resource_version = attempt.map(String::from);
        departure::record_target(&Store::new(&node.ctx.data_dir), &moving).unwrap();
        node.discard(owner, live);
        assert_eq!(node.entries().len(), entries, "{what}");
    }
}

#[test]
fn the_target_of_a_cancelled_move_skips_the_trash_only_while_the_original_exists() {
    for (live, entries) in [(Some(0), 0), (Some(19), 0), (Some(21), 1), (None, 1)] {
        let node = Node::new(DATA_DIRECTORY);
        node.receive(20, None);
        node.discard("n2", live);
        assert_eq!(node.entries().len(), entries, "{live:?}");
    }
}

#[test]
fn a_move_keeps_what_it_overwrites_unless_that_is_from_an_earlier_attempt() {
    let node = Node::new(DATA_DIRECTORY);
    let measure = || service::measure(&node.ctx, &node.volume("v"), true).unwrap();
    assert_eq!(LiveCopy::from_metadata(measure().metadata()), None);
    node.filled("v", 0);
    for attempt in [20, 21] {
        node.receive(attempt, Some(10));
        assert_eq!(node.entries().len(), 1);
        assert_eq!(LiveCopy::from_metadata(measure().metadata()), Some(LiveCopy::installed_at(attempt)));
    }
}

#[test]
fn entries_leave_early_only_for_space_and_with_an_event() {
    let Some(node) = Node::small(DATA_DIRECTORY) else { return };
    ["older", "newer"].iter().for_each(|name| node.delete(&node.filled(name, 2)));
    let id = node.entries().remove(0).id;
    node.leave_free(41);
    assert_eq!((node.survivors().len(), node.events().len()), (2, 0));
    node.leave_free(39);
    assert_eq!(node.survivors(), ["newer"]);
    let events = node.events();
    assert!(events.len() == 1 && events[0].contains(&format!("{id} of claim shop/older")), "{events:?}");
}

#[test]
fn on_a_full_disk_older_entries_go_before_a_deleted_volume() {
    let Some(node) = Node::small(DATA_DIRECTORY) else { return };
    node.delete(&node.filled("older", 45));
    let newer = node.filled("newer", 1);
    node.leave_free(0);
    node.delete(&newer);
    assert_eq!(node.survivors(), ["newer"]);
}

#[test]
fn an_event_names_a_volume_that_a_full_disk_keeps_out_of_the_trash() {
    let use_inodes = |node: &Node| assert!((0..2000).any(|n| File::create(node.disk.join(n.to_string())).is_err()));
    for fill in [|node: &Node| node.leave_free(0), use_inodes] {
        let Some(node) = Node::small(DATA_DIRECTORY) else { return };
        let volume = node.filled("db", 1);
        fill(&node);
        assert!(volume.location.remove(&Disposal::trash()).unwrap_err().is_disk_full() && volume.location.has_data());
        node.delete(&volume);
        let events = node.events();
        assert!(!volume.location.exists() && events[0].contains("shop/db instead of moving"), "{events:?}");
    }
}

#[test]
fn an_archive_that_needs_the_space_of_the_trash_is_refused_and_says_what_to_purge() {
    for node in [DATA_DIRECTORY, NODE_PATH].into_iter().filter_map(Node::small) {
        ["other", "source"].iter().for_each(|name| node.delete(&node.filled(name, 4)));
        let (entries, target) = (node.entries(), node.volume("target"));
        let _reader = entries[1].open().unwrap();
        node.leave_free(57);
        let measured = service::measure(&node.ctx, &target, true).unwrap();
        let margin = TrashSpace::from_metadata(measured.metadata()).unwrap().margin_bytes;
        assert_eq!(measured.get_ref().available_bytes - margin, MIB);

        let why = node.unpack(&target, 2, Replaced::Kept).unwrap_err().to_string();
        assert!(why.contains("volume purge") && why.contains(&entries[0].id) && !why.contains(&entries[1].id), "{why}");
        assert_eq!(node.survivors(), ["other", "source"]);
        entries[0].take(Removal::Purged).unwrap().unwrap().dispose().unwrap();
        node.unpack(&target, 2, Replaced::Kept).unwrap();
    }
}

#[test]
fn an_archive_leaves_room_for_the_data_that_its_restore_replaces() {
    let Some(node) = Node::small(DATA_DIRECTORY) else { return };
    let (used, new) = (node.filled("used", 1), node.volume("new"));
    node.leave_free(40);
    let why = node.unpack(&used, 1, Replaced::Kept).unwrap_err().to_string();
    assert!(why.contains("the replaced data could not stay"), "{why}");
    node.unpack(&new, 1, Replaced::Kept).unwrap();
    node.unpack(&used, 1, Replaced::Deleted).unwrap().keep_for(&Owner::new("r", "used")).unwrap();
    assert!(matches!(node.unpack(&new, 1, Replaced::Kept), Err(TransferError::TrashNeedsRoom { .. })));
}

#[tokio::test]
async fn the_local_copy_of_a_backup_gives_way_to_the_trash() {
    let Some(node) = Node::small(DATA_DIRECTORY) else { return };
    let volume = node.filled("db", 4);
    let root = volume.location.path();
    let place = || Plan::default().place(&node.ctx, root, archive::measure(root).unwrap(), &node.disk);
    node.leave_free(160);
    let mut copy = place().unwrap();
    copy.fill(&node.ctx, root, &|| false).unwrap();
    node.delete(&node.filled("invoices", 0));
    assert!(place().is_none());

    node.leave_free(38);
    assert_eq!(node.survivors(), ["invoices"]);
    let crowded = local_copy::until_space_is_needed(&node.ctx, [node.disk.clone()].into());
    tokio::time::timeout(std::time::Duration::from_secs(60), crowded).await.unwrap();
    drop(copy);
    assert_eq!(node.survivors(), ["invoices"]);
    node.leave_free(38);
    assert!(node.survivors().is_empty());
}

#[tokio::test]
async fn a_list_an_undelete_and_a_purge_name_the_disk_that_they_cannot_see() {
    let node = Node::new(NODE_PATH);
    node.delete(&node.filled("invoices", 0));
    let (id, away) = (node.entries().remove(0).id, node.disk.with_file_name("away"));
    let (service, request) = (Service::new(node.ctx.clone()), || Request::new(NodeTrashRequest { id: id.clone() }));
    fs::rename(&node.disk, &away).unwrap();
    let (listed, gaps) = node.list().await;
    let mut archive = service.read(request()).await.unwrap().into_inner();
    let read = futures::StreamExt::next(&mut archive).await.unwrap().unwrap_err();
    let purged = service.purge(request()).await.unwrap_err();
    for why in [&gaps.unseen_disks().unwrap(), read.message(), purged.message()] {
        assert!(listed == 0 && why.contains("ssd/trellis-volumes is missing"), "{why}");
    }
    fs::rename(&away, &node.disk).unwrap();
    assert_eq!(node.list().await, (1, TrashGaps::default()));
}

#[tokio::test]
async fn many_entries_shorten_the_list_and_stay_in_the_trash() {
    let node = Node::new(DATA_DIRECTORY);
    let directory = Store::new(&node.ctx.data_dir).root().join(".trash");
    (0..2050).for_each(|id| fs::create_dir_all(directory.join(id.to_string())).unwrap());
    trash::remove_expired(&POLICY, &node.entries()).unwrap();
    let (listed, gaps) = node.list().await;
    assert_eq!((listed, gaps.omitted), (2048, 2));
}
