//! The example with the real CoreDNS behind `kube-dns`.

use std::{collections::BTreeMap, env, fs, path::PathBuf};

use trellis_lab_core::{backend::Backend, cluster::workload::web, node::control::DaemonSpec};

use crate::{
    clients::{self, Home},
    cluster::Cluster,
    harness::{Outcome, Scenario},
    images::{self, Builder},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("coredns_serves_kube_dns_and_netd_stands_in", coredns).long()];

const EXAMPLE: &str = include_str!("../../../../examples/coredns/coredns.yaml");
const DNSMASQ: &str = "/usr/sbin/dnsmasq";
const API_NAME: &str = "kubernetes.default.svc.cluster.local";

/// `make test-long` installs it next to the clients.
fn find_coredns() -> Result<PathBuf, String> {
    let path = env::var_os("TRELLIS_CLIENTS_PATH").unwrap_or_default();
    let mut cached = env::split_paths(&path).map(|bin| bin.join("../../coredns-1.8/bin/coredns"));
    cached.find(|program| program.is_file()).map_or_else(|| clients::find("coredns"), Ok)
}

/// Makes dnsmasq on n1 the server of the stub domain, and every node's resolver. Returns its address.
fn start_resolver(lab: &OwnLab) -> String {
    let address = lab.lab.topology().node("n1").unwrap().address;
    let command = format!(
        "{DNSMASQ} -k --conf-file=/dev/null --pid-file= --user=root --no-resolv --no-hosts --bind-interfaces \
         --listen-address={address} --local=/#/ --host-record=wiki.corp.example,192.0.2.7"
    );
    let argv = command.split(' ').map(str::to_owned).collect();
    lab.lab
        .start_daemon("n1", DaemonSpec { name: "dnsmasq".to_owned(), argv, env: BTreeMap::new(), user: None })
        .unwrap();
    for node in lab.node_names() {
        lab.on_node(&node, &format!("echo nameserver {address} >/etc/resolv.conf"));
    }
    address.to_string()
}

/// Waits until the name has this address, or none.
#[track_caller]
fn expect(lab: &OwnLab, name: &str, expected: &str) {
    let script = format!("timeout 3 busybox nslookup -type=a {name}. | busybox awk '/^Name/ {{ getline; print $2 }}'");
    until(&format!("{name} to be {expected:?}"), || {
        Some(lab.in_pod("client", &script)).filter(|seen| seen.trim() != expected).map_or(Ok(()), Err)
    });
}

fn coredns(_: &mut Cluster) -> Outcome {
    let program = match (find_coredns(), images::missing(&[DNSMASQ])) {
        (Ok(program), None) => program,
        (Err(why), _) | (_, Some(why)) => return Outcome::Skipped(why),
    };
    let lab = OwnLab::up("coredns", "control_planes = 1\nworkers = 2");
    let home = match Home::new(&lab, &["helm"]) {
        Ok(home) => home,
        Err(why) => return Outcome::Skipped(why),
    };
    fs::copy(program, lab.lab.layout().node("n3").path("data/coredns")).unwrap();
    lab.import_web_image();
    images::import(&lab, &[Builder::scratch("registry.k8s.io/coredns/coredns:v1.12.1").file("/empty", "")]);
    lab.trellis(&["run", "client", "--image", web::IMAGE, "--overrides", r#"{"spec": {"nodeName": "n1"}}"#]).ok();
    expect(&lab, API_NAME, "10.96.0.1");

    // The example as a chart, with the program mounted from the node.
    let manifest = EXAMPLE
        .replace("192.0.2.53", &start_resolver(&lab))
        .replace("      dnsPolicy:", "      nodeSelector: {kubernetes.io/hostname: n3}\n      dnsPolicy:")
        .replace("args: [-conf,", "command: [/coredns, -conf,")
        .replace("volumeMounts:\n", "volumeMounts:\n            - {name: program, mountPath: /coredns}\n")
        .replace("volumes:\n", "volumes:\n        - {name: program, hostPath: {path: /var/lib/trellis/coredns}}\n");
    home.write("chart/Chart.yaml", "{apiVersion: v2, name: coredns, version: 1.0.0}");
    home.write("chart/templates/all.yaml", &manifest);
    home.sh("helm -n kube-system install coredns ./chart --take-ownership").ok();
    expect(&lab, "printer.office.example", "192.0.2.10");
    for (name, address) in
        [("wiki.corp.example", "192.0.2.7"), ("api.office.example", "10.96.0.1"), (API_NAME, "10.96.0.1")]
    {
        expect(&lab, name, address);
    }
    lab.wait_ready("kube-system", "k8s-app=kube-dns", 2);
    let answer = lab.trellis(&["net", "can-reach", "client", "kube-system/service/kube-dns:53"]).ok();
    assert!(answer.contains("2 of 2 ready endpoints are allowed"), "{answer}");

    let netd_answers = || {
        expect(&lab, "printer.office.example", "");
        expect(&lab, API_NAME, "10.96.0.1");
    };
    lab.trellis(&["cordon", "n3"]).ok();
    lab.on_node(
        "n3",
        "for comm in $(grep -lx coredns /proc/[0-9]*/comm); do kill -KILL $(echo $comm | cut -d/ -f3); done",
    );
    lab.trellis(&["-n", "kube-system", "delete", "pods", "-l", "k8s-app=kube-dns", "--grace-period=1"]).ok();
    netd_answers();
    lab.trellis(&["uncordon", "n3"]).ok();
    expect(&lab, "printer.office.example", "192.0.2.10");
    lab.lab.kill("n3").unwrap();
    netd_answers();

    home.sh("helm -n kube-system uninstall coredns").ok();
    until("the built-in Service and its endpoint", || {
        let endpoints = lab.api.get("Endpoints", "kube-system", "kube-dns").unwrap().unwrap_or_default();
        if endpoints["subsets"][0]["addresses"][0]["ip"] == "10.96.0.10" { Ok(()) } else { Err(endpoints.to_string()) }
    });
    netd_answers();
    Outcome::Passed
}
