//! Who comes first and who last: the postStart hook before probes, sidecars after the others, and the
//! Pod's end after them all.
#![allow(clippy::unwrap_used, missing_docs)]
use super::{
    tests::{acts, ask, at, attached, exit, exited, image, plan, ready, start, started, up},
    *,
};
use crate::{
    event::{ProbeKind, StopKind},
    plan::RestartPolicy,
    status,
};
use k8s_openapi::api::core::v1::Pod;

/// All of them run, from time 0 on.
fn run(plan: PodPlan) -> Machine {
    let names: Vec<String> = plan.containers.iter().map(|c| c.name.clone()).collect();
    let (mut m, _) = up(plan);
    for name in names {
        m.on_event(ready(&name), at(0.0));
        m.on_event(started(&name, 0, 0.0), at(0.0));
    }
    m
}

fn kill(container: &str) -> Effect {
    Effect::Stop { container: container.into(), attempt: 0, kind: StopKind::Kill }
}

/// The phase that the API is told, and why.
fn told(m: &Machine, pod: &Pod) -> (String, Option<String>) {
    let status = status::build(m, pod, &["172.30.0.1"]);
    assert_eq!(status.reason.is_some(), status.message.is_some());
    (status.phase.unwrap(), status.reason)
}

#[test]
fn the_end_is_told_when_nothing_runs_any_more() {
    let (pod, word) = (Pod::default(), |phase: &str| (phase.to_owned(), None));
    let mut m = run(plan(RestartPolicy::Never, &[("s", Role::Sidecar), ("a", Role::Main)]));
    m.on_event(exited("a", 0, 0, 1.0), at(1.0));
    assert_eq!((m.phase(), told(&m, &pod)), (Phase::Succeeded, word("Running")), "the sidecar runs");
    let told_before = serde_json::from_value(serde_json::json!({"status": {"phase": "Succeeded"}})).unwrap();
    assert_eq!(told(&m, &told_before), word("Succeeded"), "what was told is not taken back");
    // The agent is killed, and the sidecar ends meanwhile.
    let (name, id, since) = ("s".to_owned(), "s-0".to_owned(), Some(at(0.0).wall));
    let ended = ShimContainer { name, attempt: 0, id, started: since, exit: Some(exit(0, 2.0)) };
    let shim = ShimReport { containers: vec![ended], dead: false };
    let mut again = Machine::recover(m.plan.clone(), m.snapshot().unwrap(), Some(&shim), at(3.0));
    for (m, last) in [(&mut m, exited("s", 0, 143, 2.0)), (&mut again, Event::Tick)] {
        assert!(m.on_event(last, at(3.0)).contains(&Effect::ReportStatus));
        assert_eq!(told(m, &pod), word("Succeeded"));
    }
    for (role, meanwhile) in [(Role::Main, "Running"), (Role::Init, "Pending")] {
        let mut late = plan(RestartPolicy::Always, &[("a", role), ("b", Role::Main)]);
        late.active_deadline = Some(Duration::from_secs(60));
        let (mut m, _) = up(late);
        m.on_event(ready("a"), at(0.0));
        m.on_event(started("a", 0, 0.0), at(0.0));
        assert_eq!(acts(m.on_event(Event::Tick, at(60.0))), [ask("a", 0, 30)]);
        assert_eq!((m.phase(), told(&m, &pod)), (Phase::Failed, word(meanwhile)));
        assert!(m.on_event(exited("a", 0, 0, 61.0), at(61.0)).contains(&Effect::ReportStatus));
        assert_eq!(told(&m, &pod), ("Failed".to_owned(), Some("DeadlineExceeded".to_owned())));
    }
}

#[test]
fn sidecars_end_in_reverse_order_and_have_a_moment_when_the_time_is_over() {
    let roles = [("s", Role::Sidecar), ("t", Role::Sidecar), ("a", Role::Main)];
    let deleted = || {
        let mut m = run(plan(RestartPolicy::Always, &roles));
        assert_eq!(acts(m.on_event(Event::Delete { grace: Duration::from_secs(30) }, at(0.0))), [ask("a", 0, 30)]);
        m
    };
    let mut m = deleted();
    assert_eq!(acts(m.on_event(exited("a", 0, 0, 10.0), at(10.0))), [ask("t", 0, 20)]);
    assert_eq!(acts(m.on_event(exited("t", 0, 0, 20.0), at(20.0))), [ask("s", 0, 10)]);
    m.on_event(Event::Asked { container: "s".into(), attempt: 0 }, at(20.0));
    assert_eq!(acts(m.on_event(Event::Tick, at(30.0))), [kill("s")], "no more time than there is");

    let mut m = deleted();
    assert_eq!(acts(m.on_event(Event::Tick, at(30.0))), [kill("a"), ask("s", 0, 0), ask("t", 0, 0)]);
    for c in ["s", "t"] {
        assert_eq!(acts(m.on_event(Event::Asked { container: c.into(), attempt: 0 }, at(30.0))), []);
    }
    assert_eq!(m.next_deadline(), Some(Duration::from_secs(32)));
    assert_eq!(acts(m.on_event(Event::Tick, at(32.0))), [kill("s"), kill("t")]);
}

