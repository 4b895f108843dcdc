#![allow(clippy::unwrap_used)]

use std::fs;

use oci_spec::runtime::Spec;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::Injection;
use crate::api::{self, ContainerSetup};
use crate::record::{Grant, Record};

/// In the form that NVIDIA's toolkit writes.
const GPUS: &str = "
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
- name: 0
  containerEdits:
    deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero}]
- name: all
  containerEdits:
    deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero}, {path: /dev/nvidia1, type: c, major: 195, minor: 1}]
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  additionalGids: [0, 44]
  deviceNodes: [{path: /dev/nvidiactl, hostPath: /dev/full, permissions: rw, fileMode: 8630}]
  mounts: [{hostPath: /usr/lib/libcuda.so.1, containerPath: /usr/lib/libcuda.so.1, options: [ro, nosuid, bind]}]
  hooks: [{hookName: createContainer, path: /usr/bin/nvidia-cdi-hook, args: [nvidia-cdi-hook, update-ldcache]}]
";

fn directory(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    files.iter().for_each(|(name, text)| fs::write(directory.path().join(name), text).unwrap());
    directory
}

fn inject(record: Record, visible: &str, directories: &[&TempDir]) -> Result<Value, String> {
    let user = json!({"uid": 7, "gid": 8});
    let mut spec: Spec = serde_json::from_value(json!({
        "ociVersion": "1.0.2",
        "process": {"cwd": "/", "user": user, "env": [format!("NVIDIA_VISIBLE_DEVICES={visible}")]},
        "mounts": [{"destination": "/dev/dri", "type": "bind", "source": "/dev/dri"}],
        "linux": {"resources": {"devices": [{"allow": false, "type": "a", "access": "rwm"}]}},
    }))
    .unwrap();
    let directories: Vec<_> = directories.iter().map(|directory| directory.path()).collect();
    Injection::new(&record, "").apply_from(&directories, &mut spec).map_err(|error| error.to_string())?;
    Ok(serde_json::to_value(spec).unwrap())
}

fn nvidia() -> Record {
    Record { nvidia_handler: true, grants: Vec::new() }
}

fn answered(setup: ContainerSetup) -> Record {
    let mut grant = Grant::default();
    grant.set_up(setup);
    Record { nvidia_handler: false, grants: vec![grant] }
}

fn allowed(spec: &Value) -> Vec<String> {
    let rules = spec["linux"]["resources"]["devices"].as_array().unwrap().iter().filter(|rule| rule["allow"] == true);
    rules.map(|rule| format!("{}:{} {}", rule["major"], rule["minor"], rule["access"].as_str().unwrap())).collect()
}

#[test]
fn the_variable_selects_gpus_only_under_the_handler() {
    let cdi = directory(&[("nvidia.yaml", GPUS)]);
    for (record, visible, expected) in [
        (nvidia(), "0", &["1:7 rw", "1:5 rwm"][..]),
        (nvidia(), "all,nvidia.com/gpu=0", &["1:7 rw", "1:5 rwm", "195:1 rwm"]),
        (nvidia(), "void", &[]),
        (nvidia(), "", &[]),
        (Record::default(), "all", &[]),
    ] {
        assert_eq!(allowed(&inject(record, visible, &[&cdi]).unwrap()), expected, "{visible}");
    }
    let spec = inject(nvidia(), "0,all", &[&cdi]).unwrap();
    assert_eq!(spec["process"]["env"], json!(["NVIDIA_VISIBLE_DEVICES=void"]));
    assert_eq!(spec["process"]["user"]["additionalGids"], json!([44]));
    assert_eq!(spec["hooks"]["createContainer"].as_array().unwrap().len(), 1);
    assert_eq!(spec["mounts"][1]["type"], "bind");
    let control =
        json!({"path": "/dev/nvidiactl", "type": "c", "major": 1, "minor": 7, "fileMode": 0o666, "uid": 7, "gid": 8});
    assert_eq!(spec["linux"]["devices"][0], control);
    assert_eq!(spec["linux"]["devices"].as_array().unwrap().len(), 3);
}

