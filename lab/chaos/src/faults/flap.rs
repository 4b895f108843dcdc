//! Switches a partition off and on while it lasts.

use std::time::{Duration, Instant};

use super::{Context, Injector, Observation};
use crate::{
    Result,
    backend::ChaosTarget,
    record::{FaultRecord, Lapse, Reason},
};

pub(super) struct Flapping {
    inner: Box<dyn Injector>,
    /// How long it stays in each state.
    period: Duration,
    switched: Instant,
    switches: u32,
    /// What the probes showed of the first cut and of the first pause. Each of the two lasts until it is observed.
    observed: Vec<Observation>,
}

impl Flapping {
    pub fn new(inner: Box<dyn Injector>, period: Duration) -> Self {
        Self { inner, period, switched: Instant::now(), switches: 0, observed: Vec::new() }
    }

    fn is_cut(&self) -> bool {
        self.switches.is_multiple_of(2)
    }

    fn awaits_observation(&self) -> bool {
        self.switches < 2 && self.observed.len() == self.switches as usize
    }
}

impl Injector for Flapping {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        self.inner.check_support(lab)
    }

    fn describe(&self, cx: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        self.inner.describe(cx, targets, record);
        record.label = format!("{}, flapping every {:?}", record.label, self.period);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.switched = Instant::now();
        self.inner.inject(cx)
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        if self.switched.elapsed() < self.period || self.awaits_observation() {
            return Vec::new();
        }
        let start = Instant::now();
        if let Err(error) = if self.is_cut() { self.inner.undo(cx) } else { self.inner.inject(cx) } {
            return vec![Lapse { target: "the partition".to_owned(), reason: Reason::Error(error.to_string()) }];
        }
        (self.switched, self.switches) = (start, self.switches + 1);
        Vec::new()
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        if self.awaits_observation() {
            match if self.is_cut() { self.inner.prove_effect(cx)? } else { self.inner.prove_undone(cx)? } {
                missing @ Observation::NotYet(_) => return Ok(missing),
                observed => self.observed.push(observed),
            }
        }
        if self.observed.len() < 2 {
            return Ok(Observation::NotYet("it has not flapped".to_owned()));
        }
        Observation::of_each(self.observed.iter().cloned(), Ok)
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.inner.undo(cx)
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Ok(match self.inner.prove_undone(cx)? {
            Observation::Seen(text) => Observation::Seen(format!("{text} (cuts: {})", self.switches / 2 + 1)),
            other => other,
        })
    }
}
