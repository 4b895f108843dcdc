//! Decides whether an upgrade can be finalized or rolled back.

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_controllers::controllers::deployment::revision::ADMITTED;
use trellis_model::backup::{UNLOCATED, unlocated_since};
use trellis_proto::api::{DaemonVersion, RollbackVerdict, UpgradeStatus};
use trellis_proto::version::{self, OLDEST_ROLLBACK_LEVEL, ROLLBACK_LEVEL};
use trellis_store::{FEATURE_LEVEL, Store};

use crate::volumes::snapshot::list;

const _: () = assert!(ROLLBACK_LEVEL + 1 == FEATURE_LEVEL, "raise ROLLBACK_LEVEL with FEATURE_LEVEL");

/// The level of commit 1df8cd4e.
pub(super) const LEVEL_3: u32 = 3;
/// The level of release 0.4.0.
pub(super) const LEVEL_4: u32 = 4;

/// The members that keep the level from rising.
pub(super) fn members_behind(status: &UpgradeStatus) -> Vec<String> {
    let members = status.nodes.iter().filter_map(|node| Some((&node.name, node.member.as_ref()?)));
    let behind = members.filter(|(_, member)| member.feature_level < status.target_level);
    behind.map(|(name, member)| format!("member {name} {}", state(member))).collect()
}

/// The agents and netds that are not known to run the newest member's release, or a later one.
pub(super) fn workers_behind(status: &UpgradeStatus) -> Vec<String> {
    let newest = status.nodes.iter().filter_map(|node| release(node.member.as_ref()?)).max();
    let mut behind = Vec::new();
    for node in &status.nodes {
        for (role, daemon) in [("agent", &node.agent), ("netd", &node.netd)] {
            if let Some(daemon) = daemon.as_ref().filter(|daemon| !daemon.reachable || release(daemon) < newest) {
                behind.push(format!("the {role} of {} {}", node.name, state(daemon)));
            }
        }
    }
    behind
}

fn release(daemon: &DaemonVersion) -> Option<Vec<u64>> {
    let numbers = version::split(&daemon.version).0.split('-').next()?;
    numbers.split('.').map(|number| number.parse().ok()).collect()
}

fn state(daemon: &DaemonVersion) -> String {
    if daemon.reachable { format!("runs {}", daemon.version) } else { "is unreachable or not ready".to_owned() }
}

/// Judges a rollback to the release of the cluster's level. It is possible only if something is known to keep the level
/// from rising.
pub(super) fn rollback(
    status: &UpgradeStatus,
    incompatible_objects: impl FnOnce() -> Vec<String>,
) -> (RollbackVerdict, Vec<String>) {
    let level = status.feature_level;
    if level > ROLLBACK_LEVEL {
        let why = format!("the cluster is at feature level {level}, and that release only supports {ROLLBACK_LEVEL}");
        return (RollbackVerdict::Impossible, vec![why]);
    }
    let objects = incompatible_objects();
    if !objects.is_empty() {
        return (RollbackVerdict::Impossible, objects);
    }
    let mut members = status.nodes.iter().filter_map(|node| node.member.as_ref());
    let why = if level < OLDEST_ROLLBACK_LEVEL {
        format!("the cluster is at feature level {level}, and rollbacks need at least level {OLDEST_ROLLBACK_LEVEL}")
    } else if status.held || members.any(|member| member.reachable && member.feature_level == level) {
        return (RollbackVerdict::Possible, Vec::new());
    } else {
        "the feature level may rise at any moment; run `trellis cluster upgrade hold`".to_owned()
    };
    (RollbackVerdict::Unknown, vec![why])
}

