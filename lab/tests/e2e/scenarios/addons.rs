//! What add-ons expect of a cluster: unmodified Vault and Prometheus, a log collector, and a service mesh.

use std::{fs, path::PathBuf, time::Duration};

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend as _, base::wait};
use trellis_proto::patience::stretched;

use crate::{
    clients,
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
    images::{self, Builder},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("addon_vault_logs_a_pod_in", vault).long(),
    Scenario::new("addon_prometheus_has_every_target_up", prometheus).long().no_faults(),
    Scenario::new("addon_log_collector_reads_var_log", log_collector).no_faults(),
    Scenario::new("addon_sidecar_receives_redirected_traffic", sidecar).long(),
];

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const CURL: &str = "/usr/bin/curl";
const NFT: &str = "/usr/sbin/nft";
const TOOLS: &str = "tools:1";

fn example(name: &str) -> String {
    format!("{}/../examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// A program to mount into a Pod, because an image of it would take long to import.
fn program(cluster: &Cluster, name: &str) -> Result<PathBuf, String> {
    let path = clients::find(name)?.canonicalize().unwrap();
    if path.starts_with("/usr/bin") && name == "prometheus" {
        return Err("Debian's prometheus has no Kubernetes discovery (make test installs conda-forge's)".to_owned());
    }
    images::missing(&[CURL]).map_or(Ok(()), Err)?;
    images::import(cluster, &[Builder::new(TOOLS).program(CURL)]);
    Ok(cluster.lab.add_program(&path).unwrap())
}

/// Repeats a script in a Pod until its output is accepted.
#[track_caller]
fn until<T>(cluster: &Cluster, (namespace, pod): (&str, &str), script: &str, accept: impl Fn(&str) -> Option<T>) -> T {
    let found = wait::until(&format!("the output of `{script}`"), stretched(LIMIT), || {
        let ran = cluster.trellis(&["exec", "-n", namespace, pod, "-c", pod, "--", "sh", "-c", script]);
        accept(&ran.stdout).ok_or_else(|| {
            std::thread::sleep(Duration::from_millis(300));
            format!("{ran:?}")
        })
    });
    found.unwrap_or_else(|e| panic!("{e}\n{}", cluster.trellis(&["logs", "-n", namespace, pod, "-c", pod]).stdout))
}

fn containing(text: &'static str) -> impl Fn(&str) -> Option<String> {
    move |output| output.contains(text).then(|| output.to_owned())
}

const VAULT: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: vault}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: vault, namespace: vault}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: vault}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:auth-delegator"}
subjects: [{kind: ServiceAccount, name: vault, namespace: vault}]
---
apiVersion: v1
kind: Pod
metadata: {name: vault, namespace: vault, labels: {app: vault}}
spec:
  serviceAccountName: vault
  terminationGracePeriodSeconds: 0
  containers:
  - name: vault
    image: tools:1
    command: [/vault, server, -dev, -dev-no-store-token, -dev-root-token-id=root, "-dev-listen-address=0.0.0.0:8200"]
    volumeMounts: [{name: program, mountPath: /vault, readOnly: true}]
  volumes: [{name: program, hostPath: {path: "PROGRAM", type: File}}]
---
apiVersion: v1
kind: Pod
metadata: {name: app, namespace: vault, labels: {app: app}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: app, image: "tools:1", command: [sleep, "1000"]}]
"#;

