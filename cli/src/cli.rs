//! The arguments: one sub-command per verb.

use clap::{CommandFactory, Parser, Subcommand};

use crate::error::CliError;
use crate::global::Global;
use crate::session::Session;
use crate::verbs::{
    api_resources, apply, attach, auth, autoscale, check, cluster, cluster_info, completion, config, cordon, cp,
    create, dashboard, debug, delete, describe, diff, drain, edit, events, exec, explain, expose, get, image, label,
    logs, net, node, patch, port_forward, replace, rollout, run, scale, set, taint, top, version, volume, wait, why,
};

/// Controls a Trellis cluster, with the commands and flags of kubectl.
#[derive(Parser, Debug)]
#[command(
    name = "trellis",
    version = trellis_proto::version::program(),
    // An option given again counts as it was given last: an alias may be added to.
    args_override_self = true,
    max_term_width = 100,
    after_help = "Exit codes: 0 success; 1 failure; 2 usage error; 3 not found; 4 conflict;\n5 control plane unreachable; 124 timed out; 141 stdout was closed.\nexec, attach and run -i exit with the remote process's code."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub verb: Verb,
}

/// The verbs.
#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create or update objects from manifests
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::Args),
    /// Create objects from manifests or from flags
    #[command(after_help = create::EXAMPLES)]
    Create(create::Args),
    /// Replace objects with the contents of manifests
    #[command(after_help = replace::EXAMPLES)]
    Replace(replace::Args),
    /// Create a Service for a workload, Pod or Service
    #[command(after_help = expose::EXAMPLES)]
    Expose(expose::Args),
    /// List or print objects
    #[command(after_help = get::EXAMPLES)]
    Get(get::Args),
    /// Show the details and Events of objects
    #[command(after_help = describe::EXAMPLES)]
    Describe(describe::Args),
    /// Find out what is wrong with an object, a namespace or the cluster
    #[command(after_help = why::EXAMPLES)]
    Why(why::Args),
    /// Explain what NetworkPolicies allow, and how nodes reach each other
    #[command(subcommand, after_help = net::EXAMPLES)]
    Net(net::Command),
    /// Serve a live view of the cluster on 127.0.0.1
    #[command(after_help = dashboard::EXAMPLES)]
    Dashboard(dashboard::Args),
    /// Show what apply would change
    #[command(after_help = diff::EXAMPLES)]
    Diff(diff::Args),
    /// Say whether manifests run on Trellis, and what they need first
    #[command(after_help = check::EXAMPLES)]
    Check(check::Args),
    /// Update fields of objects
    #[command(after_help = patch::EXAMPLES)]
    Patch(patch::Args),
    /// Run an image in a new Pod
    #[command(after_help = run::EXAMPLES)]
    Run(run::Args),
    /// Edit objects in a text editor
    #[command(after_help = edit::EXAMPLES)]
    Edit(edit::Args),
    /// Delete objects
    #[command(after_help = delete::EXAMPLES)]
    Delete(delete::Args),
    /// Print a container's logs
    #[command(after_help = logs::EXAMPLES)]
    Logs(logs::Args),
    /// Run a command in a container
    #[command(after_help = exec::EXAMPLES)]
    Exec(exec::Args),
    /// Attach to a running container
    #[command(after_help = attach::EXAMPLES)]
    Attach(attach::Args),
    /// Run a debugging container in a Pod, or in a copy of it
    #[command(after_help = debug::EXAMPLES)]
    Debug(debug::Args),
    /// Copy files to or from a container
    #[command(after_help = cp::EXAMPLES)]
    Cp(cp::Args),
    /// Forward local ports to a Pod
    #[command(name = "port-forward", after_help = port_forward::EXAMPLES)]
    PortForward(port_forward::Args),
    /// Set the number of replicas
    #[command(after_help = scale::EXAMPLES)]
    Scale(scale::Args),
    /// Create a HorizontalPodAutoscaler for a workload
    #[command(after_help = autoscale::EXAMPLES)]
    Autoscale(autoscale::Args),
    /// Show the CPU and memory usage of Pods or nodes
    #[command(after_help = top::EXAMPLES)]
    Top(top::Args),
    /// Set the images, environment or resources of containers
    #[command(subcommand, after_help = set::EXAMPLES)]
    Set(set::Action),
    /// Manage the rollout of a workload
    #[command(subcommand, after_help = rollout::EXAMPLES)]
    Rollout(rollout::Action),
    /// Mark nodes as unschedulable
    #[command(after_help = cordon::EXAMPLES)]
    Cordon(cordon::Args),
    /// Mark nodes as schedulable
    #[command(after_help = cordon::UNCORDON_EXAMPLES)]
    Uncordon(cordon::Args),
    /// Cordon nodes and evict their Pods
    #[command(after_help = drain::EXAMPLES)]
    Drain(drain::Args),
    /// Add or remove taints of nodes
    #[command(after_help = taint::EXAMPLES)]
    Taint(taint::Args),
    /// Set or remove labels
    #[command(after_help = label::EXAMPLES)]
    Label(label::Args),
    /// Set or remove annotations
    #[command(after_help = label::ANNOTATE_EXAMPLES)]
    Annotate(label::Args),
    /// Wait for a condition on objects
    #[command(after_help = wait::EXAMPLES)]
    Wait(wait::Args),
    /// List events, oldest first
    #[command(after_help = events::EXAMPLES)]
    Events(events::Args),
    /// List the resource types that the server supports
    #[command(name = "api-resources", after_help = api_resources::EXAMPLES)]
    ApiResources(api_resources::Args),
    /// List the API versions that the server supports
    #[command(after_help = "Examples:\n  trellis api-versions")]
    ApiVersions,
    /// Show the documentation of a resource type or one of its fields
    #[command(after_help = explain::EXAMPLES)]
    Explain(explain::Args),
    /// Show the addresses of the control plane and cluster DNS
    #[command(name = "cluster-info", after_help = cluster_info::EXAMPLES)]
    ClusterInfo,
    /// Create, join and manage a cluster
    #[command(subcommand, after_help = cluster::EXAMPLES)]
    Cluster(cluster::Action),
    /// Check or reset this machine
    #[command(subcommand, after_help = node::EXAMPLES)]
    Node(node::Action),
    /// Import, list, remove and prune images on nodes
    #[command(subcommand, after_help = image::EXAMPLES)]
    Image(image::Action),
    /// Export, import, move, abandon and undelete volumes
    #[command(subcommand, after_help = volume::EXAMPLES)]
    Volume(volume::Action),
    /// Log in, check permissions, and issue certificates for users
    #[command(subcommand, after_help = auth::EXAMPLES)]
    Auth(auth::Action),
    /// View and modify contexts
    #[command(subcommand, after_help = config::EXAMPLES)]
    Config(config::Action),
    /// Print a shell completion script
    #[command(after_help = completion::EXAMPLES)]
    Completion(completion::Args),
    /// Print the client and server versions
    #[command(after_help = version::EXAMPLES)]
    Version(version::Args),
}

