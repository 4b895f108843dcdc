//! From bare nodes to a cluster whose nodes are all Ready.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use trellis_model::Resource;
use trellis_proto::{client::ClusterContext, node_config::Role, patience::stretched};

use super::{restore::Staged, voters::wait_for_voters};
pub use crate::base::process::succeeded;
use crate::{
    Error, Result,
    base::{
        concurrency::in_parallel,
        layout::Layout,
        progress::Progress,
        topology::{Node, Topology, networks::range_flags},
        wait,
    },
    client::{Api, contexts},
    machines::Backend,
    node::{NODE_BIN, TRELLIS_USER, control::DaemonSpec},
};

/// Where the first node's `cluster init` leaves the administrator's context, as the node sees it.
const NODE_CONTEXT: &str = "/run/lab/config.json";
/// The API's unix socket, as a node sees it.
const NODE_API_SOCKET: &str = "/run/trellis/api.sock";
/// A member answers a second after its start, on a loaded machine later.
const API_LIMIT: Duration = Duration::from_secs(60);
/// The aim is ten seconds for everything; this is where hope ends.
const READY_LIMIT: Duration = Duration::from_secs(120);
/// Unlike the flag, earlier releases ignore it.
const SKIP_CHECKS: &str = "TRELLIS_SKIP_CHECKS";
/// What the control plane's systemd unit sets.
const MEMBER_GLIBC_TUNABLES: &str = "glibc.cpu.x86_rep_movsb_threshold=0x10000000";
/// Environment of the lab's caller that daemons get too.
const PASSED_ON: &[&str] = &[
    "RUST_LOG",
    "RUST_BACKTRACE",
    "TRELLIS_PATIENCE",
    "TRELLIS_USER_NAMESPACES",
    "TRELLIS_FLOWS",
    "TRELLIS_CNI_PLUGINS",
    "TRELLIS_CNI_TIMEOUT",
    "TRELLIS_EVICTION_HARD",
    "TRELLIS_EVICTION_SOFT",
    "TRELLIS_EVICTION_SOFT_GRACE_PERIOD",
    "TRELLIS_EVICTION_MAX_POD_GRACE_PERIOD",
    "TRELLIS_EVICTION_MINIMUM_RECLAIM",
    "TRELLIS_EVICTION_PRESSURE_TRANSITION_PERIOD",
    "TRELLIS_SYSTEM_RESERVED",
];

/// Starts the nodes and makes them a cluster.
pub fn bring_up(backend: &dyn Backend, layout: &Layout, progress: &Progress) -> Result<()> {
    bring_up_from(backend, layout, None, progress)
}

/// Like [`bring_up`], optionally from a backup. Nodes take over the backup's Nodes that have their names.
pub fn bring_up_from(
    backend: &dyn Backend,
    layout: &Layout,
    backup: Option<&Staged>,
    progress: &Progress,
) -> Result<()> {
    let topology = backend.topology();
    contexts::refuse_foreign(&topology.name)?;
    power_on(backend, progress)?;
    let first = topology.nodes.first().ok_or_else(|| Error::Topology("no nodes".to_owned()))?;

    progress.now(&format!("cluster init on {}", first.name));
    match backup {
        Some(staged) => staged.install(&layout.node(&first.name))?,
        None => init(backend, first)?,
    }
    start_daemons(backend, first)?;
    let context = take_context(backend, layout)?;
    contexts::add(&layout.contexts(), &backend.context(), context.clone())?;
    contexts::add_to_users(&backend.context(), &context)?;
    let done = if backup.is_some() { "restored" } else { "initialised" };
    progress.done(&format!("cluster {done} on {}", first.name));

    progress.now("waiting for the API server");
    let api = Api::open(&layout.contexts())?;
    wait_for_answer(&api)?;
    progress.done("the API server is ready");
    super::labels::set_restricted(&api, first)?;
    if topology.hub.is_some() {
        // WireGuard drops packets with Pod addresses.
        api.set_setting("pod-network", Some("vxlan"))?;
    }

    let others: Vec<&Node> = topology.nodes.iter().skip(1).collect();
    in_parallel(&others, |node| {
        if backup.is_some() {
            api.replace_machine(&node.name)?;
        }
        join(backend, &api, node)?;
        progress.done(&format!("{} joined", node.name));
        Ok(())
    })?;
    if backup.is_some() {
        // The backup's Nodes are Ready before their agents have started.
        wait_for_agents(&api, topology)?;
    }
    wait_ready(&api, topology, progress)?;
    progress.now("waiting for the members to vote");
    wait_for_voters(&api, &topology.control_planes().map(|node| node.name.as_str()).collect::<Vec<_>>())?;
    if backup.is_none() {
        return Ok(());
    }
    // The CLI needs the terminal for its passphrase and its progress bar.
    progress.finish();
    super::restore::print_access(&layout.node(&first.name))
}

