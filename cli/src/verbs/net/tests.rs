#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};
use trellis_model::policy::{PortRange, Protocol};

use super::connections::Connections;
use super::policies::{Direction, Remote};
use super::ports::Ports;
use super::render;
use super::world::{Objects, World};
use crate::manifest::Input;

const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec: {template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c}]}}}
---
apiVersion: v1
kind: Pod
metadata:
  name: db-0
  namespace: data
  labels: {app: db}
  ownerReferences: [{apiVersion: apps/v1, kind: StatefulSet, name: db, uid: u}]
spec: {containers: [{name: c, ports: [{name: sql, containerPort: 5432}]}]}
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: ignored}
";
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: data}
spec:
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{ipBlock: {cidr: 192.168.0.0/23, except: [192.168.1.0/24]}}]
    ports: [{port: 9000, endPort: 9010, protocol: UDP}]
  - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}}]
    ports: [{port: sql}]
";

fn objects(texts: &[&str]) -> Result<Objects, String> {
    let inputs: Vec<Input> = texts.iter().map(|text| Input { origin: "f".into(), text: (*text).into() }).collect();
    Objects::of_manifests(&inputs, "default").map_err(|error| error.to_string())
}

fn world(objects: &Objects) -> World {
    objects.world("10.244.0.0/16".parse().unwrap()).unwrap()
}

fn graph(texts: &[&str]) -> Connections {
    let world = world(&objects(texts).unwrap());
    Connections::of(&world)
}

fn lines(graph: &Connections) -> Vec<String> {
    render::rows(graph).iter().map(|row| row.join(" ")).collect()
}

#[test]
fn manifests_alone_give_the_connections() {
    let graph = graph(&[APPLICATION, POLICY]);
    assert_eq!(
        lines(&graph),
        [
            "0.0.0.0-255.255.255.255 default/web[Deployment] all ports",
            "192.168.0.0-192.168.0.255 data/db[StatefulSet] UDP 9000-9010",
            "default/web[Deployment] 0.0.0.0-255.255.255.255 all ports",
            "default/web[Deployment] data/db[StatefulSet] TCP 5432",
        ]
    );
    let printed: Vec<Value> = serde_json::from_str(&render::graph(&graph, render::Format::Json)).unwrap();
    let last =
        json!({"src": "default/web[Deployment]", "dst": "data/db[StatefulSet]", "protocol": "TCP", "ports": ["5432"]});
    assert_eq!((printed.len(), &printed[0]["ports"], &printed[7]), (8, &json!(["1-65535"]), &last));
}

#[test]
fn a_diff_shows_what_closes_and_what_opens() {
    let base = objects(&[APPLICATION, POLICY]).unwrap();
    let change = objects(&[&POLICY.replace("{port: sql}", "{port: 5433}")]).unwrap();
    let [opened, closed] = Connections::changes(&world(&base), &world(&base.with(change)));
    assert_eq!(lines(&opened), ["default/web[Deployment] data/db[StatefulSet] TCP 5433"]);
    assert_eq!(lines(&closed), ["default/web[Deployment] data/db[StatefulSet] TCP 5432"]);
    assert_eq!(
        Connections::changes(&world(&base), &world(&base.with(base.clone()))),
        [Connections::default(), Connections::default()]
    );
}

#[test]
fn a_decision_names_its_policy_and_rule() {
    let world = world(&objects(&[APPLICATION, POLICY]).unwrap());
    let [db, web] = ["db", "web"].map(|name| world.members.iter().find(|m| m.workload.name == name).unwrap());
    let remote = Remote { address: web.address, pod: Some(&web.pod) };
    let decide = |port| world.policies.decide(&db.pod, Direction::Ingress, remote, (Protocol::Tcp, port)).to_string();
    assert_eq!(decide(5432), "allowed by NetworkPolicy data/db, rule spec.ingress[1]");
    assert_eq!(decide(80), "denied by NetworkPolicy data/db: no ingress rule matches");
}

#[test]
fn a_policy_that_cannot_be_read_is_an_error() {
    assert!(objects(&["a: [b"]).unwrap_err().contains("f: "));
    assert!(
        objects(&[&POLICY.replace("networking.k8s.io", "projectcalico.org")]).unwrap_err().contains("does not enforce")
    );
    let bad = objects(&[&POLICY.replace("/23", "/99")]).unwrap().world("10.244.0.0/16".parse().unwrap());
    assert!(bad.unwrap_err().to_string().contains("not a valid CIDR"));
}

