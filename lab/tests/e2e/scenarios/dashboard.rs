//! `trellis dashboard` and `trellis-lab dashboard`, in a browser and over plain HTTP.

mod faults;
mod narrow;
mod volumes;
mod wipe;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{Backend, Power},
    base::wait,
    cluster::workload::web,
};
use trellis_proto::patience::stretched;

use crate::{
    browser::{Browser, on_loopback_only},
    cluster::{self, Cluster, LIMIT},
    harness::{Outcome, Scenario},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("dashboard_kills_a_node_and_shows_html_logs_as_text", in_a_browser).long().faults(),
    Scenario::new("dashboard_checks_token_host_and_origin_and_hides_secrets", over_http).no_faults(),
    Scenario::new("dashboard_injects_every_fault_and_outlives_a_lost_quorum", faults::every_fault).long(),
    Scenario::new("dashboard_shows_a_disk_move_and_pods_that_wait_for_theirs", volumes::move_or_wait).long(),
    Scenario::new("dashboard_names_all_that_a_wipe_erases_and_shows_it_as_lost", wipe::names_and_shows_losses).long(),
    Scenario::new("dashboard_shows_200_nodes_and_5000_pods", large_cluster).long().quiet(),
];

const HTML: &str = "<img src=x onerror=window.injected=1><script>window.injected=1</script><b>bold</b>";
const PASSWORD: &str = "correct-horse-battery";

/// A running dashboard.
struct Server {
    child: Child,
    url: String,
    /// `127.0.0.1:PORT`
    host: String,
    token: String,
}

impl Server {
    fn start(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let url = line.trim().to_owned();
        let ["http:", "", host, token, ""] = url.split('/').collect::<Vec<_>>()[..] else { panic!("printed {url:?}") };
        assert!(host.starts_with("127.0.0.1:") && token.len() == 32, "{url}");
        Self { child, host: host.to_owned(), token: token.to_owned(), url }
    }

    fn of_lab(cluster: &Cluster) -> Self {
        let mut command = cluster::lab_command(&cluster.name, cluster.folder());
        command.arg("dashboard");
        Self::start(command)
    }

    /// HTTP/1.0, so that the body is not chunked. Returns the status line and headers, and the body.
    fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> (String, BufReader<TcpStream>) {
        let mut socket = TcpStream::connect(&self.host).unwrap();
        socket.set_read_timeout(Some(stretched(LIMIT))).unwrap();
        let request = format!("{method} {path} HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        socket.write_all(request.as_bytes()).unwrap();
        let (mut head, mut reader) = (String::new(), BufReader::new(socket));
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(reader.read_line(&mut head).unwrap(), 0, "{head}");
        }
        (head, reader)
    }

    fn open(&self, path: &str) -> (String, BufReader<TcpStream>) {
        self.send("GET", &format!("/{}/{path}", self.token), &format!("Host: {}", self.host), "")
    }

    fn get(&self, path: &str) -> (u16, String) {
        whole(self.open(path))
    }

    fn post_fault(&self, origin: &str, fault: &Value) -> (u16, String) {
        let headers = format!("Host: {}\r\nOrigin: {origin}", self.host);
        whole(self.send("POST", &format!("/{}/api/fault", self.token), &headers, &fault.to_string()))
    }

    /// Repeats a request until the first line of its answer contains `expected`.
    #[track_caller]
    fn eventually(&self, path: &str, expected: &str) -> String {
        let found = wait::until(&format!("{expected:?} in {path}"), stretched(LIMIT), || {
            let mut line = String::new();
            self.open(path).1.read_line(&mut line).map_err(|error| error.to_string())?;
            if line.contains(expected) { Ok(line) } else { Err(line) }
        });
        found.unwrap_or_else(|error| panic!("{error}"))
    }
}

fn whole((head, mut reader): (String, BufReader<TcpStream>)) -> (u16, String) {
    let mut body = String::new();
    reader.read_to_string(&mut body).unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body)
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(super) fn with_browser(cluster: &Cluster, body: impl FnOnce(&mut Browser) + Send) -> Outcome {
    let Some(chromium) = trellis_test_support::files::chromium() else {
        return Outcome::Skipped("chromium is not on PATH".to_owned());
    };
    on_loopback_only(|| {
        let server = Server::of_lab(cluster);
        let mut browser = Browser::start(&chromium);
        browser.open(&server.url);
        body(&mut browser);
        assert_eq!(browser.errors, Vec::<String>::new());

        // The server must not outlive `trellis-lab`, and the page must not pretend to be live.
        drop(server);
        browser.wait_for_text("#banners", "The dashboard has stopped");
    });
    Outcome::Passed
}

