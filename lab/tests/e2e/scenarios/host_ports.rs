//! `trellis-lab expose host/NAME`: Pods of an offline lab reach servers that the test runs on the loopback interface.

use std::{
    io::{BufRead, BufReader, ErrorKind, Write},
    net::{Ipv4Addr, Ipv6Addr, TcpListener},
    thread,
};

use serde_json::json;
use tokio::net::TcpSocket;
use trellis_lab_core::{backend::Backend, cluster::workload::web};

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("host_ports_are_reachable_only_on_request", on_request).no_faults(),
    Scenario::new("host_ports_follow_restarts_new_nodes_and_snapshots", lifecycle).long(),
];

/// Answers every HTTP request with `text`. Returns its port.
fn serve(listener: TcpListener, text: &'static str) -> u16 {
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
            let _ = write!(client, "HTTP/1.0 200 OK\r\n\r\n{text}");
        }
    });
    port
}

fn serve_on_loopback(text: &'static str) -> u16 {
    serve(TcpListener::bind("127.0.0.1:0").unwrap(), text)
}

/// `expose` tries 127.0.0.1 first, where another process may listen on the port that the kernel picks for ::1. So this also
/// returns a socket that occupies the port there, and refuses connections. `None` without IPv6.
fn listen_only_on_ipv6() -> Option<(TcpListener, TcpSocket)> {
    until("a port that is free in both families", || {
        let reserved = TcpSocket::new_v4().unwrap();
        reserved.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        match TcpListener::bind((Ipv6Addr::LOCALHOST, reserved.local_addr().unwrap().port())) {
            Ok(listener) => Ok(Some((listener, reserved))),
            Err(error) if error.kind() == ErrorKind::AddrInUse => Err(error.to_string()),
            Err(_) => Ok(None),
        }
    })
}

fn start_client(cluster: &Cluster, node: &str) {
    let mut pod = web::deployment(node, 1)["spec"]["template"].take();
    (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
    (pod["metadata"]["name"], pod["spec"]["nodeName"]) = (node.into(), node.into());
    cluster.api.apply(&pod).unwrap();
    cluster.wait_ready("default", &format!("app={node}"), 1);
}

/// The Pod has the name of its node.
#[track_caller]
fn assert_answer(cluster: &Cluster, pod: &str, url: &str, expected: &str) {
    until(&format!("{expected:?} from {url}"), || {
        let ran = cluster.ask_from_pod("default", pod, url);
        if ran.stdout == expected { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

#[track_caller]
fn assert_unreachable(cluster: &Cluster, pod: &str, url: &str) {
    let ran = cluster.ask_from_pod("default", pod, url);
    assert!(ran.stdout.is_empty() && ran.stderr.contains("wget"), "{url}: {ran:?}");
}

fn on_request(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    start_client(cluster, "n2");
    let expose =
        |line: &str| cluster.lab_command(&["expose"].into_iter().chain(line.split_whitespace()).collect::<Vec<_>>());
    let (first, second) = (serve_on_loopback("first"), serve_on_loopback("second"));
    let node = cluster.lab.topology().node("n2").unwrap().address;

    assert_eq!(expose(&format!("host/dev {first}:80")).ok(), "dev.default.svc.cluster.local:80\n");
    assert_answer(cluster, "n2", "http://dev", "first");
    assert_unreachable(cluster, "n2", &format!("http://{node}:{second}"));
    expose(&format!("host/dev {second}")).ok();
    assert_answer(cluster, "n2", &format!("http://dev:{second}"), "second");
    assert!(expose("").ok().contains(&format!(":80 -> host/dev port {first} on this machine")));
    if let Some((listener, _reserved)) = listen_only_on_ipv6() {
        expose(&format!("host/dev {}:6", serve(listener, "IPv6"))).ok();
        assert_answer(cluster, "n2", "http://dev:6", "IPv6");
    }

    let mut copy = cluster.api.get("EndpointSlice", "default", "dev").unwrap().unwrap();
    copy["metadata"] = json!({"name": "copy", "labels": {"trellis.dev/lab-host-port": "dev"}});
    cluster.api.apply(&copy).unwrap();
    let service = cluster.api.get("Service", "default", "dev").unwrap().unwrap();
    assert!(
        service["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"].is_null(),
        "{service}"
    );
    for (line, reason) in [
        (format!("host/copy {first}"), "already exists"),
        (format!("host/kubernetes {first}"), "already exists"),
        (format!("host/dev {first} --namespace absent"), "absent"),
        (format!("host/dev {first} --address 0.0.0.0"), "--address does not apply"),
        ("host/dev".to_owned(), "this machine's port"),
    ] {
        let ran = expose(&line);
        assert!(ran.code != 0 && ran.stderr.contains(reason), "{line}: {ran:?}");
    }

    let first_port = || cluster.api.get("Service", "default", "dev").unwrap().unwrap()["spec"]["ports"][0].take();
    let on_node = format!("http://{node}:{}", first_port()["targetPort"]);
    assert_answer(cluster, "n2", &on_node, "first");
    expose(&format!("--stop host/dev {first}")).ok();
    assert_unreachable(cluster, "n2", &on_node);
    assert_eq!(first_port()["port"], second);
    let on_node = format!("http://{node}:{}", first_port()["targetPort"]);
    assert_answer(cluster, "n2", &format!("http://dev:{second}"), "second");
    expose("--stop host/dev").ok();
    assert_unreachable(cluster, "n2", &on_node);
    assert_eq!(expose("").ok(), "");
    for kind in ["Service", "EndpointSlice"] {
        assert_eq!(cluster.api.get(kind, "default", "dev").unwrap(), None);
    }
    assert!(cluster.api.get("EndpointSlice", "default", "copy").unwrap().is_some());
    cluster.api.delete("EndpointSlice", "default", "copy", None).unwrap();
    cluster.api.delete("Pod", "default", "n2", Some(0)).unwrap();
    Outcome::Passed
}

fn lifecycle(_: &mut Cluster) -> Outcome {
    let mut lab = OwnLab::up_with("host", &["--control-planes", "1", "--workers", "0"]);
    lab.import_web_image();
    start_client(&lab, "n1");
    let (old, new) = (serve_on_loopback("old"), serve_on_loopback("new"));
    lab.run(&format!("expose host/old {old}:80")).ok();
    assert_answer(&lab, "n1", "http://old", "old");
    lab.run("stop --grace-period 0").ok();
    lab.run("start --all").ok();
    assert_answer(&lab, "n1", "http://old", "old");
    lab.run("snapshot save with-old").ok();

    lab.run("add").ok();
    start_client(&lab, "n2");
    assert_answer(&lab, "n2", "http://old", "old");
    lab.run("kill n1").ok();
    lab.run("expose --stop host/old").ok();
    lab.run("start --all").ok();
    assert_eq!(lab.api.get("Service", "default", "old").unwrap(), None);

    lab.run(&format!("expose host/new {new}:80")).ok();
    lab.run("snapshot restore with-old").ok();
    assert_eq!(lab.api.get("Service", "default", "old").unwrap(), None);
    assert_answer(&lab, "n1", "http://new", "new");
    lab.run("kill n1").ok();
    lab.run("start n1").ok();
    assert_answer(&lab, "n1", "http://new", "new");
    Outcome::Passed
}
