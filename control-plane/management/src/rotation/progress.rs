//! Who takes part in a rotation, and what its current step waits for.

use std::collections::{BTreeMap, BTreeSet};

use trellis_apiserver::cluster_config::Registration;
use trellis_apiserver::keys::{KeyState, Kind, Rotation, Step, front_proxy, reseal};
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{Ops, now_millis};
use trellis_base::reader;
use trellis_model::Resource;
use trellis_model::service_account::ROOT_CA_CONFIG_MAP;
use trellis_proto::api::RotationWait;
use trellis_proto::identity::Identity;
use trellis_store::Store;

use super::reports::Report;

/// A ConfigMap that the controllers cannot update, because of a webhook for example, delays a rotation only this long.
const PUBLISH_WITHIN_MILLIS: u64 = 30_000;

fn names_under(store: &Store, prefix: &str) -> BTreeSet<String> {
    store.sys_list(prefix).into_iter().map(|(key, _)| key[prefix.len()..].to_owned()).collect()
}

/// Whether a machine has had this name. One that joined after the backup that was restored has only its reports.
pub(super) fn is_machine(store: &Store, name: &str) -> bool {
    let daemons = [Identity::Agent(name.to_owned()), Identity::Netd(name.to_owned())];
    Registration::last(store, name).is_some() || daemons.iter().any(|daemon| Report::read(store, daemon).0.is_some())
}

/// The daemons that hold the key or depend on it. A Node that no machine ever joined as has none.
pub(crate) fn participants(store: &Store, kind: Kind) -> Vec<Identity> {
    let members = names_under(store, &names::member(""));
    let locked_out = names_under(store, &names::locked_out(""));
    let nodes: BTreeSet<String> = reader::all(store, Resource::Node).iter().map(|node| node.key.name.clone()).collect();
    let mut machines = names_under(store, &names::registration(""));
    machines.extend(nodes.iter().filter(|node| is_machine(store, node)).cloned());
    machines.extend(members.iter().cloned());

    let mut daemons = Vec::new();
    for name in machines {
        let (is_member, was_member) = (members.contains(&name), locked_out.contains(&name));
        let keys = Registration::last(store, &name).map_or(0, |registration| registration.keys.len());
        // A member that joined with `--no-worker` has no Node, and a member without a registered key runs no netd.
        let has_agent = nodes.contains(&name) || !(is_member || was_member);
        let has_netd = has_agent || keys > 0 || Report::read(store, &Identity::Netd(name.clone())).0.is_some();
        let roles = [
            (is_member, Identity::Member(name.clone())),
            (has_agent && matches!(kind, Kind::Ca | Kind::TokenKey), Identity::Agent(name.clone())),
            (has_netd && matches!(kind, Kind::Ca | Kind::GossipKey), Identity::Netd(name)),
        ];
        daemons.extend(roles.into_iter().filter(|(takes_part, _)| *takes_part).map(|(_, daemon)| daemon));
    }
    daemons
}

/// One entry for each machine, such as "n2 (agent, netd)".
pub(super) fn by_machine(daemons: impl IntoIterator<Item = (Identity, String)>) -> Vec<RotationWait> {
    let mut machines: BTreeMap<String, (Vec<&str>, String)> = BTreeMap::new();
    for (daemon, problem) in daemons {
        let (roles, first_problem) = machines.entry(daemon.name().to_owned()).or_default();
        roles.push(match daemon {
            Identity::Agent(_) => "agent",
            Identity::Netd(_) => "netd",
            _ => "control plane",
        });
        if first_problem.is_empty() {
            *first_problem = problem;
        }
    }
    let describe = |(name, (roles, problem)): (String, (Vec<&str>, String))| RotationWait {
        what: format!("{name} ({})", roles.join(", ")),
        problem,
    };
    machines.into_iter().map(describe).collect()
}

/// The participants that have not applied the current step, each with its problem.
pub(super) fn behind(store: &Store, state: &KeyState, rotation: &Rotation) -> Vec<(Identity, String)> {
    let mut daemons = participants(store, rotation.kind);
    // Nodes get the gossip key from any member's replica, after a linearizable read.
    daemons.retain(|daemon| rotation.kind != Kind::GossipKey || !matches!(daemon, Identity::Member(_)));
    daemons.retain(|daemon| !rotation.skipped.contains(daemon.name()));
    let reports = daemons.into_iter().map(|daemon| (Report::read(store, &daemon).0.unwrap_or_default(), daemon));
    let behind = reports.filter(|(report, _)| report.generation != state.generation);
    behind.map(|(report, daemon)| (daemon, report.problem)).collect()
}

/// Empty if the next step can begin.
pub(super) fn waiting_for(ops: &Ops, state: &KeyState) -> Vec<RotationWait> {
    let (store, Some(rotation)) = (ops.store(), &state.rotation) else { return Vec::new() };
    let mut waits = by_machine(behind(store, state, rotation));
    let is_recent = now_millis().abs_diff(rotation.since_millis) < PUBLISH_WITHIN_MILLIS;
    let (count, noun) = match (rotation.kind, rotation.step) {
        (Kind::EncryptionKey, Step::Reencrypt) => {
            (reseal::stale_secrets(store, ops.admission().sealer()).len(), "Secret")
        }
        (Kind::Ca, Step::Distribute | Step::Retire) if is_recent => (stale_config_maps(store, state), "ConfigMap"),
        _ => (0, ""),
    };
    if count > 0 {
        let plural = if count == 1 { "" } else { "s" };
        waits.push(RotationWait { what: format!("{count} {noun}{plural}"), problem: String::new() });
    }
    waits
}

/// The published copies of the CAs that differ from the trusted ones.
fn stale_config_maps(store: &Store, state: &KeyState) -> usize {
    let lacks = |namespace: &str, name: &str, bundle: &str| {
        let (stored, text) = (store.get(&key_of(Resource::ConfigMap, namespace, name)), serde_json::json!(bundle));
        stored.is_some_and(|stored| memchr::memmem::find(&stored.object.json, text.to_string().as_bytes()).is_none())
    };
    let (bundle, namespaces) = (state.ca_bundle(""), reader::all(store, Resource::Namespace));
    let copies = namespaces.iter().filter(|namespace| lacks(&namespace.key.name, ROOT_CA_CONFIG_MAP, &bundle));
    let front_proxy = front_proxy::certificate(store).unwrap_or_default();
    copies.count() + usize::from(lacks("kube-system", "extension-apiserver-authentication", &front_proxy))
}

#[cfg(test)]
mod tests {
    use trellis_apiserver::keys::put;
    use trellis_store::{Command, Index, Op, Stored, When};

    use super::*;

    #[test]
    fn a_node_that_a_restored_backup_does_not_know_takes_part() {
        let (store, agent) = (Store::default(), Identity::Agent("late".into()));
        let node = |name: &str| {
            let object = Stored { json: "{}".into(), splice_at: 0, index: Index::default(), sealed: false };
            Op::Put { key: key_of(Resource::Node, "", name), when: When::Always, object }
        };
        let writes = vec![node("late"), node("without-machine"), put(&names::key_report(&agent), "{}")];
        store.apply_commands(vec![(1, Command::new(1, writes))]);
        assert_eq!(participants(&store, Kind::Ca), [agent, Identity::Netd("late".into())]);
    }
}
