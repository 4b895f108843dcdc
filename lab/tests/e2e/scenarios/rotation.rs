//! All four key rotations under traffic, each with a machine off, an interrupted CLI and a leader kill.

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::Backend,
    base::wait,
    cluster::{
        Api,
        workload::{image::Entry, web},
    },
};
use trellis_proto::api::{
    AdvanceRotationRequest, GetRotationRequest, RotationStep, key_rotation_client::KeyRotationClient,
};

use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::{Outcome, Scenario},
    images::{self, Builder},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("every_key_is_rotated_under_traffic", under_traffic).long().quiet()];

const IMAGE: &str = "trellis.local/test/curl:1";
const CURL: &str = "/usr/bin/curl";
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The worker that is switched off. The Pods are on n4 and n5.
const SPARE: &str = "n6";

fn trellis(cluster: &Cluster, line: &str) -> Ran {
    run(&mut cluster.trellis_command(&line.split(' ').collect::<Vec<_>>()), LIMIT * 3)
}

fn until(what: &str, wanted: &str, mut get: impl FnMut() -> String) {
    let check = || Some(get()).filter(|got| !got.contains(wanted)).map_or(Ok(()), Err);
    wait::until(what, LIMIT, check).unwrap_or_else(|e| panic!("{e}"));
}

/// With the lab's credentials as they are now.
fn api(cluster: &Cluster) -> Api {
    Api::open(&cluster.lab.layout().contexts()).unwrap()
}

fn leader(cluster: &Cluster) -> String {
    let named = || {
        let status = api(cluster).status().map_err(|e| e.to_string())?;
        let leader = status.members.iter().find(|member| member.id == status.leader_id && member.reachable());
        leader.map(|member| member.name.clone()).ok_or_else(|| format!("{status:?}"))
    };
    wait::until("a leader", LIMIT, named).unwrap_or_else(|e| panic!("{e}"))
}

fn in_client(cluster: &Cluster, script: &str) -> String {
    cluster.trellis(&["exec", "client", "--", "sh", "-c", script]).stdout
}

/// The HTTP status of a request from the Pod, with the CA and token in a directory.
fn call_api(cluster: &Cluster, ca: &str, token: &str) -> String {
    let login = format!("--cacert {ca}/ca.crt -H \"Authorization: Bearer $(cat {token}/token)\"");
    in_client(cluster, &format!("{CURL} -s -m 10 -o /dev/null -w '%{{http_code}}' {login} https://kubernetes/api"))
}

/// Every Pod with its container's ID and restart count.
fn containers(cluster: &Cluster) -> BTreeSet<String> {
    let describe = |pod: &Value| {
        let container = &pod["status"]["containerStatuses"][0];
        format!("{} {} {}", pod["metadata"]["uid"], container["containerID"], container["restartCount"])
    };
    api(cluster).list("Pod", "default", "").unwrap().iter().map(describe).collect()
}

fn deploy(cluster: &Cluster) -> String {
    cluster.import_web_image();
    let image = Builder::new(IMAGE).program(CURL).entry(Entry::folder("run", 0)).entry(Entry::link("var/run", "/run"));
    images::import(cluster, &[image]);
    trellis(cluster, "create secret generic password --from-literal=value=hunter2").ok();
    let mut server = web::deployment("web", 1);
    server["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n5"});
    cluster.apply("web.json", &server.to_string());
    let client = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client", "labels": {"app": "client"}},
        "spec": {"nodeName": "n4", "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "first", "emptyDir": {}}, {"name": "secret", "secret": {"secretName": "password"}}],
            "containers": [{"name": "c", "image": IMAGE, "command": ["sleep", "10000"], "volumeMounts": [
                {"name": "first", "mountPath": "/first"}, {"name": "secret", "mountPath": "/secret"}]}]}});
    cluster.apply("client.json", &client.to_string());
    cluster.wait_ready("default", "app=client", 1);
    until("the Pod's token", "200", || call_api(cluster, ACCOUNT, ACCOUNT));
    in_client(cluster, &format!("cat {ACCOUNT}/token > /first/token; cat {ACCOUNT}/ca.crt > /first/ca.crt"));
    cluster.wait_ready("default", "app=web", 1).remove(0).address
}

fn advance_to_switch(cluster: &Cluster) {
    let api = api(cluster);
    let advance = async || {
        let mut client = KeyRotationClient::new(api.connection().chan());
        let status = client.get(GetRotationRequest::default()).await?.into_inner();
        if status.step() == RotationStep::Distribute {
            client.advance(AdvanceRotationRequest { generation: status.generation }).await?;
        }
        Ok::<_, tonic::Status>(status)
    };
    until("the second step", "step: Switch", || format!("{:?}", api.runtime().block_on(advance())));
}