fn vault(cluster: &mut Cluster) -> Outcome {
    let program = match program(cluster, "vault") {
        Ok(program) => program,
        Err(why) => return Outcome::Skipped(why),
    };
    cluster.apply("vault.yaml", &VAULT.replace("PROGRAM", program.to_str().unwrap()));
    let api = format!("http://{}:8200/v1", cluster.wait_ready("vault", "app=vault", 1).remove(0).address);
    cluster.wait_ready("vault", "app=app", 1);
    let (server, app) = (("vault", "vault"), ("vault", "app"));
    let configure = |path: &str, body: Value| {
        let post = format!("curl -sS -m 20 -w '%{{http_code}}' -H 'X-Vault-Token: root' -d '{body}' {api}/{path}");
        until(cluster, server, &post, |output| (output.ends_with("200") || output.ends_with("204")).then_some(()));
    };
    configure("secret/data/database", json!({"data": {"password": "from-vault"}}));
    configure("sys/policy/reader", json!({"policy": r#"path "secret/*" { capabilities = ["read"] }"#}));
    configure("sys/auth/kubernetes", json!({"type": "kubernetes"}));
    configure("auth/kubernetes/config", json!({"kubernetes_host": "https://kubernetes.default.svc"}));
    let role = json!({"bound_service_account_names": "default", "bound_service_account_namespaces": "vault",
        "token_policies": "reader", "audience": "https://kubernetes.default.svc.cluster.local"});
    configure("auth/kubernetes/role/app", role);

    let login =
        |token: &str| format!(r#"curl -sS -m 20 -d '{{"role":"app","jwt":"'{token}'"}}' {api}/auth/kubernetes/login"#);
    let own_token = format!("$(cat {ACCOUNT}/token)");
    let client_token = |output: &str| {
        let reply: Value = serde_json::from_str(output).ok()?;
        reply["auth"]["client_token"].as_str().map(str::to_owned)
    };
    let session = until(cluster, app, &login(&own_token), client_token);
    let read = format!("curl -sS -m 20 -H 'X-Vault-Token: {session}' {api}/secret/data/database");
    until(cluster, app, &read, containing("from-vault"));
    until(cluster, server, &login(&own_token), containing("service account name not authorized"));

    // Vault asks the cluster, so a token ends with its Pod.
    let token = until(cluster, app, &format!("cat {ACCOUNT}/token"), containing("."));
    cluster.trellis(&["delete", "pod", "app", "-n", "vault"]).ok();
    until(cluster, server, &login(&token), containing("permission denied"));
    cluster.trellis(&["delete", "clusterrolebinding/vault", "namespace/vault", "--wait=false"]).ok();
    Outcome::Passed
}

const CLAIM: &str = "
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: monitoring}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
";

/// Parts of the queries of kube-prometheus' dashboards and of metrics-server's input, for Prometheus' own Pod.
const QUERIES: &[&str] = &[
    r#"rate(container_cpu_usage_seconds_total{job=~".*cadvisor",image!="",container="prometheus"}[1m]) > 0"#,
    r#"container_memory_working_set_bytes{job=~".*cadvisor",image!="",container="prometheus"} > 1e6"#,
    r#"container_memory_rss{pod="prometheus",container!=""} > 1e6"#,
    r#"container_spec_memory_limit_bytes{container="prometheus"} == 512 * 2^20"#,
    r#"container_spec_cpu_quota{container="prometheus"} / container_spec_cpu_period == 2"#,
    r#"container_cpu_cfs_periods_total{container="prometheus"} > 0"#,
    r#"container_network_receive_bytes_total{namespace="monitoring",pod="prometheus",interface="eth0"} > 0"#,
    r#"container_memory_working_set_bytes{id="/"} < on(instance) machine_memory_bytes"#,
    r#"time() - container_start_time_seconds{job="kubelet-resource",container="prometheus"} < 600"#,
    r#"pod_memory_working_set_bytes{pod="prometheus"} > 1e6 and on(instance) node_cpu_usage_seconds_total > 0"#,
    r#"kubelet_running_pods == 1 and on(instance) kubelet_node_name"#,
    r#"kubelet_volume_stats_available_bytes{namespace="monitoring",persistentvolumeclaim="data"} > 0"#,
    r#"apiserver_request_total{job="kubernetes-apiservers",resource="nodes",verb="LIST",code="200"} > 0"#,
    r#"container_memory_swap{container="prometheus"} == 0"#,
    r#"workqueue_adds_total > 0 and workqueue_depth == 0 and workqueue_queue_duration_seconds_count > 0"#,
    r#"kubelet_runtime_operations_total{operation_type="start_container"} > kubelet_runtime_operations_errors_total"#,
    r#"kubelet_pod_start_duration_seconds_count > 0 < on(instance) kubelet_pod_worker_duration_seconds_count"#,
    r#"storage_operation_duration_seconds_count{operation_name="volume_mount",status="success"} > 0"#,
    r#"volume_manager_total_volumes{state="actual_state_of_world"} >= 4"#,
    r#"kubelet_evictions{eviction_signal="memory.available"} == 0"#,
    r#"kubelet_certificate_manager_client_ttl_seconds / 86400 > 7 < 366 and kubelet_server_expiration_renew_errors == 0"#,
    r#"rest_client_requests_total{code="200"} > 0"#,
];

fn prometheus(cluster: &mut Cluster) -> Outcome {
    let program = match program(cluster, "prometheus") {
        Ok(program) => program,
        Err(why) => return Outcome::Skipped(why),
    };
    let volumes = format!(
        "{{name: data, persistentVolumeClaim: {{claimName: data}}}}\n  - {{name: program, hostPath: {{path: {program:?}}}}}"
    );
    let manifest = fs::read_to_string(example("monitoring/in-cluster.yaml")).unwrap();
    let manifest = manifest
        .replace("scrape_interval: 15s, scrape_timeout: 10s", "scrape_interval: 4s, scrape_timeout: 4s")
        .replace("prom/prometheus:v2.55.1", TOOLS)
        .replace("mountPath: /data}", "mountPath: /data}\n    - {name: program, mountPath: /bin/prometheus}")
        .replace("{name: data, emptyDir: {}}", &volumes);
    cluster.apply("prometheus.yaml", &(manifest + CLAIM));
    let node = cluster.wait_ready("monitoring", "app=prometheus", 1).remove(0).node;
    let pod = ("monitoring", "prometheus");
    let api = "curl -sS -m 10 http://127.0.0.1:9090/api/v1";

    let nodes = &cluster.lab.topology().nodes;
    let targets = nodes.iter().filter(|node| node.is_control_plane()).count() + 3 * nodes.len() + 1;
    until(cluster, pod, &format!("{api}/targets?state=active"), |output| {
        let reply: Value = serde_json::from_str(output).ok()?;
        let active = reply["data"]["activeTargets"].as_array()?;
        (active.len() == targets && active.iter().all(|target| target["health"] == "up")).then_some(())
    });
    for query in QUERIES {
        until(cluster, pod, &format!("{api}/query --data-urlencode 'query={query}'"), containing(r#""value":"#));
    }

    // The node's port opens each path only for its own permission, and nothing that reaches into a container.
    let address = cluster.lab.topology().node(&node).unwrap().address;
    let curl = format!("curl -sS -m 10 --cacert {ACCOUNT}/ca.crt");
    let with_token = format!("-H \"Authorization: Bearer $(cat {ACCOUNT}/token)\"");
    for (credential, path, code) in [
        (&*with_token, "metrics/cadvisor", "200"),
        (&*with_token, "pods", "200"),
        (&*with_token, "stats/summary", "403"),
        (&*with_token, "exec/monitoring/prometheus/prometheus?command=true", "404"),
        ("-H 'Authorization: Bearer a.b.c'", "metrics", "401"),
        ("", "metrics", "401"),
        (&*with_token, "logs/", "403"),
    ] {
        let get =
            format!("{curl} --resolve agent.trellis:10250:{address} {credential} -o /dev/null -w '%{{http_code}}'");
        until(cluster, pod, &format!("{get} 'https://agent.trellis:10250/{path}'"), containing(code));
    }
    let head = format!("{curl} --head --resolve agent.trellis:10250:{address} https://agent.trellis:10250/metrics");
    until(cluster, pod, &format!("{head} && echo complete"), containing("complete"));
    let logs = format!("{curl} {with_token} https://kubernetes.default.svc/api/v1/nodes/{node}/proxy/logs/pods/");
    until(cluster, pod, &logs, containing("permission to get nodes/log"));
    let rules = r#"[{"op": "add", "path": "/rules/-", "value": {"apiGroups": [""], "resources": ["nodes/log"], "verbs": ["get"]}}]"#;
    cluster.trellis(&["patch", "clusterrole", "prometheus", "--type=json", "-p", rules]).ok();
    until(cluster, pod, &logs, containing("monitoring_prometheus_"));
    let events = cluster.trellis(&["get", "events", "-n", "monitoring", "--field-selector", "source=kubelet"]).ok();
    assert!(events.contains("Started"), "{events}");
    let summary = format!("{curl} {with_token} https://kubernetes.default.svc/api/v1/nodes/{node}/proxy/stats/summary");
    let summary: Value = until(cluster, pod, &summary, |output| serde_json::from_str(output).ok());
    let stats = &summary["pods"][0];
    let names = [&summary["node"]["nodeName"], &stats["podRef"]["name"], &stats["volume"][0]["pvcRef"]["name"]];
    assert_eq!(names, [&*node, "prometheus", "data"], "{summary}");
    assert!(stats["containers"][0]["memory"]["workingSetBytes"].as_u64() > Some(1 << 20), "{summary}");
    assert!(stats["cpu"]["usageNanoCores"].is_u64() && summary["node"]["fs"]["usedBytes"].is_u64(), "{summary}");
    let leftovers = ["clusterrole/prometheus", "clusterrolebinding/prometheus", "namespace/monitoring"];
    cluster.trellis(&[&["delete", "--wait=false"][..], &leftovers].concat()).ok();
    Outcome::Passed
}

const COLLECTOR: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: collector, labels: {app: collector}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 0
  containers:
  - name: collector
    image: busybox:1.37
    command: [sleep, "1000"]
    volumeMounts: [{name: logs, mountPath: /var/log}]
  volumes: [{name: logs, hostPath: {path: /var/log}}]
"#;

fn log_collector(cluster: &mut Cluster) -> Outcome {
    let node = cluster.other_node(&[]);
    images::import(cluster, &[Builder::new("busybox:1.37")]);
    cluster.apply("collector.yaml", &COLLECTOR.replace("NODE", &node));
    cluster.wait_ready("default", "app=collector", 1);
    let writer = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "writer", "labels": {"app": "writer"}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [
            {"name": "main", "image": "busybox:1.37", "command": ["sh", "-c", "echo hello >&2; exec sleep 1000"]}]}});
    cluster.apply("writer.json", &writer.to_string());
    let uid = cluster.wait_ready("default", "app=writer", 1).remove(0).uid;
    let collector = ("default", "collector");
    let file = format!("/var/log/pods/default_writer_{uid}/main/0.log");
    for path in [&*file, "/var/log/containers/writer_default_main-*.log"] {
        until(cluster, collector, &format!("cat {path}"), containing("Z stderr F hello\n"));
    }
    assert_eq!(cluster.trellis(&["logs", "writer"]).ok(), "hello\n");
    until(cluster, collector, &format!("rm {file} 2>&1"), containing("Read-only file system"));
    assert!(!std::path::Path::new(&file).exists(), "a lab node has written to the machine's /var/log");

    cluster.trellis(&["delete", "pod", "writer"]).ok();
    let only_own = |names: &str| (names.contains("collector_default") && !names.contains("writer")).then_some(());
    until(cluster, collector, "ls /var/log/pods /var/log/containers", only_own);
    Outcome::Passed
}

fn sidecar(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[NFT, images::NGINX]) {
        return Outcome::Skipped(why);
    }
    let netshoot = Builder::new("docker.io/nicolaka/netshoot:v0.13").program(NFT);
    images::import(cluster, &[netshoot, images::nginx("nginx:1.27"), Builder::new("busybox:1.37")]);
    let directory = example("sidecar-injection");
    cluster.trellis(&["apply", "-f", &directory]).ok();
    let web = cluster.wait_ready("mesh", "app=web", 1).remove(0);
    cluster.wait_ready("mesh", "app=client", 1);
    let pod = cluster.api.get("Pod", "mesh", "web").unwrap().unwrap();
    let injected: Vec<_> = pod["spec"]["initContainers"].as_array().unwrap().iter().map(|c| &c["name"]).collect();
    assert_eq!(injected, ["mesh-redirect", "mesh-proxy"]);

    // Both applications use only port 80, on which neither proxy listens.
    for host in ["web", &web.address] {
        let get = format!("timeout 5 wget -S -O - http://{host} 2>&1");
        let response = until(cluster, ("mesh", "client"), &get, containing("Welcome to nginx!"));
        let passed = ["X-Mesh-Outbound: client", "X-Mesh-Inbound: web"].map(|header| response.contains(header));
        assert_eq!(passed, [true, true], "{response}");
    }
    let direct = until(cluster, ("mesh", "web"), "wget -S -O - http://127.0.0.1 2>&1", containing("Welcome to nginx!"));
    assert!(!direct.contains("X-Mesh"), "the control: {direct}");
    cluster.trellis(&["delete", "-f", &directory, "--wait=false", "--ignore-not-found"]).ok();
    Outcome::Passed
}
