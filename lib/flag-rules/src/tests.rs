#![allow(clippy::unwrap_used)]

use clap::ArgAction;

use super::*;

const RULES: &[Rule] = &[
    Rule::accept("list, disk wipe", "--zone"),
    Rule::refuse("disk wipe", "--zone", "leave out --all").when("--all"),
    Rule::warn("list", "--output=wide", "there are no more columns").unless("--zone"),
];

fn program() -> Command {
    let wipe = Command::new("wipe").arg(Arg::new("all").long("all").action(ArgAction::SetTrue));
    Command::new("program")
        .subcommand_required(true)
        // Cargo sets the variable for every test.
        .arg(Arg::new("zone").short('z').long("zone").env("CARGO_PKG_NAME").global(true))
        .subcommand(Command::new("list").alias("ls").arg(Arg::new("output").long("output").default_value("wide")))
        .subcommand(Command::new("disk").subcommand_required(true).subcommand(wipe))
        .subcommand(Command::new("internal").hide(true))
}

fn checked(program: &Command, line: &str) -> Result<Vec<String>, String> {
    let matches = program.clone().try_get_matches_from(["program"].into_iter().chain(line.split(' '))).unwrap();
    check(RULES, program, &matches).map_err(|refusal| refusal.to_string())
}

#[test]
fn the_strictest_rule_counts_wherever_the_flag_stands() {
    for line in ["-z a disk wipe --all", "disk -z a wipe --all", "disk wipe --all --zone=a", "disk wipe --all --zone="]
    {
        assert_eq!(checked(&program(), line).unwrap_err(), "refusing to ignore --zone: leave out --all", "{line}");
    }
    let warnings = checked(&program(), "ls --output wide").unwrap();
    assert_eq!(warnings, ["--output=wide has no effect: there are no more columns"]);
}

#[test]
fn defaults_the_environment_and_other_modes_cause_no_message() {
    for line in ["list", "list --output json", "list --output wide -z a", "disk wipe --all", "internal -z a"] {
        assert_eq!(checked(&program(), line), Ok(Vec::new()), "{line}");
    }
}

#[test]
fn a_new_command_or_global_flag_is_refused_and_reported_until_it_has_a_rule() {
    assert_eq!(audit(RULES, &program()), [""; 0]);

    let with_command = program().subcommand(Command::new("new"));
    assert_eq!(audit(RULES, &with_command), ["`new` has no rule for --zone"]);
    assert!(checked(&with_command, "new -z a").unwrap_err().contains("--zone"));
    let wildcard = [Rule::accept("*", "--zone")];
    assert_eq!(audit(&wildcard, &with_command).len(), 3);

    let with_flag = program().arg(Arg::new("user").long("user").global(true));
    assert_eq!(audit(RULES, &with_flag), ["`list` has no rule for --user", "`disk wipe` has no rule for --user"]);
    assert!(checked(&with_flag, "list --user a").unwrap_err().contains("--user"));
}

#[test]
fn a_misspelt_rule_is_reported() {
    let rules = [RULES, &[Rule::warn("list, lsit", "--output", "").when("--al")]].concat();
    assert_eq!(audit(&rules, &program()), ["there is no command `lsit`", "`list` has no argument --al"]);
}
