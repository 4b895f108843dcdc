//! Bringing deleted and replaced volumes back from the trash.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait};

use crate::cluster::{Cluster, LIMIT, Ran};
use crate::harness::{Outcome, Scenario};
use crate::images::{self, Builder};
use crate::postgres::{self, Load};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("volume_trash_undoes_deletions_and_imports", undo),
    Scenario::new("volume_trash_belongs_to_its_namespace_and_passes_admission", ownership).long(),
    Scenario::new("volume_trash_survives_a_power_cut_and_gives_way_oldest_first", power_cut_and_pressure).long(),
    Scenario::new("volume_trash_keeps_the_postgres_rows_of_a_deleted_namespace", deleted_postgres).long(),
];

/// The workers.
pub(super) const A: &str = "n4";
pub(super) const B: &str = "n5";

/// Runs commands in one Namespace.
pub(super) struct Tenant<'a> {
    cluster: &'a Cluster,
    namespace: &'static str,
}

impl<'a> Tenant<'a> {
    pub(super) fn create(cluster: &'a Cluster, namespace: &'static str) -> Self {
        images::import(cluster, &[Builder::new("busybox")]);
        cluster.trellis(&["create", "namespace", namespace]).ok();
        Self { cluster, namespace }
    }

    pub(super) fn run(&self, command: &str) -> Ran {
        let words: Vec<_> = ["-n", self.namespace].into_iter().chain(command.split_whitespace()).collect();
        self.cluster.trellis(&words)
    }

    #[track_caller]
    fn refused(&self, command: &str, expected: &str) {
        let ran = self.run(command);
        assert!(ran.code != 0 && ran.stderr.contains(expected), "{command}: {ran:?}");
    }

    pub(super) fn apply(&self, api_version: &str, kind: &str, name: &str, spec: Value) {
        let metadata = json!({"name": name, "namespace": self.namespace});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec});
        self.cluster.api.apply(&object).unwrap();
    }

    /// A Pod with the claim's name, which mounts it at `/data`.
    pub(super) fn mount(&self, claim: &str, node: &str) {
        let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "Never",
            "command": ["sleep", "3600"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]});
        self.apply("v1", "Pod", claim, spec);
    }

    /// A claim and its Pod, with `text` in the file `rows`.
    pub(super) fn fill(&self, claim: &str, class: &str, node: &str, text: &str) {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class,
            "resources": {"requests": {"storage": "16Mi"}}});
        self.apply("v1", "PersistentVolumeClaim", claim, spec);
        self.mount(claim, node);
        self.sh(claim, &format!("echo {text} >/data/rows; sync -f /data"));
    }

    /// Retries until the container runs.
    pub(super) fn sh(&self, pod: &str, script: &str) -> String {
        let output = wait::until(script, LIMIT, || {
            let ran = self.cluster.trellis(&["-n", self.namespace, "exec", pod, "--", "sh", "-c", script]);
            if ran.code == 0 { Ok(ran.stdout.trim().to_owned()) } else { Err(ran.stderr) }
        });
        output.unwrap()
    }

    pub(super) fn rows(&self, pod: &str) -> String {
        self.sh(pod, "cat /data/rows")
    }

    pub(super) fn delete(&self, claim: &str) {
        self.run(&format!("delete pod/{claim} pvc/{claim}")).ok();
    }

    /// `CLAIM NODE REASON` of each entry, newest first.
    fn trash(&self) -> Vec<String> {
        let list: Value = serde_json::from_str(&self.run("volume trash -o json").ok()).unwrap();
        let describe = |item: &Value| ["claim", "node", "reason"].map(|field| item[field].as_str().unwrap()).join(" ");
        list["items"].as_array().unwrap().iter().map(describe).collect()
    }

    pub(super) fn remove(self) {
        self.cluster.trellis(&["delete", "namespace", self.namespace]).ok();
        self.run("volume purge --all --yes").ok();
    }
}

/// The arguments of the command that another one has recommended.
#[track_caller]
fn undo_of(ran: &Ran) -> &str {
    let command = ran.stderr.lines().last().and_then(|line| line.trim().strip_prefix("trellis "));
    let command = command.filter(|_| ran.code == 0).unwrap_or_else(|| panic!("no undo: {ran:?}"));
    command.split(" -n ").next().unwrap()
}

fn on_node(cluster: &Cluster, node: &str, script: &str) -> String {
    let ran = cluster.lab.run(node, &["sh", "-ec", script], &BTreeMap::new()).unwrap();
    assert_eq!(ran.code, 0, "{script}: {}", ran.stderr);
    ran.stdout.trim().to_owned()
}

