//! Chaos tests that check the data of real databases.

use std::{fs, path::PathBuf};

use serde_json::{Value, json};
use trellis_lab_core::{backend::ChaosBackend, base::wait};

use crate::{
    cluster::{self, Cluster, LIMIT, Ran},
    harness::{Outcome, Scenario},
    images,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("chaos_data_redis_survives_a_power_cut_only_with_fsync", fsync).long().faults(),
    Scenario::new("chaos_data_redis_examples_start_from_a_log_that_ends_in_zeros", zeros_in_log).long(),
    Scenario::new("chaos_data_sentinel_loses_writes", sentinel).long(),
    Scenario::new("chaos_data_etcd_keeps_writes", etcd).long(),
    Scenario::new("chaos_data_patroni_keeps_commits", patroni).long(),
    Scenario::new("chaos_data_url_works_in_a_locked_down_namespace", locked_down).long(),
    Scenario::new("chaos_data_names_what_is_wrong_with_the_reads", bad_reads).long(),
    Scenario::new("chaos_data_clients_return_without_a_control_plane", without_control_plane).long(),
];

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/chaos");
const SEEDS: [u32; 3] = [1, 2, 3];
const REDIS_IMAGE: &str = "redis:7.0";
const ETCD_IMAGE: &str = "quay.io/coreos/etcd:v3.4.23";

fn report_directory(cluster: &Cluster) -> PathBuf {
    cluster.folder().join("data-report")
}

/// The cluster checks have scenarios of their own.
fn chaos(cluster: &Cluster, args: &[&str], seed: u32) -> Ran {
    let mut command = cluster::lab_command(&cluster.name, cluster.folder());
    command.arg("chaos").args(args).args(["--no-cluster-checks", "--seed", &seed.to_string(), "--report"]);
    cluster::run(command.arg(report_directory(cluster)), LIMIT * 12)
}

fn read_json(cluster: &Cluster, file: &str) -> Value {
    serde_json::from_slice(&fs::read(report_directory(cluster).join(file)).unwrap()).unwrap()
}

/// The results of the data checks, after a run that must have ended with `code`.
#[track_caller]
fn results(cluster: &Cluster, ran: &Ran, code: i32) -> Vec<Value> {
    assert_eq!(ran.code, code, "{}{}", ran.stderr, ran.stdout);
    let results = read_json(cluster, "report.json")["data"].as_array().unwrap().clone();
    results.iter().for_each(|result| eprintln!("  {}: {}", result["name"], result["outcome"]["summary"]));
    results
}

#[track_caller]
fn example(cluster: &Cluster, name: &str, seed: u32, code: i32) -> Vec<Value> {
    let ran = chaos(cluster, &["run", &format!("{EXAMPLES}/{name}.toml")], seed);
    results(cluster, &ran, code)
}

fn scenario(cluster: &Cluster, text: &str) -> Ran {
    let path = cluster.folder().join("data.toml");
    fs::write(&path, text).unwrap();
    chaos(cluster, &["run", path.to_str().unwrap()], 1)
}

fn count(result: &Value, field: &str) -> u64 {
    result[field].as_u64().unwrap()
}

/// The acknowledged writes of a check that began after `from` and ended before `until`, by their nodes.
fn writers(cluster: &Cluster, check: &str, from: &Value, until: &Value) -> Vec<String> {
    let history = read_json(cluster, &format!("logs/data-{check}.json"));
    let within = |write: &&Value| write["start"].as_f64() > from.as_f64() && write["end"].as_f64() < until.as_f64();
    let writes = history["operations"].as_array().unwrap().iter().filter(|operation| operation["result"] == "ok");
    writes.filter(within).map(|write| write["node"].as_str().unwrap().to_owned()).collect()
}

fn import_redis(cluster: &Cluster) -> Result<(), Outcome> {
    if let Some(why) = images::missing(&images::REDIS) {
        return Err(Outcome::Skipped(why));
    }
    images::import(cluster, &[images::redis(REDIS_IMAGE)]);
    Ok(())
}

