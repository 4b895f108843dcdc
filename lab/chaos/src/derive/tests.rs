#![allow(clippy::unwrap_used)]

use serde_json::{Value as Json, json};

use super::{pages::Page, *};
use crate::{
    client::{Answer, Fetched},
    environment::credentials,
};

/// Serves its pages on port 80, and fails every check whose name contains "broken" or "closed".
struct Site(&'static [(&'static str, &'static str)]);

impl Prober for Site {
    fn get(&self, port: &Port, path: &str) -> Option<Fetched> {
        assert!(!path.contains("forbidden"), "{path}");
        let page = self.0.iter().find(|(own, _)| *own == path);
        let (status, body) = page.map_or((404, ""), |(_, body)| (200, body));
        let location = body.strip_prefix("-> ").map(str::to_owned);
        let status = if location.is_some() { 302 } else { body.parse().unwrap_or(status) };
        (port.address.port() == 80).then(|| Fetched { status, location, body: body.to_owned() })
    }

    fn sample(&self, candidate: &Candidate) -> Result<Vec<Trial>, Refusal> {
        assert!(!candidate.name().contains("forbidden"), "{candidate:?}");
        match candidate.name() {
            name if name.contains("broken") => Err(Refusal::Other("HTTP status 500".to_owned())),
            name if name.contains("closed") => Err(Refusal::NotListening),
            _ => Ok(Vec::new()),
        }
    }
}

fn object(kind: &str, name: &str, spec: &Json) -> Json {
    let version = if kind == "Ingress" { "networking.k8s.io/v1" } else { "v1" };
    json!({"apiVersion": version, "kind": kind, "spec": spec,
        "metadata": {"name": name, "namespace": "shop", "uid": format!("{kind}/{name}"), "labels": {"app": name}}})
}

fn pod(name: &str, container: &Json) -> Json {
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
    let mut pod = object("Pod", name, &json!({"containers": [container], "volumes": volumes}));
    pod["status"] = json!({"podIP": "10.244.0.2", "conditions": [{"type": "Ready", "status": "True"}]});
    pod
}

fn service(name: &str, app: &str, port: u16, target: impl Into<Json>) -> Json {
    let ports = json!([{"port": port, "targetPort": target.into()}]);
    object("Service", name, &json!({"selector": {"app": app}, "clusterIP": "10.96.0.7", "ports": ports}))
}

/// The names of the candidates. Those that are left out start with `#`.
fn choose(objects: &[Json], site: &Site, unasked: bool) -> Vec<String> {
    let graph = Graph(Objects::with(objects.to_vec()));
    let permission = if unasked { Permission::Reads } else { Permission::Writes };
    let chosen = Chooser { graph: &graph, prober: site, permission }.choose(Vec::new(), &ports::all(&graph, |_| true));
    for candidate in &chosen {
        let mut document = Document::default();
        document.set(candidate.key, vec![candidate.table.clone()]);
        document.generated(&Topology::simple("lab", 1, 1).unwrap()).unwrap();
    }
    chosen.iter().map(|one| format!("{}{}", if one.is_used() { "" } else { "# " }, one.name())).collect()
}

#[test]
fn a_web_server_is_checked_through_its_routes_pages_forms_and_probe() {
    let container = json!({"ports": [{"name": "http", "containerPort": 8080}],
        "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}}});
    let route = json!({"path": "/broken", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let ingress = object("Ingress", "web", &json!({"rules": [{"host": "*.example", "http": {"paths": [route]}}]}));
    let objects = [pod("web", &container), service("web", "web", 80, "http"), ingress];
    let site =
        Site(&[("/", "<a href=/item/1>a</a><a href=/item/2>b</a>"), ("/item/1", "<form method=POST action=/cart>")]);
    let expected = [
        "http://web.shop/",
        "POST http://web.shop/cart",
        "http://web.shop/item/1",
        "http://web.shop/ready",
        "# http://web.shop/broken",
    ];
    assert_eq!(choose(&objects, &site, false), expected);
}

#[test]
fn a_workload_without_a_probe_has_not_started_while_all_of_its_ports_refuse() {
    let probed = json!({"readinessProbe": {"tcpSocket": {"port": 90}}});
    for (container, services, expected) in [
        (&json!({}), &["closed"][..], true),
        (&json!({}), &["closed", "open"], false),
        (&json!({}), &["broken"], false),
        (&probed, &["closed"], false),
    ] {
        let services = services.iter().zip(80..).map(|(name, port)| service(name, "web", port, port));
        let graph = Graph(Objects::with(Vec::from_iter(services.chain([pod("web", container)]))));
        assert_eq!(checks::not_started(&ports::all(&graph, |_| true), &Site(&[])).is_some(), expected);
    }
}

#[test]
fn a_page_reaches_further_than_a_connection() {
    let services = [("front", "front", 80), ("back", "back", 70), ("broken-metrics", "back", 71)];
    let services = services.map(|(name, app, port)| service(name, app, port, port));
    let graph = Graph(Objects::with(services.into_iter().chain(["front", "back"].map(|name| pod(name, &json!({}))))));
    let ports = ports::all(&graph, |_| true);
    let chosen = Chooser { graph: &graph, prober: &Site(&[("/", "")]), permission: Permission::Reads }
        .choose(Vec::new(), &ports);
    assert_eq!(Vec::from_iter(checks::entries(&graph, &chosen).into_values()), [Reach::Port, Reach::Page]);
}

#[test]
fn a_probe_is_used_only_for_its_own_port() {
    let checks = |probe: Json| {
        choose(&[pod("api", &json!({"readinessProbe": probe})), service("api", "api", 70, 7070)], &Site(&[]), false)
    };
    assert_eq!(checks(json!({"grpc": {"port": 7070}})), ["grpc://api.shop:70/"]);
    assert_eq!(checks(json!({"httpGet": {"port": 7070, "scheme": "HTTPS"}})), ["https://api.shop:70/"]);
    assert_eq!(checks(json!({"httpGet": {"port": 9000}})), ["api.shop:70"]);
}

#[test]
fn a_database_gets_one_data_check_on_its_writable_service() {
    let checks = |image: &str| {
        let mut objects = Vec::from(["db-r", "db-ro", "db-rw"].map(|name| service(name, "db", 5432, 5432)));
        objects.push(pod("db", &json!({"image": image})));
        choose(&objects, &Site(&[]), false)
    };
    assert_eq!(checks("registry.example/postgresql:16"), ["db-rw.shop:5432", "the data of db-rw.shop:5432"]);
    assert_eq!(checks("postgres-exporter:1"), ["db-rw.shop:5432"]);
}

#[test]
fn every_workload_gets_a_check_before_the_limit_is_reached() {
    let container = json!({"readinessProbe": {"httpGet": {"path": "/ready", "port": 80}}});
    let names = (0..12).map(|number| format!("web{number}"));
    let objects = Vec::from_iter(names.flat_map(|name| [pod(&name, &container), service(&name, &name, 80, 80)]));
    let chosen = choose(&objects, &Site(&[("/", "")]), false);
    assert!(chosen[..12].iter().all(|name| name.ends_with(".shop/")));
    assert_eq!(chosen.iter().filter(|name| !name.starts_with('#')).count(), 16);
}

#[test]
fn links_to_other_servers_are_not_followed() {
    let html = r#"<a href="//other/">a</a><a href="http://other/">b</a>
        <a href="/a'b">d</a><a href="logo.png">e</a><a href="list?a=1&amp;b=2#top">f</a>"#;
    assert_eq!(Page::parse("/shop/index.html", html).links, ["/shop/list?a=1&b=2"]);
    assert_eq!(Page::parse("/", r#"{"paths": {"/items": {}, "/items/{id}": {}}}"#).links, ["/items", "/items/1"]);
}

#[test]
fn a_form_is_filled_in_unless_it_asks_for_a_password() {
    for (action, fields, expected) in [
        ("/", "<button name=vote value='a b'>A</button><button name=vote value=reset>", Some("vote=a%20b")),
        ("/orders", "<input name=n type=number><select name=s><option>L</option></select>", Some("n=1&s=L")),
        ("/users/new", "<input name=p type=password>", None),
    ] {
        let page = Page::parse("/", &format!("<form method=post action={action}>{fields}</form>"));
        let sent = page.posts.first();
        assert_eq!(sent.map(|post| post.body.as_str()), expected, "{action} {fields}");
    }
}

#[test]
fn only_the_home_page_and_its_redirects_are_sent_unasked() {
    let objects = [pod("web", &json!({})), service("web", "web", 80, 8080)];
    const PAGE: &str = "<a href=/forbidden>Notes</a><form method=post action=/forbidden/add></form>";
    let site = Site(&[("/", "-> /en"), ("/en", "-> http://web.shop:8080/en/"), ("/en/", PAGE)]);
    let expected = [
        "http://web.shop/en/",
        "http://web.shop/",
        "# POST http://web.shop/forbidden/add",
        "# http://web.shop/forbidden",
    ];
    assert_eq!(choose(&objects, &site, true), expected);
    for site in [Site(&[("/", "-> http://login.example/forbidden")]), Site(&[("/", "-> /")])] {
        assert_eq!(choose(&objects, &site, true), ["http://web.shop/"]);
    }
}

#[test]
fn a_recording_reaches_only_the_application_and_its_credentials_are_not_printed() {
    let entry = |method, url, media_type| {
        let headers = json!([{"name": "Cookie", "value": "id=secret-cookie"}, {"name": "If-Match", "value": "1"}]);
        json!({"request": {"method": method, "url": url, "headers": headers},
            "response": {"status": 304, "content": {"mimeType": media_type}}})
    };
    let entries = [
        entry("GET", "https://login.example/forbidden", "text/html"),
        entry("GET", "http://localhost:3000/notes/1;jsessionid=secret-path?key=secret-query", "text/html"),
        entry("GET", "http://localhost:3000/notes/2?key=secret-query", "text/html"),
        entry("GET", "http://localhost:3000/main.js", "text/javascript"),
        entry("PUT", "http://localhost:3000/forbidden", ""),
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!({"log": {"entries": entries}}).to_string()).unwrap();
    let pods = [pod("web", &json!({"args": ["http://api"]})), pod("api", &json!({}))];
    let graph = Graph(Objects::with([pods, ["web", "api"].map(|name| service(name, name, 80, 80))].concat()));
    let chooser = Chooser { graph: &graph, prober: &Site(&[]), permission: Permission::Reads };
    let found = visit::checks(file.path(), &[], &chooser, &ports::all(&graph, |_| true)).unwrap();
    let used = Vec::from_iter(found.iter().filter(|one| one.is_used()).map(Candidate::name));
    assert_eq!((used.concat().as_str(), found.len()), ("GET http://web.shop/notes/1 (entry 1)", 3));
    assert!(!format!("{found:?}").contains("secret"));

    let mut document = Document::default();
    document.set("check", vec![found[0].table.clone()]);
    let checks = document.generated(&Topology::simple("lab", 1, 1).unwrap()).unwrap().checks;
    assert!(!format!("{checks:?}").contains("if-match"));
    let line = credentials::redact("key secret-query, id secret-coo", &credentials::secrets(&checks));
    assert_eq!(line, "key [redacted], id [redacted]");
}

#[test]
fn a_rendered_chart_may_have_large_and_empty_files_and_lists() {
    let directory = tempfile::tempdir().unwrap();
    let items = [pod("web", &json!({"args": ["x".repeat(1 << 20)]})), service("web", "web", 80, 80)];
    fs::write(directory.path().join("all.JSON"), json!({"kind": "List", "items": items}).to_string()).unwrap();
    fs::write(directory.path().join("disabled.yaml"), "---\n# Source: chart\n").unwrap();
    let subject = Subject { manifests: vec![directory.path().into()], ..Subject::default() };
    let deployment = subject.deployment(&Topology::simple("lab", 1, 1).unwrap()).unwrap();
    let graph = Graph(preview::with_manifests(&Objects::default(), &deployment).unwrap());
    assert_eq!(ports::all(&graph, |_| true)[0].authority(), "web.shop:80");
}

#[test]
fn permission_to_write_does_not_cover_what_says_that_it_deletes() {
    let objects = [pod("web", &json!({})), service("web", "web", 80, 80)];
    for site in [
        Site(&[("/", "<a href=/forbidden/delete>x</a>")]),
        Site(&[("/", "<a href=/forbidden title=Delete><img src=a.png></a>")]),
        Site(&[("/", "<a href=/forbidden><i class=icon></i> Remove</a>")]),
        Site(&[("/", "<form method=post action=/forbidden><button aria-label='Delete order'></button></form>")]),
        Site(&[("/", "<form method=post action=/forbidden><input type=hidden name=_method value=put></form>")]),
    ] {
        assert!(choose(&objects, &site, false)[1].starts_with("# http://web.shop/forbidden"));
    }
}

#[test]
fn a_database_gets_no_writes_unasked() {
    let objects = [pod("db", &json!({"image": "redis:7"})), service("db", "db", 6379, 6379)];
    assert_eq!(choose(&objects, &Site(&[]), true), ["db.shop:6379", "# the data of db.shop:6379"]);
}

#[test]
fn a_link_that_fails_once_is_tried_again() {
    let objects = [pod("web", &json!({})), service("web", "web", 80, 80)];
    let site = Site(&[("/", "<a href=/late>a</a><a href=/absent>b</a>"), ("/late", "503")]);
    assert_eq!(choose(&objects, &site, false), ["http://web.shop/", "http://web.shop/late"]);
}

/// Answers every other host than `www.example` with this status and location.
struct VirtualHost(u16, Option<&'static str>);

impl Prober for VirtualHost {
    fn get(&self, port: &Port, _: &str) -> Option<Fetched> {
        let is_own = port.headers().get("Host").is_some_and(|host| host == "www.example");
        let other = Fetched { status: self.0, location: self.1.map(str::to_owned), ..Fetched::default() };
        Some(if is_own { Fetched { status: 200, ..Fetched::default() } } else { other })
    }

    fn sample(&self, _: &Candidate) -> Result<Vec<Trial>, Refusal> {
        Ok(Vec::new())
    }
}

#[test]
fn a_page_gets_the_host_that_it_needs_or_is_reported() {
    let host = json!([{"name": "Host", "value": "www.example"}]);
    let probed = json!({"livenessProbe": {"httpGet": {"path": "/health", "port": 80, "httpHeaders": host}}});
    let anonymous = json!({"livenessProbe": {"httpGet": {"path": "/health", "port": 80}}});
    for (container, site, has_host, is_used) in [
        (&probed, VirtualHost(400, None), true, true),
        (&anonymous, VirtualHost(301, Some("http://www.example/")), true, true),
        (&anonymous, VirtualHost(302, Some("https://login.example/")), false, true),
        (&anonymous, VirtualHost(400, None), false, false),
    ] {
        let graph = Graph(Objects::with([pod("web", container), service("web", "web", 80, 80)]));
        let chooser = Chooser { graph: &graph, prober: &site, permission: Permission::Reads };
        let chosen = chooser.choose(Vec::new(), &ports::all(&graph, |_| true));
        let home = chosen.iter().find(|one| one.name() == "http://web.shop/").unwrap();
        assert_eq!((home.table.contains_key("headers"), home.is_used()), (has_host, is_used), "{chosen:?}");
        assert_eq!(checks::health_only(&graph, &chosen).is_empty(), is_used);
    }
}

#[test]
fn a_check_expects_only_what_was_stable() {
    let expected = |answers: [(u16, Option<&str>); 2]| {
        let answer =
            |(status, path): (u16, Option<&str>)| Answer { status, redirect: path.map(str::to_owned), body: None };
        let trials = answers.map(|one| Trial { answer: Some(answer(one)), ..Trial::default() });
        let candidate = Candidate::check(String::new()).expecting(&trials);
        Vec::from_iter(Document(candidate.table).to_toml().lines()).join(", ")
    };
    assert_eq!(expected([(200, None); 2]), "status = 200");
    assert_eq!(expected([(302, Some("/login")); 2]), "redirect = \"/login\", status = 302");
    assert_eq!(expected([(302, Some("/a1")), (302, Some("/b2"))]), "status = 302");
    assert_eq!(expected([(201, None), (200, None)]), "redirect = false");
    assert_eq!(expected([(302, Some("/a")), (200, None)]), "");
}

#[test]
fn the_checks_of_a_workload_share_one_budget() {
    let objects = ["web", "api"].map(|name| [pod(name, &json!({})), service(name, name, 80, 80)]);
    let graph = Graph(Objects::with(objects.concat()));
    let intervals = |milliseconds: u64, chosen| {
        let mut candidates = ["web.shop/a", "web.shop/b", "api.shop/"].map(|page| Candidate {
            latency: Duration::from_millis(milliseconds),
            ..Candidate::check(String::new()).with("http", format!("http://{page}"))
        });
        healthy::pace(&graph, &mut candidates, chosen, RESILIENCE_INTERVAL);
        candidates.map(|one| one.table.get("interval").and_then(Value::as_str).unwrap_or("-").to_owned()).join(" ")
    };
    assert_eq!(intervals(5, None), "- - -");
    assert_eq!(intervals(100, None), "0.6s 0.6s 0.3s");
    assert_eq!(intervals(1000, None), "2s 2s 1s");
    assert_eq!(intervals(1000, Some(Duration::from_millis(50))), "0.05s 0.05s 0.05s");
}

#[test]
fn a_visit_goes_to_the_only_web_server_and_keeps_pages_that_differ_in_their_query() {
    let entry = |query| json!({"request": {"method": "GET", "url": format!("http://localhost:9000/{query}")}, "response": {"status": 200}});
    let file = tempfile::NamedTempFile::new().unwrap();
    let entries = ["", "?p=1", "?p=2"].map(entry);
    fs::write(&file, json!({"log": {"entries": entries}}).to_string()).unwrap();
    let names = |other: &str| json!({"env": [{"name": "NAME", "value": other}]});
    let services = [service("blog", "blog", 80, 80), service("ssh", "blog", 22, 22), service("db", "db", 3306, 3306)];
    let graph =
        Graph(Objects::with([pod("blog", &names("db")), pod("db", &names("blog"))].into_iter().chain(services)));
    let chooser = Chooser { graph: &graph, prober: &Site(&[]), permission: Permission::Reads };
    let found = visit::checks(file.path(), &[], &chooser, &ports::all(&graph, |_| true)).unwrap();
    let expected = ["GET http://blog.shop/ (entry 0)", "GET http://blog.shop/ (entry 1)"];
    assert_eq!(Vec::from_iter(found.iter().map(Candidate::name)), expected);
}
