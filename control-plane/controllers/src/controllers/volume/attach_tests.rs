//! The attach controller, with a simulated attacher and the agents' side of the protocol.
#![allow(clippy::unwrap_used, missing_docs)]

mod detach;
mod transfer;

use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolume, Pod, Taint};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_model::storage::csi::{self, Assignment};
use trellis_model::storage::detach::DETACH_FENCES;
use trellis_model::{Resource, taints};

use super::csi_tests::{DRIVER, csi_volume, register, storage_object};
use super::tests::{claim, cluster, local_volume, patch_volume, pod, spec, volume};
use crate::reconcile::ObjectKey;
use crate::simulation::{Sim, rounds};

const NODES: [&str; 3] = ["n0", "n1", "n2"];
const FENCE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default, PartialEq)]
enum Mount {
    #[default]
    None,
    Reported,
    /// For the Pod with this uid.
    Mounted(String),
}

#[derive(Debug, Default)]
struct Agent {
    mount: Mount,
    is_writing: bool,
    /// A detach has taken the disk from this mount.
    is_stale: bool,
    /// The node keeps running, out of reach.
    cut_off_at: Option<Instant>,
}

struct Nodes {
    agents: [Agent; 3],
    needs_attach: bool,
    is_fenced: bool,
    is_single_node: bool,
    /// A detach cuts a node off, and the CSIDriver says so.
    detach_fences: bool,
    /// The driver has no detach, whatever its CSIDriver says. Its attacher only marks attachments as attached.
    lacks_detach: bool,
}

/// A Deployment with one replica and one volume. The driver of a fenced one lets its volumes move.
fn deploy(mode: &str, needs_attach: bool, is_fenced: bool) -> (Sim, Nodes) {
    let (mut sim, mut nodes) = prepare(mode, needs_attach, is_fenced);
    nodes.set_detach_fences(&mut sim, is_fenced);
    sim.apply(workload("Deployment", "db", is_fenced));
    nodes.wait(&mut sim, 1);
    (sim, nodes)
}

/// A cluster with a driver, and the claim `data`.
fn prepare(mode: &str, needs_attach: bool, is_fenced: bool) -> (Sim, Nodes) {
    let mut sim = cluster();
    // Simulated Pods are Ready without their volume, so a flapping node's Pod would be held back for its replacement.
    sim.set("node-flap-backoff", "0s");
    sim.apply(storage_object("CSIDriver", DRIVER, &json!({"spec": {"attachRequired": needs_attach}})));
    NODES.iter().for_each(|node| register(&mut sim, node, 9));
    sim.apply(csi_volume("pv", "handle", mode));
    sim.apply(claim("data", &spec(Some("csi"), mode)));
    let is_single_node = mode == "ReadWriteOnce";
    (
        sim,
        Nodes {
            agents: Default::default(),
            needs_attach,
            is_fenced,
            is_single_node,
            detach_fences: false,
            lacks_detach: false,
        },
    )
}

