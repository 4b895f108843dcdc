//! What containers find in their volumes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::mount::{MountFlags, MountPropagationFlags};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use trellis_proto::api::{ImportRequest, images_client::ImagesClient};
use trellis_sandbox::mounts;

use crate::common::{Node, container, control_plane::key, gone, running};

const VOLUME_IMAGE: &str = "docker.io/library/volumes:test";

fn mounting(name: &str, script: &str, mounts: &[(&str, &str)]) -> Value {
    let mut container = container(name, script);
    container["volumeMounts"] = mounts.iter().map(|(name, path)| json!({"name": name, "mountPath": path})).collect();
    container
}

fn host_path(name: &str, path: impl AsRef<Path>) -> Value {
    json!({"name": name, "hostPath": {"path": path.as_ref()}})
}

/// Waits for a script that ends with `mv /out/new /out/seen`.
async fn seen(node: &Node, pod: &str) -> String {
    let file = node.dir.path().join("out/seen");
    node.api.until(pod, "done", |_| file.exists()).await;
    let text = fs::read_to_string(&file).unwrap();
    fs::remove_file(file).unwrap();
    text
}

fn reporting(script: &str) -> String {
    format!("({script}) >/out/new 2>&1; busybox mv /out/new /out/seen")
}

fn tar(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, data) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if path.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular });
        header.set_mode(0o755);
        header.set_uid(if path.starts_with("data") { 33 } else { 0 });
        header.set_gid(0);
        header.set_size(data.len() as u64);
        builder.append_data(&mut header, path, *data).unwrap();
    }
    builder.into_inner().unwrap()
}

