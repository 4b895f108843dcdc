//! What an agent that was killed, or away, makes up for when it is back.
#![allow(clippy::unwrap_used, missing_docs)]
use super::{
    tests::{acts, ask, at, attached, cleanup, exit, exited, image, plan, ready, running, start, started, up},
    *,
};
use crate::{
    event::{Exit, StopKind},
    plan::RestartPolicy,
    status,
};
use k8s_openapi::api::core::v1::Pod;

/// The state as the next agent reads it.
fn saved(m: &Machine) -> Persisted {
    serde_json::from_str(&serde_json::to_string(m.snapshot().unwrap()).unwrap()).unwrap()
}

/// A living shim with the first run of "a".
fn shim(exit: Option<Exit>) -> ShimReport {
    let (name, id, started) = ("a".to_owned(), "a-0".to_owned(), Some(at(0.0).wall));
    ShimReport { containers: vec![ShimContainer { name, attempt: 0, id, started, exit }], dead: false }
}

#[test]
fn a_changed_image_restarts_its_container_whenever_the_agent_was_killed() {
    let m = running(RestartPolicy::Never);
    let mut newer = m.plan.clone();
    newer.containers[0].image = "new".into();
    let mut told = m.clone();
    assert_eq!(acts(told.on_event(Event::Updated(newer.clone()), at(1.0))), [ask("a", 0, 30)]);
    let mut from_before = saved(&told);
    from_before.forget_begun_with();
    for (when, saved) in [
        ("before it had heard of the change", saved(&m)),
        ("after it had written it down, before the signal", saved(&told)),
        ("the same, by another release", from_before),
    ] {
        let mut again = Machine::recover(newer.clone(), &saved, Some(&shim(None)), at(2.0));
        let begun = [ask("a", 0, 30), Effect::PrepareVolumes, Effect::AttachNetwork];
        assert_eq!(acts(again.on_event(Event::Tick, at(2.0))), begun, "{when}");
        assert_eq!(acts(again.on_event(Event::VolumesReady, at(2.0))), [], "asked once, {when}");
        again.on_event(attached(), at(2.0));
        assert_eq!(acts(again.on_event(exited("a", 0, 0, 3.0), at(3.0))), [image("a")], "{when}");
        assert_eq!(acts(again.on_event(ready("a"), at(3.0))), [start("a", 1)]);
        assert_eq!(acts(again.on_event(started("a", 1, 3.0), at(3.0))), [], "it has what it should, {when}");
    }
    // One that has the image it should is left alone, also where nothing is known of its image.
    let mut from_before = self::saved(&m);
    from_before.forget_begun_with();
    for saved in [self::saved(&m), from_before] {
        let mut again = Machine::recover(m.plan.clone(), &saved, Some(&shim(None)), at(2.0));
        assert_eq!(acts(again.on_event(Event::Tick, at(2.0))), [Effect::PrepareVolumes, Effect::AttachNetwork]);
    }
    // One that had ended before anybody looked has done its work.
    let mut over = Machine::recover(newer, &saved(&m), Some(&shim(Some(exit(0, 1.0)))), at(2.0));
    assert_eq!(
        (acts(over.on_event(Event::Tick, at(2.0))), over.phase()),
        (vec![Effect::DetachNetwork], Phase::Succeeded)
    );
}

#[test]
fn a_container_whose_image_changes_while_it_starts_is_asked_once_it_runs() {
    let (mut m, _) = tests::up(tests::plan(RestartPolicy::Always, &[("a", Role::Main)]));
    m.on_event(ready("a"), at(0.0));
    let mut newer = m.plan.clone();
    newer.containers[0].image = "new".into();
    assert_eq!(acts(m.on_event(Event::Updated(newer), at(1.0))), [], "there is nothing to signal yet");
    assert_eq!(acts(m.on_event(started("a", 0, 2.0), at(2.0))), [ask("a", 0, 30)]);
}

