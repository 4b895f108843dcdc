//! Unmodified helm, k9s and Traefik.

use std::{fs, path::PathBuf};

use trellis_lab_core::base::wait;

use crate::{
    clients::{self, Home},
    cluster::{Cluster, LIMIT},
    harness::Outcome,
    images::{self, Builder},
    pty::Pty,
};

pub fn helm(cluster: &mut Cluster) -> Outcome {
    let home =
        match Home::new(cluster, &["helm"]).and_then(|home| images::missing(&[images::NGINX]).map_or(Ok(home), Err)) {
            Ok(home) => home,
            Err(why) => return Outcome::Skipped(why),
        };
    // The image of the chart that `helm create` writes.
    images::import(cluster, &[images::nginx("nginx:1.16.0")]);
    let helm = |arguments: &str| {
        let ran = home.sh(&format!("helm {arguments} --wait --timeout=100s"));
        assert!(ran.code == 0 && ran.stderr.is_empty(), "helm {arguments}: {ran:?}");
    };
    let ready = || cluster.ready_pods("charts", "app.kubernetes.io/instance=demo");
    let exists = |kind: &str| cluster.api.get(kind, "charts", "demo").unwrap().is_some();

    home.sh("helm create demo").ok();
    helm("install demo ./demo --namespace=charts --create-namespace");
    let pods = ready();
    assert_eq!(pods.len(), 1, "--wait returned early");
    assert_eq!(cluster.ask(&pods[0].node, &pods[0].address, 80).unwrap().status, 200);

    helm("upgrade demo ./demo --namespace=charts --set=replicaCount=2,ingress.enabled=true,podLabels.revision=two");
    assert_eq!(cluster.ready_pods("charts", "revision=two").len(), 2, "--wait returned early");
    assert!(exists("Ingress"));

    helm("rollback demo 1 --namespace=charts");
    cluster.wait_ready("charts", "revision=two", 0);
    assert_eq!((ready().len(), exists("Ingress")), (1, false));
    let history = home.sh("helm history demo --namespace=charts").ok();
    assert!(history.lines().last().is_some_and(|last| last.contains("deployed") && last.contains("Rollback to 1")));

    helm("uninstall demo --namespace=charts");
    assert_eq!(["Deployment", "Service", "ServiceAccount"].map(exists), [false; 3]);
    assert_eq!(cluster.api.list("Secret", "charts", "owner=helm").unwrap().len(), 0);
    cluster.trellis(&["delete", "namespace", "charts", "--wait=false"]).ok();
    Outcome::Passed
}

const TALKER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: talker, labels: {app: talker}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: talker, image: "busybox:1.37", command: [sh, -c, "while echo line-$((6*7)); do sleep 1; done"]}]
"#;

pub fn k9s(cluster: &mut Cluster) -> Outcome {
    let home = match Home::new(cluster, &["k9s"]) {
        Ok(home) => home,
        Err(why) => return Outcome::Skipped(why),
    };
    images::import(cluster, &[Builder::new("busybox:1.37")]);
    cluster.apply("talker.yaml", TALKER);
    cluster.wait_ready("default", "app=talker", 1);
    // The version check would go to the internet.
    home.write(".config/k9s/config.yaml", "k9s:\n  skipLatestRevCheck: true\n");
    let command = "exec k9s --splashless --namespace=default --command=pods --logFile=k9s.log";
    let mut pty = Pty::spawn(&home.shell(command), 40, 200);
    let shows = |pty: &Pty, words: &str| {
        let shown = wait::until_true(&format!("{words:?} in k9s"), LIMIT, || pty.text().contains(words));
        shown.unwrap_or_else(|e| panic!("{e}\n{}\n{:?}", home.sh("cat k9s.log").stdout, pty.text()));
    };
    shows(&pty, "talker");
    shows(&pty, "Running");
    pty.type_in("l");
    shows(&pty, "line-42");
    pty.type_in("\x03");
    assert_eq!(pty.end(), 0);
    Outcome::Passed
}

