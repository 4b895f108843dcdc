//! The runner's part in data checks: it waits for their stages, with deadlines.

use std::time::{Duration, Instant};

use trellis_proto::patience::stretched;

use super::Runner;
use crate::{Error, Result, data::Stage, plan, report::printable};

/// How long the next fault waits for the writes to succeed again.
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
/// For how long the reads of a check with `search` must agree before the next fault, and how long that waits for it.
const AGREEMENT: Duration = Duration::from_secs(6);
const AGREEMENT_LIMIT: Duration = Duration::from_secs(30);
const SAMPLING_LIMIT: Duration = Duration::from_secs(600);
/// How often to ask the cluster why a client Pod does not run.
const DIAGNOSIS_PERIOD: Duration = Duration::from_secs(2);

impl Runner<'_> {
    /// Returns once every node's client has written a value and read it back.
    pub(super) fn start_data_checks(&mut self) -> Result<()> {
        if self.scenario.data.is_empty() {
            return Ok(());
        }
        self.data.start(&self.scenario.data, &self.api)?;
        let (mut diagnosed, mut diagnosis) = (Instant::now(), None);
        self.wait("the data checks to work before the first fault", || {
            for (check, stage) in self.data.stages() {
                let what = format!("data check {:?}", check.name);
                match stage {
                    Stage::Broken(why) => return Ok(Err(Error::Format { what, why: printable(&why) })),
                    Stage::Preparing(why) => {
                        if diagnosed.elapsed() > DIAGNOSIS_PERIOD {
                            (diagnosed, diagnosis) = (Instant::now(), self.data.diagnose(check, &self.api));
                        }
                        let detail = diagnosis.as_ref().map(|found| format!("; {found}")).unwrap_or_default();
                        return Err(format!("{what}: {why}{detail}"));
                    }
                    Stage::Sampling | Stage::Writing | Stage::Reading(_) | Stage::Finished => {}
                }
            }
            Ok(Ok(()))
        })??;
        self.wait_for_samples()?;
        self.refuse_broken_clients()
    }

    pub(super) fn refuse_broken_clients(&self) -> Result<()> {
        self.data.stages().into_iter().try_for_each(|(check, stage)| match stage {
            Stage::Broken(why) => Err(Error::format(format!("data check {:?}", check.name), printable(&why))),
            _ => Ok(()),
        })
    }

    fn wait_for_samples(&self) -> Result<()> {
        let sampled = self.poll(SAMPLING_LIMIT, || {
            let stages = self.data.stages();
            let Some((check, _)) = stages.iter().find(|(_, stage)| *stage == Stage::Sampling) else { return Ok(()) };
            let what = format!("the first writes and reads of {:?}", check.name);
            self.announce_wait(&what);
            Err(what)
        })?;
        let (seconds, last) = (SAMPLING_LIMIT.as_secs(), "the commands work, but are too slow".to_owned());
        sampled.map_err(|what| Error::Deadline { what, seconds, last })
    }

    /// The application may recover later than the cluster, and the next fault should meet working clients.
    pub(super) fn wait_for_writes(&self) -> Result<()> {
        self.refuse_broken_clients()?;
        let succeed = || if self.data.all_succeed(self.healed()) { Ok(()) } else { Err(()) };
        self.poll(stretched(RECOVERY_LIMIT), succeed).map(drop)?;
        let has_more = self.faults.len() < plan::steps(&self.scenario.faults, self.seed, self.scenario.shuffle).len();
        if has_more { self.wait_for_any_write().and_then(|()| self.wait_for_agreement()) } else { Ok(()) }
    }

    /// A loss is dated by the first read that shows it, so without one the next kill would be blamed. The same holds for
    /// what a former primary loses, which may serve for a while after its return.
    fn wait_for_agreement(&self) -> Result<()> {
        let agree = || {
            let since = self.clock.now() - stretched(AGREEMENT).as_secs_f64();
            let mut awaited = None;
            self.data.visit(|_, history| {
                if history.is_unread_since(self.healed()) {
                    awaited = Some("no read has succeeded since healing");
                } else if history.has_shrunk_since(since) {
                    awaited = Some("the reads disagree");
                }
            });
            let Some(why) = awaited else { return Ok(()) };
            self.announce_wait(why);
            Err(())
        };
        self.poll(stretched(AGREEMENT_LIMIT), agree).map(drop)
    }

    /// A fault would prove little about a store that is down. One that has missed this deadline gets no second.
    fn wait_for_any_write(&self) -> Result<()> {
        let healed = self.healed();
        let earlier = self.faults.iter().filter(|fault| fault.converged.is_some());
        let healed_before = earlier.filter_map(|fault| fault.end).fold(0.0, f64::max);
        let have_written = || {
            let mut latest = self.data.last_acknowledged().into_iter();
            let Some((check, _)) = latest.find(|(_, at)| (healed_before..healed).contains(at)) else { return Ok(()) };
            self.announce_wait(&format!("data check {:?}: no write has been acknowledged since healing", check.name));
            Err(())
        };
        self.poll(self.scenario.converge_within, have_written).map(drop)
    }

    /// A check that misses the deadline has no final read, which its result says.
    pub(super) fn read_data(&self) -> Result<()> {
        let limit = self.data.mark_healed();
        let finished = || match self
            .data
            .stages()
            .into_iter()
            .find(|(_, stage)| !matches!(stage, Stage::Finished | Stage::Broken(_)))
        {
            Some((check, stage)) => {
                let detail = if let Stage::Reading(why) = stage { format!(": {why}") } else { String::new() };
                self.announce_wait(&format!("the final reads of {:?}{detail}", check.name));
                Err(())
            }
            None => Ok(()),
        };
        self.poll(limit, finished).map(drop)?;
        self.refuse_broken_clients()
    }
}
