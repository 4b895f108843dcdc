//! Pods with an intercepting sidecar, set up as Linkerd's injector does it, and what the tools say about them.

use std::fs;

use serde_json::{Value, json};
use trellis_lab_core::cluster::workload::image::{Entry, Kind};
use trellis_proto::api::{ReviewRequest, access_client::AccessClient};

use crate::{
    cluster::{self, Cluster, LIMIT, Pod, Ran},
    harness::{Outcome, Scenario},
    images::{self, Builder},
    own_lab::until,
    sidecar::{self, ADMIN, INBOUND, OUTBOUND},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("mesh_sidecars_carry_traffic_and_are_explained", traffic).long().no_faults(),
    Scenario::new("mesh_clients_meet_a_port_fault", port_fault).long(),
];

const IMAGE: &str = "mesh:1";
const NFT: &str = "/usr/sbin/nft";
const CAP_NET_ADMIN: u32 = 1 << 12;
const PROXY: &str = "linkerd-proxy";
const PROXY_USER: u32 = 2102;
const AUDIENCE: &str = "identity.mesh.example";
const CLIENT_NODE: &str = "n4";
const SERVER_NODE: &str = "n5";
const SERVE: &str = "echo hello >/tmp/index.html; exec httpd -f -p 80 -h /tmp";

