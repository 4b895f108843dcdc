use super::*;

fn admitting(rules: Value) -> Value {
    json!({"NetworkPolicy/p": {"spec": {"podSelector": {}, "ingress": rules}}})
}

fn edge() -> Value {
    json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "edge"}}})
}

#[test]
fn policies_must_let_clients_reach_the_controller_and_the_controller_the_pod() {
    let closed =
        |type_: &str| json!({"NetworkPolicy/p": {"metadata": {"namespace": "edge"}, "spec": {"policyTypes": [type_]}}});
    let on_node = json!({"Pod/traefik": {"spec": {"hostNetwork": true}}});
    for (patches, words) in [
        (vec![admitting(json!([{"from": [edge()]}]))], "no NetworkPolicy keeps the controller"),
        (vec![admitting(json!([{"from": [{"podSelector": {}}]}]))], r#"{"kubernetes.io/metadata.name":"edge"}"#),
        (vec![admitting(json!([{"from": [edge()], "ports": [{"port": 80}]}]))], "policies see the targetPort"),
        (vec![admitting(json!([{"from": [edge()]}])), on_node], "has hostNetwork"),
        (vec![closed("Egress")], "add this egress rule"),
    ] {
        Site::new(&patches).says("Ingress/shop", words);
    }
    assert!(Site::new(&[closed("Ingress")]).why(ROOT).contains("allows no connection to port 8000"));
}

#[test]
fn a_policy_is_compared_with_its_likely_intent() {
    let local = json!({"podSelector": {"matchLabels": {"app": "web"}}});
    let egress =
        |peer: Value| json!({"NetworkPolicy/p": {"spec": {"policyTypes": ["Egress"], "egress": [{"to": [peer]}]}}});
    for (patches, words) in [
        (vec![admitting(json!([]))], HEALTHY),
        (vec![admitting(json!([{}]))], "is empty, so it allows everything"),
        (vec![admitting(json!([{"from": [edge(), local]}]))], "separate entries"),
        (vec![admitting(json!([{"from": [local]}, {"ports": [{"port": 8080}]}]))], "dash before `ports`"),
        (vec![admitting(json!([{"ports": [{"port": 80}]}]))], "allows no connection to port 8080"),
        (vec![admitting(json!([])), json!({"NetworkPolicy/open": {"spec": {"ingress": [{}]}}})], "policies add up"),
        (vec![admitting(json!([])), json!({"Pod/web": {"spec": {"hostNetwork": true}}})], "only Pods with hostNetwork"),
        (vec![egress(json!({"ipBlock": {"cidr": "10.96.0.7/32"}}))], "cluster IP of Service web"),
        (vec![egress(json!({"namespaceSelector": {"matchLabels": {"name": "edge"}}}))], "no Namespace has the labels"),
        (vec![egress(edge())], "blocks DNS"),
    ] {
        Site::new(&patches).says("NetworkPolicy/p", words);
    }
    let dns = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    assert!(!Site::new(&[egress(dns)]).why("NetworkPolicy/p").contains("Warning"));
}

#[test]
fn a_user_who_cannot_see_the_controller_is_warned_of_a_policy_for_one_namespace() {
    for (peer, is_warned) in [(json!({"podSelector": {}}), true), (edge(), false)] {
        let mut site = Site::new(&[admitting(json!([{"from": [peer]}]))]);
        for (kind, namespace) in [(Resource::IngressClass, ""), (Resource::Namespace, ""), (Resource::Pod, "")] {
            site.facts.insert(List::new(kind, namespace), Err(Status::permission_denied("")));
        }
        site.says(ROOT, "- NetworkPolicies between the controller and Service web");
        assert_eq!(site.why(ROOT).contains("Warning: NetworkPolicy p allows no traffic from outside"), is_warned);
    }
}

#[test]
fn a_rule_for_the_node_port_is_pointed_out() {
    let ports = json!([{"port": 80, "targetPort": 8080, "nodePort": 30080}]);
    let service = json!({"Service/web": {"spec": {"type": "NodePort", "ports": ports}}});
    Site::new(&[service, admitting(json!([{"ports": [{"port": 30080}]}]))]).says("Service/web", "nodePort 30080");
}
