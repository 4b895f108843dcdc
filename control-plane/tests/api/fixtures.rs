//! Data written by the release at feature level 1 (see `tests/fixtures/README.md`).

mod level_2;
mod level_3;
mod level_4;
mod site;
mod whole_member;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::{EntryPayload, RaftLogReader as _};
use serde_json::Value;
use tempfile::TempDir;
use trellis_apiserver::cluster_config::{ClusterConfig, MemberRecord, Registration};
use trellis_apiserver::names;
use trellis_apiserver::ops::Sealer;
use trellis_controllers::nodes::NodeRegistry;
use trellis_proto::client::Contexts;
use trellis_proto::node_config::{NodeConfig, Role};
use trellis_proto::pki::{self, CertificateAuthority};
use trellis_store::raft::disk::RealDisk;
use trellis_store::raft::{self, Consensus, Dialer, LogStore, Options, Tuning};
use trellis_store::{Command, HistoryLimits, Key, Store, WatchFilter, snapshot};
use trellis_test_support::files::copy_of;

/// The other members of the fixture's cluster do not exist.
#[derive(Debug)]
struct NoNetwork;

impl Dialer for NoNetwork {
    fn channel(&self, _: &str) -> Result<tonic::transport::Channel, String> {
        Err("no network".into())
    }
}

fn fixture(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/level-1").join(path)
}

fn kek() -> pki::Key {
    pki::Key::from_hex(&std::fs::read_to_string(fixture("etc/keys/kek")).unwrap()).unwrap()
}

async fn start(dir: &TempDir) -> Consensus {
    let options = Options {
        id: 2,
        cluster_name: "fixtures".into(),
        data_dir: dir.path().to_owned(),
        disk: Arc::new(RealDisk),
        dialer: Arc::new(NoNetwork),
        hooks: Arc::new(NodeRegistry::new()),
        tuning: Tuning::default(),
    };
    let (consensus, _) = raft::start(options, Store::default()).await.unwrap();
    crate::bed::eventually("the membership is loaded", || async { consensus.members().len() == 3 }).await;
    consensus
}

fn object(store: &Store, group: &str, kind: &str, name: &str) -> Option<Value> {
    let stored = store.get(&Key::new(group, kind, "shop", name))?;
    assert_eq!(stored.object.sealed, kind == "Secret");
    let json = Sealer::new(kek()).json_at(&stored, stored.revision).unwrap();
    let object: Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(object["metadata"]["resourceVersion"], stored.revision.to_string());
    Some(object)
}

/// What was written before the snapshot was taken.
fn assert_initial_state(consensus: &Consensus) {
    let voters = consensus.members().into_iter().filter(|m| m.voter).map(|m| m.member.to_string());
    let expected = ["1 (n1, 172.30.0.11:2380)", "2 (n3, 172.30.0.13:2380)", "3 (n2, 172.30.0.12:2380)"];
    assert_eq!(voters.collect::<Vec<_>>(), expected);

    let store = consensus.store();
    assert_eq!(store.feature_level(), 1);
    assert_eq!(object(store, "", "ConfigMap", "settings").unwrap()["data"]["color"], "blue");
    assert_eq!(object(store, "", "Secret", "login").unwrap()["data"]["password"], pki::base64(b"in-the-snapshot"));
    assert_eq!(
        object(store, "networking.k8s.io", "NetworkPolicy", "web").unwrap()["spec"]["policyTypes"][0],
        "Ingress"
    );
    let deployment = object(store, "apps", "Deployment", "web").unwrap();
    let replica_sets = store.by_owner(deployment["metadata"]["uid"].as_str().unwrap());
    let pods = store.by_owner(&replica_sets[0].object.index.uid);
    assert_eq!(pods.len(), 1);
    assert_eq!(store.by_field(("", "Pod"), "spec.nodeName", "n3"), pods);
    let history = store.watch(WatchFilter::kind(("", "Namespace")), 0).unwrap().poll().unwrap();
    let created: BTreeSet<_> = history.events.iter().map(|e| e.key().unwrap().name.as_str()).collect();
    assert_eq!(created, BTreeSet::from(["default", "kube-system", "shop"]));

    let config = ClusterConfig::read(store).unwrap();
    assert_eq!((&*config.cluster_name, &*config.service_cidr), ("fixtures", "10.96.0.0/16"));
    let record: MemberRecord = serde_json::from_slice(&store.sys_get(&names::member("n3")).unwrap().value).unwrap();
    assert_eq!((record.id, &*record.api_address), (2, "172.30.0.13:6443"));
    assert_eq!(Registration::read(store, "n3").unwrap().keys.len(), 2);
    let ca = &Contexts::load(&fixture("etc/contexts.json")).unwrap().contexts["fixtures"].ca;
    CertificateAuthority::open(ca, &store.sys_get(names::CA_KEY).unwrap().value, &kek()).unwrap();
}

