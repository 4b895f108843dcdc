//! Restores into a store without controllers.
#![allow(clippy::unwrap_used)]

mod completeness;
mod copies;
mod helm;
mod pauses;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use trellis_apiserver::auth::secret_token::SecretClaims;
use trellis_apiserver::auth::token::ObjectRef;
use trellis_apiserver::ops::encode::{decode, encode};
use trellis_apiserver::ops::{InMemory, Sealer};
use trellis_model::backup::RESTORE_PENDING;
use trellis_model::batch::TRACKING_FINALIZER;
use trellis_model::{merge, storage};
use trellis_proto::pki::Key;
use trellis_store::Command;

use super::*;

const CLAIM: Resource = Resource::PersistentVolumeClaim;
const VOLUME: Resource = Resource::PersistentVolume;
const PAST: &str = "2020-01-01T00:00:00Z";

/// With the Ready nodes n1 and n2, and an encryption key of its own.
struct Cluster(Ops);

struct Backup {
    snapshot: Bytes,
    options: NamespaceRestoreOptions,
    copy_name: Option<String>,
}

impl Cluster {
    fn empty() -> Self {
        let cluster = Self(Ops::new(Arc::new(InMemory::new()), Sealer::new(Key::generate())));
        cluster.apply(Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL));
        for node in ["n1", "n2"] {
            cluster.put(Resource::Node, node, json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
        }
        cluster
    }

    fn with_shop() -> Self {
        let cluster = Self::empty();
        cluster.put(Resource::Namespace, "shop", json!({}));
        cluster
    }

    fn apply(&self, op: Op) {
        let mut ops = vec![op];
        restored_services::record_allocations(self.0.admission(), self.0.store(), &mut ops).unwrap();
        assert!(self.0.store().apply_commands(vec![(1, Command::new(0, ops))])[0].done().is_some());
    }

    fn key(kind: Resource, name: &str) -> trellis_store::Key {
        key_of(kind, if kind.is_custom() || kind.namespaced() { "shop" } else { "" }, name)
    }

    /// Null if it does not exist.
    fn get(&self, kind: Resource, name: &str) -> Value {
        let stored = self.0.store().get(&Self::key(kind, name));
        stored.map_or(Value::Null, |stored| decode(&stored, self.0.admission().sealer()).unwrap().to_value())
    }

    /// Patches an object, or creates it with its name as the UID.
    fn put(&self, kind: Resource, name: &str, patch: Value) {
        let mut value = self.get(kind, name);
        if value.is_null() {
            value = json!({"metadata": {"name": name, "uid": name, "namespace": Self::key(kind, name).namespace}});
        }
        merge::rfc7386(&mut value, &patch);
        let mut object = AnyObject::decode(kind, value.to_string().as_bytes()).unwrap();
        object.meta_mut().resource_version = None;
        let encoded = encode(&object, self.0.admission().sealer()).unwrap();
        self.apply(Op::Put { key: encoded.key, when: When::Always, object: encoded.stored });
    }

    fn delete(&self, kind: Resource, name: &str) {
        self.apply(Op::Delete { key: Self::key(kind, name), when: When::Always });
    }

    /// A claim that is bound to the volume `pv-UID` on n1.
    fn claim(&self, name: &str, uid: &str) {
        let volume = format!("pv-{uid}");
        self.put(CLAIM, name, json!({"metadata": {"uid": uid}, "spec": {"volumeName": volume}}));
        let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n1"});
        let object = json!({"metadata": {"annotations": annotations},
            "spec": {"persistentVolumeReclaimPolicy": "Delete", "local": {"path": storage::provisioned_path(&volume)},
                "claimRef": {"namespace": "shop", "name": name, "uid": uid}},
            "status": {"phase": "Bound", "reason": storage::DIRECTORY_CREATED}});
        self.put(VOLUME, &volume, object);
    }

    fn pod(&self, name: &str, phase: &str, patch: Value) {
        let pod = json!({"spec": {"nodeName": "n1", "containers": []}, "status": {"phase": phase}});
        self.put(Resource::Pod, name, pod);
        self.put(Resource::Pod, name, patch);
    }

