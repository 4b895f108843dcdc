//! IPv6 is turned on under traffic. That cannot be undone, so the scenario has a lab of its own.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::Backend,
    base::{netns, wait},
    cluster::{up, workload::web},
};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("ipv6_is_turned_on_under_traffic", turned_on_under_traffic).long()];

const MEMBERS: [&str; 3] = ["n1", "n2", "n3"];
const WORKER: &str = "n4";
const ECHO_PORT: u16 = 9000;
/// More than the worker hands out in this scenario.
const SCANNED_ADDRESSES: u128 = 12;
const SCAN_PERIOD: Duration = Duration::from_millis(100);

/// Connects from a node to the first addresses of the worker's IPv6 range, again and again, until it is dropped.
struct Scanner {
    targets: Vec<IpAddr>,
    reached: Arc<Mutex<BTreeSet<IpAddr>>>,
    is_stopped: Arc<AtomicBool>,
}

impl Scanner {
    fn start(cluster: &Cluster, node: &str, range: Ipv6Addr) -> Self {
        let hosts = (2..2 + SCANNED_ADDRESSES).map(|host| Ipv6Addr::from_bits(range.to_bits() + host).into());
        let scanner = Self { targets: hosts.collect(), reached: Arc::default(), is_stopped: Arc::default() };
        let pid = cluster.lab.init_of(node).unwrap().pid;
        for &address in &scanner.targets {
            let reached = Arc::clone(&scanner.reached);
            let is_stopped = Arc::clone(&scanner.is_stopped);
            let scan = move || {
                while !is_stopped.load(Ordering::Relaxed) {
                    if TcpStream::connect_timeout(&SocketAddr::new(address, web::PORT), SCAN_PERIOD).is_ok() {
                        reached.lock().unwrap().insert(address);
                    }
                    thread::sleep(SCAN_PERIOD);
                }
                Ok(())
            };
            thread::spawn(move || netns::inside(pid, scan));
        }
        scanner
    }

    fn has_reached(&self, address: IpAddr) -> bool {
        assert!(self.targets.contains(&address), "{address} is not scanned");
        self.reached.lock().unwrap().contains(&address)
    }

    #[track_caller]
    fn await_reached(&self, address: IpAddr) {
        until(&format!("the scanner to reach {address}"), || {
            if self.has_reached(address) { Ok(()) } else { Err(format!("{:?}", self.reached)) }
        });
    }
}

impl Drop for Scanner {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

#[track_caller]
fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait::until(what, LIMIT, look).unwrap_or_else(|e| panic!("{e}"))
}

