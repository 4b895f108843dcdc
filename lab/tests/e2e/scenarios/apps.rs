//! The StatefulSet and DaemonSet examples, driven through the CLI.

use serde_json::Value;
use trellis_lab_core::{backend::Backend, base::wait};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
    images::{self, Builder},
};

fn example(name: &str) -> String {
    format!("{}/../examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn rollout(cluster: &Cluster, workload: &str) {
    cluster.trellis(&["rollout", "status", workload, "--timeout=80s"]).ok();
}

/// Retries until the server answers.
fn sql(cluster: &Cluster, statement: &str) -> String {
    let answer = wait::until(statement, LIMIT, || {
        let ran = cluster.trellis(&["exec", "postgres-0", "--", "psql", "-U", "postgres", "-Atc", statement]);
        if ran.code == 0 { Ok(ran.stdout.trim().to_owned()) } else { Err(ran.stderr) }
    });
    answer.unwrap_or_else(|e| panic!("{e}\n{:?}", cluster.trellis(&["logs", "postgres-0"])))
}

pub fn postgres(cluster: &mut Cluster) -> Outcome {
    let Some(installed) = images::installed_postgres() else {
        return Outcome::Skipped("PostgreSQL is not installed (make test installs it where it may)".to_owned());
    };
    images::import(cluster, &[images::postgres("postgres:17", &installed)]);
    let applied = cluster.trellis(&["apply", "-f", &example("postgres")]);
    assert_eq!((applied.code, applied.stderr.as_str()), (0, ""));
    sql(cluster, "create table notes (text text primary key)");
    let mut notes = Vec::new();
    // Checks that the earlier rows are there, and adds one.
    let mut note = |cluster: &Cluster, text: &'static str| {
        rollout(cluster, "statefulset/postgres");
        assert_eq!(sql(cluster, "select text from notes order by text"), notes.join("\n"));
        sql(cluster, &format!("insert into notes values ('{text}') on conflict do nothing"));
        notes.push(text);
        cluster.wait_pod("postgres-0", "to exist", Value::is_object)
    };
    let uid = |pod: &Value| pod["metadata"]["uid"].as_str().unwrap().to_owned();
    let revision = |pod: &Value| pod["metadata"]["labels"]["controller-revision-hash"].clone();
    let first = note(cluster, "1 created");

    cluster.trellis(&["delete", "pod", "postgres-0"]).ok();
    let replaced = note(cluster, "2 deleted");
    assert_ne!(uid(&replaced), uid(&first));

    cluster.trellis(&["rollout", "restart", "statefulset/postgres"]).ok();
    let updated = note(cluster, "3 updated");
    assert_ne!(revision(&updated), revision(&first));

    let node = updated["spec"]["nodeName"].as_str().unwrap();
    cluster.lab.kill(node).unwrap();
    wait::until("the StatefulSet to report its lost node", LIMIT, || {
        let described = cluster.trellis(&["describe", "statefulset", "postgres"]).stdout;
        if described.contains("may still be running on lost node") { Ok(()) } else { Err(described) }
    })
    .unwrap_or_else(|e| panic!("{e}"));
    cluster.start(node);
    cluster.wait_all_nodes_ready();
    assert_eq!(uid(&note(cluster, "4 rebooted")), uid(&updated), "the Pod stays on a node that reboots");

    cluster.trellis(&["create", "job", "dump-now", "--from=cronjob/postgres-dump"]).ok();
    cluster.trellis(&["wait", "--for=condition=Complete", "job/dump-now", "--timeout=80s"]).ok();
    let dump = cluster.trellis(&["logs", "job/dump-now"]).ok();
    assert!(notes.iter().all(|text| dump.contains(text)), "{dump}");
    let own_name = cluster.trellis(&["exec", "postgres-0", "--", "pg_isready", "-h", "postgres-0.postgres"]);
    assert_eq!(own_name.code, 0, "{own_name:?}");

    cluster.trellis(&["delete", "job", "dump-now"]).ok();
    cluster.trellis(&["delete", "-f", &example("postgres")]).ok();
    cluster.trellis(&["delete", "pvc", "data-postgres-0"]).ok();
    Outcome::Passed
}

pub fn daemon_set(cluster: &mut Cluster) -> Outcome {
    const JOINING: &str = "n5";
    const SET: &str = "daemonset/node-info";
    let all = cluster.lab.topology().nodes.len();
    cluster.lab.kill(JOINING).unwrap();
    cluster.trellis(&["delete", "node", JOINING]).ok();
    cluster.lab.wipe(JOINING).unwrap();
    images::import(cluster, &[Builder::new("busybox:1.37")]);
    cluster.trellis(&["apply", "-f", &example("daemonset.yaml")]).ok();
    cluster.wait_ready("default", "app=node-info", all - 1);

    cluster.start(JOINING);
    cluster.wait_all_nodes_ready();
    images::import(cluster, &[Builder::new("busybox:1.37")]);
    let pods = cluster.wait_ready("default", "app=node-info", all);
    let joined = pods.iter().find(|pod| pod.node == JOINING).unwrap();
    assert_eq!(cluster.ask(JOINING, &joined.address, 8080).unwrap().body.trim(), JOINING);

    cluster.trellis(&["rollout", "restart", SET]).ok();
    rollout(cluster, SET);
    let restarted = cluster.wait_ready("default", "app=node-info", all);
    assert!(restarted.iter().all(|new| pods.iter().all(|old| old.uid != new.uid)));
    assert!(cluster.trellis(&["rollout", "undo", SET]).ok().contains("rolled back to revision 1"));
    rollout(cluster, SET);
    let history = cluster.trellis(&["rollout", "history", SET]).ok();
    let numbers: Vec<u32> = history.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).collect();
    assert_eq!(numbers, [2, 3], "{history}");

    cluster.trellis(&["delete", SET]).ok();
    Outcome::Passed
}
