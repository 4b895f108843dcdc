//! The ports of a container that is still starting.

use super::*;
use crate::report::Reason;

const SSH: (&str, u32) = ("0.0.0.0", 2222);

/// A container whose probe of port 3000 is refused.
struct Start {
    seconds: i64,
    declared: &'static [u32],
    socket: Option<(&'static str, u32)>,
    /// By a liveness probe. Otherwise it runs, and has a readiness probe.
    is_killed: bool,
    was_ready: bool,
}

const YOUNG: Start =
    Start { seconds: 8, declared: &[3000, 2222], socket: Some(SSH), is_killed: false, was_ready: false };

impl Start {
    fn case(&self, others: &[AnyObject]) -> Case {
        let now: Timestamp = TIME.parse().unwrap();
        let started = now - jiff::SignedDuration::from_secs(self.seconds);
        let ports: Vec<Value> = self.declared.iter().map(|port| json!({"containerPort": port})).collect();
        let mut container = json!({"ports": ports, "env": [{"name": "DB_HOST", "value": "db"}]});
        let (field, kind) = match self.is_killed {
            true => ("livenessProbe", ProbeKind::Liveness),
            false => ("readinessProbe", ProbeKind::Readiness),
        };
        container[field] = json!({"tcpSocket": {"port": 3000}});

        let listener = |(address, port): (&str, u32)| Listener { address: address.into(), port, udp: false };
        let listeners = Some(Listeners { sockets: Vec::from_iter(self.socket.map(listener)), ..Listeners::default() });
        let last = ProbeResult::NoConnection.into();
        let mut probes = vec![ProbeFacts { kind: kind.into(), last, listeners, ..ProbeFacts::default() }];
        if self.was_ready {
            probes.push(ProbeFacts { kind: ProbeKind::Readiness.into(), successes: 1, ..ProbeFacts::default() });
        }
        let mut run = Run { started_unix_millis: started.as_millisecond(), probes, ..Run::default() };
        let subject = if self.is_killed {
            let at_unix_millis = now.as_millisecond();
            run.kill = Some(Kill { by: Killer::LivenessProbe.into(), at_unix_millis, ..Kill::default() });
            run.finished_unix_millis = at_unix_millis;
            crashed(container)
        } else {
            pod(container, json!({"running": {"startedAt": started.to_string()}}))
        };

        let containers = vec![ContainerFacts { name: "c".into(), runs: vec![run], ..ContainerFacts::default() }];
        let mut case = Case::of_pod(subject, others);
        let facts = PodFacts { uid: "app".into(), containers, ..PodFacts::default() };
        case.facts.insert(Inspect::new(case.pod()), Ok(facts));
        case
    }

