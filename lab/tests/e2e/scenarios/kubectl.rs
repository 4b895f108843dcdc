//! Unmodified kubectl reaches into Pods.

use crate::{
    clients::Home,
    cluster::Cluster,
    harness::Outcome,
    images::{self, Builder},
    pty::Pty,
};

/// Serves /www on port 8080, and on port 8081 of its loopback interface only. Logs a line for each file in /say.
const SITE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: site, labels: {app: site}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: site
    image: busybox:1.37
    ports: [{name: web, containerPort: 8080}]
    readinessProbe: {tcpSocket: {port: web}, periodSeconds: 1}
    command:
    - sh
    - -c
    - |
      mkdir -p /www/sub /say; echo home >/www/index.html; echo started
      httpd -p 127.0.0.1:8081 -h /www; httpd -p 8080 -h /www
      while sleep 0.1; do for f in $(ls /say); do echo "said $f"; rm /say/$f; done; done
"#;

/// kubectl tries WebSocket first, unless these turn it off.
const TRANSPORTS: [(&str, &str); 2] = [
    ("websocket", "kubectl"),
    ("spdy", "env KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false KUBECTL_PORT_FORWARD_WEBSOCKETS=false kubectl"),
];

pub fn streams(cluster: &mut Cluster) -> Outcome {
    let mut home = match Home::new(cluster, &["kubectl"]) {
        Ok(home) => home,
        Err(why) => return Outcome::Skipped(why),
    };
    images::import(cluster, &[Builder::new("busybox:1.37")]);
    home.write("site.yaml", SITE);
    home.sh("kubectl apply -f site.yaml; kubectl wait --for=condition=Ready pod/site --timeout=90s").ok();
    home.sh("head -c 3000000 /dev/urandom >large").ok();
    for (transport, kubectl) in TRANSPORTS {
        exec(&home, kubectl);
        terminal(&home, kubectl);
        let copy = format!("{kubectl} cp large site:/www/{transport}; {kubectl} cp site:www/{transport} copy");
        home.sh(&format!("{copy}; cmp large copy; rm copy")).ok();
        port_forward(&mut home, kubectl, transport);
        attach(&home, kubectl, transport);
    }
    logs(&mut home);
    proxy(&home);
    Outcome::Passed
}

fn exec(home: &Home, kubectl: &str) {
    let ran = home.sh(&format!("echo in | {kubectl} exec -v=4 -i site -- sh -c 'cat; echo to-stderr >&2; exit 3'"));
    assert_eq!((ran.code, ran.stdout.as_str()), (3, "in\n"), "{ran:?}");
    assert!(ran.stderr.contains("to-stderr\n") && !ran.stderr.contains("fallback"), "{ran:?}");
    let ran = home.sh(&format!("{kubectl} exec site -- absent"));
    assert!(ran.code != 0 && ran.stderr.contains("executable file not found"), "{ran:?}");
}

fn terminal(home: &Home, kubectl: &str) {
    let mut pty = Pty::spawn(&home.shell(&format!("exec {kubectl} exec -it site -- sh")), 40, 120);
    pty.expect("# ");
    pty.type_in("until stty size | grep '40 12[0]'; do :; done\r");
    pty.expect("40 120");
    pty.resize(50, 90);
    pty.type_in("until stty size | grep '50 9[0]'; do :; done; exit 7\r");
    pty.expect("50 90");
    assert_eq!(pty.end(), 7);
}

fn port_forward(home: &mut Home, kubectl: &str, transport: &str) {
    home.spawn(&format!("{kubectl} port-forward -v=4 --address=127.0.0.1 site :8081 >{transport}.log 2>&1"));
    let log = home.eventually(&format!("cat {transport}.log"), " -> 8081");
    assert!(!log.contains("fallback"), "{log}");
    let address = log.split_once("Forwarding from ").unwrap().1.split(' ').next().unwrap();
    let download = format!("curl -fsS http://{address}/{transport} | cmp - large && echo same");
    assert_eq!(home.sh(&format!("for i in 1 2 3; do {download} & done; wait")).ok(), "same\n".repeat(3));
    // An abandoned connection does not disturb the next one. Older clients stop reading altogether.
    let version: serde_json::Value = serde_json::from_str(&home.sh("kubectl version --client -o json").ok()).unwrap();
    if version["clientVersion"]["minor"].as_str() >= Some("34") {
        home.sh(&format!("curl -s http://{address}/{transport} | head -c 1 >/dev/null")).ok();
    }
    assert_eq!(home.sh(&format!("curl -fsS http://{address}/")).ok(), "home\n");
}

fn attach(home: &Home, kubectl: &str, name: &str) {
    let run = format!("{kubectl} run {name} -i --rm --quiet --restart=Never --image=busybox:1.37 -- tr a-z A-Z");
    assert_eq!(home.sh(&format!("echo attached | {run}")).ok(), "ATTACHED\n");
}

fn logs(home: &mut Home) {
    home.spawn("kubectl logs -f site >followed");
    home.eventually("cat followed", "started\n");
    home.sh("kubectl exec site -- touch /say/later").ok();
    home.eventually("cat followed", "started\nsaid later\n");
    assert_eq!(home.sh("kubectl logs site --tail=1 --limit-bytes=4").ok(), "said");
    assert_eq!(home.sh("kubectl logs site --since-time=2020-01-01T00:00:00Z").ok(), "started\nsaid later\n");
    let ran = home.sh("kubectl logs site --previous");
    assert!(ran.stderr.contains("(BadRequest): previous terminated container"), "{ran:?}");
}

fn proxy(home: &Home) {
    let get = "kubectl get --raw /api/v1/namespaces/default";
    home.sh("kubectl expose pod site --port=80 --target-port=web").ok();
    home.eventually(&format!("{get}/services/site:80/proxy/"), "home");
    home.sh(&format!("{get}/pods/site/proxy/spdy | cmp - large; kubectl delete service site")).ok();
    let ran = home.sh(&format!("{get}/pods/site:8081/proxy/"));
    assert!(ran.stderr.contains("refused"), "the Pod's loopback interface is not proxied: {ran:?}");
}
