//! What a Pod's volumes and volumeMounts become, compared with the kubelet's rules.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::inputs::{Facts, Refs};
use crate::local::Access;
use crate::mounts::{self, Mounts};
use crate::{Places, payload, used};

fn pod(volumes: &Value, mounts: &Value) -> Pod {
    let spec = json!({"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]});
    serde_json::from_value(json!({"spec": spec})).unwrap()
}

fn resolve(dir: &Path, pod: &Pod) -> Mounts {
    let places = Places { disk: dir.join("agent/disk"), memory: dir.join("memory"), ..Places::default() };
    mounts::of(pod, &pod.spec.as_ref().unwrap().containers[0], &places, &[]).unwrap()
}

fn source(mounts: &Mounts) -> &Path {
    mounts.mounts[0].source().as_ref().unwrap()
}

#[test]
fn only_volumes_that_a_container_names_are_used() {
    let mount = |name: &str| json!({"name": name, "mountPath": "/m"});
    let volumes = ["init", "main", "device", "debug", "unused"].map(|name| json!({"name": name}));
    let spec = json!({"volumes": volumes, "initContainers": [{"name": "i", "volumeMounts": [mount("init")]}],
        "containers": [{"name": "c", "volumeMounts": [mount("main")], "volumeDevices": [{"name": "device", "devicePath": "/d"}]}],
        "ephemeralContainers": [{"name": "e", "volumeMounts": [mount("main"), mount("debug")]}]});
    let pod: Arc<Pod> = Arc::new(serde_json::from_value(json!({"spec": spec})).unwrap());
    assert_eq!(Vec::from_iter(used::at_start(&pod)), ["device", "init", "main"]);
    let narrowed = used::only(&pod, &used::later(&pod));
    assert_eq!(json!(narrowed.spec.as_ref().unwrap().volumes), json!([{"name": "debug"}]));
}

#[test]
fn a_volumes_directory_has_the_kubelets_mode() {
    for (kind, source, mode) in [
        ("emptyDir", json!({}), 0o777),
        ("emptyDir", json!({"medium": "Memory"}), 0o1777),
        ("configMap", json!({"name": "x"}), 0o777),
        ("secret", json!({}), 0o1777),
        ("projected", json!({}), 0o1777),
        ("downwardAPI", json!({}), 0o1777),
    ] {
        let volume = serde_json::from_value(json!({"name": "v", kind: source})).unwrap();
        assert_eq!(Access::of(&volume, &Pod::default()).mode, mode, "{kind}");
    }
}

#[test]
fn item_paths_are_cleaned_and_empty_lists_select_nothing_away() {
    let config = serde_json::from_value(json!({"data": {"k": "v"}})).unwrap();
    let refs = Refs { config_maps: [("c".to_owned(), Arc::new(config))].into(), ..Refs::default() };
    let items = ["./a", "b//c", "d/./e/"].map(|path| json!({"key": "k", "path": path}));
    let sources = json!([{}, {"configMap": {"name": "c", "items": items}}, {"configMap": {"name": "c", "items": []}}]);
    let volume = serde_json::from_value(json!({"name": "v", "projected": {"sources": sources}})).unwrap();
    let files = payload::of(&volume, &Pod::default(), &refs, &Facts::default()).unwrap().unwrap();
    assert_eq!(Vec::from_iter(files.keys()), ["a", "b/c", "d/e", "k"]);
}

#[test]
fn propagation_and_recursion_are_in_the_options() {
    let dir = tempfile::tempdir().unwrap();
    let (recursive, following) =
        (json!({"readOnly": true, "recursiveReadOnly": "IfPossible"}), json!({"mountPropagation": "HostToContainer"}));
    for (path, mut mount, options) in [
        ("other", json!({}), "rbind rprivate rw"),
        ("other", json!({"subPath": "part"}), "bind rprivate rw"),
        ("other", following, "rbind rslave rw"),
        ("other", json!({"recursiveReadOnly": "Enabled"}), "rbind rprivate rw"),
        ("agent", json!({"readOnly": true}), "rbind rslave ro"),
        ("agent", recursive, "rbind rprivate ro rro"),
    ] {
        (mount["name"], mount["mountPath"]) = ("v".into(), "/v".into());
        let pod = pod(&json!([{"name": "v", "hostPath": {"path": dir.path().join(path)}}]), &json!([mount]));
        let found = resolve(dir.path(), &pod).mounts[0].options().as_ref().unwrap().join(" ");
        assert_eq!(found, options, "{mount}");
    }
}

#[test]
fn the_later_of_two_spellings_of_a_path_wins_with_its_own_sub_path() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = json!([{"name": "v", "hostPath": {"path": dir.path()}}]);
    let mounts = json!([{"name": "v", "mountPath": "/m", "subPath": "part"}, {"name": "v", "mountPath": "/m/"}]);
    let found = resolve(dir.path(), &pod(&volumes, &mounts));
    assert_eq!((found.mounts.len(), found.sub_paths.len(), source(&found)), (1, 0, dir.path()));
}

#[test]
fn a_sub_path_follows_an_absolute_link_that_stays_in_its_host_path() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    fs::create_dir(at("real")).unwrap();
    symlink(at("real"), at("absolute")).unwrap();
    symlink("/real", at("rooted")).unwrap();
    for (sub_path, found, warnings) in [("absolute", "real", 0), ("absolute/new", "real/new", 0), ("rooted", "real", 1)]
    {
        let mounts = json!([{"name": "v", "mountPath": "/m", "subPath": sub_path}]);
        let mounts = resolve(dir.path(), &pod(&json!([{"name": "v", "hostPath": {"path": dir.path()}}]), &mounts));
        assert_eq!((source(&mounts), mounts.warnings.len()), (&*at(found), warnings), "{sub_path}");
    }
}

