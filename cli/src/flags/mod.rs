//! Which flags each command uses. A new command or global flag needs a row in [`GLOBAL`]; a test checks that.
//!
//! A flag that would be ignored is refused if the command would then do more or something else than was asked.
//! Otherwise it gets a warning, since scripts pass `-n` or `--config` to every call, or nothing if kubectl ignores it too.

mod repeated;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::{ArgMatches, Command};
use trellis_flag_rules::{Invocation, Rule};

use crate::error::CliError;

/// Returns a warning for each flag that has no effect. `matches` were parsed from `words`.
pub(crate) fn check(program: &Command, words: &[OsString], matches: &ArgMatches) -> Result<Vec<String>, CliError> {
    let overridden = repeated::check(program, words)?;
    let unused = trellis_flag_rules::check(&rules(), program, matches);
    Ok([overridden, unused.map_err(|refusal| CliError::Usage(refusal.to_string()))?].concat())
}

fn rules() -> Vec<Rule> {
    [GLOBAL, RESTORE, MODES].concat()
}

const ALL: &str = "--config --context --namespace";
const CONNECTION: &str = "--config --context";

const CLUSTER_WIDE: &str =
    "cluster token create, cluster members, cluster add, cluster remove, cluster transfer-leader, cluster ipv6,
    cluster status, cluster settings, cluster settings get, cluster backups, cluster backup-status, cluster support-bundle,
    cluster restore-status, cluster replace, cluster rotate, cluster upgrade run, cluster upgrade hold,
    cluster upgrade status, cluster upgrade finalize, cluster admin list, cluster admin create, cluster admin revoke,
    image import, image remove, image list, image prune, net tunnels, auth logout, auth credential, auth revoke-user";
const SETS_UP_MACHINE: &str = "cluster init, cluster context";
const LOCAL: &str = "cluster join, node check, node check-rollback";
const LOCAL_AND_DISRUPTIVE: &str = "cluster recover, node reset, node set-address";
const THIS_MACHINE: &str = "the command acts on this machine, and uses no context or Namespace";

/// The flags that commands inherit.
const GLOBAL: &[Rule] = &[
    Rule::accept(
        "apply, replace, expose, get, describe, why, dashboard, diff, patch, run, edit, delete, logs, exec, attach, debug,
        check, cp, port-forward, scale, autoscale, label, annotate, wait, events, top pod, set image, set env, set resources,
        create, create configmap, create cronjob, create deployment, create job, create secret, create service,
        create ingress, create poddisruptionbudget, create quota, create serviceaccount, create role, create rolebinding, create token,
        rollout status, rollout restart, rollout pause, rollout resume, rollout history, rollout undo,
        net can-reach, net connectivity, net diff, net flows, net suggest,
        volume export, volume import, volume move, volume abandon, volume trash, volume undelete, volume purge,
        auth can-i, auth login, auth create-user, config kubeconfig, config set-context",
        ALL,
    ),
    // These ignore --namespace, and some --context, as they do in kubectl.
    Rule::accept(
        "cordon, uncordon, drain, taint, top node, api-resources, api-versions, explain, cluster-info, version, completion,
        auth whoami, create namespace, create priorityclass, create clusterrole, create clusterrolebinding,
        config get-contexts, config current-context, config use-context, config delete-context, config view",
        ALL,
    ),
    Rule::warn("config set-context", "--context", "name the context to change as the argument"),
    Rule::warn("check", CONNECTION, "--offline uses no cluster").when("--offline"),
    Rule::accept(CLUSTER_WIDE, CONNECTION),
    Rule::warn(CLUSTER_WIDE, "--namespace", "the command is not limited to a Namespace"),
    Rule::accept(
        "cluster backup, cluster restore, cluster restore-cancel, cluster settings set, cluster settings reset",
        CONNECTION,
    ),
    Rule::refuse(
        "cluster restore-cancel",
        "--namespace",
        "the command cancels the restores of every Namespace; see `trellis cluster restore-status`, and leave the flag \
         out",
    ),
    Rule::refuse(
        "cluster backup",
        "--namespace",
        "a backup contains every Namespace and the cluster's keys; leave the flag out, and choose the Namespace later \
         with `trellis cluster restore FILE --only-namespace NAME`",
    ),
    Rule::refuse(
        "cluster settings set, cluster settings reset",
        "--namespace",
        "a setting applies to every Namespace; leave the flag out to change it for the whole cluster",
    ),
    Rule::accept(SETS_UP_MACHINE, "--config"),
    Rule::warn(SETS_UP_MACHINE, "--config", "the context is written to --context-out").when("--context-out"),
    Rule::warn(SETS_UP_MACHINE, "--context", "use --context-name to name the new context"),
    Rule::warn(SETS_UP_MACHINE, "--namespace", "it does not change the context's Namespace"),
    Rule::warn(LOCAL, ALL, THIS_MACHINE),
    Rule::warn(LOCAL_AND_DISRUPTIVE, "--config", THIS_MACHINE),
    Rule::refuse(
        LOCAL_AND_DISRUPTIVE,
        "--context --namespace",
        "the command always acts on this machine; run it without the flag on the machine that you mean",
    ),
    Rule::accept("create *", "--filename --kustomize --validate --dry-run --output --save-config --field-manager"),
    Rule::warn("create *", "--recursive", "it applies only to --filename"),
    Rule::accept("top *", "--selector --sort-by --no-headers"),
    Rule::accept("cluster settings *", "--output"),
];

