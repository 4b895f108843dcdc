//! Order, timing, status and Events, as a kubelet has them.
#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::tests::{acts, ask, at, exit, exited, image, plan, ready, running, start, started, up};
use super::*;
use crate::event::{Exit, ProbeKind, StopKind};
use crate::plan::RestartPolicy::{Always, Never};
use crate::status;

const TWO: [(&str, Role); 2] = [("a", Role::Main), ("b", Role::Main)];
const MESHED: [(&str, Role); 3] = [("s", Role::Sidecar), ("t", Role::Sidecar), ("a", Role::Main)];

fn launch(m: &mut Machine, names: &[&str]) {
    for name in names {
        m.on_event(ready(name), at(0.0));
        m.on_event(started(name, 0, 0.0), at(0.0));
    }
}

fn delete(secs: u64) -> Event {
    Event::Delete { grace: Duration::from_secs(secs) }
}

fn shown(m: &Machine) -> Value {
    serde_json::to_value(status::build(m, &Pod::default(), &["10.0.0.1"])).unwrap()
}

/// Each container's name and the reason of its state, the init containers first.
fn reasons(m: &Machine) -> String {
    let status = shown(m);
    let lists = [&status["initContainerStatuses"], &status["containerStatuses"]];
    let all = lists.into_iter().filter_map(Value::as_array).flatten().map(|c| {
        let (state, details) = c["state"].as_object().unwrap().iter().next().unwrap();
        format!("{}={}", c["name"].as_str().unwrap(), details["reason"].as_str().unwrap_or(state))
    });
    all.collect::<Vec<_>>().join(" ")
}

fn events(effects: Vec<Effect>) -> Vec<String> {
    let notes =
        effects.into_iter().filter_map(|effect| if let Effect::Note(note) = effect { Some(note) } else { None });
    notes.map(|n| format!("{} {}: {}", if n.warning { "Warning" } else { "Normal" }, n.reason, n.message)).collect()
}

#[test]
fn a_post_start_hook_holds_back_later_containers() {
    for ok in [true, false] {
        let mut plan = plan(Never, &TWO);
        plan.containers[0].post_start = true;
        let (mut m, first) = up(plan);
        assert_eq!(first, [image("a"), image("b")]);
        assert_eq!(acts(m.on_event(ready("b"), at(0.0))), []);
        launch(&mut m, &["a"]);
        assert_eq!((m.phase(), &*reasons(&m)), (Phase::Pending, "a=ContainerCreating b=ContainerCreating"));
        let mut effects = acts(m.on_event(Event::Hooked { container: "a".into(), attempt: 0, ok }, at(1.0)));
        if !ok {
            assert_eq!(effects, [ask("a", 0, 30)]);
            effects = acts(m.on_event(exited("a", 0, 143, 2.0), at(2.0)));
        }
        assert_eq!(effects, [start("b", 0)]);
    }
}

#[test]
fn a_container_that_cannot_start_is_skipped() {
    let no_image = Event::ImageFailed { container: "a".into(), reason: "ErrImagePull".into(), message: String::new() };
    let no_secret =
        Event::ConfigFailed { container: "a".into(), attempt: 0, message: String::new(), retry: Retry::Soon };
    for events in [vec![no_image], vec![ready("a"), no_secret]] {
        let (mut m, _) = up(plan(Always, &TWO));
        m.on_event(ready("b"), at(0.0));
        let last = events.into_iter().map(|event| acts(m.on_event(event, at(0.0)))).collect::<Vec<_>>().pop();
        assert_eq!(last.unwrap(), [start("b", 0)]);
    }
}

#[test]
fn a_sidecars_hook_starts_at_once_and_only_its_signal_waits() {
    let hook = |name: &str| Effect::PreStop { container: name.into(), attempt: 0, grace: Duration::from_secs(30) };
    let ended = |name: &str| Event::PreStopEnded { container: name.into(), attempt: 0 };
    let mut plan = plan(Always, &MESHED);
    plan.containers.iter_mut().for_each(|c| c.pre_stop = true);
    let (mut m, _) = up(plan);
    launch(&mut m, &["s", "t", "a"]);
    assert_eq!(acts(m.on_event(delete(30), at(0.0))), [hook("s"), hook("t"), ask("a", 0, 30)]);

    let mut stuck = m.clone();
    assert_eq!(stuck.next_deadline(), Some(at(30.0).mono));
    assert_eq!(acts(stuck.on_event(Event::Tick, at(30.0))), [ask("s", 0, 0), ask("t", 0, 0)]);

    assert_eq!(acts(m.on_event(ended("s"), at(1.0))), []);
    assert_eq!(acts(m.on_event(exited("a", 0, 0, 2.0), at(2.0))), [], "the hook of t still runs");
    assert_eq!(acts(m.on_event(ended("t"), at(3.0))), [ask("t", 0, 0)]);
    let last = m.on_event(exited("t", 0, 0, 4.0), at(4.0));
    assert_eq!((acts(last.clone()), events(last)), (vec![ask("s", 0, 0)], vec![]));
}

