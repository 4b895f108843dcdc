//! Certificates that expire while their machines are off. The lab cannot move the clock, so it backdates them.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use trellis_lab_core::backend::Backend;
use trellis_lab_core::cluster::up;
use trellis_lab_core::node::NODE_BIN;
use trellis_proto::client::Contexts;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, CertificateAuthority, Key};

use super::{Server, await_healthy, log_of, node_names, own_lab, until};
use crate::cluster::{Cluster, LIMIT, run};
use crate::harness::Outcome;

fn config_file(cluster: &Cluster, node: &str, name: &str) -> PathBuf {
    cluster.lab.layout().node(node).path("etc").join(name)
}

fn authority(cluster: &Cluster) -> CertificateAuthority {
    let read = |name| fs::read_to_string(config_file(cluster, "n1", name)).unwrap();
    let bootstrap: Value = serde_json::from_str(&read("bootstrap.json.done")).unwrap();
    let sealed = pki::from_base64(bootstrap["ca_key_sealed"].as_str().unwrap()).unwrap();
    CertificateAuthority::open(&read("pki/ca.crt"), &sealed, &Key::from_hex(&read("keys/kek")).unwrap()).unwrap()
}

/// A certificate for the key that was valid from an hour ago until a minute ago.
fn expired(ca: &CertificateAuthority, identity: &Identity, key: &str) -> String {
    let template = ca.issue_until(identity, SystemTime::now() - Duration::from_secs(60)).unwrap();
    ca.sign_with_names(&pki::request_with(identity, key).unwrap(), identity, &template.pem, &[]).unwrap()
}

/// Does nothing if the machine has no such daemon.
fn expire(cluster: &Cluster, ca: &CertificateAuthority, daemon: &str, identity: &Identity) {
    let file = |extension: &str| config_file(cluster, identity.name(), &format!("pki/{daemon}.{extension}"));
    if let Ok(key) = fs::read_to_string(file("key")) {
        fs::write(file("crt"), expired(ca, identity, &key)).unwrap();
    }
}

pub fn while_switched_off(_: &mut Cluster) -> Outcome {
    let cluster = own_lab(3, 2);
    let (on_member, on_worker) = (Server::start(&cluster, "n1"), Server::start(&cluster, "n4"));
    let ca = authority(&cluster);
    cluster.lab.kill("n5").unwrap();
    until("the deletion of n5", || cluster.api.delete("Node", "", "n5", None).map_err(|e| e.to_string()));
    let nodes = node_names(&cluster);
    nodes.iter().for_each(|node| cluster.lab.kill(node).unwrap());
    for node in &nodes {
        expire(&cluster, &ca, "member", &Identity::Member(node.clone()));
        expire(&cluster, &ca, "agent", &Identity::Agent(node.clone()));
        expire(&cluster, &ca, "netd", &Identity::Netd(node.clone()));
    }
    nodes.iter().for_each(|node| cluster.start(node));

    on_worker.serves(&cluster, &on_member);
    on_member.serves(&cluster, &on_worker);
    for node in &nodes[..4] {
        until(&format!("the new certificate of netd on {node}"), || {
            let pem = fs::read_to_string(config_file(&cluster, node, "pki/netd.crt")).unwrap();
            if pki::validity(&pem).unwrap().1 > SystemTime::now() { Ok(()) } else { Err("expired".to_owned()) }
        });
    }
    until("the deleted node's refusal", || {
        let log = log_of(&cluster, "n5", "node-agent");
        if log.contains("node \"n5\" was deleted") { Ok(()) } else { Err(log) }
    });
    assert_eq!(cluster.api.get("Node", "", "n5").unwrap(), None);
    for (node, daemon) in nodes.iter().flat_map(|node| ["netd", "node-agent", "control-plane"].map(|d| (node, d))) {
        let log = log_of(&cluster, node, daemon);
        let advice = log.lines().find(|line| line.contains("node reset") || line.contains("be reset"));
        assert_eq!(advice, None, "{daemon} on {node}");
    }
    an_administrator_gets_back(&cluster, &ca);
    Outcome::Passed
}

fn an_administrator_gets_back(cluster: &Cluster, ca: &CertificateAuthority) {
    let path = cluster.lab.layout().node("n2").path("lab").join("admin.json");
    let mut contexts = Contexts::load(&cluster.lab.layout().contexts()).unwrap();
    for context in contexts.contexts.values_mut() {
        context.certificate = expired(ca, &Identity::admin(), &context.key);
    }
    contexts.store(&path).unwrap();
    let refused = run(cluster.trellis_command(&["get", "nodes"]).env("TRELLIS_CONFIG", &path), LIMIT);
    assert!(refused.code != 0 && refused.stderr.contains("sudo trellis cluster context"), "{refused:?}");

    let env = BTreeMap::from([("TRELLIS_CONFIG".to_owned(), "/run/lab/admin.json".to_owned())]);
    let trellis = format!("{NODE_BIN}/trellis");
    for args in [["cluster", "context"], ["get", "nodes"]] {
        until(&args.join(" "), || {
            let output = cluster.lab.run("n2", &[&trellis, args[0], args[1]], &env).unwrap();
            if output.code == 0 { Ok(()) } else { Err(output.stderr) }
        });
    }
}

pub fn is_reported(_: &mut Cluster) -> Outcome {
    let cluster = own_lab(1, 1);
    await_healthy(&cluster);
    cluster.lab.stop_daemon("n2", "netd").unwrap();
    expire(&cluster, &authority(&cluster), "netd", &Identity::Netd("n2".into()));
    let cause = "the certificate of netd on node n2 expired at";
    until("why to name the certificate", || {
        let ran = cluster.trellis(&["why", "node/n2"]);
        if ran.stdout.contains(cause) { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    let check = cluster.trellis(&["cluster", "status", "--check"]);
    assert!(check.code == 1 && check.stderr.contains(cause), "{check:?}");
    up::start_daemons(&cluster.lab, cluster.lab.topology().node("n2").unwrap()).unwrap();
    await_healthy(&cluster);
    Outcome::Passed
}
