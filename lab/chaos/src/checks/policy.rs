//! No packet passes that a NetworkPolicy forbids. Denied and admitted Pods keep connecting to the same Service.

use super::{Outcome, Violation};
use crate::checks::canary::Reports;

pub(crate) const NAME: &str = "No forbidden packet";

pub(crate) fn check(reports: &Reports) -> Outcome {
    let reached = &reports.forbidden_reached;
    let (blocked, allowed) = (reports.forbidden_blocked.len(), reports.allowed_reached.len());
    // A server that nobody can reach proves nothing about the policy.
    if reached.is_empty() && (blocked == 0 || allowed == 0) {
        return Outcome::not_run(
            NAME,
            format!("{blocked} forbidden connections were tried, {allowed} allowed ones worked"),
        );
    }
    let violations = reached.iter().map(|(pod, sighting)| {
        let message = format!("{pod} on {} reached a server whose NetworkPolicy denies it.", sighting.node);
        Violation::at(sighting.at, message)
    });
    let summary = format!("{blocked} forbidden connections blocked, {allowed} allowed ones admitted");
    Outcome::new(NAME, summary, violations.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Status;

    #[test]
    fn one_forbidden_connection_fails_and_an_unreachable_server_does_not_pass() {
        let mut reports = Reports::default();
        reports.add("n1", "blocked forbidden-0 uid", 1.0);
        assert_eq!(check(&reports).status, Status::NotRun);
        reports.add("n2", "reached allowed-0 uid", 1.0);
        check(&reports).assert_passes();
        reports.add("n1", "reached forbidden-0 uid", 2.0);
        check(&reports).assert_fails("forbidden-0 on n1 reached");
    }
}
