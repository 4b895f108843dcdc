//! What Pods' mounts show on the node, and what they leave there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, MountPropagationFlags};
use serde_json::{Value, json};
use trellis_model::storage;
use trellis_proto::api::{WriteVolumeRequest, node_volumes_client::NodeVolumesClient};
use trellis_sandbox::mounts;

use crate::common::{Node, container, control_plane::key, gone, running};

/// Binds the claim `name` to the `local` volume `pv-NAME`, and returns that.
fn claim(node: &Node, name: &str, path: &Path, annotations: &Value) -> Value {
    let volume = format!("pv-{name}");
    let claim = json!({"metadata": {"name": name, "uid": name}, "spec": {"volumeName": volume},
        "status": {"phase": "Bound"}});
    node.api.put(&key("PersistentVolumeClaim", name), claim);
    let object = json!({"metadata": {"name": volume, "uid": volume, "annotations": annotations},
        "status": {"phase": "Bound"}, "spec": {"local": {"path": path}, "capacity": {"storage": "16Mi"},
            "claimRef": {"namespace": "default", "name": name, "uid": name}}});
    node.api.put(&key("PersistentVolume", &volume), object)
}

fn claimed(name: &str) -> Value {
    json!({"name": name, "persistentVolumeClaim": {"claimName": name}})
}

fn idle_with(volumes: &[&str]) -> Value {
    let mut main = container("main", "exec sleep 600");
    main["volumeMounts"] = volumes.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    main
}

fn kubelet_path(node: &Node, uid: &str, rest: &str) -> PathBuf {
    node.dir.path().join(format!("kubelet/pods/{uid}/volumes/kubernetes.io~{rest}"))
}

