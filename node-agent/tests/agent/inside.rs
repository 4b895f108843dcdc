//! What a program sees inside its container.

use serde_json::{Value, json};

use crate::common::{Node, container, control_plane::key, gone, running};

/// Creates a Pod as the API server does, and returns its UID.
fn create(node: &Node, name: &str, annotations: &Value, mut spec: Value) -> String {
    let uid = format!("test-{}-{name}", std::process::id());
    spec["nodeName"] = json!("n1");
    let pod = json!({"metadata": {"name": name, "namespace": "default", "uid": uid, "annotations": annotations},
        "status": {"phase": "Pending", "resources": spec["resources"]}, "spec": spec});
    node.api.put(&key("Pod", name), pod);
    uid
}

/// A container that leaves the output of `script` as its termination message.
fn reporting(script: &str) -> Value {
    container("main", &format!("exec >/dev/termination-log 2>/dev/null; {script}; true"))
}

async fn report(node: &Node, pod: &str) -> String {
    let pod = node.api.until(pod, "finished", |pod| pod["status"]["phase"] == "Succeeded").await;
    pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_etc_files_follow_the_kubelet() {
    let Some(node) = Node::start("etc").await else { return };
    node.import_busybox().await;
    let mut main = reporting(
        "busybox grep -c edit /etc/hosts; for f in hosts hostname resolv.conf; do echo >>/etc/$f && echo $f; done",
    );
    main["securityContext"] = json!({"readOnlyRootFilesystem": true});
    let spec = json!({"restartPolicy": "Never", "containers": [main],
        "initContainers": [container("edit", "echo '# edit' >>/etc/hosts")]});
    let uid = create(&node, "new", &json!({}), spec);
    assert_eq!(report(&node, "new").await, "0\nhosts\n");
    node.api.terminate("new", 1);
    gone(&node, "new", &uid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_an_init_container_wrote_give_variables_and_home() {
    let Some(node) = Node::start("env-files").await else { return };
    node.import_busybox().await;
    let mut init = container(
        "init",
        "cd /v; echo \"K='from a file'\" >env; echo me:x:77:77::/home/me: >passwd; busybox chmod 777 .
         echo 'until test -e /v/done; do sleep 0.1; done; echo $K $HOME $(cat /v/hook) >/dev/termination-log' >start
         busybox chmod 755 start",
    );
    init["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    let mut main = container("main", "");
    main["command"] = json!(["/v/start"]);
    main["securityContext"] = json!({"runAsUser": 77});
    main["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v"}, {"name": "v", "mountPath": "/etc/passwd", "subPath": "passwd"}]);
    main["env"] = json!([{"name": "K", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "env", "key": "K"}}}]);
    let hook = "echo $K $HOME >/v/hook";
    main["lifecycle"] = json!({"postStart": {"exec": {"command": ["sh", "-c", hook]}}});
    let spec = json!({"restartPolicy": "Never", "resources": {"limits": {"memory": "64Mi"}},
        "initContainers": [init], "containers": [main], "volumes": [{"name": "v", "emptyDir": {}}]});
    let uid = create(&node, "app", &json!({}), spec);
    node.api.until("app", "running", running).await;
    assert_eq!(node.cgroup_figures(&uid, "main", &["memory.max", "memory.limit_in_bytes"]), "67108864");
    node.api.until("app", "warned about", |_| node.api.has_event("NotPortable", "without a #! line")).await;
    std::fs::write(node.data().join(format!("pods/{uid}/volumes/v/done")), "").unwrap();
    assert_eq!(report(&node, "app").await, "from a file /home/me from a file /home/me\n");
    node.api.terminate("app", 1);
    gone(&node, "app", &uid).await;
}