#[test]
fn what_a_kubelet_would_refuse_gets_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["conf", "empty/there", "image", "odd"] {
        fs::create_dir_all(dir.path().join("agent/disk").join(name)).unwrap();
        fs::write(dir.path().join("agent/disk").join(name).join("file"), "").unwrap();
    }
    let volumes = json!([{"name": "conf", "configMap": {"name": "c"}}, {"name": "empty", "emptyDir": {}},
        {"name": "image", "image": {}}, {"name": "odd", "emptyDir": {"medium": "Tape"}},
        {"name": "host", "hostPath": {"path": dir.path().join("absent")}}]);
    let mount = |name: &str, path: &str, sub_path: &str| json!({"name": name, "mountPath": path, "subPath": sub_path});
    let read_only = json!({"name": "empty", "mountPath": "/m", "readOnly": true});
    for (mounts, warning) in [
        (json!([mount("conf", "/m", ""), mount("empty", "/m/dir", "")]), None),
        (json!([mount("conf", "/m", ""), mount("conf", "/m/new", "file")]), Some("a file cannot be mounted")),
        (json!([mount("empty", "/m", ""), mount("conf", "/m/new", "file")]), None),
        (json!([read_only, mount("conf", "/m/there", "")]), None),
        (json!([read_only, mount("conf", "/m/new", "")]), Some("mount point does not exist")),
        (json!([mount("image", "/m", "file")]), Some("must be a directory")),
        (json!([mount("odd", "/m", "")]), Some("medium")),
        (json!([mount("host", "/m", "part")]), Some("must exist")),
        (json!([mount("host", "/m", "part")]), None),
        (json!([{"name": "empty", "mountPath": "/m", "recursiveReadOnly": "Enabled"}]), Some("needs readOnly")),
    ] {
        let warnings = resolve(dir.path(), &pod(&volumes, &mounts)).warnings;
        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{mounts}: {warnings:?}");
        assert!(warnings.concat().contains(warning.unwrap_or_default()), "{mounts}: {warnings:?}");
    }
}
