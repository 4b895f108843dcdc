//! Random edits to claims and volumes never delete a directory that a claim can reach.
//!
//! The controllers and admission are the real ones. Node n0 decides with the agent's [`deletion::next_step`], and n1 as
//! release 9d31ef9 does. Any number of other steps happen between an agent's read and its action.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use trellis_model::storage::deletion::{self, Step};
use trellis_model::storage::{self, DIRECTORY_CREATED, DIRECTORY_DELETED, SELECTED_NODE};
use trellis_model::{Resource, Subresource};

use super::tests::{claim, cluster, pod, saved, spec};
use crate::reconcile::{ObjectKey, Written};
use crate::simulation::{Sim, object, rounds};

const NODES: [&str; 2] = ["n0", "n1"];
const CLAIMS: [&str; 4] = ["a", "b", "c", "d"];
const MAX_VOLUMES: usize = 8;

/// What an agent has read and not yet acted on.
struct Read {
    volume: PersistentVolume,
    revision: u64,
    others: Option<Vec<PersistentVolume>>,
}

#[derive(Debug, Default)]
struct Counts {
    deletions: usize,
    refused_edits: usize,
    stale_writes: usize,
    shared_directories: usize,
}

struct World<'a> {
    rng: StdRng,
    counts: &'a mut Counts,
    step: usize,
    reads: BTreeMap<&'static str, Read>,
    /// Node and directory name.
    directories: BTreeSet<(String, String)>,
    /// The uids of each volume and claim that were bound to each other.
    bindings: BTreeSet<(String, String)>,
    /// By uid, the first and the last step in which an object existed.
    lifetimes: BTreeMap<String, (usize, usize)>,
    /// The uids of volumes whose directory was deleted.
    wiped: BTreeSet<String>,
    manifests: Vec<PersistentVolume>,
    references: Vec<ObjectReference>,
}

fn key(volume: &PersistentVolume) -> ObjectKey {
    ObjectKey::of(Resource::PersistentVolume, &volume.metadata)
}

fn uid(volume: &PersistentVolume) -> String {
    volume.metadata.uid.clone().unwrap()
}

/// Read from the spec, independently of the code under test.
fn directory(volume: &PersistentVolume) -> (String, String) {
    let spec = volume.spec.clone().unwrap();
    let term = spec.node_affinity.unwrap().required.unwrap().node_selector_terms.remove(0);
    let node = term.match_fields.unwrap().remove(0).values.unwrap().remove(0);
    (node, spec.local.unwrap().path.rsplit('/').next().unwrap().to_owned())
}

/// The volumes that a Pod could mount now, each with its claim's uid.
fn reachable(sim: &Sim) -> Vec<(PersistentVolume, String)> {
    let bound = sim.list::<PersistentVolumeClaim>().into_iter().filter(|claim| storage::claim_phase(claim) == "Bound");
    let with_volume =
        bound.filter_map(|claim| Some((sim.find("", storage::volume_name(&claim)?)?, claim.metadata.uid?)));
    with_volume.filter(|(volume, claim)| storage::claim_uid(volume) == Some(claim)).collect()
}

