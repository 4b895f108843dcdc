//! State written by released programs (see `tests/fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;

use trellis_test_support::files;

use crate::state::store::Store;

const POD_UID: &str = "132bb8a5-0e7f-4f93-b03d-a0f079e5be8f";
const POD_IP: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);

/// A copy, because the store renames a file that it cannot parse.
fn fixture(level: u32) -> tempfile::TempDir {
    files::copy_of(&files::fixture(&format!("level-{level}/netd")))
}

#[test]
fn released_state_opens_and_is_complete() {
    let dir = fixture(1);
    let store = Store::open(dir.path()).unwrap();

    let ipam = store.load_ipam().unwrap().unwrap();
    assert_eq!(ipam.cidr().to_string(), "10.244.1.0/24");
    assert_eq!(ipam.in_use().collect::<Vec<_>>(), [(POD_UID, POD_IP)]);

    let mut cluster = store.load_cluster().unwrap().unwrap();
    assert!(cluster.restored().is_empty());
    assert!(cluster.is_complete(), "netd would not restore routes and policy without the control plane");
    assert_eq!(cluster.nodes.keys().collect::<Vec<_>>(), ["n1", "n2", "n3"]);
    assert_eq!(cluster.node_of(ipam.cidr()).as_deref(), Some("n3"));
    assert_eq!(cluster.policies().len(), 1);
    assert!(cluster.shows_pod(POD_UID) && cluster.local.contains_key(POD_UID));

    assert_eq!(store.load_epoch().unwrap(), 1_798_223_547_923);
    let heard: Vec<_> = store.load_heard().unwrap().iter().map(|h| (h.source.to_string(), h.counter)).collect();
    assert_eq!(heard, [("172.30.0.11:7946".to_owned(), 325), ("172.30.0.12:7946".to_owned(), 316)]);
}

#[test]
fn released_state_with_services_opens_and_is_complete() {
    let uid = "bde74cad-8e8e-4133-8425-89c4e45241f3";
    let dir = fixture(2);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.load_ipam().unwrap().unwrap().in_use().collect::<Vec<_>>(), [(uid, POD_IP)]);

    let mut cluster = store.load_cluster().unwrap().unwrap();
    assert!(cluster.restored().is_empty());
    assert!(cluster.is_complete());
    assert_eq!(cluster.nodes.keys().collect::<Vec<_>>(), ["n1", "n2", "n3"]);
    assert_eq!(cluster.policies().len(), 1);
    assert!(cluster.shows_pod(uid) && cluster.local.contains_key(uid));
    assert_eq!(cluster.services.keys().collect::<Vec<_>>(), ["default/kubernetes", "kube-system/kube-dns", "shop/web"]);
    assert_eq!(cluster.services.service("shop/web").unwrap().cluster_ip, Some(Ipv4Addr::new(10, 96, 80, 168)));
    let services = serde_json::to_value(&cluster.services).unwrap();
    assert_eq!(services["slices"]["shop/web"]["shop/web-ghl74"]["endpoints"][0]["address"], POD_IP.to_string());

    assert_eq!(store.load_epoch().unwrap(), 1_798_276_027_897);
    assert_eq!(store.load_heard().unwrap().iter().map(|heard| heard.counter).sum::<u64>(), 298 + 308);
}

#[test]
fn released_state_opens_during_a_key_rotation() {
    let uid = "c8fb7696-7c40-440d-ac9f-b69c4f5f5db2";
    let dir = fixture(3);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(store.load_ipam().unwrap().unwrap().in_use().collect::<Vec<_>>(), [(uid, Ipv4Addr::new(10, 244, 2, 2))]);

    let mut cluster = store.load_cluster().unwrap().unwrap();
    assert!(cluster.restored().is_empty());
    assert!(cluster.is_complete());
    assert_eq!((cluster.nodes.len(), cluster.policies().len()), (3, 1));
    assert!(cluster.shows_pod(uid) && cluster.local.contains_key(uid));
    assert_eq!(cluster.services.service("shop/web").unwrap().cluster_ip, Some(Ipv4Addr::new(10, 96, 56, 16)));
    assert_eq!(store.load_epoch().unwrap(), 1_798_404_375_841);
    assert_eq!(store.load_heard().unwrap().iter().map(|heard| heard.counter).sum::<u64>(), 177 + 391);

    let etc = files::fixture("level-3/etc");
    assert_eq!(crate::sources::keys::GossipKeys::load(&etc).unwrap().secondary.len(), 1);
}

#[test]
fn released_state_keeps_its_virtual_ips() {
    assert_keeps_virtual_ips(4, "4f58c8d9-1887-4dc0-8602-c3433f9f479b", 3, 1_798_588_377_930);
    assert_keeps_virtual_ips(5, "42297472-a5fe-4071-809f-583250682f03", 2, 1_798_714_267_646);
    assert_keeps_virtual_ips(6, "4b3974e9-48a9-4930-8290-bc7e9794bfc1", 2, 1_798_857_667_565);
    assert_keeps_virtual_ips(7, "4bc3c2f6-db49-4cc9-b275-90affef4d3d6", 2, 1_799_034_848_500);
    assert_keeps_virtual_ips(8, "9c12ba05-c8f8-4f9c-ad0b-c45b61f7d78c", 2, 1_799_100_343_138);
    assert_keeps_virtual_ips(9, "515babc4-3a34-494e-917d-adebf6973bd9", 2, 1_799_411_622_513);
}

#[test]
fn released_state_keeps_the_network_features_and_the_probes_verdicts() {
    let dir = fixture(7);
    let cluster = Store::open(dir.path()).unwrap().load_cluster().unwrap().unwrap();
    let features = cluster.features().unwrap();
    assert_eq!((features.adjust_host_network, features.reset_lost_connections), (false, true));
    assert!(features.path_probes());
    assert_eq!(cluster.nodes["n3"].forwarding, Some(trellis_model::forwarding::Forwarding::Working));
}

fn assert_keeps_virtual_ips(level: u32, uid: &str, subnet: u8, epoch: u64) {
    let dir = fixture(level);
    let store = Store::open(dir.path()).unwrap();
    assert_eq!(
        store.load_ipam().unwrap().unwrap().in_use().collect::<Vec<_>>(),
        [(uid, Ipv4Addr::new(10, 244, subnet, 2))]
    );

    let mut cluster = store.load_cluster().unwrap().unwrap();
    assert!(cluster.restored().is_empty());
    assert!(cluster.is_complete() && cluster.shows_pod(uid));
    let addresses = cluster.services.virtual_ips().map(|(address, key, _)| format!("{key} {address}"));
    let mut expected = vec!["default/kubernetes 172.30.0.199", "shop/web 172.30.0.200"];
    if level >= 6 {
        expected.push("shop/web-admin 172.30.0.200");
    }
    assert_eq!(addresses.collect::<Vec<_>>(), expected);
    assert_eq!(store.load_epoch().unwrap(), epoch);
    assert_eq!(store.load_heard().unwrap().len(), 3);
}
