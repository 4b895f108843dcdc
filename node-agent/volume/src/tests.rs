//! Volumes on temporary folders.
#![allow(clippy::unwrap_used, missing_docs)]
use super::*;
use crate::inputs::{Facts, Refs};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, HostPathVolumeSource};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, sync::Arc};

fn refs(config: Value) -> Refs {
    Refs {
        config_maps: BTreeMap::from([("cfg".into(), Arc::new(serde_json::from_value(config).unwrap()))]),
        secrets: BTreeMap::from([(
            "sec".into(),
            Arc::new(serde_json::from_value(json!({"data": {"key": "czNjcmV0"}})).unwrap()),
        )]),
    }
}

fn content(volume: Value, refs: &Refs) -> Result<payload::Payload, VolumeError> {
    let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "labels": {"a": "b"}}})).unwrap();
    let volume = serde_json::from_value(volume).unwrap();
    payload::of(&volume, &pod, refs, &Facts::default()).map(Option::unwrap)
}

#[test]
fn payloads_follow_items_modes_and_optional() {
    let refs = refs(json!({"data": {"a": "1", "b": "2"}, "binaryData": {"c": "AAE="}}));
    let all = content(json!({"name": "v", "configMap": {"name": "cfg"}}), &refs).unwrap();
    assert_eq!(all.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
    assert_eq!((all["c"].data.as_slice(), all["a"].mode), ([0u8, 1].as_slice(), 0o644));
    let some = json!({"name": "v", "configMap": {"name": "cfg", "defaultMode": 0o600,
        "items": [{"key": "a", "path": "x/y"}, {"key": "b", "path": "z", "mode": 0o400}]}});
    let some = content(some, &refs).unwrap();
    assert_eq!((some["x/y"].mode, some["z"].mode), (0o600, 0o400));
    let missing = json!({"name": "v", "configMap": {"name": "cfg", "items": [{"key": "q", "path": "q"}]}});
    assert!(matches!(content(missing, &refs), Err(VolumeError::MissingKey { .. })));
    let gone = content(json!({"name": "v", "secret": {"secretName": "no"}}), &refs).unwrap_err();
    assert_eq!(gone.to_string(), "MountVolume.SetUp failed for volume \"v\" : secret \"no\" not found");
    assert!(content(json!({"name": "v", "secret": {"secretName": "no", "optional": true}}), &refs).unwrap().is_empty());
    for path in ["../x", "/x", "a/../b", "..data", ""] {
        let evil = json!({"name": "v", "configMap": {"name": "cfg", "items": [{"key": "a", "path": path}]}});
        assert!(matches!(content(evil, &refs), Err(VolumeError::Path { .. })), "{path}");
    }
    let projected = json!({"name": "v", "projected": {"sources": [
        {"secret": {"name": "sec"}}, {"configMap": {"name": "cfg", "items": [{"key": "a", "path": "a"}]}},
        {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]}});
    let projected = content(projected, &refs).unwrap();
    assert_eq!(projected["key"].data, b"s3cret");
    assert_eq!(projected["labels"].data, b"a=\"b\"");
}

#[test]
fn resources_of_a_sidecar_are_shown() {
    let sidecar = json!({"name": "proxy", "resources": {"limits": {"memory": "64Mi"}}});
    let pod =
        serde_json::from_value(json!({"spec": {"initContainers": [sidecar], "containers": [{"name": "a"}]}})).unwrap();
    let volume = serde_json::from_value(json!({"name": "v", "downwardAPI": {"items": [
        {"path": "mem", "resourceFieldRef": {"containerName": "proxy", "resource": "limits.memory"}}]}}));
    let shown = payload::of(&volume.unwrap(), &pod, &refs(json!({})), &Facts::default()).unwrap().unwrap();
    assert_eq!(shown["mem"].data, b"67108864");
}

#[test]
fn a_sub_path_of_a_variable_without_a_value_mounts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [
        {"name": "a", "volumeMounts": [{"name": "v", "mountPath": "/data", "subPathExpr": "$(TENANT)"}]}],
        "volumes": [{"name": "v", "hostPath": {"path": dir.path()}}]}}))
    .unwrap();
    let places = Places { disk: dir.path().into(), memory: dir.path().into(), ..Places::default() };
    let mounted = |env: &[(&str, &str)]| {
        let env: Vec<_> = env.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
        mounts::of(&pod, &pod.spec.as_ref().unwrap().containers[0], &places, &env)
    };
    assert!(mounted(&[("TENANT", "one")]).unwrap().mounts[0].source().as_ref().unwrap().ends_with("one"));
    for env in [&[("TENANT", "")][..], &[]] {
        let refused = mounted(env).unwrap_err().to_string();
        assert!(refused.contains("missing value for TENANT"), "{refused}");
    }
}

