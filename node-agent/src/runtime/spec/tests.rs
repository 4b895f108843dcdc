//! Golden tests of the spec: what a Pod and an image say, what the runtime is told.
#![allow(clippy::unwrap_used, missing_docs)]
use super::{env::*, *};
use k8s_openapi::api::core::v1::{ConfigMap, PodStatus, Secret};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

pub(super) fn pod(spec: Value) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": "web-1", "namespace": "shop", "uid": "u1", "labels": {"app": "web"},
                     "annotations": {"note": "n"}},
        "spec": spec
    }))
    .unwrap()
}

fn image(config: Value) -> ImageConfiguration {
    serde_json::from_value(json!({
        "architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []}, "config": config
    }))
    .unwrap()
}

pub(super) fn facts() -> Facts {
    Facts {
        node_name: "n1".into(),
        host_ips: vec!["172.30.0.11".into()],
        pod_ips: vec!["10.244.1.7".into()],
        service_variables: Vec::new(),
        allocatable_cpu_milli: 2000,
        allocatable_memory_bytes: 1 << 30,
        allocatable_storage_bytes: 5 << 30,
    }
}

fn refs() -> Refs {
    let cm: ConfigMap = serde_json::from_value(json!({"data": {"color": "red", "size": "xl"}})).unwrap();
    let nul: Secret = serde_json::from_value(json!({"data": {"KEY": "aGlkZGVuAHg="}})).unwrap();
    let secret: Secret = serde_json::from_value(json!({"data": {"password": "aHVudGVyMg==", "blob": "/w=="}})).unwrap();
    Refs {
        config_maps: BTreeMap::from([("cfg".to_owned(), Arc::new(cm))]),
        secrets: BTreeMap::from([("sec".to_owned(), Arc::new(secret)), ("nul".to_owned(), Arc::new(nul))]),
    }
}

pub(super) fn built(spec: Value, config: Value) -> Result<Value, SpecError> {
    built_with(vec![], spec, config)
}

fn built_with(mounts: Vec<Mount>, spec: Value, config: Value) -> Result<Value, SpecError> {
    let mut pod = pod(spec);
    let resources = pod.spec.as_ref().unwrap().resources.clone();
    pod.status = Some(PodStatus { resources, ..PodStatus::default() });
    let c = pod.spec.as_ref().unwrap().containers[0].clone();
    let image = image(config);
    let env = resolve(&pod, &c, &refs(), &facts(), &trellis_volume::Places::default())?;
    let db = user::UserDb {
        passwd: "root:x:0:0:root:/root:/bin/sh\nwww:x:33:33:www:/var/www:/bin/false\n".into(),
        group: "root:x:0:\nwww:x:33:\nmedia:x:44:www,other\n".into(),
    };
    let image_user = image.config().as_ref().and_then(|c| c.user().clone()).unwrap_or_default();
    let user = user::resolve(&db, &image_user, &pod, &c)?;
    let input = Input {
        pod: &pod,
        container: &c,
        image: &image,
        env,
        user,
        mounts,
        hostname: "web-1".into(),
        node_memory_bytes: 8 << 30,
    };
    Ok(serde_json::to_value(build(input)?).unwrap())
}

pub(super) fn one(container: Value) -> Value {
    let mut c = json!({"name": "c", "image": "i"});
    c.as_object_mut().unwrap().extend(container.as_object().unwrap().clone());
    json!({"containers": [c]})
}

#[test]
fn command_and_args_follow_kubernetes_table() {
    let config = json!({"Entrypoint": ["/ep"], "Cmd": ["cmd"]});
    for (container, want) in [
        (json!({}), json!(["/ep", "cmd"])),
        (json!({"args": ["a"]}), json!(["/ep", "a"])),
        (json!({"command": ["/c"]}), json!(["/c"])),
        (json!({"command": ["/c"], "args": ["a"]}), json!(["/c", "a"])),
        (
            json!({"args": ["$(X)", "$$(X)", "$(NO)"], "env": [{"name": "X", "value": "v"}]}),
            json!(["/ep", "v", "$(X)", "$(NO)"]),
        ),
    ] {
        assert_eq!(built(one(container), config.clone()).unwrap()["process"]["args"], want);
    }
    assert_eq!(built(one(json!({})), json!({})), Err(SpecError::NoCommand("c".into())));
}

