//! Allocation for Services, and the feature level that gates new kinds.

use std::collections::BTreeSet;

use super::*;

async fn upgraded() -> Bed {
    let bed = Bed::new().await;
    bed.ops.commit(None, vec![Op::SetFeatureLevel(2)]).await.unwrap();
    bed
}

fn service(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

fn allocations(bed: &Bed) -> usize {
    bed.ops.store().sys_list("allocations/").len()
}

#[tokio::test]
async fn new_kinds_are_refused_until_every_member_is_upgraded() {
    let bed = Bed::new().await;
    let created = bed.create(Resource::Service, &service("web", json!({"ports": [{"port": 80}]}))).await.map(drop);
    let all = Target::new(Resource::Service, "", "");
    let listed = bed.ops.list(&admin(), &all, &ListArgs::default()).await.map(drop);
    let watched = bed.ops.watch(&netd("n1"), &all, &WatchArgs::default()).await.map(drop);
    for result in [created, listed, watched] {
        assert!(matches!(&result, Err(ApiError::BadRequest(why)) if why.contains("feature level 2")), "{result:?}");
    }
}

#[tokio::test]
async fn addresses_and_ports_are_unique_and_released_with_their_service() {
    let bed = upgraded().await;
    let spec =
        json!({"type": "NodePort", "ports": [{"name": "t", "port": 53}, {"name": "u", "port": 53, "protocol": "UDP"}]});
    let (mut ips, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for i in 0..50 {
        let made = bed.create(Resource::Service, &service(&format!("s{i}"), spec.clone())).await.unwrap();
        let spec = &made["spec"];
        assert_eq!(spec["ports"][0]["nodePort"], spec["ports"][1]["nodePort"]);
        assert!(spec["clusterIP"].as_str().unwrap().starts_with("10.96."));
        assert!(ips.insert(spec["clusterIP"].to_string()) && ports.insert(spec["ports"][0]["nodePort"].to_string()));
    }
    assert_eq!(allocations(&bed), 100);
    let to_cluster_ip = json!({"spec": {"type": "ClusterIP"}});
    bed.patch(&admin(), &target(Resource::Service, "s0"), Part::Main, to_cluster_ip).await.unwrap();
    assert_eq!(allocations(&bed), 99);
    for i in 0..50 {
        bed.delete(&admin(), &target(Resource::Service, &format!("s{i}")), None).await.unwrap();
    }
    assert_eq!(allocations(&bed), 0);
}

#[tokio::test]
async fn a_requested_value_that_is_taken_or_out_of_range_is_refused_by_name() {
    let bed = upgraded().await;
    let spec =
        |ip: &str, port: u16| json!({"type": "NodePort", "clusterIP": ip, "ports": [{"port": 80, "nodePort": port}]});
    let first = service("first", spec("10.96.0.20", 30080));
    bed.create(Resource::Service, &first).await.unwrap();
    assert!(matches!(bed.create(Resource::Service, &first).await, Err(ApiError::AlreadyExists { .. })));
    for (ip, port, expected) in [
        ("10.96.0.20", 30081, "provided IP is already allocated to Service default/first"),
        ("10.97.0.1", 30081, "The range of valid IPs is 10.96.0.0/16"),
        ("10.96.0.10", 30081, "reserved for Service kube-system/kube-dns"),
        ("10.96.0.21", 30080, "provided port is already allocated to Service default/first"),
        ("10.96.0.21", 8080, "The range of valid ports is 30000-32767"),
    ] {
        let error = bed.create(Resource::Service, &service("second", spec(ip, port))).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(allocations(&bed), 2);
}

#[tokio::test]
async fn a_node_port_cannot_take_the_port_of_a_load_balancer() {
    let bed = upgraded().await;
    let spec = |kind: &str, port: u16| json!({"type": kind, "ports": [{"port": port, "nodePort": 30080}]});
    let shop = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 30080}]});
    bed.create(Resource::Service, &service("shop", shop)).await.unwrap();
    let error = bed.create(Resource::Service, &service("blog", spec("NodePort", 80))).await.unwrap_err().to_string();
    assert!(error.contains("provided port is already allocated to Service default/shop"), "{error}");
    let own = service("shop", spec("LoadBalancer", 30080)).to_string();
    let shop = target(Resource::Service, "shop");
    bed.ops
        .write(
            Call::new(&admin(), &shop, &WriteOptions::default()),
            WriteRequest::new(Action::ClientSideApply, own.as_bytes()),
        )
        .await
        .unwrap();
}

