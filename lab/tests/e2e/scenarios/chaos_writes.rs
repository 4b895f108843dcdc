//! `chaos kill-nodes --write --read`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Command,
    thread,
    time::Duration,
};

use trellis_lab_core::backend::{Backend, Power};

use crate::{
    cluster::{self, Cluster, LIMIT, Ran},
    harness::{Outcome, Scenario},
    images::{self, Builder},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("kill_nodes_agrees_with_a_plain_loop_on_mosquitto", mosquitto).long(),
    Scenario::new("kill_nodes_explains_bad_commands_and_saves_a_scenario_without_passwords", commands).long(),
];

const MOSQUITTO: [&str; 3] = ["/usr/sbin/mosquitto", "/usr/bin/mosquitto_pub", "/usr/bin/mosquitto_sub"];
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PASSWORD: &str = "correct-horse";

/// It acknowledges a retained message at once, and saves its messages every half hour.
const BROKER: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: NAMESPACE}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: NAMESPACE},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: broker, namespace: NAMESPACE}, spec: {selector: {app: broker}, ports: [{port: 1883}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: broker, namespace: NAMESPACE}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: broker}}
  template:
    metadata: {labels: {app: broker}}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      containers:
      - name: broker
        image: mosquitto:2
        readinessProbe: {tcpSocket: {port: 1883}, periodSeconds: 1}
        volumeMounts: [{name: data, mountPath: /data}]
"#;
const BROKER_CONFIG: &str = "user root\nlistener 1883\nallow_anonymous true\nmax_queued_messages 0\nlog_type error\n\
                             persistence true\npersistence_location /data/\n";

fn chaos(cluster: &Cluster, args: &[&str], env: &[(&str, &str)]) -> Ran {
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.current_dir(cluster.folder()).envs(env.iter().copied()).arg("chaos").args(args).arg("--no-cluster-checks");
    cluster::run(&mut command, LIMIT * 12)
}

/// What the plain loop saw from one kill to the next.
#[derive(Debug, Default)]
struct Seen {
    has_failed: bool,
    has_failed_over: bool,
    has_lost: bool,
}

/// Publishes and reads with this machine's clients, from a node that is on, until `is_done`.
fn plain_loop(cluster: &Cluster, address: &str, is_done: impl Fn() -> bool) -> BTreeMap<&'static str, Seen> {
    let is_off = |node: &&str| cluster.lab.power(node).unwrap() == Power::Off;
    let mut seen: BTreeMap<&str, Seen> = BTreeMap::new();
    let mut stored = BTreeSet::new();
    let mut killed = None;
    for number in (0_u32..).take_while(|_| !is_done()) {
        killed = NODES.into_iter().find(is_off).or(killed);
        let sender = NODES.into_iter().find(|node| Some(*node) != killed).unwrap();
        let run = |line: String| cluster.lab.run(sender, &["sh", "-c", &line], &BTreeMap::new()).ok();
        let written = run(format!("timeout 3 mosquitto_pub -h {address} -q 1 -r -t loop/{number} -m {number}"));
        let read = run(format!("timeout 3 mosquitto_sub -h {address} -t 'loop/#' -W 1"));
        if is_off(&sender) {
            continue;
        }
        killed = NODES.into_iter().find(is_off).or(killed);
        let is_acknowledged = written.is_some_and(|output| output.code == 0);
        if is_acknowledged {
            stored.insert(number);
        }
        let Some(node) = killed else { continue };
        let seen = seen.entry(node).or_default();
        seen.has_failed_over |= is_acknowledged && seen.has_failed && is_off(&node);
        seen.has_failed |= !is_acknowledged;
        let shown: BTreeSet<u32> = read.iter().flat_map(|read| read.stdout.lines()).flat_map(str::parse).collect();
        if shown.contains(&number) {
            seen.has_lost |= !stored.is_subset(&shown);
            stored = shown;
        }
        thread::sleep(Duration::from_millis(100));
    }
    seen
}

