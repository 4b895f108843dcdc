//! Cluster DNS as glibc, musl and dig see it from Pods.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait, cluster::up, node::control::DaemonSpec};

use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::Outcome,
    images::{self, Builder},
};

const IMAGE: &str = "trellis.local/test/resolvers:1";
const NAMESPACE: &str = "names";
const NODE: &str = "n5";
const DIG: &str = "/usr/bin/dig";
const DNSMASQ: &str = "/usr/sbin/dnsmasq";
const MUSL_GCC: &str = "/usr/bin/musl-gcc";
const SUFFIX: &str = "names.svc.cluster.local";

fn compile(cluster: &Cluster, name: &str, compiler: &[&str]) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/scenarios/lookup.c");
    let program = cluster.folder().join(name);
    run(Command::new(compiler[0]).args(&compiler[1..]).arg(source).arg("-o").arg(&program), LIMIT).ok();
    program
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "spec": spec,
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {"app": name}}})
}

fn pod(name: &str, mut spec: Value) -> Value {
    spec["terminationGracePeriodSeconds"] = json!(0);
    // The server lets the node ask the Pod what it sees while there is no control plane.
    let script = "mkdir -p /www/cgi-bin; printenv CGI > /www/cgi-bin/web; chmod +x /www/cgi-bin/web; \
                  exec httpd -f -p 8080 -h /www";
    let cgi = "#!/bin/sh\nprintf '\\r\\n'; echo $WEB_SERVICE_HOST `/bin/glibc web`";
    // dig comes from the node: its libraries would make the image ten times as large.
    spec["volumes"] = json!([{"name": "usr", "hostPath": {"path": "/usr"}}]);
    spec["containers"] = json!([{"name": "c", "image": IMAGE, "command": ["sh", "-c", script],
        "env": [{"name": "CGI", "value": cgi}],
        "volumeMounts": [{"name": "usr", "mountPath": "/usr", "readOnly": true}]}]);
    object("v1", "Pod", name, spec)
}

fn manifests() -> Value {
    let service = |name, spec| object("v1", "Service", name, spec);
    let ports = json!([{"name": "http", "port": 80, "targetPort": 8080}]);
    let many: Vec<Value> = (1..=100).map(|n| json!({"addresses": [format!("198.51.100.{n}")]})).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}},
        service("web", json!({"selector": {"app": "db"}, "ports": ports})),
        service("db", json!({"selector": {"app": "db"}, "ports": ports, "clusterIP": "None"})),
        service("many", json!({"clusterIP": "None"})),
        service("www", json!({"type": "ExternalName", "externalName": format!("web.{SUFFIX}")})),
        service("pay", json!({"type": "ExternalName", "externalName": "pay.example"})),
        {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "endpoints": many,
            "metadata": {"name": "many", "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": "many"}}},
        pod("db", json!({"nodeName": "n4", "hostname": "db-0", "subdomain": "db", "setHostnameAsFQDN": true,
            "enableServiceLinks": false})),
        pod("client", json!({"nodeName": NODE})),
        pod("host", json!({"nodeName": "n3", "hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"})),
    ]})
}

/// Waits until a script in the Pod prints `expected`, with words separated by single spaces.
#[track_caller]
fn expect(cluster: &Cluster, pod: &str, script: &str, expected: &str) {
    wait::until(&format!("`{script}` in {pod} to print {expected:?}"), LIMIT, || {
        let ran = cluster.trellis(&["exec", "-n", NAMESPACE, pod, "--", "sh", "-c", script]);
        if ran.stdout.split_whitespace().eq(expected.split(' ')) { Ok(()) } else { Err(format!("{ran:?}")) }
    })
    .unwrap_or_else(|error| panic!("{error}"));
}

/// Makes dnsmasq on the node's loopback address the node's resolver, until the node restarts.
fn start_resolver(cluster: &Cluster) {
    let command = format!(
        "{DNSMASQ} -k --conf-file=/dev/null --pid-file= --user=root --no-resolv --no-hosts --bind-interfaces \
         --listen-address=127.0.0.1 --local=/#/ --host-record=pay.example,192.0.2.7"
    );
    let argv = command.split(' ').map(str::to_owned).collect();
    let daemon = DaemonSpec { name: "dnsmasq".to_owned(), argv, env: BTreeMap::new(), user: None };
    cluster.lab.start_daemon(NODE, daemon).unwrap();
    let script = "cp /etc/resolv.conf /run/resolv.conf; echo nameserver 127.0.0.1 > /etc/resolv.conf";
    assert_eq!(cluster.lab.run(NODE, &["sh", "-c", script], &BTreeMap::new()).unwrap().code, 0);
}

fn egress_policy_applies(cluster: &Cluster, web: &str) {
    let policy = |egress: Value| {
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": egress});
        cluster.api.apply(&object("networking.k8s.io/v1", "NetworkPolicy", "egress", spec)).unwrap();
    };
    let both = "for t in notcp tcp; do dig +search +short +time=1 +tries=1 +$t web | grep '^10' || echo none; done";
    policy(json!([]));
    expect(cluster, "client", both, "none none");
    let peer = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    policy(json!([{"to": [peer], "ports": [{"port": 53, "protocol": "UDP"}]}]));
    expect(cluster, "client", both, &format!("{web} none"));
}

