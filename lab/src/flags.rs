//! Which flags each command uses. A new command or global flag needs a row in [`RULES`]; a test checks that.

use trellis_flag_rules::Rule;

const GLOBAL: &str = "--name --vagrant --vagrant-dir";

/// Those that do not work on VMs refuse `--vagrant` themselves.
const CHANGE_OR_ENTER_A_LAB: &str = "up, down, stop, add, remove, storage, snapshot save, snapshot restore, snapshot delete, expose,
    registry, dashboard, kill, shutdown, start, pause, resume, wipe, partition, loss, delay, heal, exec, outside, shell, logs, demo,
    daemon, bench, bench-scale, chaos kill-nodes, chaos run, chaos explore, chaos init, chaos replay, chaos shrink";
const CHAOS_TESTS: &str = "chaos kill-nodes, chaos run, chaos explore, chaos init, chaos replay, chaos shrink";
const ONLY_LABS: &str = "it applies only to a lab, and --context names another cluster";
const SHOW_LABS: &str = "status, list, snapshot list";
const NEEDS_VAGRANT: &str = "it applies only to VMs; add --vagrant";
const VMS_HAVE_NO_NAME: &str = "--vagrant acts on the VMs of the Vagrantfile; choose those with --vagrant-dir";

pub(crate) const RULES: &[Rule] = &[
    Rule::accept(CHANGE_OR_ENTER_A_LAB, GLOBAL),
    Rule::refuse(CHANGE_OR_ENTER_A_LAB, "--vagrant-dir", NEEDS_VAGRANT).unless("--vagrant"),
    Rule::refuse(CHANGE_OR_ENTER_A_LAB, "--name", VMS_HAVE_NO_NAME).when("--vagrant"),
    Rule::accept(SHOW_LABS, GLOBAL),
    Rule::warn(SHOW_LABS, "--vagrant-dir", NEEDS_VAGRANT).unless("--vagrant"),
    Rule::warn(SHOW_LABS, "--name", VMS_HAVE_NO_NAME).when("--vagrant"),
    Rule::warn("completion", GLOBAL, "the script is the same for every lab"),
    Rule::warn("chaos judge", GLOBAL, "a history is judged without a lab"),
    Rule::refuse("chaos clean", GLOBAL, ONLY_LABS),
    Rule::refuse(CHAOS_TESTS, "--name --vagrant", ONLY_LABS).when("--context"),
    Rule::refuse(
        "chaos kill-nodes, chaos run, chaos explore, chaos replay, chaos shrink",
        "--fresh --from-snapshot",
        ONLY_LABS,
    )
    .when("--context"),
    Rule::refuse("chaos kill-nodes, chaos run, chaos explore", "--timing", ONLY_LABS).when("--context"),
    Rule::refuse("chaos kill-nodes, chaos explore, chaos init", "--image", ONLY_LABS).when("--context"),
    Rule::refuse("chaos kill-nodes", "--wipe", ONLY_LABS).when("--context"),
    Rule::refuse("chaos run", "--check", "use --dry-run with --context").when("--context"),
    Rule::refuse("chaos run, chaos replay, chaos shrink", "--dry-run", "it needs --context").unless("--context"),
    Rule::refuse("chaos kill-nodes", "--dry-run", "it needs manifests, --namespace or --context")
        .unless("--context --namespace files"),
    Rule::refuse("chaos kill-nodes, chaos explore", "--fresh --from-snapshot", "a dry run reads the lab as it is")
        .when("--dry-run"),
    Rule::warn("chaos run, chaos replay, chaos shrink", "--allow-writes", "in a lab, a scenario may always write")
        .unless("--context"),
    Rule::warn("list", "--name", "every lab is listed; `status` shows one").unless("--vagrant"),
    Rule::refuse("down", "--name", "--all removes every lab; leave it out to remove only this one")
        .when("--all")
        .unless("--vagrant"),
    Rule::warn("down", "--all", "only the VMs of this Vagrantfile are removed").when("--vagrant"),
    Rule::refuse(
        "up",
        "--control-planes --workers --subnets --host-prefix --file --bin-dir --bare --offline --disk-size",
        "the Vagrantfile defines the VMs; use its variables, such as TRELLIS_WORKERS or TRELLIS_TOPOLOGY",
    )
    .when("--vagrant"),
    Rule::warn("up", "--egress --no-disks", "VMs always have outbound access and disks of their own").when("--vagrant"),
    Rule::warn("up", "--if-missing", "existing VMs are always reused").when("--vagrant"),
    Rule::warn("stop, shutdown", "--grace-period", "VMs always give Pods up to 60 seconds").when("--vagrant"),
    Rule::warn("expose", "--namespace", "the published Services of all namespaces are listed").unless("service"),
    Rule::warn(
        "chaos kill-nodes, chaos run, chaos explore, chaos replay, chaos shrink",
        "--name",
        "--fresh creates labs of its own",
    )
    .when("--fresh"),
    Rule::warn("chaos kill-nodes", "--interval --timeout", "it applies only to --url")
        .unless("--url --namespace files"),
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    /// The refusal, or the warnings.
    fn messages(line: &str) -> String {
        let mut program = Args::command();
        let matches = program.try_get_matches_from_mut(["trellis-lab"].into_iter().chain(line.split(' '))).unwrap();
        match trellis_flag_rules::check(RULES, &program, &matches) {
            Ok(warnings) => warnings.join("\n"),
            Err(refusal) => refusal.to_string(),
        }
    }

    #[test]
    fn every_command_has_a_rule_for_every_flag_that_it_inherits() {
        let problems = trellis_flag_rules::audit(RULES, &Args::command());
        assert!(problems.is_empty(), "update lab/src/flags.rs:\n{}", problems.join("\n"));
    }

    #[test]
    fn no_flag_is_ignored_silently() {
        for (line, start) in [
            ("-n big down --all", "refusing to ignore --name:"),
            ("--vagrant -n big down", "refusing to ignore --name:"),
            ("--vagrant-dir /src kill n1", "refusing to ignore --vagrant-dir:"),
            ("--vagrant up --workers 1", "refusing to ignore --workers:"),
            ("--vagrant stop --grace-period 1", "--grace-period has no effect:"),
            ("chaos run a.toml --context a --check", "refusing to ignore --check:"),
            ("chaos run a.toml --context a --fresh", "refusing to ignore --fresh:"),
            ("--vagrant chaos init a.yaml --context a", "refusing to ignore --vagrant:"),
            ("-n big ls", "--name has no effect:"),
            ("expose --namespace shop", "--namespace has no effect:"),
            ("-n big chaos run --fresh a.toml", "--name has no effect:"),
        ] {
            assert!(messages(line).starts_with(start), "{line}: {}", messages(line));
        }
        for line in [
            "-n big down",
            "down --all",
            "--vagrant up",
            "expose service/web --namespace shop",
            "expose host/db 5432 --namespace shop",
            "-n big relay",
        ] {
            assert_eq!(messages(line), "", "{line}");
        }
    }
}
