//! What a restore reports as missing, before and after it.

use trellis_model::virtual_ip::ASSIGNED;
use trellis_proto::api::namespace_problem::Cause;
use trellis_proto::api::{ExpectedObject, VerifyNamespaceRequest};

use super::*;

fn ready(status: &str) -> Value {
    json!({"status": {"conditions": [{"type": "Ready", "status": status}]}})
}

async fn problems(cluster: &Cluster, expected: &[ExpectedObject]) -> Vec<(Cause, String)> {
    let request = VerifyNamespaceRequest { namespace: "shop".into(), expected: expected.to_vec() };
    let problems = verify(&cluster.0, &request).await.unwrap();
    problems.iter().map(|problem| (problem.cause(), format!("{} {}", problem.name, problem.message))).collect()
}

#[tokio::test]
async fn an_application_is_back_when_its_pods_are_as_ready_as_in_the_backup() {
    let cluster = Cluster::with_shop();
    cluster.put(Resource::Deployment, "web", json!({"spec": {"replicas": 1}}));
    cluster.put(Resource::ReplicaSet, "web-1", owned_by(Resource::Deployment, "web"));
    cluster.pod("web-a", "Running", owned_by(Resource::ReplicaSet, "web-1"));
    cluster.put(Resource::Pod, "web-a", ready("True"));
    cluster.pod("broken", "Running", ready("False"));
    let expected = cluster.reply(&cluster.backup(&[]), Step::Plan).await.unwrap().expected;
    assert_eq!(problems(&cluster, &expected).await, []);

    cluster.delete(Resource::Pod, "web-a");
    let event = json!({"involvedObject": {"uid": "web-1"}, "reason": "FailedCreate", "message": "denied"});
    cluster.put(Resource::Event, "event", event);
    assert_eq!(problems(&cluster, &expected).await, [(Cause::Failing, "web has 0 of 1 Pods; denied".into())]);

    let waiting = |reason| json!({"containerStatuses": [{"name": "c", "state": {"waiting": {"reason": reason}}}]});
    for (status, cause) in [
        (json!({}), Cause::Starting),
        (waiting("CrashLoopBackOff"), Cause::Starting),
        (waiting("ImagePullBackOff"), Cause::Failing),
        (json!({"conditions": [{"type": "PodScheduled", "status": "False"}]}), Cause::Unschedulable),
    ] {
        cluster.pod("web-b", "Pending", owned_by(Resource::ReplicaSet, "web-1"));
        cluster.put(Resource::Pod, "web-b", json!({"status": status}));
        assert_eq!(problems(&cluster, &expected).await[0].0, cause, "{status}");
    }
    cluster.put(Resource::Deployment, "web", json!({"spec": {"replicas": 0}}));
    assert_eq!(problems(&cluster, &expected).await, [], "an autoscaler wants fewer");
}

#[tokio::test]
async fn a_newer_object_that_stays_and_a_claim_that_goes_are_reported() {
    let cluster = Cluster::with_shop();
    cluster.claim("db", "db");
    let mut backup = cluster.backup(&[]);
    cluster.put(Resource::ConfigMap, "newer", json!({"metadata": {"finalizers": ["example.com/operator"]}}));
    for _ in 0..2 {
        let warnings = cluster.replace(&mut backup).await.warnings;
        assert_eq!(warnings, ["ConfigMap newer stays until its finalizer example.com/operator is removed"]);
    }
    cluster.delete(CLAIM, "db");
    let found = problems(&cluster, &cluster.reply(&backup, Step::Plan).await.unwrap().expected).await;
    assert_eq!(found[0].1, "db was deleted after the restore");
    assert!(found[1].1.starts_with("newer is still terminating"), "{found:?}");
}

