//! Mistakes in how objects refer to each other, and `why` for a whole namespace.

use serde_json::{Value, json};
use trellis_lab_core::base::wait;

use super::expect_in;
use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
};

const NAMESPACE: &str = "mistakes";
/// Each object of the manifest that is wrong, its reason, and words of the report.
const EXPECTED: [(&str, &str, &str); 28] = [
    ("service/wide", "SelectorTooWide", "add app=web to spec.selector"),
    ("service/udp", "WrongTargetPort", "for UDP: the program listens on TCP"),
    ("service/udp-named", "WrongTargetPort", "the container port \"http\" is TCP"),
    ("service/swapped", "WrongTargetPort", "set targetPort to 8080"),
    ("service/loopback", "WrongTargetPort", "only on 127.0.0.1"),
    ("service/headless", "WrongTargetPort", "does not translate port 80"),
    ("service/outer-labels", "NoMatchingPods", "Deployment web has these labels, but its Pod template does not"),
    ("service/short-alias", "BrokenAlias", "web.mistakes.svc.cluster.local"),
    ("service/manual", "WrongTargetPort", "no EndpointSlice has the name and protocol of port 80"),
    ("service/local", "NoLocalEndpoint", "internalTrafficPolicy is Local"),
    ("service/guarded", "BlockedByPolicy", "a rule allows the Service's port 80"),
    ("service/lonely", "BlockedByPolicy", "no Pod has the labels app=clinet"),
    ("service/private-port", "BlockedByPolicy", "not a NodePort's external clients"),
    ("networkpolicy/stray", "NoMatchingPods", "has no effect"),
    ("networkpolicy/stray", "IneffectivePolicy", "policyTypes lacks Egress"),
    ("ingress/site", "WrongPort", "Service web has no port 8080"),
    ("statefulset/nameless", "MissingObject", "Service \"absent\" of serviceName does not exist"),
    ("statefulset/nameless", "VolumeNotMounted", "volumeClaimTemplate \"data\""),
    ("statefulset/unselected", "NoMatchingPods", "does not select the Pods"),
    ("statefulset/peers", "NoClusterDns", "publishNotReadyAddresses"),
    ("pod/waiting", "InitNotFinished", "| waiting for the database"),
    ("pod/waiting", "MissingObject", "-> service/db"),
    ("pod/no-dns", "BlockedByPolicy", "only for TCP"),
    ("pod/misspelt", "MissingObject", "Service \"wbe\" does not exist"),
    ("pod/wrong-port", "WrongPort", "port 8080 of Service web"),
    ("pod/outsider", "BlockedByPolicy", "blocks the Pod's connections to Service private"),
    ("pod/node-dns", "NoClusterDns", "dnsPolicy is Default"),
    ("job/sidecar", "SidecarRunning", "waits for container \"proxy\""),
];
/// Each object that is right, and one of the checks that its report lists.
const HEALTHY: [(&str, &str); 6] = [
    ("service/web", "port 80: 2 of 2 probed Pods listen on TCP port 8080"),
    ("service/private", "NetworkPolicies admit some clients"),
    ("deployment/web", "every container is ready"),
    ("statefulset/named", "is headless and selects the Pods"),
    ("pod/insider", "Service private"),
    ("networkpolicy/private", "its podSelector"),
];

fn wait_for_text(cluster: &Cluster, args: &[&str], wanted: &[&str]) {
    let said = wait::until(&format!("why {args:?} says {wanted:?}"), LIMIT, || {
        let ran = cluster.trellis(&[&["why", "-n", NAMESPACE], args].concat());
        let holds = ran.code == 0 && wanted.iter().all(|words| ran.stdout.contains(words));
        if holds { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    eprintln!("{}", said.unwrap_or_else(|e| panic!("{e}")));
}

fn check_folding(cluster: &Cluster) {
    let folded = wait::until("one problem for the missing Secret", LIMIT, || {
        let output = cluster.trellis(&["why", "-n", NAMESPACE, "-o", "json"]).stdout;
        let survey: Value = serde_json::from_str(&output).map_err(|e| e.to_string())?;
        let problems = survey["problems"].as_array().cloned().unwrap_or_default();
        let of_secret: Vec<_> = problems.iter().filter(|p| p["cause"] == "Secret \"login\" does not exist").collect();
        let is_folded = matches!(of_secret[..], [problem] if problem["object"] == "deployment/db"
            && problem["affects"] == json!(["pod/waiting", "service/db"]));
        let is_absent = |object: &str| problems.iter().all(|problem| problem["object"] != object);
        let is_quiet = HEALTHY.iter().all(|(object, _)| is_absent(object)) && is_absent("pod/waiting");
        if is_folded && is_quiet { Ok(()) } else { Err(output) }
    });
    folded.unwrap_or_else(|e| panic!("{e}"));
}

/// A user with the role `view` may neither read Secrets nor probe Pods.
fn check_limited_user(cluster: &Cluster) {
    let file = cluster.folder().join("why-viewer.json");
    let file = file.to_str().unwrap();
    cluster.trellis(&["auth", "create-user", "why-viewer", "--context-out", file]).ok();
    cluster
        .trellis(&["create", "rolebinding", "viewer", "--clusterrole=view", "--user=why-viewer", "-n", NAMESPACE])
        .ok();
    let skipped =
        ["you may not exec in them", "secrets: you may not read them", "NetworkPolicy mistakes/no-dns blocks DNS"];
    wait_for_text(cluster, &["--config", file], &skipped);
    let refused = cluster.trellis(&["why", "--config", file, "-n", "kube-system"]);
    assert!(refused.code == 1 && refused.stderr.contains("you may not list"), "{refused:?}");
}

pub fn run(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.wait_all_nodes_ready();
    cluster.trellis(&["create", "namespace", NAMESPACE]).ok();
    wait_for_text(cluster, &[], &["No problem found"]);
    let manifest = cluster.folder().join("mistakes.yaml");
    std::fs::write(&manifest, include_str!("mistakes.yaml")).unwrap();
    cluster.trellis(&["apply", "-n", NAMESPACE, "-f", manifest.to_str().unwrap()]).ok();

    for (object, reason, words) in EXPECTED {
        expect_in(cluster, NAMESPACE, object, reason, words);
    }
    for (object, check) in HEALTHY {
        wait_for_text(cluster, &[object], &["Checked:", check, "No problem found."]);
    }
    check_folding(cluster);
    check_limited_user(cluster);
    cluster.trellis(&["set", "env", "-n", NAMESPACE, "statefulset/named", "VERSION=2"]).ok();
    expect_in(cluster, NAMESPACE, "statefulset/named", "UpdateHeld", "its partition is 1: named-0");
    assert_eq!(cluster.trellis(&["why", "-n", "no-such-namespace"]).code, 3);
    assert_eq!(cluster.trellis(&["why", "-A", "pod/waiting"]).code, 2);
    cluster.api.delete("Namespace", "", NAMESPACE, None).unwrap();
    Outcome::Passed
}
