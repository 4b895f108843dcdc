//! What `why` examines, and advice that must cure the cause without losing data.

use super::*;
use crate::judge::pod_info::data_loss_warning;

const LONG_AGO: &str = "2025-12-31T23:55:00Z";

pub(super) fn ready(container: Value) -> Value {
    let mut pod = pod(container, json!({"running": {"startedAt": LONG_AGO}}));
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod["status"]["containerStatuses"][0]["ready"] = true.into();
    pod["status"]["containerStatuses"][0]["restartCount"] = 0.into();
    pod
}

fn in_namespace(mut case: Case, objects: &[AnyObject]) -> Case {
    case.facts = Facts::new(Extent::Namespace, TIME.parse().unwrap());
    for kind in Resource::ALL {
        let mut listed = Listed::default();
        objects.iter().filter(|object| object.kind() == kind).for_each(|object| listed.push(object.clone()));
        case.facts.insert(List::new(kind, "shop"), Ok(Arc::new(listed)));
    }
    case
}

#[test]
fn killed_workers_are_found_in_any_ready_pod_and_unexamined_pods_are_counted() {
    let replica = |index: usize| {
        let mut pod = ready(json!({"resources": {"limits": {"memory": "32Mi"}}}));
        pod["metadata"] = json!({"ownerReferences": owner("ReplicaSet", "app")});
        object(Resource::Pod, &format!("app-{index:02}"), pod)
    };
    let set = object(Resource::ReplicaSet, "app", json!({"spec": {"replicas": 12, "selector": {}}}));
    let objects: Vec<_> = [set].into_iter().chain((0..12).map(replica)).collect();
    let mut case = in_namespace(Case::new(&objects), &objects);
    let report = judge(&case.facts, &case.subject).0.unwrap();
    assert!(report.findings.is_empty() && report.to_string().contains("2 of the 12 Pods"), "{report}");

    let run = Run { kill: Some(Kill { by: Killer::OutOfMemory.into(), ..Kill::default() }), ..Run::default() };
    let containers = vec![ContainerFacts { name: "c".into(), runs: vec![run], ..ContainerFacts::default() }];
    let facts = PodFacts { uid: "app-07".into(), containers, ..PodFacts::default() };
    case.facts.insert(Inspect::new(objects[8].downcast_ref().unwrap()), Ok(facts));
    assert_says(&case.first(), "killed processes in it for exceeding its memory limit of 32Mi");
}

#[test]
fn a_crash_is_past_once_the_container_has_run_much_longer_than_before() {
    for (started, is_past) in [("2025-12-31T23:54:50Z", true), ("2025-12-31T23:50:00Z", false)] {
        let mut pod = ready(json!({}));
        let exit = json!({"exitCode": 137, "reason": "OOMKilled", "startedAt": started, "finishedAt": LONG_AGO});
        pod["status"]["containerStatuses"][0]["lastState"] = json!({"terminated": exit});
        let finding = Case::of_pod(pod, &[]).first();
        assert_eq!(finding.to_string().contains("Warning (past)"), is_past, "{finding}");
    }
}

#[test]
fn a_container_of_the_same_pod_comes_before_another_namespaces_service() {
    let mut pod = crashed(json!({}));
    pod["spec"]["containers"].as_array_mut().unwrap().push(json!({"name": "cache"}));
    let other = object(Resource::Service, "cache", json!({"metadata": {"namespace": "other"}, "spec": {}}));
    assert_says(&Case::of_pod(pod, &[other]).with_log("wget: bad address 'cache:8080'").first(), "use localhost");
}

#[test]
fn advice_to_replace_a_pod_names_the_data_that_it_would_lose() {
    let warning = |volumes: Value| {
        let pod = object(Resource::Pod, "db", json!({"spec": {"containers": [], "volumes": volumes}}));
        data_loss_warning(pod.downcast_ref().unwrap())
    };
    assert!(warning(json!([])).contains("no persistent volume"));
    assert!(warning(json!([{"name": "tables", "emptyDir": {}}])).contains("temporary volume tables"));
    assert_eq!(warning(json!([{"name": "tables", "persistentVolumeClaim": {"claimName": "db"}}])), "");
}

