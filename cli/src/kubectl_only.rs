//! The commands and flags of kubectl that `trellis` lacks.

use clap::error::{ContextKind, ErrorKind};

const MISSING: &str =
    "alpha, certificate, kuberc, kustomize, options, plugin, proxy, auth reconcile, cluster-info dump,
    apply edit-last-applied, apply set-last-applied, apply view-last-applied, set selector, set serviceaccount, set sa,
    set subject, config delete-cluster, config delete-user, config get-clusters, config get-users, config set,
    config rename-context, config set-cluster, config set-credentials, config unset";

/// Flags of all or most of kubectl's commands.
const COMMON_FLAGS: &str = "--allow-missing-template-keys --as --as-group --as-uid --cache-dir --certificate-authority
    --chunk-size --client-certificate --client-key --cluster --disable-compression --field-manager
    --insecure-skip-tls-verify --kubeconfig --kuberc --log-flush-frequency --match-server-version --password --profile
    --profile-output --record --request-timeout -s --server --show-managed-fields --template --tls-server-name --token
    --user --username -v --v --vmodule --warnings-as-errors";

/// Commands, and the other flags that they or their subcommands have only in kubectl.
const FLAGS: &[(&str, &str)] = &[
    ("annotate label", "-A --all-namespaces --field-selector --local --resource-version"),
    ("api-resources", "--cached --sort-by --verbs"),
    (
        "apply",
        "--applyset --cascade --force --grace-period --openapi-patch --overwrite --subresource --timeout --wait",
    ),
    ("attach port-forward", "--pod-running-timeout"),
    ("auth", "--no-headers"),
    ("config", "--flatten --merge --minify --no-headers"),
    (
        "create",
        "--aggregation-rule --append-hash --bound-object-uid --edit --non-resource-url --raw -l --selector
        --windows-line-endings",
    ),
    (
        "debug",
        "--arguments-only --custom -f --filename --keep-annotations --keep-init-containers --keep-labels --keep-liveness
        --keep-readiness --keep-startup --replace --set-image",
    ),
    ("delete", "-i --interactive --raw"),
    ("describe", "--show-events"),
    ("diff", "--concurrency --force-conflicts --prune --prune-allowlist -l --selector --server-side"),
    ("drain", "--disable-eviction --skip-wait-for-delete-timeout"),
    ("edit", "-o --output --output-patch --subresource --windows-line-endings"),
    ("exec", "-f --filename --pod-running-timeout -q --quiet"),
    ("explain wait", "-o --output"),
    ("expose run", "--override-type --overrides"),
    ("get", "--output-watch-events --raw --server-print --show-kind --subresource"),
    (
        "logs",
        "--ignore-errors --insecure-skip-tls-verify-backend --limit-bytes --max-log-requests --pod-running-timeout
        --since-time",
    ),
    ("patch wait", "--local"),
    ("replace", "--cascade --raw --subresource --wait"),
    ("rollout", "--revision"),
    ("run", "--annotations --cascade -f --filename --force --grace-period -k --kustomize -R --recursive --timeout --wait"),
    ("scale", "--resource-version --timeout"),
    ("set", "--resolve"),
    ("taint", "--validate"),
    ("top", "--show-capacity --show-swap --sum --use-protocol-buffers"),
    ("top wait", "--field-selector"),
];

/// The commands that only `trellis` has.
const OWN_COMMANDS: &str = "check cluster dashboard image net node volume why";

/// The message for a command line that failed to parse at such a command or flag.
pub(crate) fn advice(error: &clap::Error, program: &clap::Command, words: &[std::ffi::OsString]) -> Option<String> {
    let unknown = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))?.to_string();
    let parent = words.iter().take_while(|word| **word != *unknown).find_map(|word| program.find_subcommand(word));
    let parent = parent.map_or("", clap::Command::get_name);
    let typed = format!("{parent} {unknown}");
    let lacks = if let Some(command) = MISSING.split(',').map(str::trim).find(|command| *command == typed.trim()) {
        format!("trellis has no command {command:?}")
    } else if error.kind() == ErrorKind::UnknownArgument && is_kubectl_flag(parent, &unknown) {
        format!("trellis has no flag {unknown} here")
    } else {
        return None;
    };
    Some(format!("{lacks}; use kubectl, after `trellis config kubeconfig --merge`"))
}

fn is_kubectl_flag(command: &str, flag: &str) -> bool {
    let has = |list: &str, word: &str| list.split_whitespace().any(|listed| listed == word);
    let is_of_command = FLAGS.iter().any(|(commands, flags)| has(commands, command) && has(flags, flag));
    is_of_command || has(COMMON_FLAGS, flag) && !has(OWN_COMMANDS, command)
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
    fn a_flag_of_kubectl_refers_to_kubectl() {
        for line in ["apply --force", "label pod a b=c -A", "create secret tls a --append-hash", "--as=jane get pods"] {
            assert!(advice_for(line).is_some_and(|advice| advice.contains("here; use kubectl")), "{line}");
        }
        for line in ["apply --froce", "get pods --force", "cluster status --token a", "apply --force-conflicts"] {
            assert_eq!(advice_for(line), None, "{line}");
        }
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
