//! Tests the store on a simulated network, independently of the checkers that it is meant to test.
#![allow(clippy::unwrap_used)]

use clap::ValueEnum;
use rand::RngExt;

use super::*;
use crate::protocol::Operation;

struct Simulation {
    replicas: Vec<Replica>,
    network: Vec<(usize, Message)>,
    isolated: Option<usize>,
    /// By ID: the operation, and how many writes were acknowledged before it.
    requests: Vec<(Operation, usize)>,
    acknowledged: Vec<u32>,
    longest_read: Vec<u32>,
    wrong_reads: usize,
    failures: usize,
    rng: SmallRng,
    _directories: [tempfile::TempDir; REPLICAS],
}

impl Simulation {
    fn new(config: &Config, seed: u64) -> Self {
        // In memory, where syncing is free.
        let directories = [(); REPLICAS].map(|()| tempfile::tempdir_in("/dev/shm").unwrap());
        let open = |id: usize| {
            let (directory, preferred_node) = (directories[id].path().to_owned(), Some("0".to_owned()));
            let config = Config { id, directory, node: id.to_string(), preferred_node, ..config.clone() };
            Replica::open(config, seed).unwrap()
        };
        Self {
            replicas: (0..REPLICAS).map(open).collect(),
            network: Vec::new(),
            isolated: None,
            requests: Vec::new(),
            acknowledged: Vec::new(),
            longest_read: Vec::new(),
            wrong_reads: 0,
            failures: 0,
            rng: SmallRng::seed_from_u64(seed),
            _directories: directories,
        }
    }

    /// One request a tick. Messages arrive in random order; `disorder` is the chance of a loss, and of a delay.
    fn run(&mut self, ticks: usize, disorder: f64) {
        for _ in 0..ticks {
            let id = self.requests.len();
            let operation = if self.rng.random() { Operation::Read } else { Operation::Write(10_000 + id as u32) };
            self.requests.push((operation, self.acknowledged.len()));
            self.replicas[self.rng.random_range(0..REPLICAS)].request(id as u64, operation);
            for replica in 0..REPLICAS {
                self.replicas[replica].tick().unwrap();
                self.process(replica);
            }
            while !self.network.is_empty() && !self.rng.random_bool(disorder) {
                let (to, message) = self.network.swap_remove(self.rng.random_range(0..self.network.len()));
                let is_cut = self.isolated.is_some_and(|isolated| isolated == to || isolated == message.from);
                if !is_cut && !self.rng.random_bool(disorder) {
                    self.replicas[to].receive(message);
                    self.process(to);
                }
            }
        }
    }

    fn process(&mut self, replica: usize) {
        for output in self.replicas[replica].process().unwrap() {
            match output {
                Output::Send(to, message) => self.network.push((to, message)),
                Output::Reply(_, Err(_)) => self.failures += 1,
                Output::Reply(id, Ok(values)) => match self.requests[id as usize] {
                    (Operation::Write(value), _) => self.acknowledged.push(value),
                    (Operation::Read, earlier_writes) => self.check_read(values, earlier_writes),
                },
            }
        }
    }

    fn check_read(&mut self, values: Vec<u32>, earlier_writes: usize) {
        let is_current = self.acknowledged[..earlier_writes].iter().all(|value| values.contains(value));
        let agrees = values.iter().zip(&self.longest_read).all(|(a, b)| a == b);
        self.wrong_reads += usize::from(!is_current || !agrees);
        if values.len() > self.longest_read.len() {
            self.longest_read = values;
        }
    }

    fn assert_available(&mut self) {
        self.run(60, 0.0);
        self.failures = 0;
        self.run(30, 0.0);
        assert!(self.failures == 0 && self.replicas[0].is_leader(), "{:?}", self.replicas[0].config);
    }
}

#[test]
fn reads_are_current_and_agree_under_partitions_and_restarts() {
    for seed in 0..20 {
        let mut sim = Simulation::new(&Config { snapshot_every: 1 + 3 * seed, ..Config::default() }, seed.into());
        for _ in 0..30 {
            sim.isolated = Some(sim.rng.random_range(0..=REPLICAS)).filter(|id| *id < REPLICAS);
            for replica in &mut sim.replicas {
                if sim.rng.random_bool(0.2) {
                    *replica = Replica::open(replica.config.clone(), sim.rng.random()).unwrap();
                }
            }
            let ticks = sim.rng.random_range(1..40);
            sim.run(ticks, 0.05);
        }
        sim.isolated = None;
        sim.assert_available();
        assert_eq!(sim.wrong_reads, 0, "seed {seed}");
    }
}

#[test]
fn no_bug_does_harm_without_a_fault() {
    for &bug in Bug::value_variants() {
        let mut sim = Simulation::new(&Config { bug: Some(bug), snapshot_every: 3, ..Config::default() }, 1);
        sim.assert_available();
        // Its followers answer before they learn of the latest commit.
        assert!(sim.wrong_reads == 0 || bug == Bug::NeverCatchesUp, "{bug}");
    }
}

#[test]
fn a_wiped_replica_is_refilled_unless_that_is_the_bug() {
    for bug in [None, Some(Bug::NeverRefills)] {
        let mut sim = Simulation::new(&Config { bug, snapshot_every: 3, ..Config::default() }, 1);
        sim.assert_available();
        for id in 0..REPLICAS {
            sim.isolated = Some(id);
            sim.run(40, 0.0);
            let config = sim.replicas[id].config.clone();
            std::fs::remove_file(config.directory.join("vote")).unwrap();
            sim.replicas[id] = Replica::open(config, 1).unwrap();
            sim.isolated = None;
            sim.assert_available();
        }
        assert_eq!(sim.wrong_reads > 0, bug.is_some());
    }
}

#[test]
fn lagging_followers_are_stale_and_catch_up() {
    let mut sim = Simulation::new(&Config { lag_ms: 1000, snapshot_every: 3, ..Config::default() }, 1);
    sim.assert_available();
    assert!(sim.wrong_reads > 0);
    let committed = sim.replicas[0].state.values.clone();
    sim.run(7, 0.0);
    assert!(sim.replicas.iter().all(|replica| replica.state.values.starts_with(&committed)));
}
