//! `trellis why` against planted faults.

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
};

mod mistakes;
pub mod table;

pub use mistakes::run as mistakes;

const NAMESPACE: &str = "why";
/// The node that is killed. Only one Pod runs there.
const LOST: &str = "n5";

fn object(api_version: &str, kind: &str, name: &str, fields: Value) -> Value {
    let mut object = fields;
    (object["apiVersion"], object["kind"]) = (api_version.into(), kind.into());
    object["metadata"] = json!({"name": name, "namespace": NAMESPACE, "labels": {"app": name}});
    object
}

/// A Pod spec with these fields of the spec and of its one container.
fn spec(mut spec: Value, mut container: Value) -> Value {
    container["name"] = "c".into();
    if container["image"].is_null() {
        container["image"] = web::IMAGE.into();
    }
    if spec["nodeSelector"].is_null() {
        spec["nodeSelector"] = json!({"kubernetes.io/hostname": "n4"});
    }
    (spec["containers"], spec["terminationGracePeriodSeconds"]) = (json!([container]), 0.into());
    spec
}

fn pod(name: &str, fields: Value, container: Value) -> Value {
    object("v1", "Pod", name, json!({"spec": spec(fields, container)}))
}

fn workload(kind: &str, name: &str, fields: Value, container: Value) -> Value {
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": spec(fields, container)});
    match kind {
        "Job" => object("batch/v1", kind, name, json!({"spec": {"backoffLimit": 0, "template": template}})),
        _ => object(
            "apps/v1",
            kind,
            name,
            json!({"spec": {"selector": {"matchLabels": {"app": name}}, "template": template}}),
        ),
    }
}

fn service(name: &str, app: &str, target: Value) -> Value {
    object(
        "v1",
        "Service",
        name,
        json!({"spec": {"selector": {"app": app}, "ports": [{"port": 80, "targetPort": target}]}}),
    )
}

