//! The judges on fixed facts. The end-to-end scenarios check them against real nodes.
#![allow(clippy::unwrap_used)]

mod advice;
mod dependencies;
mod devices;
mod edits;
mod failover;
mod families;
mod gateway;
mod inbound;
mod intent;
mod logs;
mod mesh;
mod pod_network;
mod safety;
mod starting;
mod symptoms;

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};
use tonic::Status;
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{AnyObject, Resource};
use trellis_proto::evidence::{
    ContainerFacts, Kill, Killer, Listener, Listeners, PodFacts, ProbeFacts, ProbeKind, ProbeResult, Run,
};

use crate::facts::{Extent, Facts};
use crate::gather::cluster::{Contents, Remaining};
use crate::gather::node::Inspect;
use crate::gather::objects::{List, Listed};
use crate::gather::pods::{Log, last_messages};
use crate::judge::judge;
use crate::report::{Certainty, Code, Finding};

const TIME: &str = "2026-01-01T00:00:00Z";

/// In the namespace `shop`, unless `fields` says otherwise. Its name is its UID.
fn object(kind: Resource, name: &str, mut fields: Value) -> AnyObject {
    (fields["apiVersion"], fields["kind"]) = (kind.api_version().into(), kind.name().into());
    (fields["metadata"]["name"], fields["metadata"]["uid"]) = (name.into(), name.into());
    if kind.namespaced() && fields["metadata"]["namespace"].is_null() {
        fields["metadata"]["namespace"] = "shop".into();
    }
    let mut object = AnyObject::from_value(kind, &fields).unwrap().0;
    object.set_defaults();
    object
}

fn pod(mut container: Value, state: Value) -> Value {
    container["name"] = "c".into();
    let status = json!({"name": "c", "image": "app", "imageID": "", "ready": false, "restartCount": 1, "state": state});
    json!({"spec": {"nodeName": "n1", "containers": [container]}, "status": {"phase": "Running", "containerStatuses": [status]}})
}

fn crashed(container: Value) -> Value {
    pod(container, json!({"terminated": {"exitCode": 1}}))
}

fn owner(kind: &str, name: &str) -> Value {
    json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": name, "controller": true}])
}

/// A cluster with a Ready node. The first object is the one to examine.
struct Case {
    subject: AnyObject,
    facts: Facts,
}