#[test]
fn some_volumes_show_their_pod() {
    let field = json!({"items": [{"path": "l", "fieldRef": {"fieldPath": "metadata.labels"}}]});
    for (volume, shows) in [
        (json!({"name": "v", "downwardAPI": field}), true),
        (json!({"name": "v", "projected": {"sources": [{"secret": {"name": "s"}}, {"downwardAPI": field}]}}), true),
        (json!({"name": "v", "projected": {"sources": [{"secret": {"name": "s"}}]}}), false),
        (json!({"name": "v", "emptyDir": {}}), false),
    ] {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [], "volumes": [volume]}})).unwrap();
        assert_eq!(show_pod(&pod), shows, "{volume}");
    }
}

#[test]
fn content_is_replaced_as_a_whole() {
    let dir = tempfile::tempdir().unwrap();
    let volume = dir.path().join("v");
    let make = |config: Value| {
        let items = json!({"name": "v", "configMap": {"name": "cfg"}});
        content(items, &refs(config)).unwrap()
    };
    let one = make(json!({"data": {"a": "1", "gone": "x"}}));
    assert!(atomic::write(&volume, &one, None, &BTreeMap::new()).unwrap());
    assert!(!atomic::write(&volume, &one, None, &BTreeMap::new()).unwrap(), "nothing changed");
    let first = fs::read_link(volume.join("..data")).unwrap();
    assert_eq!(fs::read_to_string(volume.join("a")).unwrap(), "1");
    // A reader that has the old folder open keeps a consistent view by the link alone.
    assert_eq!(fs::read_link(volume.join("a")).unwrap(), Path::new("..data/a"));
    assert!(atomic::write(&volume, &make(json!({"data": {"a": "2", "new": "y"}})), None, &BTreeMap::new()).unwrap());
    assert_ne!(fs::read_link(volume.join("..data")).unwrap(), first);
    assert_eq!(fs::read_to_string(volume.join("a")).unwrap(), "2");
    assert_eq!(fs::read_to_string(volume.join("new")).unwrap(), "y");
    assert!(!volume.join("gone").exists() && fs::symlink_metadata(volume.join("gone")).is_err());
    assert!(!volume.join(first).exists(), "the old folder is removed");
}

#[test]
fn fs_group_may_read() {
    let dir = tempfile::tempdir().unwrap();
    let items = json!({"name": "v", "secret": {"secretName": "sec", "defaultMode": 0o400}});
    let content = content(items, &refs(json!({}))).unwrap();
    if !rustix::process::geteuid().is_root() {
        eprintln!("SKIPPED: fs_group_may_read: needs root to change groups");
        return;
    }
    atomic::write(dir.path(), &content, Some(1234), &BTreeMap::new()).unwrap();
    let meta = fs::metadata(dir.path().join("key")).unwrap();
    assert_eq!(meta.permissions().mode() & 0o777, 0o440);
    assert_eq!(std::os::unix::fs::MetadataExt::gid(&meta), 1234);
    assert!(!atomic::write(dir.path(), &content, Some(1234), &BTreeMap::new()).unwrap());
}

#[test]
fn sub_paths_never_leave_their_volume() {
    let dir = tempfile::tempdir().unwrap();
    let (volume, outside) = (dir.path().join("v"), dir.path().join("outside"));
    fs::create_dir_all(volume.join("in/side")).unwrap();
    fs::create_dir_all(&outside).unwrap();
    let base = fs::canonicalize(&volume).unwrap();
    assert_eq!(subpath::resolve(&volume, "in/side").unwrap(), base.join("in/side"));
    assert_eq!(subpath::resolve(&volume, "made/now").unwrap(), base.join("made/now"));
    for bad in ["../outside", "/etc", "in/../../outside"] {
        assert!(subpath::resolve(&volume, bad).is_err(), "{bad}");
    }
    std::os::unix::fs::symlink(&outside, volume.join("absolute")).unwrap();
    std::os::unix::fs::symlink("../outside", volume.join("climbing")).unwrap();
    std::os::unix::fs::symlink("in", volume.join("honest")).unwrap();
    for link in ["absolute", "climbing"] {
        match subpath::resolve(&volume, link) {
            Ok(found) => assert!(found.starts_with(&base), "{link} leads to {}", found.display()),
            Err(error) => eprintln!("{link}: {error}"),
        }
    }
    assert!(fs::read_dir(&outside).unwrap().next().is_none(), "something was made outside");
    assert_eq!(subpath::resolve(&volume, "honest/side").unwrap(), base.join("in/side"));
}