fn workload(kind: &str, name: &str, is_fenced: bool) -> Value {
    let metadata = json!({"labels": {"app": name}, "annotations": is_fenced.then(|| json!({FENCE_AFTER: "5s"}))});
    let mut spec = pod("", "data")["spec"].take();
    spec["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {"metadata": metadata, "spec": spec}}})
}

fn scale(sim: &mut Sim, replicas: i32) {
    sim.update::<Deployment>("default", "db", |db| db.spec.replicas = Some(replicas));
}

fn set_out_of_service(sim: &mut Sim, node: &str, is_down: bool) {
    sim.update::<Node>("", node, |node| {
        let all = node.spec.get_or_insert_default().taints.get_or_insert_default();
        all.retain(|taint| taint.key != taints::OUT_OF_SERVICE);
        let taint = Taint { key: taints::OUT_OF_SERVICE.into(), effect: taints::NO_EXECUTE.into(), ..Taint::default() };
        all.extend(is_down.then_some(taint));
    });
}

/// One step of the driver's attacher for each VolumeAttachment.
fn attacher(sim: &mut Sim) {
    for attachment in sim.list::<VolumeAttachment>() {
        sim.update::<VolumeAttachment>("", attachment.metadata.name.as_deref().unwrap(), |attachment| {
            if attachment.metadata.deletion_timestamp.is_some() {
                attachment.metadata.finalizers = None;
            } else if attachment.metadata.finalizers.replace(vec!["external-attacher/test".into()]).is_some() {
                attachment.status.get_or_insert_default().attached = true;
            }
        });
    }
}

impl Nodes {
    fn attacher(&self, sim: &mut Sim) {
        if !self.lacks_detach {
            return attacher(sim);
        }
        for attachment in sim.list::<VolumeAttachment>() {
            sim.update::<VolumeAttachment>("", attachment.metadata.name.as_deref().unwrap(), |attachment| {
                attachment.status.get_or_insert_default().attached = true;
            });
        }
    }

    fn set_detach_fences(&mut self, sim: &mut Sim, fences: bool) {
        self.detach_fences = fences && self.needs_attach && !self.lacks_detach;
        sim.update::<CSIDriver>("", DRIVER, |driver| {
            driver.metadata.annotations = fences.then(|| [(DETACH_FENCES.to_owned(), "true".to_owned())].into());
        });
    }

    fn is_permitted(&self, sim: &Sim, node: &str) -> bool {
        let is_assigned = Assignment::of(&volume(sim, "pv")).is_some_and(|assignment| assignment.node == node);
        let is_attached = sim.list::<VolumeAttachment>().into_iter().any(|one| {
            one.spec.node_name == node && one.metadata.deletion_timestamp.is_none() && one.status.unwrap().attached
        });
        (is_assigned || !self.is_single_node) && (is_attached || !self.needs_attach)
    }

    fn step(&mut self, sim: &mut Sim, index: usize) {
        let (node, is_permitted) = (NODES[index], self.is_permitted(sim, NODES[index]));
        let agent = &mut self.agents[index];
        if agent.cut_off_at.is_some() {
            return;
        }
        let is_here = |pod: &Pod| pod.spec.as_ref().unwrap().node_name.as_deref() == Some(node);
        let pods: Vec<Pod> = sim.pods().into_iter().filter(is_here).collect();
        let own = pods.iter().find(|pod| agent.mount == Mount::Mounted(pod.metadata.uid.clone().unwrap()));
        agent.is_stale &= own.is_some();
        let is_kept = own.is_some_and(|pod| pod.metadata.deletion_timestamp.is_none());
        assert!(!agent.is_stale || !is_kept, "a Pod would restart on a mount that has lost its disk");
        // A container restarts on an existing mount without asking for the volume again.
        agent.is_writing = !agent.is_stale && own.is_some_and(|pod| agent.is_writing || !node_loss::is_lost(pod));
        agent.mount = match (&agent.mount, pods.first().filter(|_| is_permitted)) {
            (Mount::Mounted(_), _) if own.is_some() => agent.mount.clone(),
            (Mount::None, Some(_)) => Mount::Reported,
            (Mount::Reported, Some(pod)) => Mount::Mounted(pod.metadata.uid.clone().unwrap()),
            _ => Mount::None,
        };
        let (name, is_used) = (csi::unique_name(DRIVER, "handle"), agent.mount != Mount::None);
        let fenced = (is_used && self.is_fenced).then(|| json!({&name: FENCE.as_secs()}).to_string());
        sim.update::<Node>("", node, |node| {
            node.metadata.annotations = fenced.map(|text| [(csi::FENCED_VOLUMES.to_owned(), text)].into());
            let status = node.status.as_mut().unwrap();
            status.volumes_in_use = is_used.then(|| vec![name]);
            for ready in status.conditions.iter_mut().flatten().filter(|condition| condition.type_ == "Ready") {
                (ready.status, ready.reason) = ("True".into(), Some("AgentReady".into()));
            }
        });
    }

    /// Enforces fencing, checks the invariants, and returns the nodes that write to the volume.
    fn writers(&mut self, sim: &Sim) -> Vec<usize> {
        for agent in self.agents.iter_mut().filter(|_| self.is_fenced) {
            agent.is_writing &= agent.cut_off_at.is_none_or(|at| sim.now.mono < at + FENCE);
        }
        let attached: Vec<String> = sim.list::<VolumeAttachment>().into_iter().map(|one| one.spec.node_name).collect();
        for (agent, node) in self.agents.iter_mut().zip(NODES) {
            let is_detached = self.detach_fences && !attached.iter().any(|name| name == node);
            agent.is_stale |= is_detached && matches!(agent.mount, Mount::Mounted(_));
            agent.is_writing &= !agent.is_stale;
        }
        let writers: Vec<usize> = (0..NODES.len()).filter(|index| self.agents[*index].is_writing).collect();
        assert!(!self.is_single_node || (writers.len() <= 1 && attached.len() <= 1), "{writers:?} {attached:?}");
        for index in &writers {
            let may_lose_attachment = self.detach_fences || self.lacks_detach;
            let is_being_cut_off = may_lose_attachment && assigned_node(sim) == NODES[*index];
            assert!(
                is_being_cut_off || self.is_permitted(sim, NODES[*index]),
                "taken from a writer: {:?}",
                self.agents
            );
        }
        writers
    }

    fn wait(&mut self, sim: &mut Sim, seconds: u64) -> Vec<usize> {
        for _ in 0..seconds {
            sim.pass(Duration::from_secs(1));
            for _ in 0..6 {
                sim.run();
                self.attacher(sim);
                (0..NODES.len()).for_each(|index| self.step(sim, index));
                self.writers(sim);
            }
        }
        self.writers(sim)
    }

    fn cut_off(&mut self, sim: &mut Sim, index: usize) {
        self.agents[index].cut_off_at = Some(sim.now.mono);
        sim.kill_node(NODES[index]);
    }

    fn declare_down(&mut self, sim: &mut Sim, index: usize) {
        self.agents[index] = Agent { cut_off_at: Some(sim.now.mono), ..Agent::default() };
        set_out_of_service(sim, NODES[index], true);
    }

    fn reconnect(&mut self, sim: &mut Sim, index: usize) {
        self.agents[index].cut_off_at = None;
        set_out_of_service(sim, NODES[index], false);
        sim.revive_node(NODES[index]);
    }
}

#[test]
fn a_single_node_volume_never_has_two_attachments_or_two_writers() {
    let mut moves = 0;
    for seed in 0..18 {
        // Six seeds cover every configuration.
        if seed >= rounds(6, 18) && moves >= 12 {
            break;
        }
        let (mut sim, mut nodes) = deploy("ReadWriteOnce", seed % 2 == 0 || seed % 6 == 5, seed % 6 < 2);
        if seed % 6 >= 4 {
            nodes.set_detach_fences(&mut sim, true);
        }
        let (mut rng, mut last_writer) = (StdRng::seed_from_u64(seed), nodes.writers(&sim)[0]);
        sim.chaos(seed, 900, |sim| {
            let cut_off = nodes.agents.iter().position(|agent| agent.cut_off_at.is_some());
            match (rng.random_range(0..200), cut_off) {
                (0..80, _) => nodes.step(sim, rng.random_range(0..NODES.len())),
                (80..110, _) => attacher(sim),
                (110..125, _) => sim.pass(Duration::from_secs(1)),
                (125..128, None) => nodes.cut_off(sim, last_writer),
                (128, Some(index)) => nodes.reconnect(sim, index),
                (129, Some(index)) => nodes.declare_down(sim, index),
                (130, _) => scale(sim, rng.random_range(1..=2)),
                (131..133, _) => {
                    if let Some(pod) = sim.pods().first() {
                        sim.delete(&ObjectKey::of(Resource::Pod, &pod.metadata));
                    }
                }
                (133..145, _) => sim.settle(),
                _ => {}
            }
            for writer in nodes.writers(sim) {
                moves += usize::from(std::mem::replace(&mut last_writer, writer) != writer);
            }
        });
        (0..NODES.len()).for_each(|index| nodes.reconnect(&mut sim, index));
        let writers = nodes.wait(&mut sim, 5);
        let pods: Vec<_> = sim.pods().into_iter().map(|pod| json!(pod.status).to_string()).collect();
        let taints: Vec<_> = sim.list::<Node>().into_iter().map(|node| json!(node.spec).to_string()).collect();
        assert_eq!(writers.len(), 1, "seed {seed}: {:?} {pods:?} {taints:?}", nodes.agents);
    }
    println!("the volume moved {moves} times");
    assert!(moves >= 12, "the volume moved only {moves} times");
}

#[test]
fn a_fenced_volume_follows_its_pod_also_under_a_new_leader() {
    for needs_attach in [true, false] {
        let (mut sim, mut nodes) = deploy("ReadWriteOnce", needs_attach, true);
        let first = nodes.writers(&sim)[0];
        nodes.cut_off(&mut sim, first);
        nodes.wait(&mut sim, 2);
        sim.restart_leader();
        let restarted = sim.now.mono;
        let has_moved = (0..10).any(|_| nodes.wait(&mut sim, 1).iter().any(|writer| *writer != first));
        assert!(has_moved && sim.now.mono >= restarted + FENCE + Duration::from_secs(3), "a new leader waits in full");
    }
}

#[test]
fn an_unfenced_volume_stays_on_a_lost_node_until_that_is_declared_down() {
    for needs_attach in [true, false] {
        let (mut sim, mut nodes) = deploy("ReadWriteOnce", needs_attach, false);
        let first = nodes.writers(&sim)[0];
        nodes.cut_off(&mut sim, first);
        assert_eq!((nodes.wait(&mut sim, 1), sim.pods().len()), (vec![first], 1), "it is exclusive");
        sim.pass(Duration::from_secs(3600));
        let listed = if needs_attach { 2 } else { 1 };
        assert_eq!((nodes.wait(&mut sim, 2), sim.pods().len()), (vec![first], listed), "kept only while attached");
        nodes.declare_down(&mut sim, first);
        assert!(matches!(nodes.wait(&mut sim, 2)[..], [second] if second != first));
    }
}

#[test]
fn a_shared_volume_is_attached_to_each_node_that_has_a_pod() {
    let (mut sim, mut nodes) = deploy("ReadWriteMany", true, false);
    let listing = |sim: &Sim| sim.list::<Node>().into_iter().filter_map(|node| node.status?.volumes_attached).count();
    scale(&mut sim, 3);
    assert_eq!((nodes.wait(&mut sim, 2).len(), listing(&sim)), (3, 3));
    scale(&mut sim, 0);
    nodes.wait(&mut sim, 2);
    sim.converge();
    assert_eq!((sim.list::<VolumeAttachment>().len(), listing(&sim)), (0, 0));
}

#[test]
fn neither_a_second_object_nor_an_edit_gives_a_volume_a_second_node() {
    let (mut sim, mut nodes) = deploy("ReadWriteOnce", true, false);
    let first = nodes.writers(&sim)[0];
    let assignment = Assignment::of(&volume(&sim, "pv"));
    let key = ObjectKey::new(Resource::PersistentVolume, "", "pv");
    sim.request::<PersistentVolume>(&key, trellis_model::Subresource::Main, |pv| pv.metadata.annotations = None)
        .unwrap();
    patch_volume(&mut sim, "pv", &json!({"mountOptions": ["noatime"]})).unwrap();
    sim.apply(csi_volume("twin", "handle", "ReadWriteOnce"));
    sim.apply(claim("other", &spec(Some("csi"), "ReadWriteOnce")));
    let mut second = pod("second", "other");
    second["spec"]["nodeName"] = NODES[(first + 1) % NODES.len()].into();
    sim.apply(second);
    assert_eq!(nodes.wait(&mut sim, 2), [first]);
    assert_eq!(["pv", "twin"].map(|name| Assignment::of(&volume(&sim, name))), [assignment.clone(), assignment]);
}

fn delete_attachment(sim: &mut Sim) {
    let attachment = sim.list::<VolumeAttachment>().remove(0);
    sim.terminate(&ObjectKey::of(Resource::VolumeAttachment, &attachment.metadata));
}

fn assigned_node(sim: &Sim) -> String {
    Assignment::of(&volume(sim, "pv")).unwrap().node
}

#[test]
fn a_volume_leaves_a_lost_node_once_it_is_detached_and_its_pod_is_gone() {
    for detaches_first in [true, false] {
        let (mut sim, mut nodes) = deploy("ReadWriteOnce", true, false);
        let first = nodes.writers(&sim)[0];
        nodes.cut_off(&mut sim, first);
        nodes.wait(&mut sim, 1);
        delete_attachment(&mut sim);
        nodes.agents[first].is_writing = false;
        let remove_pod: fn(&mut Sim) = |sim| {
            for seconds in [3600, 1, 1] {
                sim.pass(Duration::from_secs(seconds));
                sim.run();
            }
            assert_eq!(sim.pods().len(), 1, "the original is removed");
        };
        let steps = if detaches_first { [attacher, remove_pod] } else { [remove_pod, attacher] };
        for step in steps {
            sim.run();
            assert_eq!(assigned_node(&sim), NODES[first]);
            step(&mut sim);
        }
        sim.restart_leader();
        assert!(matches!(nodes.wait(&mut sim, 3)[..], [second] if second != first));
    }
}

#[test]
fn a_lost_pod_stays_terminating_until_its_driver_is_asked_to_detach() {
    let (mut sim, mut nodes) = deploy("ReadWriteOnce", true, false);
    let first = nodes.writers(&sim)[0];
    nodes.cut_off(&mut sim, first);
    nodes.wait(&mut sim, 1);
    sim.pass(Duration::from_secs(3600));
    nodes.wait(&mut sim, 1);
    sim.restart_leader();
    nodes.wait(&mut sim, 10);
    let terminating = sim.pods().into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_some());
    assert_eq!(terminating.filter_map(|pod| pod.spec?.node_name).collect::<Vec<_>>(), [NODES[first]]);

    delete_attachment(&mut sim);
    nodes.agents[first].is_writing = false;
    assert!(matches!(nodes.wait(&mut sim, 8)[..], [second] if second != first));
    assert_eq!(sim.pods().len(), 1);
}

