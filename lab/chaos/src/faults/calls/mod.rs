//! HTTP and DNS faults, which act inside the callers' Pods.

mod callers;

pub(super) mod targets;

pub(crate) use self::callers::Callers;
pub(super) use self::{callers::Tally, targets::Calls};
use super::{Context, Injector, Observation, ports::service_backends};
use crate::{
    Result,
    backend::ChaosTarget,
    fault::{
        calls::{Counts, Rule},
        kernel::Feature,
    },
    record::{CallEffect, Contact, DependencyRecord, FaultRecord, Lapse, Proof},
    scenario::{Action, Fault},
};

pub(super) struct CallFault {
    calls: Calls,
    seed: u32,
    required: bool,
    tally: Tally,
}

impl CallFault {
    pub fn new(fault: &Fault, seed: u32) -> Self {
        let seed = fault.seed.unwrap_or(seed);
        Self { calls: Calls::of(fault), seed, required: fault.required, tally: Tally::default() }
    }

    fn is_dns(&self) -> bool {
        matches!(self.calls.rule(), Rule::Dns(_))
    }

    fn why_unaffected(&self, total: Counts) -> String {
        let Counts { sent, unmatched, opaque, .. } = total;
        if self.is_dns() {
            "no caller looked up a matching name; callers may cache addresses or keep their connections".to_owned()
        } else if sent > 0 {
            format!("it affected none of {sent} matching requests; raise `percent` or `duration`")
        } else if unmatched > 0 {
            format!("none of {unmatched} requests to the Service matched its `path` and `method`")
        } else if opaque + self.tally.earlier_opaque > 0 {
            "the callers use TLS or a protocol other than HTTP; use a `reset`, `delay` or `loss` fault".to_owned()
        } else {
            "no caller sent a request to the Service; add a check that makes one do so".to_owned()
        }
    }
}

impl Injector for CallFault {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        crate::helper::require_kernel(lab, if self.is_dns() { Feature::Shaping } else { Feature::Nat })
    }

    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        self.calls.check(&cx.observed.lock().history.objects)
    }

    fn describe(&self, cx: &Context<'_>, _: &str, record: &mut FaultRecord) {
        let observed = cx.observed.lock();
        let objects = &observed.history.objects;
        let (mut name, mut effect) = (String::new(), CallEffect::Other);
        if let (Rule::Http(fault), Some((service, port))) = (self.calls.rule(), self.calls.service()) {
            name = format!("Service {service}{}", port.map(|port| format!(":{port}")).unwrap_or_default());
            record.label = format!("{fault} on {name}");
            record.pods = service_backends(objects, service, port).into_iter().flatten().map(|pod| pod.name).collect();
            effect = CallEffect::Http { delay: fault.delay, replies_only: fault.replies_only };
            record.seed = Some(self.seed);
        } else if let Rule::Dns(fault) = self.calls.rule() {
            let names = if fault.names.is_empty() { "all names".to_owned() } else { fault.names.join(", ") };
            name = format!("DNS for {names}");
            record.label = format!("DNS {} for {names}", fault.answer);
            record.pods = self.calls.pods(objects).iter().map(|caller| caller.pod.to_string()).collect();
        }
        record.label += &self.calls.label_suffix();
        record.dependency = Some(DependencyRecord { name, effect, spares_pods: true, ..DependencyRecord::default() });
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        cx.callers.lock().start(cx, &self.calls, self.seed);
        Ok(())
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        cx.callers.lock().lapses(cx, &self.calls)
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let coverage = cx.callers.lock().coverage(cx, &self.calls);
        let blocks_probes = cx.others.iter().any(|other| *other.action == Action::PartitionPod);
        Ok(match (coverage.failures.first(), coverage.applied) {
            (Some((caller, error)), _) if !blocks_probes => Observation::NotYet(format!("{caller}: {error}")),
            (_, 0) if cx.others.is_empty() => Observation::NotYet("no caller is running".to_owned()),
            (_, 0) => Observation::Masked("other faults have stopped or isolated its callers".to_owned()),
            (_, count) => Observation::Seen(format!("a probe of each caller was intercepted (callers: {count})")),
        })
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.tally = cx.callers.lock().stop(cx, &self.calls);
        Ok(())
    }

    /// The probes ignore the path and the names, so their proof would hide a wrong one.
    fn conclude(&self, record: &mut FaultRecord) {
        self.tally.add_to(record);
        if let Some(dependency) = &mut record.dependency {
            dependency.contacts = self.tally.contacts(Contact::with_proxy);
        }
        let (total, label) = (self.tally.total(), &record.label);
        if self.tally.resets > 0 {
            record.notes.push(format!("Open connections that were reset for \"{label}\": {}.", self.tally.resets));
        }
        if total.affected > 0 {
            let calls = if self.is_dns() { "queries" } else { "requests" };
            record.effect = Proof::Proven(format!("it affected {} of {} matching {calls}", total.affected, total.sent));
            if total.opaque + self.tally.earlier_opaque > 0 {
                record.notes.push(format!("\"{label}\" did not affect connections with TLS or another protocol."));
            }
        } else if !self.required {
            record.notes.push(format!("\"{label}\" had no effect: {}.", self.why_unaffected(total)));
            record.dependency.iter_mut().for_each(|dependency| dependency.untested = true);
        } else if !matches!(record.effect, Proof::Masked(_)) {
            record.effect = Proof::Failed(self.why_unaffected(total));
        }
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Ok(match cx.callers.lock().coverage(cx, &self.calls).failures.first() {
            Some((caller, error)) => Observation::NotYet(format!("{caller}: {error}")),
            None if self.is_dns() => Observation::Seen("the callers' queries are no longer intercepted".to_owned()),
            None => Observation::Seen("the proxies have removed the rule and hold no request".to_owned()),
        })
    }
}
