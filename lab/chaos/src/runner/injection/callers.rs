//! Prepares the callers of faults between services.

use std::time::Duration;

use super::{Batch, Runner};
use crate::Result;

/// For callers to replace the connections that were reset.
const RECONNECT_TIME: Duration = Duration::from_secs(1);
const BASELINE_TIME: Duration = Duration::from_secs(2);

impl Runner<'_> {
    /// Starts the proxies before the test's clock, and measures how many requests the callers usually send.
    pub(in crate::runner) fn watch_callers(&self) -> Result<()> {
        let cx = self.context(&Batch::default(), 0);
        if !self.callers.lock().watch(&cx, &self.scenario.faults) {
            return Ok(());
        }
        self.progress.now("counting the callers' requests");
        for time in [RECONNECT_TIME, BASELINE_TIME] {
            std::thread::sleep(time);
            self.wait("the checks to pass after the callers' connections were reset", || self.traffic.all_pass())?;
            self.callers.lock().take_baseline(&cx);
        }
        Ok(())
    }
}
