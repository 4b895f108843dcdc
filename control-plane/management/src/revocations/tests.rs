#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use trellis_apiserver::auth::secret_token::{SecretClaims, TOKEN_KEY, value_of};
use trellis_apiserver::auth::token::ObjectRef;
use trellis_apiserver::cluster_config::Registration;
use trellis_apiserver::keys::put;
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::encode;
use trellis_base::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, TYPE, annotation};
use trellis_model::{AnyObject, Typed as _};
use trellis_proto::pki;
use trellis_store::{SysWhen, When};

use super::*;

const NOW_MICROS: u64 = 1_800_000_000_000_000;
const REVOKED_ADMINISTRATOR: &str = r#"{"revoked_millis": 1, "keys": []}"#;
const ACTIVE_ADMINISTRATOR: &str = r#"{"revoked_millis": null, "keys": []}"#;

struct Cluster {
    store: Store,
    sealer: Sealer,
}

impl Cluster {
    fn new(uid: &str) -> Self {
        let cluster = Self { store: Store::default(), sealer: Sealer::new(pki::Key::generate()) };
        cluster.put(Resource::Namespace, json!({"metadata": {"name": "kube-system", "uid": uid}}));
        cluster
    }

    fn put(&self, kind: Resource, object: Value) {
        let object = AnyObject::decode(kind, object.to_string().as_bytes()).unwrap();
        let encoded = encode(&object, &self.sealer).unwrap();
        apply(&self.store, vec![Op::Put { key: encoded.key, when: When::Always, object: encoded.stored }]).unwrap();
    }

    fn delete(&self, kind: Resource, namespace: &str, name: &str) {
        apply(&self.store, vec![Op::Delete { key: key_of(kind, namespace, name), when: When::Always }]).unwrap();
    }

    fn record(&self, key: &str, value: &str) {
        apply(&self.store, vec![put(key, value.to_owned())]).unwrap();
    }

    fn read(&self, key: &str) -> Option<String> {
        self.store.sys_get(key).map(|record| String::from_utf8_lossy(&record.value).into_owned())
    }

    fn join(&self, name: &str, key: &str) {
        self.record(&names::registration(name), &json!({"keys": [key]}).to_string());
        self.put(Resource::Node, json!({"metadata": {"name": name}}));
    }

    fn remove_node(&self, name: &str) {
        self.delete(Resource::Node, "", name);
        apply(&self.store, names::freed(&self.store, name)).unwrap();
    }

    fn accepts(&self, node: &str, key: &str) -> bool {
        Registration::last(&self.store, node).is_none_or(|last| last.has(key))
    }

    fn bind(&self, name: &str, users: &[&str]) {
        let subjects: Vec<Value> = users.iter().map(|user| json!({"kind": "User", "name": user})).collect();
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"});
        let metadata = json!({"namespace": "shop", "name": name});
        self.put(Resource::RoleBinding, json!({"metadata": metadata, "roleRef": role, "subjects": subjects}));
    }

    /// A ServiceAccount, and a Secret of the same name with a token that ends in `signature`.
    fn account(&self, name: &str, uid: &str, signature: &str) {
        self.put(Resource::ServiceAccount, json!({"metadata": {"namespace": "shop", "name": name, "uid": uid}}));
        let claims = SecretClaims::new("shop", name, &ObjectRef { name: name.into(), uid: uid.into() });
        let payload = pki::base64(&serde_json::to_vec(&claims).unwrap());
        let payload = payload.trim_end_matches('=').replace('+', "-").replace('/', "_");
        let token = pki::base64(format!("header.{payload}.{signature}").as_bytes());
        let metadata =
            json!({"namespace": "shop", "name": name, "annotations": {ACCOUNT_NAME: name, ACCOUNT_UID: uid}});
        self.put(Resource::Secret, json!({"metadata": metadata, "type": TYPE, "data": {TOKEN_KEY: token}}));
    }

    fn account_uid(&self, name: &str) -> String {
        self.store.get(&key_of(Resource::ServiceAccount, "shop", name)).unwrap().object.index.uid.clone()
    }

    fn signature(&self, name: &str) -> String {
        let stored = self.store.get(&key_of(Resource::Secret, "shop", name)).unwrap();
        let secret = Secret::from_json(&self.sealer.open(&stored).unwrap()).unwrap();
        assert_eq!(annotation(&secret, ACCOUNT_UID), Some(self.account_uid(name).as_str()), "it would be deleted");
        String::from_utf8_lossy(value_of(&secret, TOKEN_KEY)).rsplit('.').next().unwrap().to_owned()
    }