/// Objects that the release of this feature level can read, but would mishandle.
pub(super) fn incompatible_objects(store: &Store, level: u32, audience: super::Audience) -> Vec<String> {
    let pods = super::pods::incompatible(store, level, audience);
    if level > LEVEL_3 {
        return pods;
    }
    let mut volumes = list::<PersistentVolume>(store, None, UNLOCATED);
    volumes.retain(|volume| unlocated_since(&volume.object).is_some());
    let mut sets = list::<ReplicaSet>(store, None, ADMITTED);
    sets.retain(|set| set.object.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(ADMITTED)));
    let found = [
        (volumes.len(), "restored volume(s)", UNLOCATED, "could start Pods on an outdated copy"),
        (sets.len(), "ReplicaSet(s)", ADMITTED, "would recreate them endlessly, because admission changes them"),
    ];
    let present = found.into_iter().filter(|(count, ..)| *count > 0);
    present
        .map(|(count, what, key, harm)| format!("{count} {what} have the annotation {key}; that release {harm}"))
        .chain(pods)
        .collect()
}

#[cfg(test)]
mod tests {
    use trellis_proto::api::NodeVersions;

    use super::*;

    fn daemon(version: &str, feature_level: u32) -> DaemonVersion {
        DaemonVersion { version: version.into(), reachable: !version.is_empty(), feature_level }
    }

    /// One upgraded member, and `other`.
    fn cluster(other: NodeVersions) -> UpgradeStatus {
        let first = NodeVersions { name: "a".into(), member: Some(daemon("0.10.0+1", 10)), ..NodeVersions::default() };
        let nodes = vec![first, NodeVersions { name: "b".into(), ..other }];
        UpgradeStatus { feature_level: 9, target_level: 10, nodes, ..UpgradeStatus::default() }
    }

    #[test]
    fn a_rollback_is_possible_only_on_evidence() {
        use RollbackVerdict::{Impossible, Possible, Unknown};
        let (early, old, new, down) = (daemon("0.1.0", 3), daemon("0.9.0", 9), daemon("0.10.0", 10), daemon("", 0));
        for (feature_level, held, member, expected) in [
            (3, true, &new, Possible),
            (3, false, &early, Possible),
            (3, false, &old, Unknown),
            (4, true, &new, Possible),
            (5, true, &new, Possible),
            (6, true, &new, Possible),
            (9, true, &new, Possible),
            (9, true, &down, Possible),
            (9, false, &old, Possible),
            (9, false, &new, Unknown),
            (9, false, &down, Unknown),
            (2, true, &new, Unknown),
            (10, true, &new, Impossible),
        ] {
            let other = NodeVersions { member: Some(member.clone()), ..NodeVersions::default() };
            let status = UpgradeStatus { feature_level, held, ..cluster(other) };
            let (verdict, obstacles) = rollback(&status, Vec::new);
            assert_eq!((verdict, obstacles.is_empty()), (expected, expected == Possible), "{status:?}");
            assert_eq!(rollback(&status, || vec!["a volume".into()]).0, Impossible, "{status:?}");
            assert_eq!(members_behind(&status).is_empty(), *member == new);
        }
    }

    /// `install.sh` and the CLI tell a release's level from its version.
    #[test]
    fn a_version_implies_its_feature_level() {
        assert_eq!(version::feature_level(env!("CARGO_PKG_VERSION")), Some(FEATURE_LEVEL));
        let levels = ["0.4.2+1a2b3c4d", "0.12.0-rc.1", "0.1.0", "nightly"].map(version::feature_level);
        assert_eq!(levels, [Some(4), Some(12), None, None]);
        assert_eq!([3, 4].map(version::first_release), ["0.1.0", "0.4.0"]);
    }

    #[test]
    fn a_worker_is_behind_unless_it_is_known_to_be_current() {
        for (netd, is_behind) in [
            (daemon("0.10.0+2", 0), false),
            (daemon("0.11.0", 0), false),
            (daemon("0.9.0", 0), true),
            (daemon("nightly", 0), true),
            (daemon("", 0), true),
            (DaemonVersion { reachable: false, ..daemon("0.10.0+1", 0) }, true),
        ] {
            let status = cluster(NodeVersions { netd: Some(netd), ..NodeVersions::default() });
            assert_eq!(workers_behind(&status).len(), usize::from(is_behind), "{status:?}");
        }
    }
}
