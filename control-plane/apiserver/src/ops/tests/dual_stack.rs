//! Turning IPv6 on, and the families and addresses of Services.

use std::net::IpAddr;

use trellis_store::FEATURE_LEVEL;

use super::*;
use crate::dual_stack::{change, ranges};
use crate::ops::Committed;

const RANGES: &str = "fd42::/96,fd43::/124";

async fn ipv4_cluster() -> Bed {
    let bed = Bed::new().await;
    bed.ops.commit(None, vec![Op::SetFeatureLevel(FEATURE_LEVEL)]).await.unwrap();
    bed
}

async fn set(bed: &Bed, value: &str) -> Result<(), ApiError> {
    if let Some(op) = change(bed.ops.store(), Some(value))? {
        assert!(matches!(bed.ops.commit(None, vec![op]).await?, Committed::Done { .. }));
    }
    Ok(())
}

async fn dual_stack_cluster() -> Bed {
    let bed = ipv4_cluster().await;
    set(&bed, RANGES).await.unwrap();
    bed
}

fn service(name: &str, mut spec: Value) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

/// The families of `ipFamilies` and of `clusterIPs`, as in `64/64`, or the fields that were refused.
fn outcome(result: Result<Value, ApiError>) -> String {
    let spec = match result {
        Ok(mut service) => service["spec"].take(),
        Err(ApiError::Invalid { causes, .. }) => {
            return causes.into_iter().map(|cause| cause.field).collect::<Vec<_>>().join(" ");
        }
        Err(other) => panic!("{other}"),
    };
    assert_eq!(spec["clusterIP"], spec["clusterIPs"][0]);
    let items = |name: &str| spec[name].as_array().into_iter().flatten().map(|item| item.as_str().unwrap());
    let families: String = items("ipFamilies").map(|name| &name[3..]).collect();
    let addresses = items("clusterIPs").filter_map(|text| text.parse::<IpAddr>().ok());
    format!("{families}/{}", addresses.map(|ip| if ip.is_ipv4() { '4' } else { '6' }).collect::<String>())
}

async fn patch(bed: &Bed, name: &str, spec: &Value) -> String {
    outcome(bed.patch(&admin(), &target(Resource::Service, name), Part::Main, json!({"spec": spec})).await)
}

fn allocations(bed: &Bed) -> usize {
    bed.ops.store().sys_list("allocations/service-ip/").len()
}

#[tokio::test]
async fn ipv6_is_turned_on_once_and_only_with_capable_nodes() {
    let bed = ipv4_cluster().await;
    for (name, features) in [("new", json!(["IPv6"])), ("old", json!(["HostPort"]))] {
        let status = json!({"declaredFeatures": features, "addresses": [{"type": "ExternalIP", "address": "fd44::5"}]});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status});
        bed.create(Resource::Node, &node).await.unwrap();
    }
    assert!(refused(set(&bed, "auto").await).to_string().contains("capability IPv6: old;"));
    bed.delete(&admin(), &target(Resource::Node, "old"), None).await.unwrap();
    assert!(refused(set(&bed, "fd42::/96,fd44::/112").await).to_string().contains("address of node new"));
    set(&bed, "off").await.unwrap();
    assert_eq!(ranges(bed.ops.store()), None);

    let concurrent = change(bed.ops.store(), Some("auto")).unwrap().unwrap();
    set(&bed, "auto").await.unwrap();
    let chosen = ranges(bed.ops.store()).unwrap();
    assert!(matches!(bed.ops.commit(None, vec![concurrent]).await.unwrap(), Committed::Failed { .. }));
    for same in ["auto", &chosen.to_string()] {
        set(&bed, same).await.unwrap();
    }
    for other in [None, Some("off"), Some(RANGES)] {
        assert!(refused(change(bed.ops.store(), other)).to_string().contains("cannot be changed or turned off"));
    }
    assert_eq!(ranges(bed.ops.store()), Some(chosen));
}

#[tokio::test]
async fn no_range_may_overlap_a_nodes_network() {
    let bed = ipv4_cluster().await;
    let metadata = json!({"name": "n1", "annotations": {"trellis.dev/ipv6-networks": "bad,fd00:30::/64,fd50::7/128"}});
    let node =
        json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"declaredFeatures": ["IPv6"]}});
    bed.create(Resource::Node, &node).await.unwrap();
    let add_range = async |cidr: &str| {
        let mut object =
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"}});
        object["spec"] = json!({"cidrs": [cidr]});
        bed.create(Resource::ServiceCIDR, &object).await
    };
    let names_node = |error: ApiError| assert!(error.to_string().contains("a network of node n1"), "{error}");
    for ranges in ["fd42::/96,fd00:30::/112", "fd00:30::/64,fd43::/112", "fd42::/96,fd50::/64"] {
        names_node(refused(set(&bed, ranges).await));
    }
    add_range("fd00:30::1:0/112").await.unwrap();
    names_node(refused(set(&bed, RANGES).await));
    bed.delete(&admin(), &target(Resource::ServiceCIDR, "more"), None).await.unwrap();
    set(&bed, RANGES).await.unwrap();
    names_node(refused(add_range("fd00:30::1:0/112").await));
}