#[test]
fn an_empty_working_dir_is_none() {
    for (own, image, want) in [("", "/app", "/app"), ("/own", "/app", "/own"), ("", "", "/")] {
        let spec = built(one(json!({"command": ["x"], "workingDir": own})), json!({"WorkingDir": image})).unwrap();
        assert_eq!(spec["process"]["cwd"], want);
    }
}

#[test]
fn env_comes_from_everywhere_in_order() {
    let container = json!({
        "command": ["x"],
        "envFrom": [{"prefix": "P_", "configMapRef": {"name": "cfg"}}, {"secretRef": {"name": "gone", "optional": true}}],
        "env": [
            {"name": "A", "value": "one"},
            {"name": "B", "value": "$(A)-$(P_color)-$(IMG)"},
            {"name": "A", "value": "two"},
            {"name": "C", "valueFrom": {"configMapKeyRef": {"name": "cfg", "key": "size"}}},
            {"name": "S", "valueFrom": {"secretKeyRef": {"name": "sec", "key": "password"}}},
            {"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
            {"name": "SA", "valueFrom": {"fieldRef": {"fieldPath": "spec.serviceAccountName"}}},
            {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
            {"name": "MEM", "valueFrom": {"resourceFieldRef": {"resource": "requests.memory", "divisor": "1Mi"}}},
            {"name": "OPT", "valueFrom": {"configMapKeyRef": {"name": "cfg", "key": "none", "optional": true}}}
        ],
        "resources": {"limits": {"cpu": "1500m"}, "requests": {"memory": "100Mi"}}
    });
    let spec = built(one(container), json!({"Env": ["IMG=i", "PATH=/bin", "HOME=/h"]})).unwrap();
    let env: Vec<&str> = spec["process"]["env"].as_array().unwrap().iter().map(|v| v.as_str().unwrap()).collect();
    for want in [
        "PATH=/bin",
        "HOSTNAME=web-1",
        "IMG=i",
        "HOME=/h",
        "P_color=red",
        "P_size=xl",
        "A=two",
        "B=one-red-$(IMG)",
        "C=xl",
        "S=hunter2",
        "N=web",
        "SA=default",
        "IP=10.244.1.7",
        "CPU=2",
        "MEM=100",
    ] {
        assert!(env.contains(&want), "{want} not in {env:?}");
    }
    assert!(!env.iter().any(|e| e.starts_with("OPT=")));
    assert_eq!(env.iter().filter(|e| e.starts_with("A=")).count(), 1);
}

#[test]
fn missing_references_are_named() {
    let env = |source: Value| one(json!({"command": ["x"], "env": [{"name": "V", "valueFrom": source}]}));
    let fail = |source: Value| built(env(source), json!({})).unwrap_err().to_string();
    assert_eq!(fail(json!({"configMapKeyRef": {"name": "no", "key": "k"}})), "configmap \"no\" not found");
    assert_eq!(fail(json!({"secretKeyRef": {"name": "sec", "key": "k"}})), "couldn't find key k in Secret shop/sec");
    assert!(fail(json!({"fieldRef": {"fieldPath": "spec.magic"}})).contains("spec.magic"));
}

#[test]
fn users_come_from_spec_and_image() {
    let user = |spec: Value, image: &str| {
        built(spec, json!({"User": image, "Cmd": ["x"]})).map(|mut s| {
            assert_eq!(s["process"]["user"].as_object_mut().unwrap().remove("umask"), Some(json!(0o022)));
            s["process"]["user"].take()
        })
    };
    let plain = one(json!({}));
    assert_eq!(user(plain.clone(), "www").unwrap(), json!({"uid": 33, "gid": 33, "additionalGids": [33, 44]}));
    assert_eq!(user(plain.clone(), "www:media").unwrap(), json!({"uid": 33, "gid": 44, "additionalGids": [44]}));
    assert_eq!(user(plain.clone(), "1000:2000").unwrap(), json!({"uid": 1000, "gid": 2000, "additionalGids": [2000]}));
    assert_eq!(user(plain.clone(), "").unwrap()["uid"], 0);
    assert_eq!(user(plain, "nobody-here"), Err(SpecError::NoUser { user: "nobody-here".into() }));
    let mut spec = one(json!({"securityContext": {"runAsUser": 33}}));
    spec["securityContext"] = json!({"runAsGroup": 7, "fsGroup": 9, "supplementalGroups": [8]});
    assert_eq!(user(spec, "").unwrap(), json!({"uid": 33, "gid": 7, "additionalGids": [7, 8, 9, 44]}));
    let root = one(json!({"securityContext": {"runAsNonRoot": true}}));
    assert_eq!(user(root.clone(), ""), Err(SpecError::Root("pod: \"web-1_shop(u1)\", container: c".into())));
    assert!(user(root, "33").is_ok());
}

#[test]
fn limits_become_cgroup_figures() {
    let spec = built(
        one(json!({"command": ["x"], "resources": {
            "limits": {"cpu": "500m", "memory": "64Mi"}, "requests": {"cpu": "250m", "memory": "32Mi"}}})),
        json!({}),
    )
    .unwrap();
    let resources = &spec["linux"]["resources"];
    assert_eq!(resources["cpu"], json!({"shares": 256, "quota": 50000, "period": 100000}));
    assert_eq!(resources["memory"]["limit"], 64 << 20);
    assert_eq!(resources["pids"]["limit"], 16384);
    // 32 MiB of 8 GiB.
    assert_eq!(spec["process"]["oomScoreAdj"], 997);
    assert_eq!(resources::oom_score_adj("Guaranteed", 0, 1), -997);
    assert_eq!(resources::oom_score_adj("BestEffort", 0, 1), 1000);
    assert_eq!(resources::oom_score_adj("Burstable", 4 << 30, 8 << 30), 500);
}

#[test]
fn pod_limits_hold_only_where_all_containers_have_them() {
    let limited = json!({"name": "a", "resources": {"limits": {"memory": "10Mi"}, "requests": {"cpu": "100m"}}});
    let free = json!({"name": "b"});
    let all = resources::pod_cgroup(&pod(json!({"containers": [limited]})));
    assert_eq!((all.memory_bytes, all.cpu_shares, all.cpu_quota_micros), (Some(10 << 20), Some(102), None));
    let some = resources::pod_cgroup(&pod(json!({"containers": [limited, free]})));
    assert_eq!(some.memory_bytes, None);
}

#[test]
fn security_contexts_are_applied() {
    let spec = built(
        one(json!({"command": ["x"], "securityContext": {
            "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}})),
        json!({}),
    )
    .unwrap();
    assert_eq!(spec["root"]["readonly"], true);
    assert_eq!(spec["process"]["noNewPrivileges"], true);
    assert_eq!(spec["process"]["capabilities"]["bounding"], json!(["CAP_NET_BIND_SERVICE"]));
    assert!(spec["linux"]["seccomp"].is_object() && spec["linux"]["maskedPaths"].is_array());
    let spec = built(one(json!({"command": ["x"], "securityContext": {"privileged": true}})), json!({})).unwrap();
    assert!(spec["linux"]["seccomp"].is_null() && spec["linux"]["maskedPaths"].is_null());
    let sys = spec["mounts"].as_array().unwrap().iter().find(|m| m["destination"] == "/sys").unwrap();
    assert!(!sys["options"].as_array().unwrap().contains(&json!("ro")));
    let odd = one(json!({"command": ["x"], "securityContext": {"capabilities": {"add": ["FLY"]}}}));
    assert_eq!(built(odd, json!({})).unwrap()["process"]["capabilities"]["bounding"].as_array().unwrap().len(), 14);
    let local = one(
        json!({"command": ["x"], "securityContext": {"seccompProfile": {"type": "Localhost", "localhostProfile": "p"}}}),
    );
    assert!(matches!(built(local, json!({})), Err(SpecError::Seccomp { .. })));
}

#[test]
fn a_terminal_is_given_where_it_is_asked_for() {
    for (tty, term) in [(false, false), (true, true)] {
        let process = built(one(json!({"command": ["sh"], "tty": tty})), json!({})).unwrap()["process"].clone();
        assert_eq!(process["terminal"], tty);
        assert_eq!(process["env"].as_array().unwrap().contains(&json!("TERM=xterm")), term);
    }
}

#[test]
fn an_images_volumes_matter_where_the_root_is_read_only() {
    let image = image(json!({"Volumes": {"/data": {}, "var/lib/x": {}, "/": {}}}));
    let volumes = |read_only: bool| {
        let mut spec = defaults::base_spec(vec!["x".to_owned()]);
        spec.root_mut().as_mut().unwrap().set_readonly(Some(read_only));
        let mut found = image_volumes(&image, &spec);
        found.sort();
        found
    };
    assert_eq!(volumes(false), Vec::<PathBuf>::new());
    assert_eq!(volumes(true), ["/data", "/var/lib/x"].map(PathBuf::from));
}

#[test]
fn the_host_network_brings_none_of_the_nodes_mounts() {
    for privileged in [false, true] {
        let mut pod = one(json!({"command": ["x"], "securityContext": {"privileged": privileged}}));
        let usual = built(pod.clone(), json!({})).unwrap();
        pod["hostNetwork"] = json!(true);
        assert_eq!(built(pod, json!({})).unwrap()["mounts"], usual["mounts"]);
    }
}

#[test]
fn an_empty_entrypoint_is_ignored() {
    let spec = built(one(json!({})), json!({"Entrypoint": [""], "Cmd": ["cmd"]})).unwrap();
    assert_eq!(spec["process"]["args"], json!(["cmd"]));
}

#[test]
fn a_nul_byte_is_refused_without_showing_the_value() {
    let key = json!([{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "nul", "key": "KEY"}}}]);
    for (container, what) in [
        (json!({"env": key, "args": ["$(KEY)"]}), "environment variable \"KEY\""),
        (json!({"envFrom": [{"secretRef": {"name": "nul"}}]}), "environment variable \"KEY\""),
        (json!({"args": ["a", "b\u{0}"]}), "argument 1 of the command"),
        (json!({"workingDir": "/\u{0}"}), "the working directory"),
    ] {
        let error = built(one(container), json!({"Cmd": ["x"]})).unwrap_err();
        assert_eq!(error.to_string(), format!("{what} contains a NUL byte"));
    }
}

#[test]
fn bytes_that_are_not_text_are_replaced_or_quoted() {
    let spec = built(one(json!({"envFrom": [{"secretRef": {"name": "sec"}}]})), json!({"Cmd": ["x"], "Env": ["=x"]}));
    let env = spec.unwrap()["process"]["env"].as_array().unwrap().clone();
    assert!(env.contains(&json!("blob=\u{fffd}")) && !env.contains(&json!("=x")), "{env:?}");
    let mut pod = pod(one(json!({})));
    pod.metadata.annotations = Some(BTreeMap::from([("a".to_owned(), "\"é\u{1b}\n".to_owned())]));
    assert_eq!(field(&pod, "metadata.annotations", &facts()).unwrap(), r#"a="\"é\x1b\n""#);
}

#[test]
fn a_volume_covers_nothing_that_is_mounted_in_it() {
    let own = ["/etc/hosts", "/var/log/last", "/etc", "/var/log", "/dev/shm/x", "/etc/a"];
    let mounts = own.iter().map(|place| defaults::bind("/x", place, false)).collect();
    let spec = built_with(mounts, one(json!({"command": ["x"]})), json!({})).unwrap();
    let places: Vec<_> =
        spec["mounts"].as_array().unwrap().iter().map(|m| m["destination"].as_str().unwrap()).collect();
    for (at, place) in places.iter().enumerate() {
        let covered = places[..at].iter().find(|earlier| Path::new(earlier).starts_with(place));
        assert_eq!(covered, None, "covered by {place}");
    }
    let at = |place: &str| places.iter().position(|p| *p == place).unwrap();
    assert!(at("/etc/hosts") < at("/etc/a"), "otherwise as they were");
}

#[test]
fn a_volume_on_sys_brings_its_own_cgroups_along() {
    let below_sys = |own: &[&str]| {
        let mounts = own.iter().map(|place| defaults::bind("/x", place, true)).collect();
        let spec = built_with(mounts, one(json!({"command": ["x"]})), json!({})).unwrap();
        let places = spec["mounts"].as_array().unwrap().iter().map(|m| m["destination"].as_str().unwrap().to_owned());
        places.filter(|p| p.starts_with("/sys")).collect::<Vec<_>>()
    };
    assert_eq!(below_sys(&[]), ["/sys", "/sys/fs/cgroup"]);
    assert_eq!(below_sys(&["/sys"]), ["/sys"]);
    assert_eq!(below_sys(&["/sys", "/sys/fs/bpf"]), ["/sys", "/sys/fs/bpf"]);
}

#[test]
fn a_privileged_container_has_the_nodes_devices() {
    let devices = |context: Value| {
        let spec = built(one(json!({"command": ["x"], "securityContext": context})), json!({})).unwrap();
        spec["linux"]["devices"].clone()
    };
    assert!(devices(json!({})).is_null() && devices(json!({"privileged": true})).is_array());

    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("dri")).unwrap();
    std::fs::create_dir_all(dir.path().join("pts")).unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    std::os::unix::fs::symlink("sda", dir.path().join("link")).unwrap();
    let make = |name: &str, kind, mode: u32, number| {
        rustix::fs::mknodat(rustix::fs::CWD, dir.path().join(name), kind, mode.into(), number)
    };
    let (block, character) = (rustix::fs::FileType::BlockDevice, rustix::fs::FileType::CharacterDevice);
    if let Err(e) = make("sda", block, 0o600, rustix::fs::makedev(8, 0)) {
        eprintln!("SKIPPED: a_privileged_container_has_the_nodes_devices: cannot make a device: {e}");
        return;
    }
    for name in ["null", "fuse", "dri/card0", "pts/0"] {
        make(name, character, 0o600, rustix::fs::makedev(10, 229)).unwrap();
    }
    let found = |mounts: &[Mount]| {
        let mut found = devices::all(dir.path(), mounts);
        found.sort_by_key(|d| d.path().clone());
        found.iter().map(|d| d.path().display().to_string()).collect::<Vec<_>>()
    };
    assert_eq!(found(&[]), ["/dev/dri/card0", "/dev/fuse", "/dev/sda"]);
    let mounted = [defaults::bind("/x", "/dev/dri", false), defaults::bind("/x", "/dev/fuse", false)];
    assert_eq!(found(&mounted), ["/dev/sda"], "a volume brings its own");
    let sda = serde_json::to_value(&devices::all(dir.path(), &mounted)[0]).unwrap();
    let wanted =
        json!({"path": "/dev/sda", "type": "b", "major": 8, "minor": 0, "fileMode": 0o600, "uid": 0, "gid": 0});
    assert_eq!(sda, wanted);
}

#[test]
fn user_databases_are_read_without_leaving_the_layer() {
    let dir = tempfile::tempdir().unwrap();
    let layer = |n: &str| {
        let path = dir.path().join(n);
        std::fs::create_dir_all(path.join("etc")).unwrap();
        path
    };
    let (top, middle, bottom) = (layer("top"), layer("middle"), layer("bottom"));
    std::fs::write(bottom.join("etc/passwd"), "low:x:1:1::/:\n").unwrap();
    std::fs::write(dir.path().join("secret"), "outside:x:0:0::/:\n").unwrap();
    let all = [top.clone(), middle.clone(), bottom.clone()];
    assert!(user::UserDb::read(&all).passwd.starts_with("low"));
    // An absolute and a climbing link stay inside: they find nothing, or what the image has there.
    std::os::unix::fs::symlink(dir.path().join("secret"), top.join("etc/passwd")).unwrap();
    std::os::unix::fs::symlink("../../secret", top.join("etc/group")).unwrap();
    let db = user::UserDb::read(&all);
    assert!(!db.passwd.contains("outside") && !db.group.contains("outside"));
    std::fs::remove_file(top.join("etc/passwd")).unwrap();
    std::fs::write(middle.join("etc/passwd"), "mid:x:2:2::/:\n").unwrap();
    assert!(user::UserDb::read(&all).passwd.starts_with("mid"));
}

#[test]
fn a_failed_start_names_a_memory_limit_that_is_too_small() {
    for (limit, named) in [("128m", true), ("1Mi", true), ("4Mi", false), ("0", false)] {
        let container = json!({"name": "c", "resources": {"limits": {"memory": limit}}});
        let said = resources::start_failure(&"killed", &[serde_json::from_value(container).unwrap()]);
        assert_eq!(said.contains(&format!("limits.memory of container \"c\" is {limit}")), named, "{said}");
    }
}
