//! The CLI's writes between this release and 0.8.0, which had a merge of its own.

use super::{MEMBERS, Upgrade};
use crate::scenarios::cli_writes::{Editor, MERGES};
use crate::{clients::Home, cluster::Cluster, harness::Outcome};

/// Has what the two merges treat differently: nulls, and items that share a merge key.
const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: kept}
spec:
  replicas: 0
  strategy: {type: RollingUpdate}
  selector: {matchLabels: {app: kept}}
  template:
    metadata: {labels: {app: kept}, annotations: {unset: null}}
    spec:
      initContainers: [{name: first, image: a}, {name: second, image: a}]
      volumes: [{name: scratch}]
      containers:
      - name: dns
        image: a
        args: []
        ports: [{containerPort: 53}, {containerPort: 80}, {containerPort: 53, protocol: UDP}]
        env: [{name: A, value: "1"}, {name: B, value: null}, {name: A, value: "2"}]
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}, data: {unset: null}}
---
{apiVersion: v1, kind: Secret, metadata: {name: kept}, stringData: {unset: null, set: a}}
"#;

const CREATE: &str = "trellis apply -f kept.yaml
    trellis patch deploy/kept --type=json -p '[
        {op: add, path: /spec/template/spec/initContainers/1, value: {name: injected, image: a}},
        {op: add, path: /spec/template/spec/containers/0/env/1, value: {name: INJECTED}}]'
    trellis get -f kept.yaml -o 'jsonpath={.items[*].spec}{.items[*].data}' >before";

const APPLY_AGAIN: &str = r#"trellis apply -f kept.yaml >said
    [ "$(grep -c unchanged said)" = 3 ] || { cat said; exit 1; }
    trellis get -f kept.yaml -o 'jsonpath={.items[*].spec}{.items[*].data}' | cmp - before"#;

const RELEASED_VERBS: &str = ". ./common.sh
    trellis scale deploy/kept --replicas=0
    trellis set env deploy/kept C=d
    trellis patch configmap/kept -p 'data: {a: b}'
    trellis label secret/kept a=b
    EDITOR='sed -i s/a:.b/a:\\ c/' trellis edit configmap/kept
    has configmap/kept '{.data.a}' c
    trellis replace -f kept.yaml
    trellis delete -f kept.yaml
    trellis create -f kept.yaml";

pub fn both_clients_work_with_both_releases(cluster: &mut Cluster) -> Outcome {
    let home = match Home::new(cluster, &[]) {
        Ok(home) => home,
        Err(missing) => return Outcome::Skipped(missing),
    };
    let mut upgrade = Upgrade::begin(cluster);
    let editor = Editor::new(upgrade.cluster, &home, "merges");
    home.write("kept.yaml", MANIFEST);
    editor.run(&upgrade.old_cli, CREATE);
    editor.run(&upgrade.new_cli, APPLY_AGAIN);
    editor.run(&upgrade.new_cli, MERGES);
    editor.run(&upgrade.new_cli, ". ./common.sh; refused 1 'release 0.9.0' trellis apply --server-side -f kept.yaml");

    MEMBERS.into_iter().for_each(|member| upgrade.node(member));
    editor.run(&upgrade.new_cli, APPLY_AGAIN);
    editor.run(&upgrade.old_cli, APPLY_AGAIN);
    editor.run(&upgrade.new_cli, MERGES);
    editor.run(&upgrade.old_cli, RELEASED_VERBS);
    Outcome::Passed
}
