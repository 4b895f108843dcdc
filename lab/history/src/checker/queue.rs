//! The queue model: messages are delivered as often, and in the order, that the scenario claims.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, HashMap},
};

use super::{Findings, count, ending::Ending, set};
use crate::{
    guarantee::{Delivery, MessageOrder},
    history::{
        Completion, FinalRead, History, Kind, Operation,
        difference::{Difference, EXAMPLES},
        quoted,
    },
    outcome::{Limit, Violation},
    result::Anomaly,
};

struct Message<'a> {
    index: usize,
    publish: &'a Operation,
    /// The receive that began first, with its rank among the receives. Redeliveries have no part in the order.
    first_delivery: Option<(&'a Operation, u64)>,
    /// Whether a further delivery would be a duplicate.
    is_consumed: bool,
    is_duplicated: bool,
    /// Whether a delivery was definitely not acknowledged, and whether one may have been.
    was_abandoned: bool,
    may_be_acknowledged: bool,
}

pub(super) fn check(history: &History, ending: &Ending<'_>) -> Findings {
    let (mut findings, guarantee) = (Findings::default(), history.rules.delivery);
    let (messages, invented) = match_deliveries(history);
    let invented_examples = invented.iter().take(EXAMPLES).map(|value| quoted(value)).collect();
    let mut difference = Difference { invented: invented.len(), invented_examples, ..Difference::default() };
    let covers = match history.final_read {
        FinalRead::Done { covers, .. } if !set::is_catching_up(history, ending, &mut findings) => covers,
        _ => 0,
    };
    for Message { index, publish, first_delivery, is_duplicated, may_be_acknowledged, .. } in &messages {
        let has_arrived =
            if guarantee == Delivery::AtMostOnce { first_delivery.is_some() } else { *may_be_acknowledged };
        if !has_arrived && publish.result == Completion::Ok && publish.returned < covers {
            difference.missing.push(*index);
        }
        if *is_duplicated {
            difference.duplicated.push(*index);
        }
    }
    let (lost, duplicated) = (difference.missing.len(), difference.duplicated.len());
    let (tolerated, fate) = match guarantee {
        Delivery::AtLeastOnce => (std::mem::take(&mut difference.duplicated).len(), "delivered more than once"),
        Delivery::AtMostOnce => (std::mem::take(&mut difference.missing).len(), "never delivered"),
        Delivery::ExactlyOnce => (0, ""),
    };
    if tolerated > 0 {
        let subject = count(tolerated, "message was", "messages were");
        findings.notes.push(format!("{subject} {fate}, which {guarantee} allows."));
    }
    let delivered: Vec<_> = messages.iter().filter_map(Delivered::of).collect();
    let reordered = check_order(history, &delivered, &mut findings);
    set::report_failed(delivered.iter().map(|message| message.publish), &mut findings);
    set::report_additions(history, &difference, &mut findings);
    report_losses(history, &difference, &mut findings);
    if guarantee != Delivery::AtMostOnce {
        describe_redelivery(&messages, &difference, &mut findings);
    }
    findings.duplicated = duplicated;
    if history.imported.is_none() && !delivered.iter().any(|message| message.publish.called > history.faults_until) {
        findings.gaps.push("no message that was published after healing was delivered".to_owned());
    }
    findings.summary = format!(
        "; {} delivered, {lost} lost, {duplicated} duplicated, {reordered} reordered, against {guarantee}",
        delivered.len()
    );
    findings
}

fn describe_redelivery(messages: &[Message<'_>], difference: &Difference, findings: &mut Findings) {
    let abandoned = || messages.iter().filter(|message| message.was_abandoned);
    let returned = abandoned().filter(|message| message.may_be_acknowledged).count();
    findings.evidence.push(match abandoned().count() {
        0 => "no consumer abandoned a message, so redelivery was not tested; see `abandon`".to_owned(),
        all => format!("{} received and not acknowledged; {returned} came back", count(all, "message", "messages")),
    });
    let lost = abandoned().filter(|message| difference.missing.contains(message.index)).count();
    if lost > 0 {
        let subject = count(lost, "missing message was", "missing messages were");
        findings.notes.push(format!("{subject} received, not acknowledged, and never delivered again."));
    }
}

fn receives(history: &History) -> impl Iterator<Item = &Operation> {
    history.operations.iter().filter(|operation| operation.kind == Kind::Read)
}

fn unanswered_receives(history: &History) -> impl Iterator<Item = &Operation> {
    receives(history).filter(|receive| receive.result == Completion::Unknown && receive.value.is_empty())
}

/// The messages in the order of their publishing, and the delivered values that were never published.
fn match_deliveries(history: &History) -> (Vec<Message<'_>>, BTreeSet<&str>) {
    let undelivered = |(index, publish)| Message {
        index,
        publish,
        first_delivery: None,
        is_consumed: false,
        is_duplicated: false,
        was_abandoned: false,
        may_be_acknowledged: false,
    };
    let mut messages: Vec<Message<'_>> = history.writes().map(undelivered).collect();
    let by_value: HashMap<&str, usize> = history.writes().map(|(_, write)| write.value.as_str()).zip(0..).collect();
    let mut invented = BTreeSet::new();
    // A broker must deliver a message again if the consumer's acknowledgement did not arrive.
    let may_redeliver = |receive: &Operation| match history.rules.delivery {
        Delivery::AtMostOnce => false,
        Delivery::AtLeastOnce => receive.result == Completion::Failed,
        Delivery::ExactlyOnce => receive.result != Completion::Ok,
    };
    for (receive, rank) in receives(history).filter(|receive| !receive.value.is_empty()).zip(0..) {
        let published = by_value.get(receive.value.as_str());
        if let Some(&position) = published.filter(|position| messages[**position].publish.called <= receive.returned) {
            let message = &mut messages[position];
            message.first_delivery.get_or_insert((receive, rank));
            message.was_abandoned |= receive.result == Completion::Failed;
            message.may_be_acknowledged |= receive.result != Completion::Failed;
            if !may_redeliver(receive) {
                message.is_duplicated |= message.is_consumed;
                message.is_consumed = true;
            }
        } else if !history.initial.contains(&receive.value) {
            invented.insert(receive.value.as_str());
        }
    }
    (messages, invented)
}

/// A receive without a reply may have consumed one message, even after its timeout.
fn report_losses(history: &History, difference: &Difference, findings: &mut Findings) {
    let missing = difference.missing.len();
    let unanswered = unanswered_receives(history).count();
    if missing == 0 {
        return;
    }
    let receives = count(unanswered, "receive", "receives");
    if missing <= unanswered {
        let subject = count(missing, "message is", "messages are");
        findings.gaps.push(format!("{subject} missing, but {receives} without a reply may have consumed as many"));
        return;
    }
    set::report_losses(history, difference, findings);
    if unanswered > 0 {
        findings.notes.push(format!("{receives} without a reply may have consumed as many of the lost messages."));
    }
}

#[derive(Clone, Copy)]
struct Delivered<'a> {
    publish: &'a Operation,
    receive: &'a Operation,
    rank: u64,
}