    fn backup(&self, archives: &[&str]) -> Backup {
        let mut snapshot = Vec::new();
        self.0.store().capture().without_history().write_to(&mut snapshot).unwrap();
        let options = NamespaceRestoreOptions {
            namespace: "shop".into(),
            key_encryption_key: self.0.admission().sealer().key().to_hex().to_string(),
            archives: archives.iter().map(|name| (*name).to_owned()).collect(),
            ..NamespaceRestoreOptions::default()
        };
        Backup { snapshot: snapshot.into(), options, copy_name: None }
    }

    async fn step(&self, backup: &Backup, step: Step) -> Result<NamespaceRestorePlan, ApiError> {
        Ok(self.reply(backup, step).await?.plan.unwrap())
    }

    async fn reply(&self, backup: &Backup, step: Step) -> Result<RunNamespaceRestoreReply, ApiError> {
        let options = NamespaceRestoreOptions { step: step.into(), ..backup.options.clone() };
        restore(&self.0, options, backup.copy_name.clone(), futures::stream::iter([Ok(backup.snapshot.clone())])).await
    }

    /// Up to where the Pods terminate.
    async fn replace(&self, backup: &mut Backup) -> NamespaceRestorePlan {
        let claims = self.step(backup, Step::CreateVolumes).await.unwrap().claims.into_iter();
        backup.options.staged_volumes = claims.filter(|c| c.data() == Data::Restored).map(|c| c.volume).collect();
        let plan = self.step(backup, Step::ReplaceObjects).await.unwrap();
        assert_eq!(plan.blockers, [""; 0]);
        plan
    }

    /// Every step must refuse with `why`, and write nothing.
    async fn assert_refused(&self, backup: &Backup, why: &str) {
        let revision = self.0.store().revision();
        for step in [Step::Plan, Step::CreateVolumes, Step::ReplaceObjects] {
            let said = self.step(backup, step).await.map_or_else(|e| e.to_string(), |plan| plan.blockers.concat());
            assert!(said.contains(why), "{said:?} lacks {why:?}");
        }
        assert_eq!(self.0.store().revision(), revision);
    }
}

fn owned_by(kind: Resource, name: &str) -> Value {
    let owner =
        json!({"apiVersion": kind.api_version(), "kind": kind.name(), "name": name, "uid": name, "controller": true});
    json!({"metadata": {"ownerReferences": [owner]}})
}

/// In base64, and without a valid signature.
fn issued_token() -> String {
    let account = ObjectRef { name: "robot".into(), uid: "robot".into() };
    let claims = serde_json::to_vec(&SecretClaims::new("shop", "robot", &account)).unwrap();
    STANDARD.encode(format!("header.{}.signature", URL_SAFE_NO_PAD.encode(claims)))
}

fn token_secret(token: &str) -> Value {
    json!({"type": "kubernetes.io/service-account-token", "data": {"token": token}})
}

fn owner_uid(object: &Value) -> &Value {
    &object["metadata"]["ownerReferences"][0]["uid"]
}

fn changes(plan: &NamespaceRestorePlan) -> Vec<String> {
    plan.changes.iter().map(|change| format!("{:?} {}", change.action(), change.name)).collect()
}

#[tokio::test]
async fn objects_return_with_their_owners_under_another_key() {
    let old = Cluster::with_shop();
    old.put(Resource::Secret, "password", json!({"data": {"a": "b2xk"}}));
    old.put(Resource::Deployment, "web", json!({}));
    old.put(Resource::ReplicaSet, "web-1", owned_by(Resource::Deployment, "web"));
    old.pod("web-1-a", "Running", owned_by(Resource::ReplicaSet, "web-1"));
    old.put(Resource::Deployment, "going", json!({"metadata": {"deletionTimestamp": PAST}}));
    old.put(Resource::ReplicaSet, "going-1", owned_by(Resource::Deployment, "going"));
    old.put(Resource::ConfigMap, "kube-root-ca.crt", json!({}));
    old.put(Resource::ConfigMap, "foreign", json!({"metadata": {"namespace": "other"}}));
    old.put(Resource::ClusterRole, "gone", json!({}));
    old.put(Resource::ConfigMap, "orphan", owned_by(Resource::ClusterRole, "gone"));
    let (mut backup, new) = (old.backup(&[]), Cluster::empty());

    let plan = new.replace(&mut backup).await;
    assert_eq!(changes(&plan), ["Create shop", "Create orphan", "Create password", "Create web-1", "Create web"]);
    assert_eq!(new.get(Resource::Secret, "password")["data"]["a"], "b2xk");
    assert_eq!(
        *owner_uid(&new.get(Resource::ReplicaSet, "web-1")),
        new.get(Resource::Deployment, "web")["metadata"]["uid"]
    );
    assert!(owner_uid(&new.get(Resource::ConfigMap, "orphan")).is_null());

    let revision = new.0.store().revision();
    assert_eq!(new.replace(&mut backup).await.unchanged_objects, 4);
    assert_eq!(new.0.store().revision(), revision + 1, "only the Namespace's pause is written");
}