fn spec(node: &str, script: &str) -> Value {
    json!({"nodeName": node, "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "app", "image": IMAGE, "command": ["sh", "-ec", script]}]})
}

/// Neither added container runs as root, so `nft` depends on its file capability.
fn inject(cluster: &Cluster, mut spec: Value) -> Value {
    let program = cluster.lab.add_program(&std::env::current_exe().unwrap()).unwrap();
    let rules = format!(
        "table ip mesh {{
            chain in {{ type nat hook prerouting priority -100; tcp dport != {ADMIN} redirect to :{INBOUND}; }}
            chain out {{ type nat hook output priority -100; skuid != {PROXY_USER} oif != lo ip protocol tcp redirect to :{OUTBOUND}; }}
        }}"
    );
    let context = |user: u32, capabilities: &[&str]| {
        json!({"runAsUser": user, "runAsNonRoot": true, "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "seccompProfile": {"type": "RuntimeDefault"}, "capabilities": {"add": capabilities}})
    };
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    spec["initContainers"] = json!([
        {"name": "linkerd-init", "image": IMAGE, "command": [NFT, rules], "securityContext": context(65534, &["NET_ADMIN"])},
        {"name": PROXY, "image": IMAGE, "command": ["/program", sidecar::ARGUMENT], "restartPolicy": "Always",
            "securityContext": context(PROXY_USER, &[]),
            "env": [field("_sa", "spec.serviceAccountName"), field("_ips", "status.podIPs"),
                {"name": "IDENTITY", "value": "$(_sa) at $(_ips)"}],
            "ports": [{"name": PROXY, "containerPort": INBOUND}, {"name": "linkerd-admin", "containerPort": ADMIN}],
            "startupProbe": {"httpGet": {"port": ADMIN}, "periodSeconds": 1, "failureThreshold": 60},
            "volumeMounts": [{"name": "program", "mountPath": "/program"}, {"name": "tokens", "mountPath": "/tokens"},
                {"name": "identity", "mountPath": "/identity"}]}]);
    spec["volumes"] = json!([
        {"name": "program", "hostPath": {"path": program, "type": "File"}},
        {"name": "tokens", "projected": {"sources": [{"serviceAccountToken": {"path": "identity", "audience": AUDIENCE}}]}},
        {"name": "identity", "emptyDir": {"medium": "Memory"}}]);
    spec
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
}

/// A meshed server and client, and the Pod `plain` without a sidecar. The sidecar tunnels to the headless Service.
struct Mesh<'a> {
    cluster: &'a Cluster,
    server: Pod,
    client: Pod,
}

impl<'a> Mesh<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        // The image has only the program's libraries: the program is too large to import quickly.
        let program = std::env::current_exe().unwrap();
        let nft =
            Entry { kind: Kind::CopyWithCapabilities(NFT.into(), CAP_NET_ADMIN), ..Entry::text(&NFT[1..], 0o755, "") };
        let image = Builder::new(IMAGE).program(NFT).entry(nft).program_at(&program, "/program").file("/program", "");
        images::import(cluster, &[image]);
        let service =
            |address: &str| json!({"clusterIP": address, "selector": {"app": "meshed"}, "ports": [{"port": 80}]});
        for object in [
            object("v1", "Service", "virtual", &service("")),
            object("v1", "Service", "tunneled", &service("None")),
            object("v1", "Pod", "meshed", &inject(cluster, spec(SERVER_NODE, SERVE))),
            object("v1", "Pod", "client", &inject(cluster, spec(CLIENT_NODE, "exec sleep 1000"))),
            object("v1", "Pod", "plain", &spec(CLIENT_NODE, "exec sleep 1000")),
        ] {
            cluster.api.apply(&object).unwrap();
        }
        let [server, client, _] = ["meshed", "client", "plain"]
            .map(|name| cluster.wait_ready("default", &format!("app={name}"), 1).remove(0));
        Self { cluster, server, client }
    }

    fn run(&self, line: &str) -> Ran {
        self.cluster.trellis(&line.split(' ').collect::<Vec<_>>())
    }

    /// Repeats the command until it has this exit code and prints these words.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, words: &str) {
        until(&format!("`{line}` to exit with {code} and print {words:?}"), || {
            let ran = self.run(line);
            let has_words = ran.stdout.contains(words) || ran.stderr.contains(words);
            if ran.code == code && has_words { Ok(()) } else { Err(format!("{ran:?}")) }
        });
    }

    #[track_caller]
    fn expect_page(&self, pod: &str, host: &str) {
        self.expect(&format!("exec {pod} -c app -- timeout 2 wget -qO- http://{host}"), 0, "hello");
    }

    fn admit_only(&self, port: u16) {
        let spec = json!({"podSelector": {"matchLabels": {"app": "meshed"}}, "ingress": [{"ports": [{"port": port}]}]});
        self.cluster.api.apply(&object("networking.k8s.io/v1", "NetworkPolicy", "one-port", &spec)).unwrap();
    }

    fn check_interception(&self) {
        let (server, client) = (&self.server.address, &self.client.address);
        let service = self.cluster.api.get("Service", "default", "virtual").unwrap().unwrap();
        let cluster_ip = service["spec"]["clusterIP"].as_str().unwrap();
        self.expect_page("client", "virtual");
        self.expect(&format!("logs client -c {PROXY}"), 0, &format!("outbound to {cluster_ip}:80\n"));
        self.expect(&format!("logs meshed -c {PROXY}"), 0, &format!("inbound from {client} to {server}:80\n"));
        self.expect_page("client", "tunneled");
        self.expect(&format!("logs client -c {PROXY}"), 0, &format!("outbound to {server}:80\n"));
    }

    fn check_identity(&self) {
        self.expect(&format!("logs client -c {PROXY}"), 0, &format!("identity default at {}\n", self.client.address));
        let token = self.run(&format!("exec client -c {PROXY} -- cat {}", sidecar::IDENTITY)).ok();
        let json = json!({"spec": {"token": token, "audiences": [AUDIENCE]}}).to_string().into();
        let review = ReviewRequest { kind: "TokenReview".to_owned(), namespace: String::new(), json };
        let call =
            self.cluster.api.connection().call(|chan| async { AccessClient::new(chan).review(review.clone()).await });
        let reply = self.cluster.api.runtime().block_on(call).unwrap().into_inner();
        let reviewed: Value = serde_json::from_slice(&reply.json).unwrap();
        assert_eq!(reviewed["status"]["user"]["username"], "system:serviceaccount:default:default", "{reviewed}");
    }

    fn check_probes(&self) {
        self.expect("net can-reach client service/virtual", 0, "on TCP port 80, unless the mesh refuses it");
        self.expect("net can-reach client meshed:80 --probe", 1, "redirected to 127.0.0.1:4140");
        self.expect("net can-reach plain meshed:80 --probe", 0, "a program listens behind it");
        self.expect("net can-reach plain meshed:81 --probe", 1, "nothing listens on that port behind it");
        self.expect("why service/virtual", 0, "the sidecar proxy \"linkerd-proxy\" hides that");
    }

    /// NetworkPolicy sees the tunnel's port for a meshed client, and the application's for any other.
    fn check_policies(&self) {
        self.admit_only(80);
        self.expect("exec client -c app -- timeout 1 wget -qO- http://tunneled", 143, "");
        self.expect("net can-reach client service/tunneled", 1, "on TCP port 4143, so policies see that port");
        self.expect("net can-reach plain service/tunneled", 0, "yes: ");
        self.expect_page("plain", "tunneled");
        self.expect("net flows --denied", 0, "port 4143 is Linkerd's proxy");
        self.expect("why pod/client", 0, "on port 4143/TCP");

        self.admit_only(INBOUND);
        self.expect_page("client", "tunneled");
        self.expect("net can-reach client service/tunneled", 0, "yes: ");
        self.expect("net can-reach client meshed", 0, "allowed: TCP 1-65535");
        self.expect("net can-reach plain service/tunneled", 1, "no: ");
        self.expect("why service/tunneled", 0, "No problem found");
    }
}