#[tokio::test]
async fn a_new_service_gets_the_families_that_it_and_the_cluster_allow() {
    let [prefer, require] = ["PreferDualStack", "RequireDualStack"];
    let selector = json!({"app": "web"});
    let both = ["10.96.0.50", "fd43::5"];
    let cases = [
        (json!({}), "4/4", "4/4"),
        (json!({"ipFamilies": ["IPv6"]}), "spec.ipFamilies[0]", "6/6"),
        (json!({"clusterIP": "fd43::5"}), "spec.clusterIPs[0]", "6/6"),
        (json!({"clusterIP": "fd44::5"}), "spec.clusterIPs[0]", "spec.clusterIPs"),
        (json!({"ipFamilyPolicy": prefer}), "4/4", "46/46"),
        (json!({"ipFamilyPolicy": require}), "spec.ipFamilyPolicy", "46/46"),
        (json!({"ipFamilyPolicy": prefer, "ipFamilies": ["IPv6"]}), "spec.ipFamilies[0]", "64/64"),
        (json!({"ipFamilyPolicy": require, "clusterIP": "fd43::5"}), "spec.clusterIPs[0]", "64/64"),
        (json!({"ipFamilyPolicy": prefer, "clusterIP": both[0], "clusterIPs": both}), "spec.clusterIPs[1]", "46/46"),
        (json!({"clusterIP": both[0], "clusterIPs": both}), "spec.ipFamilyPolicy", "spec.ipFamilyPolicy"),
        (json!({"ipFamilyPolicy": prefer, "clusterIPs": both}), "spec.clusterIPs", "spec.clusterIPs"),
        (json!({"ipFamilies": ["IPv6", "IPv4"]}), "spec.ipFamilyPolicy", "spec.ipFamilyPolicy"),
        (json!({"ipFamilyPolicy": prefer, "ipFamilies": ["IPv5"]}), "spec.ipFamilies[0]", "spec.ipFamilies[0]"),
        (json!({"clusterIP": "None"}), "46/", "46/"),
        (json!({"clusterIP": "None", "ipFamilies": ["IPv6"]}), "64/", "64/"),
        (json!({"clusterIP": "None", "selector": selector}), "4/", "4/"),
        (json!({"clusterIP": "None", "selector": selector, "ipFamilyPolicy": prefer}), "4/", "46/"),
        (json!({"type": "ExternalName", "externalName": "example.com"}), "/", "/"),
    ];
    let beds = [ipv4_cluster().await, dual_stack_cluster().await];
    for (spec, without_ipv6, with_ipv6) in cases {
        for (bed, expected) in beds.iter().zip([without_ipv6, with_ipv6]) {
            let created = bed.create(Resource::Service, &service("web", spec.clone())).await;
            if created.is_ok() {
                bed.delete(&admin(), &target(Resource::Service, "web"), None).await.unwrap();
            }
            assert_eq!((outcome(created).as_str(), allocations(bed)), (expected, 0), "{spec}");
        }
    }
}

#[tokio::test]
async fn only_the_second_family_comes_and_goes() {
    let bed = dual_stack_cluster().await;
    bed.create(Resource::Service, &service("web", json!({"clusterIP": "fd43::5"}))).await.unwrap();
    for (change, expected, held) in [
        (json!({"ipFamilies": ["IPv6", "IPv4"]}), "spec.ipFamilyPolicy", 1),
        (json!({"ipFamilyPolicy": "RequireDualStack", "clusterIPs": ["fd43::5", "10.96.0.50"]}), "64/64", 2),
        (json!({"ipFamilyPolicy": null, "ipFamilies": null, "clusterIP": null, "clusterIPs": null}), "64/64", 2),
        (json!({"clusterIPs": ["fd43::5"]}), "spec.ipFamilyPolicy", 2),
        (json!({"ipFamilies": ["IPv6"]}), "spec.ipFamilyPolicy", 2),
        (json!({"clusterIPs": ["fd43::5", "10.96.0.51"]}), "spec.clusterIPs[1]", 2),
        (json!({"ipFamilyPolicy": "SingleStack"}), "6/6", 1),
        (json!({"ipFamilies": ["IPv4"]}), "spec.clusterIPs[0] spec.ipFamilies[0]", 1),
        (json!({"ipFamilyPolicy": "PreferDualStack"}), "64/64", 2),
        (json!({"type": "ExternalName", "externalName": "example.com"}), "/", 0),
        (json!({"type": "ClusterIP", "externalName": null, "ipFamilyPolicy": "RequireDualStack"}), "46/46", 2),
    ] {
        assert_eq!((patch(&bed, "web", &change).await.as_str(), allocations(&bed)), (expected, held), "{change}");
    }
}

