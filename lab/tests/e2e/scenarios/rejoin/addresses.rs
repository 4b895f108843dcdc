//! Addresses that change under running machines, as DHCP changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use trellis_lab_core::backend::{Backend, Output};
use trellis_lab_core::base::netns;
use trellis_lab_core::cluster::workload::web;
use trellis_lab_core::cluster::{api::condition, up};
use trellis_lab_core::node::NODE_BIN;
use trellis_proto::client::Contexts;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::pki;

use super::{Server, await_healthy, log_of, node_names, own_lab, until};
use crate::cluster::{Cluster, LIMIT, run};
use crate::harness::Outcome;

/// A lab of its own, with a Pod on its first and on its last node.
struct Site {
    cluster: Cluster,
    members: Vec<String>,
    /// By node.
    addresses: BTreeMap<String, String>,
    servers: [Server; 2],
}

fn equal<T: PartialEq + Debug>(found: T, expected: &T) -> Result<(), String> {
    if found == *expected { Ok(()) } else { Err(format!("{found:?} instead of {expected:?}")) }
}

impl Site {
    fn up(members: usize) -> Self {
        let cluster = own_lab(members, 1);
        let names = node_names(&cluster);
        let servers = [&names[0], &names[members]].map(|node| Server::start(&cluster, node));
        let nodes = &cluster.lab.topology().nodes;
        let addresses = nodes.iter().map(|node| (node.name.clone(), node.address.to_string())).collect();
        Self { members: names[..members].to_vec(), addresses, servers, cluster }
    }

    fn ip(&self, node: &str, action: &str) {
        let mut command = Command::new("ip");
        command.args(["address", action, &format!("{}/24", self.addresses[node]), "dev", "eth0"]);
        netns::inside(self.cluster.lab.init_of(node).unwrap().pid, move || Ok(run(&mut command, LIMIT))).unwrap().ok();
    }

    /// All old addresses go before the first new one comes.
    fn renumber(&mut self, changes: &[(&str, &str)]) {
        changes.iter().for_each(|(node, _)| self.ip(node, "del"));
        for (node, address) in changes {
            self.addresses.insert((*node).to_owned(), (*address).to_owned());
            self.ip(node, "add");
        }
    }

    fn trellis_on(&self, node: &str, args: &[&str]) -> Output {
        let env = BTreeMap::from([("TRELLIS_CONFIG".to_owned(), "/run/lab/admin.json".to_owned())]);
        self.cluster.lab.run(node, &[&[&*format!("{NODE_BIN}/trellis")], args].concat(), &env).unwrap()
    }

    fn object(&self, kind: &str, namespace: &str, name: &str) -> Result<Value, String> {
        Ok(self.cluster.api.get(kind, namespace, name).map_err(|e| e.to_string())?.unwrap_or_default())
    }

    /// Waits until everything that holds an address has the current one, and the Pods talk without a restart.
    #[track_caller]
    fn settles(&self) {
        let cluster = &self.cluster;
        let of_members = |port: u16| -> BTreeSet<String> {
            self.members.iter().map(|member| format!("{}:{port}", self.addresses[member])).collect()
        };
        for (node, address) in &self.addresses {
            until(&format!("node {node} to be Ready at {address}"), || {
                let node = self.object("Node", "", node)?;
                let found = (node["status"]["addresses"][0]["address"].as_str(), condition(&node, "Ready"));
                equal(found, &(Some(address), Some("True")))
            });
            until(&format!("node.json of {node}"), || {
                let config = NodeConfig::load(&cluster.lab.layout().node(node).path("etc")).unwrap();
                equal(config.members.into_iter().map(|member| member.peer_address).collect(), &of_members(2380))
            });
        }
        for member in &self.members {
            until(&format!("the address in the certificate of {member}"), || {
                let path = cluster.lab.layout().node(member).path("etc").join("pki/member.crt");
                let names = pki::server_names(&fs::read_to_string(path).unwrap()).unwrap();
                if names.contains(&self.addresses[member]) { Ok(()) } else { Err(format!("{names:?}")) }
            });
        }
        until("the endpoints of the Service kubernetes", || {
            let endpoints = self.object("Endpoints", "default", "kubernetes")?;
            let listed = endpoints["subsets"][0]["addresses"].as_array().into_iter().flatten();
            equal(listed.map(|entry| format!("{}:6443", entry["ip"].as_str().unwrap())).collect(), &of_members(6443))
        });
        let [first, last] = &self.servers;
        for (server, client) in [(first, last), (last, first)] {
            let pod = server.serves(cluster, client);
            assert_eq!(pod["status"]["containerStatuses"][0]["containerID"], server.container);
            assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
        }
        await_healthy(cluster);
    }

