//! More API requests than the members can serve.

use std::{net::Ipv4Addr, time::Duration};

use trellis_proto::{patience::stretched, ports};

use super::{
    Context, Injector, Observation,
    journal::{Entry, Undo},
};
use crate::{
    Result,
    cluster::contexts,
    flood::{Account, Flood, Tally},
    record::FaultRecord,
};

const SCRAPE_LIMIT: Duration = Duration::from_secs(5);
const QUEUED: &str = "trellis_api_queued_requests{class=\"users\"} ";

pub(super) struct Overload {
    members: Vec<String>,
    account: Option<Account>,
    cleanup: Option<Entry>,
    flood: Option<Flood>,
}

impl Overload {
    pub fn new(members: Vec<String>) -> Self {
        Self { members, account: None, cleanup: None, flood: None }
    }
}

/// Requests that all fail, or are all served, prove no overload.
fn observe_tally(member: &str, tally: &Tally) -> Observation {
    Observation::seen_if(tally.served > 0 && tally.shed > 0, format!("{member} {tally}"))
}

fn observe_queue(member: &str, metrics: &str) -> Observation {
    match metrics.lines().find_map(|line| line.strip_prefix(QUEUED)) {
        Some(queued) => Observation::seen_if(queued == "0", format!("{member} has {queued} requests of users queued")),
        None => Observation::NotYet(format!("{member} does not report its queues")),
    }
}

impl Injector for Overload {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.cleanup = Some(Entry::record(cx.lab, Undo::DeleteFloodAccount)?);
        self.account = Some(Account::create(cx.api.lab_api()?)?);
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("API overload on {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        let context = contexts::read(&cx.lab.lab_layout().contexts())?;
        let lab = cx.lab.require_lab("an overload")?;
        let endpoints = self.members.iter().map(|member| (member.clone(), lab.api_endpoint(member))).collect();
        self.flood = self.account.as_ref().map(|account| Flood::start(&context, account, endpoints)).transpose()?;
        Ok(())
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let tallies = self.flood.iter().flat_map(Flood::tallies);
        Observation::of_each(tallies, |(member, tally)| cx.observe_on(&member, || Ok(observe_tally(&member, &tally))))
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.flood = None;
        self.cleanup.take().map_or(Ok(()), |entry| entry.run(cx.lab))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let address = (Ipv4Addr::LOCALHOST, ports::CONTROL_PLANE_METRICS).into();
        Observation::of_each(&self.members, |member| {
            cx.observe_on(member, || {
                let metrics = cx.lab.require_lab("a request without the helper")?.http_get(
                    member,
                    address,
                    "/metrics",
                    stretched(SCRAPE_LIMIT),
                )?;
                Ok(observe_queue(member, &metrics.body))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_seen(observation: Observation) -> bool {
        matches!(observation, Observation::Seen(_))
    }

    #[test]
    fn the_proofs_need_evidence() {
        let effect =
            |served, shed| is_seen(observe_tally("n1", &Tally { served, shed, failed: 9, ..Tally::default() }));
        assert_eq!([effect(5, 5), effect(5, 0), effect(0, 5)], [true, false, false]);
        let undone = |metrics: String| is_seen(observe_queue("n1", &metrics));
        assert_eq!([format!("{QUEUED}0"), format!("{QUEUED}10"), String::new()].map(undone), [true, false, false]);
    }
}
