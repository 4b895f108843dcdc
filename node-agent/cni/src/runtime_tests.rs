//! Shell scripts as plugins. No namespace is mounted, so these tests need no privileges.
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::sync::Mutex;

use serde_json::json;

use super::*;
use crate::plugin::{self, Invocation, Refusal};
use crate::settings::Switch;

const FAILS_ON_DEL: &str = r#"[ $CNI_COMMAND = ADD ] || { echo '{"code": 11, "msg": "busy"}'; exit 1; }; echo {}"#;

struct Node {
    root: tempfile::TempDir,
    runtime: Runtime,
    warnings: Mutex<Vec<Warning>>,
}

impl Node {
    /// Each plugin logs its call and saves its request before its script runs.
    fn new(plugins: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().to_owned();
        for (kind, script) in plugins {
            let prologue = format!("cd {}; echo $CNI_COMMAND {kind} >>log; cat >{kind}.request", dir.display());
            let program = format!("#!/bin/sh\n{prologue}\n{script}\n");
            trellis_atomic_file::write(&dir.join(kind), program.as_bytes(), 0o755).unwrap();
        }
        let settings =
            Settings { plugins: Switch::On, conf_dir: dir.clone(), bin_dirs: vec![dir], timeout_seconds: 60 };
        let node = Self { root, runtime: Runtime::new(settings), warnings: Mutex::default() };
        node.configure(&plugins.iter().map(|(kind, _)| *kind).collect::<Vec<_>>());
        node
    }

    fn configure(&self, kinds: &[&str]) {
        let entry = |kind: &&str| json!({"type": kind, "own": 1, "capabilities": {"bandwidth": *kind == "b"}});
        let plugins: Vec<Value> = ["trellis"].iter().chain(kinds).map(entry).collect();
        let list = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins});
        std::fs::write(self.path("10.conflist"), list.to_string()).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn request(&self, kind: &str) -> Value {
        serde_json::from_str(&self.read(&format!("{kind}.request"))).unwrap()
    }

    fn list(&self) -> List {
        config::active(self.root.path()).unwrap().unwrap()
    }

    async fn record(&self) -> Record {
        let link =
            Link { pod_uid: "u".into(), address: [10, 244, 1, 7].into(), gateway: [10, 244, 1, 1].into(), ipv6: None };
        let pod = annotated("kubernetes.io/ingress-bandwidth", "1M");
        let record = Record::new(&pod, link, self.list(), self.root.path()).unwrap();
        record.save(&self.path("pod")).await.unwrap();
        record
    }

    async fn add(&self) -> Result<(), Error> {
        self.runtime.run_add(self.record().await, &self.path("pod"), &|_| {}).await
    }

    async fn delete(&self) -> Result<(), Error> {
        self.runtime.delete(&self.path("pod"), &|warning| self.warnings.lock().unwrap().push(warning)).await
    }

    fn has_record(&self) -> bool {
        Record::load(&self.path("pod")).unwrap().is_some()
    }
}

fn annotated(key: &str, value: &str) -> Pod {
    let mut pod = Pod::default();
    pod.metadata.annotations = Some([(key.to_owned(), value.to_owned())].into());
    pod
}

