//! A transfer asks for a volume that has no Pod.

use super::*;

fn attached_nodes(sim: &mut Sim) -> Vec<String> {
    for _ in 0..4 {
        sim.converge();
        attacher(sim);
    }
    sim.list::<VolumeAttachment>().into_iter().map(|attachment| attachment.spec.node_name).collect()
}

fn request(sim: &mut Sim, node: &str) {
    sim.update::<PersistentVolume>("", "pv", |volume| {
        volume.metadata.annotations.get_or_insert_default().insert(csi::TRANSFER_NODE.to_owned(), format!("{node}/1"));
    });
}

#[test]
fn a_transfer_gets_an_unused_volume_until_it_withdraws_its_request() {
    let (mut sim, _) = prepare("ReadWriteOnce", true, false);
    request(&mut sim, "n1");
    assert_eq!(attached_nodes(&mut sim), ["n1"]);
    assert_eq!(Assignment::of(&volume(&sim, "pv")).unwrap().node, "n1");
    sim.update::<PersistentVolume>("", "pv", csi::end_transfer);
    assert!(attached_nodes(&mut sim).is_empty());
    assert_eq!(Assignment::of(&volume(&sim, "pv")), None);
}

#[test]
fn a_pod_takes_a_volume_from_a_transfer_once_its_node_has_unmounted_it() {
    let (mut sim, _) = prepare("ReadWriteOnce", true, false);
    let report = |sim: &mut Sim, in_use: Option<Vec<String>>| {
        sim.update::<Node>("", "n1", |node| node.status.as_mut().unwrap().volumes_in_use = in_use);
    };
    request(&mut sim, "n1");
    assert_eq!(attached_nodes(&mut sim), ["n1"]);
    report(&mut sim, Some(vec![csi::unique_name(DRIVER, "handle")]));
    let mut user = pod("db", "data");
    user["spec"]["nodeName"] = "n2".into();
    sim.apply(user);
    assert_eq!(attached_nodes(&mut sim), ["n1"]);
    report(&mut sim, None);
    assert_eq!(attached_nodes(&mut sim), ["n2"]);
}
