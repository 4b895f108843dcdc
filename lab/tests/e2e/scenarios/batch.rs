//! The examples of Jobs, CronJobs and autoscaling.

use std::collections::BTreeSet;

use trellis_lab_core::{backend::ChaosBackend, base::wait};

use crate::cluster::{Cluster, LIMIT, Ran};
use crate::harness::Outcome;
use crate::images::{self, Builder};

/// Runs a command line whose arguments contain no spaces.
fn typed(cluster: &Cluster, line: &str) -> Ran {
    cluster.trellis(&line.split(' ').collect::<Vec<_>>())
}

fn apply_example(cluster: &Cluster, name: &str) {
    images::import(cluster, &[Builder::new("busybox")]);
    let ran = cluster.trellis(&["apply", "-f", &format!("{}/../examples/{name}", env!("CARGO_MANIFEST_DIR"))]);
    assert!(ran.code == 0 && ran.stderr.is_empty(), "{ran:?}");
}

#[track_caller]
fn eventually(cluster: &Cluster, line: &str, mut holds: impl FnMut(&str) -> bool) {
    let result = wait::until(line, LIMIT, || {
        let ran = typed(cluster, line);
        if ran.code == 0 && holds(ran.stdout.trim()) { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    result.unwrap();
}

pub fn jobs(cluster: &mut Cluster) -> Outcome {
    let ok = |line: &str| typed(cluster, line).ok();
    apply_example(cluster, "batch/job.yaml");
    ok("wait --for=condition=complete job/squares --timeout=60s");
    let logs = ok("logs -l job-name=squares -c main");
    let lines: BTreeSet<&str> = logs.lines().collect();
    assert_eq!(Vec::from_iter(lines), ["squares-0: 0", "squares-1: 1", "squares-2: 4", "squares-3: 9"]);
    let description = ok("describe job squares");
    assert!(description.contains("4 Succeeded / 0 Failed") && description.contains("0-3"), "{description}");
    ok(r#"patch job squares -p {"spec":{"ttlSecondsAfterFinished":0}}"#);
    eventually(cluster, "get jobs,pods -o name", str::is_empty);

    // A deleted Pod is replaced, and the exit code of its replacement ends the Job.
    cluster.apply(
        "fatal.yaml",
        "{apiVersion: batch/v1, kind: Job, metadata: {name: fatal}, spec: {
          podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [42]}}]},
          template: {spec: {restartPolicy: Never, terminationGracePeriodSeconds: 1, containers: [{name: c,
            image: busybox, imagePullPolicy: Never,
            command: [sh, -c, 'until [ -e /dev/shm/end ]; do sleep 0.2; done; exit 42']}]}}}}",
    );
    cluster.wait_ready("default", "job-name=fatal", 1);
    ok("delete pod -l job-name=fatal");
    cluster.wait_ready("default", "job-name=fatal", 1);
    // The container may exit before this command does.
    typed(cluster, "exec job/fatal -- touch /dev/shm/end");
    ok("wait --for=condition=failed job/fatal --timeout=60s");
    assert_eq!(ok("get job fatal -o jsonpath={.status.failed},{.status.conditions[1].reason}"), "2,PodFailurePolicy");

    ok("create job endless --image=busybox --dry-run=server -- sleep 600");
    ok("delete job fatal");
    eventually(cluster, "get pods -o name", str::is_empty);
    Outcome::Passed
}