fn mosquitto(_: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&MOSQUITTO) {
        return Outcome::Skipped(why);
    }
    let cluster = Cluster::up_named("mqtt", &["--control-planes", "3", "--workers", "0"], &[]).unwrap();
    let image = MOSQUITTO.into_iter().fold(Builder::new("mosquitto:2"), Builder::program);
    images::import(&cluster, &[image.file("/mosquitto.conf", BROKER_CONFIG).command("mosquitto -c /mosquitto.conf")]);
    for storage in ["local", "network"] {
        cluster.lab_command(&["storage", storage]).ok();
        cluster.apply("broker.yaml", &BROKER.replace("NAMESPACE", storage));
        cluster.wait_ready(storage, "app=broker", 1);
        let address = cluster.trellis(&["get", "-n", storage, "service/broker", "-o=jsonpath={.spec.clusterIP}"]).ok();
        let write = "mosquitto_pub -h broker -q 1 -r -t test/$VALUE -m $VALUE";
        // It exits with 27 when its time is up.
        let read = "mosquitto_sub -h broker -t 'test/#' -W 1; [ $? = 27 ]";
        let flags = format!("kill-nodes --namespace {storage} --accept broker --allow-writes --image-of broker");
        let args = Vec::from_iter(flags.split(' ').chain(["--write", write, "--read", read]));
        let (ran, seen) = thread::scope(|scope| {
            let test = scope.spawn(|| chaos(&cluster, &args, &[]));
            let seen = plain_loop(&cluster, address.trim(), || test.is_finished());
            (test.join().unwrap(), seen)
        });
        let context = format!("{storage}: {seen:?}\n{}{}", ran.stderr, ran.stdout);
        eprintln!("{context}");
        assert!(ran.code == 1 && seen.len() == NODES.len() && seen.values().any(|seen| seen.has_lost), "{context}");
        for (node, seen) in &seen {
            let mut lines = ran.stdout.lines().skip_while(|line| !line.starts_with(&format!("  {node}  ")));
            let first = lines.next().unwrap().to_owned();
            let line = lines.take_while(|line| line.starts_with("    ")).fold(first, |all, next| all + next);
            assert_eq!(line.contains("not affected"), !seen.has_failed && !seen.has_lost, "{node} {context}");
            assert_eq!(line.contains(&format!("writes to {storage} for")), seen.has_failed, "{node} {context}");
            assert_eq!(line.contains("changed afterwards"), seen.has_lost, "{node} {context}");
            assert!(!seen.has_failed_over || storage == "network", "{node} {context}");
        }
        assert_eq!(ran.stdout.contains("does not predict Kubernetes' time"), storage == "network", "{context}");
        assert!(!ran.stderr.contains("No problem found"), "{context}");
        cluster.trellis(&["delete", "namespace", storage]).ok();
    }
    Outcome::Passed
}

const STORE: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: store}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: store},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: db, namespace: store}, spec: {selector: {app: db}, ports: [{port: 6379}]}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: db, namespace: store}, spec: {selector: {matchLabels: {app: db}},
  template: {metadata: {labels: {app: db}}, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
    containers: [{name: db, image: "redis:7.0", args: [--requirepass, PASSWORD, --appendonly, "yes", --appendfsync, always],
      readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}, volumeMounts: [{name: data, mountPath: /data}]}]}}}}
"#;

fn commands(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&images::REDIS) {
        return Outcome::Skipped(why);
    }
    images::import(cluster, &[images::redis("redis:7.0")]);
    cluster.apply("store.yaml", &STORE.replace("PASSWORD", PASSWORD));
    cluster.wait_ready("store", "app=db", 1);
    let test = |rounds: &str, write: &str, read: &str| {
        let [write, read] = [write, read].map(|command| format!("redis-cli -e -h db -a {PASSWORD} {command}"));
        let flags =
            "kill-nodes --namespace store --accept db --allow-writes --image-of db --header Cookie:cookie-of-a-login";
        chaos(
            cluster,
            &Vec::from_iter(flags.split(' ').chain(["--rounds", rounds, "--write", &write, "--read", &read])),
            &[],
        )
    };
    for (write, read, error) in [
        ("NOSUCH $VALUE", "SMEMBERS a", "unknown command"),
        ("SADD b $VALUE", "ECHO 'an empty page'", "it printed an empty page"),
        ("SADD c $VALUE", "SPOP c 1000", "it must print all of them each time"),
    ] {
        let ran = test("1", write, read);
        assert!(ran.code == 2 && ran.stderr.contains(error) && !ran.stderr.contains("[1/1]"), "{ran:?}");
    }
    let paged = test("1", "LPUSH d $VALUE", "LRANGE d 0 19");
    assert!(paged.code == 2 && paged.stdout.contains("cannot tell one page from lost data"), "{paged:?}");

    // A pass needs the kill of the store's node.
    let ran = test("5", "SADD e $VALUE", "SMEMBERS e");
    assert_eq!(ran.code, 0, "{}{}", ran.stderr, ran.stdout);
    let report = cluster.folder().join("chaos-report");
    let found =
        cluster::run(Command::new("grep").args(["-re", PASSWORD, "-e", "cookie-of-a-login"]).arg(&report), LIMIT);
    assert_eq!(found.code, 1, "{found:?}");
    let saved = fs::read_to_string(report.join("scenario.toml")).unwrap();
    assert!(saved.contains("TRELLIS_HEADER_COOKIE: the value of") && saved.contains("-a $(SECRET_1)`"), "{saved}");
    let repeat = ["run", "chaos-report/scenario.toml"];
    let refused = chaos(cluster, &repeat, &[]);
    assert!(refused.code == 2 && refused.stderr.contains("needs the variable TRELLIS_SECRET_1"), "{refused:?}");
    let repeated = chaos(cluster, &repeat, &[("TRELLIS_SECRET_1", PASSWORD), ("TRELLIS_HEADER_COOKIE", "a")]);
    assert!(repeated.code == 0 && repeated.stdout.contains("writes acknowledged"), "{repeated:?}");
    cluster.trellis(&["delete", "namespace", "store"]).ok();
    Outcome::Passed
}