#[tokio::test]
async fn retries_dry_runs_and_repeated_applies_allocate_nothing_more() {
    let bed = upgraded().await;
    let web = target(Resource::Service, "web");
    let text =
        service("web", json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}]}))
            .to_string();
    let dry = WriteOptions { dry_run: true, ..WriteOptions::default() };
    bed.ops.write(Call::new(&admin(), &web, &dry), WriteRequest::create(text.as_bytes())).await.unwrap();
    assert_eq!(allocations(&bed), 0);
    let once = WriteOptions { request_id: "r".into(), ..WriteOptions::default() };
    let made = bed.ops.write(Call::new(&admin(), &web, &once), WriteRequest::create(text.as_bytes())).await.unwrap();
    let retried = bed.ops.write(Call::new(&admin(), &web, &once), WriteRequest::create(text.as_bytes())).await.unwrap();
    assert_eq!(read(&made), read(&retried));
    let plain = WriteOptions::default();
    bed.ops
        .write(Call::new(&admin(), &web, &plain), WriteRequest::new(Action::ClientSideApply, text.as_bytes()))
        .await
        .unwrap();
    let again = bed
        .ops
        .write(Call::new(&admin(), &web, &plain), WriteRequest::new(Action::ClientSideApply, text.as_bytes()))
        .await
        .unwrap();
    assert_eq!((again.effect, &read(&again)["spec"]), (Effect::Unchanged, &read(&made)["spec"]));
    assert_eq!(allocations(&bed), 3);
}

#[tokio::test]
async fn a_pod_inherits_the_pull_secrets_of_its_service_account() {
    let bed = upgraded().await;
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"},
        "imagePullSecrets": [{"name": "registry"}]});
    assert!(bed.create(Resource::ServiceAccount, &account).await.unwrap()["metadata"]["resourceVersion"].is_string());
    let made = bed.create(Resource::Pod, &pod("a")).await.unwrap();
    assert_eq!(made["spec"]["imagePullSecrets"], account["imagePullSecrets"]);
}

#[tokio::test]
async fn a_virtual_ip_is_unique_and_keeps_its_pool_from_shrinking() {
    use crate::virtual_ips::{check_settings, guard_settings};

    let bed = upgraded().await;
    let store = bed.ops.store();
    let pool = crate::settings::update([("load-balancer-pool", Some("192.0.2.8/31"))]).unwrap();
    bed.ops.commit(None, [pool, guard_settings(store)].concat()).await.unwrap();
    let concurrent_change = guard_settings(store);
    for (name, address, refusal) in [
        ("a", "192.0.2.8", ""),
        ("b", "192.0.2.8", "in use by Service default/a"),
        ("c", "192.0.2.1", "do not include"),
    ] {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 443}]});
        bed.create(Resource::Service, &service(name, spec)).await.unwrap();
        let condition = json!({"type": trellis_model::virtual_ip::ASSIGNED, "status": "True", "reason": "Assigned",
            "message": address, "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let patch = json!({"status": {"conditions": [condition]}});
        let written = bed.patch(&admin(), &target(Resource::Service, name), Part::Status, patch).await;
        let error = written.err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains(refusal) && error.is_empty() == refusal.is_empty(), "{name}: {error}");
    }
    let outcome = bed.ops.backend().propose(Command::new(1, concurrent_change)).await.unwrap();
    assert!(outcome.done().is_none(), "it was checked before the allocation");

    let smaller = [("load-balancer-pool".to_owned(), "192.0.2.9".to_owned())].into_iter().collect();
    assert!(refused(check_settings(store, &smaller)).to_string().contains("192.0.2.8, which is in use"));
    bed.delete(&admin(), &target(Resource::Service, "a"), None).await.unwrap();
    check_settings(store, &smaller).unwrap();
}

#[tokio::test]
async fn a_shared_virtual_ip_protects_its_ports_until_the_last_service_leaves() {
    use trellis_model::virtual_ip::ASSIGNED;

    let bed = upgraded().await;
    let pool = crate::settings::update([("load-balancer-pool", Some("192.0.2.8"))]).unwrap();
    bed.ops.commit(None, [pool, vec![Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL)]].concat()).await.unwrap();
    for (name, port, key, is_admitted) in
        [("a", 80, "x", true), ("b", 81, "x", true), ("c", 81, "x", false), ("d", 82, "y", false)]
    {
        let mut manifest = service(name, json!({"type": "LoadBalancer", "ports": [{"port": port}]}));
        manifest["metadata"]["annotations"] = json!({"lbipam.cilium.io/sharing-key": key});
        bed.create(Resource::Service, &manifest).await.unwrap();
        let patch = json!({"status": {"conditions": [{"type": ASSIGNED, "status": "True", "reason": "Assigned",
            "message": "192.0.2.8", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
        let written = bed.patch(&admin(), &target(Resource::Service, name), Part::Status, patch).await;
        assert_eq!(written.is_ok(), is_admitted, "{name}");
    }
    let patch = json!({"spec": {"ports": [{"port": 81}]}});
    let error = refused(bed.patch(&admin(), &target(Resource::Service, "a"), Part::Main, patch).await).to_string();
    assert!(error.contains("shared with Service default/b: both Services use port 81/TCP"), "{error}");
    for (name, left) in [("a", 1), ("b", 0)] {
        bed.delete(&admin(), &target(Resource::Service, name), None).await.unwrap();
        assert_eq!(bed.ops.store().sys_list(crate::virtual_ips::ALLOCATIONS).len(), left);
    }
}