/// The arguments, with the examples of a verb repeated below its own sub-commands.
pub(crate) fn command() -> clap::Command {
    let verbs = Cli::command();
    let names: Vec<String> = verbs.get_subcommands().map(|v| v.get_name().to_owned()).collect();
    names.into_iter().fold(verbs, |all, name| {
        all.mut_subcommand(&name, |verb| {
            let examples = verb.get_after_help().map(ToString::to_string).unwrap_or_default();
            with_examples(verb, &format!("trellis {name}"), &examples)
        })
    })
}

/// Whether an example runs this command, and not one with a longer name, such as `backups` for `backup`.
fn runs_command(example: &str, path: &str) -> bool {
    example.ends_with(path) || example.contains(&format!("{path} "))
}

fn with_examples(command: clap::Command, path: &str, examples: &str) -> clap::Command {
    let names: Vec<String> = command.get_subcommands().map(|c| c.get_name().to_owned()).collect();
    names.into_iter().fold(command, |all, name| {
        all.mut_subcommand(&name, |sub| {
            let spellings = std::iter::once(name.as_str()).chain(sub.get_all_aliases());
            let paths: Vec<String> = spellings.map(|spelling| format!("{path} {spelling}")).collect();
            let is_own = |line: &&str| paths.iter().any(|path| runs_command(line, path));
            let own: Vec<&str> = examples.lines().filter(is_own).collect();
            let sub = sub.after_help(format!("Examples:\n{}", own.join("\n")));
            with_examples(sub, &format!("{path} {name}"), examples)
        })
    })
}