#[tokio::test]
async fn a_newer_namespace_of_the_same_name_gets_the_backups_uid() {
    let cluster = Cluster::with_shop();
    let mut backup = cluster.backup(&[]);
    cluster.put(Resource::Namespace, "shop", json!({"metadata": {"uid": "newer"}}));
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": "shop", "uid": "newer"});
    cluster.put(Resource::ClusterRole, "owned", json!({"metadata": {"ownerReferences": [owner]}}));
    cluster.assert_refused(&backup, "ClusterRole owned would be deleted").await;

    cluster.delete(Resource::ClusterRole, "owned");
    assert!(cluster.replace(&mut backup).await.warnings.concat().contains("its present trash"));
    assert_eq!(cluster.get(Resource::Namespace, "shop")["metadata"]["uid"], "shop");
    assert_eq!(cluster.replace(&mut backup).await.warnings, [""; 0]);
}

#[tokio::test]
async fn mapping_an_unknown_node_gets_a_warning() {
    let cluster = Cluster::with_shop();
    let mut backup = cluster.backup(&[]);
    cluster.delete(Resource::Node, "n1");
    backup.options.node_map.extend(["n1", "n9"].map(|old| (old.to_owned(), "n2".to_owned())));
    let warnings = cluster.step(&backup, Step::Plan).await.unwrap().warnings;
    assert!(matches!(&warnings[..], [one] if one.contains("\"n9\"")), "{warnings:?}");
}

#[tokio::test]
async fn the_plan_names_whoever_gets_access_back() {
    let cluster = Cluster::with_shop();
    let binding = |users: &[&str]| {
        let subjects: Vec<_> = users.iter().map(|name| json!({"kind": "User", "name": name})).collect();
        json!({"roleRef": {"kind": "Role", "name": "reader"}, "subjects": subjects})
    };
    cluster.put(Resource::Role, "reader", json!({"rules": [{"verbs": ["get"], "resources": ["secrets"]}]}));
    cluster.put(Resource::RoleBinding, "team", binding(&["jane", "kim"]));
    cluster.put(Resource::ServiceAccount, "robot", json!({}));
    let backup = cluster.backup(&[]);
    assert_eq!(cluster.step(&backup, Step::Plan).await.unwrap().warnings, [""; 0]);

    cluster.put(Resource::Role, "reader", json!({"rules": []}));
    cluster.put(Resource::RoleBinding, "team", binding(&["kim"]));
    cluster.delete(Resource::ServiceAccount, "robot");
    let mut warnings = cluster.step(&backup, Step::Plan).await.unwrap().warnings;
    warnings.sort();
    let expected = [
        "the restore gives access to the unexpired tokens of the deleted ServiceAccount robot",
        "the restore gives access to user \"jane\", through RoleBinding team",
        "the restore gives access to whoever is bound to Role reader, which has its earlier rules",
    ];
    assert_eq!(warnings, expected);
}

