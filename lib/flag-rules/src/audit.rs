//! Compares a table of rules with a program's whole command tree.

use clap::Command;

use crate::{Rule, matches_path, name_of};

/// A command that can be run.
struct Runnable {
    path: String,
    inherited: Vec<String>,
    own: Vec<String>,
}

fn collect(command: &Command, path: &str, inherited: &[String], all: &mut Vec<Runnable>) {
    let own: Vec<String> = command.get_arguments().map(name_of).collect();
    let passed_on = [inherited, &own].concat();
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        let path = format!("{path} {}", subcommand.get_name());
        collect(subcommand, path.trim_start(), &passed_on, all);
    }
    if !command.is_subcommand_required_set() {
        all.push(Runnable { path: path.to_owned(), inherited: inherited.to_vec(), own });
    }
}

/// Lists each inherited flag for which a command has no unconditional rule, and each command or flag that a rule names
/// but the program lacks. `program` must not have been built.
pub fn audit(rules: &[Rule], program: &Command) -> Vec<String> {
    let mut commands = Vec::new();
    collect(program, "", &[], &mut commands);
    let global: Vec<String> = program.get_arguments().map(name_of).collect();
    let mut problems = Vec::new();
    for Runnable { path, inherited, .. } in &commands {
        for flag in inherited {
            // A wildcard would declare the program's global flags for commands that do not exist yet.
            let names_command = |rule: &Rule| {
                if global.contains(flag) { rule.paths().any(|own| own == path) } else { rule.covers(path) }
            };
            let declares = |rule: &Rule| {
                let is_unconditional = rule.when.is_empty() && rule.unless.is_empty() && rule.predicate.is_none();
                is_unconditional && names_command(rule) && rule.flags.split_whitespace().any(|own| own == flag)
            };
            if !rules.iter().any(declares) {
                problems.push(format!("`{path}` has no rule for {flag}"));
            }
        }
    }
    for rule in rules {
        let unknown = rule.paths().filter(|pattern| !commands.iter().any(|known| matches_path(pattern, &known.path)));
        problems.extend(unknown.map(|pattern| format!("there is no command `{pattern}`")));
        let flags = [rule.flags, rule.when, rule.unless].join(" ");
        for Runnable { path, inherited, own } in commands.iter().filter(|command| rule.covers(&command.path)) {
            let names = flags.split_whitespace().map(|flag| flag.split_once('=').map_or(flag, |(name, _)| name));
            let unknown = names.filter(|name| !inherited.iter().chain(own).any(|known| known == name));
            problems.extend(unknown.map(|name| format!("`{path}` has no argument {name}")));
        }
    }
    problems
}
