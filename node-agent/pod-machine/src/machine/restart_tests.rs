//! Container restart policies and rules, on a node that answers at once.
#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;

use serde_json::json;
use trellis_model::restart::Rules;

use super::tests::{at, attached, exit, exited, plan, ready, reason, started};
use super::*;
use crate::event::StopKind;
use crate::plan::RestartPolicy::{self, Always, Never, OnFailure};

const NONE: [&str; 0] = [];

pub(super) fn rule(action: &str, operator: &str, code: i32) -> Rules {
    let rule = json!({"action": action, "exitCodes": {"operator": operator, "values": [code]}});
    let container = json!({"name": "c", "restartPolicy": "Never", "restartPolicyRules": [rule]});
    Rules::of(&serde_json::from_value(container).unwrap())
}

/// Its containers ignore SIGTERM.
struct Node {
    machine: Machine,
    shim: ShimReport,
    secs: f64,
    /// The agent restarts between any two steps of the test.
    crashes: bool,
}

impl Node {
    fn new(plan: PodPlan) -> Self {
        let mut node =
            Self { machine: Machine::new(plan, at(0.0)), shim: ShimReport::default(), secs: 0.0, crashes: false };
        node.tell(Event::Tick);
        node
    }

    /// Returns the containers that started, in order.
    fn tell(&mut self, event: Event) -> Vec<String> {
        let (mut events, mut starts) = (VecDeque::from([event]), Vec::new());
        while let Some(event) = events.pop_front() {
            for effect in self.machine.on_event(event, at(self.secs)) {
                events.push_back(match effect {
                    Effect::PrepareVolumes => Event::VolumesReady,
                    Effect::CreateSandbox => Event::SandboxCreated,
                    Effect::AttachNetwork => attached(),
                    Effect::DetachNetwork => Event::NetworkDetached,
                    Effect::Cleanup { .. } => Event::CleanedUp,
                    Effect::EnsureImage { container } => ready(&container),
                    Effect::Start { container: name, attempt } => {
                        let (event, id) = (started(&name, attempt, self.secs), format!("{name}-{attempt}"));
                        starts.push(id.clone());
                        let started = Some(at(self.secs).wall);
                        self.shim.containers.push(ShimContainer { name, attempt, id, started, exit: None });
                        event
                    }
                    Effect::Stop { container, kind: StopKind::Kill, .. } => self.end(&container, 137),
                    Effect::Stop { container, attempt, .. } => Event::Asked { container, attempt },
                    _ => continue,
                });
            }
        }
        starts
    }

    fn end(&mut self, name: &str, code: i32) -> Event {
        let run = self.shim.containers.iter_mut().rfind(|c| c.name == name).unwrap();
        assert_eq!(run.exit.replace(exit(code, self.secs)), None, "{name} is not running");
        exited(name, run.attempt, code, self.secs)
    }

    fn exit(&mut self, name: &str, code: i32) -> Vec<String> {
        let event = self.end(name, code);
        if self.crashes { self.restart_agent(&[]) } else { self.tell(event) }
    }

    fn wait(&mut self, secs: f64) -> Vec<String> {
        self.secs += secs;
        let is_due = self.machine.next_deadline().is_some_and(|deadline| deadline <= at(self.secs).mono);
        match (self.crashes, is_due) {
            (true, _) => self.restart_agent(&[]),
            (false, true) => self.tell(Event::Tick),
            (false, false) => Vec::new(),
        }
    }

    fn restart_agent(&mut self, lost_fields: &[&str]) -> Vec<String> {
        let mut saved = serde_json::to_value(self.machine.snapshot().unwrap()).unwrap();
        saved.as_object_mut().unwrap().retain(|field, _| !lost_fields.contains(&field.as_str()));
        let saved = serde_json::from_value(saved).unwrap();
        self.machine = Machine::recover(self.machine.plan.clone(), &saved, Some(&self.shim), at(self.secs));
        self.tell(Event::Tick)
    }

    fn conditions(&self) -> [bool; 3] {
        [ALL_RESTARTING, "Initialized", "Ready"].map(|kind| self.machine.conditions[kind].status)
    }
}

/// The container `c` also restarts after the exit code 42.
fn with_own_policy(role: Role, of_pod: RestartPolicy, own: RestartPolicy) -> PodPlan {
    let roles = [("c", role), ("a", Role::Main)];
    let mut plan = plan(of_pod, if role == Role::Main { &roles[..1] } else { &roles[..] });
    (plan.containers[0].restart, plan.containers[0].restart_rules) = (Some(own), rule("Restart", "In", 42));
    plan
}

/// A Job's Pod in which any failure, even a kill, matches a rule to restart all containers.
fn job(crashes: bool) -> Node {
    let mut plan = plan(Never, &[("s", Role::Sidecar), ("i", Role::Init), ("a", Role::Main), ("b", Role::Main)]);
    plan.containers.iter_mut().for_each(|c| c.restart_rules = rule("RestartAllContainers", "NotIn", 0));
    Node { crashes, ..Node::new(plan) }
}

#[test]
fn a_fenced_container_restarts_if_its_pod_would() {
    for (of_pod, code, next) in [(Always, 137, "c-1"), (Always, 1, ""), (Never, 137, "")] {
        let mut node = Node::new(with_own_policy(Role::Main, of_pod, Never));
        node.machine.fenceable = true;
        node.wait(10.0);
        assert_eq!(node.exit("c", code).concat(), next, "{of_pod:?}, {code}");
    }
}