fn fsync(cluster: &mut Cluster) -> Outcome {
    if !cluster.lab.loses_unsynced_writes("n1") {
        return Outcome::Skipped("the nodes have no disks of their own, which need loop devices".to_owned());
    }
    if let Err(skipped) = import_redis(cluster) {
        return skipped;
    }
    let unsynced = &example(cluster, "redis-fsync-no", 1, 1)[0];
    assert!(count(unsynced, "lost") > 0 && count(unsynced, "invented") == 0, "{unsynced}");
    let synced = &example(cluster, "redis-fsync-always", 1, 0)[0];
    assert!(count(synced, "acknowledged") > 0 && count(synced, "lost") == 0, "{synced}");
    let evidence = &synced["evidence"];
    let replicas: Vec<&String> = evidence["finalReads"].as_object().unwrap().keys().collect();
    assert!(replicas.len() == 1 && replicas[0].starts_with("default/chaos-fsync-always"), "{evidence}");
    assert!(count(evidence, "reads") > 0 && count(&evidence["faults"][0], "after") > 0, "{evidence}");
    assert_eq!(cluster.api.list("DaemonSet", "", "").unwrap(), Vec::<Value>::new());
    Outcome::Passed
}

/// ext4 can record a file's new length before it writes the appended data.
fn zeros_in_log(cluster: &mut Cluster) -> Outcome {
    if let Err(skipped) = import_redis(cluster) {
        return skipped;
    }
    for policy in ["no", "always"] {
        let manifest = format!("{EXAMPLES}/redis-fsync-{policy}.yaml");
        let (pod, selector) = (format!("chaos-fsync-{policy}-0"), format!("app=chaos-fsync-{policy}"));
        let shell = |script| {
            cluster.wait_ready("default", &selector, 1);
            cluster.trellis(&["exec", &pod, "--", "sh", "-ec", script]).ok()
        };
        cluster.trellis(&["apply", "-f", &manifest]).ok();
        shell("redis-cli SET order kept; head -c 64 /dev/zero >>$(ls /data/appendonlydir/*.incr.aof)");
        cluster.trellis(&["delete", "pod", &pod]).ok();
        assert_eq!(shell("redis-cli GET order"), "kept\n");
        cluster.trellis(&["delete", "-f", &manifest]).ok();
        cluster.trellis(&["delete", "pvc", &format!("data-{pod}")]).ok();
    }
    Outcome::Passed
}

fn sentinel(cluster: &mut Cluster) -> Outcome {
    if let Err(skipped) = import_redis(cluster) {
        return skipped;
    }
    for seed in SEEDS {
        let result = &example(cluster, "redis-sentinel", seed, 1)[0];
        let fault = &read_json(cluster, "report.json")["faults"][0];
        let cut_off = fault["nodes"][0].as_str().unwrap();
        let writers = writers(cluster, "orders", &fault["start"], &fault["end"]);
        let stranded = writers.iter().filter(|node| *node == cut_off).count() as u64;
        // The partition takes a moment to begin and to end, so a few of these may have been replicated.
        assert!(stranded > 4 && count(result, "lost") > stranded / 2, "{stranded} on {cut_off}: {result}");
        assert!(count(result, "lost") < count(result, "acknowledged"), "{result}");
        assert!(result["outcome"]["violations"].to_string().contains(&format!("{cut_off} (")), "{result}");
    }
    Outcome::Passed
}

fn etcd(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&images::ETCD) {
        return Outcome::Skipped(why);
    }
    images::import(cluster, &[images::etcd(ETCD_IMAGE)]);
    for seed in SEEDS {
        let results = example(cluster, "etcd", seed, 0);
        assert!(results.len() == 2 && count(&results[0], "unknown") > 0, "{results:?}");
    }
    Outcome::Passed
}