    fn backup(&self) -> Store {
        let mut bytes = Vec::new();
        self.store.capture().write_to(&mut bytes).unwrap();
        let backup = Store::default();
        backup.replace(trellis_store::snapshot::read_from(&mut &bytes[..], backup.history_limits()).unwrap());
        backup
    }

    fn restore(&mut self, backup: &Store) -> RestoredAccess {
        self.restore_with(Revocations::of(&self.store, Extent::Complete), backup)
    }

    fn restore_with(&mut self, revocations: Revocations, backup: &Store) -> RestoredAccess {
        self.store = backup.renumbered(NOW_MICROS, self.store.revision());
        revocations.since(backup).carry_over(&self.store, &self.sealer).unwrap()
    }
}

#[test]
fn the_members_records_of_people_and_join_tokens_stay() {
    let mut cluster = Cluster::new("a");
    cluster.record(&names::revoked_user("twice"), "first key");
    cluster.record(&names::administrator("alice"), ACTIVE_ADMINISTRATOR);
    for id in ["used", "swept", "unused"] {
        cluster.record(&names::token(id), "unused");
    }
    let backup = cluster.backup();
    let changes = [
        (names::revoked_user("jane"), ""),
        (names::revoked_user("twice"), "second key"),
        (names::user("newcomer"), "1"),
        (names::administrator("alice"), REVOKED_ADMINISTRATOR),
        (names::locked_out("n9"), "{}"),
        (names::token("used"), "used"),
    ];
    changes.iter().for_each(|(key, value)| cluster.record(key, value));
    apply(&cluster.store, vec![Op::SysDelete { key: names::token("swept"), when: SysWhen::Always }]).unwrap();
    for _ in 0..2 {
        let access = cluster.restore(&backup);
        assert_eq!(access, RestoredAccess { kept_revocations: true, ..RestoredAccess::default() });
        for (key, value) in &changes {
            assert_eq!(cluster.read(key).as_deref(), Some(*value), "{key}");
        }
        assert_eq!(cluster.read(&names::token("swept")), None);
        assert_eq!(cluster.read(&names::token("unused")).as_deref(), Some("unused"));
    }
}

#[test]
fn replaced_and_removed_machines_stay_so() {
    let mut cluster = Cluster::new("a");
    for name in ["stays", "replaced", "removed"] {
        cluster.join(name, "old");
    }
    cluster.record(&names::replaceable("replaced"), "");
    let backup = cluster.backup();
    cluster.remove_node("replaced");
    cluster.join("replaced", "new");
    cluster.remove_node("removed");
    cluster.join("later", "new");

    let access = cluster.restore(&backup);
    assert!(cluster.accepts("stays", "old") && cluster.accepts("replaced", "new"));
    assert!(!cluster.accepts("replaced", "old") && !cluster.accepts("later", "old"));
    assert_eq!(Registration::read(&cluster.store, "later"), None, "the name is free");
    let replaceable: Vec<_> = cluster.store.sys_list(&names::replaceable("")).into_iter().map(|(key, _)| key).collect();
    assert_eq!(replaceable, [names::replaceable("removed")]);
    assert!(matches!(&access.readmitted[..], [only] if only.starts_with("node \"removed\"")), "{access:?}");
}

#[test]
fn a_newer_backup_keeps_its_own_revocations() {
    let mut cluster = Cluster::new("a");
    cluster.join("n4", "old");
    cluster.record(&names::revoked_user("jane"), "first key");
    let older = cluster.backup();
    cluster.join("n4", "new");
    cluster.record(&names::revoked_user("jane"), "");
    cluster.record(&names::revoked_user("joe"), "key");
    cluster.record(&names::administrator("alice"), REVOKED_ADMINISTRATOR);
    cluster.bind("team", &["joe"]);
    let newer = cluster.backup();

    cluster.restore_with(Revocations::default(), &older);
    cluster.record(&names::revoked_user("joe"), "");
    cluster.record(&names::administrator("alice"), ACTIVE_ADMINISTRATOR);
    cluster.restore(&newer);
    assert!(cluster.accepts("n4", "new") && !cluster.accepts("n4", "old"));
    for user in ["jane", "joe"] {
        assert_eq!(cluster.read(&names::revoked_user(user)).as_deref(), Some(""), "{user}");
    }
    assert_eq!(cluster.read(&names::administrator("alice")).as_deref(), Some(REVOKED_ADMINISTRATOR));

    let lagging = Revocations::of(&older, Extent::Complete);
    assert!(!cluster.restore_with(lagging, &newer).kept_revocations);
}

