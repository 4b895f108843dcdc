//! Generates the history of a whole test against a store of three replicas whose behavior is given as functions.

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    Seconds,
    checker::ending::{Ending, MARKER_WRITES},
    guarantee::{Delivery, Isolation, MessageOrder, Model},
    history::{
        Completion, FaultSpan, FinalRead, History, Kind, Operation, Phase, Read, Rules, difference::Difference,
        failure::Failure,
    },
};

pub(crate) const FAULT_START: Seconds = 5.0;
pub(crate) const FAULT_END: Seconds = 10.0;
pub(crate) const HEALED: Seconds = 12.0;
const STEP: Seconds = 0.5;
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const INITIAL: [&str; 2] = ["old-1", "old-2"];

#[derive(Clone, Copy)]
pub struct Request {
    pub at: Seconds,
    pub node: &'static str,
    /// Chosen at random, as by a Service.
    pub replica: usize,
}

impl Request {
    pub(crate) fn in_fault(self) -> bool {
        (FAULT_START..FAULT_END).contains(&self.at)
    }

    pub(crate) fn after_fault(self) -> bool {
        self.at >= FAULT_END
    }

    /// From the node that the fault cuts off.
    pub(crate) fn is_cut_off(self) -> bool {
        self.in_fault() && self.node == "n1"
    }
}

/// Whether a read shows the value of a write. Values from before the test were written at a negative time.
pub type Visibility = fn(Request, Request) -> bool;

#[derive(Clone, Copy)]
pub struct Store {
    pub model: Model,
    pub rules: Rules,
    pub acknowledges: fn(Request) -> bool,
    pub answers: fn(Request) -> bool,
    /// Whether the replica accepts the connection of a read.
    pub listens: fn(Request) -> bool,
    /// The arguments are the read and the write.
    pub hides: Visibility,
    pub shows_unacknowledged: Visibility,
    pub repeats: Visibility,
    pub adds_garbage: fn(Request) -> bool,
    /// All reads seem to reach the same Pod.
    pub has_proxy: bool,
}

pub(crate) const CORRECT: Store = Store {
    model: Model::Set,
    rules: Rules {
        settle: 1.0,
        converge_within: 30.0,
        max_staleness: None,
        forbid_dirty_reads: false,
        isolation: Isolation::Serializable,
        delivery: Delivery::AtLeastOnce,
        order: MessageOrder::None,
        consistency: None,
        may_be_paged: false,
    },
    acknowledges: |write| !write.is_cut_off(),
    answers: |read| !read.is_cut_off(),
    listens: |_| true,
    hides: |_, _| false,
    shows_unacknowledged: |_, _| false,
    repeats: |_, _| false,
    adds_garbage: |_| false,
    has_proxy: false,
};

impl Store {
    pub fn run(self, seed: u64) -> History {
        let fault =
            FaultSpan { label: "cut n1".to_owned(), start: FAULT_START, end: FAULT_END, ..FaultSpan::default() };
        let history = History {
            rules: self.rules,
            initial: INITIAL.map(str::to_owned).into(),
            replicas: (0..3).map(|replica| self.pod(replica)).collect(),
            faults: vec![fault],
            healed: HEALED,
            ..History::new(self.model)
        };
        let writes = INITIAL.map(|value| (value.to_owned(), Request { at: -100.0, node: "", replica: 0 })).into();
        Run { store: self, history, writes, rng: StdRng::seed_from_u64(seed), now: 0.0, position: 0 }.finish()
    }

    fn pod(&self, replica: usize) -> String {
        if self.has_proxy { "proxy".to_owned() } else { format!("db-{replica}") }
    }
}

struct Run {
    store: Store,
    history: History,
    writes: Vec<(String, Request)>,
    rng: StdRng,
    now: Seconds,
    position: u64,
}

impl Run {
    fn finish(mut self) -> History {
        for (replica, node) in NODES.into_iter().enumerate().cycle().take(21) {
            self.write(node);
            self.read(Request { at: 0.0, node, replica }, Phase::Before);
        }
        self.history.faults_from = self.tick();
        while self.now < HEALED {
            self.now += STEP;
            for node in NODES {
                let request = self.request(node);
                self.read(request, Phase::During);
                self.write(node);
            }
        }
        self.history.faults_until = self.tick();
        let mut unwritten = NODES.to_vec();
        while Ending::of(&self.history).pending(self.now).is_some() {
            self.now += STEP;
            unwritten.retain(|node| !self.write(node));
            let mut succeed = true;
            while succeed && Ending::of(&self.history).needs_more_writes(self.now) {
                succeed = NODES.map(|node| self.write(node)) == [true; 3];
            }
            if Ending::of(&self.history).needs_marker_writes(self.now) {
                for node in NODES.into_iter().cycle().take(MARKER_WRITES) {
                    self.write(node);
                }
            }
            for node in NODES {
                let request = self.request(node);
                self.read(request, Phase::After);
            }
        }
        History { finished: true, ..self.history }
    }

    fn tick(&mut self) -> u64 {
        self.position += 2;
        self.position
    }

    fn request(&mut self, node: &'static str) -> Request {
        Request { at: self.now, node, replica: self.rng.random_range(0..3) }
    }

    fn record(&mut self, request: Request, kind: Kind, value: &str, succeeds: bool) {
        let (called, result) = (self.tick(), if succeeds { Completion::Ok } else { Completion::Unknown });
        let operation = Operation::synthetic(kind, value, result, called, called + 1);
        self.history.operations.push(Operation {
            node: request.node.to_owned(),
            start: self.now,
            end: self.now,
            ..operation
        });
    }

    fn write(&mut self, node: &'static str) -> bool {
        let (request, value) = (self.request(node), self.writes.len().to_string());
        let succeeds = (self.store.acknowledges)(request);
        self.record(request, Kind::Write, &value, succeeds);
        self.writes.push((value, request));
        succeeds
    }

    fn values(&self, read: Request) -> Vec<String> {
        let (store, mut values) = (&self.store, Vec::new());
        for &(ref value, write) in &self.writes {
            let is_stored = (store.acknowledges)(write) || (store.shows_unacknowledged)(read, write);
            if is_stored && !(store.hides)(read, write) {
                values.push(value.clone());
                values.extend((store.repeats)(read, write).then(|| value.clone()));
            }
        }
        values.extend((store.adds_garbage)(read).then(|| "garbage".to_owned()));
        values
    }

    fn read(&mut self, request: Request, phase: Phase) {
        let (pod, listens) = (self.store.pod(request.replica), (self.store.listens)(request));
        let (called, values, succeeds) = (self.tick(), self.values(request), listens && (self.store.answers)(request));
        let mut difference = Difference::default();
        if succeeds && phase != Phase::Before {
            match self.store.model {
                Model::Set => difference = Difference::of(&self.history, &values, called),
                Model::Register => self.record(request, Kind::Read, values.last().map_or("", String::as_str), true),
                Model::ListAppend | Model::Queue => unreachable!("only sets and registers are simulated"),
            }
        }
        if succeeds && phase == Phase::After {
            self.history.final_read = FinalRead::Done { values, covers: called };
        }
        self.history.reads.push(Read {
            node: request.node.to_owned(),
            client: 0,
            session: 0,
            phase,
            called,
            start: self.now,
            end: self.now,
            pods: listens.then(|| pod.clone()).into_iter().collect(),
            unreachable: (!listens).then_some(pod).into_iter().collect(),
            failure: (!succeeds).then(|| Failure::Exited { code: 1, output: "refused".to_owned() }),
            difference,
            shown: None,
        });
    }
}