pub(crate) fn wait_for_agents(api: &Api, topology: &Topology) -> Result<()> {
    let workers: Vec<&Node> = topology.nodes.iter().filter(|node| node.roles.contains(&Role::Worker)).collect();
    in_parallel(&workers, |node| {
        let what = format!("the agent of {}", node.name);
        wait::until(&what, stretched(READY_LIMIT), || api.reach_agent(&node.name).map_err(|e| e.to_string()))
    })
}

/// Powers all nodes on, side by side.
pub fn power_on(backend: &dyn Backend, progress: &Progress) -> Result<()> {
    let nodes: Vec<&Node> = backend.topology().nodes.iter().collect();
    progress.now(&format!("starting {} nodes", nodes.len()));
    in_parallel(&nodes, |node| backend.start(&node.name))?;
    progress.done(&format!("{} nodes started", nodes.len()));
    Ok(())
}

/// Powers all nodes on again, and starts the daemons that do not run.
pub(crate) fn restart_all(backend: &dyn Backend, layout: &Layout, progress: &Progress) -> Result<()> {
    let topology = backend.topology();
    progress.now(&format!("starting {} nodes", topology.nodes.len()));
    restart_nodes(backend, layout, &topology.nodes.iter().collect::<Vec<_>>())?;
    progress.done(&format!("{} nodes started", topology.nodes.len()));
    Ok(())
}

/// Like [`restart`], for several namespace nodes at once.
pub fn restart_nodes(backend: &dyn Backend, layout: &Layout, nodes: &[&Node]) -> Result<()> {
    // All are on before the first daemon starts, so that a leader does not miss the slower ones.
    in_parallel(nodes, |node| backend.start(&node.name))?;
    let (joined, others): (Vec<&Node>, Vec<&Node>) = nodes.iter().partition(|node| has_joined(layout, &node.name));
    in_parallel(&joined, |node| restart(backend, layout, &node.name))?;
    if !joined.is_empty() && !others.is_empty() && layout.contexts().exists() {
        wait_for_answer(&Api::open(&layout.contexts())?)?;
    }
    // Wiped ones join anew, which needs the cluster; bare ones have none.
    others.iter().try_for_each(|node| restart(backend, layout, &node.name))
}

/// The node's disk must be mounted.
pub(crate) fn has_joined(layout: &Layout, node: &str) -> bool {
    layout.node(node).path("etc").join("node.json").exists()
}

fn wait_for_answer(api: &Api) -> Result<()> {
    wait::until("the API server", API_LIMIT, || api.status().map(drop).map_err(|e| e.to_string()))
}

/// Powers one node on again: a wiped one joins anew, any other finds its cluster by itself.
pub fn restart(backend: &dyn Backend, layout: &Layout, node: &str) -> Result<()> {
    let spec = backend.topology().node(node)?;
    backend.start(node)?;
    if backend.daemons_start_themselves() {
        return Ok(());
    }
    if has_joined(layout, node) {
        return start_daemons(backend, spec);
    }
    if !layout.contexts().exists() {
        // Bare nodes: there is no cluster to join.
        return Ok(());
    }
    let api = Api::open(&layout.contexts())?;
    // A member without its log and vote must not vote under its old id again. One that is not listed may have joined all
    // the same and come no further; then this frees its name.
    let listed = api.status()?.members.iter().any(|m| m.name == node);
    api.remove_member(node).or_else(|why| if listed { Err(why) } else { Ok(()) })?;
    // The machine that had this name is lost; what joins is another one.
    api.remove(Resource::Node, "", node, None)?;
    join(backend, &api, spec)
}

fn init(backend: &dyn Backend, node: &Node) -> Result<()> {
    let topology = backend.topology();
    let mut argv: Vec<String> = ["cluster", "init", "--name", &topology.name].map(str::to_owned).to_vec();
    // A lab's machine has no default route to tell. `join` finds its address by the way to the others.
    argv.extend(["--advertise-address".to_owned(), node.address.to_string()]);
    argv.extend(common(topology, node));
    if !node.roles.contains(&Role::Worker) {
        argv.extend(["--role".to_owned(), "control-plane".to_owned()]);
    }
    argv.extend(range_flags(topology));
    if let Some(lifetime) = &topology.certificate_lifetime {
        argv.extend(["--certificate-lifetime".to_owned(), lifetime.clone()]);
    }
    trellis(backend, node, &argv)
}

pub(crate) fn join(backend: &dyn Backend, api: &Api, node: &Node) -> Result<()> {
    let topology = backend.topology();
    let token = api.token(node.is_control_plane())?;
    let mut argv: Vec<String> = ["cluster", "join", "--token", &token].map(str::to_owned).to_vec();
    for member in topology.control_planes().filter(|m| m.name != node.name) {
        argv.extend(["--server".to_owned(), format!("https://{}:{}", member.address, trellis_proto::ports::API)]);
    }
    if node.is_control_plane() {
        argv.push("--control-plane".to_owned());
    }
    if !node.roles.contains(&Role::Worker) {
        argv.push("--no-worker".to_owned());
    }
    argv.extend(common(topology, node));
    trellis(backend, node, &argv)?;
    start_daemons(backend, node)?;
    super::labels::set_restricted(api, node)
}

