//! Services and host ports, from a manifest to packets.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web};

use crate::{
    cluster::{Cluster, LIMIT, Pod},
    harness::Outcome,
};

const NODE_PORT: u16 = 30080;
const LOAD_BALANCER_PORT: u16 = 8000;

/// Deletes the Service `web` however the scenario ends.
struct WebService<'a>(&'a Cluster);

impl<'a> WebService<'a> {
    fn apply(cluster: &'a Cluster, kind: &str) -> Self {
        let port = json!({"port": LOAD_BALANCER_PORT, "targetPort": "http", "nodePort": NODE_PORT});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {"type": kind, "selector": {"app": "web"}, "ports": [port]}});
        // An earlier scenario may have left one with other ports.
        cluster.trellis(&["delete", "service", "web"]);
        cluster.apply("service.json", &service.to_string());
        Self(cluster)
    }

    fn get(&self) -> Value {
        serde_json::from_str(&self.0.trellis(&["get", "service", "web", "-o", "json"]).ok()).unwrap()
    }

    fn cluster_ip(&self) -> String {
        self.get()["spec"]["clusterIP"].as_str().unwrap().to_owned()
    }
}

impl Drop for WebService<'_> {
    fn drop(&mut self) {
        self.0.trellis(&["delete", "service", "web"]);
    }
}

fn node_address(cluster: &Cluster, node: &str) -> String {
    cluster.lab.topology().nodes.iter().find(|n| n.name == node).unwrap().address.to_string()
}

/// Waits until 30 requests in a row succeed and are answered by exactly these Pods.
#[track_caller]
fn wait_served_by(cluster: &Cluster, from: &str, address: &str, port: u16, pods: &[Pod]) {
    let expected: BTreeSet<String> = pods.iter().map(|pod| pod.name.clone()).collect();
    let waited = wait::until(&format!("{address}:{port} from {from}"), LIMIT, || {
        // The page reads "pod NAME on node …".
        let name = |_| Ok(cluster.ask(from, address, port)?.body.split(' ').nth(1).unwrap_or_default().to_owned());
        let answered = (0..30).map(name).collect::<Result<BTreeSet<_>, String>>()?;
        if answered == expected { Ok(()) } else { Err(format!("answered by {answered:?}, not {expected:?}")) }
    });
    waited.unwrap_or_else(|e| panic!("{e}"));
}

pub fn every_address(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let service = WebService::apply(cluster, "LoadBalancer");
    let ip = service.cluster_ip();
    let rejected =
        wait::until("a reject without endpoints", LIMIT, || match cluster.ask("n1", &ip, LOAD_BALANCER_PORT) {
            Err(error) if error.contains("refused") => Ok(()),
            other => Err(format!("{:?}", other.map(|response| response.body))),
        });
    rejected.unwrap_or_else(|e| panic!("{e}"));

    let mut deployment = web::deployment("web", 2);
    deployment["spec"]["template"]["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(8001);
    cluster.apply("web.json", &deployment.to_string());
    let pods = cluster.wait_ready("default", "app=web", 2);
    let idle = cluster.other_node(&[&pods[0].node, &pods[1].node]);
    let client = cluster.other_node(&[&pods[0].node, &pods[1].node, &idle]);
    for from in [&client, &pods[0].node] {
        wait_served_by(cluster, from, &ip, LOAD_BALANCER_PORT, &pods);
    }
    for port in [NODE_PORT, LOAD_BALANCER_PORT] {
        wait_served_by(cluster, &client, &node_address(cluster, &idle), port, &pods);
    }
    let ingress = service.get()["status"]["loadBalancer"]["ingress"].to_string();
    assert!(ingress.contains(&node_address(cluster, &idle)), "{ingress}");
    wait_served_by(cluster, &client, &node_address(cluster, &pods[0].node), 8001, &pods[..1]);

    // With one replica, the Pod can only reach itself.
    cluster.trellis(&["scale", "deployment", "web", "--replicas=1"]).ok();
    let pods = cluster.wait_ready("default", "app=web", 1);
    wait_served_by(cluster, &pods[0].node, &ip, LOAD_BALANCER_PORT, &pods);
    let page = cluster.ask_from_pod("default", &pods[0].name, &format!("http://{ip}:{LOAD_BALANCER_PORT}/")).ok();
    assert!(page.contains(&pods[0].name), "{page}");

    cluster.trellis(&["patch", "service", "web", "-p", r#"{"spec":{"externalTrafficPolicy":"Local"}}"#]).ok();
    let address = node_address(cluster, &pods[0].node);
    let listed = wait::until("only the address of the Pod's node", LIMIT, || {
        let ingress = service.get()["status"]["loadBalancer"]["ingress"].clone();
        if ingress == json!([{"ip": address, "ipMode": "VIP"}]) { Ok(()) } else { Err(ingress.to_string()) }
    });
    listed.unwrap_or_else(|e| panic!("{e}"));
    wait_served_by(cluster, &client, &address, LOAD_BALANCER_PORT, &pods);
    Outcome::Passed
}

/// Two of the three members die, so only gossip can tell the other nodes that an endpoint is gone.
pub fn dead_node_without_control_plane(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let service = WebService::apply(cluster, "NodePort");
    let ip = service.cluster_ip();
    cluster.apply("web.json", &web::deployment("web", 5).to_string());
    let mut pods = cluster.wait_ready("default", "app=web", 5);
    wait_served_by(cluster, "n5", &ip, LOAD_BALANCER_PORT, &pods);
    let victims = ["n1", "n2"];
    victims.iter().for_each(|node| cluster.lab.kill(node).unwrap());
    pods.retain(|pod| !victims.contains(&pod.node.as_str()));
    wait_served_by(cluster, "n5", &ip, LOAD_BALANCER_PORT, &pods);
    victims.iter().for_each(|node| cluster.start(node));
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
