//! Stops the clients and runs every check on what was recorded.

use super::Runner;
use crate::{
    Error,
    chaos::{
        checks::{
            Outcome, acknowledged_writes, addresses, convergence, identity, linearizability, member_state, policy,
            watches,
        },
        outages::{self, Availability},
        report::{Figures, Report},
    },
};

impl Runner<'_> {
    /// `error` is why the test ended early.
    pub(super) fn judge(&mut self, error: Option<Error>) -> Report {
        self.progress.now("checking");
        let (scenario, topology, duration) = (self.scenario, self.lab.topology(), self.clock.now());
        self.traffic.stop();
        let data = self.data.finish();
        let recorded = std::mem::take(&mut *self.traffic.recorded.lock());
        let history = self.observed.lock().history.clone();
        for fault in &mut self.faults {
            let until = fault.converged.unwrap_or(duration);
            fault.impacts.iter_mut().for_each(|impact| impact.follow_up(&history, &fault.impaired, fault.start, until));
        }
        let faults = std::mem::take(&mut self.faults);

        let samples = outages::from_healthy_nodes(recorded.samples, &faults, &history, topology);
        let (mut availability, mut application) = (Vec::new(), Vec::new());
        for (index, check) in scenario.checks.iter().enumerate() {
            let own = samples.iter().filter(|sample| sample.check == index).cloned().collect();
            let measured = Availability::measure(check, own, &faults);
            application.push(measured.judge(check, &faults, topology));
            availability.push(measured);
        }
        application.extend(scenario.replacement_p99.map(|limit| outages::judge_replacements(&faults, duration, limit)));

        let skipped = |name| Outcome::not_run(name, "the test ended early");
        let (mut cluster, mut operations) = (Vec::new(), Vec::new());
        if let Some(clients) = &mut self.api_clients {
            clients.stop_writing();
            cluster.extend(match error {
                None => clients.check_healed(scenario.converge_within),
                Some(_) => [acknowledged_writes::NAME, watches::NAME, member_state::NAME].map(skipped),
            });
            let log = clients.operations.lock().clone();
            cluster.insert(1, linearizability::check(&log));
            cluster.push(addresses::check(&history.addresses));
            cluster.push(identity::check(&recorded.canaries.heartbeats, &faults));
            cluster.push(policy::check(&recorded.canaries));
            operations = log.entries;
        }
        let figures = Figures::of(&faults, &availability, duration);
        cluster.push(match error {
            None => convergence::check(&self.unconverged, duration, figures.convergence.map(|seconds| seconds.max)),
            Some(_) => skipped(convergence::NAME),
        });

        Report {
            scenario: scenario.name.clone(),
            description: scenario.description.clone(),
            lab: topology.name.clone(),
            seed: self.seed,
            duration,
            error: error.map(|error| error.to_string()),
            figures,
            application,
            data,
            cluster,
            faults,
            availability,
            leaders: history.leaders,
            nodes: topology.nodes.iter().map(|node| node.name.clone()).collect(),
            node_readiness: history.nodes,
            pods: history.pods.into_values().collect(),
            operations,
        }
    }
}
