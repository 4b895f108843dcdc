//! Parses the command line of `trellis-lab`, and reports errors.

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

use crate::{args, autocomplete, commands, flags, sudo};
use trellis_lab_core::backend::INVOKED_AS;

/// As clap's.
const USAGE: u8 = 2;

/// Runs the program with the arguments of this process.
pub fn main(version: &'static str) -> ExitCode {
    trellis_proto::version::set(version);
    if std::env::args_os().nth(1).is_some_and(|first| first == sudo::INHERIT) {
        let Err(error) = sudo::inherit_environment();
        eprintln!("trellis-lab: cannot pass the environment variables through sudo: {error}; run trellis-lab as root");
        return ExitCode::from(USAGE);
    }
    if trellis_completion::answer(args::Args::command, autocomplete::values) {
        return ExitCode::SUCCESS;
    }
    let mut command = args::Args::command();
    let matches = command.try_get_matches_from_mut(std::env::args_os());
    let parsed = matches.and_then(|matches| Ok((args::Args::from_arg_matches(&matches)?, matches)));
    let (args, matches) = parsed.unwrap_or_else(|error| {
        let command = args::Args::command();
        trellis_completion::with_suggestion(error, command, std::env::args_os(), autocomplete::suggestion).exit()
    });
    match trellis_flag_rules::check(flags::RULES, &command, &matches) {
        // They were printed before sudo ran this program again.
        Ok(_) if std::env::var_os(INVOKED_AS).is_some() => {}
        Ok(warnings) => warnings.iter().for_each(|warning| eprintln!("Warning: {warning}")),
        Err(refusal) => {
            eprintln!("trellis-lab: {refusal}");
            return ExitCode::from(USAGE);
        }
    }
    if let args::Command::Completion { shell } = args.command {
        return autocomplete::print_script(shell);
    }
    // For a chaos test, 1 means a violated expectation.
    let failure = if matches!(args.command, args::Command::Chaos(_)) { 2 } else { 1 };
    match commands::dispatch(args) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("trellis-lab: {}", without_controls(&error.to_string()));
            ExitCode::from(failure)
        }
    }
}

/// Errors quote users' files, whose escape sequences must not reach the terminal.
fn without_controls(text: &str) -> String {
    text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), " ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn errors_keep_lines_but_no_escape_sequences() {
        assert_eq!(super::without_controls("a\x1b[2J\r\n\tb"), "a [2J \n\tb");
    }
}
