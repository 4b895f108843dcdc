//! Keys of the system keyspace that the API owns.
//!
//! | key | value |
//! |---|---|
//! | `cluster/config` | [`ClusterConfig`](crate::cluster_config::ClusterConfig), JSON |
//! | `cluster/ca-key` | the CA's key, sealed |
//! | `cluster/token-keys` | the keys that sign ServiceAccount tokens, JSON, sealed |
//! | `cluster/keys` | [`KeyState`](crate::keys::KeyState), JSON |
//! | `cluster/next-ca-key` | during a CA rotation, the new CA's key, sealed |
//! | `cluster/front-proxy-ca` | the front-proxy CA and its sealed key, JSON |
//! | `cluster/gossip-keys` | after a rotation, the gossip keys, sealed |
//! | `cluster/previous-encryption-key` | during its rotation, the old encryption key, sealed with the new one |
//! | `key-reports/<role>:<name>` | which generation of `cluster/keys` a daemon has applied, JSON |
//! | `tokens/<id>` | a join token's hash, expiry and use, JSON |
//! | `names/<node>` | a node name that was joined with, and the machine's keys, JSON |
//! | `departed/<node>` | the same of the machine that had a name last, once it is free |
//! | `members/<name>` | a member's id and addresses, JSON |
//! | `settings/<name>` | a [cluster setting](crate::settings), text |
//! | `virtual-ip-guard/<random>` | orders changes of the [virtual IP settings](crate::virtual_ips) with allocations |
//! | `restore/volumes` | the current or last restore of volumes, JSON |
//! | `served-since/<resource>` | the revision from which a kind above the first feature level is served, decimal |
//! | `served-since/level-4` | the revision at which the cluster reached feature level 4, decimal |
//! | `served-since/level-5` | the same for feature level 5 |
//! | `served-since/level-6` | the same for feature level 6 |
//! | `members-next-id` | the next member's id, decimal |
//! | `members-first-id` | after a recovery or restore, the [lowest valid id](trellis_store::raft::FIRST_MEMBER_ID), decimal |
//! | `locked-out/<name>` | the record of a member that a recovery or restore left out |
//! | `replaceable/<node>` | empty; the next machine to join under the name takes over its Node |
//! | `administrators/<name>` | when an administrator was revoked and the keys issued since, JSON |
//! | `users/<name>` | when the last of a user's certificates expires, in Unix seconds, decimal |
//! | `revoked-users/<name>` | the digests of the keys or certificates issued to a user since the last revocation, one per line |

use trellis_model::Resource;
use trellis_proto::identity::Identity;
use trellis_store::{Op, Store, SysWhen};

/// The cluster's own facts.
pub(crate) const CLUSTER_CONFIG: &str = "cluster/config";
/// The CA's key, sealed with the key-encryption key.
pub const CA_KEY: &str = "cluster/ca-key";
/// The keys that sign ServiceAccount tokens, sealed with the key-encryption key.
pub const TOKEN_KEYS: &str = "cluster/token-keys";
/// The key of the CA that a rotation introduces, sealed.
pub const NEXT_CA_KEY: &str = "cluster/next-ca-key";
/// See [`crate::keys::front_proxy`].
pub const FRONT_PROXY_CA: &str = "cluster/front-proxy-ca";
/// The gossip keys, sealed. Absent until their first rotation.
pub const GOSSIP_KEYS: &str = "cluster/gossip-keys";
/// The encryption key that a rotation replaces, sealed with the new one.
pub const PREVIOUS_ENCRYPTION_KEY: &str = "cluster/previous-encryption-key";
/// Join tokens.
pub const TOKENS: &str = "tokens/";
const DEPARTED: &str = "departed/";
/// Names that are free and whose last machine is known: some 200 bytes each, the oldest are forgotten.
const MAX_DEPARTED: usize = 1_000;
/// The counter of member ids: none is ever given twice.
pub const NEXT_MEMBER_ID: &str = "members-next-id";

/// A join token.
pub fn token(id: &str) -> String {
    format!("{TOKENS}{id}")
}

/// A node name in use.
pub fn registration(node: &str) -> String {
    format!("names/{node}")
}

/// The machine that had a name last.
pub fn departed(node: &str) -> String {
    format!("{DEPARTED}{node}")
}

/// What frees a name that a machine has joined with; nothing for others. The machine may register its Node again:
/// whose name it was stays known, so that those which had it before stay refused. O(names that are free).
pub fn freed(store: &Store, node: &str) -> Vec<Op> {
    let Some(found) = store.sys_get(&registration(node)) else { return Vec::new() };
    let delete = |key| Op::SysDelete { key, when: SysWhen::Always };
    let last = Op::SysPut { key: departed(node), when: SysWhen::Always, value: found.value };
    let mut ops = vec![delete(registration(node)), last];
    ops.extend(store.sys_get(&replaceable(node)).map(|_| delete(replaceable(node))));
    // One that is written anew makes no more of them.
    let known = store.sys_list(DEPARTED);
    let is_full = known.len() >= MAX_DEPARTED && known.iter().all(|(key, _)| *key != departed(node));
    if is_full && let Some((oldest, _)) = known.into_iter().min_by_key(|(_, value)| value.revision) {
        ops.extend(forget_key_reports(store, &oldest[DEPARTED.len()..]));
        ops.push(delete(oldest));
    }
    ops
}

/// What a daemon has applied of the cluster's keys.
pub fn key_report(daemon: &Identity) -> String {
    format!("key-reports/{daemon}")
}

/// Deletes the reports of a machine's daemons.
pub fn forget_key_reports(store: &Store, node: &str) -> Vec<Op> {
    let daemons = [Identity::Member, Identity::Agent, Identity::Netd].map(|role| role(node.to_owned()));
    daemons.iter().filter_map(|daemon| delete_if_present(store, &key_report(daemon))).collect()
}

/// A member that joined.
pub fn member(name: &str) -> String {
    format!("members/{name}")
}

/// A member that a recovery or restore left out.
pub fn locked_out(name: &str) -> String {
    format!("{}{name}", trellis_store::raft::LOCKED_OUT_PREFIX)
}

/// A node whose machine may be replaced.
pub fn replaceable(node: &str) -> String {
    format!("replaceable/{node}")
}

/// An administrator.
pub fn administrator(name: &str) -> String {
    format!("administrators/{name}")
}

/// A user who has a certificate.
pub fn user(name: &str) -> String {
    format!("users/{name}")
}

/// A user whose certificates were revoked.
pub fn revoked_user(name: &str) -> String {
    format!("revoked-users/{name}")
}

/// The revision at which the cluster reached feature level 4. Without these records, a member of 0.9 would take every
/// workload for an older one, and remove fields from its Pods.
pub const LEVEL_4_SINCE: &str = "served-since/level-4";
/// The same for feature level 5.
pub const LEVEL_5_SINCE: &str = "served-since/level-5";
/// The same for feature level 6.
pub const LEVEL_6_SINCE: &str = "served-since/level-6";

/// The revision from which a kind is served. The leader records it when the feature level has risen.
pub fn served_since(kind: Resource) -> String {
    format!("served-since/{}", kind.qualified_plural())
}

/// Deletes a system record if it exists.
pub fn delete_if_present(store: &Store, key: &str) -> Option<Op> {
    store.sys_get(key).map(|_| Op::SysDelete { key: key.to_owned(), when: SysWhen::Always })
}
