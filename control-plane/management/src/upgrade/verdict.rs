//! Decides whether an upgrade can be finalized or rolled back.

use trellis_proto::api::{DaemonVersion, RollbackVerdict, UpgradeStatus};
use trellis_proto::version::{self, ROLLBACK_LEVEL};
use trellis_store::FEATURE_LEVEL;

const _: () = assert!(ROLLBACK_LEVEL + 1 == FEATURE_LEVEL, "raise ROLLBACK_LEVEL with FEATURE_LEVEL");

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

/// Judges a rollback to the previous release. It is possible only if something is known to keep the level
/// from rising.
pub(super) fn rollback(status: &UpgradeStatus) -> (RollbackVerdict, Vec<String>) {
    let level = status.feature_level;
    if level > ROLLBACK_LEVEL {
        let why = format!("the cluster is at feature level {level}, and that release only supports {ROLLBACK_LEVEL}");
        return (RollbackVerdict::Impossible, vec![why]);
    }
    let mut members = status.nodes.iter().filter_map(|node| node.member.as_ref());
    if status.held || members.any(|member| member.reachable && member.feature_level == level) {
        return (RollbackVerdict::Possible, Vec::new());
    }
    let why = "the feature level may rise at any moment; run `trellis cluster upgrade hold`".to_owned();
    (RollbackVerdict::Unknown, vec![why])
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
        let old = daemon("0.9.0", 9);
        let new = daemon("0.10.0", 10);
        let down = daemon("", 0);
        for (feature_level, held, member, expected) in [
            (9, true, &new, Possible),
            (9, true, &down, Possible),
            (9, false, &old, Possible),
            (9, false, &new, Unknown),
            (9, false, &down, Unknown),
            (10, true, &new, Impossible),
        ] {
            let other = NodeVersions { member: Some(member.clone()), ..NodeVersions::default() };
            let status = UpgradeStatus { feature_level, held, ..cluster(other) };
            let (verdict, obstacles) = rollback(&status);
            assert_eq!((verdict, obstacles.is_empty()), (expected, expected == Possible), "{status:?}");
            assert_eq!(members_behind(&status).is_empty(), *member == new);
        }
    }

    /// `install.sh` and the CLI tell a release's level from its version.
    #[test]
    fn a_version_implies_its_feature_level() {
        assert_eq!(version::feature_level(env!("CARGO_PKG_VERSION")), Some(FEATURE_LEVEL));
        let levels = ["0.4.2+1a2b3c4d", "0.12.0-rc.1", "0.1.0", "nightly"].map(version::feature_level);
        assert_eq!(levels, [Some(4), Some(12), Some(1), None]);
        assert_eq!(version::first_release(9), "0.9.0");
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
