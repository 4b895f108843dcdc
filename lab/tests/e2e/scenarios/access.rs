//! Clients with limited rights: a Pod with its ServiceAccount's token, and a user with a certificate.

use serde_json::json;
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    cluster::{
        up,
        workload::{image::Entry, web},
    },
};

use crate::{
    cluster::{Cluster, LIMIT, Ran},
    harness::Outcome,
    images::{self, Builder},
};

const IMAGE: &str = "trellis.local/test/curl:1";
const CURL: &str = "/usr/bin/curl";
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

fn trellis(cluster: &Cluster, line: &str) -> Ran {
    cluster.trellis(&line.split(' ').collect::<Vec<_>>())
}

fn until(what: &str, wanted: &str, mut get: impl FnMut() -> String) {
    let check = || {
        let got = get();
        if got.trim() == wanted { Ok(()) } else { Err(got) }
    };
    wait::until(what, LIMIT, check).unwrap_or_else(|e| panic!("{e}"));
}

pub fn from_a_pod(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[CURL]) {
        return Outcome::Skipped(why);
    }
    // As in Debian and Alpine, /var/run is a link.
    let image = Builder::new(IMAGE).program(CURL).entry(Entry::folder("run", 0)).entry(Entry::link("var/run", "/run"));
    images::import(cluster, &[image]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client", "labels": {"app": "client"}},
        "spec": {"serviceAccountName": "late", "nodeName": "n5", "terminationGracePeriodSeconds": 0, "containers": [{
            "name": "c", "image": IMAGE, "command": ["sleep", "1000"],
            "securityContext": {"runAsUser": 1000, "readOnlyRootFilesystem": true}}]}});
    cluster.apply("client.json", &pod.to_string());
    cluster.wait_ready("default", "app=client", 1);
    let sh = |script: &str| cluster.trellis(&["exec", "client", "--", "sh", "-c", script]).stdout;
    let files = format!("echo $(ls {ACCOUNT}) $(cat {ACCOUNT}/namespace)");
    assert_eq!(sh(&files).trim(), "ca.crt namespace default", "it runs without its ServiceAccount");
    trellis(cluster, "create serviceaccount late").ok();
    until("the token", "ca.crt namespace token default", || sh(&files));

    let list_pods = |host: &str| {
        sh(&format!(
            "{CURL} -s -m 10 -o /dev/null -w '%{{http_code}} ' --cacert {ACCOUNT}/ca.crt \
             -H \"Authorization: Bearer $(cat {ACCOUNT}/token)\" https://{host}/api/v1/namespaces/default/pods"
        ))
    };
    let by_variables = "$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT";
    until("a refusal", "403", || list_pods(by_variables));
    trellis(cluster, "create rolebinding late --clusterrole=view --serviceaccount=default:late").ok();
    for host in [by_variables, "kubernetes", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
        assert_eq!(list_pods(host), "200 ", "{host}");
    }

    let members =
        || trellis(cluster, "get endpoints kubernetes -o jsonpath={.subsets[0].addresses[*].nodeName}").stdout;
    until("all members in the Endpoints", "n1 n2 n3", members);
    cluster.lab.stop_daemon("n2", "control-plane").unwrap();
    until("the stopped member to leave the Endpoints", "n1 n3", members);
    until("only live members to be used", "200 200 200 200 200 200", || [by_variables; 6].map(list_pods).concat());
    up::start_daemons(&cluster.lab, cluster.lab.topology().node("n2").unwrap()).unwrap();
    until("the member to return", "n1 n2 n3", members);
    trellis(cluster, "delete rolebinding/late serviceaccount/late").ok();
    until("the token of the deleted account to be refused", "401", || list_pods(by_variables));
    Outcome::Passed
}

pub fn as_a_user(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.apply("web.json", &web::deployment("web", 1).to_string());
    let pod = cluster.wait_ready("default", "app=web", 1).remove(0).name;
    trellis(cluster, "auth create-user jane --group=dev --context-name=jane --overwrite").ok();
    let jane = |line: &str| trellis(cluster, &format!("--context=jane {line}"));
    let whoami = jane("auth whoami").ok();
    assert!(whoami.contains("jane") && whoami.contains("[dev system:authenticated]"), "{whoami}");
    let (logs, exec) = (format!("logs {pod}"), format!("exec {pod} -- echo hello"));
    let refused = |line: &str| {
        let ran = jane(line);
        assert!(ran.code != 0 && ran.stderr.contains("User \"jane\" cannot"), "{line}: {ran:?}");
    };
    ["get pods", &logs, "top pods", "cluster token create", "auth create-user eve"].into_iter().for_each(refused);

    trellis(cluster, "create rolebinding dev --clusterrole=view --group=dev").ok();
    for line in ["get pods", "get all", "describe deployment web", "rollout status deployment/web", &logs, "top pods"] {
        jane(line).ok();
    }
    [&*exec, "get secrets", "get pods -A", "top nodes", "scale deployment web --replicas=2"]
        .into_iter()
        .for_each(refused);
    assert!(jane("why web").ok().contains("deployment/web"));
    let check = jane(&format!("check -f {}", cluster.folder().join("web.json").display()));
    assert!(check.stderr.contains("you may not list") && check.stderr.contains("nodes"), "{check:?}");
    assert!(check.ok().contains("1 run unchanged"));
    let answer = jane("auth can-i create pods --subresource=exec");
    assert_eq!((answer.code, &*answer.stdout), (1, "no\n"));

    trellis(cluster, "create role exec --verb=create --resource=pods/exec").ok();
    trellis(cluster, "create rolebinding exec --role=exec --user=jane").ok();
    assert_eq!(jane(&exec).ok(), "hello\n");
    assert_eq!(trellis(cluster, "auth can-i create po --subresource=exec --as=jane").ok(), "yes\n");
    assert!(jane("auth can-i --list").ok().contains("pods/exec"));
    assert_eq!(trellis(cluster, "create token default").ok().matches('.').count(), 2);
    trellis(cluster, "delete rolebinding/dev rolebinding/exec role/exec").ok();
    trellis(cluster, "config delete-context jane").ok();
    Outcome::Passed
}