#[tokio::test]
async fn a_service_account_token_is_not_put_back() {
    let (cluster, secret) = (Cluster::with_shop(), Resource::Secret);
    cluster.put(secret, "robot", token_secret(&issued_token()));
    cluster.put(secret, "supplied", token_secret("b2xk"));
    let mut backup = cluster.backup(&[]);
    cluster.put(secret, "robot", json!({"data": {"token": "bmV3"}}));
    assert_eq!(cluster.replace(&mut backup).await.changes, []);
    cluster.delete(secret, "robot");
    cluster.delete(secret, "supplied");
    let plan = cluster.replace(&mut backup).await;
    assert_eq!(changes(&plan), ["Create robot", "Create supplied"]);
    assert_eq!(cluster.get(secret, "supplied")["data"]["token"], "b2xk", "it may be the only copy");
    assert!(plan.warnings.concat().contains("Secret robot gets a new token"), "{:?}", plan.warnings);
    assert!(cluster.get(secret, "robot")["data"]["token"].is_null());
}

#[tokio::test]
async fn newer_objects_go_and_newer_data_is_retained() {
    let cluster = Cluster::with_shop();
    cluster.put(Resource::ConfigMap, "settings", json!({"data": {"a": "old"}}));
    cluster.claim("db", "first");
    let mut backup = cluster.backup(&["pv-first"]);
    cluster.put(Resource::ConfigMap, "settings", json!({"data": {"a": "new"}, "immutable": true}));
    cluster.put(Resource::ResourceQuota, "quota", json!({"spec": {"hard": {"configmaps": "0"}}}));
    cluster.delete(VOLUME, "pv-first");
    cluster.claim("db", "second");
    cluster.claim("logs", "logs");
    cluster.claim("of-a-pod", "of-a-pod");
    cluster.put(CLAIM, "of-a-pod", owned_by(Resource::Pod, "newer"));

    let plan = cluster.replace(&mut backup).await;
    assert_eq!(changes(&plan), ["Replace db", "Replace settings", "Delete logs", "Delete quota"]);
    assert_eq!(cluster.get(Resource::ConfigMap, "settings")["data"]["a"], "old");
    let policy = |name| cluster.get(VOLUME, name)["spec"]["persistentVolumeReclaimPolicy"].clone();
    assert_eq!(
        ["pv-first", "pv-second", "pv-logs", "pv-of-a-pod"].map(policy),
        ["Delete", "Retain", "Retain", "Retain"]
    );
    assert_eq!(cluster.get(VOLUME, "pv-first")["metadata"]["annotations"][RESTORE_PENDING], "true");
}

#[tokio::test]
async fn a_volume_that_is_not_the_claims_any_more_is_never_written() {
    for change in [
        json!({"spec": {"claimRef": {"namespace": "other", "uid": "other"}}}),
        json!({"spec": {"claimRef": null}, "status": {"phase": "Available"}}),
        json!({"status": {"phase": "Released"}}),
        json!({"status": {"phase": "Released", "reason": storage::DIRECTORY_DELETING}}),
    ] {
        let cluster = Cluster::with_shop();
        cluster.claim("db", "db");
        let mut backup = cluster.backup(&["pv-db"]);
        cluster.delete(CLAIM, "db");
        cluster.put(VOLUME, "pv-db", change);
        let before = cluster.get(VOLUME, "pv-db");
        for _ in 0..2 {
            assert_eq!(cluster.replace(&mut backup).await.claims[0].volume, "pvc-db-restored-1");
        }
        assert_eq!(cluster.get(VOLUME, "pv-db"), before);
        assert_ne!(cluster.get(VOLUME, "pvc-db-restored-1")["spec"]["local"], before["spec"]["local"]);
        assert_eq!(cluster.get(CLAIM, "db")["spec"]["volumeName"], "pvc-db-restored-1");
    }
}

#[tokio::test]
async fn a_volume_keeps_its_present_node_and_size() {
    let cluster = Cluster::with_shop();
    cluster.claim("db", "db");
    let mut backup = cluster.backup(&["pv-db"]);
    cluster.put(VOLUME, "pv-db", json!({"metadata": {"annotations": {storage::SELECTED_NODE: "n2"}}}));
    cluster.put(CLAIM, "db", json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}}));
    assert_eq!(cluster.replace(&mut backup).await.claims[0].node, "n2");
    assert_eq!(cluster.get(CLAIM, "db")["spec"]["resources"]["requests"]["storage"], "2Gi");

    cluster.delete(Resource::Node, "n2");
    cluster.assert_refused(&backup, "--map-node n2=NODE").await;
    backup.options.node_map.insert("n2".into(), "n1".into());
    assert_eq!(cluster.replace(&mut backup).await.claims[0].node, "n1");
}

