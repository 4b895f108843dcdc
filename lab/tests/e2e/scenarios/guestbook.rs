//! The application of examples/guestbook, applied as it is.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use trellis_lab_core::{backend::Backend, base::wait};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
    images::{self, Builder},
    own_lab::until,
};

const MANIFESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/guestbook");
const NAMESPACE: &str = "guestbook";
const NODE_PORT: u16 = 30088;
const ENTRY: &str = "<b>héllo</b> $(id) 100%s";
const REQUEST_LIMIT: Duration = Duration::from_secs(10);

/// A request from the node `from` to the NodePort of the node `to`.
fn get(cluster: &Cluster, from: &str, to: &str, path: &str) -> Result<String, String> {
    let address = SocketAddr::from((cluster.lab.topology().node(to).unwrap().address, NODE_PORT));
    let response = cluster.lab.http_get(from, address, path, REQUEST_LIMIT).map_err(|error| error.to_string())?;
    if response.status == 200 { Ok(response.body) } else { Err(format!("{}: {}", response.status, response.body)) }
}

/// The name of the backend Pod that returned the entry from redis.
fn backend(cluster: &Cluster, from: &str, to: &str) -> Result<String, String> {
    let body = get(cluster, from, to, "/entries")?;
    let name = body.lines().next().and_then(|line| line.strip_prefix("Served by ")).map(str::to_owned);
    name.filter(|_| body.contains(ENTRY)).ok_or(body)
}

