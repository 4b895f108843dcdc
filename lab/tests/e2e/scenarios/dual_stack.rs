//! Pods, Services, policies and faults over IPv6.

mod router;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{Backend, namespaces::outside::client::OutsideClient},
    cluster::workload::web,
};

use super::{chaos_network, policy, reachability, tunnels};
use crate::{
    cluster::{Cluster, Pod, SILENCE},
    harness::{Outcome, Scenario},
    own_lab::until,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("dual_stack_services_answer_over_routes_and_vxlan", services).dual_stack(),
    Scenario::new("dual_stack_flows_and_can_reach_explain_a_policy", flows).long().dual_stack(),
    Scenario::new("dual_stack_policy_admits_whom_it_names", policy::ingress).long().dual_stack(),
    Scenario::new("dual_stack_policy_holds_from_the_first_packet", policy::from_the_first_packet).dual_stack(),
    Scenario::new("dual_stack_policy_admits_the_first_syn", policy::first_syn_is_admitted).dual_stack(),
    Scenario::new("dual_stack_can_reach_agrees_with_packets", reachability::random_policies).long().dual_stack(),
    Scenario::new("dual_stack_port_faults_reach_ipv6_clients", chaos_network::services_and_dns).long().dual_stack(),
    Scenario::new("dual_stack_call_faults_reach_ipv6_callers", chaos_network::between_services).long().dual_stack(),
    Scenario::new("dual_stack_faults_apply_and_a_dead_node_is_dropped", faults).dual_stack(),
    Scenario::new("dual_stack_pods_outlast_a_routers_change_of_prefix", router::prefix_change).long().no_faults(),
];

const HOST_PORT: u16 = 8006;
const BALANCER_PORT: u16 = 8600;

