//! Keys of the system keyspace that the API owns.
//!
//! | key | value |
//! |---|---|
//! | `cluster/config` | [`ClusterConfig`](crate::cluster_config::ClusterConfig), JSON |
//! | `cluster/ca-key` | the CA's key, sealed |
//! | `cluster/token-keys` | the keys that sign ServiceAccount tokens, JSON, sealed |
//! | `tokens/<id>` | a join token's hash, expiry and use, JSON |
//! | `names/<node>` | a node name that was joined with, and the machine's keys, JSON |
//! | `departed/<node>` | the same of the machine that had a name last, once it is free |
//! | `members/<name>` | a member's id and addresses, JSON |
//! | `settings/<name>` | a [cluster setting](crate::settings), text |
//! | `members-next-id` | the next member's id, decimal |
//! | `members-first-id` | after a recovery or restore, the [lowest valid id](trellis_store::raft::FIRST_MEMBER_ID), decimal |
//! | `locked-out/<name>` | the record of a member that a recovery or restore left out |
//! | `replaceable/<node>` | empty; the next machine to join under the name takes over its Node |
//! | `administrators/<name>` | when an administrator was revoked and the keys issued since, JSON |
//! | `revoked-users/<name>` | the digests of the keys or certificates issued to a user since the last revocation, one per line |

use trellis_store::{Op, Store, SysWhen};

/// The cluster's own facts.
pub const CLUSTER_CONFIG: &str = "cluster/config";
/// The CA's key, sealed with the key-encryption key.
pub const CA_KEY: &str = "cluster/ca-key";
/// The keys that sign ServiceAccount tokens, sealed with the key-encryption key.
pub const TOKEN_KEYS: &str = "cluster/token-keys";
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
    if known.len() >= MAX_DEPARTED && known.iter().all(|(key, _)| *key != departed(node)) {
        ops.extend(known.into_iter().min_by_key(|(_, value)| value.revision).map(|(key, _)| delete(key)));
    }
    ops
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

/// A user whose certificates were revoked.
pub fn revoked_user(name: &str) -> String {
    format!("revoked-users/{name}")
}