fn patroni(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[images::ETCD, images::PATRONI].concat()) {
        return Outcome::Skipped(why);
    }
    let Some(installed) = images::installed_postgres() else {
        return Outcome::Skipped("PostgreSQL is not installed (make test installs it where it may)".to_owned());
    };
    images::import(cluster, &[images::etcd(ETCD_IMAGE), images::spilo("ghcr.io/zalando/spilo-15:3.0-p1", &installed)]);
    for seed in SEEDS {
        let result = &example(cluster, "patroni", seed, 0)[0];
        assert!(count(result, "unknown") > 0, "the faults missed the primary: {result}");
    }
    Outcome::Passed
}

const PASSWORD: &str = "correct-horse-battery";

/// Redis without persistence, behind a password, Pod Security, a quota and a policy that denies everything.
const LOCKED_DOWN: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: vault, labels: {pod-security.kubernetes.io/enforce: restricted}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: quota, namespace: vault}
spec: {hard: {limits.memory: 4Gi}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny, namespace: vault}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
---
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: vault}
stringData: {password: correct-horse-battery}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: vault}
spec: {selector: {app: db}, ports: [{port: 80, targetPort: 6379}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: db, namespace: vault}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      nodeSelector: {kubernetes.io/hostname: n4}
      containers:
      - name: redis
        image: redis:7.0
        args: [--save, "", --requirepass, $(REDIS_PASSWORD)]
        env: [{name: REDIS_PASSWORD, valueFrom: {secretKeyRef: {name: login, key: password}}}]
        resources: {limits: {memory: 128Mi}}
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
"#;

fn locked_down(cluster: &mut Cluster) -> Outcome {
    if let Err(skipped) = import_redis(cluster) {
        return skipped;
    }
    cluster.apply("vault.yaml", LOCKED_DOWN);
    let ran = chaos(cluster, &["kill-nodes", "--data", "redis://db.vault", "--down", "1s"], 1);
    assert!(count(&results(cluster, &ran, 1)[0], "lost") > 0, "{ran:?}");
    assert_eq!(cluster.api.list("NetworkPolicy", "vault", "").unwrap().len(), 1);

    // Every seventh write fails, and prints the password.
    let ran = scenario(
        cluster,
        r#"[[data]]
        namespace = "vault"
        image = "redis:7.0"
        env = { REDISCLI_AUTH = { secret = "login", key = "password" } }
        write = ["sh", "-c", "[ $((VALUE % 7)) != 0 ] || { echo no $REDISCLI_AUTH; exit 1; }; redis-cli -e -h db -p 80 SADD s $VALUE"]
        read = ["redis-cli", "-e", "-h", "db", "-p", "80", "SMEMBERS", "s"]
        settle = "1s"
        [[fault]]
        kind = "pause"
        node = "n5"
        duration = "1s""#,
    );
    results(cluster, &ran, 0);
    assert!(read_json(cluster, "logs/data-data.json").to_string().contains("exit code 1: no ***"));
    let found =
        cluster::run(std::process::Command::new("grep").args(["-r", PASSWORD]).arg(report_directory(cluster)), LIMIT);
    assert_eq!((found.code, found.stdout.as_str()), (1, ""));
    cluster.api.delete("Namespace", "", "vault", None).unwrap();
    Outcome::Passed
}

/// Starts a Redis without persistence on the node, as the Service `db`.
fn volatile_redis(cluster: &Cluster, node: &str) {
    let manifest = format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: db}}, spec: {{selector: {{app: db}}, ports: [{{port: 6379}}]}}}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: db, labels: {{app: db}}}},
  spec: {{nodeName: {node}, containers: [{{name: redis, image: '{REDIS_IMAGE}', args: [--save, '']}}]}}}}"
    );
    cluster.apply("db.yaml", &manifest);
    cluster.wait_ready("default", "app=db", 1);
    let ping = || cluster.trellis(&["exec", "db", "--", "redis-cli", "-e", "RPUSH", "flaky", "earlier"]).code == 0;
    wait::until_true("Redis to answer", LIMIT, ping).unwrap();
}

