//! `trellis-lab chaos --context`, against a lab that it knows only by its kubeconfig.

use std::{fs, os::unix::fs::symlink};

use serde_json::{Value, json};
use trellis_lab_core::{base::wait, cluster::workload::web};

use crate::{
    clients::{self, Home},
    cluster::{Cluster, LIMIT},
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] =
    &[Scenario::new("chaos_context_touches_only_what_is_allowed_and_leaves_nothing", guards_and_undo)
        .long()
        .no_faults()];

const CHECK: &str = "settle = '200ms'\n[expect]\nmax_outage = '60s'\n[[check]]\nhttp = 'http://web.default/'\n";
const FROZEN: &str = "grep -rlx -e 1 -e FROZEN --include=cgroup.freeze --include=freezer.state /sys/fs/cgroup || true";
const LEFTOVERS: &str = "ls -d /run/trellis-chaos; grep -las TRELLIS_CHAOS_POD_UID= /proc/[0-9]*/environ || true";
const OBJECTS: &str = "kubectl get namespaces,daemonsets,pods --all-namespaces --output=name";

fn fault(kind: &str, target: &str, duration: &str) -> String {
    format!("[[fault]]\nkind = '{kind}'\n{target}\nduration = '{duration}'\n")
}

/// Writes the scenario, and returns the command line that runs it.
fn chaos(home: &Home, tables: &str) -> String {
    home.write("test.toml", &format!("{CHECK}{tables}"));
    let context = "--context \"$(kubectl config current-context)\"";
    format!("trellis-lab chaos run test.toml {context} --helper-image {} --report report", web::IMAGE)
}

fn guards_and_undo(_: &mut Cluster) -> Outcome {
    if let Err(why) = clients::find("kubectl") {
        return Outcome::Skipped(why);
    }
    let lab = OwnLab::up_with("ctx", &["--control-planes", "1", "--workers", "1"]);
    let home = Home::new(&lab, &["kubectl"]).unwrap();
    symlink(lab.program("trellis-lab"), home.path().join("bin/trellis-lab")).unwrap();
    lab.import_web_image();
    let mut deployment = web::deployment("web", 1);
    deployment["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n2"});
    lab.api.apply(&deployment).unwrap();
    lab.api.apply(&web::service("web")).unwrap();
    lab.wait_ready("default", "app=web", 1);
    let before = home.sh(OBJECTS).ok();
    let wait_until_as_before = || {
        until("the cluster to be as before", || {
            let now = lab.on_node("n2", &format!("set +e; {FROZEN}; {LEFTOVERS}")) + &home.sh(OBJECTS).ok();
            if now == before { Ok(()) } else { Err(now) }
        });
    };

    guards(&home);
    assert_eq!(home.sh(OBJECTS).ok(), before);

    let faults = fault("partition-pod", "pod = 'app=web'", "1s") + &fault("reset", "service = 'web'", "1s");
    home.sh(&chaos(&home, &faults)).ok();
    let report: Value = serde_json::from_slice(&fs::read(home.path().join("report/report.json")).unwrap()).unwrap();
    for fault in [&report["faults"][0], &report["faults"][1]] {
        assert_eq!([&fault["effect"]["status"], &fault["undone"]["status"]], ["proven"; 2], "{fault}");
    }
    assert!(report["availability"][0]["failures"].as_u64().unwrap() > 0);
    wait_until_as_before();

    let line = chaos(&home, &fault("freeze-pod", "pod = 'app=web'", "3m"));
    let mut client = home.shell(&format!("exec {line}")).spawn().unwrap();
    let frozen = wait::until_true("the freeze", LIMIT * 3, || !lab.on_node("n2", FROZEN).is_empty());
    let helpers = home.sh("kubectl get pods -n trellis-chaos-system -o 'jsonpath={.items[*].spec.nodeName}'");
    let second = home.sh(&line);
    client.kill().unwrap();
    client.wait().unwrap();
    frozen.unwrap();
    assert_eq!(helpers.ok(), "n2");
    assert!(second.code == 2 && second.stderr.contains("another chaos test is running"), "{second:?}");
    wait_until_as_before();
    Outcome::Passed
}

/// Leaves the Namespace `default` and the node n2 allowed.
fn guards(home: &Home) {
    let assert_refused = |tables: &str, reason: &str| {
        let ran = home.sh(&chaos(home, tables));
        assert!(ran.code == 2 && ran.stderr.contains(reason), "{reason}: {ran:?}");
    };
    let kill_pod = fault("kill-pod", "pod = 'app=web'", "1s");
    assert_refused(&kill_pod, "kubectl label node");
    home.sh("kubectl label node n2 trellis.dev/chaos=allowed").ok();
    assert_refused(&kill_pod, "namespace default does not allow");
    home.sh("kubectl label namespace default trellis.dev/chaos=allowed").ok();
    assert_refused(&fault("cpu-pressure", "node = 'n1'", "1s"), "n1");
    assert_refused(&fault("partition", "node = 'n2'", "1s"), "partition");
    assert_refused(&fault("kill", "node = 'n2'", "1s"), "--power-command");
    assert_refused(&format!("{kill_pod}[[data]]\npreset = 'redis'\nservice = 'web'\n"), "--allow-writes");
    let plan = home.sh(&(chaos(home, &kill_pod) + " --dry-run")).ok();
    assert!(plan.contains("kill-pod") && plan.contains("pods/exec"), "{plan}");
}