#[test]
fn a_sub_path_that_is_made_is_as_open_as_its_volume() {
    let dir = tempfile::tempdir().unwrap();
    let set = |name: &str, mode| fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
    fs::create_dir(dir.path().join("there")).unwrap();
    set("there", 0o700);
    set("", 0o2777);
    subpath::resolve(dir.path(), "tmp").unwrap();
    subpath::resolve(dir.path(), "there/made/now").unwrap();
    let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o7777;
    assert_eq!(["tmp", "there", "there/made", "there/made/now"].map(mode), [0o2777, 0o700, 0o2777, 0o2777]);
}

#[test]
fn host_paths_are_checked_by_type() {
    let dir = tempfile::tempdir().unwrap();
    let check = |name: &str, kind: &str| {
        let path = dir.path().join(name).to_string_lossy().into_owned();
        local::host_path("v", &HostPathVolumeSource { path, type_: Some(kind.into()) })
    };
    fs::write(dir.path().join("file"), "").unwrap();
    assert!(check("file", "File").is_ok() && check("file", "").is_ok());
    assert!(matches!(check("file", "Directory"), Err(VolumeError::HostPath { .. })));
    assert!(matches!(check("none", "Directory"), Err(VolumeError::HostPath { .. })));
    assert!(!dir.path().join("none").exists(), "only looked for");
    assert!(check("none", "").is_ok() && dir.path().join("none").is_dir());
    assert_eq!(fs::metadata(dir.path().join("none")).unwrap().permissions().mode() & 0o7777, 0o755);
    assert!(check("a/b", "DirectoryOrCreate").is_ok() && dir.path().join("a/b").is_dir());
    assert!(check("new", "FileOrCreate").is_ok() && dir.path().join("new").is_file());
    assert!(check("file", "Socket").is_err());
}

#[test]
fn empty_dirs_on_disk_and_in_memory_come_and_go() {
    let dir = tempfile::tempdir().unwrap();
    let volumes = dir.path().join("volumes");
    let open = local::Access { mode: 0o777, group: None };
    local::empty_dir(&volumes.join("disk"), "disk", &EmptyDirVolumeSource::default(), open).unwrap();
    let mode = |name: &str| fs::metadata(volumes.join(name)).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode("disk"), 0o777);
    // What the Pod made of it stays when the agent comes back.
    fs::set_permissions(volumes.join("disk"), fs::Permissions::from_mode(0o1700)).unwrap();
    local::empty_dir(&volumes.join("disk"), "disk", &EmptyDirVolumeSource::default(), open).unwrap();
    assert_eq!(mode("disk"), 0o1700);
    let memory = EmptyDirVolumeSource { medium: Some("Memory".into()), ..Default::default() };
    match local::empty_dir(&volumes.join("mem"), "mem", &memory, open) {
        Ok(()) => {
            assert!(local::is_mount_point(&volumes.join("mem")).unwrap());
            assert_eq!(mode("mem"), 0o777);
            fs::write(volumes.join("mem/x"), "x").unwrap();
            fs::set_permissions(volumes.join("mem"), fs::Permissions::from_mode(0o750)).unwrap();
            local::empty_dir(&volumes.join("mem"), "mem", &memory, open).unwrap();
            assert_eq!(mode("mem"), 0o750);
            assert!(volumes.join("mem/x").exists(), "kept over the agent's restart");
            fs::create_dir_all(volumes.join("old-secret/..data")).unwrap();
            for (name, is_mounted) in [("secret", true), ("old-secret", false)] {
                local::secret_directory(&volumes.join(name), open).unwrap();
                assert_eq!(local::is_mount_point(&volumes.join(name)).unwrap(), is_mounted, "{name}");
            }
        }
        Err(error) => eprintln!("SKIPPED: emptyDir in memory: {error}"),
    }
    // A link to somewhere else is removed, not followed.
    fs::create_dir(dir.path().join("precious")).unwrap();
    fs::write(dir.path().join("precious/file"), "").unwrap();
    std::os::unix::fs::symlink(dir.path().join("precious"), volumes.join("disk/link")).unwrap();
    local::remove(&volumes).unwrap();
    assert!(!volumes.exists() && dir.path().join("precious/file").exists());
    local::remove(&volumes).unwrap();
}