fn shared_tmpfs(path: PathBuf, flags: MountFlags) -> PathBuf {
    fs::create_dir_all(&path).unwrap();
    mounts::filesystem("tmpfs", &path, flags, "size=1m").unwrap();
    rustix::mount::mount_change(&path, MountPropagationFlags::SHARED).unwrap();
    path
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_at_the_kubelets_paths_until_their_pod_is_gone() {
    let Some(mut node) = Node::start("kubelet").await else { return };
    node.import_busybox().await;
    let data = shared_tmpfs(node.dir.path().join("disk"), MountFlags::empty());
    claim(&node, "data", &data, &json!({}));
    node.api.put(&key("ConfigMap", "conf"), json!({"data": {"k": "configured"}}));
    node.api.put(&key("Secret", "login"), json!({"data": {"k": "c2VjcmV0"}}));
    let mut main = container("main", "until cat /scratch/in >/data/out; do sleep 0.1; done; exec sleep 600");
    main["volumeMounts"] =
        ["data", "scratch", "c", "s"].map(|name| json!({"name": name, "mountPath": format!("/{name}")})).into();
    let volumes = json!([claimed("data"), {"name": "scratch", "emptyDir": {"medium": "Memory"}},
        {"name": "c", "configMap": {"name": "conf"}}, {"name": "s", "secret": {"secretName": "login"}}]);
    let uid = node.api.bind("shown", json!({"containers": [main], "volumes": volumes}));
    node.api.until("shown", "running", running).await;

    // As if an older agent had started the Pod, and had removed another one.
    node.kill_agent();
    let pods = node.dir.path().join("kubelet/pods");
    let (orphan, foreign) = (kubelet_path(&node, "orphan", "local-volume/pv-data"), pods.join("foreign"));
    mounts::detach_below(&pods).unwrap();
    fs::rename(pods.join(&uid), pods.join("orphan")).unwrap();
    fs::remove_file(node.data().join("kubelet-pods").join(&uid)).unwrap();
    std::os::unix::fs::symlink(pods.join("orphan"), node.data().join("kubelet-pods/orphan")).unwrap();
    mounts::bind(&data, &orphan, false).unwrap();
    fs::create_dir(&foreign).unwrap();
    let inner = shared_tmpfs(data.join("inner"), MountFlags::empty());
    fs::write(inner.join("file"), "kept").unwrap();
    node.start_agent();

    let path = |rest: &str| kubelet_path(&node, &uid, rest);
    node.api.until("shown", "exposed", |_| read(path("secret/s/k")) == "secret").await;
    assert_eq!(read(path("configmap/c/k")), "configured");
    fs::write(path("empty-dir/scratch/new"), "restored").unwrap();
    fs::rename(path("empty-dir/scratch/new"), path("empty-dir/scratch/in")).unwrap();
    let pod = node.api.until("shown", "copied", |_| read(path("local-volume/pv-data/out")) == "restored").await;
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
    assert_eq!(fs::metadata(pods.join(&uid)).unwrap().mode() & 0o777, 0o750);

    node.api.until("shown", "rid of the orphan", |_| !pods.join("orphan").exists()).await;
    node.api.terminate("shown", 1);
    gone(&node, "shown", &uid).await;
    assert!(foreign.exists() && !pods.join(&uid).exists());
    assert_eq!([read(data.join("out")), read(inner.join("file"))], ["restored", "kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kubelets_path_follows_an_import() {
    let Some(mut node) = Node::start("import").await else { return };
    node.import_busybox().await;
    let mut paths = Vec::new();
    for (name, is_limited) in [("plain", false), ("limited", true)] {
        if is_limited && !Path::new("/dev/loop-control").exists() {
            eprintln!("SKIPPED: the import of a size-limited volume: no loop devices");
            continue;
        }
        let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n1",
            storage::ENFORCE_SIZE: is_limited.to_string()});
        let volume = claim(&node, name, storage::provisioned_path(&format!("pv-{name}")).as_ref(), &annotations);
        let spec = json!({"containers": [idle_with(&[name])], "volumes": [claimed(name)]});
        let path = kubelet_path(&node, &node.api.bind(name, spec), &format!("local-volume/pv-{name}"));
        let data = node.data().join(format!("persistent-volumes/pv-{name}"));
        node.api.until(name, "running", running).await;
        fs::write(data.join("file"), "old").unwrap();
        node.api.until(name, "exposed", |_| read(path.join("file")) == "old").await;

        let volume = volume.to_string().into();
        let request = WriteVolumeRequest { volume, replace: true, empty: true, fence: 1, ..Default::default() };
        NodeVolumesClient::new(node.channel().await).write(tokio_stream::iter([request])).await.unwrap();
        fs::write(data.join("file"), "new").unwrap();
        node.api.until(name, "exposed again", |_| read(path.join("file")) == "new").await;
        let has_restarted = |pod: &Value| running(pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1;
        node.api.until(name, "restarted", has_restarted).await;
        paths.push((path, is_limited));
    }
    node.ask_agent_to_end();
    for (path, is_limited) in paths {
        assert_eq!(fs::create_dir_all(path.join("restored")).is_err(), is_limited);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_group_skips_other_mounts_and_refused_changes() {
    let Some(node) = Node::start("group").await else { return };
    node.import_busybox().await;
    let read_only = shared_tmpfs(node.dir.path().join("read-only"), MountFlags::RDONLY);
    let (data, other) = (node.dir.path().join("disk"), node.dir.path().join("other"));
    for path in [data.join("own"), data.join("mounted"), other.join("foreign")] {
        fs::create_dir_all(path).unwrap();
    }
    mounts::bind(&other, &data.join("mounted"), false).unwrap();
    claim(&node, "refuses", &read_only, &json!({}));
    claim(&node, "data", &data, &json!({}));
    let spec = json!({"securityContext": {"fsGroup": 2000}, "containers": [idle_with(&["refuses", "data"])],
        "volumes": [claimed("refuses"), claimed("data")]});
    node.api.bind("group", spec);
    node.api.until("group", "running", running).await;
    let has_group = |path: PathBuf| fs::metadata(path).unwrap().gid() == 2000;
    assert_eq!([data.join("own"), other.join("foreign"), other, read_only].map(has_group), [true, false, false, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_inside_a_bidirectional_mount_stay_in_the_container() {
    let Some(node) = Node::start("nested").await else { return };
    node.import_busybox().await;
    let [outer, inner, _] =
        ["outer", "inner", "outer/sub"].map(|name| shared_tmpfs(node.dir.path().join(name), MountFlags::empty()));
    // Like /var/run in many images.
    let links = node.dir.path().join("links");
    fs::create_dir(&links).unwrap();
    std::os::unix::fs::symlink("/outer", links.join("run")).unwrap();
    node.api.put(&key("ConfigMap", "conf"), json!({"data": {"k": "x"}}));
    let script =
        "set -e; cd /outer; for d in made sub/made inner/made; do busybox mkdir $d; busybox mount -t tmpfs t $d; done
        until test -e later/go; do sleep 0.1; done; busybox mkdir conf/x && exit 1
        cat conf/k sub/file linked/k inner/conf/k >seen";
    let mut main = container("main", script);
    main["securityContext"] = json!({"privileged": true});
    main["volumeMounts"] = json!([
        {"name": "outer", "mountPath": "/outer", "mountPropagation": "Bidirectional"},
        {"name": "inner", "mountPath": "/outer/inner", "mountPropagation": "Bidirectional"},
        {"name": "links", "mountPath": "/links"}, {"name": "conf", "mountPath": "/links/run/linked"},
        {"name": "conf", "mountPath": "/outer/conf"}, {"name": "conf", "mountPath": "/outer/inner/conf"},
        {"name": "conf", "mountPath": "/outer/sub/file", "subPath": "k"}]);
    let volumes = json!([{"name": "outer", "hostPath": {"path": outer}}, {"name": "inner", "hostPath": {"path": inner}},
        {"name": "links", "hostPath": {"path": links}}, {"name": "conf", "configMap": {"name": "conf"}}]);
    node.api.bind("plugin", json!({"restartPolicy": "Never", "containers": [main], "volumes": volumes}));
    node.api.until("plugin", "running", running).await;
    fs::write(shared_tmpfs(outer.join("later"), MountFlags::empty()).join("go"), "").unwrap();
    node.api.until("plugin", "finished", |pod| pod["status"]["phase"] == "Succeeded").await;
    assert_eq!(read(outer.join("seen")), "xxxx");

    let mut on_node: Vec<PathBuf> = mounts::all().unwrap().into_iter().map(|mount| mount.mount_point).collect();
    on_node.retain(|path| path.starts_with(&outer) || path.starts_with(&inner));
    on_node.sort();
    let expected = ["inner", "inner/made", "outer", "outer/later", "outer/made", "outer/sub", "outer/sub/made"];
    assert_eq!(on_node, expected.map(|name| node.dir.path().join(name)));
}