fn bad_reads(cluster: &mut Cluster) -> Outcome {
    if let Err(skipped) = import_redis(cluster) {
        return skipped;
    }
    volatile_redis(cluster, "n4");
    let check = |name: &str, write: &str, read: &str| {
        format!(
            "[[data]]\nname = '{name}'\nimage = '{REDIS_IMAGE}'\nsettle = '1s'\ninterval = '500ms'\n\
             write = ['sh', '-c', 'redis-cli -e -h db RPUSH {name} {write}']\n\
             read = ['sh', '-c', 'redis-cli -e -h db LRANGE {name} 0 -1 {read}']\n"
        )
    };
    let fault = "[[fault]]\nkind = 'pause'\nnode = 'n5'\nduration = '8s'\n[expect]\nconverge_within = '30s'\n";
    let checks = [
        // Every other output is cut short.
        check("flaky", "$VALUE", "| if rm /tmp/cut 2>/dev/null; then head -n 3; else touch /tmp/cut; cat; fi"),
        check("twice", "$VALUE $VALUE", ""),
        check("garbled", "$VALUE x$VALUE", ""),
        // Complete at first, and then never again.
        check("limited", "$VALUE", "| head -n 40"),
        // Keeps losing a tenth of the writes, also after healing.
        check("leaky", "$VALUE", "| grep -v 7$"),
    ];
    let ran = scenario(cluster, &(checks.concat() + fault));
    let results = results(cluster, &ran, 1);
    let anomalies: Vec<&Value> = results.iter().map(|result| &result["anomalies"]).collect();
    assert_eq!(json!(anomalies), json!([["diverged"], ["duplicated"], ["invented"], ["lost"], ["lost"]]), "{ran:?}");
    for truncated in [&results[0], &results[3]] {
        assert!(truncated["outcome"].to_string().contains("its output is cut short"), "{truncated}");
    }
    assert!(count(&results[1], "duplicated") > 0 && count(&results[2], "invented") > 0, "{results:?}");

    for (data, error) in [
        ("image = 'redis:7.0'\nwrite = ['psql']\nread = ['psql']", "psql: not found"),
        ("preset = 'redis'\nservice = 'typo'", "Service typo: not found"),
        ("preset = 'redis'\nservice = 'db'\nsecret = 'typo'", "Secret typo: not found"),
    ] {
        let ran = scenario(cluster, &format!("[[data]]\n{data}\n{fault}"));
        assert!(ran.code == 2 && ran.stderr.contains(error), "{ran:?}");
    }
    cluster.api.delete("Service", "default", "db", None).unwrap();
    Outcome::Passed
}

fn without_control_plane(cluster: &mut Cluster) -> Outcome {
    if let Err(skipped) = import_redis(cluster) {
        return skipped;
    }
    volatile_redis(cluster, "n4");
    let ran = scenario(
        cluster,
        "[[data]]\npreset = 'redis'\nservice = 'db'\n\
         [[fault]]\nkind = 'kill'\nnodes = ['n1', 'n2', 'n3']\nat = '1s'\nduration = '25s'\n\
         [[fault]]\nkind = 'kill'\nnode = 'n5'\nat = '3s'\nduration = '1s'\n",
    );
    results(cluster, &ran, 0);
    let faults = &read_json(cluster, "report.json")["faults"];
    // On a busy machine, the kills begin late.
    let members_return = Value::from(faults[0]["start"].as_f64().unwrap() + 25.0);
    let writers = writers(cluster, "db", &faults[1]["end"], &members_return);
    assert!(writers.contains(&"n5".to_owned()), "{faults}\n{}", ran.stderr);
    cluster.api.delete("Service", "default", "db", None).unwrap();
    Outcome::Passed
}