#[test]
fn an_init_container_is_ready_only_when_it_has_succeeded() {
    let (mut m, _) = up(plan(Always, &[("i", Role::Init), ("a", Role::Main)]));
    launch(&mut m, &["i"]);
    assert_eq!(shown(&m)["initContainerStatuses"][0]["ready"], false);
    m.on_event(exited("i", 0, 0, 1.0), at(1.0));
    assert_eq!(shown(&m)["initContainerStatuses"][0]["ready"], true);
}

#[test]
fn a_sidecar_does_not_wait_for_an_init_container_to_stop() {
    let (mut m, _) = up(plan(Always, &[("s", Role::Sidecar), ("i", Role::Init), ("a", Role::Main)]));
    launch(&mut m, &["s", "i"]);
    assert_eq!(acts(m.on_event(delete(30), at(0.0))), [ask("s", 0, 30), ask("i", 0, 30)]);
}

#[test]
fn a_sidecar_that_crashes_later_does_not_hold_up_the_initialization() {
    let (mut m, _) = up(plan(Always, &[("s", Role::Sidecar), ("i", Role::Init), ("a", Role::Main)]));
    launch(&mut m, &["s", "i"]);
    for event in [exited("s", 0, 1, 1.0), ready("s"), started("s", 1, 1.0), exited("s", 1, 1, 1.0)] {
        m.on_event(event, at(1.0));
    }
    assert_eq!(acts(m.on_event(exited("i", 0, 0, 2.0), at(2.0))), [image("a")]);
    assert_eq!(reasons(&m), "s=CrashLoopBackOff i=Completed a=PodInitializing");
}

#[test]
fn without_a_grace_period_the_hook_gets_one_second_and_the_signal_two() {
    for event in [delete(0), Event::Gone] {
        let mut m = running(Always);
        assert_eq!(acts(m.on_event(event, at(0.0))), [ask("a", 0, 1)]);
        assert_eq!(acts(m.on_event(Event::Asked { container: "a".into(), attempt: 0 }, at(0.5))), []);
        assert_eq!(m.next_deadline(), Some(at(2.5).mono));
        let kill = Effect::Stop { container: "a".into(), attempt: 0, kind: StopKind::Kill };
        assert_eq!(acts(m.on_event(Event::Tick, at(2.5))), [kill]);
    }
}

#[test]
fn an_ended_pod_reports_the_containers_that_were_next_as_terminated() {
    let inits = [("i", Role::Init), ("j", Role::Init), ("a", Role::Main)];
    for (roles, finished, expected) in [
        (&TWO[..], &[][..], "a=ContainerStatusUnknown b=ContainerStatusUnknown"),
        (&inits, &[], "i=ContainerStatusUnknown j=PodInitializing a=PodInitializing"),
        (&inits, &["i"], "i=Completed j=PodInitializing a=PodInitializing"),
        (&inits, &["i", "j"], "i=Completed j=Completed a=ContainerStatusUnknown"),
    ] {
        let (mut m, _) = up(plan(Always, roles));
        for name in finished {
            launch(&mut m, &[name]);
            m.on_event(exited(name, 0, 0, 0.0), at(0.0));
        }
        m.on_event(delete(30), at(1.0));
        assert_eq!((m.phase(), &*reasons(&m)), (Phase::Failed, expected));
        assert_eq!(m.conditions["Ready"].reason, "ContainersNotReady");
    }
}

#[test]
fn status_has_the_kubelets_order_and_fields() {
    let roles = [("z", Role::Sidecar), ("y", Role::Sidecar), ("b", Role::Main), ("a", Role::Main)];
    let (mut m, _) = up(plan(Never, &roles));
    launch(&mut m, &["z", "y", "b"]);
    let exit = Exit { signal: Some(9), message: "é".repeat(2048), ..exit(137, 1.0) };
    m.on_event(Event::Exited { container: "b".into(), attempt: 0, id: "b-0".into(), exit }, at(1.0));
    let mut edited = m.plan.clone();
    edited.containers[2].image = "other".into();
    m.on_event(Event::Updated(edited), at(1.0));
    assert_eq!(reasons(&m), "z=running y=running a=PodInitializing b=Error");
    let mounts = json!([{"name": "v", "mountPath": "/a"}, {"name": "v", "mountPath": "/b", "readOnly": true}]);
    let pod = json!({"spec": {"containers": [{"name": "a", "volumeMounts": mounts}]},
        "status": {"conditions": [{"type": "example.com/gate", "status": "True"}]}});
    let status = serde_json::to_value(status::build(&m, &serde_json::from_value(pod).unwrap(), &["10.0.0.1"])).unwrap();
    let (a, b) = (&status["containerStatuses"][0], &status["containerStatuses"][1]);
    assert_eq!(a["volumeMounts"][0], mounts[0]);
    assert_eq!(a["volumeMounts"][1]["recursiveReadOnly"], "Disabled");
    assert_eq!((&a["image"], &b["image"]), (&json!("img"), &json!("docker.io/library/img:latest")));
    assert_eq!(b["state"]["terminated"]["message"].as_str().unwrap().len(), 12 * 1024 / 4);
    assert_eq!(b["state"]["terminated"]["signal"], Value::Null);
    assert_eq!(status["conditions"][0]["type"], "example.com/gate");
}