/// Starts a Pod of the web image, and returns it with its IPv6 address.
fn start(cluster: &Cluster, name: &str, node: &str, host_port: Option<u16>) -> (Pod, IpAddr) {
    let mut pod = web::deployment(name, 1)["spec"]["template"].take();
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["name"] = json!(name);
    pod["spec"]["nodeName"] = json!(node);
    if let Some(port) = host_port {
        pod["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(port);
    }
    cluster.api.apply(&pod).unwrap();
    let pod = cluster.wait_ready("default", &format!("app={name}"), 1).remove(0);
    let addresses = cluster.addresses("default", name);
    let [IpAddr::V4(_), ipv6 @ IpAddr::V6(_)] = addresses[..] else { panic!("{name} has {addresses:?}") };
    (pod, ipv6)
}

fn url(address: IpAddr, port: u16) -> String {
    format!("http://{}/", SocketAddr::new(address, port))
}

/// Waits until the Pod `server` answers a request of the Pod `client`.
#[track_caller]
fn await_page(cluster: &Cluster, client: &str, url: &str, server: &str) {
    until(&format!("{url} from {client}"), || {
        let ran = cluster.ask_from_pod("default", client, url);
        if ran.stdout.starts_with(&format!("pod {server} ")) { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

/// Deleted however the scenario ends.
struct Service<'a> {
    cluster: &'a Cluster,
    name: &'static str,
}

impl<'a> Service<'a> {
    /// It selects the Pods of `app`. `fields` are added to its spec.
    fn create(cluster: &'a Cluster, name: &'static str, app: &str, fields: &Value) -> Self {
        let mut service = web::service(app);
        service["metadata"]["name"] = json!(name);
        service["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        cluster.api.apply(&service).unwrap();
        Self { cluster, name }
    }

    fn get(&self) -> Value {
        self.cluster.api.get("Service", "default", self.name).unwrap().unwrap()
    }

    fn cluster_ips(&self) -> Vec<IpAddr> {
        serde_json::from_value(self.get()["spec"]["clusterIPs"].take()).unwrap()
    }

    fn full_name(&self) -> String {
        format!("{}.default.svc.cluster.local", self.name)
    }
}

impl Drop for Service<'_> {
    fn drop(&mut self) {
        let _ = self.cluster.api.delete("Service", "default", self.name, None);
    }
}

#[track_caller]
fn await_record(cluster: &Cluster, kind: &str, name: &str, expected: &str) {
    until(&format!("the {kind} record of {name}"), || {
        let ran = cluster.trellis(&["exec", "client", "--", "busybox", "nslookup", &format!("-type={kind}"), name]);
        if ran.stdout.split_whitespace().any(|word| word == expected) { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

fn reverse_name(address: Ipv6Addr) -> String {
    let nibbles = format!("{:032x}", address.to_bits());
    let labels: Vec<String> = nibbles.chars().rev().map(String::from).collect();
    format!("{}.ip6.arpa", labels.join("."))
}

fn services(cluster: &mut Cluster) -> Outcome {
    let topology = cluster.lab.topology();
    let address_of = |node: &str| topology.ipv6_address(topology.node(node).unwrap().address).map(|own| own.ip());
    let (Some(idle_node), Some(server_node)) = (address_of("n3"), address_of("n5")) else {
        return Outcome::Skipped("the nodes of a lab with a router have no IPv6 addresses".to_owned());
    };
    cluster.import_web_image();
    let (_, client) = start(cluster, "client", "n4", None);
    let (_, server) = start(cluster, "server", "n5", Some(HOST_PORT));

    let six = Service::create(cluster, "six", "server", &json!({"ipFamilies": ["IPv6"]}));
    let headless = Service::create(cluster, "pods", "server", &json!({"ipFamilies": ["IPv6"], "clusterIP": "None"}));
    let ports = json!([{"port": BALANCER_PORT, "targetPort": "http"}]);
    let balancer = json!({"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "ports": ports});
    let both = Service::create(cluster, "both", "server", &balancer);
    let [IpAddr::V6(six_ip)] = six.cluster_ips()[..] else { panic!("{}", six.get()) };
    let [both_ipv4 @ IpAddr::V4(_), both_ipv6 @ IpAddr::V6(_)] = both.cluster_ips()[..] else {
        panic!("{}", both.get())
    };

    await_record(cluster, "AAAA", &six.full_name(), &six_ip.to_string());
    await_record(cluster, "AAAA", &headless.full_name(), &server.to_string());
    await_record(cluster, "AAAA", &both.full_name(), &both_ipv6.to_string());
    await_record(cluster, "A", &both.full_name(), &both_ipv4.to_string());
    await_record(cluster, "PTR", &reverse_name(six_ip), &six.full_name());
    until("a node's IPv6 address in the load balancer's status", || {
        let ingress = both.get()["status"]["loadBalancer"]["ingress"].to_string();
        if ingress.contains(&format!("\"{idle_node}\"")) { Ok(()) } else { Err(ingress) }
    });

    let node_port: u16 = serde_json::from_value(both.get()["spec"]["ports"][0]["nodePort"].take()).unwrap();
    let outside = OutsideClient::connect(&cluster.lab).unwrap();
    let check_paths = |device: &str| {
        for (node, to) in [("n4", server), ("n5", client), ("n3", server)] {
            tunnels::await_route(cluster, node, &to.to_string(), device);
        }
        let by_address = [(server, web::PORT), (both_ipv4, BALANCER_PORT), (both_ipv6, BALANCER_PORT)];
        for (address, port) in by_address {
            await_page(cluster, "client", &url(address, port), "server");
        }
        await_page(cluster, "client", "http://six/", "server");
        await_page(cluster, "server", "http://six/", "server");
        until("a node's own request", || cluster.ask("n1", &six_ip.to_string(), web::SERVICE_PORT));
        for target in [(idle_node, node_port), (idle_node, BALANCER_PORT), (server_node, HOST_PORT)] {
            let get = || outside.get(target.into(), SILENCE).map_err(|error| error.to_string());
            let page = until(&format!("{target:?} from outside, over {device}"), get).body;
            assert!(page.starts_with("pod server "), "{page}");
        }
    };
    check_paths("eth0");
    super::hosts::node_check(cluster, "n4", "ok    IPv6: forwards packets within");
    let mode = tunnels::Mode(cluster);
    mode.set("vxlan");
    check_paths("trellis-vxlan");
    drop(mode);
    check_paths("eth0");
    Outcome::Passed
}

fn flows(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let (_, friend) = start(cluster, "friend", "n2", None);
    let (_, stranger) = start(cluster, "stranger", "n2", None);
    let (_, server) = start(cluster, "server", "n3", None);
    let page = url(server, web::PORT);
    await_page(cluster, "stranger", &page, "server");

    let from_friend = json!([{"from": [{"ipBlock": {"cidr": format!("{friend}/128")}}]}]);
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "friend"},
        "spec": {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": from_friend}});
    cluster.api.apply(&policy).unwrap();
    let is_denied = || cluster.ask_from_pod("default", "stranger", &page).code != 0;
    until("the stranger to be denied", || if is_denied() { Ok(()) } else { Err("it is admitted".to_owned()) });
    await_page(cluster, "friend", &page, "server");

    for (source, verdict) in [(friend, "allowed"), (stranger, "denied")] {
        until(&format!("the {verdict} flow from {source}"), || {
            let listed: Value = serde_json::from_str(&cluster.trellis(&["net", "flows", "-o", "json"]).ok()).unwrap();
            let matches = |flow: &Value| {
                flow["source"]["address"] == source.to_string()
                    && flow["destination"]["name"] == "server"
                    && flow["verdict"] == verdict
            };
            if listed["flows"].as_array().unwrap().iter().any(matches) { Ok(()) } else { Err(listed.to_string()) }
        });
    }
    let admitted = cluster.trellis(&["net", "can-reach", "friend", "pod/server:8080", "--probe"]).ok();
    assert!(admitted.contains("but only over IPv6"), "{admitted}");
    let denied = cluster.trellis(&["net", "can-reach", "stranger", &format!("[{server}]:8080")]);
    assert!(denied.code == 1 && denied.stdout.contains("denied by NetworkPolicy default/friend"), "{denied:?}");

    cluster.lab_command(&["daemon", "stop", "n3", "netd"]).ok();
    let friends_request = cluster.ask_from_pod("default", "friend", &page);
    let is_still_denied = is_denied();
    cluster.lab_command(&["daemon", "start", "n3", "netd"]).ok();
    assert!(is_still_denied && friends_request.code == 0, "while netd is down: {friends_request:?}");
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}

fn faults(cluster: &mut Cluster) -> Outcome {
    const DELAY: Duration = Duration::from_millis(100);
    cluster.import_web_image();
    let (victim, address) = start(cluster, "victim", "n5", None);
    start(cluster, "survivor", "n3", None);
    cluster.trellis(&["label", "pod", "victim", "survivor", "app=pair", "--overwrite"]).ok();
    let service = Service::create(cluster, "pair", "pair", &json!({"ipFamilies": ["IPv6"]}));
    let cluster_ip = service.cluster_ips()[0].to_string();
    let await_servers = |expected: &[&str]| {
        until(&format!("30 answers in a row, from {expected:?}"), || {
            let mut servers = BTreeSet::new();
            for _ in 0..30 {
                let page = cluster.ask("n4", &cluster_ip, web::SERVICE_PORT)?.body;
                servers.extend(page.split(' ').nth(1).map(str::to_owned));
            }
            if servers.iter().eq(expected) { Ok(()) } else { Err(format!("{servers:?}")) }
        });
    };
    await_servers(&["survivor", "victim"]);

    let ask = || cluster.ask("n4", &address.to_string(), web::PORT);
    cluster.lab.delay(&victim.node, DELAY).unwrap();
    let begin = Instant::now();
    ask().unwrap();
    assert!(begin.elapsed() >= DELAY * 4, "two round trips took {:?}", begin.elapsed());
    cluster.lab.heal().unwrap();
    // The other nodes still hear both, so neither is declared dead.
    cluster.lab_command(&["partition", "--one-way", "n4", "/", "n5"]).ok();
    assert!(ask().is_err(), "a request crossed the partition");
    cluster.lab.heal().unwrap();
    until("an answer after healing", ask);

    cluster.lab.kill(&victim.node).unwrap();
    await_servers(&["survivor"]);
    until("the IPv6 slice to drop the dead node's Pod", || {
        let slices = cluster.api.list("EndpointSlice", "default", "kubernetes.io/service-name=pair").unwrap();
        let endpoints = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
        let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
        let names: Vec<&Value> = ready.map(|endpoint| &endpoint["targetRef"]["name"]).collect();
        if names == ["survivor"] { Ok(()) } else { Err(format!("{slices:?}")) }
    });
    cluster.start(&victim.node);
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