#[test]
fn a_deletion_goes_on_where_the_last_agent_left_it() {
    let deleted = || {
        let (mut m, _) = tests::up(tests::plan(RestartPolicy::Always, &[("b", Role::Main), ("a", Role::Main)]));
        for c in ["b", "a"] {
            m.on_event(ready(c), at(0.0));
            m.on_event(started(c, 0, 0.0), at(0.0));
        }
        let grace = Duration::from_secs(30);
        assert_eq!(acts(m.on_event(Event::Delete { grace }, at(1.0))), [ask("b", 0, 30), ask("a", 0, 30)]);
        // Written down, so the shim is told to forget it.
        m.on_event(exited("b", 0, 3, 2.0), at(2.0));
        m
    };
    let code = |m: &Machine| match &m.containers[0].state {
        State::Ended(e) => e.exit.code,
        other => panic!("{other:?}"),
    };
    let kill = [Effect::Stop { container: "a".into(), attempt: 0, kind: StopKind::Kill }];
    let mut m = deleted();
    m.on_event(Event::Asked { container: "a".into(), attempt: 0 }, at(3.0));
    let mut again = Machine::recover(m.plan.clone(), &saved(&m), Some(&shim(None)), at(20.0));
    assert_eq!(acts(again.on_event(Event::Tick, at(20.0))), [], "nothing starts, no hook runs twice");
    assert_eq!((code(&again), again.next_deadline()), (3, Some(Duration::from_secs(31))));
    assert_eq!(acts(again.on_event(Event::Delete { grace: Duration::from_secs(30) }, at(21.0))), []);
    assert_eq!(acts(again.on_event(Event::Tick, at(31.0))), kill, "its time is not given anew");
    assert_eq!(acts(again.on_event(exited("a", 0, 137, 31.1), at(31.1))), [Effect::DetachNetwork]);

    // One that has not had its signal gets it, with what is left of the time, or a moment.
    let m = deleted();
    for (back, left) in [(20.0, 11), (100.0, 2)] {
        let mut again = Machine::recover(m.plan.clone(), &saved(&m), Some(&shim(None)), at(back));
        assert_eq!(acts(again.on_event(Event::Tick, at(back))), [ask("a", 0, left)]);
    }

    // The machine was rebooted, and no control plane says that the Pod is deleted.
    let mut again = Machine::recover(m.plan.clone(), &saved(&m), None, at(0.5));
    assert_eq!(acts(again.on_event(Event::Tick, at(0.5))), [Effect::DetachNetwork]);
    assert_eq!(acts(again.on_event(Event::NetworkDetached, at(0.5))), [cleanup(false)]);
    assert_eq!(code(&again), 3);
}

#[test]
fn init_containers_run_in_a_new_sandbox_whenever_the_agent_was_killed() {
    let (mut m, _) = tests::up(tests::plan(RestartPolicy::Always, &[("i", Role::Init), ("a", Role::Main)]));
    for event in [ready("i"), started("i", 0, 0.0), exited("i", 0, 0, 1.0), ready("a"), started("a", 0, 1.0)] {
        m.on_event(event, at(1.0));
    }
    for event in [Event::SandboxLost, Event::NetworkDetached] {
        m.on_event(event.clone(), at(2.0));
        let mut again = Machine::recover(m.plan.clone(), &saved(&m), None, at(3.0));
        assert_eq!(acts(again.on_event(Event::Tick, at(3.0))), [Effect::DetachNetwork], "killed after {event:?}");
        for next in [Event::NetworkDetached, Event::CleanedUp, Event::VolumesReady, Event::SandboxCreated] {
            again.on_event(next, at(3.0));
        }
        assert_eq!(acts(again.on_event(attached(), at(3.0))), [image("i")], "killed after {event:?}");
    }
}

#[test]
fn a_finished_pod_is_cleaned_up_though_the_agent_was_killed_meanwhile() {
    let shown = |m: &Machine| {
        let ip = status::build(m, &Pod::default(), &["172.30.0.1"]).pod_ip;
        (m.is_kept(), m.phase(), ip.as_deref() == Some("10.244.1.7"))
    };
    let mut m = running(RestartPolicy::Never);
    assert_eq!(acts(m.on_event(exited("a", 0, 0, 1.0), at(1.0))), [Effect::DetachNetwork]);
    let detaching = saved(&m);
    assert_eq!(acts(m.on_event(Event::NetworkDetached, at(1.0))), [cleanup(true)]);
    for (saved, first) in [(detaching, Effect::DetachNetwork), (saved(&m), cleanup(true))] {
        let mut again = Machine::recover(m.plan.clone(), &saved, None, at(2.0));
        let as_before = (true, Phase::Succeeded, true);
        assert_eq!(shown(&again), as_before);
        assert_eq!(acts(again.on_event(Event::Tick, at(2.0))), std::slice::from_ref(&first));
        if first == Effect::DetachNetwork {
            assert_eq!(acts(again.on_event(Event::NetworkDetached, at(2.0))), [cleanup(true)]);
        }
        assert_eq!(shown(&again), as_before);
        let mut deleted = again.clone();
        assert_eq!(acts(again.on_event(Event::CleanedUp, at(2.0))), []);
        assert_eq!((shown(&again), again.next_deadline()), (as_before, None));
        // Deleted meanwhile, its logs go after the rest.
        assert_eq!(acts(deleted.on_event(Event::Delete { grace: Duration::ZERO }, at(2.0))), []);
        assert_eq!(acts(deleted.on_event(Event::CleanedUp, at(2.0))), [cleanup(false)]);
    }
}