    /// With a database that is not in the cluster.
    fn verdict(&self) -> (Reason, Option<Code>) {
        let database = object(Resource::Service, "db", json!({"spec": {"externalName": "db.example.com"}}));
        let finding = self.case(&[database]).first();
        (finding.reason, finding.code)
    }
}

#[test]
fn ports_are_judged_after_a_minute_or_if_the_probes_port_is_not_declared() {
    let starting = (Reason::Starting, Some(Code::SlowStart));
    let wrong_port = (Reason::ProbeFailing, Some(Code::ProbePort));
    let loopback = Some(("127.0.0.1", 3000));
    assert_eq!(YOUNG.verdict(), starting);
    assert_eq!(Start { seconds: 59, declared: &[3000], ..YOUNG }.verdict(), starting);
    assert_eq!(Start { socket: None, ..YOUNG }.verdict(), starting);
    assert_eq!(Start { socket: loopback, ..YOUNG }.verdict(), starting);
    assert_eq!(Start { seconds: 60, ..YOUNG }.verdict(), wrong_port);
    assert_eq!(Start { declared: &[2222], ..YOUNG }.verdict(), wrong_port);
    assert_eq!(Start { seconds: 60, socket: loopback, ..YOUNG }.verdict().1, Some(Code::LoopbackOnly));
}

#[test]
fn a_container_that_is_killed_between_opening_two_declared_ports_needs_more_time() {
    let killed = Start { seconds: 30, is_killed: true, ..YOUNG };
    assert_eq!(killed.verdict(), (Reason::ProbeFailing, Some(Code::SlowStart)));
    assert_eq!(Start { declared: &[3000], ..killed }.verdict().1, Some(Code::ProbePort));
    assert_eq!(Start { seconds: 90, ..killed }.verdict().1, Some(Code::ProbePort));
    assert_eq!(Start { was_ready: true, ..killed }.verdict().1, Some(Code::ProbePort));
}

#[test]
fn a_starting_container_may_be_waiting_for_its_dependency() {
    let database = object(Resource::Service, "db", json!({"spec": {"selector": {"app": "db"}}}));
    let finding = YOUNG.case(&[database]).first();
    assert_says(&finding, "-> service/db: has no endpoints");
    assert!(!finding.is_warning(), "{finding}");
}

#[test]
fn a_port_that_opened_after_the_probe_is_not_called_closed() {
    let database = [object(Resource::Service, "db", json!({"spec": {"externalName": "db.example.com"}}))];
    for (seconds, is_killed) in [(5, false), (90, false), (90, true)] {
        let finding = Start { seconds, is_killed, socket: Some(("0.0.0.0", 3000)), ..YOUNG }.case(&database).first();
        assert_says(&finding, "only after");
        let text = finding.to_string();
        assert!(!text.contains("nothing listens") && !text.contains("has not opened"), "{text}");
    }
}

#[test]
fn the_service_of_a_pod_that_its_stateful_set_has_yet_to_create_is_right() {
    let template = json!({"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c"}]}});
    let set = object(Resource::StatefulSet, "db", json!({"spec": {"replicas": 2, "template": template}}));
    for (selector, expected) in [
        (json!({"app": "db", "statefulset.kubernetes.io/pod-name": "db-1"}), "has not created its Pod db-1 yet"),
        (json!({"statefulset.kubernetes.io/pod-name": "db-1"}), "has not created its Pod db-1 yet"),
        (json!({"app": "db", "apps.kubernetes.io/pod-index": "1"}), "has not created its Pod db-1 yet"),
        (json!({"app": "db", "statefulset.kubernetes.io/pod-name": "db-2"}), "not among the 2 of StatefulSet db"),
        (json!({"app": "bd", "statefulset.kubernetes.io/pod-name": "db-1"}), "spec.selector"),
    ] {
        let case = Case::new(&[object(Resource::Service, "one", json!({"spec": {"selector": selector}})), set.clone()]);
        let text = judge(&case.facts, &case.subject).0.unwrap().to_string();
        assert!(text.contains(expected), "{text}");
        assert_eq!(text.contains("selector"), expected.contains("selector"), "{text}");
    }
}

#[test]
fn a_pod_that_runs_an_earlier_image_of_its_tag_gets_a_warning() {
    for (digest, is_outdated) in [("sha256:old", true), ("sha256:new", false)] {
        let mut running = pod(json!({"image": "app"}), json!({"running": {"startedAt": TIME}}));
        running["spec"]["nodeName"] = json!("n2");
        running["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        running["status"]["containerStatuses"][0]["imageID"] = json!(format!("docker.io/library/app@{digest}"));
        let images = json!([{"names": ["docker.io/library/app:latest", "docker.io/library/app@sha256:new"]}]);
        let status = json!({"images": images, "conditions": [{"type": "Ready", "status": "True"}]});
        let case = Case::of_pod(running, &[object(Resource::Node, "n2", json!({"status": status}))]);
        let text = judge(&case.facts, &case.subject).0.unwrap().to_string();
        assert_eq!(text.contains("still runs an earlier image"), is_outdated, "{text}");
    }
}