impl Cli {
    /// Runs the verb.
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let g = &self.global;
        let session = || Session::open(g);
        match self.verb {
            Verb::Apply(a) => apply::run(session(), a).await,
            Verb::Create(a) => create::run(session(), a).await,
            Verb::Replace(a) => replace::run(session(), a).await,
            Verb::Expose(a) => expose::run(session(), a).await,
            Verb::Get(a) => get::run(session(), a).await,
            Verb::Describe(a) => describe::run(session(), a).await,
            Verb::Why(a) => why::run(session(), a).await,
            Verb::Net(a) => net::run(session(), a).await,
            Verb::Dashboard(a) => dashboard::run(session(), a).await,
            Verb::Diff(a) => diff::run(session(), a).await,
            Verb::Check(a) => check::run(g, a).await,
            Verb::Patch(a) => patch::run(session(), a).await,
            Verb::Run(a) => run::run(session(), a).await,
            Verb::Edit(a) => edit::run(session(), a).await,
            Verb::Delete(a) => delete::run(session(), a).await,
            Verb::Logs(a) => logs::run(session(), a).await,
            Verb::Exec(a) => exec::run(session(), a).await,
            Verb::Attach(a) => attach::run(session(), a).await,
            Verb::Debug(a) => debug::run(session(), a).await,
            Verb::Cp(a) => cp::run(session(), a).await,
            Verb::PortForward(a) => port_forward::run(session(), a).await,
            Verb::Scale(a) => scale::run(session(), a).await,
            Verb::Autoscale(a) => autoscale::run(session(), a).await,
            Verb::Top(a) => top::run(session(), a).await,
            Verb::Set(a) => set::run(session(), a).await,
            Verb::Rollout(a) => rollout::run(&session(), a).await,
            Verb::Cordon(a) => cordon::run(session(), a, true).await,
            Verb::Uncordon(a) => cordon::run(session(), a, false).await,
            Verb::Drain(a) => drain::run(session(), a).await,
            Verb::Taint(a) => taint::run(session(), a).await,
            Verb::Label(a) => label::run(session(), a, label::Field::Labels).await,
            Verb::Annotate(a) => label::run(session(), a, label::Field::Annotations).await,
            Verb::Wait(a) => wait::run(session(), a).await,
            Verb::Events(a) => events::run(session(), a).await,
            Verb::Explain(a) => explain::run(session(), &a).await,
            Verb::ApiResources(a) => api_resources::run(session(), &a).await,
            Verb::ApiVersions => api_resources::versions(session()).await,
            Verb::ClusterInfo => cluster_info::run(session()).await,
            Verb::Cluster(a) => cluster::run(g, a).await,
            Verb::Node(a) => node::run(a).await,
            Verb::Image(a) => image::run(session(), a).await,
            Verb::Volume(a) => volume::run(session(), a).await,
            Verb::Auth(a) => auth::run(g, a).await,
            Verb::Config(a) => config::run(g, a).await,
            Verb::Completion(a) => completion::run(&a, Self::command()),
            Verb::Version(a) => version::run(g, &a).await,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn the_arguments_are_consistent_and_every_verb_has_an_example() {
        fn check(command: &clap::Command, path: &str) {
            for verb in command.get_subcommands() {
                let path = format!("{path} {}", verb.get_name());
                let help = verb.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains(&path) || help.contains("trellis completion"), "{path} has no example: {help}");
                check(verb, &path);
            }
        }
        let command = command();
        command.clone().debug_assert();
        check(&command, "trellis");
    }