#[test]
fn a_shared_volume_does_not_keep_a_lost_pod_listed() {
    let (mut sim, mut nodes) = deploy("ReadWriteMany", true, false);
    let first = nodes.writers(&sim)[0];
    nodes.cut_off(&mut sim, first);
    nodes.wait(&mut sim, 1);
    sim.pass(Duration::from_secs(3600));
    nodes.wait(&mut sim, 2);
    assert_eq!(sim.pods().len(), 1);
}

#[test]
fn a_deleted_attachment_of_a_ready_node_is_created_again() {
    let (mut sim, mut nodes) = deploy("ReadWriteOnce", true, false);
    let first = nodes.writers(&sim)[0];
    delete_attachment(&mut sim);
    for _ in 0..4 {
        attacher(&mut sim);
        sim.run();
    }
    assert_eq!(nodes.wait(&mut sim, 1), [first]);
}

#[test]
fn an_attachment_that_never_existed_does_not_count_as_detached() {
    let (mut sim, mut nodes) = deploy("ReadWriteOnce", false, false);
    let first = nodes.writers(&sim)[0];
    nodes.cut_off(&mut sim, first);
    nodes.wait(&mut sim, 1);
    sim.pass(Duration::from_secs(3600));
    // Without its object, a driver is taken to need attachments.
    sim.delete(&ObjectKey::new(Resource::CSIDriver, "", DRIVER));
    assert_eq!(nodes.wait(&mut sim, 2), [first]);
}

