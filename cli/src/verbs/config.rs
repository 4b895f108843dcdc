//! `config`: contexts.

use serde_json::json;
use trellis_proto::client::{ClusterContext, Contexts};

use crate::error::CliError;
use crate::global::Global;
use crate::kubeconfig::merge::{self, Merges};
use crate::output::{self, Format, table};
use crate::{kubeconfig, login, yaml};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis config get-contexts
  trellis config current-context
  trellis config use-context lab-x
  trellis config set-context --current --namespace=staging
  trellis config delete-context lab-x
  trellis config view
  trellis config kubeconfig --merge
  trellis config kubeconfig >kubeconfig.yaml";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// List the contexts
    GetContexts {
        /// Output format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
    /// Print the current context's name
    CurrentContext,
    /// Switch to a context
    UseContext {
        /// Name of the context
        name: String,
    },
    /// Change a context's namespace or endpoints
    SetContext {
        /// Name of the context
        #[arg(required_unless_present = "current")]
        name: Option<String>,
        /// Modify the current context
        #[arg(long, conflicts_with = "name")]
        current: bool,
        /// Replace the endpoints: https://IP:PORT or unix:///PATH (repeatable)
        #[arg(long, value_name = "URL")]
        endpoint: Vec<String>,
    },
    /// Delete a context
    DeleteContext {
        /// Name of the context
        name: String,
    },
    /// Print the configuration file without credentials
    View {
        /// Include keys and certificates
        #[arg(long)]
        raw: bool,
        /// Output format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
    /// Print the context as a kubeconfig for kubectl, helm and k9s, including its private key
    Kubeconfig {
        /// URL of a member or of a TCP load balancer [default: a lab's API port, api-address, or a member that is up]
        #[arg(long, value_name = "URL", value_parser = kubeconfig::parse_server)]
        server: Option<String>,
        /// Add it to your kubeconfig (KUBECONFIG, or ~/.kube/config) and make it current
        #[arg(long, conflicts_with = "output")]
        merge: bool,
        /// Remove what --merge has added
        #[arg(long, conflicts_with_all = ["merge", "server", "output"])]
        remove: bool,
        /// Output format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
}

async fn default_server(global: &Global, endpoints: &[String]) -> Result<String, CliError> {
    if crate::lab::Lab::of(endpoints).is_none()
        && let Ok(connection) = crate::session::Session::open(global).conn()
        && let Some(url) = crate::api_address::reachable_url(connection).await
    {
        return Ok(url);
    }
    kubeconfig::server(endpoints)
}

/// Does what was asked.
pub(crate) async fn run(global: &Global, action: Action) -> Result<(), CliError> {
    let path = global.config.clone().unwrap_or_else(Contexts::default_path);
    match action {
        Action::GetContexts { output } => output::print(&listed(&Contexts::load(&path)?, output)),
        Action::CurrentContext => {
            let all = Contexts::load(&path)?;
            if all.current.is_empty() {
                return Err(CliError::Local("current-context is not set".into()));
            }
            output::print(&format!("{}\n", all.current))
        }
        Action::UseContext { name } => {
            Contexts::change(&path, |all| -> Result<(), CliError> {
                all.pick(Some(&name), &path)?;
                all.current.clone_from(&name);
                Ok(())
            })?;
            output::print(&format!("Switched to context {name:?}.\n"))
        }
        Action::SetContext { name, endpoint, .. } => {
            let name = Contexts::change(&path, |all| -> Result<String, CliError> {
                let name = all.pick(name.as_deref(), &path)?.0.to_owned();
                if let Some(c) = all.contexts.get_mut(&name) {
                    if let Some(ns) = &global.namespace {
                        c.namespace.clone_from(ns);
                    }
                    if !endpoint.is_empty() {
                        c.endpoints = endpoint;
                    }
                }
                Ok(name)
            })?;
            output::print(&format!("Context {name:?} modified.\n"))
        }
        Action::DeleteContext { name } => {
            Contexts::change(&path, |all| -> Result<(), CliError> {
                all.pick(Some(&name), &path)?;
                all.contexts.remove(&name);
                if all.current == name {
                    all.current.clear();
                }
                Ok(())
            })?;
            let slot = login::Slot::new(&path, &name);
            if slot.read()?.is_some() {
                slot.lock().await?.write(None)?;
            }
            output::print(&format!("deleted context {name} from {}\n", path.display()))
        }
        Action::Kubeconfig { remove: true, .. } => match global.context.as_deref().filter(|name| !name.is_empty()) {
            Some(name) => remove_merged(&path, name),
            None => remove_merged(&path, Contexts::load(&path)?.pick(None, &path)?.0),
        },
        Action::Kubeconfig { server, merge, output, .. } => {
            let all = Contexts::load(&path)?;
            let (name, context) = all.pick(global.context.as_deref().filter(|name| !name.is_empty()), &path)?;
            let mut context = context.clone();
            if let Some(namespace) = global.namespace.as_ref().filter(|namespace| !namespace.is_empty()) {
                context.namespace.clone_from(namespace);
            }
            let server = match server {
                Some(server) => server,
                None => default_server(global, &context.endpoints).await?,
            };
            let document = kubeconfig::document(&path, name, &context, &server)?;
            if merge {
                let namespace = global.namespace.as_deref().filter(|namespace| !namespace.is_empty());
                let merged = Merges::open(&path)?.add(&merge::search_path(), &document, namespace)?;
                if merged.name != name {
                    eprintln!("Warning: your kubeconfig uses the name {name:?} for another cluster or user");
                }
                return output::print(&format!("context {:?} is current in {}\n", merged.name, merged.file.display()));
            }
            output::print_secret(&match output {
                Some(Format::Json) => output::json_text(&document),
                _ => yaml::write(&document),
            })
        }
        Action::View { raw, output } => {
            let mut value = serde_json::to_value(Contexts::load(&path)?).map_err(CliError::local)?;
            if !raw {
                for c in value["contexts"].as_object_mut().into_iter().flat_map(|m| m.values_mut()) {
                    c["key"] = json!("REDACTED");
                    c["certificate"] = json!("DATA+OMITTED");
                    c["ca"] = json!("DATA+OMITTED");
                }
            }
            let text = match output {
                Some(Format::Json) => output::json_text(&value),
                _ => yaml::write(&value),
            };
            if raw { output::print_secret(&text) } else { output::print(&text) }
        }
    }
}

fn remove_merged(config: &std::path::Path, context: &str) -> Result<(), CliError> {
    let mut merges = Merges::open(config)?;
    let files = merges.files_of(context);
    if files.is_empty() {
        Contexts::load(config)?.pick(Some(context), config)?;
        eprintln!("Context {context:?} is not merged into a kubeconfig; nothing was changed.");
    }
    let mut failures = super::Failures::new();
    for file in files {
        match merges.remove(context, &file) {
            Ok(Some(name)) => output::print(&format!("context {name:?} removed from {}\n", file.display()))?,
            Ok(None) => {}
            Err(error) => failures.add(&error),
        }
    }
    failures.end()
}

/// The contexts, without certificates and keys.
fn listed(all: &Contexts, format: Option<Format>) -> String {
    let values = || {
        let one = |(name, c): (&String, &ClusterContext)| json!({"name": name, "current": *name == all.current, "endpoints": c.endpoints, "namespace": c.namespace});
        json!({"contexts": all.contexts.iter().map(one).collect::<Vec<_>>()})
    };
    match format {
        Some(Format::Name) => all.contexts.keys().map(|n| format!("{n}\n")).collect(),
        Some(Format::Json) => output::json_text(&values()),
        Some(Format::Yaml) => yaml::write(&values()),
        Some(Format::Wide) | None => listed_table(all),
    }
}

fn listed_table(all: &Contexts) -> String {
    let rows: Vec<Vec<String>> = all
        .contexts
        .iter()
        .map(|(n, c)| {
            let current = if *n == all.current { "*" } else { "" };
            vec![current.to_owned(), n.clone(), c.endpoints.join(","), c.namespace.clone()]
        })
        .collect();
    table::render(["CURRENT", "NAME", "ENDPOINTS", "NAMESPACE"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_listed_as_asked_for_and_never_with_keys() {
        let context = ClusterContext {
            endpoints: vec!["https://10.0.0.1:6443".into()],
            ca: "CA".into(),
            certificate: "CERTIFICATE".into(),
            key: "KEY".into(),
            namespace: "default".into(),
        };
        let mut all = Contexts { current: "a".into(), ..Contexts::default() };
        all.contexts.insert("a".into(), context);
        let table =
            "CURRENT   NAME   ENDPOINTS               NAMESPACE\n*         a      https://10.0.0.1:6443   default\n";
        assert_eq!(listed(&all, None), table);
        assert_eq!(listed(&all, Some(Format::Name)), "a\n");
        let text =
            "contexts:\n- current: true\n  endpoints:\n  - https://10.0.0.1:6443\n  name: a\n  namespace: default\n";
        assert_eq!(listed(&all, Some(Format::Yaml)), text);
        assert_eq!(yaml::parse(&listed(&all, Some(Format::Json))), yaml::parse(text));
    }
}
