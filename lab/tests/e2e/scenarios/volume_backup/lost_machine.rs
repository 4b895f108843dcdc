//! With default settings, a scheduled backup has the data, and is still there when the machine that wrote it is not.

use super::*;

pub fn restore_from_the_copy(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("a", &["--control-planes", "3", "--workers", "0"], &[]).unwrap();
    let members = cluster.api.status().unwrap().members;
    let leader = members.iter().find(|member| member.role == "leader").unwrap().name.as_str();
    let others: Vec<&str> = members.iter().map(|member| member.name.as_str()).filter(|name| *name != leader).collect();
    start_on(cluster, leader, &others);
    create_passphrase(cluster);
    assert!(cluster.trellis(&["cluster", "backup", "--now"]).ok().contains("has a copy"));
    let status = backup_status(cluster);
    assert!(status["lastSuccess"]["volumes"] == 2 && status["onlyOnDataDisk"] == false, "{status}");
    let survivor = *others.iter().find(|name| status["lastSuccess"]["copyMember"] != **name).unwrap();
    let original = fs::read(file_of(cluster, &status["lastSuccess"])).unwrap();

    // The restore uses the member that had no copy before the loss.
    cluster.lab.kill(leader).unwrap();
    let mut remaining = others.clone();
    remaining.sort_unstable();
    wait_status(cluster, "a new copy", |status| status["lastSuccess"]["nowOn"] == json!(remaining));
    let listed = listed_backups(cluster);
    let copy = listed.iter().find(|backup| backup["member"] == survivor).unwrap();
    assert!(listed.len() == 2 && copy["complete"] == true, "{listed:?}");
    assert!(fs::read(file_of(cluster, copy)).unwrap() == original);
    let env = BTreeMap::from([(PASSPHRASE.0.to_owned(), PASSPHRASE.1.to_owned())]);
    let program = format!("{NODE_BIN}/trellis");
    let mapping = format!("--map-node={leader}={survivor}");
    let argv = [&program, "cluster", "restore", copy["path"].as_str().unwrap(), "--yes", &mapping, "--node-timeout=2m"];
    let restored = cluster.lab.run(survivor, &argv, &env).unwrap();
    assert_eq!(restored.code, 0, "{}", restored.stderr);
    assert_eq!(shell(cluster, "app-0", "cat /data/note /wal/note"), "old\nold\n");

    let reset = cluster.lab_command(&["exec", survivor, "--", "trellis", "node", "reset", "--yes", "--grace-period=0"]);
    assert!(reset.ok().contains("kept the backups in /var/lib/trellis/control-plane/backups"));
    assert!(file_of(cluster, copy).exists());
    Outcome::Passed
}

/// While a node is dead, the last complete backup is not the newest, and both need two copies.
pub fn copy_again(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("a", &["--control-planes", "3", "--workers", "1"], &[]).unwrap();
    start_on(cluster, "n4", &["n1", "n2", "n3"]);
    create_passphrase(cluster);
    cluster.trellis(&["cluster", "settings", "set", "backup-retention=1"]).ok();
    cluster.trellis(&["cluster", "backup", "--now"]).ok();
    cluster.lab.kill("n4").unwrap();
    until("an incomplete backup", || {
        let ran = cluster.trellis(&["cluster", "backup", "--now"]);
        if ran.stderr.contains("it is incomplete") { Ok(()) } else { Err(ran.stderr) }
    });
    let two_of_each = || {
        until("two copies of both backups", || {
            let listed = listed_backups(cluster);
            let complete: Vec<bool> = listed.iter().map(|backup| backup["complete"] == true).collect();
            if complete == [true, true, false, false] { Ok(listed) } else { Err(format!("{listed:?}")) }
        })
    };

    // The older backup's new copy must not make the newer one expire.
    let before = two_of_each();
    fs::remove_file(file_of(cluster, &before[0])).unwrap();
    assert_eq!(two_of_each()[2..], before[2..]);

    let holder = before[2]["member"].as_str().unwrap();
    cluster.lab_command(&["wipe", holder]).ok();
    let after = two_of_each();
    assert!(after.iter().all(|backup| backup["member"] != holder), "{after:?}");
    with_file(cluster, "restore", &file_of(cluster, &after[0]), &["--dry-run"]).ok();
    Outcome::Passed
}

/// The manual's steps for a lost worker, before and after its volumes are abandoned.
pub fn restore_volumes(_: &mut Cluster) -> Outcome {
    let cluster = &Cluster::up_named("a", &["--control-planes", "1", "--workers", "2"], &[]).unwrap();
    start_on(cluster, "n2", &["n1", "n3"]);
    let file = backup_file(cluster);
    with_file(cluster, "backup", &file, &[]).ok();
    let restore =
        |flags: &[&str]| with_file(cluster, "restore", &file, &[&["--volumes-only", "--yes"], flags].concat());
    let notes = || shell(cluster, "app-0", "cat /data/note /wal/note");
    let lose = |node: &str| {
        cluster.lab.kill(node).unwrap();
        until("the advice to restore", || {
            let why = cluster.trellis(&["why", "pod/app-0"]).stdout;
            if why.contains(&format!("--volumes-only --map-node {node}=NODE")) { Ok(()) } else { Err(why) }
        });
    };

    lose("n2");
    restore(&["--map-node=n2=n3"]).ok();
    assert_eq!(notes(), "old\nold\n");

    lose("n3");
    cluster.trellis(&["volume", "abandon", "data", "--yes"]).ok();
    let passed_over = ["2 volumes not restored", "abandoned after this backup", "--claim default/wal"];
    assert_says(&restore(&[]), 1, &passed_over);
    restore(&["--claim=default/data", "--claim=default/wal"]).ok();
    assert_eq!(notes(), "old\nold\n");
    assert_says(&restore(&[]), 0, &["left as it is"]);
    Outcome::Passed
}

/// Starts a StatefulSet whose volumes are on `node`.
fn start_on(cluster: &Cluster, node: &str, others: &[&str]) {
    images::import(cluster, &[Builder::new("busybox")]);
    create_claims(cluster);
    cluster.trellis(&[&["cordon"], others].concat()).ok();
    cluster.apply("application.json", &stateful_set());
    assert_eq!(cluster.wait_ready("default", "app=app", 1)[0].node, node);
    cluster.trellis(&[&["uncordon"], others].concat()).ok();
    shell(cluster, "app-0", FILL);
}