fn shell_pod(name: &str, script: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main", "image": web::IMAGE, "imagePullPolicy": "IfNotPresent",
                "command": ["sh", "-c", script],
            }],
        },
    })
}

fn card(node: &str) -> String {
    format!(".node[aria-label='Node {node}']")
}

fn button(node: &str, action: &str) -> String {
    format!("{} [data-action={action}][aria-disabled=false]", card(node))
}

fn in_panel(action: &str) -> String {
    format!("#details [data-action={action}][aria-disabled=false]")
}

fn open_node(browser: &mut Browser, node: &str) {
    browser.click(&format!("#nodes [data-key='Node//{node}']"));
    browser.wait_for_text("#details-title", node);
}

/// What the page asks before it wipes the node. The answer is no.
fn wipe_question(browser: &mut Browser, node: &str) -> String {
    open_node(browser, node);
    browser.evaluate("window.question = null; window.confirm = (text) => { window.question = text; return false; }");
    browser.click(&in_panel("wipe"));
    browser.wait_until("window.question");
    browser.wait_for(&in_panel("wipe"));
    browser.evaluate("question").as_str().unwrap().to_owned()
}

fn in_a_browser(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.wait_all_nodes_ready();
    cluster.import_web_image();
    let script = format!("echo '{HTML}'; until test -e /tmp/go; do sleep 1; done; echo 'a later line'; sleep 3600");
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "web"}},
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "html"}}}], "ports": [{"port": "http"}]}],
        },
    });
    for object in [web::deployment("web", 5), web::service("web"), shell_pod("html", &script), policy] {
        cluster.api.apply(&object).unwrap();
    }
    let outcome = with_browser(cluster, |browser| {
        browser.wait_for_text("#edges", "TCP 8080");
        browser.wait_for("#layers [data-key='Service/default/web']");
        html_stays_text(cluster, browser);
        a_denied_connection_is_explained(cluster, browser);
        a_cause_has_one_row(cluster, browser);
        narrow::everything_fits(cluster, browser);
        a_killed_nodes_pod_is_replaced(cluster, browser);
    });
    cluster.api.delete("Service", "default", "web", None).unwrap();
    outcome
}

fn a_denied_connection_is_explained(cluster: &Cluster, browser: &mut Browser) {
    let web = cluster.wait_ready("default", "app=web", 5).remove(0);
    cluster.trellis(&["exec", "html", "--", "nc", "-w", "1", &web.address, "81"]);
    browser.wait_for_text("#flows", "default/html to default/web on");
    browser.click("#flows summary");
    browser.wait_for_text("#flows [open]", "by NetworkPolicy default/web");
}

/// Two Pods, their Deployment and their Service fail for one cause, which quotes HTML.
fn a_cause_has_one_row(cluster: &Cluster, browser: &mut Browser) {
    let mut deployment = web::deployment("wrong", 2);
    deployment["spec"]["template"]["spec"]["containers"][0]["command"] = json!([HTML]);
    for object in [deployment, web::service("wrong")] {
        cluster.api.apply(&object).unwrap();
    }
    let row = "#problems [data-key='Deployment/default/wrong']";
    browser.wait_for_text(row, "Also affects Service wrong");
    let shown = format!("document.querySelector({row:?})?.textContent.includes({HTML:?})");
    browser.wait_until(&format!("{shown} || (document.getElementById('diagnose').click(), false)"));
    browser.wait_until("document.querySelectorAll('#problems [data-key*=wrong]').length === 1");
    assert_eq!(browser.evaluate("document.querySelectorAll('#problems :is(img, script, b)').length"), 0);
    browser.wait_for("#apps > :first-child [data-key='Deployment/default/wrong']");
    cluster.trellis(&["delete", "deployment/wrong", "service/wrong"]).ok();
    browser.wait_until("!document.querySelector('#problems [data-key*=wrong]')");
}

/// Finds the Pod by keyboard.
fn html_stays_text(cluster: &Cluster, browser: &mut Browser) {
    browser.wait_for(".pod.ok[data-key='Pod/default/html']");
    for key in ["/", "h", "t", "m", "l"] {
        browser.press(key);
    }
    browser.wait_until("document.querySelectorAll('.node').length === 1");
    for key in ["Tab", "n", "ArrowDown", "Enter"] {
        browser.press(key);
    }
    browser.wait_for_text("#details-title:focus", "html");

    browser.wait_for_text(".log", HTML);
    cluster.trellis(&["exec", "html", "--", "touch", "/tmp/go"]).ok();
    browser.wait_for_text(".log", "a later line");
    assert_eq!(browser.evaluate("document.querySelectorAll('#details :is(img, script, b)').length"), 0);
    assert_eq!(browser.evaluate("'injected' in window"), false);
    for (section, text) in [
        ("Why", "No problem found"),
        ("Usage", "memory"),
        ("Status", web::IMAGE),
        ("Events", "Started"),
        ("Allowed to", "TCP 8080"),
    ] {
        browser.wait_for_text(&format!("[data-section='{section}']"), text);
    }

    browser.press("Escape");
    browser.wait_for(".pod:focus");
    browser.evaluate("filter.value = ''; filter.dispatchEvent(new Event('input'))");
}