    #[test]
    fn a_command_does_not_show_the_examples_of_one_with_a_longer_name() {
        let command = command();
        let service = command.find_subcommand("create").unwrap().find_subcommand("service").unwrap();
        let help = service.get_after_help().unwrap().to_string();
        assert!(help.contains("create service nodeport") && !help.contains("serviceaccount"), "{help}");
    }

    /// Whoever writes a script learns from the code what is wrong, also on a machine without a context.
    #[tokio::test]
    async fn wrong_usage_is_told_before_a_missing_context() {
        let folder = tempfile::tempdir().unwrap();
        let contexts = folder.path().join("config.json");
        for (line, code) in [
            ("get pods", 1),
            ("get pods a b", 1),
            ("delete pods a b", 1),
            ("scale deploy/web --replicas 2", 1),
            ("port-forward pod/a :http", 1),
            ("get nonsense", 2),
            ("get pods a -A", 2),
            ("get pods,nodes -w", 2),
            ("describe", 2),
            ("scale pod/a --replicas 2", 2),
            ("rollout status pod/a", 2),
            ("label pod a", 2),
            ("label pod a b=c --list", 2),
            ("annotate pod a =b", 2),
            ("taint pod a k=v:NoSchedule", 2),
            ("taint node a", 2),
            ("cordon", 2),
            ("volume move a --cancel --to b", 2),
            ("volume import a /nonexistent/a.tar", 1),
            ("drain a -l b=c", 2),
            ("create configmap", 2),
            ("create configmap a --from-literal=b", 2),
            ("create deployment a", 2),
            ("create deployment a --image=b --image=c -- d", 2),
            ("create configmap a --image=b", 2),
            ("create secret tls a", 2),
            ("set image deploy/a b=c", 1),
            ("set image deploy/a b", 2),
            ("set image deploy a b=c d-", 2),
            ("set image pod/a b=c", 1),
            ("set image secret/a b=c", 2),
            ("set env deploy/a", 2),
            ("set resources deploy/a", 2),
            ("set resources deploy/a --limits=cpu=lots", 2),
            ("expose configmap/a", 2),
            ("replace", 2),
            ("logs a --tail=-2", 2),
            ("get pods --sort-by={.a", 2),
            ("get pods -o custom-columns=NAME", 2),
            ("delete pod a --dry-run", 1),
            ("apply", 2),
            ("check", 2),
            ("check -f https://example.org/web.yaml", 2),
            ("check -f a --service-cidr 10.43.0.0/16", 2),
            ("apply -f https://example.org/web.yaml", 2),
            ("get pods -o jsonpath={.a", 2),
            ("wait nonsense/a --for=delete", 2),
            ("logs nonsense/a", 2),
            ("exec nonsense/a -- true", 2),
            ("events --for nonsense/a", 2),
            ("port-forward pod/a 0", 2),
            ("port-forward pod/a 80 81 --listen unix:///x", 2),
        ] {
            let words = ["trellis", "--config", contexts.to_str().unwrap()].into_iter().chain(line.split(' '));
            let ended = match Cli::try_parse_from(words) {
                Ok(cli) => cli.run().await.unwrap_err().exit_code(),
                Err(_) => crate::error::USAGE,
            };
            assert_eq!(ended, code, "{line}");
        }
    }

    #[test]
    fn every_verb_that_lists_prints_json_too() {
        let lists = [
            &["get"][..],
            &["events"],
            &["version"],
            &["image", "list"],
            &["cluster", "members"],
            &["cluster", "status"],
            &["config", "get-contexts"],
            &["config", "view"],
        ];
        for path in lists {
            let mut command = command();
            for name in path {
                command = command.find_subcommand(name).unwrap().clone();
            }
            let output = command.get_arguments().find(|a| a.get_long() == Some("output"));
            let values = output.unwrap_or_else(|| panic!("{path:?} has no -o")).get_possible_values();
            assert!(values.iter().any(|v| v.get_name() == "json"), "{path:?}");
        }
    }
}
