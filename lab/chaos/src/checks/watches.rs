//! Watches are complete and ordered. Every member is watched, and each must deliver every write once, in order.

use std::collections::BTreeSet;

use tokio::time::timeout;
use tonic::Status;
use trellis_client::key_of;
use trellis_model::Resource;
use trellis_proto::{
    api::{Consistency, EventType, WatchRequest},
    patience::stretched,
};

use super::{Outcome, Violation};
use crate::{
    checks::canary::NAMESPACE,
    clock::{Clock, Seconds, Shared},
    environment::members::{self, Member, RETRY_DELAY, WATCH_SILENCE},
};

pub(crate) const NAME: &str = "Watches complete and ordered";

/// What one member delivered, over all reconnections.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watched {
    pub member: String,
    /// The member has declared everything up to this revision delivered.
    pub position: u64,
    changes: Vec<u64>,
    /// Revisions after the first and up to the second are excused, because the member reported them as compacted.
    compacted: Vec<(u64, u64)>,
    /// Changes that arrived at or behind the position: the time, their revision and the position.
    late: Vec<(Seconds, u64, u64)>,
}

impl Watched {
    pub fn new(member: &str, revision: u64) -> Self {
        Self { member: member.to_owned(), position: revision, compacted: vec![(0, revision)], ..Self::default() }
    }

    fn change(&mut self, revision: u64, now: Seconds) {
        if revision <= self.position {
            self.late.push((now, revision, self.position));
        }
        self.changes.push(revision);
        self.bookmark(revision);
    }

    fn bookmark(&mut self, revision: u64) {
        self.position = self.position.max(revision);
    }

    fn relisted(&mut self, revision: u64) {
        self.compacted.push((self.position, revision));
        self.bookmark(revision);
    }
}

pub(crate) async fn watch(member: Member, clock: Clock, watched: Shared<Watched>) {
    loop {
        if follow(&member, &clock, &watched).await.is_err_and(|status| members::is_expired(&status))
            && let Ok(list) =
                members::list(&member.connection, key_of(Resource::ConfigMap, NAMESPACE, ""), Consistency::Stale).await
        {
            watched.lock().relisted(list.revision);
        }
        tokio::time::sleep(stretched(RETRY_DELAY)).await;
    }
}

async fn follow(member: &Member, clock: &Clock, watched: &Shared<Watched>) -> Result<(), Status> {
    let (key, from_revision) = (Some(key_of(Resource::ConfigMap, NAMESPACE, "")), watched.lock().position);
    let request = WatchRequest { key, from_revision, ..WatchRequest::default() };
    let mut stream = members::once(member.connection.resources().watch(request)).await?;
    while let Some(event) = timeout(stretched(WATCH_SILENCE), stream.message()).await.unwrap_or(Ok(None))? {
        match event.r#type() {
            EventType::Bookmark => watched.lock().bookmark(event.revision),
            _ => watched.lock().change(event.revision, clock.now()),
        }
    }
    Ok(())
}

/// `acknowledged` holds the revisions of the test's acknowledged writes.
pub(crate) fn check(watches: &[Watched], acknowledged: &BTreeSet<u64>) -> Outcome {
    let Some(last) = acknowledged.last() else { return Outcome::not_run(NAME, "no write was acknowledged") };
    let expected: BTreeSet<u64> = watches.iter().flat_map(|w| &w.changes).chain(acknowledged).copied().collect();
    let (mut violations, mut evidence) = (Vec::new(), Vec::new());
    for watch in watches {
        let (member, position) = (&watch.member, watch.position);
        violations.extend(watch.late.iter().map(|(at, revision, after)| {
            Violation::at(*at, format!("The watch on {member} delivered revision {revision} after {after}."))
        }));
        let seen: BTreeSet<&u64> = watch.changes.iter().collect();
        let excused = |revision: u64| watch.compacted.iter().any(|(from, to)| *from < revision && revision <= *to);
        let skipped = expected.range(..=position).filter(|revision| !seen.contains(revision) && !excused(**revision));
        violations.extend(skipped.map(|r| Violation::new(format!("The watch on {member} skipped revision {r}."))));
        if let count @ 1.. = expected.iter().filter(|r| !seen.contains(r) && excused(**r)).count() {
            evidence.push(format!("{count} excused on {member}, which reported them as compacted"));
        }
        if position < *last {
            violations.push(Violation::new(format!("The watch on {member} stopped at revision {position} of {last}.")));
        }
    }
    let events: usize = watches.iter().map(|watch| watch.changes.len()).sum();
    let relists: usize = watches.iter().map(|watch| watch.compacted.len() - 1).sum();
    if events == 0 && violations.is_empty() {
        return Outcome::not_run(NAME, format!("no watch delivered an event; relists: {relists}"));
    }
    let summary = format!("{events} events from {} members, {relists} relists", watches.len());
    Outcome { evidence, ..Outcome::new(NAME, summary, violations) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watched(revisions: &[u64]) -> Watched {
        let mut watched = Watched::new("n1", 1);
        revisions.iter().for_each(|revision| watched.change(*revision, 0.0));
        watched
    }

    #[test]
    fn gaps_repeats_reordering_and_stalls_fail() {
        let acknowledged = BTreeSet::from([2, 4, 6]);
        check(&[watched(&[2, 4, 5, 6])], &acknowledged).assert_passes();
        check(&[watched(&[2, 6])], &acknowledged).assert_fails("skipped revision 4");
        check(&[watched(&[2, 4, 6]), watched(&[2, 4, 5, 6])], &acknowledged).assert_fails("skipped revision 5");
        check(&[watched(&[2, 4, 4, 6])], &acknowledged).assert_fails("revision 4 after 4");
        check(&[watched(&[2, 6, 4])], &acknowledged).assert_fails("revision 4 after 6");
        check(&[watched(&[2, 4])], &acknowledged).assert_fails("stopped at revision 4 of 6");
    }

    #[test]
    fn a_reported_compaction_excuses_a_gap_and_a_bookmark_does_not() {
        let (mut relisted, mut marked) = (watched(&[2]), watched(&[2]));
        relisted.relisted(6);
        marked.bookmark(6);
        let outcome = check(&[relisted], &BTreeSet::from([2, 4, 6]));
        outcome.assert_passes();
        assert_eq!(outcome.evidence, ["2 excused on n1, which reported them as compacted"]);
        let mut only_relisted = watched(&[]);
        only_relisted.relisted(6);
        assert_eq!(check(&[only_relisted], &BTreeSet::from([2])).status, crate::checks::Status::NotRun);
        check(&[marked], &BTreeSet::from([2, 4, 6])).assert_fails("skipped revision 4");
    }
}