impl<'a> Delivered<'a> {
    fn of(message: &Message<'a>) -> Option<Self> {
        let (receive, rank) = message.first_delivery?;
        Some(Self { publish: message.publish, receive, rank })
    }
}

/// Returns the number of overtaken messages. Without a claim, it counts those that one of the same producer overtook.
fn check_order(history: &History, delivered: &[Delivered<'_>], findings: &mut Findings) -> usize {
    let order = history.rules.order;
    let mut pairs = overtaken(order, delivered, |message| (message.receive.called, message.receive.returned));
    // The receives of one drain have the same call, and follow each other.
    let mut by_call = delivered.to_vec();
    by_call.sort_by_key(|message| message.receive.called);
    for drain in by_call.chunk_by(|a, b| a.receive.called == b.receive.called).filter(|drain| drain.len() > 1) {
        pairs.extend(overtaken(order, drain, |message| (message.rank, message.rank)));
    }
    pairs.sort_by_key(|(earlier, _)| Reverse(earlier.publish.returned));
    pairs.dedup_by_key(|(earlier, _)| earlier.publish.returned);
    if let Some((earlier, later)) = pairs.last().filter(|_| order != MessageOrder::None) {
        let describe = |Delivered { publish, receive, .. }: &Delivered<'_>| {
            let (value, from, to) = (&publish.value, &publish.node, &receive.node);
            format!("{value} (published on {from} at {:.2} s, received on {to} at {:.2} s)", publish.end, receive.end)
        };
        let subject = count(pairs.len(), "message is", "messages are");
        if may_be_redeliveries(history, &pairs) {
            findings.gaps.push(format!("{subject} late, but receives without a reply may have got them in order"));
            return pairs.len();
        }
        let message =
            format!("{subject} reordered. The first is {}, overtaken by {}.", describe(earlier), describe(later));
        findings.fail(
            Anomaly::Reordered,
            Violation { limit: Some(Limit::Order), ..Violation::at(later.receive.end, message) },
        );
    }
    pairs.len()
}

/// Whether each overtaken message may first have gone to a receive whose reply was lost, before it was overtaken.
fn may_be_redeliveries(history: &History, pairs: &[(Delivered<'_>, Delivered<'_>)]) -> bool {
    if history.rules.delivery == Delivery::AtMostOnce {
        return false;
    }
    let mut deadlines: Vec<u64> = pairs.iter().map(|(_, later)| later.receive.returned).collect();
    deadlines.sort_unstable();
    let mut calls: Vec<u64> = unanswered_receives(history).map(|receive| receive.called).collect();
    calls.sort_unstable();
    calls.len() >= deadlines.len() && calls.iter().zip(&deadlines).all(|(call, deadline)| call <= deadline)
}

/// Each overtaken message with one that overtook it, the latest first. Operations that overlap have no order.
/// `span` says when a message's receive began and ended.
fn overtaken<'a>(
    order: MessageOrder,
    delivered: &[Delivered<'a>],
    span: fn(&Delivered<'_>) -> (u64, u64),
) -> Vec<(Delivered<'a>, Delivered<'a>)> {
    // Each key is a separate queue.
    let stream = |message: &Delivered<'a>| {
        let publish: &'a Operation = message.publish;
        (publish.key.as_str(), (order != MessageOrder::Total).then_some(publish.client))
    };
    let mut acknowledged: Vec<_> =
        delivered.iter().filter(|message| message.publish.result == Completion::Ok).collect();
    acknowledged.sort_by_key(|message| message.publish.returned);
    let mut remaining = delivered.iter().rev().peekable();
    // Among the messages of a stream that were published later, the one that was received first.
    let mut fastest = HashMap::new();
    let mut pairs = Vec::new();
    for earlier in acknowledged.into_iter().rev() {
        while let Some(later) = remaining.next_if(|later| later.publish.called > earlier.publish.returned) {
            let best = fastest.entry(stream(later)).or_insert(*later);
            if span(later).1 < span(best).1 {
                *best = *later;
            }
        }
        let later = fastest.get(&stream(earlier)).filter(|later| span(later).1 < span(earlier).0);
        pairs.extend(later.map(|later| (*earlier, *later)));
    }
    pairs
}

#[cfg(test)]
mod tests;
