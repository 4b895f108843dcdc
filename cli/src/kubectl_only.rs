//! The commands of kubectl that `trellis` lacks.

use clap::error::ContextKind;

const MISSING: &str =
    "alpha, certificate, kuberc, kustomize, options, plugin, proxy, auth reconcile, cluster-info dump,
    apply edit-last-applied, apply set-last-applied, apply view-last-applied, set selector, set serviceaccount, set sa,
    set subject, config delete-cluster, config delete-user, config get-clusters, config get-users, config set,
    config rename-context, config set-cluster, config set-credentials, config unset";

/// The message for a command line that failed to parse at such a command.
pub fn advice(error: &clap::Error, program: &clap::Command, words: &[std::ffi::OsString]) -> Option<String> {
    let unknown = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))?.to_string();
    let parent = words.iter().take_while(|word| **word != *unknown).find_map(|word| program.find_subcommand(word));
    let typed = format!("{} {unknown}", parent.map_or("", clap::Command::get_name));
    let command = MISSING.split(',').map(str::trim).find(|command| *command == typed.trim())?;
    Some(format!("trellis has no command {command:?}; use kubectl, after `trellis config kubeconfig --merge`"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn advice_for(line: &str) -> Option<String> {
        let words: Vec<_> = format!("trellis {line}").split_whitespace().map(Into::into).collect();
        let program = crate::cli::command();
        advice(&program.clone().try_get_matches_from(&words).unwrap_err(), &program, &words)
    }

    #[test]
    fn only_a_missing_command_of_kubectl_refers_to_kubectl() {
        for command in MISSING.split(',').map(str::trim) {
            let advice = advice_for(&format!("-n shop {command} x")).unwrap_or_default();
            assert!(advice.contains(&format!("{command:?}; use kubectl")), "{command}: {advice}");
        }
        for line in ["gte pods", "cluster proxy", "config dump", "get pods --proxy", "run"] {
            assert_eq!(advice_for(line), None, "{line}");
        }
    }
}