#[test]
fn names_stay_text_in_every_format() {
    let graph = graph(&[&APPLICATION.replace("{name: web}", r#"{name: "<a>\"\e"}"#)]);
    assert!(render::graph(&graph, render::Format::Svg).contains("default/&lt;a&gt;\"^[[Deployment]"));
    assert!(render::graph(&graph, render::Format::Dot).contains(r#""default/<a>\"^[[Deployment]" ->"#));
    assert!(!render::graph(&graph, render::Format::Table).contains('\x1b'));
    assert!(render::graph(&Connections::default(), render::Format::Svg).ends_with("</svg>\n"));
}

#[test]
fn port_sets_subtract_up_to_their_edges() {
    let tcp = |first, last| PortRange { protocol: Protocol::Tcp, first, last };
    let some = Ports::of([tcp(0, 9), tcp(10, 20), tcp(80, 80), tcp(65535, 65535)]);
    assert_eq!(some.to_string(), "TCP 1-20,80,65535");
    assert_eq!(Ports::all().without(&some).to_string(), "SCTP 1-65535; TCP 21-79,81-65534; UDP 1-65535");
    assert_eq!(Ports::all().without(&some).union(&some), Ports::all());
}

#[test]
fn policies_in_manifests_are_defaulted_and_validated() {
    let with_types = |types: &str| POLICY.replace("[Ingress, Egress]", types);
    assert_eq!(graph(&[APPLICATION, &with_types("[]")]), graph(&[APPLICATION, &with_types("[Ingress]")]));
    let warnings = |policy: &str| world(&objects(&[policy]).unwrap()).warnings.concat();
    assert_eq!(warnings(POLICY), "");
    assert!(warnings(&with_types("[ingress]")).contains("would reject NetworkPolicy data/db: spec.policyTypes[0]"));
}

#[test]
fn a_workload_without_pods_counts_as_its_absent_owner() {
    let owned = APPLICATION.replace("{name: web}", "{name: web, ownerReferences: [{kind: Shop, name: shop}]}");
    let expected = "default/shop[Shop] data/db[StatefulSet] TCP 5432".to_owned();
    assert!(lines(&graph(&[&owned, POLICY])).contains(&expected));
}

#[test]
fn a_diff_keeps_what_applying_would_keep() {
    let live = r#"
apiVersion: v1
kind: Namespace
metadata:
  name: default
  uid: u
  labels: {team: a, tier: b}
  annotations: {kubectl.kubernetes.io/last-applied-configuration: '{"metadata": {"labels": {"tier": "b"}}}'}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: data, uid: u}
spec: {template: {metadata: {labels: {app: db}}, spec: {dnsPolicy: ClusterFirst, containers: [{name: c}]}}}
"#;
    let manifests = "
apiVersion: v1
kind: Namespace
metadata: {name: default}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: data}
spec: {template: {metadata: {labels: {app: db}}, spec: {containers: [{name: c}]}}}
";
    let diff_with = |label: &str| {
        let policy = POLICY.replace("kubernetes.io/metadata.name: default", label);
        let base = objects(&[APPLICATION, live, &policy]).unwrap();
        let after = base.with(objects(&[manifests]).unwrap());
        Connections::changes(&world(&base), &world(&after)).iter().flat_map(lines).collect::<Vec<_>>()
    };
    assert_eq!(diff_with("team: a"), Vec::<String>::new());
    assert_eq!(diff_with("tier: b"), ["default/web[Deployment] data/db[StatefulSet] TCP 5432"]);
}

#[test]
fn manifests_are_read_as_apply_reads_them() {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: db, annotations: {note: null}}, spec: {containers: []}}";
    let policy =
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db}, spec: {ingress: [{form: []}]}}";
    let misspelt = policy.replace("NetworkPolicy", "NetworkPolicie");
    let texts = [pod, policy, &misspelt].map(|text| format!("---\n{text}"));
    let world = world(&objects(&texts.each_ref().map(String::as_str)).unwrap());
    assert_eq!(world.members.len(), 1);
    assert_eq!(
        world.warnings,
        [
            r#"NetworkPolicy "db" has the unknown field "spec.ingress[0].form""#,
            r#"skipping "db": networking.k8s.io/v1 has no kind "NetworkPolicie""#,
        ]
    );
}

#[test]
fn a_change_of_an_ipv6_block_is_shown_once_a_pod_has_ipv6() {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: c}]},
        status: {podIP: 10.244.1.2, podIPs: [{ip: 10.244.1.2}, {ip: 'fd42::af4:102'}]}}";
    let policy = |rules: &str| {
        format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: p, namespace: data}},
            spec: {{ingress: [{rules}]}}}}"
        )
    };
    let opened = |pod: &str, cidr: &str| {
        let rule = format!("{{from: [{{ipBlock: {{cidr: '{cidr}'}}}}], ports: [{{port: 80}}]}}");
        let [before, after] = ["", &rule].map(|rules| world(&objects(&[APPLICATION, pod, &policy(rules)]).unwrap()));
        (lines(&Connections::changes(&before, &after)[0]), after.warnings)
    };
    let (outside, _) = opened(pod, "2001:db8::/112");
    assert_eq!(outside, ["2001:db8::-2001:db8::ffff data/db[StatefulSet] TCP 80"]);
    assert!(
        opened(pod, "fd42::af4:102/128")
            .0
            .contains(&"default/a[Pod] data/db[StatefulSet] TCP 80 (IPv6 only)".to_owned())
    );
    let (none, warnings) = opened("", "::/0");
    assert!(none.is_empty() && warnings.concat().contains("no Pod has an IPv6 address"), "{none:?} {warnings:?}");
}

#[test]
fn a_connection_or_a_change_in_one_family_names_it() {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {containers: [{name: c}]},
        status: {podIP: 10.244.1.2, podIPs: [{ip: 10.244.1.2}, {ip: 'fd42::af4:102'}]}}";
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: p, namespace: data},
        spec: {ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]}}";
    let open = world(&objects(&[APPLICATION, pod]).unwrap());
    let limited = world(&objects(&[APPLICATION, pod, policy]).unwrap());
    let assert_row = |connections: &Connections, family: &str| {
        let rows = lines(connections);
        assert!(rows.contains(&format!("default/a[Pod] data/db[StatefulSet] all ports ({family} only)")), "{rows:?}");
        assert!(render::graph(connections, render::Format::Json).contains(&format!(r#""family": "{family}""#)));
    };
    assert_row(&Connections::of(&limited), "IPv4");
    assert_row(&Connections::changes(&open, &limited)[1], "IPv6");
    assert_row(&Connections::changes(&limited, &open)[0], "IPv6");
    assert!(!lines(&Connections::of(&open)).concat().contains("only"));
}