fn undo(cluster: &mut Cluster) -> Outcome {
    let shop = Tenant::create(cluster, "trash-undo");
    shop.fill("data", "local-path", A, "first");
    let archive = cluster.folder().join("first.tar");
    shop.run(&format!("volume export data {}", archive.display())).ok();
    shop.sh("data", "echo second >/data/rows");
    let imported = shop.run(&format!("volume import data {} --replace", archive.display()));
    assert_eq!((shop.rows("data"), shop.trash()), ("first".to_owned(), vec![format!("data {A} Import")]));
    shop.refused("volume undelete data", "pass --replace");
    shop.run(undo_of(&imported)).ok();
    shop.refused("volume undelete data --replace", "may have been undeleted already");
    assert_eq!((shop.rows("data"), shop.trash()), ("second".to_owned(), vec![format!("data {A} Restore")]));

    // A mount keeps the data out of the trash. Until it arrives, the claim's name must not stand for an older entry.
    let volume = shop.run("get pvc data -o jsonpath={.spec.volumeName}").ok();
    let directory = format!("/var/lib/trellis/node-agent/persistent-volumes/{}", volume.trim());
    on_node(cluster, A, &format!("mount --bind {directory} {directory}"));
    shop.delete("data");
    let early = shop.run("volume undelete data --as copy");
    on_node(cluster, A, &format!("umount {directory}"));
    assert!(early.code == 5 && early.stderr.contains("may have a newer entry"), "{early:?}");
    wait::until_true("the data to reach the trash", LIMIT, || shop.trash().len() == 2).unwrap();
    shop.run("volume undelete data --as copy").ok();
    assert_eq!(shop.run("get pvc copy -o jsonpath={.status.phase}").ok().trim(), "Bound");
    shop.mount("copy", A);
    assert_eq!(shop.rows("copy"), "second");

    shop.refused("volume purge data", "--yes");
    shop.run("volume purge data --yes").ok();
    shop.refused("volume undelete data", "has no entry");

    shop.delete("copy");
    wait::until_true("the copy to reach the trash", LIMIT, || shop.trash() == [format!("copy {A} Deleted")]).unwrap();
    cluster.api.set_setting("volume-trash-ttl", Some("1s")).unwrap();
    let expired = wait::until_true("the entry to expire", LIMIT, || shop.trash().is_empty());
    cluster.api.set_setting("volume-trash-ttl", None).unwrap();
    expired.unwrap();
    shop.remove();
    Outcome::Passed
}

fn ownership(cluster: &mut Cluster) -> Outcome {
    const USER: &str = "--context=tenant";
    let shop = Tenant::create(cluster, "trash-owner");
    cluster.trellis(&["auth", "create-user", "tenant", "--context-name=tenant", "--overwrite"]).ok();
    shop.fill("data", "local-path", A, "first");
    shop.delete("data");
    shop.refused(&format!("{USER} volume trash"), "Forbidden");
    shop.run("create rolebinding viewer --clusterrole=view --user=tenant").ok();
    shop.refused(&format!("{USER} volume undelete data"), "Forbidden");
    shop.refused(&format!("{USER} volume purge data --yes"), "Forbidden");
    assert!(cluster.trellis(&[USER, "volume", "trash", "-A"]).stderr.contains("Forbidden"));
    shop.run("create rolebinding editor --clusterrole=edit --user=tenant").ok();

    shop.apply("v1", "ResourceQuota", "small", json!({"hard": {"requests.storage": "1Mi"}}));
    wait::until_true("the quota to be counted", LIMIT, || shop.run("get quota small -o yaml").stdout.contains("used"))
        .unwrap();
    shop.refused(&format!("{USER} volume undelete data"), "exceeded quota");
    shop.run("delete quota small").ok();
    let policy = "apiVersion: admissionregistration.k8s.io/v1\nmetadata: {name: keep}\nkind: ValidatingAdmissionPolicy";
    let rule =
        "{apiGroups: [''], apiVersions: [v1], operations: [CONNECT], resources: [persistentvolumeclaims/content]}";
    let check = "{expression: \"object.action != 'Purge'\", message: under legal hold}";
    let spec = format!("{{matchConstraints: {{resourceRules: [{rule}]}}, validations: [{check}]}}");
    cluster.apply("policy.yaml", &format!("{policy}\nspec: {spec}"));
    cluster.apply("binding.yaml", &format!("{policy}Binding\nspec: {{policyName: keep, validationActions: [Deny]}}"));
    let purged = shop.run(&format!("{USER} volume purge data --yes"));
    cluster.trellis(&["delete", "validatingadmissionpolicybinding/keep", "validatingadmissionpolicy/keep"]).ok();
    assert!(purged.stderr.contains("under legal hold"), "{purged:?}");
    shop.run(&format!("{USER} volume undelete data")).ok();

    cluster.trellis(&["delete", "namespace", shop.namespace]).ok();
    shop.refused("volume undelete data", "create it again");
    let successor = Tenant::create(cluster, "trash-owner");
    successor.run("create rolebinding admin --clusterrole=admin --user=tenant").ok();
    assert_eq!(successor.run(&format!("{USER} volume trash -o name")).ok().trim(), "");
    successor.refused(&format!("{USER} volume undelete data"), "has no entry");
    successor.run("volume undelete data").ok();
    successor.mount("data", A);
    assert_eq!(successor.rows("data"), "first");
    successor.remove();
    Outcome::Passed
}

