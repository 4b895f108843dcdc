//! Keeps the larger programs in layers. It reads their source, so it compiles none of them.
#![cfg(test)]
#![allow(clippy::unwrap_used)]

mod rules;
mod source;
mod tests;

use std::path::Path;

use rules::Rule;

/// A crate's directory, or `DIRECTORY/**` for every crate in and below it, and what must hold there.
const RULES: &[(&str, Rule)] = &[
    ("control-plane/**", Rule::NoCycle),
    ("cli/**", Rule::NoCycle),
    ("lib/backup", Rule::NoCycle),
    ("netd", Rule::Layers(&[&["daemon"], &["sources"], &["engine"], &["subsystems"], &["state"], &["kernel"]])),
    ("netd", Rule::NoCycleIn("sources")),
    ("netd", Rule::NoCycleIn("subsystems")),
    ("netd", Rule::NoCycleIn("state")),
    (
        "node-agent",
        Rule::Layers(&[
            &["cli", "app", "end"],
            &["server"],
            &["pod"],
            &["eviction", "image", "disk_health", "monitoring"],
            &["context"],
            &["admission", "api"],
            &["state", "pressure"],
            &["evidence", "probe"],
            &["runtime", "confinement"],
        ]),
    ),
    ("node-agent/**", Rule::MaxLines(26_000)),
    ("lab/**", Rule::NoCycle),
    ("lab/**", Rule::MaxModules(16)),
    (
        "lab/core",
        Rule::Layers(&[
            &["lifecycle"],
            &["backend"],
            &["cluster"],
            &["machines"],
            &["client"],
            &["faults"],
            &["node"],
            &["disk"],
            &["base"],
        ]),
    ),
    ("lab/core", Rule::NoCycleIn("base")),
];

#[test]
fn the_crates_keep_their_layers() {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let violations = rules::check(&workspace, RULES);
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}