/// Each object, the reason that `why` must give for it, and words of the cause.
fn faults() -> Vec<(Value, &'static str, &'static str)> {
    let none = || json!({});
    let shell = |script: &str| json!({"command": ["sh", "-c", script]});
    let probe = |probe: &str, action: Value| {
        let mut fields = action;
        (fields["periodSeconds"], fields["failureThreshold"], fields["timeoutSeconds"]) =
            (1.into(), 1.into(), 10.into());
        json!({probe: fields})
    };
    let key = json!({"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "colour"}}}]});
    let claim = |name: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
    let storage = json!({"storageClassName": "fast", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    let hog = json!({"command": ["busybox", "tail", "/dev/zero"], "resources": {"limits": {"memory": "24Mi"}}});
    vec![
        (
            workload("Deployment", "huge", none(), json!({"resources": {"requests": {"cpu": "900"}}})),
            "Unschedulable",
            "n4: cpu: the Pod requests 900000m",
        ),
        (
            pod("picky", json!({"nodeSelector": {"disk": "ssd"}}), none()),
            "Unschedulable",
            "n1, n2, n3, n4, n5: lacks the label disk=ssd",
        ),
        (
            pod("gated", json!({"schedulingGates": [{"name": "example.com/wait"}]}), none()),
            "SchedulingGated",
            "example.com/wait",
        ),
        (
            workload("DaemonSet", "typo", none(), json!({"image": "trellis.local/wbe:1", "imagePullPolicy": "Never"})),
            "ImagePull",
            "trellis.local/wbe:1",
        ),
        (pod("no-registry", none(), json!({"image": "127.0.0.1:1/web:1"})), "ImagePull", "127.0.0.1:1"),
        (
            pod("no-map", none(), json!({"envFrom": [{"configMapRef": {"name": "absent"}}]})),
            "MissingObject",
            "ConfigMap \"absent\"",
        ),
        (
            pod(
                "no-secret",
                json!({"volumes": [{"name": "v", "secret": {"secretName": "tls"}}]}),
                json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
            ),
            "MissingObject",
            "Secret \"tls\"",
        ),
        (workload("StatefulSet", "no-key", none(), key), "MissingKey", "its keys: color"),
        (pod("no-program", none(), json!({"command": ["nothing"]})), "CannotStart", "executable file not found"),
        (
            workload("Deployment", "crash", none(), shell("echo cannot open database; exit 7")),
            "Crash",
            "| cannot open database",
        ),
        (
            workload("Job", "failed", json!({"restartPolicy": "Never"}), shell("echo bad input; exit 2")),
            "JobFailed",
            "| bad input",
        ),
        (pod("hog", none(), hog), "OutOfMemory", "memory limit of 24Mi"),
        (
            pod("unready", none(), probe("readinessProbe", json!({"httpGet": {"port": 8080, "path": "/absent"}}))),
            "ProbeFailing",
            "404",
        ),
        (
            pod("unwell", none(), probe("livenessProbe", json!({"tcpSocket": {"port": 81}}))),
            "ProbeFailing",
            "liveness probe fails",
        ),
        (
            workload(
                "Deployment",
                "over-quota",
                none(),
                json!({"resources": {"requests": {"ephemeral-storage": "2Mi"}}}),
            ),
            "Quota",
            "exceeded quota",
        ),
        (service("misspelt", "wbe", 8080.into()), "NoMatchingPods", "the selector app=wbe"),
        (service("wrong-port", "web", 80.into()), "WrongTargetPort", "nothing listens on the targetPort 80"),
        (service("wrong-name", "web", "https".into()), "WrongTargetPort", "no container port has that name"),
        (service("behind", "no-map", 8080.into()), "MissingObject", "-> pod/no-map"),
        (service("closed", "isolated", 8080.into()), "BlockedByPolicy", "NetworkPolicy deny"),
        (
            object("v1", "PersistentVolumeClaim", "data", json!({"spec": storage})),
            "UnboundClaim",
            "StorageClass \"fast\"",
        ),
        (pod("unbound", claim("data"), none()), "UnboundClaim", "-> persistentvolumeclaim/data"),
        (pod("no-claim", claim("absent"), none()), "MissingObject", "PersistentVolumeClaim \"absent\""),
    ]
}

#[track_caller]
fn expect(cluster: &Cluster, name: &str, reason: &str, words: &str) {
    expect_in(cluster, NAMESPACE, name, reason, words);
}

#[track_caller]
fn expect_in(cluster: &Cluster, namespace: &str, name: &str, reason: &str, words: &str) {
    let explained = wait::until(&format!("why {name} says {reason} and {words:?}"), LIMIT, || {
        let ran = cluster.trellis(&["why", "-n", namespace, name]);
        let report = cluster.trellis(&["why", "-n", namespace, name, "-o", "json"]).stdout;
        let named = report.contains(&format!("\"reason\": \"{reason}\""));
        if named && ran.stdout.contains(words) && ran.stdout.contains("Fix:") {
            Ok(ran.stdout)
        } else {
            Err(format!("{ran:?}"))
        }
    });
    eprintln!("{}", explained.unwrap_or_else(|e| panic!("{e}")));
}

pub fn planted_faults(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.wait_all_nodes_ready();
    cluster.trellis(&["create", "namespace", NAMESPACE]).ok();
    let deny = json!({"spec": {"podSelector": {"matchLabels": {"app": "isolated"}}}});
    let surroundings = [
        object("v1", "ResourceQuota", "disk", json!({"spec": {"hard": {"requests.ephemeral-storage": "1Mi"}}})),
        object("v1", "ConfigMap", "settings", json!({"data": {"color": "red"}})),
        object("networking.k8s.io/v1", "NetworkPolicy", "deny", deny),
        pod("web", json!({}), json!({})),
        pod("isolated", json!({}), json!({})),
        pod("stranded", json!({"nodeSelector": {"kubernetes.io/hostname": LOST}}), json!({})),
        service("web", "web", 8080.into()),
    ];
    let faults = faults();
    for object in surroundings.iter().chain(faults.iter().map(|(object, ..)| object)) {
        cluster.api.apply(object).unwrap();
    }
    for (object, reason, words) in &faults {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        expect(cluster, &format!("{}/{}", text(&object["kind"]), text(&object["metadata"]["name"])), reason, words);
    }
    for healthy in ["pod/web", "service/web", "node/n4"] {
        let said = cluster.trellis(&["why", "-n", NAMESPACE, healthy]).ok();
        assert!(said.ends_with("No problem found.\n"), "{said}");
    }
    cluster.wait_ready(NAMESPACE, "app=stranded", 1);
    cluster.lab.kill(LOST).unwrap();
    expect(cluster, "node/n5", "NodeLost", "node n5 is lost");
    expect(cluster, "pod/stranded", "NodeLost", "-> node/n5");
    wait::until("why -A folds the Pod into its node", LIMIT, || {
        let survey = cluster.trellis(&["why", "-A", "-o", "json"]).stdout;
        let survey: Value = serde_json::from_str(&survey).map_err(|e| e.to_string())?;
        let problems = survey["problems"].as_array().into_iter().flatten();
        let mut of_node =
            problems.filter(|problem| problem["object"] == "node/n5").filter_map(|p| p["affects"].as_array());
        of_node.any(|affects| affects.contains(&json!("why/pod/stranded"))).then_some(()).ok_or(survey.to_string())
    })
    .unwrap();
    cluster.api.delete("Namespace", "", NAMESPACE, None).unwrap();
    Outcome::Passed
}
