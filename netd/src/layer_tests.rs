//! Keeps netd in layers, by reading the paths in its source.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// From the top. `released` may use them all, and none may use it.
const LAYERS: [&str; 6] = ["daemon", "sources", "engine", "subsystems", "state", "kernel"];

type ModulePath = Vec<String>;
type Graph = BTreeMap<String, BTreeSet<String>>;

fn source_files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { source_files(&path) } else { vec![path] }).collect()
}

/// Splits code into names, `::` and single characters, without comments.
fn tokens(code: &str) -> Vec<String> {
    let mut spaced = String::new();
    for line in code.lines().map(|line| line.split("//").next().unwrap()) {
        for character in line.chars().chain(['\n']) {
            if character.is_alphanumeric() || character == '_' || character == ':' {
                spaced.push(character);
            } else {
                spaced.extend([' ', character, ' ']);
            }
        }
    }
    spaced.replace("::", " :: ").split_whitespace().map(str::to_owned).collect()
}

/// Reads one path, or a tree such as `a::{b, c::d}`, relative to `base`. Returns the tokens after it.
fn read_tree<'t>(mut base: ModulePath, mut tokens: &'t [String], found: &mut Vec<ModulePath>) -> &'t [String] {
    while let [first, rest @ ..] = tokens {
        tokens = rest;
        match first.as_str() {
            "{" => {
                while tokens[0] != "}" {
                    tokens = read_tree(base.clone(), tokens, found);
                    let alias_length = tokens.iter().position(|token| token == "," || token == "}").unwrap();
                    tokens = &tokens[alias_length..];
                    tokens = if tokens[0] == "," { &tokens[1..] } else { tokens };
                }
                return &tokens[1..];
            }
            "crate" => base.clear(),
            "super" => drop(base.pop()),
            name => base.push(name.to_owned()),
        }
        match tokens {
            [separator, rest @ ..] if separator == "::" => tokens = rest,
            _ => break,
        }
    }
    found.push(base);
    tokens
}

/// The absolute form of every path in `code` that starts with `crate` or `super`.
fn used_paths(module: &[String], code: &str) -> Vec<ModulePath> {
    let (tokens, mut found) = (tokens(code), Vec::new());
    let mut rest = &tokens[..];
    while let [first, second, ..] = rest {
        let starts_path = (first == "crate" || first == "super") && second == "::";
        rest = if starts_path { read_tree(module.to_vec(), rest, &mut found) } else { &rest[1..] };
    }
    found
}

/// Each module of the layers, with each path that it uses outside of its tests.
fn uses() -> Vec<(ModulePath, ModulePath)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut all = Vec::new();
    for file in LAYERS.iter().flat_map(|layer| source_files(&root.join(layer))) {
        let relative = file.strip_prefix(&root).unwrap().with_extension("");
        let names = relative.iter().map(|name| name.to_str().unwrap().to_owned());
        let module: ModulePath = names.filter(|name| name != "mod").collect();
        if module.last().unwrap().ends_with("tests") {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        let code = text.split("\nmod tests {").next().unwrap();
        all.extend(used_paths(&module, code).into_iter().map(|path| (module.clone(), path)));
    }
    all
}

/// The modules that are in a cycle, or that use one.
fn entangled(mut graph: Graph) -> Vec<String> {
    loop {
        let is_leaf = |used: &BTreeSet<String>| used.iter().all(|name| !graph.contains_key(name));
        match graph.iter().find(|(_, used)| is_leaf(used)).map(|(name, _)| name.clone()) {
            Some(leaf) => graph.remove(&leaf),
            None => return graph.into_keys().collect(),
        };
    }
}

#[test]
fn every_module_belongs_to_a_layer() {
    let declarations = include_str!("lib.rs").lines().map(|line| line.trim_start_matches("pub "));
    let modules = declarations.filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
    let others: Vec<&str> = modules.filter(|name| !LAYERS.contains(name) && !name.ends_with("_tests")).collect();
    assert_eq!(others, ["released"]);
}

#[test]
fn a_layer_uses_only_those_below_it() {
    let depth = |path: &ModulePath| LAYERS.iter().position(|layer| *layer == path[0]);
    let all = uses();
    assert!(all.len() > 300, "only {} paths were read", all.len());
    for (module, path) in all {
        // A released path belongs to no layer, and `None` is less than every depth.
        assert!(depth(&path) >= depth(&module), "{} uses {}", module.join("::"), path.join("::"));
    }
}

#[test]
fn the_modules_of_a_layer_have_no_cycle() {
    let all = uses();
    for layer in ["sources", "subsystems", "state"] {
        let mut graph = Graph::new();
        for (module, path) in &all {
            if let ([own_layer, from, ..], [used_layer, to, ..]) = (&module[..], &path[..])
                && own_layer == layer
                && used_layer == layer
                && from != to
            {
                graph.entry(from.clone()).or_default().insert(to.clone());
            }
        }
        assert!(!graph.is_empty(), "{layer}");
        assert_eq!(entangled(graph), [""; 0], "in {layer}");
    }
}

#[test]
fn the_checks_see_nested_imports_and_cycles() {
    let module = ["a".to_owned(), "b".to_owned()];
    let code = "use crate::{x::{Y as Z, w}, v,}; // crate::no\npub(crate) fn f() { super::super::c::g(); }";
    let found: Vec<String> = used_paths(&module, code).iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["x::Y", "x::w", "v", "c::g"]);

    let edge = |from: &str, to: &str| (from.to_owned(), BTreeSet::from([to.to_owned()]));
    assert_eq!(entangled([edge("a", "b"), edge("b", "a"), edge("c", "d")].into()), ["a", "b"]);
}