impl World<'_> {
    fn step(&mut self, sim: &mut Sim) {
        self.step += 1;
        self.observe(sim);
        match self.rng.random_range(0..40) {
            0..2 => self.create_claim(sim),
            2 => sim.terminate(&ObjectKey::new(Resource::PersistentVolumeClaim, "default", self.claim_name())),
            3..6 => self.edit_volume(sim),
            6 => self.create_or_delete_volume(sim),
            7 => self.create_or_delete_pod(sim),
            8..12 => self.mount(sim),
            12..22 => {
                let node = *NODES.choose(&mut self.rng).unwrap();
                self.agent(sim, node);
            }
            _ => {}
        }
    }

    fn observe(&mut self, sim: &Sim) {
        for (volume, claim) in reachable(sim) {
            assert!(!self.wiped.contains(&uid(&volume)), "a claim is bound to a deleted volume: {volume:#?}");
            self.bindings.insert((uid(&volume), claim));
        }
        for object in
            [Resource::PersistentVolume, Resource::PersistentVolumeClaim].iter().flat_map(|kind| sim.all(*kind))
        {
            self.lifetimes.entry(object.uid().to_owned()).or_insert((self.step, self.step)).1 = self.step;
        }
    }

    fn claim_name(&mut self) -> &'static str {
        CLAIMS.choose(&mut self.rng).unwrap()
    }

    fn volume(&mut self, sim: &Sim) -> Option<PersistentVolume> {
        sim.list::<PersistentVolume>().choose(&mut self.rng).cloned()
    }

    fn create_claim(&mut self, sim: &mut Sim) {
        let name = self.claim_name();
        let mut manifest = claim(name, &spec(Some("local-path"), "ReadWriteOnce"));
        match (self.rng.random_range(0..4), self.volume(sim)) {
            (0, Some(volume)) => manifest["spec"]["volumeName"] = volume.metadata.name.into(),
            (1, _) => {}
            _ => manifest["metadata"]["annotations"][SELECTED_NODE] = (*NODES.choose(&mut self.rng).unwrap()).into(),
        }
        sim.try_create(object(manifest));
        let uid = sim.find::<PersistentVolumeClaim>("default", name).unwrap().metadata.uid;
        let (namespace, name) = (Some("default".to_owned()), Some(name.to_owned()));
        self.references.push(ObjectReference { namespace, name, uid, ..ObjectReference::default() });
    }

    fn edit_volume(&mut self, sim: &mut Sim) {
        let Some(volume) = self.volume(sim) else { return };
        let mut spec = volume.spec.clone().unwrap();
        let recent = self.references.iter().rev().take(6).collect::<Vec<_>>();
        let other = (*recent.choose(&mut self.rng).unwrap()).clone();
        match self.rng.random_range(0..8) {
            0 => spec.claim_ref = None,
            1 => spec.claim_ref = Some(ObjectReference { uid: None, ..other }),
            2 => {
                spec.claim_ref = Some(ObjectReference { uid: storage::claim_uid(&volume).map(str::to_owned), ..other })
            }
            3 | 4 => spec.claim_ref = Some(other),
            _ => {}
        }
        if let Some(policy) = [Some("Delete"), Some("Delete"), Some("Retain"), None].choose(&mut self.rng).unwrap() {
            spec.persistent_volume_reclaim_policy = Some((*policy).to_owned());
        }
        let edited =
            sim.request::<PersistentVolume>(&key(&volume), Subresource::Main, |volume| volume.spec = Some(spec));
        if let Err(error) = edited {
            assert!(error.to_string().contains("has begun to delete"), "{error}");
            self.counts.refused_edits += 1;
        }
    }

    fn create_or_delete_volume(&mut self, sim: &mut Sim) {
        let Some(volume) = self.volume(sim) else { return };
        self.manifests.push(saved(&volume));
        if self.rng.random_ratio(1, 3) || sim.list::<PersistentVolume>().len() >= MAX_VOLUMES {
            return sim.terminate(&key(&volume));
        }
        let mut copy = self.manifests.choose(&mut self.rng).unwrap().clone();
        if self.rng.random() {
            copy.metadata.name = Some(format!("copy-{}", self.step));
        }
        if self.rng.random() {
            copy.spec.as_mut().unwrap().claim_ref = None;
        }
        if self.rng.random_ratio(1, 4) {
            copy.metadata.annotations = None;
        }
        let is_shared = sim.list::<PersistentVolume>().iter().any(|other| directory(other) == directory(&copy));
        if matches!(sim.try_create(copy), Written::Done(_)) && is_shared {
            self.counts.shared_directories += 1;
        }
    }

    fn create_or_delete_pod(&mut self, sim: &mut Sim) {
        let name = self.claim_name();
        if let Some(pod) = sim.list::<Pod>().first() {
            return sim.delete(&ObjectKey::of(Resource::Pod, &pod.metadata));
        }
        sim.apply(pod("user", name));
    }

    /// A volume's first mount creates its directory.
    fn mount(&mut self, sim: &mut Sim) {
        for (mut volume, _) in reachable(sim) {
            if storage::provisioned_on(&volume).is_some() && storage::directory_state(&volume).is_empty() {
                self.directories.insert(directory(&volume));
                volume.status.as_mut().unwrap().reason = Some(DIRECTORY_CREATED.to_owned());
                let revision = sim.get(&key(&volume)).unwrap().1;
                self.write_status(sim, volume, revision);
            }
        }
    }

    /// One step of an agent: read a volume, list the others, or act. Returns whether it had anything to do.
    fn agent(&mut self, sim: &mut Sim, node: &'static str) -> bool {
        let mut volumes = sim.list::<PersistentVolume>();
        volumes.retain(|volume| storage::provisioned_on(volume) == Some(node));
        let Some(read) = self.reads.remove(node) else {
            volumes.retain(is_due_in_old_release);
            let Some(volume) = volumes.choose(&mut self.rng).cloned() else { return false };
            let revision = sim.get(&key(&volume)).unwrap().1;
            self.reads.insert(node, Read { volume, revision, others: None });
            return true;
        };
        let Some(others) = &read.others else {
            self.reads.insert(node, Read { others: Some(volumes), ..read });
            return true;
        };
        let target = (node.to_owned(), storage::directory_name(&read.volume).unwrap());
        let Some(step) = deletion::next_step(&read.volume, others) else { return true };
        if step == Step::RemoveData && self.directories.remove(&target) {
            self.check_deletion(sim, &read.volume, &target);
        }
        let crashes = self.rng.random_ratio(1, 8);
        if !crashes {
            self.write_status(sim, deletion::with_step(&read.volume, step), read.revision);
        }
        true
    }

    fn write_status(&mut self, sim: &mut Sim, volume: PersistentVolume, revision: u64) {
        if sim.get(&key(&volume)).is_none_or(|(_, current)| current != revision) {
            self.counts.stale_writes += 1;
            return;
        }
        sim.request(&key(&volume), Subresource::Status, |stored| *stored = volume.clone()).unwrap();
    }

    fn check_deletion(&mut self, sim: &Sim, read: &PersistentVolume, target: &(String, String)) {
        self.counts.deletions += 1;
        self.wiped.insert(uid(read));
        let volume: PersistentVolume = sim.find("", read.metadata.name.as_deref().unwrap()).unwrap();
        assert_eq!((uid(&volume), &directory(&volume)), (uid(read), target));
        assert!(storage::awaits_deletion(&volume), "the order was withdrawn: {volume:#?}");
        let claim = storage::claim_uid(&volume).unwrap().to_owned();
        assert!(self.bindings.contains(&(uid(&volume), claim.clone())), "its claim never had it: {volume:#?}");
        let released_at = self.lifetimes[&claim].1;
        assert!(released_at < self.step, "its claim exists: {volume:#?}");
        for (other, _) in reachable(sim) {
            assert_ne!(&directory(&other), target, "a claim reaches it through {other:#?}");
        }
        for other in sim.list::<PersistentVolume>().iter().filter(|other| &directory(other) == target) {
            let is_older = self.lifetimes[&uid(other)].0 < released_at;
            assert!(!is_older || deletion::has_begun(other), "another volume had the directory: {other:#?}");
        }
    }
}

