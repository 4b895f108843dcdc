#![allow(clippy::unwrap_used, missing_docs)]

use serde_json::{Value, json};

use crate::{AnyObject, Resource};

fn parsed(spec: &Value) -> AnyObject {
    let value = json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec});
    AnyObject::from_value(Resource::Service, &value).unwrap().0
}

fn defaulted(spec: &Value) -> AnyObject {
    let mut service = parsed(spec);
    service.set_defaults();
    service
}

fn updated(old: &Value, new: &Value) -> (Value, Vec<String>) {
    let (old, mut new) = (defaulted(old), parsed(new));
    new.prepare_update(&old);
    new.set_defaults();
    (new.to_value()["spec"].take(), new.validate_update(&old).iter().map(|e| e.field.clone()).collect())
}

#[test]
fn defaults_are_those_of_kubernetes() {
    let spec = json!({"type": "LoadBalancer", "clusterIP": "", "sessionAffinity": "ClientIP", "ports": [{"port": 80, "nodePort": 0}]});
    let expected = json!({
        "allocateLoadBalancerNodePorts": true, "externalTrafficPolicy": "Cluster", "internalTrafficPolicy": "Cluster",
        "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack", "type": "LoadBalancer",
        "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}],
        "sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 10800}}});
    assert_eq!(defaulted(&spec).to_value()["spec"], expected);
    let alias = json!({"type": "ExternalName", "externalName": "db.example.com."});
    let expected = json!({"type": "ExternalName", "externalName": "db.example.com.", "sessionAffinity": "None"});
    assert_eq!(defaulted(&alias).to_value()["spec"], expected);
    for spec in [spec, alias, json!({"clusterIP": "None"})] {
        assert_eq!(defaulted(&spec).validate_create(), [], "{spec}");
    }
}

#[test]
fn each_invalid_field_is_named() {
    let ports = json!([{"port": 80}]);
    for (spec, field) in [
        (json!({}), "spec.ports"),
        (json!({"ports": [{"port": 80, "name": "a"}, {"port": 81}]}), "spec.ports[1].name"),
        (json!({"ports": [{"port": 80, "name": "a"}, {"port": 80, "name": "b"}]}), "spec.ports[1]"),
        (json!({"ports": [{"port": 80, "targetPort": "8080"}]}), "spec.ports[0].targetPort"),
        (json!({"ports": [{"port": 80, "nodePort": 30080}]}), "spec.ports[0].nodePort"),
        (json!({"ports": ports, "type": "NodePort", "clusterIP": "None"}), "spec.clusterIPs[0]"),
        (json!({"ports": ports, "clusterIP": "10.96.0"}), "spec.clusterIPs[0]"),
        (json!({"ports": ports, "ipFamilies": ["IPv6", "IPv6"]}), "spec.ipFamilies[1]"),
        (json!({"ports": ports, "ipFamilies": ["IPv6"], "clusterIP": "10.96.0.9"}), "spec.clusterIPs[0]"),
        (json!({"ports": ports, "ipFamilies": ["IPv4", "IPv6"]}), "spec.ipFamilyPolicy"),
        (json!({"ports": ports, "externalIPs": ["127.0.0.1"]}), "spec.externalIPs[0]"),
        (json!({"ports": ports, "externalTrafficPolicy": "Local"}), "spec.externalTrafficPolicy"),
        (json!({"ports": ports, "loadBalancerSourceRanges": ["10.0.0.0/8"]}), "spec.loadBalancerSourceRanges"),
        (json!({"ports": vec![json!({"port": 80}); 401]}), "spec.ports"),
        (json!({"type": "ExternalName"}), "spec.externalName"),
    ] {
        let fields: Vec<String> = defaulted(&spec).validate_create().into_iter().map(|e| e.field).collect();
        assert_eq!(fields, [field], "{spec}");
    }
}

#[test]
fn an_update_keeps_what_was_allocated_and_drops_what_its_type_has_no_use_for() {
    let old = json!({"type": "LoadBalancer", "clusterIP": "10.96.1.1", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 31000, "ports": [{"port": 80, "nodePort": 30080}]});
    let (spec, errors) = updated(&old, &json!({"type": "NodePort", "ports": [{"port": 81}]}));
    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!((&spec["clusterIPs"], &spec["ports"][0]["nodePort"]), (&json!(["10.96.1.1"]), &json!(30080)));

    for (type_, keeps_ip) in [("ClusterIP", true), ("ExternalName", false)] {
        let mut patched = defaulted(&old).to_value()["spec"].take();
        patched["type"] = type_.into();
        patched["externalName"] = "example.com".into();
        let (spec, errors) = updated(&old, &patched);
        assert!(errors.is_empty(), "{type_}: {errors:?}");
        assert_eq!(spec["clusterIP"].is_string(), keeps_ip);
        assert!(spec["ports"][0]["nodePort"].is_null() && spec["healthCheckNodePort"].is_null());
    }

    let mut moved = defaulted(&old).to_value()["spec"].take();
    moved["clusterIP"] = "10.96.1.2".into();
    assert_eq!(updated(&old, &moved).1, ["spec.clusterIPs[0]"]);
}

#[test]
fn endpoints_may_not_point_at_node_local_addresses() {
    for (address, valid) in [("10.244.1.2", true), ("127.0.0.1", false), ("169.254.7.7", false), ("0.0.0.0", false)] {
        let metadata = json!({"name": "web", "namespace": "default"});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [{"addresses": [address]}]});
        let endpoints = json!({"metadata": metadata, "subsets": [{"addresses": [{"ip": address}]}]});
        for (kind, value) in [(Resource::EndpointSlice, slice), (Resource::Endpoints, endpoints)] {
            let object = AnyObject::from_value(kind, &value).unwrap().0;
            assert_eq!(object.validate_create().is_empty(), valid, "{kind} {address}");
        }
    }
}

#[test]
fn the_row_shows_node_ports_and_a_pending_load_balancer() {
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.1.1", "selector": {"app": "web"},
        "ports": [{"port": 80, "nodePort": 30080}]});
    let row = defaulted(&spec).row(jiff::Timestamp::UNIX_EPOCH);
    assert_eq!(row, ["web", "LoadBalancer", "10.96.1.1", "<pending>", "80:30080/TCP", "<unknown>", "app=web"]);
}

#[test]
fn more_ports_allow_fewer_external_ips() {
    let errors = |ports: u16, addresses: u8| {
        let ports: Vec<Value> = (1..=ports).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
        let addresses: Vec<String> = (1..=addresses).map(|host| format!("192.0.2.{host}")).collect();
        let errors = defaulted(&json!({"ports": ports, "externalIPs": addresses})).validate_create();
        errors.into_iter().map(|error| error.field).collect::<Vec<_>>()
    };
    assert!(errors(16, 200).is_empty());
    assert!(errors(400, 10).is_empty());
    assert_eq!(errors(400, 11), ["spec.externalIPs"]);
}

#[test]
fn external_ips_are_deprecated_where_they_have_an_effect() {
    for (field, value, want) in
        [("type", "ClusterIP", "deprecated"), ("type", "ExternalName", "ignored"), ("clusterIP", "None", "ignored")]
    {
        let manifest = json!({"spec": {"externalIPs": ["192.0.2.1"], field: value}});
        let warnings = crate::warnings::for_cluster(crate::Resource::Service, &manifest, false);
        assert!(matches!(&warnings[..], [only] if only.contains(want)), "{warnings:?}");
    }
}
