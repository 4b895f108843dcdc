//! Lists the text that a support bundle may contain: the fixed parts of the daemons' string literals, and `::MODULE`s.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::{env, fs};

use proc_macro2::{TokenStream, TokenTree};
use syn::Lit;

const SOURCES: [&str; 8] = [
    "../control-plane",
    "../gossip",
    "../lib/client/src/node",
    "../model",
    "../netd",
    "../node-agent",
    "../proto",
    "src/verbs/cluster",
];

fn main() -> Result<(), Box<dyn Error>> {
    let mut phrases = BTreeSet::new();
    println!("cargo:rerun-if-changed=build.rs");
    // A new crate is a new log target, and would lose all of its lines.
    println!("cargo:rerun-if-changed=../Cargo.toml");
    for source in SOURCES {
        collect(Path::new(source), &mut phrases)?;
        // An outdated list only omits more, so a debug build need not follow every edit of a daemon.
        if env::var("PROFILE")? == "release" {
            println!("cargo:rerun-if-changed={source}");
        }
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("phrases.txt"), Vec::from_iter(phrases).join("\n"))?)
}

fn collect(path: &Path, phrases: &mut BTreeSet<String>) -> Result<(), Box<dyn Error>> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.contains("tests") || name.starts_with('.') {
        return Ok(());
    }
    phrases.insert(format!("::{}", name.trim_end_matches(".rs").replace('-', "_")));
    if path.is_dir() {
        return path.read_dir()?.try_for_each(|entry| collect(&entry?.path(), phrases));
    }
    if name.ends_with(".rs") {
        let tokens = fs::read_to_string(path)?.parse().map_err(|error| format!("{}: {error}", path.display()))?;
        collect_literals(tokens, phrases);
    }
    Ok(())
}

fn collect_literals(tokens: TokenStream, phrases: &mut BTreeSet<String>) {
    let tokens = Vec::from_iter(tokens);
    for (index, token) in tokens.iter().enumerate() {
        match (&tokens[..index], token) {
            // The tokenizer turns a doc comment into `#[doc = "…"]`.
            ([TokenTree::Ident(name), TokenTree::Punct(_)], TokenTree::Literal(_)) if name == "doc" => {}
            ([.., TokenTree::Ident(keyword), TokenTree::Ident(name)], _) if keyword == "mod" && name == "tests" => {}
            (_, TokenTree::Group(group)) => collect_literals(group.stream(), phrases),
            (_, TokenTree::Literal(literal)) => {
                if let Lit::Str(text) = Lit::new(literal.clone()) {
                    phrases.extend(fixed_parts(&text.value()));
                }
            }
            _ => {}
        }
    }
}

/// A quote or a line break ends a phrase, as a placeholder does.
fn fixed_parts(literal: &str) -> impl Iterator<Item = String> {
    let parts = literal.split(['{', '}']).step_by(2).flat_map(|part| part.split(['"', '\n']));
    parts.map(|part| part.trim_matches(|c: char| !c.is_alphanumeric()).to_owned())
}
