//! The previous release's CLI writes through upgraded members.

use super::{MEMBERS, Upgrade};
use crate::scenarios::cli_writes::Editor;
use crate::{clients::Home, cluster::Cluster, harness::Outcome};

const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: kept}
spec:
  replicas: 0
  selector: {matchLabels: {app: kept}}
  template:
    metadata: {labels: {app: kept}}
    spec:
      containers: [{name: dns, image: a, ports: [{containerPort: 53}], env: [{name: A, value: "1"}]}]
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}, data: {set: one}}
---
{apiVersion: v1, kind: Secret, metadata: {name: kept}, data: {set: YQ==}}
"#;

const CREATE: &str = "trellis apply -f kept.yaml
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

pub fn works_after_an_upgrade(cluster: &mut Cluster) -> Outcome {
    let home = match Home::new(cluster, &[]) {
        Ok(home) => home,
        Err(missing) => return Outcome::Skipped(missing),
    };
    let mut upgrade = Upgrade::begin(cluster);
    let editor = Editor::new(upgrade.cluster, &home, "merges");
    home.write("kept.yaml", MANIFEST);
    editor.run(&upgrade.old_cli, CREATE);
    editor.run(&upgrade.new_cli, APPLY_AGAIN);

    MEMBERS.into_iter().for_each(|member| upgrade.node(member));
    editor.run(&upgrade.new_cli, APPLY_AGAIN);
    editor.run(&upgrade.old_cli, APPLY_AGAIN);
    editor.run(&upgrade.old_cli, RELEASED_VERBS);
    Outcome::Passed
}