#[test]
fn a_private_image_on_the_node_needs_credentials_and_no_import() {
    use trellis_proto::evidence::{Pull, PullOutcome};

    let image = "registry.test/app:1";
    let mut on_node = pod(json!({"image": image}), json!({"waiting": {"reason": "ErrImageNeverPull"}}));
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "images": [{"names": [image]}]});
    on_node["spec"]["nodeName"] = "n2".into();
    let mut case = Case::of_pod(on_node, &[object(Resource::Node, "n2", json!({"status": status}))]);
    let pull = Pull { image: image.into(), outcome: PullOutcome::NeverPull.into(), ..Pull::default() };
    let containers = vec![ContainerFacts { name: "c".into(), pull: Some(pull), ..ContainerFacts::default() }];
    case.facts.insert(Inspect::new(case.pod()), Ok(PodFacts { uid: "app".into(), containers, ..PodFacts::default() }));
    assert_says(&case.first(), "give the Pod the imagePullSecrets");
}

#[test]
fn an_image_that_another_node_failed_to_send_is_not_misspelt() {
    use trellis_proto::evidence::{Pull, PullOutcome};

    let image = "registry.test/app:1";
    for (reason, words) in [("Other", "its name differs"), ("ImageCopyFailed", "the node lacks it")] {
        let waiting = pod(json!({"image": image}), json!({"waiting": {"reason": "ErrImageNeverPull"}}));
        let event = json!({"involvedObject": {"uid": "app"}, "type": "Warning", "reason": reason, "message": "m"});
        let mut case = Case::of_pod(waiting, &[object(Resource::Event, "e", event)]);
        let (outcome, similar_images) = (PullOutcome::NeverPull.into(), vec!["registry.test/api:1".into()]);
        let pull = Pull { image: image.into(), outcome, similar_images, ..Pull::default() };
        let containers = vec![ContainerFacts { name: "c".into(), pull: Some(pull), ..ContainerFacts::default() }];
        let facts = PodFacts { uid: "app".into(), containers, ..PodFacts::default() };
        case.facts.insert(Inspect::new(case.pod()), Ok(facts));
        assert_says(&case.first(), words);
    }
}

#[test]
fn an_id_outside_the_user_namespace_is_traced_to_its_field() {
    let message = "user or group ID 70000 is outside the Pod's user namespace: hostUsers: false allows 0 to 65535";
    for (context, words) in
        [(json!({"runAsUser": 65_535, "fsGroup": 70_000}), "set fsGroup to"), (json!({}), "from its image")]
    {
        let mut pod = pod(json!({}), json!({"waiting": {"reason": "CreateContainerError", "message": message}}));
        (pod["spec"]["hostUsers"], pod["spec"]["securityContext"]) = (false.into(), context);
        assert_says(&Case::of_pod(pod, &[]).first(), words);
    }
}

#[test]
fn a_node_name_that_cannot_hold_the_pods_is_the_cause_of_a_refusal() {
    let tainted = |name: &str, key: &str, ready: &str| {
        let fields = json!({"spec": {"taints": [{"key": key, "effect": "NoExecute"}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        object(Resource::Node, name, fields)
    };
    for (node, words) in [
        ("gone", "nodeName is gone, but no such node exists"),
        ("lost", "see `trellis why node/lost`"),
        ("reserved", "tolerate that taint"),
        ("n1", "the Pods cannot be created"),
    ] {
        let set = json!({"spec": {"replicas": 1, "template": {"spec": {"nodeName": node, "containers": []}}},
            "status": {"conditions": [{"type": "ReplicaFailure", "status": "True", "message": "refused"}]}});
        let case = Case::new(&[
            object(Resource::ReplicaSet, "app", set),
            tainted("lost", trellis_model::taints::UNREACHABLE, "Unknown"),
            tainted("reserved", "dedicated", "True"),
        ]);
        assert_says(&case.first(), words);
    }
}

#[test]
fn a_claim_of_a_cloud_provisioner_is_pointed_to_one_that_works() {
    let event = json!({"type": "Warning", "message": "not available", "involvedObject": {"uid": "data"}});
    let case = Case::new(&[
        object(Resource::PersistentVolumeClaim, "data", json!({"spec": {"storageClassName": "fast"}})),
        object(Resource::StorageClass, "fast", json!({"provisioner": "kubernetes.io/gce-pd"})),
        object(Resource::Event, "e", event),
    ]);
    assert_says(&case.first(), "a class whose provisioner is trellis.dev/local");
}

#[test]
fn the_command_for_a_missing_service_has_the_port_unless_that_is_ambiguous() {
    for (declared, words) in [(5432, "expose pod/db --port=5432"), (9187, "--port=PORT")] {
        let server = object(Resource::Pod, "db", ready(json!({"ports": [{"containerPort": declared}]})));
        let client = crashed(json!({"env": [{"name": "DATABASE_URL", "value": "postgres://db:5432/shop"}]}));
        assert_says(&Case::of_pod(client, &[server]).with_log("wget: bad address 'db:5432'").first(), words);
    }
}