#[test]
fn events_have_the_kubelets_types_and_messages() {
    let (container, message) = (|| "s".to_owned(), || "why".to_owned());
    let unhealthy = Event::Probe {
        container: container(),
        attempt: 0,
        kind: ProbeKind::Liveness,
        healthy: false,
        message: message(),
    };
    let no_program = Event::StartFailed { container: "t".into(), attempt: 0, message: message() };
    let no_image = Event::ImageFailed { container: "t".into(), reason: "InvalidImageName".into(), message: message() };
    for (event, expected) in [
        (unhealthy, &["Normal Killing: Init container s failed liveness probe"][..]),
        (Event::Hooked { container: container(), attempt: 0, ok: false }, &["Normal Killing: FailedPostStartHook"]),
        (no_image, &["Warning InspectFailed: why", "Warning Failed: Error: InvalidImageName"]),
        (no_program, &["Normal Created: Container created", "Warning Failed: Error: why"]),
    ] {
        let (mut m, _) = up(plan(Always, &MESHED));
        launch(&mut m, &["s"]);
        m.on_event(ready("t"), at(0.0));
        assert_eq!(events(m.on_event(event, at(1.0))), expected);
    }
    let mut late = Machine::new(PodPlan { active_deadline: Some(Duration::ZERO), ..plan(Always, &TWO) }, at(0.0));
    assert!(events(late.on_event(Event::Tick, at(0.0)))[0].starts_with("Normal DeadlineExceeded"));
}

#[test]
fn a_pod_waits_for_its_runtime_handler_and_an_earlier_release_fails_it() {
    let mut m = Machine::new(plan(Always, &TWO), at(0.0));
    for event in [Event::Tick, Event::VolumesReady, Event::HandlerUnavailable { message: "no gVisor".into() }] {
        m.on_event(event, at(0.0));
    }
    assert_eq!(acts(m.on_event(Event::Tick, at(1.0))), [Effect::CreateSandbox]);
    let again = Machine::recover(m.plan.clone(), m.snapshot().unwrap(), None, at(2.0));
    assert_eq!((again.phase(), again.missing_handler.as_deref()), (Phase::Pending, Some("no gVisor")));

    let mut saved = serde_json::to_value(m.snapshot().unwrap()).unwrap();
    saved.as_object_mut().unwrap().remove("awaits_handler").unwrap();
    let rolled_back = Machine::recover(m.plan.clone(), &serde_json::from_value(saved).unwrap(), None, at(2.0));
    assert_eq!(rolled_back.phase(), Phase::Failed);

    m.on_event(Event::SandboxCreated, at(3.0));
    assert_eq!(Machine::recover(m.plan.clone(), m.snapshot().unwrap(), None, at(4.0)).missing_handler, None);
}

#[test]
fn a_pod_that_lacks_a_secret_sleeps_until_it_changes() {
    let plan = plan(Always, &TWO[..1]);
    let mut m = Machine::new(plan.clone(), at(0.0));
    m.on_event(Event::Tick, at(0.0));
    m.on_event(Event::VolumesFailed { message: String::new(), retry: Retry::OnChange }, at(0.0));
    assert_eq!(m.next_deadline(), Some(RECHECK));
    assert_eq!(acts(m.on_event(Event::VolumesReleased, at(1.0))), [Effect::PrepareVolumes]);

    let changed = || Event::ConfigChanged { container: "a".into() };
    for (retry, last_wait_secs) in [(Retry::Soon, 2), (Retry::WithBackoff, 20), (Retry::OnChange, 120)] {
        let (mut m, _) = up(plan.clone());
        m.on_event(ready("a"), at(0.0));
        let mut wait = None;
        for _ in 0..10 {
            let failed = Event::ConfigFailed { container: "a".into(), attempt: 0, message: String::new(), retry };
            m.on_event(failed, at(0.0));
            wait = m.next_deadline();
            assert_eq!(acts(m.on_event(changed(), at(0.0))), [start("a", 0)]);
        }
        assert_eq!(wait, Some(Duration::from_secs(last_wait_secs)));
        assert_eq!(acts(m.on_event(changed(), at(0.0))), [], "it is already starting");
    }
}