impl Case {
    fn new(objects: &[AnyObject]) -> Self {
        let node =
            object(Resource::Node, "n1", json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
        let mut facts = Facts::new(Extent::Cluster, TIME.parse().unwrap());
        for kind in Resource::ALL {
            let mut listed = Listed::default();
            objects
                .iter()
                .chain([&node])
                .filter(|object| object.kind() == kind)
                .for_each(|object| listed.push(object.clone()));
            facts.insert(List::new(kind, ""), Ok(Arc::new(listed)));
        }
        Self { subject: objects[0].clone(), facts }
    }

    fn of_pod(pod: Value, others: &[AnyObject]) -> Self {
        Self::new(&[&[object(Resource::Pod, "app", pod)], others].concat())
    }

    fn pod(&self) -> &Pod {
        self.subject.downcast_ref().unwrap()
    }

    fn with_log(mut self, log: &str) -> Self {
        self.facts.insert(Log::new(self.pod(), "c", false), Ok(Some(last_messages(log))));
        self
    }

    fn first(&self) -> Finding {
        judge(&self.facts, &self.subject).0.unwrap().findings.remove(0)
    }
}

#[track_caller]
fn assert_says(finding: &Finding, words: &str) {
    assert!(finding.to_string().contains(words), "{words:?} is not in:\n{finding}");
}

#[test]
fn an_unheld_api_address_and_an_unmet_load_balancer_ip_are_reported() {
    use trellis_model::virtual_ip::{ASSIGNED, HELD};

    let conditions = [(ASSIGNED, "192.0.2.7"), (HELD, "n1")].map(|(type_, message)| {
        json!({"type": type_, "status": "True", "reason": "Set", "message": message, "lastTransitionTime": TIME})
    });
    let reports = |name: &str, spec: Value, conditions: &[Value], cause: &str| {
        let fields = json!({"metadata": {"namespace": "default"}, "spec": spec, "status": {"conditions": conditions}});
        let case = Case::new(&[object(Resource::Service, name, fields)]);
        judge(&case.facts, &case.subject).0.unwrap().findings.iter().any(|finding| finding.cause.contains(cause))
    };
    assert!(reports("kubernetes", json!({}), &conditions[..1], "no node holds the API address 192.0.2.7"));
    assert!(!reports("kubernetes", json!({}), &conditions, "no node holds"));
    for (wanted, is_unmet) in [("192.0.2.8", true), ("192.0.2.7", false), ("", false)] {
        let spec = json!({"type": "LoadBalancer", "loadBalancerIP": wanted});
        assert_eq!(reports("web", spec, &conditions, "spec.loadBalancerIP"), is_unmet, "{wanted}");
    }
}

#[test]
fn a_judge_asks_for_what_it_lacks_until_it_is_answered() {
    let binding = json!({"roleRef": {"apiGroup": "", "kind": "Role", "name": "reader"}});
    let binding = object(Resource::RoleBinding, "b", binding);
    assert_eq!(judge(&Facts::new(Extent::Object, Timestamp::UNIX_EPOCH), &binding).1.len(), 1);
    let case = Case::new(&[binding]);
    assert!(judge(&case.facts, &case.subject).1.is_empty());
    assert_says(&case.first(), "Role \"reader\" does not exist");
}

#[test]
fn the_source_of_a_volume_is_missed_only_if_a_container_mounts_it() {
    for (mounts, is_blamed) in [(json!([]), false), (json!([{"name": "v", "mountPath": "/v"}]), true)] {
        let mut user = pod(json!({"volumeMounts": mounts}), json!({"waiting": {"reason": "ContainerCreating"}}));
        user["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "absent"}}]);
        assert_eq!(Case::of_pod(user, &[]).first().cause.contains("absent"), is_blamed);
    }
}

#[test]
fn a_missing_target_is_looked_for_nearby_and_an_unreadable_one_is_not_missing() {
    let waiting = json!({"waiting": {"reason": "CreateContainerConfigError"}});
    let user = pod(json!({"envFrom": [{"configMapRef": {"name": "settings"}}]}), waiting);
    for (other, words) in [
        (object(Resource::ConfigMap, "setings", json!({})), "use \"setings\""),
        (object(Resource::Secret, "settings", json!({})), "settings is a Secret"),
        (object(Resource::ConfigMap, "settings", json!({"metadata": {"namespace": "x"}})), "the one in namespace x"),
        (object(Resource::ConfigMap, "unrelated", json!({})), "Fix:   create it with `trellis -n shop create"),
    ] {
        assert_says(&Case::of_pod(user.clone(), &[other]).first(), words);
    }
    let mut case = Case::of_pod(user, &[]);
    case.facts.insert(List::new(Resource::ConfigMap, ""), Err(Status::permission_denied("")));
    assert!(case.first().is_unknown());
}

#[test]
fn a_crash_gets_advice_only_with_evidence() {
    let variable = json!({"env": [{"name": "DB_URL", "value": "x"}], "command": ["app", "$DB_URL"]});
    for (container, log, code) in [
        (json!({}), "panic: index out of range", None),
        (json!({}), "ERROR: a file is missing", None),
        (json!({"env": [{"name": "DB_URL"}]}), "DB_URL is required", None),
        (json!({"command": ["sh", "-c", "exec \"$@\"", "--", "app"]}), "failed", None),
        (json!({"args": ["$", "$é", "${ABCé"]}), "$", None),
        (json!({}), "DB_URL is required", Some(Code::UnsetVariable)),
        (json!({"command": ["sh", "-c", "sleep", "5"]}), "usage", Some(Code::SplitScript)),
        (json!({"command": ["app", "&&", "serve"]}), "failed", Some(Code::NeedsShell)),
        (variable, "cannot parse $DB_URL", Some(Code::UnexpandedVariable)),
    ] {
        let finding = Case::of_pod(crashed(container), &[]).with_log(log).first();
        assert_eq!((finding.code, finding.fix.is_empty()), (code, code.is_none()), "{finding}");
        assert_says(&finding, log);
    }
}

#[test]
fn a_secret_is_judged_without_showing_it() {
    let secret = object(Resource::Secret, "login", json!({"data": {"PASSWORD": "aHVudGVyMgo="}}));
    let finding = Case::of_pod(crashed(json!({"envFrom": [{"secretRef": {"name": "login"}}]})), &[secret]).first();
    assert_says(&finding, "Cause (likely): the value of PASSWORD from Secret login ends in a newline");
    assert!(!finding.to_string().contains("hunter2"));
}

#[test]
fn the_sockets_tell_a_slow_start_from_a_wrong_port() {
    for (socket, successes, code) in [
        (None, 0, Some(Code::SlowStart)),
        (Some(("0.0.0.0", 8080)), 0, Some(Code::ProbePort)),
        (Some(("127.0.0.1", 80)), 0, Some(Code::LoopbackOnly)),
        (None, 5, None),
    ] {
        let sockets =
            Vec::from_iter(socket.map(|(address, port)| Listener { address: address.into(), port, udp: false }));
        let (kind, last) = (ProbeKind::Liveness.into(), ProbeResult::NoConnection.into());
        let listeners = Some(Listeners { sockets, ..Default::default() });
        let probes = vec![ProbeFacts { kind, last, successes, listeners, ..Default::default() }];
        let kill = Some(Kill { by: Killer::LivenessProbe.into(), ..Default::default() });
        let runs = vec![Run { finished_unix_millis: 1, kill, probes, ..Default::default() }];
        let containers = vec![ContainerFacts { name: "c".into(), runs, ..Default::default() }];
        let mut case = Case::of_pod(crashed(json!({"livenessProbe": {"tcpSocket": {"port": 80}}})), &[]);
        case.facts
            .insert(Inspect::new(case.pod()), Ok(PodFacts { uid: "app".into(), containers, ..Default::default() }));
        assert_says(&case.first(), "its liveness probe fails");
        assert_eq!((case.first().code, case.first().is_unknown()), (code, code.is_none()));
    }
}

#[test]
fn a_rollback_is_advised_only_to_a_revision_with_ready_pods() {
    let set = |number: u8, ready: u8| {
        let env = json!([{"name": "DB_PASSWORD", "value": format!("v{number}")}]);
        let template = json!({"spec": {"containers": [{"name": "c", "image": format!("app:{number}"), "env": env}]}});
        let annotations = json!({"deployment.kubernetes.io/revision": number.to_string()});
        let fields = json!({"metadata": {"ownerReferences": owner("Deployment", "web"), "annotations": annotations},
            "spec": {"selector": {}, "template": template}, "status": {"replicas": ready, "readyReplicas": ready}});
        object(Resource::ReplicaSet, &format!("web-{number}"), fields)
    };
    let mut failing = crashed(json!({}));
    failing["metadata"]["ownerReferences"] = owner("ReplicaSet", "web-3");
    let finding = Case::of_pod(failing.clone(), &[set(1, 1), set(2, 0), set(3, 0)]).first();
    let changes =
        ["containers[c].env[DB_PASSWORD].value: (hidden) -> (hidden)", r#"containers[c].image: "app:1" -> "app:3""#];
    assert_eq!(finding.changes[1..], changes);
    assert_says(&finding, "rollout undo deployment/web --to-revision=1");
    let mut report = crate::Report::named("pod/app", "", [finding]);
    report.hide_changed_values();
    assert_eq!(report.findings[0].changes[2], "containers[c].image");
    let finding = Case::of_pod(failing, &[set(1, 0), set(2, 0), set(3, 0)]).first();
    assert_says(&finding, "Changed since revision 2, the previous one");
    assert_eq!(finding.certainty, Certainty::Unknown);
}

#[test]
fn a_claim_is_compared_with_the_volume_that_it_was_written_for() {
    let spec = json!({"storageClassName": "manual", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
    let claim = object(Resource::PersistentVolumeClaim, "data", json!({"spec": spec, "status": {"phase": "Pending"}}));
    for (class, mode, size, words) in [
        ("manual", "ReadWriteOnce", "1Gi", "its capacity is 1Gi"),
        ("manual", "ReadOnlyMany", "2Gi", "lacks the access mode ReadWriteOnce"),
        ("Manual", "ReadWriteOnce", "2Gi", "its storageClassName is \"Manual\""),
        ("other", "ReadOnlyMany", "1Gi", "Cause: StorageClass \"manual\" does not exist"),
    ] {
        let spec = json!({"storageClassName": class, "accessModes": [mode], "capacity": {"storage": size}});
        let volume = object(Resource::PersistentVolume, "disk", json!({"spec": spec}));
        assert_says(&Case::new(&[claim.clone(), volume]).first(), words);
    }
}

#[test]
fn a_terminating_namespace_names_what_holds_it_and_keeps_other_finalizers() {
    let mut case = Case::new(&[object(Resource::Namespace, "shop", json!({"metadata": {"deletionTimestamp": TIME}}))]);
    assert!(case.first().is_unknown());
    let finalizers = vec!["example.com/a".into(), "example.com/b".into()];
    let widget = Remaining {
        resource: "widgets.example.com".into(),
        name: "w".into(),
        finalizers,
        deletion_timestamp: Some(TIME.into()),
    };
    case.facts.insert(Contents { namespace: "shop".into() }, Ok(vec![widget]));
    assert_says(
        &case.first(),
        r#"-n shop patch widgets.example.com/w --type=merge -p '{"metadata":{"finalizers":["example.com/b"]}}'"#,
    );
}

#[test]
fn a_forward_reference_may_have_any_name() {
    for (value, code) in [(":$(p)", Some(Code::UnexpandedVariable)), (":$$(p)", None)] {
        let user = crashed(json!({"env": [{"name": "ADDR", "value": value}, {"name": "p", "value": "80"}]}));
        assert_eq!(Case::of_pod(user, &[]).with_log("bad port '$(p)'").first().code, code);
    }
}

#[test]
fn a_subject_in_another_namespace_is_wrong_only_if_it_is_missing() {
    let mut user = crashed(json!({}));
    user["spec"]["serviceAccountName"] = "bot".into();
    let subject = json!({"kind": "ServiceAccount", "name": "bot", "namespace": "x"});
    let binding = json!({"roleRef": {"apiGroup": "", "kind": "Role", "name": "r"}, "subjects": [subject]});
    for (namespace, code) in [("shop", Some(Code::BindingSubject)), ("x", None)] {
        let account = object(Resource::ServiceAccount, "bot", json!({"metadata": {"namespace": namespace}}));
        let others = [object(Resource::RoleBinding, "b", binding.clone()), account];
        assert_eq!(Case::of_pod(user.clone(), &others).first().code, code);
    }
}

#[test]
fn a_node_without_a_pod_subnet_points_to_the_range() {
    let ready = json!({"type": "Ready", "status": "False", "message": "netd has no pod CIDR for this node yet"});
    let node = object(Resource::Node, "n2", json!({"status": {"conditions": [ready]}}));
    let mut case = Case::new(&[node]);
    case.facts.extent = Extent::Object;
    assert_says(&case.first(), "no free subnet");
}
