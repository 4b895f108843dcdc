//! Looks for what the nodes still hold of deleted Pods.

use std::time::Instant;

use super::Runner;
use crate::{
    Error, Result,
    checks::convergence::{self, Problem},
    faults,
};

#[derive(Debug, thiserror::Error)]
enum Finding {
    #[error("{}", .0.join("; "))]
    Leaks(Vec<String>),
    /// The listing lacks what must be there, so it would lack a leak too.
    #[error("{0}")]
    Incomplete(String),
    #[error("{0}")]
    Unreadable(Error),
}

impl Runner<'_> {
    /// Adds the leaks to `unconverged`. Fails if a node's listing cannot be trusted.
    pub(super) fn find_leaks(&mut self) -> Result<()> {
        if !self.unconverged.is_empty() || self.lab.remote().is_some() {
            return Ok(());
        }
        self.progress.now("looking for leaks");
        let deadline = Instant::now() + self.scenario.converge_within;
        for node in &self.lab.topology().nodes {
            let inspect = || self.inspect(&node.name).inspect_err(|finding| self.announce_wait(&finding.to_string()));
            match self.poll(deadline.saturating_duration_since(Instant::now()), inspect)? {
                Ok(()) => {}
                Err(Finding::Leaks(leaks)) => self.unconverged.extend(leaks.into_iter().map(Problem::of_cluster)),
                Err(Finding::Incomplete(why)) => self.leaks_unchecked = Some(why),
                Err(Finding::Unreadable(error)) => return Err(error),
            }
        }
        Ok(())
    }

    fn inspect(&self, node: &str) -> Result<(), Finding> {
        let listing = faults::shell(self.lab, node, convergence::LIST_RESOURCES).map_err(Finding::Unreadable)?;
        let observed = self.observed.lock();
        let leaks = convergence::leaks(node, &listing, &observed.history.objects);
        if !leaks.is_empty() {
            return Err(Finding::Leaks(leaks));
        }
        convergence::gap(node, &listing, &observed.history.objects).map_or(Ok(()), |why| Err(Finding::Incomplete(why)))
    }
}