    /// The status shows an address before the membership has it.
    #[track_caller]
    fn is_recorded(&self, member: &str) {
        let entry = format!("({member}, {}:2380)", self.addresses[member]);
        until(&format!("{entry} in the membership"), || {
            let logs: String = self.members.iter().map(|node| log_of(&self.cluster, node, "control-plane")).collect();
            equal(logs.lines().any(|line| line.contains("recorded a member") && line.contains(&entry)), &true)
        });
    }
}

pub fn single_member(_: &mut Cluster) -> Outcome {
    let mut site = Site::up(1);
    site.cluster.api.set_setting("pod-network", Some("vxlan")).unwrap();
    let host = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "host"}, "spec": {
        "nodeName": "n2", "hostNetwork": true, "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "c", "image": web::IMAGE, "command": ["sleep", "1000"]}]}});
    site.cluster.api.apply(&host).unwrap();
    site.cluster.wait_pod("host", "Ready", |pod| condition(pod, "Ready") == Some("True"));
    let context = site.cluster.lab.layout().node("n1").path("lab").join("admin.json");
    assert_eq!(site.trellis_on("n1", &["cluster", "context"]).code, 0);
    let only_address = ["config", "set-context", "--current", "--endpoint", "https://172.30.0.11:6443"];
    assert_eq!(site.trellis_on("n1", &only_address).code, 0);

    site.renumber(&[("n1", "172.30.0.111")]);
    site.settles();
    site.is_recorded("n1");
    until("the context on the member to follow", || {
        equal(site.trellis_on("n1", &["get", "nodes"]).code, &0)?;
        let contexts = Contexts::load(&context).unwrap();
        equal(&*contexts.contexts[&contexts.current].endpoints[0], &"https://172.30.0.111:6443")
    });

    site.renumber(&[("n2", "172.30.0.112")]);
    site.settles();
    site.cluster.wait_pod("host", "at the new address", |pod| pod["status"]["podIP"] == "172.30.0.112");
    Outcome::Passed
}

pub fn three_members(_: &mut Cluster) -> Outcome {
    let mut site = Site::up(3);
    let status = site.cluster.api.status().unwrap();
    let leader = status.members.iter().find(|member| member.id == status.leader_id).unwrap().name.clone();
    site.renumber(&[(&leader, "172.30.0.101")]);
    site.settles();
    site.is_recorded(&leader);

    let worker_config = site.cluster.lab.layout().node("n4").path("etc");
    let before = NodeConfig::load(&worker_config).unwrap();
    for (argument, why) in [
        ("172.30.0.250", "no interface of this machine has the address"),
        ("127.0.0.1", "other machines cannot reach"),
        ("--member=n9=172.30.0.9", "there is no member \"n9\""),
        ("--member=n1", "expected NAME=IP"),
    ] {
        let refused = site.trellis_on("n4", &["node", "set-address", argument]);
        assert!(refused.code != 0 && refused.stderr.contains(why), "{refused:?}");
    }
    assert_eq!(NodeConfig::load(&worker_config).unwrap(), before);

    // Another site, where no machine knows any other's address.
    site.renumber(&[("n1", "172.30.7.21"), ("n2", "172.30.7.22"), ("n3", "172.30.7.23"), ("n4", "172.30.7.24")]);
    for node in ["n2", "n3", "n4"] {
        let output = site.trellis_on(node, &["node", "set-address", "--member", "n1=172.30.7.21"]);
        assert_eq!(output.code, 0, "{output:?}");
    }
    site.settles();
    site.members.iter().for_each(|member| site.is_recorded(member));
    let ids = |status: trellis_proto::api::StatusReply| status.members.iter().map(|m| m.id).collect::<Vec<_>>();
    assert_eq!(ids(site.cluster.api.status().unwrap()), ids(status), "every member kept its log");
    Outcome::Passed
}

/// While no daemon runs, each machine gets an address that another one had.
pub fn swapped(_: &mut Cluster) -> Outcome {
    let mut site = Site::up(3);
    let nodes = site.cluster.lab.topology().nodes.clone();
    for node in &nodes {
        up::daemons_of(node).iter().for_each(|daemon| site.cluster.lab.stop_daemon(&node.name, &daemon.name).unwrap());
    }
    site.renumber(&[("n1", "172.30.0.12"), ("n2", "172.30.0.13"), ("n3", "172.30.0.14"), ("n4", "172.30.0.11")]);
    nodes.iter().for_each(|node| up::start_daemons(&site.cluster.lab, node).unwrap());
    site.settles();
    site.members.iter().for_each(|member| site.is_recorded(member));
    Outcome::Passed
}
