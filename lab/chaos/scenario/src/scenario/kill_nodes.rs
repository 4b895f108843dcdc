//! `chaos kill-nodes`, as the scenario that it stands for.

use std::time::Duration;

use toml::{Table, Value};

use super::{
    DEFAULT_DURATION, MAX_FAULTS, Request, Scenario, Survival,
    document::{Document, duration_value},
    manifest::DEPLOYMENT_KEYS,
    or_default,
};
use crate::{Error, Result, topology::Topology};

const NAME: &str = "kill-nodes";
/// For a test that keeps a node off until the outcome is known.
const SHORTEST_KILL: Duration = Duration::from_secs(5);

/// What becomes of a killed node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Disk {
    #[default]
    Kept,
    Wiped,
}

/// The members that could not join again after a wipe, because the others have no quorum.
pub fn irreplaceable_members(topology: &Topology) -> Vec<String> {
    let members = Vec::from_iter(topology.control_planes().map(|node| node.name.clone()));
    if members.len() > 2 { Vec::new() } else { members }
}

/// The options of `chaos kill-nodes`. `None` selects the default.
#[derive(Clone, Debug, Default)]
pub struct KillNodes {
    /// One check each.
    pub requests: Vec<Request>,
    /// Further `[[check]]` tables.
    pub checks: Vec<Table>,
    /// One `[[data]]` table each.
    pub data: Vec<Table>,
    /// One `[[hook]]` table each.
    pub hooks: Vec<Table>,
    /// The number of kills.
    pub rounds: Option<u32>,
    /// How long a node stays off.
    pub down: Option<Duration>,
    /// What a node has when it returns.
    pub disk: Disk,
    /// How long requests may fail after one kill.
    pub max_outage: Option<Duration>,
    /// The time between two requests.
    pub interval: Option<Duration>,
    /// The deadline of a request.
    pub timeout: Option<Duration>,
    /// The deadline for convergence.
    pub converge_within: Option<Duration>,
    /// The rules that give each kill an outcome.
    pub survival: Option<Survival>,
    /// A scenario whose `manifests` and `images` the test has too.
    pub deployment: Document,
}

impl KillNodes {
    /// The equivalent scenario.
    pub fn scenario(self, topology: &Topology) -> Result<Scenario> {
        let invalid = |why: String| Error::Format { what: NAME.to_owned(), why };
        if topology.nodes.len() < 2 {
            return Err(invalid("the lab has only one node, so no other could send requests".to_owned()));
        }
        if self.skipped(topology).len() == topology.nodes.len() {
            return Err(invalid(
                "no node can be wiped without losing the quorum; use three control-plane nodes".to_owned(),
            ));
        }
        // The user wrote no file whose lines an error could name.
        let mut scenario = self.document(topology).scenario(NAME, topology).map_err(|error| match error {
            Error::Format { why, .. } => invalid(why),
            other => other,
        })?;
        scenario.faults.iter_mut().for_each(|fault| NAME.clone_into(&mut fault.origin));
        Ok(scenario)
    }

    fn skipped(&self, topology: &Topology) -> Vec<String> {
        match self.disk {
            Disk::Kept => Vec::new(),
            Disk::Wiped => irreplaceable_members(topology),
        }
    }

    fn document(self, topology: &Topology) -> Document {
        let skipped = self.skipped(topology).len();
        let (kind, verb) = match self.disk {
            Disk::Kept => ("kill", "Kills"),
            Disk::Wiped => ("wipe", "Wipes"),
        };
        let rounds = self.rounds.unwrap_or(u32::try_from(topology.nodes.len() - skipped).unwrap_or(MAX_FAULTS));
        let waits = self.survival.as_ref().is_some_and(|survival| survival.wait);
        // Without a list of workloads, less is known about what a longer kill would show.
        let knows_workloads = self.survival.as_ref().is_some_and(|survival| !survival.workloads.is_empty());
        let down = or_default(self.down, if waits && knows_workloads { SHORTEST_KILL } else { DEFAULT_DURATION });
        let mut checks = Vec::new();
        let requested = self.requests.iter().map(|url| Table::from_iter([("http".to_owned(), url.to_string().into())]));
        for table in requested.chain(self.checks) {
            let mut check = durations(&[("interval", self.interval), ("timeout", self.timeout)]);
            check.extend(table);
            if !checks.contains(&check) {
                checks.push(check);
            }
        }
        let mut fault = durations(&[("duration", Some(down))]);
        fault.insert("kind".to_owned(), kind.into());
        fault.insert("node".to_owned(), if skipped == 0 { "any" } else { "worker" }.into());
        fault.insert("count".to_owned(), Value::Integer(rounds.into()));

        let mut document = self.deployment;
        document.0.retain(|key, _| DEPLOYMENT_KEYS.contains(&key));
        let at_least = if waits { "at least " } else { "" };
        document.set("description", format!("{verb} one node at a time, for {at_least}{down:?} each."));
        if let Some(survival) = self.survival
            && !(checks.is_empty() && self.data.is_empty())
        {
            document.set("survival", survival.to_table());
        }
        document.set("fault", vec![fault]);
        document
            .set("expect", durations(&[("max_outage", self.max_outage), ("converge_within", self.converge_within)]));
        for (key, tables) in [("check", checks), ("data", self.data), ("hook", self.hooks)] {
            if !tables.is_empty() {
                document.set(key, tables);
            }
        }
        document
    }
}

fn durations(given: &[(&str, Option<Duration>)]) -> Table {
    given.iter().filter_map(|(key, duration)| Some(((*key).to_owned(), duration_value((*duration)?)))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::scenario::{Action, Target};

    #[test]
    fn a_wipe_leaves_out_the_member_that_the_quorum_needs() {
        let wipe = |members, workers| {
            let check = Table::from_iter([("http".to_owned(), "http://web/".into())]);
            let survival = Some(Survival::default());
            let test = KillNodes { disk: Disk::Wiped, checks: vec![check], survival, ..KillNodes::default() };
            let fault = test.scenario(&Topology::simple("lab", members, workers).unwrap()).unwrap().faults.remove(0);
            assert_eq!(fault.action, Action::Wipe);
            (fault.groups.concat(), fault.rounds())
        };
        assert_eq!(wipe(3, 1), (vec![Target::Any], 4));
        assert_eq!(wipe(1, 2), (vec![Target::Worker], 2));
    }
}