#[test]
fn deleted_accounts_and_secrets_return_without_their_tokens() {
    let mut cluster = Cluster::new("a");
    for name in ["kept", "deleted", "recreated", "no-secret", "owner"] {
        cluster.account(name, name, "old");
    }
    let owners = json!([{"apiVersion": "v1", "kind": "ServiceAccount", "name": "owner", "uid": "owner"}]);
    let metadata = json!({"namespace": "shop", "name": "owned", "ownerReferences": owners});
    cluster.put(Resource::ConfigMap, json!({"metadata": metadata}));
    cluster.bind("team", &["jane", "joe"]);
    let backup = cluster.backup();
    for name in ["deleted", "owner"] {
        cluster.delete(Resource::ServiceAccount, "shop", name);
    }
    cluster.delete(Resource::Secret, "shop", "no-secret");
    cluster.account("recreated", "another", "new");
    cluster.bind("team", &["joe"]);

    let access = cluster.restore(&backup);
    let signatures = ["kept", "deleted", "recreated", "no-secret"].map(|name| cluster.signature(name));
    assert_eq!(signatures, ["old", "", "new", ""]);
    assert_eq!(["kept", "recreated", "owner"].map(|name| cluster.account_uid(name)), ["kept", "another", "owner"]);
    assert_ne!(cluster.account_uid("deleted"), "deleted");
    assert_eq!(
        access.readmitted,
        ["user \"jane\", through RoleBinding shop/team", "the earlier tokens of ServiceAccount shop/owner"]
    );
}

#[test]
fn without_the_members_state_everyone_is_listed() {
    let mut cluster = Cluster::new("a");
    cluster.join("n1", "key");
    cluster.account("ci", "ci", "old");
    cluster.bind("team", &["bound", "revoked", "system:kube-scheduler"]);
    cluster.record(&names::user("jane"), &u64::MAX.to_string());
    cluster.record(&names::user("expired"), "1");
    cluster.record(&names::revoked_user("revoked"), "");
    cluster.record(&names::administrator("alice"), REVOKED_ADMINISTRATOR);
    cluster.record(&names::token("id"), "unused");
    let backup = cluster.backup();
    let other = Cluster::new("b");
    (0..10).for_each(|_| other.join("n1", "other"));

    for revocations in [Revocations::default(), Revocations::of(&other.store, Extent::Complete)] {
        let access = cluster.restore_with(revocations, &backup);
        assert!(!access.kept_revocations);
        assert_eq!(
            access.readmitted,
            [
                "administrator \"admin\"",
                "user \"bound\"",
                "user \"jane\"",
                "the token in Secret shop/ci",
                "node \"n1\""
            ]
        );
        assert!(cluster.accepts("n1", "key"));
        assert_eq!(cluster.read(&names::token("id")), None);
    }

    cluster.record(&names::revoked_user("jane"), "");
    let access = cluster.restore_with(Revocations::of(&cluster.store, Extent::Partial), &backup);
    assert!(!access.kept_revocations && !access.readmitted.contains(&"user \"jane\"".to_owned()), "{access:?}");
}

#[test]
fn a_member_with_peers_keeps_its_revocations_and_lists_everyone_else() {
    let mut cluster = Cluster::new("a");
    for member in ["n1", "n2"] {
        cluster.record(&names::member(member), "{}");
    }
    cluster.bind("staff", &["jane", "omar"]);
    cluster.record(&names::token("id"), "{}");
    let backup = cluster.backup();
    cluster.record(&names::revoked_user("jane"), "");

    let access = cluster.restore(&backup);
    assert!(!access.kept_revocations);
    assert!(access.readmitted.contains(&"user \"omar\"".to_owned()), "{access:?}");
    assert!(!access.readmitted.contains(&"user \"jane\"".to_owned()), "{access:?}");
    assert_eq!(cluster.read(&names::token("id")), None);
}

#[test]
fn a_narrowed_role_and_a_removed_login_provider_are_listed() {
    let mut cluster = Cluster::new("a");
    let role = |name: &str, resources: &[&str]| {
        let rule = json!({"apiGroups": [""], "resources": resources, "verbs": ["get"]});
        json!({"metadata": {"namespace": "shop", "name": name}, "rules": [rule]})
    };
    let issuer = |url| settings::update([(ISSUER_URL.name, url)]).unwrap();
    cluster.put(Resource::Role, role("narrowed", &["pods", "secrets"]));
    cluster.put(Resource::Role, role("unchanged", &["pods"]));
    apply(&cluster.store, issuer(Some("https://login.example"))).unwrap();
    let backup = cluster.backup();
    cluster.put(Resource::Role, role("narrowed", &["pods"]));
    apply(&cluster.store, issuer(None)).unwrap();

    let expected = [
        "the users of the OpenID Connect provider https://login.example",
        "whoever is bound to Role shop/narrowed, which has its earlier rules",
    ];
    assert_eq!(cluster.restore(&backup).readmitted, expected);
}
