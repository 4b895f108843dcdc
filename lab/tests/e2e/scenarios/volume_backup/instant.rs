//! A backup shows the volumes of a Namespace at one instant, on whichever nodes they are.

use super::*;

/// Each Pod, its node and its peer.
const REPLICAS: [[&str; 3]; 2] = [["a", "n2", "b"], ["b", "n3", "a"]];
const VOLUMES: &str = "/var/lib/trellis/node-agent/persistent-volumes";
/// More than all buffers between a node and the backup's reader hold.
const BALLAST_BYTES: u64 = 30_000_000;
/// Leaves too little for a local copy, but causes no disk pressure.
const RESERVE: &str =
    "rm -f reserved; sync -f .; fallocate -l $(($(df -m --output=avail . | tail -1) - 200))M reserved";

/// Two Pods that count up in a file, and keep the last count that they have seen of the other.
struct Replicas(Cluster);

impl Replicas {
    fn start() -> Self {
        let args = ["--control-planes", "1", "--workers", "2", "--disk-size", "1"];
        let cluster = Cluster::up_named("a", &args, &[]).unwrap();
        images::import(&cluster, &[Builder::new("busybox")]);
        for [name, node, peer] in REPLICAS {
            let script = format!(
                "cd /data; touch count seen; echo $(wc -c <count) $(wc -c <seen) >/at-start
                test -e ballast || head -c {BALLAST_BYTES} /dev/zero >ballast
                trap exit TERM; httpd -p 8080 -h /data
                (while sleep 0.05; do wget -qO next http://{peer}:8080/count 2>/dev/null && mv next seen; done) &
                while sleep 0.05; do echo >>count; done"
            );
            let metadata = json!({"name": name, "labels": {"app": name}});
            let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
            let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": {"selector": {"app": name}, "ports": [{"port": 8080}]}});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
                "nodeSelector": {"kubernetes.io/hostname": node},
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
                "containers": [{"name": "main", "image": "busybox", "imagePullPolicy": "Never",
                    "command": ["sh", "-c", script], "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
            cluster.apply("replica.yaml", &format!("{claim}\n---\n{service}\n---\n{pod}"));
        }
        Self(cluster)
    }

    fn succeeds_in_volume(&self, node: &str, script: &str) -> bool {
        let script = format!("cd {VOLUMES}/pvc-* && {script}");
        self.0.lab.run(node, &["sh", "-c", &script], &BTreeMap::new()).is_ok_and(|ran| ran.code == 0)
    }

    fn grows(&self, node: &str, file: &str) -> bool {
        self.succeeds_in_volume(node, &format!("a=$(wc -c <{file}) && sleep 1 && test $a -lt $(wc -c <{file})"))
    }

    #[track_caller]
    fn wait_until_both_see_progress(&self) {
        for [_, node, _] in REPLICAS {
            wait::until_true("a replica to see its peer count", LIMIT, || self.grows(node, "seen")).unwrap();
        }
    }

    /// Returns a backup that is stalled in the first pass over its second volume.
    fn stalled_backup(&self, flags: &[&str]) -> StalledBackup {
        self.wait_until_both_see_progress();
        self.run_in_volumes(&format!("truncate -s {BALLAST_BYTES} ballast"));
        StalledBackup::start(&self.0, flags).advance(BALLAST_BYTES + (2 << 20))
    }

    #[track_caller]
    fn run_in_volumes(&self, script: &str) {
        assert!(REPLICAS.iter().all(|[_, node, _]| self.succeeds_in_volume(node, script)), "{script}");
    }

    fn finish(&self, backup: StalledBackup) -> Ran {
        backup.finish(&self.file())
    }

    fn file(&self) -> PathBuf {
        self.0.folder().join("instant.backup")
    }

    /// Restores the backup, and returns whether a replica has seen more than its peer had counted.
    fn one_is_ahead_after_a_restore(&self) -> bool {
        let flags = ["--volumes-only", "--yes", "--claim=default/a", "--claim=default/b"];
        let restored = with_file(&self.0, "restore", &self.file(), &flags);
        assert!(restored.code == 0 && !restored.stderr.contains("instants"), "{restored:?}");
        let [[count_a, seen_by_a], [count_b, seen_by_b]] = REPLICAS.map(|[name, ..]| {
            let text = shell(&self.0, name, "test -s /at-start; cat /at-start");
            let numbers: Vec<u64> = text.split_whitespace().map(|number| number.parse().unwrap()).collect();
            <[u64; 2]>::try_from(numbers).unwrap()
        });
        assert!(seen_by_a > 0 && seen_by_b > 0, "the replicas did not start on the backup's data");
        seen_by_a > count_b || seen_by_b > count_a
    }
}

pub(super) fn with_local_copies(_: &mut Cluster) -> Outcome {
    let replicas = Replicas::start();
    let back_up_slowly = || {
        let backup = replicas.stalled_backup(&[]);
        replicas.wait_until_both_see_progress();
        assert_says(&replicas.finish(backup), 0, &["2 Pods were frozen", "and 2 volumes"]);
    };
    back_up_slowly();
    assert!(!replicas.one_is_ahead_after_a_restore());

    replicas.0.trellis(&["annotate", "pvc", "b", "trellis.dev/backup-group=other"]).ok();
    back_up_slowly();
    assert!(replicas.one_is_ahead_after_a_restore(), "two groups were copied at one instant");
    Outcome::Passed
}

pub(super) fn without_room(_: &mut Cluster) -> Outcome {
    let replicas = Replicas::start();
    replicas.wait_until_both_see_progress();
    let frozen_backup = |flags| {
        let backup = replicas.stalled_backup(flags);
        // These changes are left to the last passes, and the backup stalls in the first of those.
        replicas.run_in_volumes(&format!("head -c {BALLAST_BYTES} /dev/zero >>ballast"));
        let backup = backup.advance(BALLAST_BYTES);
        assert!(REPLICAS.iter().all(|[_, node, _]| !replicas.grows(node, "count")), "a Pod is not frozen");
        backup
    };
    replicas.run_in_volumes(RESERVE);

    let mut killed = frozen_backup(&[]).process;
    let late = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "late"}, "spec": {
        "terminationGracePeriodSeconds": 0, "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "b"}}],
        "containers": [{"name": "main", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "3600"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}});
    replicas.0.apply("late.json", &late.to_string());
    until("why to name the transfer", || {
        let why = replicas.0.trellis(&["why", "pod/late"]).stdout;
        if why.contains("is using one of the Pod's volumes") { Ok(()) } else { Err(why) }
    });
    killed.kill().unwrap();
    killed.wait().unwrap();
    shell(&replicas.0, "late", "true");
    replicas.0.trellis(&["delete", "pod", "late"]).ok();

    let orphaned = frozen_backup(&[]);
    replicas.0.lab_command(&["daemon", "restart", "n1", "control-plane"]).ok();
    replicas.wait_until_both_see_progress();
    assert_says(&replicas.finish(orphaned), 1, &["No backup was written"]);

    let stalled = frozen_backup(&["--skip-unavailable"]);
    replicas.wait_until_both_see_progress();
    assert_says(&replicas.finish(stalled), 1, &["destination made no progress"]);

    let complete = replicas.finish(frozen_backup(&[]));
    assert_says(&complete, 0, &["node n2 had no room", "node n3 had no room", "and 2 volumes"]);
    replicas.run_in_volumes("rm reserved");
    assert!(!replicas.one_is_ahead_after_a_restore());

    // A frozen Pod thaws for its grace period, and only its volume is left out.
    replicas.run_in_volumes(&format!("truncate -s {BALLAST_BYTES} ballast; {RESERVE}"));
    let interrupted = frozen_backup(&["--skip-unavailable"]);
    replicas.0.trellis(&["delete", "pod", "b"]).ok();
    let named = ["and 1 volume ", "default/b", "Pod default/b is stopping a container"];
    assert_says(&replicas.finish(interrupted), 0, &named);
    assert!(replicas.0.trellis(&["describe", "pod", "a"]).ok().contains("Frozen until a backup"));
    let partial = with_file(&replicas.0, "restore", &replicas.file(), &["--only-namespace", "default", "--yes"]);
    assert_says(&partial, 1, &["claim b keeps its current data", "--allow-partial", "Nothing was changed"]);
    Outcome::Passed
}
