//! Details of a container's set-up that were compared with the kubelet and containerd.
#![allow(clippy::unwrap_used)]
use serde_json::{Value, json};
use trellis_volume::Places;

use super::tests::{built, facts, one, pod};
use super::{SpecError, env, resources, security, user};
use crate::runtime::etc;

fn spec_of(pod: Value) -> Value {
    built(pod, json!({"Cmd": ["x"]})).unwrap()
}

#[test]
fn home_is_looked_up_unless_it_has_a_value() {
    for (image, own, expected, is_default) in [
        (json!([]), json!([]), "HOME=/root", true),
        (json!(["HOME=/image"]), json!([{"name": "HOME"}]), "HOME=/root", true),
        (json!(["HOME=/image"]), json!([]), "HOME=/image", false),
    ] {
        let spec = built(one(json!({"env": own})), json!({"Cmd": ["x"], "Env": image})).unwrap();
        assert_eq!(spec["process"]["env"][2], expected);
        assert_eq!(trellis_shim_protocol::home::is_default(&serde_json::from_value(spec).unwrap()), is_default);
    }
}

#[test]
fn an_images_entry_without_a_value_unsets_the_variable() {
    let spec = built(one(json!({})), json!({"Cmd": ["x"], "Env": ["PATH=/b", "HOSTNAME", "BARE", "EMPTY="]})).unwrap();
    assert_eq!(spec["process"]["env"], json!(["PATH=/b", "EMPTY=", "HOME=/root"]));
}

#[test]
fn proc_stays_masked_without_a_user_namespace() {
    let mut unmasked = one(json!({"securityContext": {"procMount": "Unmasked"}}));
    unmasked["hostUsers"] = json!(false);
    let (linux, usual) = (&spec_of(unmasked)["linux"], &spec_of(one(json!({})))["linux"]);
    for list in ["maskedPaths", "readonlyPaths"] {
        assert!(linux[list].is_array() && linux[list] == usual[list], "{list}");
    }
    let cpus = tempfile::tempdir().unwrap();
    for path in ["cpu0/thermal_throttle", "cpu1/topology"] {
        std::fs::create_dir_all(cpus.path().join(path)).unwrap();
    }
    assert_eq!(security::thermal_paths(cpus.path()), [format!("{}/cpu0/thermal_throttle", cpus.path().display())]);
}

#[test]
fn users_and_groups_are_resolved_as_in_containerd() {
    let db = user::UserDb {
        passwd: "#db:x:1:1::/:\n7:x:8:8::/:\ndb:x:70:70::/:\n".into(),
        group: "db:x:70:db\nssl:x:71:db\n".into(),
    };
    let resolve = |image_user: &str, context: Value| {
        let pod = pod(one(json!({"securityContext": context})));
        user::resolve(&db, image_user, &pod, &pod.spec.as_ref().unwrap().containers[0])
    };
    assert_eq!(resolve("7", json!({})).unwrap().uid, 7);
    let named = resolve("db", json!({"runAsGroup": 5, "runAsNonRoot": true})).unwrap();
    assert_eq!(named.groups, [71]);
    assert!(named.warnings.concat().ends_with("set runAsUser: 70"));
    assert!(resolve("70:71", json!({})).unwrap().warnings.concat().contains("use group 70"));
    assert_eq!(resolve("db", json!({"runAsUser": 70, "runAsNonRoot": true})).unwrap().warnings, [""; 0]);
    assert!(matches!(resolve("db", json!({"runAsUser": 0, "runAsNonRoot": true})), Err(SpecError::RunAsRoot(_))));
}

#[test]
fn pod_level_limits_bound_the_pod_and_each_container() {
    let variable =
        |name: &str| json!({"name": name, "valueFrom": {"resourceFieldRef": {"resource": name, "divisor": "1Mi"}}});
    let env = [variable("limits.memory"), variable("requests.memory"), variable("limits.ephemeral-storage")];
    let shared = json!({"limits": {"cpu": "500m", "memory": "2Gi"}, "requests": {"cpu": "250m", "memory": "1Gi"}});
    let spec = json!({"resources": shared, "containers": [{"name": "a", "env": env}, {"name": "b"}]});
    let oci = spec_of(spec.clone());
    let limits = &oci["linux"]["resources"];
    assert_eq!(limits["cpu"], json!({"shares": 512, "quota": 50_000, "period": 100_000}));
    assert_eq!((&limits["memory"]["limit"], &limits["pids"]["limit"]), (&json!(2u64 << 30), &json!(16_384)));
    assert_eq!(oci["process"]["oomScoreAdj"], 938, "half of 1 GiB, on a node with 8");
    let expected = ["limits.memory=2048", "requests.memory=0", "limits.ephemeral-storage=5120"];
    assert_eq!(oci["process"]["env"].as_array().unwrap()[2..5], expected);

    let mut pod = pod(spec);
    assert_eq!(resources::pod_cgroup(&pod).memory_bytes, None, "an earlier release created it");
    pod.status = serde_json::from_value(json!({"resources": shared})).unwrap();
    let group = resources::pod_cgroup(&pod);
    assert_eq!(
        (group.memory_bytes, group.cpu_quota_micros, group.cpu_shares),
        (Some(2 << 30), Some(50_000), Some(256))
    );
    let greedy = serde_json::from_value(json!({"name": "init", "resources": {"limits": {"cpu": "1"}}})).unwrap();
    assert_eq!(resources::container_cgroup(&pod, &greedy).cpu_quota_micros, Some(50_000));
}