#[tokio::test]
async fn claims_without_an_archive_are_reported_by_every_run() {
    let cluster = Cluster::with_shop();
    ["csi", "deleted", "kept", "recreated"].into_iter().for_each(|name| cluster.claim(name, name));
    let csi = json!({"metadata": {"annotations": {storage::PROVISIONED_BY: "csi.example.com"}},
        "spec": {"local": null, "csi": {"driver": "csi.example.com", "volumeHandle": "1"}}});
    cluster.put(VOLUME, "pv-csi", csi);
    let mut backup = cluster.backup(&[]);
    for name in ["csi", "deleted", "recreated"] {
        cluster.delete(CLAIM, name);
        cluster.delete(VOLUME, &format!("pv-{name}"));
    }
    cluster.claim("recreated", "again");
    for _ in 0..2 {
        let plan = cluster.replace(&mut backup).await;
        let found: Vec<_> = plan.claims.iter().map(|claim| (claim.data(), claim.volume.as_str())).collect();
        let (lost, current) = (Data::Lost, Data::Current);
        assert_eq!(found, [(lost, ""), (lost, "pv-deleted"), (current, "pv-kept"), (current, "pv-again")]);
        assert_eq!(cluster.get(VOLUME, "pv-deleted")["spec"]["persistentVolumeReclaimPolicy"], "Retain");
    }
}

#[tokio::test]
async fn services_get_their_addresses_back_unless_another_namespace_has_them() {
    let service = |number: u16| {
        json!({"spec": {"type": "NodePort", "clusterIP": format!("10.96.0.{number}"),
            "ports": [{"port": 80, "nodePort": 30_000 + number}]}})
    };
    let (old, new) = (Cluster::with_shop(), Cluster::with_shop());
    for (name, number) in [("a", 21), ("b", 22), ("c", 23)] {
        old.put(Resource::Service, name, service(number));
    }
    new.put(Resource::Service, "a", service(22));
    new.put(Resource::Service, "b", service(21));
    let mut foreign = service(23);
    foreign["metadata"] = json!({"namespace": "other"});
    new.put(Resource::Service, "foreign", foreign);
    let mut backup = old.backup(&[]);

    assert_eq!(new.replace(&mut backup).await.warnings.len(), 2);
    assert_eq!(new.get(Resource::Service, "a")["spec"], service(21)["spec"]);
    let holder = |port: &Value| new.0.store().sys_get(&format!("allocations/node-port/{port}")).unwrap().value;
    assert_eq!(holder(&30_022.into()), "shop/b");
    assert_eq!(holder(&30_023.into()), "other/foreign");
    assert_eq!(holder(&new.get(Resource::Service, "c")["spec"]["ports"][0]["nodePort"]), "shop/c");
    assert_eq!(new.replace(&mut backup).await.changes, []);
}

#[tokio::test]
async fn running_pods_are_replaced_and_finished_work_is_not_repeated() {
    let cluster = Cluster::with_shop();
    let complete = json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}});
    cluster.put(Resource::Job, "before", complete.clone());
    cluster.put(Resource::Job, "since", json!({}));
    cluster.put(Resource::Job, "busy", json!({}));
    cluster.pod("busy-a", "Running", owned_by(Resource::Job, "busy"));
    cluster.put(Resource::Pod, "busy-a", json!({"metadata": {"finalizers": [TRACKING_FINALIZER]}}));
    cluster.pod("done", "Succeeded", json!({}));
    cluster.pod("bare", "Running", json!({}));
    cluster.claim("bare-scratch", "scratch");
    cluster.put(CLAIM, "bare-scratch", owned_by(Resource::Pod, "bare"));
    let mut backup = cluster.backup(&["pv-scratch"]);
    cluster.delete(Resource::Job, "before");
    cluster.delete(Resource::Pod, "done");
    cluster.put(Resource::Job, "since", complete.clone());

    assert_eq!(cluster.replace(&mut backup).await.stopping_pods.len(), 2);
    for job in ["before", "since"] {
        assert_eq!(cluster.get(Resource::Job, job)["status"], complete["status"]);
    }
    assert!(cluster.get(Resource::Pod, "busy-a")["metadata"]["finalizers"].is_null(), "it would count as a failure");
    assert!(owner_uid(&cluster.get(CLAIM, "bare-scratch")).is_null(), "it would be deleted with the old Pod");
    assert_eq!(cluster.step(&backup, Step::CreatePods).await.unwrap().blockers, ["Pod bare is still terminating"]);

    cluster.delete(Resource::Pod, "bare");
    cluster.step(&backup, Step::CreatePods).await.unwrap();
    let [bare, done] = ["bare", "done"].map(|name| cluster.get(Resource::Pod, name));
    assert_eq!([&bare["status"]["phase"], &done["status"]["phase"]], ["Pending", "Succeeded"]);
    assert_ne!(bare["metadata"]["uid"], "bare");
    assert_eq!(*owner_uid(&cluster.get(CLAIM, "bare-scratch")), bare["metadata"]["uid"]);
}