/// Kills the leader if it has a replica, so that the page also has to follow an election.
fn a_killed_nodes_pod_is_replaced(cluster: &Cluster, browser: &mut Browser) {
    let pods = cluster.wait_ready("default", "app=web", 5);
    browser.wait_for(".leader");
    let leader = browser.evaluate("document.querySelector('.leader').closest('.node').ariaLabel.slice(5)");
    let victim = pods.iter().find(|pod| leader == pod.node).unwrap_or(&pods[0]);
    let original = format!("[data-key='Pod/default/{}']", victim.name);
    browser.wait_for(&format!("{} {original}", card(&victim.node)));

    browser.click(&button(&victim.node, "kill"));
    browser.wait_for_text(&card(&victim.node), "powered off");
    assert_eq!(cluster.lab.power(&victim.node).unwrap(), Power::Off);
    browser.wait_for_text(&card(&victim.node), "Unreachable");
    browser.wait_for(&format!("#problems [data-key='Node//{}']", victim.node));
    browser.wait_for(&format!(".pod.lost{original}"));
    browser.wait_for(".node:not(.down) .pod.ok.replacement");
    browser.wait_until("document.querySelectorAll('.pod.ok[data-key^=\"Pod/default/web-\"]').length === 5");
    browser.wait_for(".node:not(.down) .leader");

    browser.click(&button(&victim.node, "start"));
    browser.wait_for(&format!("{}.ok:not(.down)", card(&victim.node)));
    browser.wait_for(&button(&victim.node, "kill"));
}

fn over_http(cluster: &mut Cluster) -> Outcome {
    let cluster = &*cluster;
    cluster.import_web_image();
    on_loopback_only(|| {
        let server = Server::start(cluster.trellis_command(&["dashboard"]));
        refuses_strangers(&server);
        only_the_labs_own_page_injects_faults(cluster, &server);
        hides_secrets(cluster, &server);
        has_the_users_rights(cluster);
    });
    cluster.api.delete("Secret", "default", "dashboard", None).unwrap();
    Outcome::Passed
}

fn refuses_strangers(server: &Server) {
    let (head, _) = server.open("");
    assert!(head.contains(" 200 ") && head.contains("content-security-policy: default-src 'none'"), "{head}");
    let Server { host, token, .. } = server;
    let (own_host, port) = (format!("Host: {host}"), host.rsplit(':').next().unwrap());
    for path in ["", "main.js", "api/state", "api/status/Node//n1"] {
        for (path, headers, cause) in [
            (format!("/{path}"), own_host.clone(), "token"),
            (format!("/{}/{path}", "0".repeat(32)), own_host.clone(), "token"),
            (format!("/{token}/{path}"), format!("Host: site.example:{port}"), "Host"),
            (format!("/{token}/{path}"), format!("{own_host}\r\nOrigin: http://site.example"), "own page"),
        ] {
            let (status, body) = whole(server.send("GET", &path, &headers, ""));
            assert!(status == 403 && body.contains(cause), "{path} {headers}: {status} {body}");
        }
    }
}

fn only_the_labs_own_page_injects_faults(cluster: &Cluster, read_only: &Server) {
    let kill = json!({"action": "kill", "node": "n5"});
    let (status, body) = read_only.post_fault(&format!("http://{}", read_only.host), &kill);
    assert!(status == 403 && body.contains("read-only"), "{status} {body}");

    let lab = Server::of_lab(cluster);
    assert_eq!(lab.post_fault("http://site.example", &kill).0, 403);
    let origin = format!("http://{}", lab.host);
    let (status, body) = lab.post_fault(&origin, &json!({"action": "kill", "node": "n9"}));
    assert!(status == 422 && body.contains("no node \"n9\""), "{status} {body}");
    assert_eq!(lab.post_fault(&origin, &json!({"action": "heal"})).0, 200);
    assert_eq!(cluster.lab.power("n5").unwrap(), Power::On);
}

