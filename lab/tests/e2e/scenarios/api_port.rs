//! The lab's API port on 127.0.0.1, which its kubeconfig names.

use std::process::Command;

use serde_json::Value;
use trellis_lab_core::{backend::Backend, base::wait};
use trellis_proto::client::Contexts;

use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::Outcome,
};

pub fn survives_any_member(cluster: &mut Cluster) -> Outcome {
    let kubeconfig: Value =
        serde_json::from_str(&cluster.trellis(&["config", "kubeconfig", "-o", "json"]).ok()).unwrap();
    let server = kubeconfig["clusters"][0]["cluster"]["server"].as_str().unwrap();
    assert!(server.starts_with("https://127.0.0.1:"), "{server}");

    // The port passes TLS through, so the CLI can stand in for any client that knows only this server.
    let mut contexts = Contexts::load(&cluster.lab.layout().contexts()).unwrap();
    for context in contexts.contexts.values_mut() {
        context.endpoints = vec![server.to_owned()];
    }
    let file = cluster.folder().join("api-port.json");
    contexts.store(&file).unwrap();
    let wait_for_api = |without: &str| {
        let mut command = Command::new(cluster.program("trellis"));
        command.args(["get", "namespace", "default"]).env("TRELLIS_CONFIG", &file);
        let answered = wait::until(&format!("an answer without {without}"), LIMIT, || {
            let ran = run(&mut command, LIMIT);
            if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
        });
        answered.unwrap_or_else(|error| panic!("{error}"));
    };

    for member in cluster.lab.topology().control_planes() {
        cluster.lab.kill(&member.name).unwrap();
        wait_for_api(&member.name);
        cluster.start(&member.name);
        cluster.wait_all_nodes_ready();
    }
    Outcome::Passed
}
