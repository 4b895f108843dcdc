//! `trellis check`, and the server's warnings from the same rules.

use std::fs;

use serde_json::Value;

use crate::{
    clients::Home,
    cluster::Cluster,
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("check_runs_helm_and_kustomize_within_limits", with_helm_and_kustomize).long()];

const WEB: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: web}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {clusterIP: 10.96.0.77, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: web},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
const FAST_CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: fast},
 spec: {storageClassName: checked, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
const FAST_CLASS: &str = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: checked},
 provisioner: trellis.dev/local, volumeBindingMode: WaitForFirstConsumer}";
const AGENT: &str = "{apiVersion: v1, kind: Pod, metadata: {name: agent}, spec: {
 containers: [{name: c, image: web, resources: {limits: {example.com/absent: 1}}}],
 dnsConfig: {nameservers: [10.43.0.10]},
 volumes: [{name: v, hostPath: {path: /run/k3s/containerd/containerd.sock}}]}}";

pub fn with_and_without_a_cluster(cluster: &mut Cluster) -> Outcome {
    let folder = cluster.folder().join("check");
    fs::create_dir(&folder).unwrap();
    let write = |name: &str, text: &str| {
        fs::write(folder.join(name), text).unwrap();
        folder.join(name).to_str().unwrap().to_owned()
    };
    let check = |flags: &[&str]| cluster.trellis(&[&["check", "-f", folder.to_str().unwrap()], flags].concat());

    write("secret.yaml", "{apiVersion: v1, kind: Secret, metadata: {name: s}, sops: {version: '3'}}");
    let only_skipped = check(&[]);
    assert!(only_skipped.code == 1 && only_skipped.stderr.contains("nothing was checked"), "{only_skipped:?}");
    write("web.yaml", WEB);
    assert!(check(&[]).ok().contains("Checked against the cluster"));
    assert_eq!(check(&["--fail-on", "skipped"]).code, 1);
    assert_eq!(check(&["--fail-on", "cannot-run,not-checked"]).code, 1);
    let absent = folder.with_file_name("no-contexts.json");
    assert!(check(&["--config", absent.to_str().unwrap()]).ok().contains("Checked without a cluster"));

    write("claim.yaml", FAST_CLAIM);
    cluster.apply("checked-class.yaml", FAST_CLASS);
    let (with_class, offline) = (check(&[]), check(&["--offline"]));
    cluster.trellis(&["delete", "storageclass", "checked"]).ok();
    assert_eq!((with_class.code, offline.code), (0, 1), "{with_class:?} {offline:?}");
    check(&["--fail-on", "cannot-run"]).ok();

    let agent = write("agent.yaml", AGENT);
    let failed = check(&["--fail-on", "cannot-run", "-o", "json"]);
    let report: Value = serde_json::from_str(&failed.stdout).unwrap();
    let findings = report["objects"][0]["findings"].as_array().unwrap();
    let rules: Vec<&str> = findings.iter().map(|finding| finding["rule"].as_str().unwrap()).collect();
    assert_eq!((failed.code, rules), (1, vec!["runtime-socket", "k3s-address", "device"]), "{report}");
    let dry_run = cluster.trellis(&["apply", "--dry-run=server", "-f", &agent]);
    for finding in &findings[..2] {
        assert!(dry_run.stderr.contains(finding["message"].as_str().unwrap()), "{finding}: {dry_run:?}");
    }
    Outcome::Passed
}

const TEMPLATE: &str = "apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {containers: [{name: c, image: web}], volumes: [{name: v, hostPath: {path: {{ .Values.path }} }}]}";
const RELEASE: &str = "apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata: {name: site}
spec: {chart: {spec: {chart: ./site, sourceRef: {kind: GitRepository, name: home}}}, values: {web: {path: /data}}}";
const PATCHED: &str = "resources: [release.yaml]
secretGenerator: [{name: token, envs: [absent.env]}]
patches: [{target: {name: site}, patch: '- {op: add, path: /spec/values/web/path, value: /run/docker.sock}'}]";

fn with_helm_and_kustomize(cluster: &mut Cluster) -> Outcome {
    let home = match Home::new(cluster, &["helm", "kubectl"]) {
        Ok(home) => home,
        Err(why) => return Outcome::Skipped(why),
    };
    let expect = |code: i32, text: &str| {
        let ran = home.sh(&format!(
            "{} check --offline --fail-on cannot-run,not-checked -f git",
            cluster.program("trellis").display()
        ));
        assert!(ran.code == code && ran.stdout.contains(text), "{ran:?}");
    };
    let dependencies = "[{name: web, version: 1.x, repository: 'https://charts.invalid'}]";
    home.write(
        "git/site/Chart.yaml",
        &format!("{{apiVersion: v2, name: site, version: 0.1.0, dependencies: {dependencies}}}"),
    );
    home.write("git/apps/release.yaml", RELEASE);
    expect(1, "web 1.x is not in the input");
    home.write("web/Chart.yaml", "{apiVersion: v2, name: web, version: 1.2.0}");
    home.write("web/templates/pod.yaml", TEMPLATE);
    home.sh("helm package web -d git").ok();
    expect(0, "Runs unchanged\n  Pod default/web (git/apps/release.yaml, chart site)");
    home.write("git/apps/kustomization.yaml", PATCHED);
    expect(1, "Cannot run\n  Pod default/web (");
    home.write("git/site/templates/large.yaml", "# {{ repeat 2000000000 `x` | len }}");
    expect(1, "helm needs more than the limit of 768 MiB of memory");
    Outcome::Passed
}
