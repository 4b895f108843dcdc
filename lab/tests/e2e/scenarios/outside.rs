//! The lab and the world outside it: the pull relay, egress and published Services.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use serde_json::json;
use trellis_lab_core::{
    Error,
    backend::Backend,
    base::{http, netns, wait},
    cluster::workload::web,
};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
    internet::{ADDRESS, Internet, LOOPBACK_NAME, PROXIED_NAME},
};

const UP: &str = "trellis-lab up --control-planes 1 --workers 0";

/// Creates an idle Pod.
fn create_pod(internet: &Internet, name: &str, image: &str, host_network: bool) {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "hostNetwork": host_network, "containers": [{"name": "c", "image": image, "command": ["sleep", "1000"]}]}});
    internet.write("pod.json", &pod.to_string());
    internet.sh("trellis apply -f $DIR/pod.json").ok();
}

#[track_caller]
fn run_pod(internet: &Internet, name: &str, image: &str, host_network: bool) {
    create_pod(internet, name, image, host_network);
    internet.sh(&format!("trellis wait --for=condition=Ready pod/{name} --timeout=100s")).ok();
}

#[track_caller]
fn assert_pull_fails(internet: &Internet, name: &str, image: &str, cause: &str) {
    create_pod(internet, name, image, false);
    let message = "{.status.containerStatuses[0].state.waiting.message}";
    internet.eventually(&format!("trellis get pod {name} -o 'jsonpath={message}'"), cause);
}

/// Whether a Pod can open a TCP connection.
#[track_caller]
fn connects(internet: &Internet, pod: &str, host: &str, port: u16) -> bool {
    let script = format!("timeout 3 nc {host} {port} -e true && echo connected || echo failed");
    internet.sh(&format!("trellis exec {pod} -- sh -c '{script}'")).ok().trim() == "connected"
}

/// An HTTP proxy on the outer namespace's loopback address that connects [`PROXIED_NAME`] to the registry.
fn start_proxy(internet: &Internet) -> SocketAddr {
    fn tunnel(mut client: TcpStream) -> io::Result<()> {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        if !head.first().is_some_and(|line| line.starts_with(&format!("CONNECT {PROXIED_NAME}:443 "))) {
            return client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
        }
        let server = TcpStream::connect((ADDRESS, 443))?;
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        thread::scope(|scope| {
            for (mut from, mut to) in [(&client, &server), (&server, &client)] {
                scope.spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        });
        Ok(())
    }
    // Threads inherit the network namespace.
    let started = netns::inside(internet.pid(), || {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(Error::io("listen"))?;
        let address = listener.local_addr().map_err(Error::io("listen"))?;
        thread::spawn(move || listener.incoming().flatten().for_each(|c| drop(thread::spawn(move || tunnel(c)))));
        Ok(address)
    });
    started.unwrap()
}

pub fn relay(_: &mut Cluster) -> Outcome {
    let internet = match Internet::start() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    // The certificate is not for this address.
    internet.write("lab.yaml", &format!("insecure_registries: ['{ADDRESS}']"));
    internet.sh(&format!("{UP} -f $DIR/lab.yaml")).ok();
    run_pod(&internet, "insecure", &format!("{ADDRESS}/library/busybox"), false);
    internet.sh("trellis create deployment web --image=nginx && trellis rollout status deployment/web").ok();
    assert_pull_fails(&internet, "typo", "ngnix", "no such image");
    let network = internet.sh("ip -o address; ip route").ok();
    assert!(!network.contains("172.30.") && !network.contains("10.244."), "{network}");

    // Pods get nothing of the relay.
    for (pod, host_network) in [("plain", false), ("host", true)] {
        run_pod(&internet, pod, "busybox", host_network);
        assert!(connects(&internet, pod, "172.30.0.11", 6443), "{pod}: the check itself works");
        assert!(!connects(&internet, pod, ADDRESS, 443), "{pod}");
        assert_eq!(internet.sh(&format!("trellis exec {pod} -- find /run -name relay.sock")).stdout, "");
    }
    let request =
        "curl -fsS --unix-socket /run/lab/relay.sock -H 'trellis-relay-url: https://registry-1.docker.io/v2/'";
    let on_node =
        |prefix: &str, flags: &str| internet.sh(&format!("trellis-lab exec n1 -- {prefix} {request} {flags} x"));
    assert_eq!(on_node("", "").ok(), "{}");
    assert_ne!(on_node("unshare --mount", "").code, 0, "a container that has mounted the socket");
    assert!(on_node("", "-X DELETE").stderr.contains("405"));
    assert!(on_node("", "--data-binary $(printf %070000d 0)").stderr.contains("502"), "a body over the limit");
    let image = format!("{LOOPBACK_NAME}/library/busybox");
    assert_pull_fails(&internet, "loopback", &image, "is a loopback or link-local address of the host");

    // The host's proxy variables and CA store apply.
    let image = format!("{PROXIED_NAME}/library/busybox");
    assert_pull_fails(&internet, "unproxied", &image, &format!("the lab's host cannot reach https://{PROXIED_NAME}"));
    let proxy = start_proxy(&internet);
    internet.sh(&format!("HTTPS_PROXY=http://{proxy} NO_PROXY=docker.io trellis-lab up --if-missing")).ok();
    run_pod(&internet, "proxied", &image, false);
    assert_pull_fails(&internet, "exempt", "absent", "no such image");
    internet.sh("env -u SSL_CERT_FILE trellis-lab up --if-missing").ok();
    assert_pull_fails(&internet, "untrusted", "busybox", "certificate");

    let refused = internet.sh("trellis-lab up --if-missing --offline");
    assert!(refused.code == 1 && refused.stderr.contains("created without --offline"), "{refused:?}");
    internet.sh(&format!("trellis-lab down && TRELLIS_LAB_OFFLINE=1 {UP}")).ok();
    assert_pull_fails(&internet, "offline", "busybox", "registry-1.docker.io");
    assert_ne!(on_node("", "").code, 0, "an offline lab has no relay");
    Outcome::Passed
}

/// A resolver on the outer namespace's loopback address, as systemd-resolved is. Every name has [`ADDRESS`].
fn start_resolver(internet: &Internet) {
    let socket = netns::inside(internet.pid(), || UdpSocket::bind("127.0.0.53:53").map_err(Error::io("bind"))).unwrap();
    socket.set_read_timeout(Some(LIMIT * 5)).unwrap();
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, peer)) = socket.recv_from(&mut query) {
            let Some(name) = query[..length].iter().skip(12).position(|byte| *byte == 0) else { continue };
            let mut reply = query[..12 + name + 5].to_vec();
            let wants_address = reply[12 + name + 1..][..2] == [0, 1];
            reply[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, u8::from(wants_address), 0, 0, 0, 0]);
            if wants_address {
                reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]);
                reply.extend(ADDRESS.parse::<std::net::Ipv4Addr>().unwrap().octets());
            }
            let _ = socket.send_to(&reply, peer);
        }
    });
}

