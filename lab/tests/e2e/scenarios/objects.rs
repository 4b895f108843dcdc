//! What follows from an object's fields for others: taints, owners, limits, and an image on one node only.

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    cluster::workload::{image, web},
};

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
};

fn pod(name: &str, node: &str, command: &[&str]) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": {
        "terminationGracePeriodSeconds": 0, "nodeSelector": {"kubernetes.io/hostname": node},
        "containers": [{"name": "c", "image": web::IMAGE, "command": command}]}})
}

/// `NoSchedule` keeps newcomers away, `NoExecute` sends away whoever is there, and neither those who tolerate it.
pub fn taints(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.trellis(&["taint", "nodes", "n4", "team=a:NoSchedule"]).ok();
    cluster.apply("stranger.json", &pod("stranger", "n4", &["sleep", "1000"]).to_string());
    let mut friend = pod("friend", "n4", &["sleep", "1000"]);
    friend["spec"]["tolerations"] = json!([{"key": "team", "operator": "Equal", "value": "a"}]);
    cluster.apply("friend.json", &friend.to_string());
    cluster.wait_ready("default", "app=friend", 1);
    let why = cluster.wait_pod("stranger", "told why it waits", |p| {
        p["status"]["conditions"].as_array().into_iter().flatten().any(|c| c["reason"] == "Unschedulable")
    });
    assert!(why.to_string().contains("1 node(s) had untolerated taint(s)"), "{why}");
    assert!(why.to_string().contains("0/5 nodes are available"), "{why}");
    wait::until_true("the Event", LIMIT, || cluster.trellis(&["events"]).stdout.contains("FailedScheduling")).unwrap();
    cluster.trellis(&["taint", "nodes", "n4", "team-"]).ok();
    let before = cluster.wait_ready("default", "app=stranger", 1);
    assert_eq!(before[0].node, "n4");
    cluster.trellis(&["taint", "nodes", "n4", "team=a:NoExecute"]).ok();
    wait::until("the stranger's eviction", LIMIT, || match cluster.api.get("Pod", "default", "stranger") {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap_or_else(|e| panic!("{e}"));
    let stayed = cluster.ready_pods("default", "app=friend").len();
    cluster.trellis(&["taint", "nodes", "n4", "team-"]).ok();
    assert_eq!(stayed, 1, "who tolerates it stays");
    Outcome::Passed
}

/// No old Pod runs beside a new one of a Deployment that is to be made anew; what it owned goes with it.
pub fn recreate_and_owners(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let mut deployment = web::deployment("web", 2);
    deployment["spec"]["strategy"] = json!({"type": "Recreate"});
    cluster.apply("recreate.json", &deployment.to_string());
    let before = cluster.wait_ready("default", "app=web", 2);
    cluster.trellis(&["rollout", "restart", "deployment/web"]).ok();
    wait::until("two new Pods", LIMIT, || {
        let pods = cluster.api.list("Pod", "default", "app=web").map_err(|e| e.to_string())?;
        // As in Kubernetes, one whose containers have ended may still be there.
        let runs = |p: &&Value| !matches!(p["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let (old, new): (Vec<_>, Vec<_>) =
            pods.iter().filter(runs).partition(|p| before.iter().any(|b| p["metadata"]["uid"] == b.uid));
        assert!(old.is_empty() || new.is_empty(), "{} old beside {} new", old.len(), new.len());
        let ready = cluster.ready_pods("default", "app=web");
        let replaced = ready.len() == 2 && ready.iter().all(|p| before.iter().all(|b| b.uid != p.uid));
        if replaced { Ok(()) } else { Err(cluster.describe("default", "app=web")) }
    })
    .unwrap_or_else(|e| panic!("{e}"));
    assert!(!cluster.api.list("ReplicaSet", "default", "app=web").unwrap().is_empty(), "the positive control");
    cluster.trellis(&["delete", "deployment", "web"]).ok();
    for kind in ["ReplicaSet", "Pod"] {
        wait::until(&format!("the end of each {kind}"), LIMIT, || match cluster.api.list(kind, "default", "app=web") {
            Ok(left) if left.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .unwrap_or_else(|e| panic!("{e}"));
    }
    Outcome::Passed
}

/// A container that takes more memory than it may is killed, told as such and begun again; a folder of the node
/// that it writes to is the node's.
pub fn limits_and_host_path(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    // A line without an end is kept whole.
    let script = "test -e /host/tried && exec sleep 1000; echo once > /host/tried; exec busybox tail /dev/zero";
    let mut greedy = pod("greedy", "n5", &["sh", "-c", script]);
    greedy["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "24Mi"}});
    greedy["spec"]["containers"][0]["securityContext"] = json!({"runAsUser": 0});
    greedy["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "host", "mountPath": "/host"}]);
    greedy["spec"]["volumes"] =
        json!([{"name": "host", "hostPath": {"path": "/var/lib/of-the-node", "type": "DirectoryOrCreate"}}]);
    cluster.apply("greedy.json", &greedy.to_string());
    let status = |p: &Value| p["status"]["containerStatuses"][0].clone();
    let restarted =
        cluster.wait_pod("greedy", "running again", |p| status(p)["restartCount"] == 1 && status(p)["ready"] == true);
    let ended = &status(&restarted)["lastState"]["terminated"];
    assert_eq!((&ended["reason"], &ended["exitCode"]), (&json!("OOMKilled"), &json!(137)), "{ended}");
    let tried =
        cluster.lab.run("n5", &["cat", "/var/lib/of-the-node/tried"], &std::collections::BTreeMap::new()).unwrap();
    assert_eq!(tried.stdout, "once\n", "{tried:?}");
    cluster.trellis(&["delete", "pod", "greedy"]).ok();
    cluster.lab.run("n5", &["rm", "-r", "/var/lib/of-the-node"], &std::collections::BTreeMap::new()).unwrap();
    Outcome::Passed
}

/// An image brought to one node is on that node, and on no other.
pub fn image_of_one_node(cluster: &mut Cluster) -> Outcome {
    const NAME: &str = "trellis.local/only/here:1";
    let archive = cluster.folder().join("here.tar");
    image::write(&image::Image { name: NAME.to_owned(), ..web::image().unwrap() }, &archive).unwrap();
    cluster.trellis(&["image", "import", archive.to_str().unwrap(), "--node", "n4"]).ok();
    for node in ["n4", "n5"] {
        let mut pod = pod(node, node, &["sleep", "1000"]);
        pod["spec"]["containers"][0]["image"] = json!(NAME);
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!("Never");
        cluster.apply("here.json", &pod.to_string());
    }
    cluster.wait_ready("default", "app=n4", 1);
    cluster.wait_pod("n5", "without its image", |p| {
        p["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "ErrImageNeverPull"
    });
    let listed =
        |node: &str| cluster.trellis(&["image", "list", "--node", node]).ok().contains("trellis.local/only/here");
    assert_eq!((listed("n4"), listed("n5")), (true, false));
    let remove = |from: &[&str]| cluster.trellis(&[&["image", "remove", NAME][..], from].concat());
    let said = remove(&["--node", "n4"]);
    assert!(said.code != 0 && said.stderr.contains("a Pod of node n4 uses image"), "{said:?}");
    cluster.trellis(&["delete", "pod", "n4", "n5", "--grace-period=1"]).ok();
    wait::until_true("the image's last Pod being gone", LIMIT, || remove(&["--all-nodes"]).code == 0).unwrap();
    assert!(!listed("n4"));
    for from in [&["--node", "n4"][..], &["--all-nodes"]] {
        let said = remove(from);
        assert!(said.code != 0 && said.stderr.contains("has no image"), "{said:?}");
    }
    Outcome::Passed
}

pub fn finalizer(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "held", "finalizers": ["example.com/hold"]},
        "spec": {"restartPolicy": "Never", "containers": [
            {"name": "c", "image": web::IMAGE, "workingDir": "/bin", "command": ["sh", "-c", "pwd"]}]}});
    cluster.apply("held.json", &pod.to_string());
    let done = cluster.wait_pod("held", "has succeeded", |p| p["status"]["phase"] == "Succeeded");
    assert!(done["status"]["startTime"].is_string(), "{done}");
    assert_eq!(cluster.trellis(&["logs", "held"]).ok(), "/bin\n");
    cluster.trellis(&["delete", "pod", "held", "--wait=false"]).ok();
    cluster.wait_pod("held", "is terminating", |p| p["metadata"]["deletionTimestamp"].is_string());
    cluster.trellis(&["patch", "pod", "held", "--type=merge", "-p", r#"{"metadata":{"finalizers":null}}"#]).ok();
    cluster.wait_pod("held", "is gone", |p| p.is_null());
    Outcome::Passed
}