/// `cluster restore` acts on this machine, or with `--only-namespace` or `--volumes-only` on the context's cluster.
const RESTORE: &[Rule] = &[
    Rule::warn("cluster restore", "--namespace", "--only-namespace or --claim chooses what is restored"),
    Rule::refuse(
        "cluster restore",
        "--namespace",
        "it does not limit a restore, which would cover every Namespace; use --only-namespace NAME",
    )
    .unless("--only-namespace --claim"),
    Rule::refuse(
        "cluster restore",
        "--namespace",
        "the Namespace of --only-namespace would be replaced; leave the flag out, or use --as NAME to restore a copy",
    )
    .when("--only-namespace")
    .unless("--as")
    .only_if(names_another_namespace),
    Rule::refuse(
        "cluster restore",
        "--context",
        "a whole restore replaces the cluster of this machine; leave the flag out, name a new machine's context with \
         --context-name, or use --only-namespace or --volumes-only",
    )
    .unless("--only-namespace --volumes-only --dry-run"),
    Rule::refuse(
        "cluster restore",
        "--context-name --context-out --labels --taints --api-unix-socket --insecure-registries",
        "it configures a new machine, but --only-namespace restores the whole Namespace into the cluster of --context",
    )
    .when("--only-namespace"),
    Rule::warn(
        "cluster restore",
        "--context-name --context-out --labels --taints --api-unix-socket --insecure-registries --node-name \
         --advertise-address --no-start --no-worker --config-dir",
        "--only-namespace and --volumes-only do not configure this machine",
    )
    .when("--only-namespace --volumes-only"),
];

fn names_another_namespace(invocation: &Invocation<'_>) -> bool {
    invocation.value("--namespace") != invocation.value("--only-namespace")
}

/// Flags that a command does not use together with others, or without them.
const MODES: &[Rule] = &[
    Rule::warn("why, net flows, net suggest, volume trash", "--namespace", "--all-namespaces overrides it")
        .when("--all-namespaces"),
    Rule::refuse(
        "volume purge",
        "--namespace",
        "--all-namespaces purges the trash of every Namespace; leave that flag out",
    )
    .when("--all-namespaces"),
    Rule::warn(
        "apply, create, create *, replace, expose, autoscale, run, patch, scale, set *, label, annotate, taint,
        rollout restart, rollout pause, rollout resume, rollout undo, rollout history, auth whoami, version,
        cluster members, cluster status, cluster settings, cluster settings *, cluster upgrade status,
        config get-contexts, config view, config kubeconfig",
        "--output=wide",
        "the command has no further columns",
    ),
    Rule::warn(
        "create token, version, cluster status, config view, config kubeconfig",
        "--output=name",
        "the command prints no names; use json or yaml",
    ),
    Rule::warn("get", "--show-labels --label-columns", "it applies only to the default and wide tables")
        .when("--output")
        .unless("--output=wide"),
    Rule::warn("get", "--sort-by", "--watch-only prints no list").when("--watch-only"),
    Rule::warn("get", "--ignore-not-found", "a watched object must exist").when("--watch --watch-only"),
    Rule::warn("expose, autoscale, create token", "--validate", "the object is generated from flags"),
    Rule::warn("create token", "--save-config --field-manager", "a token is not stored"),
    Rule::warn("run", "--output --validate", "the command attaches to the container")
        .when("--stdin --attach=true")
        .unless("--attach=false"),
    Rule::warn("run, debug", "--pod-running-timeout", NOT_ATTACHED).unless("--stdin --attach=true"),
    Rule::warn("run, debug", "--pod-running-timeout", NOT_ATTACHED).when("--attach=false"),
    Rule::warn("label, annotate", "--overwrite --dry-run", "--list changes nothing").when("--list"),
    Rule::warn("set env", "--prefix --overwrite --dry-run", "--list changes nothing").when("--list"),
    Rule::warn("set *", "--dry-run=server", "--local contacts no server").when("--local"),
    Rule::warn("port-forward", "--address", "--listen replaces the TCP listener").when("--listen"),
    Rule::warn("net can-reach", "--timeout", "it applies only to --probe").unless("--probe"),
    Rule::warn("net connectivity", "--recursive", "it applies only to --filename").unless("--filename"),
    Rule::warn("volume move", "--timeout", "it does not apply to --cancel, --dry-run or --no-wait")
        .when("--cancel --dry-run --no-wait"),
    Rule::warn("auth login", "--context", "--server creates a context; use --context-name to name it").when("--server"),
    Rule::warn("config kubeconfig", "--namespace", "--remove removes the whole context").when("--remove"),
    Rule::warn("cluster backup, volume export", "--force", "standard output replaces no file").when("file=-"),
    Rule::warn("cluster join, cluster restore", "--labels --taints --insecure-registries", NO_NODE).when("--no-worker"),
    Rule::warn("cluster init", "--labels --taints --insecure-registries", NO_NODE).only_if(has_no_worker_role),
];

const NOT_ATTACHED: &str = "the command waits only with --attach or --stdin";
const NO_NODE: &str = "a machine that runs no Pods has no Node";

fn has_no_worker_role(invocation: &Invocation<'_>) -> bool {
    invocation.has_any("--role") && !invocation.has_any("--role=worker")
}