impl Drop for Mesh<'_> {
    fn drop(&mut self) {
        self.run("delete service virtual tunneled");
    }
}

fn traffic(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[NFT]) {
        return Outcome::Skipped(why);
    }
    let mesh = Mesh::start(cluster);
    mesh.check_interception();

    // Its only attempt succeeds because the sidecar starts first, and it completes because the sidecar is then stopped.
    let mut task = inject(mesh.cluster, spec(CLIENT_NODE, "wget -qO- http://tunneled | grep hello"));
    task["restartPolicy"] = "Never".into();
    let job = object("batch/v1", "Job", "task", &json!({"backoffLimit": 0, "template": {"spec": task}}));
    mesh.cluster.api.apply(&job).unwrap();
    mesh.check_identity();
    mesh.check_probes();
    mesh.run("wait --for=condition=Complete job/task --timeout=60s").ok();

    mesh.check_policies();
    Outcome::Passed
}

const PORT_FAULT: &str = r#"
[[check]]
name = "meshed client"
command = ["trellis", "exec", "client", "-c", "app", "--", "wget", "-qO-", "http://tunneled"]
timeout = "10s"
invariant = true

[[check]]
tcp = "virtual:80"
timeout = "5s"

[[fault]]
kind = "reset"
service = "tunneled"
port = 80
duration = "5s"

[expect]
max_outage = "30s"
cluster_checks = false
"#;

/// The meshed client never connects to the port that the fault names.
fn port_fault(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[NFT]) {
        return Outcome::Skipped(why);
    }
    let mesh = Mesh::start(cluster);
    let (folder, name) = (mesh.cluster.folder(), &mesh.cluster.name);
    let (scenario, report) = (folder.join("mesh.toml"), folder.join("mesh-report"));
    fs::write(&scenario, PORT_FAULT).unwrap();
    let mut command = cluster::lab_command(name, folder);
    let ran = cluster::run(command.args(["chaos", "run"]).arg(scenario).arg("--report").arg(&report), LIMIT * 5);
    assert_eq!(ran.code, 1, "{}{}", ran.stderr, ran.stdout);
    let report: Value = serde_json::from_slice(&fs::read(report.join("report.json")).unwrap()).unwrap();
    let [command, tcp] = [0, 1].map(|index| &report["application"][index]);
    assert_eq!([&command["status"], &tcp["status"]], ["failed", "passed"], "{}", ran.stdout);
    assert!(tcp["notes"].to_string().contains("accepts connections even if the application is down"), "{tcp}");
    Outcome::Passed
}