#[tokio::test]
async fn missing_cluster_scoped_objects_are_named() {
    let binding = |role: &str, namespace: &str| {
        json!({"roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "ServiceAccount", "name": "app", "namespace": namespace}]})
    };
    let (old, new) = (Cluster::with_shop(), Cluster::with_shop());
    for role in ["app", "bound", "foreign"] {
        old.put(Resource::ClusterRole, role, json!({}));
    }
    old.put(Resource::ClusterRoleBinding, "app", binding("app", "shop"));
    old.put(Resource::ClusterRoleBinding, "foreign", binding("foreign", "other"));
    old.put(Resource::ClusterRoleBinding, "shared", binding("view", "shop"));
    new.put(Resource::ClusterRoleBinding, "shared", binding("view", "other"));
    old.put(Resource::RoleBinding, "local", binding("bound", "shop"));
    let webhook = json!({"name": "a", "clientConfig": {"service": {"namespace": "shop", "name": "hook"}}});
    old.put(Resource::ValidatingWebhookConfiguration, "hook", json!({"webhooks": [webhook]}));
    old.put(
        Resource::IngressClass,
        "helm",
        json!({"metadata": {"annotations": {"meta.helm.sh/release-namespace": "shop"}}}),
    );

    let mut missing = new.step(&old.backup(&[]), Step::Plan).await.unwrap().missing;
    missing.sort();
    let expected = [
        "ClusterRole app",
        "ClusterRole bound",
        "ClusterRoleBinding app",
        "IngressClass helm",
        "ValidatingWebhookConfiguration hook",
        "subject app of ClusterRoleBinding shared",
    ];
    assert_eq!(missing, expected);
    assert_eq!(old.step(&old.backup(&[]), Step::Plan).await.unwrap().missing, [""; 0]);
}

#[tokio::test]
async fn a_service_that_has_lost_its_virtual_ip_gets_it_back() {
    let cluster = Cluster::with_shop();
    let pool = [("load-balancer-pool", Some("172.30.0.200-172.30.0.209"))];
    trellis_apiserver::settings::update(pool).unwrap().into_iter().for_each(|op| cluster.apply(op));
    let with_ip = |ip: &str| {
        let condition = json!({"type": ASSIGNED, "status": "True", "message": ip, "reason": "Assigned", "lastTransitionTime": PAST});
        json!({"spec": {"type": "LoadBalancer"}, "status": {"conditions": [condition]}})
    };
    cluster.put(Resource::Service, "web", with_ip("172.30.0.201"));
    let mut backup = cluster.backup(&[]);
    for change in [json!({"spec": {"type": "ClusterIP"}, "status": {"conditions": null}}), with_ip("172.30.0.205")] {
        cluster.put(Resource::Service, "web", change);
        assert_eq!(cluster.replace(&mut backup).await.warnings, [""; 0]);
        assert_eq!(cluster.get(Resource::Service, "web")["status"]["conditions"][0]["message"], "172.30.0.201");
    }
}

#[tokio::test]
async fn an_autoscaler_remembers_whether_it_had_scaled_its_target_to_zero() {
    let kind = Resource::HorizontalPodAutoscaler;
    let scaled = |status| json!({"status": {"conditions": [{"type": "ScaledToZero", "status": status}]}});
    for (then, now) in [("True", "False"), ("False", "True")] {
        let cluster = Cluster::with_shop();
        cluster.put(kind, "web", scaled(then));
        let mut backup = cluster.backup(&[]);
        cluster.put(kind, "web", scaled(now));
        cluster.replace(&mut backup).await;
        assert_eq!(cluster.get(kind, "web")["status"]["conditions"][0]["status"], then);
    }
}

#[tokio::test]
async fn a_job_that_ran_in_the_backup_may_complete_but_not_fail() {
    let cluster = Cluster::with_shop();
    cluster.put(Resource::Job, "migrate", json!({}));
    cluster.pod("migrate-a", "Running", owned_by(Resource::Job, "migrate"));
    let expected = cluster.reply(&cluster.backup(&[]), Step::Plan).await.unwrap().expected;
    let ended = |type_| json!({"status": {"conditions": [{"type": type_, "status": "True", "reason": "Why"}]}});
    cluster.put(Resource::Job, "migrate", ended("Complete"));
    assert_eq!(problems(&cluster, &expected).await, []);
    cluster.put(Resource::Job, "migrate", ended("Failed"));
    let message = "migrate was running in the backup, and has failed: Why";
    assert_eq!(problems(&cluster, &expected).await, [(Cause::Failing, message.into())]);
}

#[tokio::test]
async fn a_load_balancer_must_get_an_address_again() {
    let cluster = Cluster::with_shop();
    let with = |ingress| json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": ingress}}});
    cluster.put(Resource::Service, "web", with(json!([{"ip": "172.30.0.201"}])));
    cluster.put(Resource::Service, "pending", with(json!([])));
    let expected = cluster.reply(&cluster.backup(&[]), Step::Plan).await.unwrap().expected;
    assert_eq!(problems(&cluster, &expected).await, []);
    cluster.put(Resource::Service, "web", with(json!([])));
    let message = "web had an external address in the backup, and has none";
    assert_eq!(problems(&cluster, &expected).await, [(Cause::Starting, message.into())]);
}
