//! Judges whether the faults did what the report says.

use crate::{
    outcome::Outcome,
    record::{FaultRecord, Proof},
};

const NAME: &str = "Faults took effect and were undone";
const MAX_NOTES: usize = 10;

/// A fault without proof is no violation, but it keeps the test from passing.
pub(crate) fn judge_proofs(faults: &[FaultRecord]) -> Outcome {
    if faults.is_empty() {
        return Outcome::not_run(NAME, "no fault was injected");
    }
    for fault in faults {
        if let Some(other) = faults.iter().find(|other| fault.missed_overlap_with(other)) {
            let why =
                format!("{} did not overlap with {}: a target was not available in time", fault.label, other.label);
            return Outcome::not_run(NAME, why);
        }
        if let Some(trigger) = fault.trigger.as_ref().filter(|trigger| trigger.required && !trigger.hit) {
            return Outcome::not_run(NAME, format!("{} {}", fault.label, trigger.evidence));
        }
        for (proof, claim) in [(&fault.effect, "took effect"), (&fault.undone, "was undone")] {
            if !proof.holds() {
                return Outcome::not_run(NAME, format!("no proof that {} {claim}: {}", fault.label, proof.text()));
            }
        }
    }
    let is_masked = |proof: &Proof| matches!(proof, Proof::Masked(_));
    let (mut evidence, mut notes) = (Vec::new(), Vec::new());
    for fault in faults {
        if let Some(trigger) = &fault.trigger {
            let lines = if trigger.hit { &mut evidence } else { &mut notes };
            lines.push(format!("{} {}", fault.label, trigger.evidence));
        }
        notes.extend(fault.notes.iter().cloned());
    }
    notes.truncate(MAX_NOTES);
    for fault in faults.iter().filter(|fault| is_masked(&fault.effect)) {
        let (label, why, span) = (&fault.label, fault.effect.text(), fault.span());
        let hides = |other: &FaultRecord| {
            !is_masked(&other.effect) && other.start <= span.end && other.span().end >= span.start
        };
        // Such as a partition with every node on one side.
        if !faults.iter().any(hides) {
            return Outcome::not_run(NAME, format!("no proof that {label} took effect: {why}"));
        }
        evidence.push(format!("{label} was not observed: {why}"));
    }
    let masked = faults.iter().filter(|fault| is_masked(&fault.effect) || is_masked(&fault.undone)).count();
    let mut summary = format!("observed for {} of {}", faults.len() - masked, faults.len());
    if masked > 0 {
        summary += &format!("; an overlapping fault hid {masked}");
    }
    Outcome { evidence, notes, ..Outcome::new(NAME, summary, Vec::new()) }
}