/// The program is mounted from the node: an image of it would take long to import.
pub const TRAEFIK: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: edge}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik, namespace: edge}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik}
rules:
- {apiGroups: [""], resources: [services, secrets, nodes], verbs: [get, list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
- {apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [get, list, watch]}
- {apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik}
subjects: [{kind: ServiceAccount, name: traefik, namespace: edge}]
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: v1
kind: Pod
metadata: {name: traefik, namespace: edge, labels: {app: traefik}}
spec:
  serviceAccountName: traefik
  nodeName: n4
  terminationGracePeriodSeconds: 0
  containers:
  - name: traefik
    image: libc:1
    command:
    - /traefik
    - --global.checknewversion=false
    - --global.sendanonymoususage=false
    - --entrypoints.web.address=:8000
    - --providers.kubernetesingress.ingressendpoint.hostname=edge.test
    - --providers.providersthrottleduration=100ms
    volumeMounts: [{name: program, mountPath: /traefik, readOnly: true}]
  volumes: [{name: program, hostPath: {path: /var/lib/trellis/traefik, type: File}}]
---
apiVersion: v1
kind: Pod
metadata: {name: backend, namespace: edge, labels: {app: backend}}
spec:
  nodeName: n5
  terminationGracePeriodSeconds: 0
  containers:
  - name: backend
    image: libc:1
    command: [sh, -c, "mkdir /www; echo from the backend >/www/index.html; exec httpd -f -p 8080 -h /www"]
"#;

/// Provides what [`TRAEFIK`] needs. Returns the file to remove afterwards, or the reason to skip.
pub fn install_traefik(cluster: &Cluster) -> Result<PathBuf, String> {
    let program = clients::find("traefik")?;
    let (program, on_node) = (program.canonicalize().unwrap(), cluster.lab.layout().node("n4").path("data/traefik"));
    fs::hard_link(&program, &on_node).or_else(|_| fs::copy(&program, &on_node).map(drop)).unwrap();
    // Traefik needs the dynamic loader, which any program of this machine brings along.
    images::import(cluster, &[Builder::new("libc:1").program("/usr/bin/env")]);
    Ok(on_node)
}

pub const TRAEFIK_PATCH: &str = r#"{"spec": {"template": {"spec": {"nodeName": "n4", "terminationGracePeriodSeconds": 0,
    "containers": [{"name": "traefik", "volumeMounts": [{"name": "program", "mountPath": "/traefik"}]}],
    "volumes": [{"name": "program", "hostPath": {"path": "/var/lib/trellis/traefik", "type": "File"}}]}}}}"#;
const INGRESS_EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/ingress");

pub fn traefik(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[images::NGINX]) {
        return Outcome::Skipped(why);
    }
    let (home, on_node) = match Home::new(cluster, &["kubectl"]).and_then(|home| Ok((home, install_traefik(cluster)?)))
    {
        Ok(found) => found,
        Err(why) => return Outcome::Skipped(why),
    };
    let traefik = Builder::new("traefik:v3.7").program("/usr/bin/env").command("/traefik");
    images::import(cluster, &[traefik, images::nginx("nginx:latest")]);
    home.sh(&format!("kubectl apply -f '{INGRESS_EXAMPLE}'")).ok();
    home.sh(&format!("kubectl -n traefik patch deployment traefik -p '{TRAEFIK_PATCH}'")).ok();
    let get = |host: &str| {
        let wget = format!("timeout 5 wget -qO- --header 'Host: {host}' http://traefik.traefik/");
        format!("kubectl exec deployment/ingress-web -- {wget} 2>&1 || kubectl -n traefik logs deployment/traefik >&2")
    };
    home.eventually(&get("web.localhost"), "Welcome to nginx");
    home.eventually(&get("other.test"), "404 Not Found");
    home.eventually("kubectl get ingress ingress-web", "172.30.0.");
    home.sh("kubectl delete ingress ingress-web").ok();
    home.eventually(&get("web.localhost"), "404 Not Found");

    home.sh(&format!("kubectl delete -f '{INGRESS_EXAMPLE}' --wait=false --ignore-not-found")).ok();
    fs::remove_file(on_node).unwrap();
    Outcome::Passed
}