#[tokio::test]
async fn a_definition_is_created_but_never_changed() {
    let (crd, name) = (Resource::CustomResourceDefinition, "widgets.example.com");
    let definition = |version: &str| {
        json!({"spec": {"group": "example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
            "versions": [{"name": version, "served": true, "storage": true}]}})
    };
    let (old, new) = (Cluster::with_shop(), Cluster::with_shop());
    let widget = Resource::of_stored("example.com", "Widget").unwrap();
    old.put(crd, name, definition("v1"));
    old.put(widget, "one", json!({"apiVersion": "example.com/v1", "status": {"primary": "a"}}));
    let mut backup = old.backup(&[]);
    assert_eq!(changes(&new.replace(&mut backup).await), ["Create widgets.example.com", "Create one"]);
    assert_eq!(new.get(widget, "one")["status"]["primary"], "a");
    new.put(crd, name, definition("v2"));
    new.assert_refused(&backup, "no longer has version v1").await;
}

#[tokio::test]
async fn no_transaction_of_a_large_namespace_leaves_an_owner_missing() {
    let (old, new) = (Cluster::with_shop(), Cluster::empty());
    old.put(Resource::StatefulSet, "set", json!({}));
    old.claim("db", "db");
    old.put(CLAIM, "db", owned_by(Resource::StatefulSet, "set"));
    for number in 0..trellis_store::MAX_TRANSACTION_OPS {
        old.put(Resource::ConfigMap, &format!("c{number}"), json!({}));
    }
    new.replace(&mut old.backup(&["pv-db"])).await;
    let stored = |kind, name| new.0.store().get(&Cluster::key(kind, name)).unwrap();
    let (claim, set) = (stored(CLAIM, "db"), stored(Resource::StatefulSet, "set"));
    assert!(claim.create_revision < set.create_revision && set.create_revision < claim.revision);
    assert_eq!(claim.object.index.owners, ["set"]);
}

#[tokio::test]
async fn a_refused_restore_changes_nothing() {
    let cluster = Cluster::with_shop();
    for (namespace, why) in [
        ("shpo", "no Namespace \"shpo\"; it has shop"),
        ("kube-system", "system Namespace"),
        ("", "invalid Namespace name"),
    ] {
        let mut backup = cluster.backup(&[]);
        backup.options.namespace = namespace.into();
        cluster.assert_refused(&backup, why).await;
    }
    let mut truncated = cluster.backup(&[]);
    truncated.snapshot.truncate(truncated.snapshot.len() - 1);
    cluster.assert_refused(&truncated, "cannot read the backup's objects").await;

    cluster.pod("bare", "Running", json!({}));
    let backup = cluster.backup(&[]);
    cluster.put(Resource::Node, "n1", json!({"status": null}));
    cluster.assert_refused(&backup, "Pod bare cannot be stopped").await;
    cluster.put(Resource::Namespace, "shop", json!({"metadata": {"deletionTimestamp": PAST}}));
    cluster.assert_refused(&backup, "is terminating").await;
    cluster.assert_refused(&cluster.backup(&[]), "use an earlier backup").await;
}