/// The Pod leaks the value through an annotation, a literal variable, its log and its termination message.
fn hides_secrets(cluster: &Cluster, server: &Server) {
    let literal = format!("--from-literal=password={PASSWORD}");
    cluster.trellis(&["create", "secret", "generic", "dashboard", &literal]).ok();
    let mut pod = shell_pod("leak", "echo \"login with $PASSWORD failed\"; exit 1");
    pod["metadata"]["annotations"] = json!({"password": PASSWORD});
    pod["spec"]["restartPolicy"] = "Never".into();
    let container = &mut pod["spec"]["containers"][0];
    container["terminationMessagePolicy"] = "FallbackToLogsOnError".into();
    container["env"] = json!([
        {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "dashboard", "key": "password"}}},
        {"name": "COPY", "value": PASSWORD},
    ]);
    cluster.apply("leak.json", &pod.to_string());
    cluster.wait_pod("leak", "to fail", |pod| pod["status"]["phase"] == "Failed");

    let masked = "login with *** failed";
    for (path, expected) in [
        ("api/logs/default/leak/main/current", masked),
        ("api/why/Pod/default/leak", masked),
        ("api/status/Pod/default/leak", masked),
        ("api/events/Pod/default/leak", "Scheduled"),
        ("api/diagnosis", "Pod/default/leak"),
        ("api/state", "Pod/default/leak"),
    ] {
        let answer = server.eventually(path, expected);
        assert!(!answer.contains(PASSWORD), "{path}: {answer}");
    }
    assert_eq!(server.get("api/status/Secret/default/dashboard").0, 404);
}

fn has_the_users_rights(cluster: &Cluster) {
    let trellis = |line: &str| cluster.trellis(&line.split(' ').collect::<Vec<_>>()).ok();
    trellis("auth create-user viewer --context-name=viewer --overwrite");
    trellis("create rolebinding dashboard --clusterrole=view --user=viewer");
    let server = Server::start(cluster.trellis_command(&["--context=viewer", "dashboard"]));
    let settled = wait::until("the viewer's state", stretched(LIMIT), || {
        let line = server.eventually("api/state", "Pod/default/leak");
        if line.contains("\"loading\"") { Err(line) } else { Ok(line) }
    });
    let state: Value = serde_json::from_str(&settled.unwrap()).unwrap();
    let entries = state["entries"].as_object().unwrap();
    assert_eq!(entries["source/Pod"]["namespace"], "default");
    assert_eq!(entries["source/Node"]["state"], "forbidden");
    assert!(entries.keys().all(|key| !key.starts_with("Node/") && !key.contains("kube-system")), "{state}");
    assert_eq!(server.get("api/status/Node//n1").0, 403);
    // The cluster is checked only while a page is open.
    let _page = server.open("api/state");
    let checked: Value = serde_json::from_str(&server.eventually("api/state", "\"health\":{")).unwrap();
    let health = &checked["entries"]["health"];
    assert_eq!(health["forbidden"], json!(["certificates", "nodes", "backups"]), "{health}");
    assert!(!health["problems"].to_string().contains("cannot check"), "{health}");
    server.eventually("api/why/Pod/default/leak", "exited with code 1");
    server.eventually("api/logs/default/leak/main/current", "\"unmasked\":true");
    trellis("delete rolebinding dashboard");
    trellis("config delete-context viewer");
}

/// The nodes have no agents, so their Pods stay Pending. The lab is its own, because it is slow to empty.
fn large_cluster(_: &mut Cluster) -> Outcome {
    const NODES: usize = 200;
    const PODS: usize = 5_000;
    let arguments = ["--control-planes", "1", "--workers", "0"];
    let cluster = &Cluster::up_named("large", &arguments, &[("TRELLIS_PATIENCE", "10")]).unwrap();
    let node = |number| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("sim{number}")}});
    let pod = |number: usize| {
        let mut pod = shell_pod(&format!("pod-{number}"), "true");
        pod["spec"]["nodeName"] = format!("sim{}", number % NODES).into();
        pod["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
        pod
    };
    let objects: Vec<Value> = (0..NODES).map(node).chain((0..PODS).map(pod)).collect();
    for batch in objects.chunks(500) {
        cluster.apply("batch.json", &json!({"apiVersion": "v1", "kind": "List", "items": batch}).to_string());
    }
    with_browser(cluster, |browser| {
        browser.wait_until(&format!("document.querySelectorAll('.pod').length === {PODS}"));
        browser.wait_until(&format!("document.querySelectorAll('.node').length === {}", NODES + 1));

        // A change reuses the elements of everything else.
        browser.evaluate("void (window.first = document.querySelector('.pod'))");
        cluster.api.apply(&pod(PODS)).unwrap();
        let added = format!(".pod[data-key='Pod/default/pod-{PODS}']");
        browser.wait_for(&added);
        assert_eq!(browser.evaluate("window.first.isConnected"), true);

        browser.press("/");
        format!("pod-{PODS}").chars().for_each(|key| browser.press(&key.to_string()));
        browser.wait_until("document.querySelectorAll('.pod').length === 1");
        browser.click(&added);
        browser.wait_for_text("[data-section=Status]", web::IMAGE);
    })
}
