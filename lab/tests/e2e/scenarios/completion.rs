//! Completion in real shells, and suggestions for mistyped commands.

use std::{fs, os::unix::fs::symlink, process::Command};

use serde_json::json;
use trellis_lab_core::cluster::workload::web;

use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::Outcome,
    pty::Pty,
};

const NAMESPACE: &str = "completed";
const ODD_NAME: &str = "odd:$(id); 'a' \"b\" `c` *!";

/// A command that finds both programs on its `PATH`, and has no configuration of the user's.
fn command(cluster: &Cluster, program: &str) -> Command {
    let home = cluster.folder().join("completion");
    if fs::create_dir(&home).is_ok() {
        symlink(cluster.program("trellis"), home.join("trellis")).unwrap();
        symlink(crate::cluster::lab_exe(), home.join("trellis-lab")).unwrap();
        // Without it, fish converts all manual pages in the background.
        fs::create_dir_all(home.join("fish/generated_completions")).unwrap();
        let manifest = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "from-file"}});
        fs::write(home.join("manifest.json"), manifest.to_string()).unwrap();
    }
    let mut command = Command::new(program);
    command.env("PATH", format!("{}:/usr/bin:/bin", home.display()));
    command.envs(["HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"].map(|name| (name, &home)));
    command.env("TRELLIS_CONFIG", cluster.lab.layout().contexts()).env("TRELLIS_LAB", &cluster.lab.layout().name);
    // Completion gives up on a slow cluster.
    command.env("TRELLIS_PATIENCE", "20");
    command
}

fn candidates(command: &mut Command, line: &str) -> String {
    let ran = run(command.args(["__complete", "bash", line]), LIMIT);
    assert_eq!(ran.stderr, "", "{line}");
    ran.ok().lines().skip(1).collect::<Vec<_>>().join(" ")
}

fn check_candidates(cluster: &Cluster) {
    for (line, want) in [
        ("trellis get deploym", "deployments"),
        ("trellis get pods,secr", "pods,secrets"),
        ("trellis get sts", "sts"),
        ("trellis scale d", "deployments"),
        ("trellis get pods -n compl", NAMESPACE),
        ("trellis -n completed describe svc ", "shop"),
        ("trellis why --namespace=completed service/", "service/shop"),
        ("trellis logs -n completed deplo", "deployment/"),
        ("trellis logs -n completed deploy/shop -c ", "web"),
        ("trellis drain n1 n3 ", "n2 n4 n5"),
        ("trellis cluster transfer-leader ", "n1 n2 n3"),
        ("trellis get nonsense ", ""),
        ("trellis-lab kill ", "n1 n2 n3 n4 n5"),
        ("trellis-lab partition n1 / n2,n3,", "n2,n3,n4 n2,n3,n5"),
        ("trellis-lab logs n1 n", "netd node-agent"),
        ("trellis-lab expose --namespace compl", NAMESPACE),
        ("trellis-lab expose --namespace completed ", "service/shop"),
    ] {
        let program = line.split(' ').next().unwrap();
        assert_eq!(candidates(&mut command(cluster, program), line), want, "{line}");
    }
    let labs = candidates(&mut command(cluster, "trellis-lab"), "trellis-lab -n ");
    assert!(labs.split(' ').any(|lab| lab == cluster.lab.layout().name), "{labs}");
}

fn check_without_cluster(cluster: &Cluster) {
    let contexts = fs::read_to_string(cluster.lab.layout().contexts()).unwrap();
    let unreachable = cluster.folder().join("unreachable.json");
    fs::write(&unreachable, contexts.replace("api.sock", "absent.sock")).unwrap();
    for (line, want) in [("trellis get nodes ", ""), ("trellis get deploym", "deployments")] {
        let mut trellis = command(cluster, "trellis");
        trellis.env("TRELLIS_CONFIG", &unreachable).env("TRELLIS_PATIENCE", "1");
        assert_eq!(candidates(&mut trellis, line), want, "{line}");
    }
}

fn check_suggestions(cluster: &Cluster) {
    for (line, want) in [
        ("trellis gte pods", "did you mean 'trellis get'"),
        ("trellis pods", "did you mean 'trellis get pods'"),
        ("trellis rollout stauts", "did you mean 'trellis rollout status'"),
        ("trellis get deplyoments", "did you mean \"deployments\""),
        ("trellis-lab kil n4", "did you mean 'trellis-lab kill'"),
    ] {
        let (program, args) = line.split_once(' ').unwrap();
        let ran = run(command(cluster, program).args(args.split(' ')), LIMIT);
        assert!(ran.code == 2 && ran.stderr.contains(want), "{line}: {ran:?}");
    }
}

/// Presses Tab in an interactive shell, and runs the completed lines.
fn check_shell(cluster: &Cluster, shell: &str, flags: &[&str], setup: &str) {
    let mut pty = Pty::spawn(command(cluster, shell).args(flags), 50, 200);
    pty.type_in(&format!("cd; {setup}; printf 'set%s\\n' up\r"));
    pty.expect("setup");
    let quoted = format!("<{ODD_NAME}>");
    for (keys, output) in [
        ("trellis get roles -o name --namespace=compl\t", "k8s.io/odd"),
        ("trellis -n compl\t get roles od\t -o 'jsonpath=<{.metadata.name}>'", quoted.as_str()),
        ("trellis -n completed get deployment/sh\t -o name", "deployment.apps/shop"),
        ("trellis apply --dry-run=server -f manif\t", "configmap/from-file"),
        ("trellis-lab complet\t fi\t", "# fish completion"),
    ] {
        pty.type_in(&format!("{keys}\r"));
        pty.expect(output);
    }
}

pub fn shells(cluster: &mut Cluster) -> Outcome {
    if let Some(shell) =
        ["zsh", "fish"].into_iter().find(|shell| Command::new(shell).arg("--version").output().is_err())
    {
        return Outcome::Skipped(format!("{shell} is not installed"));
    }
    cluster.wait_all_nodes_ready();
    cluster.trellis(&["create", "namespace", NAMESPACE]).ok();
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": ODD_NAME}});
    for mut object in [web::deployment("shop", 0), web::service("shop"), role] {
        object["metadata"]["namespace"] = NAMESPACE.into();
        cluster.apply("completion.json", &object.to_string());
    }
    // Completion reads a member's own state. A linearizable read makes that catch up.
    for member in ["n1", "n2", "n3"] {
        let endpoint = format!("unix://{}", cluster.lab.layout().node(member).api_socket().display());
        let mut contexts: serde_json::Value =
            serde_json::from_slice(&fs::read(cluster.lab.layout().contexts()).unwrap()).unwrap();
        for context in contexts["contexts"].as_object_mut().unwrap().values_mut() {
            context["endpoints"] = json!([endpoint]);
        }
        let file = cluster.folder().join("member.json");
        fs::write(&file, contexts.to_string()).unwrap();
        cluster.trellis(&["--config", file.to_str().unwrap(), "get", "roles", "-n", NAMESPACE]).ok();
    }
    check_candidates(cluster);
    check_without_cluster(cluster);
    check_suggestions(cluster);
    let source = |shell: &str| format!("source <(trellis completion {shell}; trellis-lab completion {shell})");
    check_shell(cluster, "bash", &["--norc"], &source("bash"));
    check_shell(cluster, "zsh", &["-f"], &format!("autoload compinit; compinit -u; {}", source("zsh")));
    let fish = "trellis completion fish | source; trellis-lab completion fish | source";
    check_shell(cluster, "fish", &[], fish);
    cluster.api.delete("Namespace", "", NAMESPACE, None).unwrap();
    Outcome::Passed
}