fn is_due_in_old_release(volume: &PersistentVolume) -> bool {
    storage::claim_uid(volume).is_some()
        && storage::awaits_deletion(volume)
        && storage::directory_state(volume) != DIRECTORY_DELETED
}

/// `TRELLIS_VOLUME_SEEDS` asks for a longer search.
#[test]
fn random_edits_never_delete_a_directory_that_a_claim_can_reach() {
    let seeds = std::env::var("TRELLIS_VOLUME_SEEDS").map_or(rounds(4, 8), |count| count.parse().unwrap());
    let mut counts = Counts::default();
    for seed in 0..10 * seeds {
        // A stale write is rare, and the run must include one.
        if seed >= seeds && counts.stale_writes > 0 {
            break;
        }
        let mut sim = cluster();
        sim.delete(&ObjectKey::new(Resource::Node, "", "n2"));
        sim.settle();
        let mut world = World {
            rng: StdRng::seed_from_u64(seed),
            counts: &mut counts,
            step: 0,
            reads: BTreeMap::new(),
            directories: BTreeSet::new(),
            bindings: BTreeSet::new(),
            lifetimes: BTreeMap::new(),
            wiped: BTreeSet::new(),
            manifests: Vec::new(),
            references: Vec::new(),
        };
        sim.chaos(seed, 1000, |sim| world.step(sim));
        // No deletion is left stuck.
        for round in 0.. {
            assert!(round < 500, "the agents never finish: {:#?}", sim.list::<PersistentVolume>());
            sim.run();
            // Outlasts the backoff after a conflict.
            sim.pass(Duration::from_secs(1));
            sim.run();
            world.step += 1;
            world.observe(&sim);
            if NODES.map(|node| world.agent(&mut sim, node)) == [false; 2] {
                break;
            }
        }
        sim.converge();
        let mut stuck = sim.list::<PersistentVolume>();
        // A copy without the annotations is a static volume, which stays `Released` whatever its policy.
        stuck.retain(|volume| storage::provisioned_on(volume).is_some() && storage::awaits_deletion(volume));
        assert!(stuck.is_empty(), "{stuck:#?}");
    }
    println!("{counts:?}");
    let Counts { deletions, refused_edits, stale_writes, shared_directories } = counts;
    assert!([deletions, refused_edits, stale_writes, shared_directories].iter().all(|count| *count > 0), "{counts:?}");
}