/// "a" has been started and has a postStart hook.
fn hooked(policy: RestartPolicy, change: fn(&mut PodPlan)) -> Machine {
    let mut p = plan(policy, &[("a", Role::Main)]);
    p.containers[0].post_start = true;
    change(&mut p);
    let (mut m, _) = up(p);
    m.on_event(ready("a"), at(0.0));
    let hook = Effect::PostStart { container: "a".into(), attempt: 0 };
    assert_eq!(acts(m.on_event(started("a", 0, 0.0), at(0.0))), [hook], "and no probe");
    assert!(!m.containers[0].started && !m.conditions["Ready"].status);
    m
}

fn over(ok: bool) -> Event {
    Event::Hooked { container: "a".into(), attempt: 0, ok }
}

#[test]
fn a_container_has_started_when_its_hook_is_over() {
    let mut m = hooked(RestartPolicy::Always, |_| {});
    assert_eq!(acts(m.on_event(over(true), at(5.0))), []);
    assert!(m.conditions["Ready"].status);

    let probe = |kind| Effect::StartProbe { container: "a".into(), attempt: 0, kind };
    let mut m = hooked(RestartPolicy::Always, |p| p.containers[0].readiness_probe = true);
    assert_eq!(acts(m.on_event(over(true), at(5.0))), [probe(ProbeKind::Readiness)]);
    let mut m = hooked(RestartPolicy::Always, |p| p.containers[0].startup_probe = true);
    assert_eq!(acts(m.on_event(over(true), at(5.0))), [probe(ProbeKind::Startup)]);
    assert!(!m.containers[0].started);

    // What comes after a sidecar waits for it.
    let mut m = hooked(RestartPolicy::Always, |p| {
        p.containers[0].role = Role::Sidecar;
        p.containers.push(plan(p.restart, &[("b", Role::Main)]).containers.remove(0));
    });
    assert_eq!(acts(m.on_event(over(true), at(5.0))), [image("b")]);

    // Nobody tells the next agent of the hook's end, and it does not wait for that.
    let m = hooked(RestartPolicy::Always, |_| {});
    let (name, id, since) = ("a".to_owned(), "a-0".to_owned(), Some(at(0.0).wall));
    let runs = ShimContainer { name, attempt: 0, id, started: since, exit: None };
    let shim = ShimReport { containers: vec![runs], dead: false };
    let mut again = Machine::recover(m.plan.clone(), m.snapshot().unwrap(), Some(&shim), at(3.0));
    assert_eq!(acts(again.on_event(Event::Tick, at(3.0))), [Effect::PrepareVolumes, Effect::AttachNetwork]);
    again.on_event(attached(), at(3.0));
    assert!(again.conditions["Ready"].status);
}

#[test]
fn a_container_whose_hook_fails_is_asked_to_stop() {
    let mut m = hooked(RestartPolicy::Always, |_| {});
    assert_eq!(acts(m.on_event(over(false), at(5.0))), [ask("a", 0, 30)]);
    assert!(!m.conditions["Ready"].status);
    assert_eq!(acts(m.on_event(exited("a", 0, 143, 6.0), at(6.0))), [image("a")]);
    assert_eq!(acts(m.on_event(ready("a"), at(6.0))), [start("a", 1)]);
    m.on_event(started("a", 1, 6.0), at(6.0));
    assert_eq!(acts(m.on_event(over(false), at(7.0))), [], "of the run before");

    // One that had done its work took the hook with it: it is not run once more.
    let mut m = hooked(RestartPolicy::OnFailure, |_| {});
    m.on_event(over(false), at(5.0));
    assert_eq!(acts(m.on_event(exited("a", 0, 0, 5.0), at(5.0))), [Effect::DetachNetwork]);
    assert_eq!(m.phase(), Phase::Succeeded);

    let mut m = hooked(RestartPolicy::Always, |_| {});
    m.on_event(Event::Delete { grace: Duration::from_secs(30) }, at(1.0));
    for ok in [true, false] {
        assert_eq!(acts(m.on_event(over(ok), at(2.0))), [], "it is being stopped already");
    }
}
