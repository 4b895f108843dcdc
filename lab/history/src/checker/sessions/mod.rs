//! Session guarantees of registers and sets: read your writes, and monotonic reads.
//!
//! A session is one connection of one client. Its operations do not overlap, so the order of their calls is its order.

mod register;
mod set;

pub(super) use self::{register::check as check_registers, set::check as check_set};
use super::{Findings, count};
use crate::{
    Seconds,
    guarantee::Consistency,
    outcome::{Limit, Violation},
    result::Anomaly,
};

/// The reads that one guarantee applied to.
#[derive(Default)]
struct Guarantee {
    checked: usize,
    violated: usize,
    /// When the first violation was, and its explanation.
    first: Option<(Seconds, String)>,
    latest: Seconds,
}

impl Guarantee {
    fn violate(&mut self, at: Seconds, explain: impl FnOnce() -> String) {
        self.violated += 1;
        self.latest = self.latest.max(at);
        self.first.get_or_insert_with(|| (at, explain()));
    }
}

#[derive(Default)]
struct Guarantees {
    read_your_writes: Guarantee,
    monotonic_reads: Guarantee,
}

impl Guarantees {
    fn report(self, claim: Consistency, findings: &mut Findings) {
        if claim.has_read_your_writes() {
            report(self.read_your_writes, Anomaly::ReadYourWrites, "read-your-writes", "a write", findings);
        }
        if claim.has_monotonic_reads() {
            report(self.monotonic_reads, Anomaly::MonotonicReads, "monotonic-reads", "a read", findings);
        }
    }
}

/// `earlier` is the kind of operation that obliges the later reads of its session.
fn report(guarantee: Guarantee, anomaly: Anomaly, name: &str, earlier: &str, findings: &mut Findings) {
    let checked = count(guarantee.checked, "read", "reads");
    findings.evidence.push(format!("{name}: {checked} followed {earlier} of the same session"));
    if let Some((at, example)) = guarantee.first {
        let subject = count(guarantee.violated, "read violates", "reads violate");
        let violation = Violation::at(at, format!("{subject} {name}. {example}"));
        findings
            .fail(anomaly, Violation { until: Some(guarantee.latest), limit: Some(Limit::Consistency), ..violation });
        findings.summary += &format!("; {name} violated");
    } else if guarantee.checked == 0 {
        findings.gaps.push(format!("no read followed {earlier} of the same session, so {name} was not tested"));
    } else {
        findings.summary += &format!("; {name} holds");
    }
}
