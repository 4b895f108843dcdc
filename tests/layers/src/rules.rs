//! What the table can require of a crate.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::source::{Crate, Import, count_lines};

/// Only `MaxLines` counts tests.
pub(crate) enum Rule {
    /// Every top-level module, in layers from the top. A module uses only its own layer and those below, without a cycle.
    Layers(&'static [&'static [&'static str]]),
    /// No cycle among the top-level modules.
    NoCycle,
    /// No cycle among the children of this top-level module.
    NoCycleIn(&'static str),
    /// The most top-level modules that have a file of their own.
    MaxModules(usize),
    MaxLines(usize),
}

/// Returns a line for each violation.
pub(crate) fn check(workspace: &Path, rules: &[(&str, Rule)]) -> Vec<String> {
    let manifest = fs::read_to_string(workspace.join("Cargo.toml")).unwrap();
    let members = manifest.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    let members: Vec<&str> = members.split('"').skip(1).step_by(2).collect();
    let mut all = Vec::new();
    for (pattern, rule) in rules {
        let selected: Vec<&str> = members.iter().copied().filter(|member| selects(pattern, member)).collect();
        if selected.is_empty() {
            all.push(format!("{pattern}: no such crate"));
        }
        for member in selected {
            let violations = rule.violations(&workspace.join(member));
            all.extend(violations.iter().map(|violation| format!("{member}: {violation}")));
        }
    }
    all
}

fn selects(pattern: &str, member: &str) -> bool {
    match pattern.strip_suffix("/**") {
        Some(directory) => Path::new(member).starts_with(directory),
        None => member == pattern,
    }
}

impl Rule {
    fn violations(&self, directory: &Path) -> Vec<String> {
        match *self {
            Self::Layers(layers) => {
                let library = Crate::read(directory);
                let violations = outside_of_layers(&library, layers);
                if violations.is_empty() { cycles(&library, &[]) } else { violations }
            }
            Self::NoCycle => cycles(&Crate::read(directory), &[]),
            Self::NoCycleIn(parent) => {
                let library = Crate::read(directory);
                if !library.top_level_modules.iter().any(|name| name == parent) {
                    return vec![format!("{parent} is not a module")];
                }
                cycles(&library, &[parent.to_owned()])
            }
            Self::MaxModules(limit) => over(limit, Crate::read(directory).top_level_modules.len(), "top-level modules"),
            Self::MaxLines(limit) => over(limit, count_lines(directory), "lines"),
        }
    }
}

fn over(limit: usize, count: usize, unit: &str) -> Vec<String> {
    if count > limit { vec![format!("{count} {unit}, and the limit is {limit}")] } else { Vec::new() }
}

fn outside_of_layers(library: &Crate, layers: &[&[&str]]) -> Vec<String> {
    let depth = |name: &str| layers.iter().position(|layer| layer.contains(&name));
    let mut violations = Vec::new();
    for name in library.top_level_modules.iter().filter(|name| depth(name).is_none()) {
        violations.push(format!("{name} is in no layer"));
    }
    for name in layers.concat() {
        if !library.top_level_modules.iter().any(|module| module == name) {
            violations.push(format!("{name} is not a module"));
        }
    }
    for import in &library.imports {
        // What `lib.rs` defines or imports with `*` is in no layer, and `None` is less than every depth.
        if depth(&import.path[0]) < depth(&import.module[0]) {
            violations.push(format!("upward import: {}", describe(import)));
        }
    }
    violations
}

fn cycles(library: &Crate, parent: &[String]) -> Vec<String> {
    imports_in_cycles(library, parent).into_iter().map(describe_cycle).collect()
}

/// One import for each edge of a cycle among the children of `parent`.
fn imports_in_cycles<'a>(library: &'a Crate, parent: &[String]) -> Vec<&'a Import> {
    let mut edges = BTreeMap::new();
    for import in &library.imports {
        if let Some([from, ..]) = import.module.strip_prefix(parent)
            && let Some([to, ..]) = import.path.strip_prefix(parent)
            && from != to
        {
            edges.entry((from.as_str(), to.as_str())).or_insert(import);
        }
    }
    let reaches = |start: &str, goal: &str| {
        let mut seen = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(module) = pending.pop() {
            if seen.insert(module) {
                pending.extend(edges.keys().filter(|(from, _)| *from == module).map(|(_, to)| *to));
            }
        }
        seen.contains(goal)
    };
    let in_cycles = edges.iter().filter(|((from, to), _)| reaches(to, from));
    in_cycles.map(|(_, import)| *import).collect()
}

fn describe_cycle(import: &Import) -> String {
    format!("in a cycle: {}", describe(import))
}

fn describe(import: &Import) -> String {
    format!("{} uses {}", import.module.join("::"), import.path.join("::"))
}
