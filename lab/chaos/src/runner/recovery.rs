//! Waits after healing until the checks have shown whether everything works again.

use std::time::{Duration, Instant};

use super::Runner;
use crate::{
    Result,
    checks::activity::Activity,
    clock::Seconds,
    outages::recovery::{self, Unrecovered},
    scenario::{Check, CheckSpec, When},
};

impl Runner<'_> {
    /// When the latest fault ended.
    pub(super) fn healed(&self) -> Seconds {
        self.faults.iter().filter_map(|fault| fault.end).fold(0.0, f64::max)
    }

    /// The application may recover later than the cluster, and the next fault must not be blamed for that.
    pub(super) fn wait_for_recovery(&mut self) -> Result<()> {
        self.wait_for_checks(self.checks_of(When::During), self.healed())
    }

    /// Keeps the test from ending in the middle of an outage, or with requests that hang.
    pub(super) fn wait_for_final_results(&mut self) -> Result<()> {
        if !self.unconverged.is_empty() {
            return Ok(());
        }
        let healed = self.healed();
        // The check whose source stays idle reports that.
        let _ = self.poll(self.scenario.converge_within, || {
            let Some(idle) = self.cluster_activity().into_iter().find(|source| !source.resumed(healed)) else {
                return Ok(());
            };
            self.announce_wait(&format!("no {} since the last fault", idle.what));
            Err(())
        })?;
        let mut undecided = self.checks_of(When::During);
        undecided.retain(|(index, _)| !self.unrecovered.contains_key(index));
        self.wait_for_checks(undecided, self.clock.now())
    }

    /// Only a check that has had the time to recover can be called changed.
    fn recovery_spec(&self, check: &Check) -> CheckSpec {
        let patience = self.scenario.survival.as_ref().map(|_| self.scenario.converge_within);
        CheckSpec { max_outage: check.max_outage.max(patience.unwrap_or_default()), ..check.spec() }
    }

    fn wait_for_checks(&mut self, checks: Vec<(usize, &Check)>, through: Seconds) -> Result<()> {
        let (start, healed, nodes) = (Instant::now(), self.healed(), self.lab.topology().nodes.len());
        let limit = |check: &Check| recovery::limit(&self.recovery_spec(check), nodes, self.scenario.converge_within);
        let longest = checks.iter().map(|(_, check)| limit(check)).max().unwrap_or(Duration::ZERO);
        let mut results = vec![Err(Unrecovered::NotAwaited); checks.len()];
        let _ = self.poll(longest, || {
            let mut awaited = None;
            for ((index, check), result) in checks.iter().zip(&mut results) {
                if start.elapsed() > limit(check) {
                    continue;
                }
                let latest = self.traffic.latest(*index);
                if result.is_err() || self.scenario.survival.is_some() {
                    *result = recovery::assess(&self.recovery_spec(check), &latest, healed, through);
                }
                if self.has_changed(*index, healed) {
                    *result = recovery::assess(&check.spec(), &latest, healed, through);
                    continue;
                }
                if let Err(why) = result {
                    awaited = Some(format!("check {:?}: {why}", check.name));
                } else if recovery::is_doubtful(&check.spec(), &latest, healed) {
                    awaited = Some(format!("check {:?} failed after healing, and must keep succeeding", check.name));
                }
            }
            let Some(text) = awaited else { return Ok(()) };
            self.announce_wait(&text);
            Err(())
        })?;
        for ((index, _), result) in checks.iter().zip(results) {
            let has_failed = matches!(self.unrecovered.get(index), Some(Unrecovered::Failing { .. }));
            if let (Err(why), false) = (result, has_failed) {
                self.unrecovered.insert(*index, why);
            }
        }
        Ok(())
    }

    pub(super) fn cluster_activity(&self) -> Vec<Activity> {
        let Some(clients) = &self.api_clients else { return Vec::new() };
        let mut all = clients.activity();
        all.extend(self.traffic.recorded.lock().canaries.activity());
        all
    }
}
