//! The CLI's writes: merges, preconditions, field validation and field managers.

use std::path::Path;

use crate::{clients::Home, cluster::Cluster, harness::Outcome};

const COMMON: &str = include_str!("cli_writes/common.sh");
pub const MERGES: &str = include_str!("cli_writes/merges.sh");
const MANAGERS: &str = include_str!("cli_writes/managers.sh");

pub fn all(cluster: &mut Cluster) -> Outcome {
    let home = match Home::new(cluster, &["kubectl"]) {
        Ok(home) => home,
        Err(missing) => return Outcome::Skipped(missing),
    };
    let editor = Editor::new(cluster, &home, "cli-writes");
    for script in [MERGES, MANAGERS] {
        editor.run(&cluster.program("trellis"), script);
    }
    cluster.trellis(&["delete", "namespace", editor.namespace]).ok();
    Outcome::Passed
}

/// A user who may edit one Namespace, and nothing else.
pub struct Editor<'a> {
    home: &'a Home,
    namespace: &'static str,
}

impl<'a> Editor<'a> {
    pub fn new(cluster: &Cluster, home: &'a Home, namespace: &'static str) -> Self {
        let context = home.path().join("editor.json");
        let trellis = |args: &[&str]| cluster.trellis(&[&["-n", namespace], args].concat()).ok();
        trellis(&["create", "namespace", namespace]);
        trellis(&["auth", "create-user", "editor", "--context-out", context.to_str().unwrap()]);
        trellis(&["create", "rolebinding", "editor", "--clusterrole=edit", "--user=editor"]);
        home.write("common.sh", COMMON);
        Self { home, namespace }
    }

    /// Runs a script in which `trellis` is this program.
    pub fn run(&self, trellis: &Path, script: &str) {
        let setup = format!(
            "ln -sf '{}' bin/trellis; export TRELLIS_CONFIG=$HOME/editor.json TMPDIR=$HOME NAMESPACE={}",
            trellis.display(),
            self.namespace
        );
        self.home.sh(&format!("{setup}\n{script}")).ok();
    }
}