#[test]
fn mount_points_survive_an_update() {
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let nested = BTreeMap::from([("tls".into(), true), ("sub/tls".into(), true), ("covered".into(), false)]);
    let write = |text: &str, paths: &[&str]| {
        let file = || payload::File { data: text.as_bytes().to_vec(), mode: 0o644, owner: None };
        let content = paths.iter().map(|path| ((*path).to_owned(), file())).collect();
        assert!(atomic::write(dir.path(), &content, None, &nested).unwrap());
    };
    write("old", &["sub/a", "sub/gone", "covered"]);
    // As the shim does.
    fs::create_dir(at("tls")).unwrap();
    fs::create_dir(at("sub/tls")).unwrap();
    let inodes = || ["tls", "sub/tls", "covered"].map(|name| fs::metadata(at(name)).unwrap().ino());
    let before = inodes();
    write("new", &["sub/a", "covered"]);
    assert_eq!(inodes(), before);
    assert_eq!(["sub/a", "covered"].map(|name| fs::read_to_string(at(name)).unwrap()), ["new", "new"]);
    assert!(!at("sub/gone").is_symlink());
    write("new", &["sub/a"]);
    assert_eq!((inodes(), fs::read(at("covered")).unwrap().len()), (before, 0));
}

#[test]
fn a_memory_volume_is_capped_at_the_memory_limit() {
    for (size_limit, wanted) in
        [(None, "67108864"), (Some("1Gi"), "67108864"), (Some("0"), "67108864"), (Some("1Ki"), "1024")]
    {
        let source = serde_json::from_value(json!({"medium": "Memory", "sizeLimit": size_limit})).unwrap();
        assert_eq!(local::capped(&source, 64 << 20).size_limit.unwrap().0, wanted);
    }
}

#[test]
fn a_token_is_private_if_the_pods_user_or_group_is_known() {
    use std::os::unix::fs::MetadataExt as _;
    if !rustix::process::geteuid().is_root() {
        eprintln!("SKIPPED: a_token_is_private_if_the_pods_user_or_group_is_known: needs root to change owners");
        return;
    }
    let volume = json!({"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}});
    let volume: Volume = serde_json::from_value(volume).unwrap();
    let dir = tempfile::tempdir().unwrap();
    for (pod_user, init_user, group, expected) in [
        (None, None, None, (0o644, 0)),
        (Some(7), None, None, (0o600, 7)),
        (Some(8), Some(8), None, (0o600, 8)),
        (Some(7), Some(8), None, (0o644, 0)),
        (None, Some(8), None, (0o644, 0)),
        (None, None, Some(9), (0o640, 0)),
        (Some(7), None, Some(9), (0o640, 7)),
    ] {
        let pod = json!({"spec": {"securityContext": {"runAsUser": pod_user, "fsGroup": group}, "containers": [{"name": "c"}],
                "initContainers": [{"name": "i", "securityContext": {"runAsUser": init_user}}]}});
        let file = |name: &str| (name.to_owned(), payload::File { data: vec![1], mode: 0o644, owner: None });
        let mut content = payload::Payload::from([file("token"), file("ca.crt")]);
        payload::restrict_tokens(&mut content, &volume, &serde_json::from_value(pod.clone()).unwrap());
        atomic::write(dir.path(), &content, group, &BTreeMap::new()).unwrap();
        let access = |name| fs::metadata(dir.path().join(name)).map(|meta| (meta.mode() & 0o777, meta.uid())).unwrap();
        assert_eq!([access("token"), access("ca.crt")], [expected, (0o644, 0)], "{pod}");
        assert!(!atomic::write(dir.path(), &content, group, &BTreeMap::new()).unwrap());
    }
}