#[tokio::test]
async fn results_are_chained_and_del_runs_in_reverse_with_the_recorded_list() {
    let node = Node::new(&[("a", r#"echo '{"from": "a"}'"#), ("b", r#"echo '{"from": "b"}'"#)]);
    node.add().await.unwrap();
    let (first, second) = (node.request("a"), node.request("b"));
    assert_eq!(
        first["prevResult"]["ips"],
        json!([{"address": "10.244.1.7/32", "gateway": "10.244.1.1", "interface": 1}])
    );
    assert_eq!((&first["name"], &first["own"], &first["runtimeConfig"]), (&json!("pods"), &json!(1), &Value::Null));
    assert_eq!(second["prevResult"], json!({"from": "a", "cniVersion": "1.0.0"}));
    assert_eq!(second["runtimeConfig"], json!({"bandwidth": {"ingressRate": 1_000_000, "ingressBurst": 1_000_000}}));

    node.configure(&[]);
    node.delete().await.unwrap();
    node.delete().await.unwrap();
    assert_eq!(node.read("log"), "ADD a\nADD b\nDEL b\nDEL a\n");
    assert_eq!(node.request("a")["prevResult"]["from"], "b");
    assert!(!node.has_record());
}

#[tokio::test]
async fn the_first_plugin_sees_both_families_of_a_dual_stack_pod() {
    let mut record = Node::new(&[("a", "echo {}")]).record().await;
    assert!(!serde_json::to_string(&record.link).unwrap().contains("ipv6"));
    record.link.ipv6 = "fd42::af4:107".parse().ok();
    let result = record.built_in_result("0.4.0");
    let ipv6 = json!({"version": "6", "address": "fd42::af4:107/128", "gateway": "fd42::af4:101", "interface": 1});
    assert_eq!((&result["ips"][0]["version"], &result["ips"][1]), (&json!("4"), &ipv6));
    assert_eq!(result["routes"][1], json!({"dst": "::/0", "gw": "fd42::af4:101"}));
}

#[tokio::test]
async fn a_failure_names_the_plugin_and_its_cause() {
    let new_mac = r#"echo '{"interfaces": [{"name": "eth0", "sandbox": "/x", "mac": "02:00:00:00:00:01"}]}'"#;
    for (script, cause) in [
        (r#"echo '{"code": 7, "msg": "no master", "details": "eth9"}'; exit 1"#, "failed on ADD: no master; eth9"),
        (r"printf 'panic\033[2J' >&2; exit 2", "exit status: 2, with the output \"panic [2J\""),
        ("seq 50000 >&2; echo no master >&2; exit 2", "50000 no master"),
        ("echo done", "not a JSON object: \"done\""),
        ("yes", "printed more than"),
        (new_mac, "changed the MAC address"),
    ] {
        let node = Node::new(&[("a", script)]);
        let error = node.add().await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert!(node.has_record(), "DEL is still due");
    }
}

#[tokio::test]
async fn a_plugin_that_hangs_is_killed_with_its_children() {
    let mut node = Node::new(&[("a", "setsid sleep 600 & echo $! >child; sleep 600")]);
    node.runtime.settings.timeout_seconds = 2;
    let error = node.add().await.unwrap_err().to_string();
    assert!(error.contains("did not finish within 2 s"), "{error}");
    let child: u32 = node.read("child").trim().parse().unwrap();
    assert_eq!(std::fs::read(format!("/proc/{child}/environ")).unwrap_or_default(), b"");
}

#[tokio::test]
async fn del_is_retried_while_the_plugin_is_configured() {
    let node = Node::new(&[("a", "echo {}"), ("b", FAILS_ON_DEL)]);
    node.add().await.unwrap();
    assert!(node.delete().await.unwrap_err().to_string().contains("failed on DEL: busy"));
    assert!(node.has_record() && node.read("log").ends_with("DEL b\nDEL a\n"));
    node.configure(&["a"]);
    node.delete().await.unwrap();
    assert!(!node.has_record() && node.warnings.lock().unwrap()[0].message.contains("busy"));
}

#[tokio::test]
async fn a_plugin_whose_add_failed_does_not_hold_the_pod() {
    let node = Node::new(&[("a", "echo {}"), ("b", "exit 1")]);
    node.add().await.unwrap_err();
    node.delete().await.unwrap();
    assert_eq!(node.read("log"), "ADD a\nADD b\nDEL b\nDEL a\n");
}

#[tokio::test]
async fn an_interrupted_add_is_killed_before_del() {
    let node = Node::new(&[("a", r#"echo "netns=$CNI_NETNS" >>log"#)]);
    let record = node.record().await;
    let mut command = tokio::process::Command::new("sleep");
    command.arg("600").env("CNI_CONTAINERID", &record.container_id).env("CNI_COMMAND", "ADD");
    let mut leftover = command.kill_on_drop(true).spawn().unwrap();
    // `spawn` can return before the kernel has set up the environment.
    let environment = format!("/proc/{}/environ", leftover.id().unwrap());
    let started = async {
        while std::fs::read(&environment).unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), started).await.unwrap();
    node.delete().await.unwrap();
    assert!(!tokio::time::timeout(Duration::from_secs(30), leftover.wait()).await.unwrap().unwrap().success());
    assert_eq!(node.read("log"), "DEL a\nnetns=\n");
}

#[test]
fn what_a_pod_goes_without_is_reported() {
    let multus = annotated(trellis_model::cni::NETWORKS_ANNOTATION, "lan");
    let node = Node::new(&[]);
    assert_eq!(node.runtime.ignored(&Pod::default()), None);
    assert!(node.runtime.ignored(&multus).unwrap().message.contains("needs the CNI plugin multus"));
    assert_eq!(pod::unmet_needs(&multus, Some(&node.list())).len(), 1);
    node.configure(&["multus-shim"]);
    assert_eq!(pod::unmet_needs(&multus, Some(&node.list())), [""; 0]);
    assert!(node.runtime.ignored(&Pod::default()).unwrap().message.contains("lists the CNI plugins multus-shim"));

    node.configure(&["b"]);
    let error = pod::capabilities(&annotated("kubernetes.io/egress-bandwidth", "10"), &node.list()).unwrap_err();
    assert!(error.to_string().contains("from 1k to 1P"), "{error}");
}

#[tokio::test]
async fn the_built_in_plugin_answers_for_recorded_pods_only() {
    let node = Node::new(&[]);
    let id = node.record().await.container_id;
    let ask = |command, container_id, interface, version: &str| {
        let invocation = Invocation { command, container_id, interface, reattach: &|_| Ok(()) };
        plugin::answer(&invocation, &json!({"cniVersion": version}), node.root.path())
    };
    let result = ask("ADD", &id, "eth0", "0.3.1").unwrap();
    assert_eq!(result["ips"][0]["version"], "4");
    assert_eq!(result["interfaces"][1]["mac"], "0a:58:0a:f4:01:07");
    assert_eq!(ask("ADD", "other", "eth0", "1.0.0"), Err(Refusal::UnknownContainer));
    assert_eq!(ask("ADD", &id, "net1", "1.0.0"), Err(Refusal::Environment));
    assert_eq!(ask("ADD", &id, "eth0", "0.1.0"), Err(Refusal::Version));
    assert_eq!(ask("DEL", "other", "eth0", "1.0.0"), Ok(Value::Null));
}

#[test]
fn a_default_list_that_a_mesh_changed_is_kept() {
    let node = Node::new(&[]);
    let settings = &node.runtime.settings;
    plugin::install(settings, &[Path::new("/it's"), Path::new("cni-plugin")]).unwrap();
    assert_eq!(node.read("trellis"), "#!/bin/sh\nexec \"/it's\" cni-plugin\n");
    plugin::uninstall(settings).unwrap();
    assert!(!node.path("trellis").exists() && !node.path("zz-trellis.conflist").exists());

    std::fs::write(node.path("zz-trellis.conflist"), "{}").unwrap();
    plugin::install(settings, &[]).unwrap();
    plugin::uninstall(settings).unwrap();
    assert_eq!(node.read("zz-trellis.conflist"), "{}");
}

/// See `tests/fixtures/README.md`.
#[test]
fn a_released_record_repeats_its_request() {
    let pods = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/level-5/node-agent/pods");
    let record = Record::load(&pods.join("42297472-a5fe-4071-809f-583250682f03")).unwrap().unwrap();
    assert!(matches!(&record.state, State::Added(result) if result["ips"][0]["address"] == "10.244.2.2/32"));
    let request = record.request(record.list.external().next().unwrap(), None);
    let sysctl = json!({"net.core.somaxconn": "500"});
    assert_eq!(request, json!({"cniVersion": "1.0.0", "name": "pods", "type": "tuning", "sysctl": sysctl}));
}
