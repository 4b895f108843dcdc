//! How a container's program comes to run, and what is said where it does not.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::{Pod, WITHIN, pod};
use serde_json::{Value, json};
use trellis_shim_protocol::{CreateContainer, defaults};

fn program(pod: &Pod, name: &str, text: &str, mode: u32) {
    let file = pod.data.path().join("layer/bin").join(name);
    fs::write(&file, text).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
}

fn request(pod: &Pod, id: &str, argv: &[&str], change: impl FnOnce(&mut Value)) -> CreateContainer {
    let mut request = pod.request(id, "");
    request.spec["process"]["args"] = json!(argv);
    change(&mut request.spec);
    request
}

fn code(pod: &Pod, id: &str) -> i32 {
    pod.client().wait(id, Some(WITHIN)).unwrap().code
}

fn unconfined(spec: &mut Value) {
    spec["linux"]["seccomp"] = Value::Null;
}

#[test]
fn a_program_needs_to_be_executable_by_its_user_only() {
    let Some(pod) = pod("a_program_needs_to_be_executable_by_its_user_only") else { return };
    program(&pod, "own", "#!/bin/sh\nexit 5\n", 0o700);
    pod.run_request(request(&pod, "filtered", &["own"], |_| ()));
    pod.run_request(request(&pod, "unconfined", &["/bin/own"], unconfined));
    assert_eq!((code(&pod, "filtered"), code(&pod, "unconfined")), (5, 5));
    // With CAP_DAC_OVERRIDE it might.
    let other = request(&pod, "other", &["own"], |s| {
        s["process"]["user"] = json!({"uid": 1000, "gid": 1000});
        s["process"]["capabilities"] = json!({"bounding": [], "effective": [], "permitted": []});
    });
    let error = pod.client().create(other).unwrap_err();
    assert_eq!(error.to_string(), "exec: \"own\": permission denied");
}

#[test]
fn a_program_that_cannot_be_executed_says_so_in_the_log() {
    let Some(pod) = pod("a_program_that_cannot_be_executed_says_so_in_the_log") else { return };
    program(&pod, "odd", "#!/bin/bash\r\n", 0o755);
    pod.run_request(request(&pod, "filtered", &["/bin/odd"], |_| ()));
    pod.run_request(request(&pod, "unconfined", &["odd"], unconfined));
    for (id, said) in [("filtered", "exec \"/bin/odd\": no such file"), ("unconfined", "exec \"odd\": no such file")] {
        assert_eq!(code(&pod, id), 127);
        let lines = pod.lines(id, "stderr");
        assert!(lines.len() == 1 && lines[0].starts_with(said) && lines[0].contains("interpreter"), "{lines:?}");
    }
    program(&pod, "foreign", "\x7fELF\x02\x01\x01\0\nexit 0\n", 0o755);
    program(&pod, "plain", "exit $1\n", 0o755);
    pod.run_request(request(&pod, "foreign", &["foreign"], |_| ()));
    pod.run_request(request(&pod, "plain", &["plain", "7"], |_| ()));
    assert_eq!((code(&pod, "foreign"), code(&pod, "plain")), (126, 7));
    assert_eq!(pod.lines("foreign", "stderr"), ["exec \"foreign\": exec format error"]);
}

#[test]
fn without_a_filter_capabilities_are_dropped_all_the_same() {
    let Some(pod) = pod("without_a_filter_capabilities_are_dropped_all_the_same") else { return };
    pod.run_request(request(&pod, "a", &["grep", "-E", "^(Cap|Seccomp:)", "/proc/self/status"], unconfined));
    assert_eq!(code(&pod, "a"), 0);
    let set = "00000000a80425fb";
    let wanted = [("Inh", "0000000000000000"), ("Prm", set), ("Eff", set), ("Bnd", set), ("Amb", "0000000000000000")];
    let mut wanted: Vec<String> = wanted.iter().map(|(name, set)| format!("Cap{name}:\t{set}")).collect();
    wanted.push("Seccomp:\t0".to_owned());
    assert_eq!(pod.lines("a", "stdout"), wanted);
}

/// A folder stands for the node's `/dev`, which a test must not put at risk.
#[test]
fn a_volume_on_dev_is_seen_whole_and_left_as_it_is() {
    let Some(pod) = pod("a_volume_on_dev_is_seen_whole_and_left_as_it_is") else { return };
    let volume = pod.data.path().join("dev");
    fs::create_dir_all(volume.join("shm")).unwrap();
    for name in ["ptmx", "disk"] {
        fs::write(volume.join(name), "").unwrap();
    }
    let names = || {
        let mut names: Vec<_> = fs::read_dir(&volume).unwrap().map(|e| e.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = names();
    let on_dev = |spec: &mut Value| {
        let mounts = spec["mounts"].as_array_mut().unwrap();
        let at = mounts.iter().position(|m| m["destination"] == "/dev").unwrap();
        mounts[at] = serde_json::to_value(defaults::bind(volume.to_str().unwrap(), "/dev", false)).unwrap();
    };
    let script = ["sh", "-c", "ls -A /dev; echo x > /dev/shm/pods"];
    pod.run_request(request(&pod, "filtered", &script, on_dev));
    pod.run_request(request(&pod, "unconfined", &script, |spec| {
        on_dev(spec);
        unconfined(spec);
    }));
    for id in ["filtered", "unconfined"] {
        assert_eq!(code(&pod, id), 0, "{:?}", pod.lines(id, "stderr"));
        assert_eq!(pod.lines(id, "stdout"), ["disk", "ptmx", "shm"]);
    }
    assert_eq!(names(), before);
    assert_eq!(fs::read_dir(volume.join("shm")).unwrap().count(), 0, "that is the Pod's own");
}