fn power_cut_and_pressure(cluster: &mut Cluster) -> Outcome {
    if !cluster.lab.layout().node(A).path("data.ext4").exists() {
        return Outcome::Skipped("the nodes have no disks of their own".to_owned());
    }
    let shop = Tenant::create(cluster, "trash-disk");
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "trash-limited"},
        "provisioner": "trellis.dev/local", "parameters": {"enforceSize": "true"}});
    cluster.apply("class.json", &class.to_string());
    shop.fill("limited", "trash-limited", A, "image");
    shop.fill("target", "local-path", B, "directory");
    shop.delete("limited");
    assert_eq!(shop.trash(), [format!("limited {A} Deleted")]);

    cluster.lab_command(&["kill", A]).ok();
    let listed = shop.run("volume trash");
    assert!(listed.stderr.contains(&format!("cannot list the trash of node {A}")), "{listed:?}");
    shop.refused("volume undelete limited", &format!("unless it is on node {A}"));
    shop.refused("volume purge --all --yes", "incomplete");
    cluster.start(A);
    cluster.wait_all_nodes_ready();
    wait::until_true("the node to list its trash", LIMIT, || !shop.trash().is_empty()).unwrap();
    shop.run("volume undelete limited").ok();
    shop.mount("limited", A);
    assert_eq!(shop.rows("limited"), "image");
    shop.delete("limited");
    shop.run("volume undelete limited --as target --replace").ok();
    assert_eq!((shop.rows("target"), shop.trash()), ("image".to_owned(), vec![format!("target {B} Restore")]));

    // Each entry takes 35% of the free space. A further 25% crosses the eviction threshold.
    cluster.trellis(&["volume", "purge", "--all", "-A", "--yes"]).ok();
    let agent = "/var/lib/trellis/node-agent";
    let percent = on_node(cluster, A, &format!("df --output=avail -B100 {agent} | tail -1")).parse::<u64>().unwrap();
    for claim in ["older", "newer"] {
        shop.fill(claim, "local-path", A, claim);
        let volume = shop.run(&format!("get pvc {claim} -o jsonpath={{.spec.volumeName}}")).ok();
        on_node(cluster, A, &format!("fallocate -l {} {agent}/persistent-volumes/{}/a", 35 * percent, volume.trim()));
        shop.delete(claim);
    }
    assert_eq!(shop.trash().len(), 2);
    on_node(cluster, A, &format!("fallocate -l {} {agent}/filler", 25 * percent));
    let events = || cluster.trellis(&["events", "--for", &format!("node/{A}")]).stdout;
    let reported = wait::until_true("the Event", LIMIT, || events().contains("trash-disk/older before it expired"));
    let (left, node) = (shop.trash(), cluster.trellis(&["describe", "node", A]).ok());
    on_node(cluster, A, &format!("rm {agent}/filler"));
    reported.unwrap();
    assert_eq!(left, [format!("newer {A} Deleted")]);
    assert!(node.contains("NodeHasNoDiskPressure") && !node.contains("disk-pressure"), "{node}");
    cluster.trellis(&["delete", "storageclass", "trash-limited"]).ok();
    shop.remove();
    Outcome::Passed
}

fn deleted_postgres(cluster: &mut Cluster) -> Outcome {
    const NAMESPACE: &str = "trash-postgres";
    if let Err(why) = postgres::import_image(cluster) {
        return Outcome::Skipped(why);
    }
    let cluster = &*cluster;
    cluster.trellis(&["create", "namespace", NAMESPACE]).ok();
    let _context = ContextNamespace::set(cluster, NAMESPACE);
    postgres::deploy(cluster);
    let load = Load::start(cluster);
    load.wait_for_progress();
    cluster.trellis(&["delete", "namespace", NAMESPACE]).ok();
    let committed = load.committed();
    drop(load);

    cluster.trellis(&["create", "namespace", NAMESPACE]).ok();
    postgres::deploy(cluster);
    assert_eq!(postgres::sql(cluster, "select count(*) from ledger"), "0");
    postgres::sql(cluster, "insert into ledger values (-1, 'meanwhile')");
    let undeleted = cluster.trellis(&["volume", "undelete", postgres::CLAIM, "--replace"]);
    let shop = Tenant { cluster, namespace: NAMESPACE };
    let undo = undo_of(&undeleted);
    postgres::assert_has_rows(cluster, &committed);

    shop.run(undo).ok();
    assert_eq!(postgres::sql(cluster, "select digest from ledger"), "meanwhile");
    shop.remove();
    Outcome::Passed
}

/// Changes the default Namespace of the cluster's commands until it is dropped.
struct ContextNamespace<'a>(&'a Cluster);

impl<'a> ContextNamespace<'a> {
    fn set(cluster: &'a Cluster, namespace: &str) -> Self {
        cluster.trellis(&["config", "set-context", "--current", "--namespace", namespace]).ok();
        Self(cluster)
    }
}

impl Drop for ContextNamespace<'_> {
    fn drop(&mut self) {
        self.0.trellis(&["config", "set-context", "--current", "--namespace", "default"]);
    }
}
