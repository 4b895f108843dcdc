//! Compares the bodies of the checks with `same_body` with the healthy ones: while a node is off, and after its return.

use std::{collections::BTreeMap, thread, time::Duration};

use trellis_chaos_verdict::run::{self, Moment, PageChange};
use trellis_proto::patience::stretched;

use super::Runner;
use crate::{
    Error, Result,
    environment::credentials,
    interrupt,
    report::printable,
    scenario::{Check, DataClient, Probe, Request},
    survival::Comparison,
};

/// Each comparison takes this many requests, so that it reaches several replicas.
const REQUESTS: usize = 8;
/// Between two healthy requests, so that a page that varies with time shows that.
const PAUSE: Duration = Duration::from_millis(150);
/// How long a page may differ, as while a cache fills.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);
/// The client cuts a longer body short, and not always at the same place.
const MAX_BODY_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Pages {
    /// By the index of the check. A page that has changed for good is removed.
    healthy: BTreeMap<usize, String>,
    pub record: run::Pages,
}

enum Mismatch {
    /// The check's error.
    Unavailable(String),
    Different(String),
}

/// Whether an entry of `accept` is the check's name or URL.
pub(super) fn is_named(check: &Check, entry: &str) -> bool {
    let Probe::Request(own) = &check.probe else { return false };
    let has_url = Request::http(entry).is_ok_and(|request| request.to_string() == own.to_string());
    check.same_body && (has_url || check.name == entry)
}

impl Runner<'_> {
    /// Call it once the data checks write, because that may change a page.
    pub(super) fn record_healthy_pages(&mut self) -> Result<()> {
        for (index, _) in self.scenario.checks.iter().enumerate().filter(|(_, check)| check.same_body) {
            let mut bodies = Vec::new();
            for node in self.senders() {
                interrupt::check()?;
                bodies.extend(self.fetch_body(index, node)?.ok());
                thread::sleep(PAUSE);
            }
            let comparison = self.comparison();
            let is_same =
                |body: &String| body.len() < MAX_BODY_BYTES && comparison.difference(&bodies[0], body).is_none();
            if bodies.len() > REQUESTS / 2 && bodies.iter().all(is_same) {
                self.pages.record.compared.insert(index);
                self.pages.healthy.insert(index, bodies.swap_remove(0));
            } else {
                self.pages.record.varying.insert(index);
            }
        }
        Ok(())
    }

    /// For the latest kill. A check that fails is judged by its requests instead.
    pub(super) fn compare_pages(&mut self, moment: Moment) -> Result<()> {
        let Some(fault) = self.faults.len().checked_sub(1) else { return Ok(()) };
        let checks = Vec::from_iter(self.pages.healthy.keys().copied());
        for check in checks {
            if self.unrecovered.contains_key(&check) {
                continue;
            }
            let difference = match (self.lasting_mismatch(check, moment)?, moment) {
                (None, _) | (Some(Mismatch::Unavailable(_)), Moment::WhileOff) => continue,
                (Some(Mismatch::Unavailable(error)), Moment::AfterReturn) => {
                    let what = format!("cannot compare the page of {:?}", self.scenario.checks[check].name);
                    return Err(Error::format(what, printable(&error)));
                }
                (Some(Mismatch::Different(difference)), _) => difference,
            };
            if moment == Moment::AfterReturn {
                self.pages.healthy.remove(&check);
            }
            let changes = &mut self.pages.record.changes;
            changes.retain(|earlier| (earlier.check, earlier.fault) != (check, fault));
            changes.push(PageChange { check, fault, moment, difference });
        }
        Ok(())
    }

    fn lasting_mismatch(&self, check: usize, moment: Moment) -> Result<Option<Mismatch>> {
        let may_wait = moment == Moment::AfterReturn || self.scenario.survival.as_ref().is_some_and(|one| one.wait);
        let limit = if may_wait { stretched(CHANGE_LIMIT) } else { Duration::ZERO };
        let attempt = || match self.mismatch(check) {
            Ok(Some(mismatch)) if moment == Moment::AfterReturn || matches!(mismatch, Mismatch::Different(_)) => {
                self.announce_wait(&format!("{:?} is not as it was", self.scenario.checks[check].name));
                Err(mismatch)
            }
            finished => Ok(finished),
        };
        self.poll(limit, attempt)?.unwrap_or_else(|mismatch| Ok(Some(mismatch)))
    }

    fn mismatch(&self, check: usize) -> Result<Option<Mismatch>> {
        for node in self.senders() {
            let body = match self.fetch_body(check, node)? {
                Ok(body) => body,
                Err(error) => return Ok(Some(Mismatch::Unavailable(error))),
            };
            let mut comparison = self.comparison();
            comparison.allows_additions =
                self.scenario.data.iter().any(|one| !matches!(one.client, DataClient::Preset(_)));
            if let Some(difference) = comparison.difference(&self.pages.healthy[&check], &body) {
                return Ok(Some(Mismatch::Different(difference)));
            }
        }
        Ok(None)
    }

    /// The indexes of the nodes that are on, repeated for the requests of one comparison.
    fn senders(&self) -> Vec<usize> {
        let off = self.nodes_off();
        let on = (0..self.lab.topology().nodes.len()).filter(|node| !off.contains(node));
        on.cycle().take(REQUESTS).collect()
    }

    /// The inner error is the check's own.
    fn fetch_body(&self, check: usize, node: usize) -> Result<Result<String, String>> {
        let finished = self.traffic.probe_once(check, node)?;
        if let Some(error) = finished.error {
            return Ok(Err(error));
        }
        let body = finished.answer.and_then(|answer| answer.body).unwrap_or_default();
        Ok(Ok(credentials::redact(&body, &credentials::secrets(&self.scenario.checks))))
    }

    fn comparison(&self) -> Comparison {
        let observed = self.observed.lock();
        let pods = observed.history.pods.values().map(|pod| pod.name.as_str());
        Comparison::new(pods.chain(self.lab.topology().nodes.iter().map(|node| node.name.as_str())))
    }
}