#[test]
fn rules_come_before_the_containers_policy_and_that_before_the_pods() {
    for (role, of_pod, own, code, next, phase) in [
        (Role::Main, Always, Never, 1, "", Phase::Failed),
        (Role::Main, Always, OnFailure, 0, "", Phase::Succeeded),
        (Role::Main, Never, OnFailure, 1, "c-1", Phase::Running),
        (Role::Main, Never, Always, 0, "c-1", Phase::Running),
        (Role::Main, Never, Never, 42, "c-1", Phase::Running),
        (Role::Init, Always, Never, 1, "", Phase::Failed),
        (Role::Init, Never, OnFailure, 1, "c-1", Phase::Pending),
        (Role::Init, Never, Never, 42, "c-1", Phase::Pending),
        (Role::Init, Never, OnFailure, 0, "a-0", Phase::Running),
    ] {
        let mut node = Node::new(with_own_policy(role, of_pod, own));
        let starts = node.exit("c", code).concat();
        assert_eq!((&*starts, node.machine.phase()), (next, phase), "{role:?} {of_pod:?} {own:?} {code}");
    }
}

#[test]
fn a_rule_restarts_with_backoff() {
    let mut node = Node::new(with_own_policy(Role::Main, Never, Never));
    node.exit("c", 42);
    assert_eq!(node.exit("c", 42), NONE);
    assert_eq!(node.wait(10.0), ["c-2"]);
}

#[test]
fn the_containers_policy_decides_after_a_lost_sandbox() {
    for role in [Role::Main, Role::Init] {
        assert_eq!(Node::new(with_own_policy(role, Never, OnFailure)).tell(Event::SandboxLost), ["c-1"]);
        let mut once = Node::new(with_own_policy(role, Always, Never));
        assert_eq!(once.tell(Event::SandboxLost), NONE);
        assert_eq!(once.machine.phase(), Phase::Failed);
    }
}

#[test]
fn a_pod_that_an_earlier_agent_started_follows_its_containers_policy() {
    let mut node = Node::new(with_own_policy(Role::Main, Always, Never));
    node.restart_agent(&["level_4_rules", "level_5_rules"]);
    assert_eq!(node.exit("c", 1), NONE);
}

#[test]
fn the_saved_state_tells_an_agent_of_0_9_that_a_pod_has_the_current_rules() {
    let node = Node::new(with_own_policy(Role::Main, Always, Never));
    let saved = serde_json::to_value(node.machine.snapshot().unwrap()).unwrap();
    for field in ["level_4_rules", "level_5_rules", "level_6_rules"] {
        assert_eq!(saved[field], true, "{field}");
    }
}

#[test]
fn an_agent_remembers_that_a_pod_predates_level_6() {
    let mut node = Node::new(with_own_policy(Role::Main, Always, Never));
    node.restart_agent(&[]);
    assert!(!node.machine.predates_level_6);
    node.restart_agent(&["level_6_rules"]);
    node.restart_agent(&[]);
    assert!(node.machine.predates_level_6);
}

#[test]
fn all_containers_restart_once_and_in_order() {
    for (source, crashes) in [("a", false), ("a", true), ("s", false), ("s", true)] {
        let mut node = job(crashes);
        assert_eq!(node.exit("i", 0), ["a-0", "b-0"]);
        assert_eq!(node.exit("b", 0), NONE);
        assert_eq!(node.exit(source, 42), NONE);
        assert_eq!(node.wait(1.0), NONE);
        assert_eq!((node.conditions(), node.machine.phase()), ([true, true, false], Phase::Running));
        assert_eq!(node.wait(1.0), ["s-1", "i-1"]);
        assert_eq!((node.conditions(), node.machine.phase()), ([false, true, false], Phase::Pending));
        assert_eq!(node.exit("i", 0), ["a-1", "b-1"]);
        assert_eq!(node.wait(60.0), NONE);
        assert_eq!(node.conditions(), [false, true, true]);
        for name in ["s", "a"] {
            let last = node.machine.find(name).unwrap().last.as_ref().unwrap();
            let expected = if name == source { (42, "Error") } else { (137, "RestartingAllContainers") };
            assert_eq!((last.exit.code, last.reason.as_str()), expected);
        }

        // The sidecar is killed when the work is done, which restarts nothing.
        assert_eq!([node.exit("a", 0), node.exit("b", 0), node.wait(60.0), node.wait(60.0)].concat(), NONE);
        assert!(node.machine.is_kept() && node.machine.phase() == Phase::Succeeded);
    }
}

#[test]
fn repeated_restarts_of_all_containers_back_off() {
    for crashes in [false, true] {
        let mut node = job(crashes);
        node.exit("i", 1);
        assert_eq!(node.wait(2.0), ["s-1", "i-1"]);
        for delay in [10.0, 20.0, 40.0] {
            assert_eq!([node.exit("i", 1), node.wait(2.0), node.wait(delay - 3.0)].concat(), NONE);
            assert_eq!(reason(&node.machine, "i"), "CrashLoopBackOff");
            assert_eq!(node.wait(1.0).len(), 2);
        }
        assert_eq!(node.conditions(), [false; 3]);
        node.wait(600.0);
        node.exit("i", 1);
        assert_eq!(node.wait(2.0), ["s-5", "i-5"]);
    }
}

#[test]
fn a_restart_of_all_containers_survives_a_lost_sandbox_but_not_a_deletion() {
    let delete = Event::Delete { grace: Duration::from_secs(30) };
    for (event, expected) in [(Event::SandboxLost, "s-1 i-1"), (delete, "")] {
        let mut node = job(false);
        node.exit("i", 0);
        node.exit("a", 1);
        assert_eq!([node.tell(event), node.wait(60.0)].concat().join(" "), expected);
    }
}
