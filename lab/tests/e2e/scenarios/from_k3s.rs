//! Runs the commands of `from-k3s.md` as written, as a user without privileges.
//!
//! The lab's first cluster stands in for k3s, and the node gets the files that k3s leaves behind.

use std::{fs, os::unix::fs::PermissionsExt};

use trellis_lab_core::cluster::workload::web;

use crate::{
    clients,
    cluster::Cluster,
    harness::{Outcome, Scenario},
    internet::repository,
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("the_move_from_k3s_runs_as_written", guide).long()];

const NODE: &str = "attic";
const TOPOLOGY: &str = "subnet = '192.168.1.0/24'\n[[nodes]]\nname = 'attic'\nroles = ['control-plane', 'worker']\n";
const SHOP: &str = "apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: shop}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: db
        image: IMAGE
        command: [sh, -c, 'cat /data/rows; grep nameserver /etc/resolv.conf; exec sleep 3600']
        securityContext: {runAsUser: 999}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: local-path, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";
/// The real user ID stays 0, which lets `sudo` be a function. A lab's node has no systemd.
const SESSION: &str = r#"
export USER=nobody HOME=/srv/home PATH=/srv/bin:$PATH; unset TRELLIS_CONFIG; cd
kubectl() { KUBECONFIG=${KUBECONFIG:-/etc/rancher/k3s/k3s.yaml} command kubectl "$@"; }
sudo() { case $1 in
    systemctl | reboot) ;;
    k3s) shift; sudo env KUBECONFIG=/etc/rancher/k3s/k3s.yaml "$@" ;;
    *) setpriv --reuid 0 env -u TRELLIS_CONFIG -u KUBECONFIG HOME=/srv/root "$@" ;;
esac; }
"#;
/// The second volume belongs to an earlier claim of the same name.
const LEFTOVERS: &str = r#"
put() { mkdir -p "$(dirname "$1")"; echo "$2" >"$1"; echo "$1" >>/srv/leftovers; }
uid=0b1c2d3e-4f50-4617-8293-a4b5c6d7e8f9 storage=/var/lib/rancher/k3s/storage
put /var/log/pods/shop_db-0_$uid/db/0.log old
mkdir -p /var/log/containers; ln -s /var/log/pods/shop_db-0_$uid/db/0.log /var/log/containers/db-0_shop_db-1.log
put $storage/$(cat /srv/home/db.volume)_shop_data-db-0/rows 'three orders'
put $storage/pvc-${uid}_shop_data-db-0/rows outdated
chown -R 999 $storage/*; chmod -R go= $storage
put /var/lib/kubelet/pods/$uid/volumes/kubernetes.io~empty-dir/cache/file old
put /var/lib/kubelet/device-plugins/kubelet_internal_checkpoint '{}'
put /var/lib/rancher/k3s/agent/etc/cni/net.d/10-flannel.conflist '{"name": "cbr0", "plugins": [{"type": "flannel"}]}'
put /var/lib/cni/networks/cbr0/10.42.0.2 old
mkdir -p /var/lib/kubelet/plugins_registry
for socket in device-plugins/kubelet.sock plugins_registry/driver.longhorn.io-reg.sock; do
    rm -f /var/lib/kubelet/$socket
    perl -MIO::Socket::UNIX -e 'IO::Socket::UNIX->new(Local => shift) or die' /var/lib/kubelet/$socket
done
"#;

fn as_user(lab: &OwnLab, script: &str) -> String {
    let session = format!("cat >/srv/session <<'SESSION'\n{SESSION}{script}\nSESSION\n");
    lab.on_node(NODE, &format!("{session}setpriv --euid nobody bash -pe /srv/session"))
}

fn guide(_: &mut Cluster) -> Outcome {
    let kubectl = match clients::find("kubectl") {
        Ok(path) => path,
        Err(why) => return Outcome::Skipped(why),
    };
    let page = fs::read_to_string(repository().join("docs/migrate/from-k3s.md")).unwrap();
    let numbered = page.split("\n## ").filter(|section| section.starts_with(|c: char| c.is_ascii_digit()));
    let blocks = numbered.flat_map(|section| section.split("```sh\n").skip(1));
    let blocks: Vec<&str> = blocks.map(|block| block.split_once("```").unwrap().0).collect();
    let [check, stop, create, copy, apply] = blocks[..] else { panic!("{blocks:?}") };

    let shared = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o755)).tempdir().unwrap();
    fs::copy(kubectl, shared.path().join("kubectl")).unwrap();
    web::write_archive(shared.path()).unwrap();
    let lab = OwnLab::up("k3s", &format!("mounts = ['{}:/srv/bin:ro']\n{TOPOLOGY}", shared.path().display()));
    let shop = SHOP.replace("IMAGE", web::IMAGE);
    lab.import_web_image();
    lab.apply("shop.yaml", &shop);
    lab.wait_ready("shop", "app=db", 1);
    let old_config = lab.trellis(&["config", "kubeconfig", "--server", "https://192.168.1.11:6443"]).ok();
    lab.on_node(NODE, "mkdir -p /srv/root /srv/home/homelab /etc/rancher/k3s");
    lab.on_node(NODE, &format!("umask 077; cat >/etc/rancher/k3s/k3s.yaml <<'END'\n{old_config}END"));
    lab.on_node(NODE, &format!("cat >/srv/home/homelab/shop.yaml <<'END'\n{shop}END\nchown -R nobody /srv/home"));

    let reports = as_user(&lab, &format!("{} || [ $? = 1 ]", check.trim_end()));
    assert_eq!(reports.matches("Workloads:      1 run unchanged, 0 need a step, 0 cannot run").count(), 2, "{reports}");
    as_user(&lab, stop);
    lab.on_node(NODE, "trellis node reset --yes");
    lab.on_node(NODE, LEFTOVERS);
    let (init, connect) = create.split_once('\n').unwrap();
    as_user(&lab, init);
    // With systemd, `cluster init` starts them.
    for daemon in ["netd", "control-plane", "node-agent"] {
        lab.lab_command(&["daemon", "start", NODE, daemon]).ok();
    }
    as_user(&lab, &[connect, "trellis image import /srv/bin/demo-web.tar --all-nodes\n", copy, apply].concat());

    until("the old data in the new Pod's log", || {
        let log = lab.on_node(NODE, "cat /var/log/containers/db-0_shop_db-*.log");
        if log.contains("three orders") && log.contains("nameserver 10.43.0.10") { Ok(()) } else { Err(log) }
    });
    // The way back to k3s stays open.
    lab.on_node(NODE, "trellis node reset --yes; xargs ls </srv/leftovers");
    Outcome::Passed
}
