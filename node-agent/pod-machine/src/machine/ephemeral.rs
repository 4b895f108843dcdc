//! Ephemeral containers: added to a Pod that exists, and started at most once.
use super::{
    super::plan::{PodPlan, Role},
    Machine, Record, State,
    advance::unknown_end,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

impl Machine {
    /// Adds the ephemeral containers of `plan` that are new.
    pub(super) fn add_ephemeral(&mut self, plan: &PodPlan) {
        for new in plan.containers.iter().filter(|c| c.role == Role::Ephemeral) {
            if self.find(&new.name).is_none() {
                self.containers.push(Record::new(new.clone()));
            }
        }
    }

    /// Marks as ended the ephemeral containers that have run according to the Pod's status, but that the saved state
    /// does not know of: a power cut can lose it.
    pub fn seed_ephemeral(&mut self, pod: &Pod, now: Timestamp) {
        for status in pod.status.iter().flat_map(|s| s.ephemeral_container_statuses.iter().flatten()) {
            let Some(state) = status.state.as_ref().filter(|s| s.running.is_some() || s.terminated.is_some()) else {
                continue;
            };
            let Some(c) = self.find(&status.name).filter(|c| c.next == 0) else { continue };
            let mut ended = unknown_end(String::new(), None, now);
            if let Some(known) = &state.terminated {
                ended.reason = known.reason.clone().unwrap_or_default();
                ended.exit.message = known.message.clone().unwrap_or_default();
                (ended.exit.code, ended.exit.signal) = (known.exit_code, known.signal);
                ended.exit.started = known.started_at.as_ref().map(|time| time.0);
                ended.exit.finished = known.finished_at.as_ref().map_or(now, |time| time.0);
            }
            (c.next, c.state) = (1, State::Ended(ended));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::{acts, ask, at, attached, exited, image, plan, ready, running, start, started, up};
    use super::*;
    use crate::{event::Event, machine::Phase, plan::RestartPolicy, status};
    use serde_json::json;

    fn debugged(policy: RestartPolicy) -> Machine {
        let mut m = running(policy);
        let plan = plan(policy, &[("a", Role::Main), ("debug", Role::Ephemeral)]);
        assert_eq!(acts(m.on_event(Event::Updated(plan), at(1.0))), [image("debug")]);
        assert!(m.conditions["Ready"].status);
        assert_eq!(acts(m.on_event(ready("debug"), at(1.0))), [start("debug", 0)]);
        m.on_event(started("debug", 0, 1.0), at(1.0));
        m
    }

    #[test]
    fn it_runs_once_even_across_a_reboot_that_loses_the_state() {
        let mut m = debugged(RestartPolicy::Always);
        assert_eq!(acts(m.on_event(exited("debug", 0, 3, 2.0), at(2.0))), []);
        assert!(m.conditions["Ready"].status);
        let reported = status::build(&m, &Pod::default(), &["172.30.0.1"]);
        assert_eq!(reported.init_container_statuses, None);
        let pod = Pod { status: Some(reported), ..Pod::default() };

        let mut fresh = Machine::new(m.plan.clone(), at(3.0));
        fresh.seed_ephemeral(&pod, at(3.0).wall);
        for event in [Event::Tick, Event::VolumesReady, Event::SandboxCreated] {
            fresh.on_event(event, at(3.0));
        }
        assert_eq!(acts(fresh.on_event(attached(), at(3.0))), [image("a")]);
        let recovered = Machine::recover(m.plan.clone(), m.snapshot().unwrap(), None, at(3.0));
        for m in [fresh, recovered] {
            let statuses = status::build(&m, &pod, &["172.30.0.1"]).ephemeral_container_statuses.unwrap();
            assert_eq!(statuses[0].state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code, 3);
        }
    }

    #[test]
    fn it_is_stopped_when_the_pod_finishes_and_does_not_fail_it() {
        let mut m = debugged(RestartPolicy::Never);
        assert_eq!(acts(m.on_event(exited("a", 0, 0, 2.0), at(2.0))), [ask("debug", 0, 30)]);
        m.on_event(exited("debug", 0, 143, 3.0), at(3.0));
        assert_eq!(m.phase(), Phase::Succeeded);
    }

    #[test]
    fn it_does_not_wait_for_init_containers() {
        let roles = [("i", Role::Init), ("a", Role::Main), ("debug", Role::Ephemeral)];
        assert_eq!(up(plan(RestartPolicy::Always, &roles)).1, [image("debug"), image("i")]);
    }

    #[test]
    fn ready_follows_the_readiness_gates() {
        let mut m = running(RestartPolicy::Always);
        let gate = |status: &str| json!([{"type": "example.com/lb", "status": status}]);
        for (conditions, is_ready) in [(json!([]), false), (gate("True"), true), (gate("False"), false)] {
            let spec = json!({"containers": [], "readinessGates": [{"conditionType": "example.com/lb"}]});
            let pod = serde_json::from_value(json!({"spec": spec, "status": {"conditions": conditions}})).unwrap();
            m.unmet_gates = status::unmet_readiness_gates(&pod);
            m.on_event(Event::Tick, at(1.0));
            let ready = &m.conditions["Ready"];
            assert_eq!((ready.status, ready.reason == "ReadinessGatesNotReady"), (is_ready, !is_ready));
            assert!(m.conditions["ContainersReady"].status);
        }
    }
}
