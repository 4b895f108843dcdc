//! Raft between members of two releases.

use std::fs;

use serde_json::json;
use trellis_lab_core::backend::Backend as _;
use trellis_lab_core::node::NODE_BIN;

use super::{NEW, Upgrade, until};
use crate::cluster::Cluster;
use crate::harness::Outcome;

/// The log is cut after a snapshot once it has 32 MiB.
const MEGABYTES: usize = 80;

/// Each release leads the other and sends it a snapshot. Then the release runs on the current one's log and snapshot.
pub fn move_both_ways(cluster: &mut Cluster) -> Outcome {
    let mut upgrade = Upgrade::begin(cluster);
    upgrade.node("n2");
    catch_up_by_snapshot(&mut upgrade, "n1", "n2", &format!("{NODE_BIN}/{NEW}"));
    catch_up_by_snapshot(&mut upgrade, "n2", "n3", NODE_BIN);
    upgrade.roll_back("n2");
    upgrade.check_with_leader("n3");
    upgrade.check_with_leader("n2");
    assert_has_last_write(&upgrade, "n2", "n3");
    Outcome::Passed
}

fn catch_up_by_snapshot(upgrade: &mut Upgrade<'_>, leader: &str, follower: &'static str, programs: &str) {
    let cluster = upgrade.cluster;
    upgrade.check_with_leader(leader);
    cluster.lab.stop_daemon(follower, "control-plane").unwrap();
    let log = || fs::read_to_string(cluster.lab.log(follower, "control-plane")).unwrap();
    let received = || log().matches("receiving a snapshot from the leader").count();
    let before = received();
    for write in 1..=MEGABYTES {
        let data = json!({"write": format!("{write} without {follower}"), "padding": "x".repeat(1_000_000)});
        let metadata = json!({"name": "large", "namespace": "default"});
        cluster
            .api
            .apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}))
            .unwrap();
    }
    upgrade.restart_from(follower, programs);
    until("a snapshot", || if received() > before { Ok(()) } else { Err("none was received".to_owned()) });
    assert_has_last_write(upgrade, follower, follower);
}

fn assert_has_last_write(upgrade: &Upgrade<'_>, member: &str, absent: &str) {
    until(&format!("the last write on {member}"), || {
        let args = ["get", "configmap", "large", "--stale", "-o", "jsonpath={.data.write}"];
        let ran = upgrade.cli(&upgrade.new_cli, Some(member), &args);
        if ran.stdout.trim() == format!("{MEGABYTES} without {absent}") {
            Ok(())
        } else {
            Err(ran.stdout + &ran.stderr)
        }
    });
}
