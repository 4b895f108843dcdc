//! A real kopf operator in a Pod, which members reach through its Service and its node's agent.

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait};

use crate::{
    cluster::{Cluster, LIMIT, Ran},
    harness::Outcome,
    images,
};

const CONFIGURATIONS: [&str; 2] = ["mutatingwebhookconfiguration", "validatingwebhookconfiguration"];

/// A self-signed CA certificate that is also the server's, as many operators generate, and its key.
fn certificate() -> (String, String) {
    let mut params = rcgen::CertificateParams::new(["operator.kopf.svc".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

fn operator(node: &str) -> String {
    format!(
        "
{{apiVersion: v1, kind: Namespace, metadata: {{name: kopf}}}}
---
{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: operator, namespace: kopf}}}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{name: kopf}}
rules:
- {{apiGroups: ['', apiextensions.k8s.io], resources: [namespaces, customresourcedefinitions], verbs: [list, watch]}}
- {{apiGroups: [admissionregistration.k8s.io], resources: ['*'], verbs: [create, patch]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{name: kopf}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kopf}}
subjects: [{{kind: ServiceAccount, name: operator, namespace: kopf}}]
---
apiVersion: v1
kind: Service
metadata: {{name: operator, namespace: kopf}}
spec: {{selector: {{app: operator}}, ports: [{{port: 443, targetPort: 9443}}]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: operator, namespace: kopf, labels: {{app: operator}}}}
spec:
  nodeName: {node}
  serviceAccountName: operator
  terminationGracePeriodSeconds: 0
  containers:
  - name: operator
    image: kopf:1
    args: [kopf, run, --standalone, --all-namespaces, /webhooks.py]
    readinessProbe: {{tcpSocket: {{port: 9443}}, periodSeconds: 1}}
"
    )
}

/// Its Pods are gated, because only their admission matters.
fn deployment(name: &str, team: Option<&str>) -> String {
    let mut labels = json!({"app": name, "managed-by": "operator"});
    if let Some(team) = team {
        labels["team"] = team.into();
    }
    let pod =
        json!({"containers": [{"name": "c", "image": "none"}], "schedulingGates": [{"name": "example.com/gate"}]});
    let spec =
        json!({"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}).to_string()
}

#[track_caller]
fn eventually(cluster: &Cluster, args: &str, holds: impl Fn(&Ran) -> bool) {
    let words: Vec<&str> = args.split(' ').collect();
    let done = wait::until(args, LIMIT, || match cluster.trellis(&words) {
        ran if holds(&ran) => Ok(()),
        ran => Err(format!("{ran:?}")),
    });
    done.unwrap_or_else(|error| panic!("{error}\n{}", cluster.trellis(&["logs", "-n", "kopf", "operator"]).stdout));
}

/// Waits until a client's Pod is denied without the label and mutated with it.
#[track_caller]
fn check_client(cluster: &Cluster) {
    let run = "run probe --image=none --dry-run=server -o json --labels=managed-by=operator";
    eventually(cluster, run, |ran| ran.code != 0 && ran.stderr.contains("a Pod needs the label team"));
    eventually(cluster, &format!("{run},team=a"), |ran| {
        ran.stdout.contains("example.com/created-by") && ran.stderr.contains("the operator has checked this Pod")
    });
}

#[track_caller]
fn check_controller(cluster: &Cluster, replicas: usize) {
    eventually(cluster, &format!("scale deployment/good --replicas={replicas}"), |ran| ran.code == 0);
    eventually(cluster, "get pods -l app=good -o json", |ran| {
        let list: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
        let creators = list["items"].as_array().into_iter().flatten().map(|pod| &pod["metadata"]["annotations"]);
        let by_controller = "system:serviceaccount:kube-system:replicaset-controller";
        creators.filter(|annotations| annotations["example.com/created-by"] == by_controller).count() == replicas
    });
}

pub fn kopf_operator(cluster: &mut Cluster) -> Outcome {
    let (certificate, key) = certificate();
    let image = match images::kopf("kopf:1") {
        Ok(image) => image.file("/webhooks.py", include_str!("webhooks.py")),
        Err(why) => return Outcome::Skipped(why),
    };
    let archive = image.file("/tls.crt", &certificate).file("/tls.key", &key).write(cluster.folder());
    let leader = super::faults::leader(cluster);
    let node = cluster.other_node(&[&leader]);
    cluster.trellis(&["image", "import", archive.to_str().unwrap(), "--node", &node]).ok();
    cluster.apply("operator", &operator(&node));
    eventually(cluster, "get pod operator -n kopf", |ran| ran.stdout.contains("1/1"));
    check_client(cluster);
    cluster.apply("good", &deployment("good", Some("a")));
    cluster.apply("bad", &deployment("bad", None));
    check_controller(cluster, 2);
    eventually(cluster, "why deployment/bad", |ran| {
        ran.stdout.contains("the admission webhook \"require-team.operator.example.com\" denies")
    });

    cluster.lab.kill(&leader).unwrap();
    check_client(cluster);
    check_controller(cluster, 4);

    // Without the operator, its webhooks block the Pods that they match until they are deleted.
    cluster.trellis(&["delete", "pod", "-n", "kopf", "operator"]).ok();
    cluster.trellis(&["scale", "deployment/good", "--replicas=5"]).ok();
    eventually(cluster, "why deployment/good", |ran| {
        ran.stdout.contains("the admission webhook \"stamp.operator.example.com\" cannot be called")
    });
    for kind in CONFIGURATIONS {
        cluster.trellis(&["delete", kind, "operator.example.com"]).ok();
    }
    eventually(cluster, "get pods -l app=good -o name", |ran| ran.stdout.lines().count() == 5);
    for object in ["clusterrolebinding/kopf", "clusterrole/kopf", "namespace/kopf"] {
        cluster.trellis(&["delete", object, "--wait=false"]).ok();
    }
    cluster.start(&leader);
    cluster.wait_all_nodes_ready();
    Outcome::Passed
}
