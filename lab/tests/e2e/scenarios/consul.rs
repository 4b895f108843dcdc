//! The example with the real Consul Connect.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use crate::{
    clients,
    cluster::Cluster,
    harness::{Outcome, Scenario},
    images::{self, Builder},
    own_lab::until,
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("mesh_of_consul_carries_mutual_tls_across_nodes", consul).long()];

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/consul");
/// Each file of the example, and the node for its Pods.
const FILES: [(&str, &str); 3] = [("10-server.yaml", "n5"), ("20-web.yaml", "n5"), ("30-callers.yaml", "n4")];

/// `make test-long` installs it next to the clients.
fn find_consul() -> Result<PathBuf, String> {
    let path = env::var_os("TRELLIS_CLIENTS_PATH").unwrap_or_default();
    let mut cached = env::split_paths(&path).map(|bin| bin.join("../../consul-1.7/bin/consul"));
    cached.find(|program| program.is_file()).map_or_else(|| clients::find("consul"), Ok)
}

/// Pins the Pods to a node, and mounts the program, because an image of it would take long to import.
fn adapt(manifest: &str, node: &str, program: &Path) -> String {
    let mut adapted = String::new();
    for line in manifest.lines() {
        let content = line.trim_start();
        let added = match content {
            "containers:" => {
                vec![
                    format!("nodeName: {node}"),
                    format!("volumes: [{{name: program, hostPath: {{path: {program:?}, type: File}}}}]"),
                ]
            }
            "image: consul:1.7.3" => vec!["volumeMounts: [{name: program, mountPath: /bin/consul}]".to_owned()],
            _ => Vec::new(),
        };
        let indent = &line[..line.len() - content.len()];
        adapted.extend(added.iter().map(String::as_str).chain([content]).map(|text| format!("{indent}{text}\n")));
    }
    adapted
}

fn consul(cluster: &mut Cluster) -> Outcome {
    let program = match find_consul() {
        Ok(program) => program.canonicalize().unwrap(),
        Err(why) => return Outcome::Skipped(why),
    };
    let image = Builder::new("consul:1.7.3").program_at(&program, "/bin/consul").file("/bin/consul", "");
    images::import(cluster, &[image, Builder::new("busybox:1.37")]);
    let program = cluster.lab.add_program(&program).unwrap();
    for (file, node) in FILES {
        cluster.apply(file, &adapt(&fs::read_to_string(format!("{EXAMPLE}/{file}")).unwrap(), node, &program));
    }
    let run = |line: &str| cluster.trellis(&format!("-n consul {line}").split(' ').collect::<Vec<_>>());
    let fetch = |address: &str| run(&format!("exec client -c client -- timeout 5 wget -qO- http://{address}"));
    let expect = |page: &str| {
        until(&format!("the client to get {page:?}"), || {
            let ran = fetch("127.0.0.1:9191");
            if ran.stdout == page { Ok(()) } else { Err(format!("{ran:?}")) }
        });
    };
    let web = cluster.wait_ready("consul", "app=web", 1).remove(0).address;
    expect("hello from web\n");
    run("wait --for=condition=Complete job/task --timeout=60s").ok();
    assert!(run("logs job/task -c task").ok().contains("hello from web"));

    // Neither the application nor its proxy serves a caller without a certificate.
    for port in [8080, 21000] {
        let ran = fetch(&format!("{web}:{port}"));
        assert!(ran.code != 0 && ran.stdout.is_empty(), "{ran:?}");
    }
    let flows = run("net flows").ok();
    assert!(flows.lines().any(|flow| flow.starts_with("consul/client") && flow.contains("21000/TCP")), "{flows}");

    run("exec consul -- consul intention create -deny client web").ok();
    expect("");
    until("the proxy to log the refusal", || {
        let log = run("logs web -c proxy").ok();
        if log.contains("authz call denied") { Ok(()) } else { Err(log) }
    });
    run("exec consul -- consul intention delete client web").ok();
    expect("hello from web\n");

    run("delete namespace consul --wait=false").ok();
    Outcome::Passed
}