#[test]
fn a_stuck_attachment_is_reported_and_ends_when_the_driver_needs_none() {
    let mut sim = cluster();
    NODES.iter().for_each(|node| register(&mut sim, node, 9));
    sim.apply(csi_volume("pv", "handle", "ReadWriteOnce"));
    sim.apply(claim("data", &spec(Some("csi"), "ReadWriteOnce")));
    sim.apply(pod("db", "data"));
    let has_warned = |sim: &mut Sim, text: &str| {
        sim.run();
        let mut events = sim.list::<Event>().into_iter();
        events.any(|event| event.reason.unwrap() == "FailedAttachVolume" && event.message.unwrap().contains(text))
    };
    assert!(!has_warned(&mut sim, ""));
    sim.catch_up();
    sim.pass(Duration::from_secs(121));
    assert!(has_warned(&mut sim, "timed out"));
    let name = sim.list::<VolumeAttachment>().remove(0).metadata.name.unwrap();
    sim.update::<VolumeAttachment>("", &name, |attachment| {
        attachment.status.get_or_insert_default().attach_error.get_or_insert_default().message = Some("no slot".into());
    });
    assert!(has_warned(&mut sim, "no slot"));

    sim.apply(storage_object("CSIDriver", DRIVER, &json!({"spec": {"attachRequired": false}})));
    sim.run();
    assert_eq!(sim.list::<VolumeAttachment>(), []);
}

#[test]
fn a_mounted_volume_stays_attached_when_its_driver_stops_requiring_that() {
    let (mut sim, mut nodes) = deploy("ReadWriteOnce", true, false);
    sim.delete(&ObjectKey::new(Resource::CSIDriver, "", DRIVER));
    sim.apply(storage_object("CSIDriver", DRIVER, &json!({"spec": {"attachRequired": false}})));
    assert_eq!(nodes.wait(&mut sim, 2).len(), 1);
    assert_eq!(sim.list::<VolumeAttachment>().len(), 1);
}
