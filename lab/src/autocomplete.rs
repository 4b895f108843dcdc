//! What shell completion offers: labs, nodes, snapshots, daemons, Services and namespaces.
//!
//! It runs as the user and never through sudo, so it reads only what every user may read.

use std::{fs, io::Write, path::PathBuf, process::ExitCode, time::Duration};

use trellis_completion::{Position, Shell, Values};
use trellis_proto::{
    api::{Consistency, ListRequest, resources_client::ResourcesClient},
    client::Contexts,
    patience::stretched,
};

use crate::shared::DEFAULT_NAME;
use trellis_lab_core::{
    base::layout::Layout,
    cluster::{api, contexts},
    lifecycle::snapshot,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_NAMES: u32 = 2_000;
const DAEMONS: [&str; 3] = ["control-plane", "node-agent", "netd"];

pub(crate) fn print_script(shell: Shell) -> ExitCode {
    let written = std::io::stdout().write_all(shell.script("trellis-lab").as_bytes());
    if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

pub fn values(at: &Position<'_>) -> Values {
    let from_environment = std::env::var("TRELLIS_LAB").ok();
    let lab = at.option("name").or(from_environment.as_deref()).unwrap_or(DEFAULT_NAME);
    let names = match (&at.path[..], at.id()) {
        (_, "name") if at.arg.is_global_set() => Layout::all().ok(),
        (["add"], _) | (["snapshot", "save"], _) => None,
        (_, "snapshot" | "from_snapshot") => Some(snapshot::names(&Layout::of(lab))),
        (_, "node" | "nodes") => nodes(at, lab),
        (["partition"], "groups") => {
            let before = at.partial.rfind([',', '/']).map_or("", |separator| &at.partial[..=separator]);
            let named: Vec<&str> =
                at.operands.iter().chain([&before]).flat_map(|word| word.split([',', '/'])).collect();
            let mut free = nodes(at, lab).unwrap_or_default();
            free.retain(|node| !named.contains(&node.as_str()));
            // A comma may follow.
            return Values::Prefixes(free.iter().map(|node| format!("{before}{node}")).collect());
        }
        (["logs"], "daemon") => return Values::after("", DAEMONS.into_iter().chain(["init"])),
        (_, "daemon") => return Values::after("", DAEMONS),
        (_, "storage") => return Values::after("", ["local", "network"]),
        (["expose"], "namespace") => list(at, lab, "Namespace", ""),
        (["expose"], "service") if at.partial.starts_with("host/") => None,
        (["expose"], "service") => {
            let services = list(at, lab, "Service", at.option("namespace").unwrap_or("default"));
            let prefix = if at.partial.starts_with("svc/") { "svc/" } else { "service/" };
            return Values::after(prefix, services.unwrap_or_default());
        }
        _ => None,
    };
    Values::after("", names.unwrap_or_default())
}

/// The command line that a user probably means by a word that is no command.
pub(crate) fn suggestion(word: &str) -> Option<String> {
    match word {
        "get" | "apply" | "describe" | "why" | "top" | "drain" => Some(format!("trellis {word}")),
        "create" | "init" => Some("trellis-lab up".to_owned()),
        "destroy" | "delete" => Some("trellis-lab down".to_owned()),
        "ssh" => Some("trellis-lab shell".to_owned()),
        _ => None,
    }
}

/// The nodes come from files, so those of a stopped lab are completed too.
fn nodes(at: &Position<'_>, lab: &str) -> Option<Vec<String>> {
    if at.option("vagrant").is_none() {
        let nodes = Layout::of(lab).load().ok()?.topology.nodes;
        return Some(nodes.into_iter().map(|node| node.name).collect());
    }
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let project = at.option("vagrant_dir").map(PathBuf::from).or_else(|| variable("VAGRANT_CWD")).unwrap_or_default();
    let state = variable("VAGRANT_DOTFILE_PATH").unwrap_or_else(|| project.join(".vagrant"));
    let machines = fs::read_dir(state.join("machines")).ok()?;
    Some(machines.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect())
}

/// Asks the lab's cluster, with the context that `up` gave the user.
fn list(at: &Position<'_>, lab: &str, kind: &str, namespace: &str) -> Option<Vec<String>> {
    if at.option("vagrant").is_some() {
        return None;
    }
    trellis_proto::tls::install_crypto();
    let name = contexts::name_of(lab);
    let own = Contexts::load(&Contexts::default_path()).ok().and_then(|mut file| file.contexts.remove(&name));
    let context = own.or_else(|| contexts::read(&Layout::of(lab).contexts()).ok())?;
    let request = ListRequest {
        key: Some(api::key(kind, namespace, "")),
        limit: MAX_NAMES,
        consistency: Consistency::Stale.into(),
        ..ListRequest::default()
    };
    let send = |chan| async { ResourcesClient::new(chan).list(request.clone()).await };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let reply = runtime.block_on(async {
        let connection = context.connect(&name).ok()?;
        tokio::time::timeout(stretched(LIST_TIMEOUT), connection.call(send)).await.ok()?.ok()
    })?;
    Some(reply.into_inner().items.into_iter().filter_map(|object| Some(object.key?.name)).collect())
}