/// Neither container syncs anything itself.
pub fn power_cut(cluster: &mut Cluster) -> Outcome {
    if !cluster.lab.loses_unsynced_writes("n4") {
        return Outcome::Skipped("the nodes have no disks of their own".to_owned());
    }
    let ok = |line: &str| typed(cluster, line).ok();
    let cut_power = || {
        cluster.lab_command(&["kill", "n4"]).ok();
        cluster.start("n4");
    };
    images::import(cluster, &[Builder::new("busybox")]);
    cluster.apply(
        "report.yaml",
        "{apiVersion: batch/v1, kind: Job, metadata: {name: report}, spec: {template: {spec: {nodeName: n4,
          restartPolicy: Never, containers: [{name: c, image: busybox, imagePullPolicy: Never,
            command: [sh, -c, 'echo result']}]}}}}",
    );
    ok("wait --for=condition=complete job/report --timeout=60s");
    cut_power();
    eventually(cluster, "logs job/report", |log| log == "result");

    cluster.apply(
        "filled.yaml",
        "{apiVersion: v1, kind: Pod, metadata: {name: filled, labels: {app: filled}}, spec: {nodeName: n4,
          terminationGracePeriodSeconds: 1, volumes: [{name: v, emptyDir: {}}],
          initContainers: [{name: fill, image: busybox, imagePullPolicy: Never,
            volumeMounts: [{name: v, mountPath: /v}], command: [sh, -c, 'echo run >>/v/runs']}],
          containers: [{name: c, image: busybox, imagePullPolicy: Never,
            volumeMounts: [{name: v, mountPath: /v}], command: [sh, -c, 'sleep 9000']}]}}",
    );
    cluster.wait_ready("default", "app=filled", 1);
    cut_power();
    // Init containers run again after a boot.
    eventually(cluster, "exec filled -c c -- cat /v/runs", |runs| runs == "run\nrun");
    Outcome::Passed
}

pub fn cron_jobs(cluster: &mut Cluster) -> Outcome {
    let ok = |line: &str| typed(cluster, line).ok();
    apply_example(cluster, "batch/cronjob.yaml");
    assert!(ok("describe cronjob report").contains("Europe/Berlin"));
    assert_eq!(ok("create job report-now --from=cronjob/report"), "job.batch/report-now created\n");
    ok("wait --for=condition=complete job/report-now --timeout=60s");
    assert!(ok("logs job/report-now").starts_with("report of "));

    cluster.trellis(&["patch", "cronjob", "report", "-p", r#"{"spec":{"schedule":"@every 2s"}}"#]).ok();
    let mut seen = BTreeSet::new();
    eventually(cluster, "get jobs -o name", |names| {
        seen.extend(names.lines().map(str::to_owned));
        seen.len() >= 3 && !names.contains("report-now")
    });
    ok(r#"patch cronjob report -p {"spec":{"suspend":true}}"#);
    eventually(cluster, "get jobs --no-headers", |table| table.lines().count() == 1 && table.contains("Complete"));

    let refused = typed(cluster, "create cronjob bad --image=busybox --schedule=@sometimes");
    assert!(refused.code != 0 && refused.stderr.contains("spec.schedule"), "{refused:?}");
    ok("delete cronjob report");
    eventually(cluster, "get jobs,pods -o name", str::is_empty);
    Outcome::Passed
}

pub fn autoscaling(cluster: &mut Cluster) -> Outcome {
    let ok = |line: &str| typed(cluster, line).ok();
    apply_example(cluster, "autoscaling.yaml");
    cluster.wait_ready("default", "app=worker", 1);
    let pod = ok("exec deploy/worker -- hostname").trim().to_owned();
    ok(&format!("exec {pod} -- touch /tmp/load"));
    cluster.wait_ready("default", "app=worker", 3);
    // The limit is 100m; a short window can exceed it by one scheduling period.
    eventually(cluster, &format!("top pod {pod} --no-headers"), |line| {
        let cpu = line.split_whitespace().nth(1).and_then(|cpu| cpu.strip_suffix('m')?.parse::<u32>().ok());
        cpu.is_some_and(|millicores| (30..=130).contains(&millicores))
    });
    ok(&format!("exec {pod} -- rm /tmp/load"));
    let nodes = ok("top nodes --no-headers");
    assert!(nodes.lines().count() == cluster.alive().len() && !nodes.contains("<unknown>"), "{nodes}");
    cluster.wait_ready("default", "app=worker", 1);
    assert!(ok("describe hpa worker").contains("All metrics below target"));

    ok("delete hpa worker");
    let created = ok("autoscale deploy/worker --max=2 --cpu=50%");
    assert_eq!(created, "horizontalpodautoscaler.autoscaling/worker autoscaled\n");
    cluster.apply(
        "v1.yaml",
        "{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: worker}, spec: {maxReplicas: 2,
          targetCPUUtilizationPercentage: 65, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: worker}}}",
    );
    assert!(ok("get hpa worker").contains("/65%"));
    ok("delete hpa,deploy worker");
    Outcome::Passed
}
