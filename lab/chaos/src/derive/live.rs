//! Tries requests on the running application.

use std::{
    thread,
    time::{Duration, Instant},
};

use trellis_proto::patience::stretched;

use super::{
    Candidate, START_LIMIT, Trial,
    checks::{Chooser, Permission, Prober, Refusal},
    ports::Port,
};
use crate::{
    Error, Result,
    client::Fetched,
    dependencies::Graph,
    interrupt,
    runner::Inspector,
    scenario::{
        Request,
        document::{Document, duration_value},
    },
    topology::Topology,
};

/// A server may be Ready before it works, and leaving out its check would hide that.
const WARM_UP: Duration = Duration::from_secs(20);
const RETRY_PERIOD: Duration = Duration::from_millis(500);
const ATTEMPTS: u32 = 5;
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Live<'a> {
    pub inspector: &'a Inspector<'a>,
    topology: &'a Topology,
    start: Instant,
    /// For how long after the start a request that fails is repeated.
    pub warm_up: Duration,
    timeout: Duration,
}

impl<'a> Live<'a> {
    pub fn new(inspector: &'a Inspector<'a>, topology: &'a Topology) -> Self {
        Self { inspector, topology, start: Instant::now(), warm_up: WARM_UP, timeout: TIMEOUT }
    }

    /// It only ever raises the timeout.
    pub(crate) fn with_timeout(self, timeout: Option<Duration>) -> Self {
        Self { timeout: timeout.unwrap_or_default().max(self.timeout), ..self }
    }

    pub(crate) fn chooser<'c>(&'c self, graph: &'c Graph, permission: Permission) -> Chooser<'c> {
        Chooser { graph, prober: self, permission }
    }

    /// Waits until each check works, or until `limit` has passed since the examination began.
    pub fn wait_for(&self, candidates: impl Iterator<Item = Candidate>, limit: Duration) {
        for candidate in candidates {
            while self.start.elapsed() < limit && !interrupt::received() && self.attempt(&candidate).is_err() {
                thread::sleep(RETRY_PERIOD);
            }
        }
    }

    pub fn attempt(&self, candidate: &Candidate) -> Result<Vec<Trial>> {
        interrupt::check()?;
        let mut document = Document::default();
        let mut table = candidate.table.clone();
        if table.contains_key("http") {
            table.insert("timeout".to_owned(), duration_value(self.timeout));
        }
        document.set(candidate.key, vec![table]);
        document.expect("cluster_checks", false);
        document.expect("converge_within", duration_value(stretched(START_LIMIT)));
        self.inspector.try_check(&document.generated(self.topology)?)
    }

    /// A request must succeed twice in a row, because a form may accept the same values only once.
    fn attempt_twice(&self, candidate: &Candidate) -> Result<Vec<Trial>> {
        Ok([self.attempt(candidate)?, self.attempt(candidate)?].concat())
    }
}

impl Prober for Live<'_> {
    fn get(&self, port: &Port, path: &str) -> Option<Fetched> {
        interrupt::check().ok()?;
        let mut request = Request::http(&format!("http://{}{path}", port.authority())).ok()?;
        request.http.as_mut()?.headers.clone_from(port.headers());
        let response = self.inspector.fetch(port.address, &request);
        if response.as_ref().is_none_or(|response| response.status >= 500) {
            // Gives a starting server time before the next request.
            thread::sleep(RETRY_PERIOD);
        }
        response
    }

    /// A request has several attempts, because leaving out a check for a slow moment would hide weaknesses.
    /// A data check retries by itself.
    fn sample(&self, candidate: &Candidate) -> Result<Vec<Trial>, Refusal> {
        let is_request = candidate.key == "check";
        let mut attempts = 0;
        loop {
            let result = if is_request { self.attempt_twice(candidate) } else { self.attempt(candidate) };
            attempts += 1;
            let may_retry = attempts < ATTEMPTS || self.start.elapsed() < self.warm_up;
            match result {
                Ok(trials) => return Ok(trials),
                Err(_) if is_request && may_retry && !interrupt::received() => thread::sleep(RETRY_PERIOD),
                Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::ConnectionRefused => {
                    return Err(Refusal::NotListening);
                }
                Err(Error::Format { why, .. }) => return Err(Refusal::Other(why)),
                Err(other) => return Err(Refusal::Other(other.to_string())),
            }
        }
    }
}
