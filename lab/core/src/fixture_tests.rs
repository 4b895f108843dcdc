//! A lab's directory as a released `trellis-lab` wrote it (see `tests/fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use std::path::Path;

use crate::{
    backend::expose::host_ports::HostPort,
    base::{
        layout::{Layout, Outbound},
        topology::Limits,
    },
    client::contexts,
};

#[test]
fn a_released_lab_opens() {
    assert_opens(2);
    assert_opens(3);
    assert_opens(4);
    assert_opens(5);
    assert_opens(6);
    assert_opens(7);
    assert_opens(8);
    assert_opens(9);
}

#[test]
fn a_released_host_port_opens() {
    let record = include_str!("../../../tests/fixtures/level-5/lab/host-port-61000.json");
    let port: HostPort = serde_json::from_str(record).unwrap();
    assert_eq!(port.to_string(), "registry.default.svc.cluster.local:5000 -> host/registry port 15000 on this machine");
}

fn assert_opens(level: u32) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/fixtures/level-{level}/lab"));
    let layout = Layout { root, name: "fixtures".to_owned() };
    let file = layout.load().unwrap();
    assert_eq!(file.outbound, Outbound::Offline);
    assert_eq!(file.bin_dir, Path::new("/usr/local/bin"));
    assert!(file.cgroups.iter().any(|cgroup| cgroup.path == Path::new("/sys/fs/cgroup/pids/trellis-lab-fixtures")));
    assert!(file.topology.nodes.iter().all(|node| node.limits == Limits::default()));
    assert_eq!(file.topology.port("n3").unwrap(), 2);
    let members: Vec<_> =
        file.topology.control_planes().map(|node| format!("{} {}", node.name, node.address)).collect();
    assert_eq!(members, ["n1 172.30.0.11", "n2 172.30.0.12", "n3 172.30.0.13"]);

    let context = contexts::read(&layout.contexts()).unwrap();
    assert_eq!(context.endpoints[0], "unix:///var/lib/trellis-lab/fixtures/nodes/n1/run/api.sock");
}
