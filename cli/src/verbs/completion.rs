//! `completion`: scripts for shells, what they complete, and suggestions for an unknown command.

mod names;

use clap_complete::Shell;

pub(crate) use self::names::values;
use crate::error::CliError;
use crate::kinds::builtin;
use crate::output;

pub(crate) const EXAMPLES: &str = "Examples:
  source <(trellis completion bash)
  trellis completion zsh > ~/.zfunc/_trellis
  trellis completion fish > ~/.config/fish/completions/trellis.fish";

/// Arguments of `completion`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The shell; bash, zsh and fish also complete kinds and names
    #[arg(value_enum)]
    shell: Shell,
}

/// Prints the script for `program`.
pub(crate) fn run(args: &Args, mut program: clap::Command) -> Result<(), CliError> {
    let shell = match args.shell {
        Shell::Bash => trellis_completion::Shell::Bash,
        Shell::Zsh => trellis_completion::Shell::Zsh,
        Shell::Fish => trellis_completion::Shell::Fish,
        other => {
            let mut script = Vec::new();
            clap_complete::generate(other, &mut program, "trellis", &mut script);
            return output::print(&String::from_utf8_lossy(&script));
        }
    };
    output::print(&shell.script("trellis"))
}

/// The command line that a user probably means by a word that is no command.
pub(crate) fn suggestion(word: &str) -> Option<String> {
    match word {
        "ls" | "list" | "ps" | "show" => Some("trellis get".to_owned()),
        "rm" | "remove" => Some("trellis delete".to_owned()),
        "up" | "down" | "kill" | "start" | "stop" | "partition" | "heal" | "chaos" | "demo" | "snapshot" => {
            Some(format!("trellis-lab {word}"))
        }
        _ => builtin::all().named(word).ok().map(|kind| format!("trellis get {}", kind.plural())),
    }
}