fn await_page(cluster: &Cluster, pod: &str, host: &str) {
    until(&format!("{pod} to reach {host}"), || {
        let ran = cluster.ask_from_pod("default", pod, &format!("http://{host}/"));
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
}

fn cluster_ip(cluster: &Cluster, service: &str) -> String {
    cluster.trellis(&["get", "service", service, "-o", "jsonpath={.spec.clusterIP}"]).ok().trim().to_owned()
}

fn web_container_ids(cluster: &Cluster) -> String {
    let path = "jsonpath={.items[*].status.containerStatuses[*].containerID}";
    cluster.trellis(&["get", "pods", "-l", "app=web", "-o", path]).ok()
}

/// Returns when the agent answers for `pod` again.
fn restart_worker_daemons(cluster: &Cluster, pod: &str) {
    for daemon in up::daemons_of(cluster.lab.topology().node(WORKER).unwrap()) {
        cluster.lab.stop_daemon(WORKER, &daemon.name).unwrap();
        cluster.lab.start_daemon(WORKER, daemon).unwrap();
    }
    until("the agent to answer", || {
        let ran = cluster.trellis(&["exec", pod, "--", "env"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
    cluster.wait_all_nodes_ready();
}

fn pod_on(node: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [{"name": "web", "image": web::IMAGE}]}})
}

fn start_pod(cluster: &Cluster, pod: &Value) {
    cluster.api.apply(pod).unwrap();
    cluster.wait_ready("default", &format!("app={}", pod["metadata"]["name"].as_str().unwrap()), 1);
}

fn start_script(cluster: &Cluster, node: &str, name: &str, script: &str) {
    let mut pod = pod_on(node, name);
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", script]);
    start_pod(cluster, &pod);
}

/// A Pod on the worker that the policy `closed` selects.
fn start_closed(cluster: &Cluster, name: &str) {
    let mut pod = pod_on(WORKER, name);
    pod["metadata"]["labels"]["closed"] = json!("yes");
    start_pod(cluster, &pod);
}

/// Starts the Pods `requests` and `connection`, which log `ok` for each request and each echoed line.
fn start_traffic(cluster: &Cluster, client: &str) {
    cluster.trellis(&["expose", "deployment/web", "--port=80", &format!("--target-port={}", web::PORT)]).ok();
    let web = cluster_ip(cluster, "web");
    start_script(cluster, "n2", "echo", &format!("exec nc -ll -p {ECHO_PORT} -e cat"));
    cluster.trellis(&["expose", "pod/echo", &format!("--port={ECHO_PORT}")]).ok();
    let echo = format!("{} {ECHO_PORT}", cluster_ip(cluster, "echo"));

    await_page(cluster, client, &web);
    until("the echo Service", || {
        let ran = cluster.trellis(&["exec", client, "--", "sh", "-c", &format!("echo ok | nc -w 1 {echo}")]);
        if ran.stdout == "ok\n" { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    let request = format!("timeout 5 wget -q -O /dev/null http://{web}/ && echo ok || echo failed");
    start_script(cluster, WORKER, "requests", &format!("while sleep 0.1; do {request}; done"));
    let connection = format!("while sleep 0.1; do echo ok; done | nc {echo}; echo closed; sleep 100000");
    start_script(cluster, WORKER, "connection", &connection);
}

/// Asserts that nothing has failed so far, and waits for ten more successes of each kind.
#[track_caller]
fn check_traffic(cluster: &Cluster) {
    for pod in ["requests", "connection"] {
        let successes = || {
            let log = cluster.trellis(&["logs", pod]).ok();
            let failures: Vec<&str> = log.lines().filter(|line| *line != "ok").collect();
            assert!(failures.is_empty(), "{pod}: {failures:?}");
            log.lines().count()
        };
        let before = successes();
        until(&format!("more traffic of {pod}"), || match successes() {
            now if now >= before + 10 => Ok(()),
            now => Err(format!("{now} successes")),
        });
        let status = cluster.api.get("Pod", "default", pod).unwrap().unwrap()["status"].take();
        assert_eq!(status["containerStatuses"][0]["restartCount"], 0, "{status}");
    }
}

fn ipv6_of(cluster: &Cluster, pod: &str) -> IpAddr {
    let addresses = cluster.addresses("default", pod);
    *addresses.get(1).unwrap_or_else(|| panic!("{pod} has only {addresses:?}"))
}

fn await_ipv6_range(cluster: &Cluster, node: &str) -> Ipv6Addr {
    until(&format!("the IPv6 range of {node}"), || {
        let spec = cluster.api.get("Node", "", node).unwrap().unwrap()["spec"].take();
        let range = spec["podCIDRs"][1].as_str().and_then(|range| range.split_once('/'));
        range.and_then(|(network, _)| network.parse().ok()).ok_or_else(|| spec.to_string())
    })
}

fn turned_on_under_traffic(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("v6", &["--control-planes", "3", "--workers", "1"], &[]).unwrap();
    cluster.import_web_image();
    cluster.wait_all_nodes_ready();
    cluster.apply("web.json", &web::deployment("web", 4).to_string());
    let web_pods = cluster.wait_ready("default", "app=web", 4);
    let containers = web_container_ids(cluster);
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "closed"},
        "spec": {"podSelector": {"matchLabels": {"closed": "yes"}}, "policyTypes": ["Ingress"]}});
    cluster.api.apply(&policy).unwrap();
    start_closed(cluster, "closed-old");
    start_traffic(cluster, "closed-old");
    check_traffic(cluster);

    cluster.trellis(&["cluster", "settings", "set", "ipv6=auto"]).ok();
    // No Pod can have an IPv6 address before its node has the range.
    let scanner = Scanner::start(cluster, "n2", await_ipv6_range(cluster, WORKER));
    for member in MEMBERS {
        await_ipv6_range(cluster, member);
    }
    start_pod(cluster, &pod_on(WORKER, "open"));
    let open = ipv6_of(cluster, "open");
    scanner.await_reached(open);
    start_closed(cluster, "closed-new");
    let closed = ipv6_of(cluster, "closed-new");
    start_pod(cluster, &pod_on("n3", "client"));
    await_page(cluster, "client", &format!("[{open}]:{}", web::PORT));
    assert_ne!(cluster.ask_from_pod("default", "client", &format!("http://[{closed}]:{}/", web::PORT)).code, 0);
    // The scan goes on while the worker's daemons restart.
    restart_worker_daemons(cluster, "open");
    check_traffic(cluster);
    assert_eq!(*scanner.reached.lock().unwrap(), BTreeSet::from([open]), "closed-new has {closed}");

    assert_eq!(cluster.wait_ready("default", "app=web", 4), web_pods);
    assert_eq!(web_container_ids(cluster), containers, "a container was restarted");
    let lacking = cluster.trellis(&["cluster", "ipv6"]).ok();
    assert!(lacking.contains("closed-old") && !lacking.contains("closed-new"), "{lacking}");
    // The control: only the policy kept the scanner out.
    cluster.api.delete("NetworkPolicy", "default", "closed", None).unwrap();
    scanner.await_reached(closed);
    Outcome::Passed
}