/// What `init`, `restore` and `join` have in common.
pub(super) fn common(topology: &Topology, node: &Node) -> Vec<String> {
    let mut argv = vec!["--node-name".to_owned(), node.name.clone()];
    if node.is_control_plane() {
        argv.extend(["--api-unix-socket".to_owned(), NODE_API_SOCKET.to_owned()]);
    }
    for (name, value) in &node.labels {
        argv.extend(["--labels".to_owned(), format!("{name}={value}")]);
    }
    for registry in &topology.insecure_registries {
        argv.extend(["--insecure-registries".to_owned(), registry.clone()]);
    }
    argv
}

fn trellis(backend: &dyn Backend, node: &Node, args: &[String]) -> Result<()> {
    let program = format!("{NODE_BIN}/trellis");
    let argv: Vec<&str> = std::iter::once(program.as_str())
        .chain(args.iter().map(String::as_str))
        .chain(["--config-dir", "/etc/trellis"])
        .collect();
    let mut env = BTreeMap::from([("TRELLIS_CONFIG".to_owned(), NODE_CONTEXT.to_owned())]);
    // The nodes share a kernel, so one worker's checks stand for all.
    let first_worker = backend.topology().nodes.iter().find(|node| node.roles.contains(&Role::Worker));
    let is_checked = first_worker.is_some_and(|worker| worker.name == node.name);
    let skip = if is_checked { std::env::var(SKIP_CHECKS).ok() } else { Some("1".to_owned()) };
    env.extend(skip.map(|value| (SKIP_CHECKS.to_owned(), value)));
    let output = backend.run(&node.name, &argv, &env)?;
    // Not the arguments: a token is among them.
    succeeded(&format!("trellis {} {} on {}", args[0], args[1], node.name), &output)
}

/// The daemons of a node, in the order in which they are started.
#[must_use]
pub fn daemons_of(node: &Node) -> Vec<DaemonSpec> {
    let mut names = vec!["netd"];
    if node.is_control_plane() {
        names.push("control-plane");
    }
    if node.roles.contains(&Role::Worker) {
        names.push("node-agent");
    }
    let env = |name: &str| {
        let mut env: BTreeMap<String, String> =
            PASSED_ON.iter().filter_map(|n| std::env::var(n).ok().map(|v| ((*n).to_owned(), v))).collect();
        if name == "control-plane" {
            env.insert("GLIBC_TUNABLES".to_owned(), MEMBER_GLIBC_TUNABLES.to_owned());
        }
        env
    };
    let argv = |name: &str| {
        let mut argv = vec![format!("{NODE_BIN}/trellis-{name}")];
        if name == "node-agent" {
            // A node's hierarchies are its own from their roots on; with cgroup v2 its daemons' own
            // group, which holds them, could hold no Pods.
            argv.extend(["--cgroup-root", "/"].map(str::to_owned));
        }
        argv
    };
    let spec = |name: &str| DaemonSpec {
        name: name.to_owned(),
        argv: argv(name),
        env: env(name),
        // The one daemon that needs no privilege runs without any.
        user: (name == "control-plane").then_some(TRELLIS_USER),
    };
    let device_plugin = (node.devices > 0).then(|| crate::node::devices::daemon(node.devices));
    names.into_iter().map(spec).chain(device_plugin).collect()
}

/// Starts what belongs on the node.
pub fn start_daemons(backend: &dyn Backend, node: &Node) -> Result<()> {
    daemons_of(node).into_iter().try_for_each(|daemon| backend.start_daemon(&node.name, daemon))
}

/// The context that `cluster init` made, with the endpoints that this machine can reach.
fn take_context(backend: &dyn Backend, layout: &Layout) -> Result<ClusterContext> {
    let topology = backend.topology();
    let first = &topology.nodes[0].name;
    let path = layout.node(first).path("lab").join("config.json");
    let mut context = contexts::read(&path)?;
    context.endpoints = topology.control_planes().map(|n| backend.api_endpoint(&n.name)).collect();
    fs::remove_file(&path).map_err(Error::io(path.display().to_string()))?;
    Ok(context)
}

/// Waits until all nodes that run Pods are Ready.
pub fn wait_ready(api: &Api, topology: &Topology, progress: &Progress) -> Result<()> {
    let all: BTreeSet<&str> =
        topology.nodes.iter().filter(|n| n.roles.contains(&Role::Worker)).map(|n| n.name.as_str()).collect();
    let mut told = BTreeSet::new();
    wait::until("all nodes to be Ready", stretched(READY_LIMIT), || {
        let ready = api.ready_nodes().map_err(|e| e.to_string())?;
        for name in ready.into_iter().filter(|n| all.contains(n.as_str())) {
            if told.insert(name.clone()) {
                progress.done(&format!("{name} is Ready ({} of {})", told.len(), all.len()));
            }
        }
        let missing: Vec<_> = all.iter().filter(|n| !told.contains(**n)).copied().collect();
        progress.now(&format!("waiting for {}", missing.join(", ")));
        if missing.is_empty() { Ok(()) } else { Err(format!("not Ready: {}", missing.join(", "))) }
    })
}