#[test]
fn nothing_is_written_of_a_pod_whose_files_go() {
    let mut m = running(RestartPolicy::Always);
    let mut writes = |event| m.on_event(event, at(1.0)).contains(&Effect::Persist { sync: false });
    assert!(writes(Event::Delete { grace: Duration::from_secs(30) }) && writes(exited("a", 0, 0, 1.0)));
    assert!(writes(Event::NetworkDetached), "before the cleanup that follows");
    let busy = Event::TeardownFailed { message: "busy".into() };
    for event in [busy, Event::Tick, Event::CleanedUp, Event::ApiDeleted] {
        assert!(!writes(event.clone()), "{event:?}");
    }
}

/// Whether the event's write of the state is synced, or `None` if it writes nothing.
fn syncs(m: &mut Machine, event: Event) -> Option<bool> {
    match m.on_event(event, at(1.0)).first() {
        Some(Effect::Persist { sync }) => Some(*sync),
        _ => None,
    }
}

/// A machine whose main containers "a" and "b" run, and whose starts were not synced.
fn two_running(restart: RestartPolicy) -> Machine {
    let (mut m, _) = up(plan(restart, &[("a", Role::Main), ("b", Role::Main)]));
    for name in ["a", "b"] {
        assert_eq!(syncs(&mut m, ready(name)), Some(false));
        assert_ne!(syncs(&mut m, started(name, 0, 0.0)), Some(true));
    }
    m
}

#[test]
fn an_exit_is_synced_only_if_it_is_final() {
    for (restart, code, is_final) in [
        (RestartPolicy::Never, 0, true),
        (RestartPolicy::Never, 1, true),
        (RestartPolicy::OnFailure, 0, true),
        (RestartPolicy::OnFailure, 1, false),
        (RestartPolicy::Always, 0, false),
    ] {
        let mut m = two_running(restart);
        assert_eq!(syncs(&mut m, exited("a", 0, code, 1.0)), Some(is_final), "{restart:?} {code}");
        assert_eq!(m.phase(), Phase::Running);
    }
}

#[test]
fn a_final_exit_is_synced_once_and_so_is_the_end_of_the_pod() {
    let (mut m, _) = up(plan(RestartPolicy::Never, &[("i", Role::Init), ("a", Role::Main)]));
    m.on_event(ready("i"), at(0.0));
    m.on_event(started("i", 0, 0.0), at(0.0));
    assert_eq!(syncs(&mut m, exited("i", 0, 0, 1.0)), Some(true));
    assert_eq!(syncs(&mut m, ready("a")), Some(false));
    m.on_event(started("a", 0, 1.0), at(1.0));
    assert_eq!(syncs(&mut m, exited("a", 0, 0, 1.0)), Some(true));
    assert_eq!(m.phase(), Phase::Succeeded);
}

#[test]
fn a_final_exit_that_could_not_be_written_is_synced_with_the_next_write() {
    let mut m = two_running(RestartPolicy::Never);
    m.on_event(exited("a", 0, 0, 1.0), at(1.0));
    assert_eq!(syncs(&mut m, Event::Tick), None);
    m.not_saved();
    assert_eq!(syncs(&mut m, Event::Tick), Some(true));
}

#[test]
fn the_exits_of_a_deleted_pod_are_not_synced() {
    let mut m = two_running(RestartPolicy::Never);
    assert_eq!(syncs(&mut m, Event::Delete { grace: Duration::from_secs(30) }), Some(false));
    for name in ["a", "b"] {
        assert_eq!(syncs(&mut m, exited(name, 0, 0, 1.0)), Some(false));
    }
}