fn rotate(cluster: &Cluster, key: &str) {
    let grace = if key == "token-key" { " --grace-period 1s" } else { "" };
    let first_leader = leader(cluster);
    let follower = ["n1", "n2"].into_iter().find(|member| *member != first_leader).unwrap();
    let absent = if key == "encryption-key" { follower } else { SPARE };
    cluster.lab.kill(absent).unwrap();
    until("the CLI to name the absent machine", &format!("{absent} ("), || {
        let ran = trellis(cluster, &format!("cluster rotate {key} --timeout 3s{grace}"));
        assert_eq!(ran.code, 1, "{}", ran.stderr);
        ran.stderr
    });
    let status = trellis(cluster, "cluster status").ok();
    assert!(status.contains(&format!("Rotating:  {key}, step 1 of")), "{status}");
    cluster.start(absent);
    advance_to_switch(cluster);

    // Without the spare worker the rotation cannot end before the leader is killed. No worker has the encryption key,
    // so that rotation loses its leader before the CLI starts.
    let victim = leader(cluster);
    let [first, second] = if absent == SPARE { [SPARE, victim.as_str()] } else { [victim.as_str(), SPARE] };
    cluster.lab.kill(first).unwrap();
    let mut command = cluster.trellis_command(&format!("cluster rotate {key}{grace}").split(' ').collect::<Vec<_>>());
    let resumed = thread::spawn(move || run(&mut command, LIMIT * 4));
    until("a later step to wait", &format!("{first} ("), || trellis(cluster, "cluster status").stdout);
    cluster.lab.kill(second).unwrap();
    assert_ne!(leader(cluster), victim);
    cluster.start(&victim);
    cluster.start(SPARE);
    let resumed = resumed.join().unwrap();
    eprint!("{}", resumed.stderr);
    assert_eq!(resumed.ok(), format!("{key} rotated\n"));
    until("a healthy cluster", "exit 0", || format!("exit {}", trellis(cluster, "cluster status --check").code));
}

fn key_files(cluster: &Cluster) -> Vec<Vec<u8>> {
    let of_members = ["keys/kek", "pki/member.key"].map(|file| ["n1", "n2", "n3"].map(|node| (node, file)));
    let of_all =
        ["keys/gossip", "pki/ca.crt", "pki/agent.key", "pki/netd.key"].map(|f| ["n1", "n4", SPARE].map(|n| (n, f)));
    let read = |(node, file)| fs::read(cluster.lab.layout().node(node).path("etc").join(file)).unwrap();
    of_members.into_iter().chain(of_all).flatten().map(read).collect()
}

fn under_traffic(shared: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[CURL]) {
        return Outcome::Skipped(why);
    }
    let topology = shared.folder().join("rotation.toml");
    fs::write(&topology, "control_planes = 3\nworkers = 3\n").unwrap();
    let cluster = Cluster::up_named("rot", &["-f", topology.to_str().unwrap()], &[]).unwrap();
    let server = deploy(&cluster);
    let (before, old_files) = (containers(&cluster), key_files(&cluster));
    let old_context = cluster.folder().join("old.json");
    fs::copy(cluster.lab.layout().contexts(), &old_context).unwrap();

    let done = AtomicBool::new(false);
    let (answered, failed) = thread::scope(|scope| {
        let traffic = scope.spawn(|| {
            let (mut answered, mut failed) = (0, Vec::new());
            while !done.load(Ordering::Relaxed) {
                let address = format!("{server}:{}", web::PORT).parse().unwrap();
                match cluster.lab.http_get("n4", address, "/", LIMIT) {
                    Ok(_) => answered += 1,
                    Err(error) => failed.push(error.to_string()),
                }
                thread::sleep(Duration::from_millis(100));
            }
            (answered, failed)
        });
        let rotations = scope.spawn(|| {
            for key in ["ca", "encryption-key", "token-key", "gossip-key"] {
                rotate(&cluster, key);
                until("the Pod's current token and CA to work", "200", || call_api(&cluster, ACCOUNT, ACCOUNT));
            }
        });
        let rotated = rotations.join();
        done.store(true, Ordering::Relaxed);
        rotated.unwrap();
        traffic.join().unwrap()
    });
    eprintln!("  {answered} requests answered during the rotations");
    assert!(answered > 0 && failed.is_empty(), "{failed:?}");
    assert_eq!(containers(&cluster), before);

    assert!(old_files.iter().zip(key_files(&cluster)).all(|(old, new)| *old != new), "every key file has changed");
    until("the Pod's first token to be refused", "401", || call_api(&cluster, ACCOUNT, "/first"));
    until("a client with the first CA to verify members", "200", || call_api(&cluster, "/first", ACCOUNT));
    assert_eq!(in_client(&cluster, "cat /secret/value"), "hunter2");
    assert_eq!(trellis(&cluster, "get secret password -o jsonpath={.data.value}").ok().trim(), "aHVudGVyMg==");
    let refused = cluster.trellis(&["--config", old_context.to_str().unwrap(), "get", "nodes"]);
    assert!(refused.code != 0 && refused.stderr.contains("refuses this certificate"), "{}", refused.stderr);

    // With the user's copy of the context. The lab takes over its credentials, and needs them to rejoin a member.
    let users = cluster.folder().join("contexts.json");
    fs::copy(cluster.lab.layout().contexts(), &users).unwrap();
    cluster.trellis(&["--config", users.to_str().unwrap(), "cluster", "rotate", "ca"]).ok();
    cluster.lab_command(&["wipe", "n3"]).ok();
    cluster.lab_command(&["start", "n3"]).ok();
    until("the new member", "exit 0", || format!("exit {}", trellis(&cluster, "cluster status --check").code));
    trellis(&cluster, "cluster rotate encryption-key").ok();
    assert_eq!(containers(&cluster), before);
    Outcome::Passed
}