fn reboot_without_control_plane(cluster: &Cluster, uid: &str, web: &str) {
    let data = cluster.lab.layout().node(NODE).path("data");
    let members: Vec<_> = cluster.lab.topology().control_planes().collect();
    for member in &members {
        cluster.lab.stop_daemon(&member.name, "control-plane").unwrap();
    }
    // The upstream server does not return after the reboot.
    let restore = "[ ! -e /run/resolv.conf ] || cp /run/resolv.conf /etc; sync /etc/resolv.conf";
    assert_eq!(cluster.lab.run(NODE, &["sh", "-ec", restore], &BTreeMap::new()).unwrap().code, 0);
    cluster.lab.kill(NODE).unwrap();
    cluster.start(NODE);
    let seen = wait::until("the Pod's variables and DNS after the reboot", LIMIT, || {
        let state = fs::read(data.join("node-agent/pods").join(uid).join("state.json")).map_err(|e| e.to_string())?;
        let state: Value = serde_json::from_slice(&state).map_err(|e| e.to_string())?;
        let address = format!("{}:8080", state["addresses"][0].as_str().ok_or("no address")?).parse().unwrap();
        let body = cluster.lab.http_get(NODE, address, "/cgi-bin/web", LIMIT / 10).map_err(|e| e.to_string());
        body.and_then(|got| if got.body.trim() == format!("{web} {web}") { Ok(()) } else { Err(got.body) })
    });
    for member in members {
        up::start_daemons(&cluster.lab, member).unwrap();
    }
    seen.unwrap_or_else(|error| panic!("{error}"));
    cluster.wait_all_nodes_ready();
}

pub fn resolvers(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[DIG, DNSMASQ, MUSL_GCC]) {
        return Outcome::Skipped(why);
    }
    let image = Builder::new(IMAGE)
        .program_at(&compile(cluster, "glibc", &["cc"]), "/bin/glibc")
        .program_at(&compile(cluster, "musl", &[MUSL_GCC, "-static"]), "/bin/musl");
    cluster.wait_all_nodes_ready();
    images::import(cluster, &[image]);
    cluster.apply("names.json", &manifests().to_string());
    cluster.wait_ready(NAMESPACE, "", 3);
    let client = cluster.wait_ready(NAMESPACE, "app=client", 1).remove(0);
    let db = cluster.wait_ready(NAMESPACE, "app=db", 1).remove(0).address;
    let service = cluster.api.get("Service", NAMESPACE, "web").unwrap().unwrap();
    let web = service["spec"]["clusterIP"].as_str().unwrap();

    let resolv_conf = format!("search {SUFFIX} svc.cluster.local cluster.local nameserver 10.96.0.10 options ndots:5");
    expect(cluster, "client", "cat /etc/resolv.conf", &resolv_conf);
    expect(cluster, "client", "echo $WEB_PORT ${DB_SERVICE_HOST-unset}", &format!("tcp://{web}:80 unset"));
    expect(cluster, "db", "hostname; echo ${WEB_PORT-unset}", &format!("db-0.db.{SUFFIX} unset"));
    expect(cluster, "client", "dig pay.example | grep -o SERVFAIL", "SERVFAIL");
    start_resolver(cluster);
    let dashed = format!("{}.names.pod", db.replace('.', "-"));
    for (name, expected) in [
        ("web", web),
        ("web.names", web),
        (&format!("web.{SUFFIX}."), web),
        ("www", web),
        ("db", &db),
        ("db-0.db", &db),
        (&dashed, &db),
        (web, &format!("web.{SUFFIX}")),
        (&db, &format!("db-0.db.{SUFFIX}")),
        ("pay", "192.0.2.7"),
        ("pay.example", "192.0.2.7"),
        ("missing", "not found"),
    ] {
        expect(cluster, "client", &format!("glibc {name}; musl {name}"), &format!("{expected} {expected}"));
    }
    expect(cluster, "host", "glibc web; dig +tcp +search +short web", &format!("{web} {web}"));
    for (script, expected) in [
        ("dig +search +short SRV _http._tcp.web", format!("0 100 80 web.{SUFFIX}.")),
        ("dig +search +short +tcp SRV _http._tcp.db", format!("0 100 8080 db-0.db.{SUFFIX}.")),
        ("dig +search +short pay", "pay.example. 192.0.2.7".to_owned()),
        ("dig +short TXT dns-version.cluster.local", "\"1.1.0\"".to_owned()),
        // The answer is too large for UDP, so both ask again over TCP.
        ("dig +search +short many | wc -l; glibc many | wc -l", "100 100".to_owned()),
    ] {
        expect(cluster, "client", script, &expected);
    }
    cluster.api.delete("Service", NAMESPACE, "www", None).unwrap();
    expect(cluster, "client", "glibc www", "not found");

    cluster.lab.stop_daemon(NODE, "dnsmasq").unwrap();
    reboot_without_control_plane(cluster, &client.uid, web);
    egress_policy_applies(cluster, web);
    cluster.api.delete("Namespace", "", NAMESPACE, None).unwrap();
    Outcome::Passed
}