#[tokio::test]
async fn a_released_log_replays() {
    let dir = copy_of(&fixture("raft-before-snapshot"));
    let consensus = start(&dir).await;
    assert_initial_state(&consensus);
    assert!(object(consensus.store(), "", "ConfigMap", "deleted-later").is_some());
    consensus.shutdown().await;
}

#[tokio::test]
async fn a_released_snapshot_and_the_log_after_it_open() {
    let dir = copy_of(&fixture("control-plane/raft"));
    let consensus = start(&dir).await;
    assert_initial_state(&consensus);
    assert_eq!(consensus.stats().snapshot_index, Some(0x5d));
    assert_eq!(object(consensus.store(), "", "Secret", "token").unwrap()["data"]["value"], pki::base64(b"in-the-log"));
    assert_eq!(object(consensus.store(), "", "ConfigMap", "deleted-later"), None);
    consensus.shutdown().await;
}

/// During an upgrade, the released members read what this release writes.
#[tokio::test]
async fn commands_and_snapshots_are_written_byte_for_byte_as_released() {
    let snapshot = fixture("control-plane/raft/snapshots/000000000000005d-0000000000000001.snap");
    assert_encoded_as_released(&fixture("raft-before-snapshot/log"), &snapshot).await;
}

async fn assert_encoded_as_released(log: &Path, snapshot: &Path) {
    let dir = copy_of(log);
    let mut log = LogStore::open(Arc::new(RealDisk), dir.path(), &Tuning::default()).unwrap();
    let mut commands = 0;
    for entry in log.try_get_log_entries(0..1_000).await.unwrap() {
        if let EntryPayload::Normal(payload) = entry.payload {
            assert_eq!(Command::decode(&payload.0).unwrap().encode().unwrap(), payload.0);
            commands += 1;
        }
    }
    assert!(commands > 20, "{commands} commands");

    let file = std::fs::read(snapshot).unwrap();
    let released = &file[file.windows(8).position(|w| w == b"TRLSTORE").unwrap()..];
    let store = Store::default();
    store.replace(snapshot::read_from(&mut &*released, HistoryLimits::default()).unwrap());
    let mut written = Vec::new();
    store.capture().write_to(&mut written).unwrap();
    assert!(written == released, "the snapshot format has changed");
}

#[test]
fn a_released_node_configuration_and_contexts_open() {
    let node = NodeConfig::load(&fixture("etc")).unwrap();
    assert_eq!((&*node.node_name, &*node.cluster_name), ("n3", "fixtures"));
    assert_eq!(node.advertise_address.to_string(), "172.30.0.13");
    assert_eq!(node.roles, [Role::ControlPlane, Role::Worker]);
    assert_eq!(node.members.iter().map(|m| (m.id, &*m.name)).collect::<Vec<_>>(), [(1, "n1"), (2, "n3"), (3, "n2")]);
    assert_eq!(node.api_unix_socket.as_deref(), Some(Path::new("/run/trellis/api.sock")));
    assert!(node.labels.contains_key("node-role.kubernetes.io/control-plane"));

    trellis_proto::tls::install_crypto();
    let contexts = Contexts::load(&fixture("etc/contexts.json")).unwrap();
    let context = &contexts.contexts[&contexts.current];
    assert_eq!((context.endpoints.len(), &*context.namespace), (4, "default"));
    trellis_proto::tls::Credentials::from_pem(&context.ca, &context.certificate, &context.key).unwrap();
}