pub fn egress(_: &mut Cluster) -> Outcome {
    let mut internet = match Internet::start() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    start_resolver(&internet);
    internet.write("www/index.html", "outside\n");
    internet.spawn("busybox httpd -f -p 0.0.0.0:8000 -h $DIR/www");
    internet.eventually("curl -s http://127.0.0.1:8000", "outside");
    let refused = internet.sh(&format!("TRELLIS_LAB_OFFLINE=1 {UP} --egress"));
    assert!(refused.code == 1 && refused.stderr.contains("conflicts with --offline"), "{refused:?}");

    internet.sh(&format!("{UP} --egress")).ok();
    run_pod(&internet, "client", "busybox", false);
    let fetch = "trellis exec client -- timeout 5 wget -qO- http://www.example.:8000";
    internet.eventually(fetch, "outside");
    assert!(connects(&internet, "client", ADDRESS, 8000));
    // The gateway, and the addresses at which slirp4netns would offer the host's loopback interface.
    for address in ["172.30.0.1", "198.19.255.2", "198.19.255.3"] {
        assert!(!connects(&internet, "client", address, 8000), "{address}");
    }
    let network = internet.sh("ip -o address; ip route").ok();
    assert!(!network.contains("172.30.") && !network.contains("198.19."), "{network}");

    internet.sh("trellis-lab kill n1 && trellis-lab up --if-missing && trellis-lab start n1").ok();
    internet.eventually(fetch, "outside");
    internet.sh("trellis-lab down").ok();
    Outcome::Passed
}

pub fn expose(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let missing = cluster.lab_command(&["expose", "service/published"]);
    assert!(missing.code == 1 && missing.stderr.contains("not found"), "{missing:?}");
    cluster.api.apply(&web::deployment("published", 3)).unwrap();
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "published"},
        "spec": {"selector": {"app": "published"}, "ports": [{"port": 80, "targetPort": web::PORT}]}});
    cluster.api.apply(&service).unwrap();
    cluster.wait_ready("default", "app=published", 3);

    let url = cluster.lab_command(&["expose", "service/published"]).ok();
    let address: SocketAddr = url.trim().strip_prefix("http://").unwrap().parse().unwrap();
    assert!(address.ip().is_loopback());
    assert_eq!(cluster.lab_command(&["expose", "svc/published"]).ok(), url, "repeating it changes nothing");
    assert!(cluster.lab_command(&["expose"]).ok().contains("-> service/published port 80"));
    let answers = || {
        let answer = wait::until("an answer", LIMIT, || {
            http::get(address, "/", Duration::from_secs(15)).map_err(|e| e.to_string())
        });
        assert!(answer.unwrap().body.contains("pod published-"));
    };
    answers();
    // n1 is the first entry node. With n2 the control plane loses its quorum.
    for node in ["n1", "n2"] {
        cluster.lab.kill(node).unwrap();
        answers();
    }
    cluster.start("n1");
    cluster.start("n2");
    cluster.wait_all_nodes_ready();

    cluster.lab_command(&["expose", "--stop", "service/published"]).ok();
    assert!(TcpStream::connect(address).is_err());
    assert_eq!(cluster.lab_command(&["expose"]).ok(), "");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = cluster.lab_command(&["expose", "service/published", &taken.local_addr().unwrap().port().to_string()]);
    assert!(busy.code == 1 && busy.stderr.contains("in use"), "{busy:?}");
    cluster.api.delete("Service", "default", "published", None).unwrap();
    Outcome::Passed
}