/// See `tests/fixtures/README.md`.
#[tokio::test]
async fn every_namespace_of_a_released_backup_restores() {
    for file in [
        "level-2/cluster.backup",
        "level-3/cluster.backup",
        "level-3/volumes.backup",
        "level-4/volumes.backup",
        "level-5/volumes.backup",
        "level-6/volumes.backup",
        "level-7/volumes.backup",
        "level-8/volumes.backup",
        "level-9/volumes.backup",
    ] {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures").join(file);
        let intact = trellis_backup::format::Intact::check(std::fs::File::open(path).unwrap()).unwrap();
        let (contents, mut reader) = intact.unlock(b"fixture passphrase").unwrap();
        let (mut snapshot, saved) = (Vec::new(), Store::default());
        let cluster = Cluster::empty();
        reader.copy_snapshot(&mut snapshot).unwrap();
        saved.replace(trellis_store::snapshot::read_from(&mut &snapshot[..], saved.history_limits()).unwrap());
        let keys = |store: &Store, kind: &str| -> Vec<_> {
            let keys = store.list(("", kind), None, None, 0, None).unwrap().items.into_iter().map(|o| o.key.clone());
            keys.filter(|key| !key.namespace.starts_with("kube-") && !key.name.starts_with("kube-")).collect()
        };
        let mut backup =
            Backup { snapshot: snapshot.into(), options: NamespaceRestoreOptions::default(), copy_name: None };
        backup.options.key_encryption_key.clone_from(&contents.manifest.key_encryption_key);
        for namespace in keys(&saved, "Namespace") {
            backup.options.namespace = namespace.name;
            cluster.replace(&mut backup).await;
        }
        for kind in ["Namespace", "Secret", "ConfigMap", "PersistentVolumeClaim"] {
            assert_eq!(keys(cluster.0.store(), kind), keys(&saved, kind), "{file}");
        }
    }
}

#[tokio::test]
async fn a_cordoned_node_and_a_claim_with_only_newer_data_block_the_restore() {
    let cluster = Cluster::with_shop();
    cluster.claim("first", "first");
    cluster.put(CLAIM, "second", json!({"spec": {}}));
    let backup = cluster.backup(&["pv-first"]);
    cluster.put(Resource::Node, "n1", json!({"spec": {"unschedulable": true}}));
    cluster.assert_refused(&backup, "trellis uncordon n1").await;
    cluster.put(Resource::Node, "n1", json!({"spec": {"unschedulable": false}}));
    cluster.claim("second", "second");
    cluster.assert_refused(&backup, "claim second was first used after the backup").await;
}

#[tokio::test]
async fn a_controllers_pod_returns_with_the_data_of_its_ephemeral_volume() {
    for kind in [Resource::ReplicaSet, Resource::DaemonSet, Resource::Job] {
        let cluster = Cluster::with_shop();
        cluster.put(kind, "web", json!({}));
        cluster.pod("web-a", "Running", owned_by(kind, "web"));
        cluster.put(Resource::Pod, "web-a", json!({"spec": {"volumes": [{"name": "cache", "ephemeral": {}}]}}));
        cluster.claim("web-a-cache", "cache");
        cluster.put(CLAIM, "web-a-cache", owned_by(Resource::Pod, "web-a"));
        assert_eq!(cluster.step(&cluster.backup(&[]), Step::Plan).await.unwrap().claims, []);

        let mut backup = cluster.backup(&["pv-cache"]);
        assert_eq!(cluster.replace(&mut backup).await.claims[0].data(), Data::Restored);
        cluster.delete(Resource::Pod, "web-a");
        cluster.pod("web-b", "Running", owned_by(kind, "web"));
        cluster.step(&backup, Step::CreatePods).await.unwrap();
        let restored = cluster.get(Resource::Pod, "web-a");
        assert_eq!(owner_uid(&restored), "web");
        assert_eq!(*owner_uid(&cluster.get(CLAIM, "web-a-cache")), restored["metadata"]["uid"]);
        assert!(cluster.get(Resource::Pod, "web-b")["metadata"]["deletionTimestamp"].is_string());
    }
}