async fn import_image_with_volumes(node: &Node) {
    let busybox = fs::read("/bin/busybox").or_else(|_| fs::read("/usr/bin/busybox")).unwrap();
    let layer = tar(&[("bin/sh", &busybox), ("bin/busybox", &busybox), ("data/", b""), ("data/seed", b"seed\n")]);
    let digest: String = Sha256::digest(&layer).iter().map(|byte| format!("{byte:02x}")).collect();
    let config = json!({"architecture": if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" }, "os": "linux",
        "config": {"Volumes": {"/data": {}, "/absent": {}, "/out": {}, "/out/db": {}}},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]}});
    let manifest = json!([{"Config": "config.json", "RepoTags": [VOLUME_IMAGE], "Layers": ["layer.tar"]}]);
    let (config, manifest) = (config.to_string(), manifest.to_string());
    let archive =
        tar(&[("config.json", config.as_bytes()), ("layer.tar", &layer), ("manifest.json", manifest.as_bytes())]);
    let part = |data: &[u8]| ImportRequest { node: "n1".into(), data: data.to_vec().into() };
    let parts: Vec<_> = archive.chunks(256 * 1024).map(part).collect();
    ImagesClient::new(node.channel().await).import(tokio_stream::iter(parts)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_images_volume_is_a_copy_that_goes_with_its_container() {
    let Some(node) = Node::start("declared").await else { return };
    import_image_with_volumes(&node).await;
    let out = node.dir.path().join("out");
    fs::create_dir_all(out.join("db")).unwrap();
    fs::write(out.join("db/rows"), "rows\n").unwrap();
    let report = reporting(
        "busybox cat /data/* /out/db/rows; busybox stat -c %u /data; echo >/absent/x; echo old >/data/x
        busybox grep -c ' /data .* - overlay' /proc/self/mountinfo; echo 2>&- >/bin/x || echo read-only",
    );
    let script = format!("{report}; until busybox rm /out/exit; do busybox sleep 0.1; done");
    let mut main = mounting("main", &script, &[("out", "/out")]);
    (main["image"], main["securityContext"]) = (VOLUME_IMAGE.into(), json!({"readOnlyRootFilesystem": true}));
    let spec = json!({"containers": [main], "volumes": [host_path("out", &out)], "terminationGracePeriodSeconds": 0});
    let uid = node.api.bind("declared", spec);
    let containers = node.data().join("pods").join(&uid).join("containers");
    let runs = || fs::read_dir(&containers).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    // The test's directory may itself be on an overlay.
    let is_on_overlay = rustix::fs::statfs(&out).unwrap().f_type == 0x794c_7630;
    let expected = format!("seed\nrows\n33\n{}\nread-only\n", u8::from(is_on_overlay));
    assert_eq!(seen(&node, "declared").await, expected);
    let first = runs().remove(0);
    assert_eq!(fs::read_dir(first.join("volumes")).unwrap().count(), 2);
    node.api.until("declared", "warned", |_| node.api.has_event("ImageVolumeIgnored", "/out/db")).await;
    fs::write(out.join("exit"), "").unwrap();
    assert_eq!(seen(&node, "declared").await, expected, "the second run starts from the image");
    node.api.until("declared", "rid of the first copy", |_| !first.exists()).await;
    node.api.terminate("declared", 1);
    gone(&node, "declared", &uid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_is_set_up_only_when_a_container_needs_it() {
    let Some(node) = Node::start("unused").await else { return };
    node.import_busybox().await;
    let at = |name: &str| node.dir.path().join(name);
    let volumes = json!([host_path("out", at("out")), host_path("file", at("out/file")),
        {"name": "never", "hostPath": {"path": at("never"), "type": "DirectoryOrCreate"}},
        {"name": "claim", "persistentVolumeClaim": {"claimName": "absent"}}, {"name": "nfs", "nfs": {"server": "s", "path": "/"}},
        {"name": "image", "image": {"reference": "absent", "pullPolicy": "Never"}},
        {"name": "secret", "secret": {"secretName": "late"}}, {"name": "memory", "emptyDir": {"medium": "Memory"}}]);
    let init = mounting("init", "echo made >/out/file", &[("out", "/out")]);
    let script = format!("{}; exec sleep 600", reporting("cat /file"));
    let main = mounting("main", &script, &[("out", "/out"), ("file", "/file")]);
    node.api.bind("unused", json!({"initContainers": [init], "containers": [main], "volumes": volumes}));
    assert_eq!(seen(&node, "unused").await, "made\n", "a hostPath without a type is not created early");
    let mut pod = node.api.until("unused", "running", running).await;
    assert!(!at("never").exists() && !node.api.reasons("unused").contains(&"FailedMount".into()));

    let report = reporting("cat /s/k; busybox stat -c ' %a' /s /m; busybox stat -fc %T /m");
    let script = format!("{report}; until test $(cat /s/k) = new; do sleep 0.1; done; {}", reporting("echo updated"));
    let debug = mounting("debug", &script, &[("out", "/out"), ("secret", "/s"), ("memory", "/m")]);
    pod["spec"]["ephemeralContainers"] = json!([debug]);
    node.api.put(&key("Pod", "unused"), pod);
    node.api
        .until("unused", "waiting for the Secret", |_| node.api.has_event("FailedMount", "\"late\" not found"))
        .await;
    let secret = |data: &str| json!({"metadata": {"name": "late", "namespace": "default"}, "data": {"k": data}});
    node.api.put(&key("Secret", "late"), secret("b2xk"));
    assert_eq!(seen(&node, "unused").await, "old 1777\n 1777\ntmpfs\n");
    node.api.put(&key("Secret", "late"), secret("bmV3"));
    assert_eq!(seen(&node, "unused").await, "updated\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn host_paths_show_the_nodes_processes_and_cgroups() {
    let Some(node) = Node::start("node-view").await else { return };
    node.import_busybox().await;
    let cgroups =
        ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"].into_iter().find(|path| Path::new(path).exists()).unwrap();
    let own = std::process::id();
    let script = format!(
        "cat /p/{own}/comm /host/proc/{own}/comm /part/comm; busybox stat -c %i /s{} /host{cgroups}",
        &cgroups[4..]
    );
    let mounts = [("out", "/out"), ("proc", "/p"), ("sys", "/s"), ("root", "/host"), ("proc", "/part")];
    let mut main = mounting("main", &reporting(&script), &mounts);
    main["volumeMounts"][4]["subPath"] = own.to_string().into();
    let out = host_path("out", node.dir.path().join("out"));
    let volumes = json!([out, host_path("proc", "/proc"), host_path("sys", "/sys"), host_path("root", "/")]);
    let uid = node.api.bind("node-view", json!({"restartPolicy": "Never", "containers": [main], "volumes": volumes}));
    let (name, inode) =
        (fs::read_to_string(format!("/proc/{own}/comm")).unwrap(), fs::metadata(cgroups).unwrap().ino());
    assert_eq!(seen(&node, "node-view").await, format!("{name}{name}{name}{inode}\n{inode}\n"));
    node.api.terminate("node-view", 1);
    gone(&node, "node-view", &uid).await;
    assert_eq!(fs::metadata(cgroups).unwrap().ino(), inode);
}

#[tokio::test(flavor = "multi_thread")]
async fn propagation_and_recursive_read_only_apply_to_the_mounts_in_a_volume() {
    let Some(node) = Node::start("submounts").await else { return };
    node.import_busybox().await;
    let mount = |name: &str| {
        let path = node.dir.path().join(name);
        fs::create_dir_all(&path).unwrap();
        mounts::filesystem("tmpfs", &path, MountFlags::empty(), "size=1m").unwrap();
        rustix::mount::mount_change(&path, MountPropagationFlags::SHARED).unwrap();
        path
    };
    let (disk, _) = (mount("disk"), mount("disk/early"));
    let report = reporting(
        "for d in private slave recursive; do echo $d $(ls /$d/late) $(echo 2>&- >/$d/early/x && echo writable); done",
    );
    let script = format!("until test -e /slave/late/file; do sleep 0.1; done; {report}");
    let mut main = container("main", &script);
    main["volumeMounts"] = json!([{"name": "out", "mountPath": "/out"},
        {"name": "disk", "mountPath": "/private", "readOnly": true},
        {"name": "disk", "mountPath": "/slave", "mountPropagation": "HostToContainer"},
        {"name": "disk", "mountPath": "/recursive", "readOnly": true, "recursiveReadOnly": "Enabled"}]);
    let volumes = json!([host_path("out", node.dir.path().join("out")), host_path("disk", disk)]);
    node.api.bind("submounts", json!({"restartPolicy": "Never", "containers": [main], "volumes": volumes}));
    node.api.until("submounts", "running", running).await;
    fs::write(mount("disk/late").join("file"), "").unwrap();
    assert_eq!(seen(&node, "submounts").await, "private writable\nslave file writable\nrecursive\n");
}