/// Waits until 20 requests in a row succeed and exactly these backends answer them.
fn wait_for_backends(cluster: &Cluster, from: &str, to: &str, expected: &BTreeSet<String>) {
    wait::until(&format!("answers from {expected:?}"), LIMIT, || {
        let seen = (0..20).map(|_| backend(cluster, from, to)).collect::<Result<BTreeSet<_>, _>>()?;
        if seen == *expected { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .unwrap_or_else(|error| panic!("{error}"));
}

fn backends(cluster: &Cluster) -> BTreeSet<String> {
    cluster.wait_ready(NAMESPACE, "app=backend", 2).into_iter().map(|pod| pod.name).collect()
}

fn rolling_update_fails_no_request(cluster: &Cluster) {
    let old = backends(cluster);
    wait_for_backends(cluster, "n1", "n2", &old);
    let done = AtomicBool::new(false);
    let (updated, results) = thread::scope(|scope| {
        let client = scope.spawn(|| {
            let nodes = cluster.lab.topology().nodes.iter().cycle().take_while(|_| !done.load(Ordering::Relaxed));
            nodes.map(|node| backend(cluster, "n1", &node.name)).collect::<Vec<_>>()
        });
        let restarted = cluster.trellis(&["rollout", "restart", "deployment/backend", "-n", NAMESPACE]);
        let updated = wait::until("the old backends to be gone", LIMIT, || {
            let pods = cluster.api.list("Pod", NAMESPACE, "app=backend").map_err(|error| error.to_string())?;
            let is_old = |pod: &serde_json::Value| old.contains(pod["metadata"]["name"].as_str().unwrap());
            if pods.iter().any(is_old) { Err(format!("{restarted:?}")) } else { Ok(()) }
        });
        done.store(true, Ordering::Relaxed);
        (updated, client.join().unwrap())
    });
    updated.unwrap_or_else(|error| panic!("{error}"));
    let failed: Vec<_> = results.iter().filter(|result| result.is_err()).collect();
    assert!(failed.is_empty(), "{} of {} requests failed: {failed:?}", failed.len(), results.len());
    let served_by: BTreeSet<String> = results.iter().flatten().cloned().collect();
    assert!(!served_by.is_disjoint(&old) && !served_by.is_subset(&old), "{served_by:?}");
    eprintln!("  {} requests during the rolling update", results.len());
}

pub fn survives_an_update_and_a_dead_node(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[images::NGINX, images::REDIS[0], images::REDIS[1]]) {
        return Outcome::Skipped(why);
    }
    cluster.wait_all_nodes_ready();
    images::import(cluster, &[images::nginx("nginx:1.27"), images::redis("redis:7"), Builder::new("busybox:1.37")]);
    let applied = cluster.trellis(&["apply", "-f", MANIFESTS]);
    assert_eq!((applied.code, applied.stderr.as_str()), (0, ""), "it applies without a warning");
    let nodes: BTreeSet<String> = cluster.wait_ready(NAMESPACE, "", 5).into_iter().map(|pod| pod.node).collect();
    assert_eq!(nodes.len(), 5, "{}", cluster.describe(NAMESPACE, ""));

    let in_frontend = |script: &str| {
        cluster.trellis(&["exec", "-n", NAMESPACE, "deployment/frontend", "--", "sh", "-c", script, "sh", ENTRY])
    };
    for node in &nodes {
        let ready = wait::until(&format!("the NodePort of {node}"), LIMIT, || get(cluster, "n1", node, "/entries"));
        ready.unwrap_or_else(|error| panic!("{error}"));
    }
    assert!(get(cluster, "n1", "n2", "/").unwrap().contains("<h1>Guestbook</h1>"));
    let signed = in_frontend("wget -q -O - --post-data \"$1\" http://127.0.0.1/entries").ok();
    assert!(signed.contains(ENTRY), "{signed}");
    let denied = in_frontend("nslookup redis.guestbook.svc.cluster.local; echo PING | timeout 1 nc redis 6379");
    assert!(denied.stdout.contains("Name:") && !denied.stdout.contains("PONG"), "{denied:?}");

    rolling_update_fails_no_request(cluster);

    let redis = cluster.wait_ready(NAMESPACE, "app=redis", 1).remove(0);
    let pods = cluster.wait_ready(NAMESPACE, "app=backend", 2);
    let victim = pods.into_iter().find(|pod| pod.node != redis.node).unwrap();
    let from = cluster.other_node(&[&victim.node, &redis.node]);
    let killed = Instant::now();
    cluster.lab.kill(&victim.node).unwrap();
    let replaced = wait::until("a replacement backend", LIMIT, || {
        let pods = cluster.ready_pods(NAMESPACE, "app=backend");
        let names: BTreeSet<String> = pods.into_iter().map(|pod| pod.name).collect();
        if names.len() == 2 && !names.contains(&victim.name) { Ok(names) } else { Err(format!("{names:?}")) }
    });
    wait_for_backends(cluster, &from, &redis.node, &replaced.unwrap_or_else(|error| panic!("{error}")));
    eprintln!("  two backends answer again {:.1} s after the node was killed", killed.elapsed().as_secs_f64());
    cluster.start(&victim.node);
    cluster.wait_all_nodes_ready();
    cluster.api.delete("Namespace", "", NAMESPACE, None).unwrap();
    Outcome::Passed
}

pub fn under_suggested_policies(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[images::NGINX, images::REDIS[0], images::REDIS[1]]) {
        return Outcome::Skipped(why);
    }
    cluster.wait_all_nodes_ready();
    images::import(cluster, &[images::nginx("nginx:1.27"), images::redis("redis:7"), Builder::new("busybox:1.37")]);
    let trellis =
        |line: &str| cluster.trellis(&["-n", NAMESPACE].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    let is_gone = || matches!(cluster.api.get("Namespace", "", NAMESPACE), Ok(None));
    wait::until_true("the removal of an earlier guestbook", LIMIT, is_gone).unwrap();
    cluster.trellis(&["apply", "-f", MANIFESTS]).ok();
    trellis("delete networkpolicies --all").ok();
    cluster.wait_ready(NAMESPACE, "", 5);
    let serves_on_every_node = || {
        let nodes = &cluster.lab.topology().nodes;
        let mut requests = nodes.iter().cycle().take(20);
        requests.try_for_each(|node| get(cluster, "n1", &node.name, "/entries").map(drop))
    };
    until("the guestbook", serves_on_every_node);
    let suggested = trellis("net suggest").ok();
    assert!(suggested.starts_with("# Flows were observed for "), "{suggested}");
    assert!(suggested.contains("a Pod's own node") && !suggested.contains("next revision"), "{suggested}");
    assert_eq!(suggested.matches("kind: NetworkPolicy").count(), 3, "{suggested}");

    super::flows::start(cluster, NAMESPACE, "stranger", "n3", "busybox:1.37");
    let stranger_reaches = |expected: &str| {
        let script = "for to in 'frontend 80' 'backend 80' 'redis 6379'; do nc -w 1 $to </dev/null && echo $to; done";
        let reached = cluster.trellis(&["exec", "-n", NAMESPACE, "stranger", "--", "sh", "-c", script]).stdout;
        if reached == expected { Ok(()) } else { Err(reached) }
    };
    until("the stranger's connections", || stranger_reaches("frontend 80\nbackend 80\nredis 6379\n"));
    cluster.apply("suggested.yaml", &suggested);
    // New Pods have other addresses and labels, and nginx resolves the backend only when it starts.
    for name in ["redis", "backend", "frontend"] {
        trellis(&format!("rollout restart deployment/{name}")).ok();
        trellis(&format!("rollout status deployment/{name}")).ok();
    }
    until("the guestbook under its policies", serves_on_every_node);
    stranger_reaches("").unwrap();
    let denied = trellis("net flows --denied").ok();
    for name in ["redis", "backend", "frontend"] {
        assert!(denied.contains(&format!("Denied: guestbook/stranger to guestbook/{name} on")), "{denied}");
        assert!(denied.contains(&format!("guestbook/observed-deployment-{name}")), "{denied}");
    }
    cluster.api.delete("Namespace", "", NAMESPACE, None).unwrap();
    wait::until_true("the removal of the guestbook", LIMIT, is_gone).unwrap();
    Outcome::Passed
}