#[test]
fn a_pod_that_requests_gpus_gets_only_those_under_each_list_strategy() {
    let cdi = directory(&[("nvidia.yaml", GPUS)]);
    let listed = |list: &str| ContainerSetup {
        envs: [("NVIDIA_VISIBLE_DEVICES".to_owned(), list.to_owned())].into(),
        ..Default::default()
    };
    let root = "/var/run/nvidia-container-devices";
    let mount =
        |id| api::Mount { container_path: format!("{root}/{id}"), host_path: "/dev/null".into(), read_only: false };
    let annotations = [("cdi.k8s.io/plugin_0".to_owned(), "nvidia.com/gpu=0".to_owned())].into();
    let cdi_devices = vec![api::CdiDevice { name: "nvidia.com/gpu=0".into() }];
    for setup in [
        listed("0"),
        ContainerSetup { mounts: vec![mount("0"), mount("imex/3")], ..listed(root) },
        ContainerSetup { annotations, ..Default::default() },
        ContainerSetup { cdi_devices: cdi_devices.clone(), ..Default::default() },
        ContainerSetup { cdi_devices, ..listed("GPU-only-in-the-plugins-specification") },
    ] {
        let mut record = Record { nvidia_handler: true, ..answered(setup) };
        for visible in ["all", "void", root] {
            assert_eq!(
                allowed(&inject(record.clone(), visible, &[&cdi]).unwrap()),
                ["1:7 rw", "1:5 rwm"],
                "{record:?}"
            );
        }
        record.grants[0].container = "another".to_owned();
        assert_eq!(allowed(&inject(record, "all", &[&cdi]).unwrap()), [""; 0]);
    }
}

#[test]
fn a_later_directory_overrides_an_earlier_one() {
    let device = json!({"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/null"}]}});
    let generated = json!({"cdiVersion": "1.0.0", "kind": "nvidia.com/gpu", "devices": [device]}).to_string();
    let (etc, run) = (directory(&[("a.yaml", GPUS), ("b.yaml", GPUS)]), directory(&[("a.json", &generated)]));
    assert_eq!(allowed(&inject(nvidia(), "0", &[&etc, &run]).unwrap()), ["1:3 rwm"]);
    assert!(inject(nvidia(), "all", &[&etc, &run]).unwrap_err().contains("is defined in both"));
}

#[test]
fn errors_name_their_cause() {
    for (from, to, visible, expected) in [
        ("", "", "7", "CDI device \"nvidia.com/gpu=7\" is not defined in /"),
        ("", "", "example.com/disk=0", "whose vendor is not nvidia.com"),
        ("", "", "notnvidia.com/disk=0", "whose vendor is not nvidia.com"),
        ("0.5.0", "2.0.0", "0", "nvidia.yaml: cdiVersion \"2.0.0\" is not supported"),
        ("hostPath: /dev/zero", "hostpath: /dev/zero", "0", "nvidia.yaml: unknown field `hostpath`"),
        ("/dev/zero", "/dev/absent", "0", "cannot use the node's device /dev/absent"),
        ("/dev/zero", "/proc/version", "0", "not a device"),
        ("/dev/nvidia0", "/dev/../etc/x", "0", "invalid path"),
        ("type: c", "type: a", "all", "invalid type"),
        ("permissions: rw", "permissions: rx", "0", "invalid permissions"),
        ("createContainer", "prestart", "0", "a hook of type \"prestart\""),
        ("additionalGids", "netDevices", "0", "the field \"netDevices\""),
    ] {
        let cdi = directory(&[("nvidia.yaml", &GPUS.replace(from, to))]);
        let error = inject(nvidia(), visible, &[&cdi]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_plugins_answer_becomes_nodes_mounts_and_rules() {
    let cdi = directory(&[("nvidia.yaml", GPUS)]);
    let link = cdi.path().join("by-id");
    std::os::unix::fs::symlink("/dev/null", &link).unwrap();
    let device = |container_path: &str, host_path: &str| api::DeviceSpec {
        container_path: container_path.into(),
        host_path: host_path.into(),
        permissions: "r".into(),
    };
    let mount = |path: &str| api::Mount { container_path: path.into(), host_path: "/lib".into(), read_only: true };
    let devices =
        vec![device("/dev/a", link.to_str().unwrap()), device("/dev/dri/b", "/dev/zero"), device("/c", "/dev/full")];
    let setup = ContainerSetup { devices, mounts: vec![mount("/dev/dri"), mount("/opt")], ..ContainerSetup::default() };
    let spec = inject(answered(setup), "all", &[&cdi]).unwrap();
    assert_eq!(allowed(&spec), ["1:3 r", "1:5 r", "1:7 r"]);
    assert_eq!(spec["linux"]["devices"].as_array().unwrap().len(), 1);
    assert_eq!(spec["linux"]["devices"][0]["path"], "/dev/a");
    let sources: Vec<&Value> = spec["mounts"].as_array().unwrap().iter().map(|mount| &mount["source"]).collect();
    assert_eq!(sources, ["/lib", "/dev/full", "/dev/dri"]);

    let annotations = [("cdi.k8s.io/plugin_0".to_owned(), "nvidia.com/gpu=0".to_owned())].into();
    let cdi_devices = vec![api::CdiDevice { name: "nvidia.com/gpu=0".into() }];
    for setup in
        [ContainerSetup { annotations, ..Default::default() }, ContainerSetup { cdi_devices, ..Default::default() }]
    {
        assert_eq!(allowed(&inject(answered(setup), "all", &[&cdi]).unwrap()), ["1:7 rw", "1:5 rwm"]);
    }
}