#[tokio::test]
async fn a_service_that_prefers_dual_stack_stays_as_it_is_when_ipv6_is_turned_on() {
    let bed = ipv4_cluster().await;
    let manifest = service("web", json!({"ipFamilyPolicy": "PreferDualStack"}));
    let warnings = async |name: &str| {
        let options = WriteOptions { dry_run: true, ..WriteOptions::default() };
        let json = service(name, manifest["spec"].clone()).to_string();
        let created = bed
            .ops
            .write(
                Call::new(&admin(), &target(Resource::Service, name), &options),
                WriteRequest::create(json.as_bytes()),
            )
            .await;
        created.unwrap().warnings
    };
    bed.create(Resource::Service, &manifest).await.unwrap();
    assert_eq!(warnings("before").await.len(), 1);
    set(&bed, RANGES).await.unwrap();
    assert_eq!((warnings("after").await.len(), allocations(&bed)), (0, 1));
    assert_eq!(patch(&bed, "web", &json!({"selector": {"app": "web"}})).await, "4/4");
    assert_eq!(patch(&bed, "web", &json!({"ipFamilies": ["IPv4", "IPv6"]})).await, "46/46");
}

#[tokio::test]
async fn an_ipv6_address_is_held_once_and_a_full_range_continues_in_a_service_cidr() {
    let bed = dual_stack_cluster().await;
    let create = async |name: &str, spec: Value| bed.create(Resource::Service, &service(name, spec)).await;
    let six = json!({"ipFamilies": ["IPv6"]});
    for i in 0..15 {
        create(&format!("s{i}"), six.clone()).await.unwrap();
    }
    assert_eq!(allocations(&bed), 15);
    assert!(refused(create("full", six.clone()).await).to_string().contains("fd43::/124 is full"));
    let respelled = refused(create("same", json!({"clusterIP": "FD43:0::5"})).await);
    assert!(respelled.to_string().contains("already allocated"), "{respelled}");

    let range = |cidr: &str| {
        let spec = json!({"cidrs": [cidr]});
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"}, "spec": spec})
    };
    assert!(refused(bed.create(Resource::ServiceCIDR, &range("fd42::/112")).await).to_string().contains("overlaps"));
    bed.create(Resource::ServiceCIDR, &range("fd45::/64")).await.unwrap();
    assert!(create("more", six).await.unwrap()["spec"]["clusterIP"].as_str().unwrap().starts_with("fd45::"));
}

#[tokio::test]
async fn of_a_wide_range_only_the_first_112_is_allocated_unasked() {
    let bed = ipv4_cluster().await;
    set(&bed, "fd42::/96,fd43::/64").await.unwrap();
    let first: ipnetwork::IpNetwork = "fd43::/112".parse().unwrap();
    for i in 0..8 {
        let manifest = service(&format!("s{i}"), json!({"ipFamilies": ["IPv6"]}));
        let created = bed.create(Resource::Service, &manifest).await.unwrap();
        assert!(first.contains(created["spec"]["clusterIP"].as_str().unwrap().parse().unwrap()), "{created}");
    }
    let chosen = service("chosen", json!({"clusterIP": "fd43::1:2:3:4"}));
    assert_eq!(outcome(bed.create(Resource::Service, &chosen).await), "6/6");
}

#[tokio::test]
async fn the_service_of_the_api_has_only_ipv4() {
    let bed = dual_stack_cluster().await;
    for (policy, expected) in [("RequireDualStack", "spec.ipFamilyPolicy"), ("PreferDualStack", "4/4")] {
        let manifest = service("kubernetes", json!({"ipFamilyPolicy": policy}));
        assert_eq!(outcome(bed.create(Resource::Service, &manifest).await), expected);
    }
}

#[tokio::test]
async fn a_restored_service_keeps_the_families_and_addresses_that_are_available() {
    use trellis_model::k8s_openapi::api::core::v1::Service;

    use crate::admission::restored_services::{allocate_copies, reallocate};

    let saved = |addresses: &[&str]| -> Service {
        let families = &["IPv6", "IPv4"][..addresses.len()];
        let policy = if addresses.len() == 2 { "RequireDualStack" } else { "SingleStack" };
        let spec = json!({"clusterIP": addresses[0], "clusterIPs": addresses, "ipFamilies": families, "ipFamilyPolicy": policy});
        serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec})).unwrap()
    };
    let (ipv4, dual) = (ipv4_cluster().await, dual_stack_cluster().await);
    for (bed, addresses, expected, kept, warnings) in [
        (&dual, &["fd43::5", "10.96.0.50"][..], "64/64", 2, 0),
        (&dual, &["fd99::5", "10.96.0.50"], "64/64", 1, 1),
        (&ipv4, &["fd43::5", "10.96.0.50"], "4/4", 1, 1),
        (&ipv4, &["fd43::5"], "4/4", 0, 1),
    ] {
        let summary = |service: &Service| {
            let now = service.spec.as_ref().unwrap().cluster_ips.iter().flatten();
            (outcome(Ok(json!(service))), now.filter(|ip| addresses.contains(&ip.as_str())).count())
        };
        let (mut restored, mut copy) = (saved(addresses), saved(addresses));
        assert_eq!(reallocate(bed.ops.store(), &mut [&mut restored]).unwrap().len(), warnings);
        assert_eq!(summary(&restored), (expected.to_owned(), kept));
        allocate_copies(bed.ops.store(), &mut [&mut copy]).unwrap();
        assert_eq!(summary(&copy), (expected.to_owned(), 0));
    }
}
