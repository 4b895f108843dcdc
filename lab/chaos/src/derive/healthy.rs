//! What the answers of the healthy application mean for a check: the answer to expect, and how often to ask.

use std::{collections::BTreeMap, time::Duration};

use toml::Value;

use super::{Candidate, Trial};
use crate::{dependencies::Graph, environment::credentials, scenario::document::duration_value};

/// A workload is busy with the test's requests for at most a third of the time, if they are frequent enough then.
const IDLE_FACTOR: u32 = 3;
/// Requests that would be rarer than this may follow each other directly.
const RELAXED_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// A request may take this many times its usual time, beyond the default timeout.
const TIMEOUT_FACTOR: u32 = 10;
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(30);

/// The value that all items have.
fn stable<T: PartialEq>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.all(|other| other == first).then_some(first)
}

impl Candidate {
    /// Expects what all trials had in common. A path may hold a nonce, and a POST may answer 201 and then 200.
    pub(super) fn expecting(mut self, trials: &[Trial]) -> Self {
        let mut latencies: Vec<Duration> = trials.iter().map(|trial| trial.latency).collect();
        latencies.sort();
        self.latency = latencies.get(latencies.len() / 2).copied().unwrap_or_default();

        let answers = trials.iter().filter_map(|trial| trial.answer.as_ref());
        let status = stable(answers.clone().map(|answer| answer.status));
        let secrets = credentials::secrets(&[]);
        let is_public = |path: &&String| !secrets.iter().any(|secret| path.contains(secret));
        let path = stable(answers.clone().map(|answer| answer.redirect.as_ref())).flatten().filter(is_public);
        let redirects = stable(answers.map(|answer| answer.redirect.is_some())).filter(|_| status.is_none());
        let redirect: Option<Value> = path.map(|path| path.as_str().into()).or(redirects.map(Value::from));
        self.table.extend(status.map(|status| ("status".to_owned(), i64::from(status).into())));
        self.table.extend(redirect.map(|redirect| ("redirect".to_owned(), redirect)));
        self
    }

    /// `None` if the default is long enough.
    pub(super) fn timeout(&self, default: Duration) -> Option<Duration> {
        let extra = self.latency * TIMEOUT_FACTOR;
        (extra * 4 > default).then(|| (default + extra).min(MAX_TIMEOUT))
    }
}

/// Gives the checks of each workload one budget of requests, unless the user has `chosen` the interval.
pub(super) fn pace(graph: &Graph, candidates: &mut [Candidate], chosen: Option<Duration>, default: Duration) {
    let is_request = |candidate: &Candidate| candidate.key == "check" && candidate.is_used();
    let server = |candidate: &Candidate| graph.of_host(candidate.authority()).direct;
    let mut busy = BTreeMap::<_, Duration>::new();
    for candidate in candidates.iter().filter(|one| is_request(one)) {
        *busy.entry(server(candidate)).or_default() += candidate.latency;
    }
    for candidate in candidates.iter_mut().filter(|one| is_request(one)) {
        let busy = busy[&server(candidate)];
        let paced = (busy * IDLE_FACTOR).min(busy.max(RELAXED_INTERVAL)).min(MAX_INTERVAL);
        let is_slower = paced > default && !candidate.table.contains_key("tcp");
        let interval = chosen.or(is_slower.then_some(paced));
        candidate.table.extend(interval.map(|interval| ("interval".to_owned(), duration_value(interval))));
    }
}