#[test]
fn a_limit_of_zero_is_no_limit_and_a_request_of_zero_is_one() {
    let env = json!([{"name": "M", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}]);
    let unlimited = json!({"name": "a", "env": env, "resources": {"limits": {"memory": "0"}}});
    let amounts = json!({"limits": {"cpu": "1", "memory": "4Gi"}, "requests": {"cpu": "0", "memory": "0"}});
    let modest = json!({"name": "b", "resources": amounts});
    assert_eq!(resources::pod_cgroup(&pod(json!({"containers": [unlimited, modest]}))).memory_bytes, None);
    assert_eq!(spec_of(json!({"containers": [unlimited]}))["process"]["env"][2], "M=1073741824");
    let oci = spec_of(json!({"containers": [modest]}));
    assert_eq!((&oci["linux"]["resources"]["cpu"]["shares"], &oci["process"]["oomScoreAdj"]), (&json!(2), &json!(999)));
}

#[test]
fn a_file_key_ref_reads_only_an_empty_dir() {
    let dir = tempfile::tempdir().unwrap();
    let places = Places { disk: dir.path().to_owned(), ..Places::default() };
    std::fs::create_dir(dir.path().join("e")).unwrap();
    std::fs::write(dir.path().join("e/env"), "K='$(A)'\n").unwrap();
    let resolve = |volume: &str, key: &str, optional: bool| {
        let source = json!({"fileKeyRef": {"volumeName": volume, "path": "env", "key": key, "optional": optional}});
        let mut spec = one(json!({"env": [{"name": "A", "value": "a"}, {"name": "A", "valueFrom": source}]}));
        spec["volumes"] =
            json!([{"name": "e", "emptyDir": {}}, {"name": "h", "hostPath": {"path": dir.path().join("e")}}]);
        let pod = pod(spec);
        let all =
            env::resolve(&pod, &pod.spec.as_ref().unwrap().containers[0], &env::Refs::default(), &facts(), &places);
        all.map_or_else(|error| error.to_string(), |mut all| all.pop().unwrap().1)
    };
    assert_eq!(resolve("e", "K", false), "$(A)");
    assert_eq!(resolve("e", "L", true), "a");
    assert_eq!(resolve("e", "L", false), r#"environment variable key "L" not found in file "env" of volume "e""#);
    assert!(resolve("h", "K", true).ends_with("no such emptyDir volume"));
}

#[test]
fn the_etc_files_have_the_kubelets_content() {
    let aliases = json!([{"ip": "10.1.1.1", "hostnames": ["a"]}]);
    let dns =
        json!({"nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"], "options": [{"name": "rotate", "value": ""}]});
    let pod = pod(json!({"containers": [], "hostnameOverride": "db.example", "hostname": "h", "subdomain": "s",
        "hostAliases": aliases, "dnsConfig": dns}));
    assert_eq!(etc::hostname(&pod), "db.example");
    let hosts = etc::hosts(&pod, &["10.244.1.7".into()], None);
    assert!(hosts.ends_with("\n10.244.1.7\tdb.example\n\n# Entries added by HostAliases.\n10.1.1.1\ta\n"), "{hosts}");
    let resolv = etc::resolv_conf(&pod, "search lan.\noptions ndots:1 edns0\noptions ndots:2\n", &[]);
    assert!(resolv.starts_with("search lan\n") && resolv.ends_with("options edns0 ndots:2 rotate\n"), "{resolv}");
    let dir = tempfile::tempdir().unwrap();
    let warnings = etc::write(dir.path(), &pod, &[], &["10.96.0.10".into()]).unwrap().over_limit;
    let expected = "Nameserver limits were exceeded, some nameservers have been omitted, \
                    the applied nameserver line is: 10.96.0.10 192.0.2.1 192.0.2.2";
    assert_eq!(warnings, [expected]);
}
