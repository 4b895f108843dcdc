//! Machines made of this machine's namespaces. See [`crate::node`] for how one is built.

mod chaos;
pub mod delay_line;
mod directories;
mod durability;
mod lifecycle;
mod nodes;
pub mod outside;
pub mod peer;
mod power;
pub mod router;
pub mod sites;
mod snapshot;
mod wires;

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    os::unix::fs::lchown,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use self::outside::{egress, relay};
use super::{Backend, Power, network_disks};
use crate::{
    Error, Result,
    base::{
        cgroup::{self, CgroupDir},
        concurrency::in_parallel,
        http::{self, Response},
        layout::{LabFile, Layout, NodeLayout, Outbound},
        log_file, netns,
        power_cut::PowerCut,
        process::{Output, Process},
        topology::{Mount, Topology, networks::INTERNET},
        wait,
    },
    disk::{self, images::Images},
    faults::{
        kernel::{self, Feature},
        underlay::{Plug, Underlay},
    },
    node::{
        CONTROL_SOCKET, NODE_BIN, NodeSpec,
        control::{self, DaemonSpec, DaemonState, Request},
        programs, spawn,
    },
};

/// A node's init answers after mounting its root: tens of milliseconds, on a loaded machine more.
const BOOT_LIMIT: Duration = Duration::from_secs(20);
/// A daemon that was sent SIGTERM finishes what it does.
const STOP_LIMIT: Duration = Duration::from_secs(20);

/// A lab in namespaces.
#[derive(Clone, Debug)]
pub struct Namespaces {
    topology: Topology,
    layout: Layout,
    bin_dir: PathBuf,
    lab_exe: PathBuf,
    cgroups: Vec<CgroupDir>,
    outbound: Outbound,
}

impl Namespaces {
    /// An offline lab to be made. `lab_exe` is the `trellis-lab` program.
    pub fn new(topology: Topology, bin_dir: PathBuf, lab_exe: PathBuf) -> Result<Self> {
        check_root()?;
        let layout = Layout::of(&topology.name);
        let cgroups = cgroup::plan(&cgroup::hierarchies()?, &topology.name);
        Ok(Self { topology, layout, bin_dir, lab_exe, cgroups, outbound: Outbound::Offline })
    }

    /// Sets what may leave the lab. Call it before [`Backend::create`].
    #[must_use]
    pub fn with_outbound(self, outbound: Outbound) -> Self {
        Self { outbound, ..self }
    }

    /// What may leave the lab.
    #[must_use]
    pub fn outbound(&self) -> Outbound {
        self.outbound
    }

    pub(crate) fn exe(&self) -> &Path {
        &self.lab_exe
    }

    /// A lab that was made before, by whomever.
    pub fn open(name: &str, lab_exe: PathBuf) -> Result<Self> {
        let layout = Layout::of(name);
        let file = layout.load()?;
        check_root()?;
        // A reboot takes all of them, and what they lay in with them: it may have been a login session's.
        let cgroups = match file.cgroups.iter().any(|c| c.path.exists()) {
            true => file.cgroups,
            false => cgroup::plan(&cgroup::hierarchies()?, name),
        };
        Ok(Self { topology: file.topology, layout, bin_dir: file.bin_dir, lab_exe, cgroups, outbound: file.outbound })
    }

    /// The lab as it is now: nodes may have been added or removed since it was opened.
    pub fn reload(&self) -> Result<Self> {
        Self::open(&self.layout.name, self.lab_exe.clone())
    }

    /// Where it lies.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Where the cluster's binaries are.
    #[must_use]
    pub fn bin_dir(&self) -> &Path {
        &self.bin_dir
    }

    /// The init of a node that is on.
    pub fn init_of(&self, node: &str) -> Result<Process> {
        self.init(node)?.ok_or_else(|| Error::Off { node: node.to_owned(), lab: self.option() })
    }

    /// The same of a node that does not stand still: one that does answers nobody, and holds who enters it.
    pub fn awake(&self, node: &str) -> Result<Process> {
        let init = self.init_of(node)?;
        if cgroup::is_frozen(&self.cgroups_of(node)?) {
            return Err(Error::Paused { node: node.to_owned(), lab: self.option() });
        }
        Ok(init)
    }

    fn option(&self) -> String {
        format!("--name {}", self.topology.name)
    }

    /// The cgroups of a node.
    pub fn cgroups_of(&self, node: &str) -> Result<Vec<CgroupDir>> {
        self.topology.node(node)?;
        Ok(cgroup::of_node(&self.cgroups, node))
    }

    /// A cgroup of the lab that is no node's: what runs in it ends with the lab. A dot in its name keeps it apart.
    pub(crate) fn cgroups_beside(&self, name: &str) -> Vec<CgroupDir> {
        cgroup::of_node(&self.cgroups, name)
    }

    pub(super) fn all_cgroups(&self) -> &[CgroupDir] {
        &self.cgroups
    }

    pub(super) fn init(&self, node: &str) -> Result<Option<Process>> {
        self.topology.node(node)?;
        Ok(Process::load(&self.layout.node(node).path("init.pid")))
    }

    /// Gives every node another program of this machine, and returns its path there.
    pub fn add_program(&self, program: &Path) -> Result<PathBuf> {
        let name = program.file_name().unwrap_or_default();
        let target = self.layout.bin().join(name);
        let add = || {
            let source = program.canonicalize()?;
            fs::create_dir_all(self.layout.bin())?;
            fs::hard_link(&source, &target).or_else(|_| fs::copy(&source, &target).map(drop))
        };
        if !target.exists() {
            add().map_err(Error::io(format!("copy {} to {}", program.display(), target.display())))?;
        }
        Ok(Path::new(NODE_BIN).join(name))
    }

    /// Makes the running nodes see programs that have been rebuilt. Their daemons run on.
    pub fn refresh_programs(&self) -> Result<()> {
        let mut inits = self.topology.nodes.iter().filter_map(|node| self.init(&node.name).ok().flatten());
        inits.try_for_each(|init| self.mount_programs(init))
    }

    fn mount_programs(&self, init: Process) -> Result<()> {
        programs::mount_current(init, &self.bin_dir, &self.layout.bin())
    }

    /// Whether running nodes lack the cluster's programs. Those of an earlier release lose them by a `cargo clean`.
    #[must_use]
    pub fn has_lost_programs(&self) -> bool {
        let mut on = self.topology.nodes.iter().filter_map(|node| self.init(&node.name).ok().flatten());
        on.any(|init| !Path::new(&format!("/proc/{}/root{NODE_BIN}/trellis-shim", init.pid)).exists())
    }

    /// The network between the nodes.
    pub fn underlay(&self) -> Result<Underlay> {
        let holder = Process::load(&self.layout.underlay_pid()).ok_or_else(|| Error::Lacking {
            what: format!("the network of lab {} is not running", self.topology.name),
            how: format!("run `{0} start --all`; if some nodes are still on, run `{0} stop` first", self.command()),
        })?;
        Ok(Underlay::held_by(holder.pid))
    }

    fn file(&self) -> LabFile {
        let file = Layout::file_of(self.topology.clone(), self.bin_dir.clone(), self.cgroups.clone());
        LabFile { outbound: self.outbound, ..file }
    }

    /// Makes what the nodes share: the lab's cgroups and the underlay, its wires as bad as they are said to be.
    fn make_shared(&self) -> Result<()> {
        cgroup::create(&self.cgroups)?;
        cgroup::weigh(&self.cgroups);
        let switch = cgroup::of_node(&self.cgroups, "underlay.switch");
        cgroup::create(&switch)?;
        let holder = spawn::spawn_underlay(&self.lab_exe, &switch, &self.layout.root)?;
        let underlay = Underlay::held_by(holder.pid);
        underlay.create()?;
        router::create(&self.topology, holder.pid)?;
        let rules = self.wires()?.rules();
        if !rules.is_empty() {
            Feature::BridgeFilter.require()?;
            underlay.filter(rules)?;
        }
        if self.outbound == Outbound::Egress {
            egress::create_router(&self.topology, holder.pid)?;
        }
        outside::start_helpers(self, holder.pid)?;
        // Last: whoever finds it plugs nodes in.
        holder.store(&self.layout.underlay_pid())
    }

    /// Makes anew what a reboot of this machine took. What lies on the nodes' disks is as it was.
    fn revive(&self) -> Result<()> {
        // Nodes are started side by side.
        let _held = self.layout.lock()?;
        for node in &self.topology.nodes {
            if self.init(&node.name)?.is_some() {
                // No reboot: this node would stay without a network.
                return self.underlay().map(drop);
            }
        }
        if self.underlay().is_ok() {
            return Ok(());
        }
        // An error while somebody makes it.
        self.layout.made()?;
        // The machine may have booted another kernel.
        kernel::require_essentials(self.layout.contexts().exists())?;
        self.layout.store(&LabFile { cgroups: self.cgroups.clone(), ..self.layout.load()? })?;
        self.make_shared()
    }

    fn control(&self, node: &str) -> Result<PathBuf> {
        self.awake(node)?;
        Ok(self.layout.node(node).path("lab").join(CONTROL_SOCKET))
    }

    fn plug(&self, node: &str) -> Result<Plug> {
        let spec = self.topology.node(node)?;
        let index = self.topology.port(node)?;
        let (address, prefix) = match self.topology.hub {
            Some(_) => (sites::public_address(index)?, INTERNET.prefix()),
            None => (spec.address, self.topology.routing.node_prefix(self.topology.subnet)),
        };
        Ok(Plug { index, address, prefix, group: self.wires()?.group_of(index) })
    }

    fn connect(&self, underlay: &Underlay, node: &str, init: Process) -> Result<()> {
        let ipv6 = self.topology.ipv6_address(self.topology.node(node)?.address);
        underlay.plug_with_ipv6(init.pid, self.plug(node)?, ipv6)?;
        router::connect_node(&self.topology, node, init.pid)?;
        if self.outbound == Outbound::Egress {
            egress::connect_node(&self.topology, init.pid)?;
        }
        // Now, not before: whoever is interrupted in between leaves a node that is off, not one without a network.
        init.store(&self.layout.node(node).path("init.pid"))?;
        self.delay_again(node)
    }

    fn spec(&self, node: &str) -> Result<NodeSpec> {
        Ok(NodeSpec {
            name: node.to_owned(),
            root: self.layout.node(node).root,
            labs: Layout::base(),
            bin_dir: self.layout.bin(),
            cgroups: self.cgroups_of(node)?,
            hosts: self.topology.nodes.iter().map(|n| (n.address, n.name.clone())).collect(),
            nameserver: (self.outbound == Outbound::Egress).then_some(egress::NAMESERVER),
            mounts: self.topology.mounts.iter().map(Mount::resolve).collect::<Result<_, _>>()?,
        })
    }
}

impl Backend for Namespaces {
    fn topology(&self) -> &Topology {
        &self.topology
    }

    fn create(&self) -> Result<()> {
        self.layout.create(&self.file())?;
        for node in &self.topology.nodes {
            self.layout.node(&node.name).create()?;
        }
        self.make_shared()
    }

    fn destroy(&self) -> Result<()> {
        // Who is interrupted at this leaves no lab that is taken for whole.
        if self.layout.file().exists() {
            self.layout.note_unfinished()?;
        }
        // The inits first: their namespaces end as a whole and at once.
        for node in &self.topology.nodes {
            self.cut_power(&node.name)?;
        }
        cgroup::destroy(&self.cgroups)?;
        for node in &self.topology.nodes {
            disk::unmount(&self.layout.node(&node.name))?;
        }
        disk::unmount(&self.layout.peer())?;
        let released = Images::of(&self.layout).wait_until_released();
        self.layout.remove().and(released)
    }

    fn start(&self, node: &str) -> Result<()> {
        self.refuse_during_restore()?;
        if self.underlay().is_err() {
            self.revive()?;
        }
        if self.init(node)?.is_some() {
            return Ok(());
        }
        let layout = self.layout.node(node);
        let cgroups = self.cgroups_of(node)?;
        // Of the life before: nothing runs in them any more, or the kill would not have answered.
        cgroup::destroy(&cgroups)?;
        cgroup::create(&cgroups)?;
        crate::node::limits::apply(self.topology.node(node)?, &cgroups);
        // An interrupted `add` or `remove` leaves a node without its directories.
        layout.create()?;
        directories::prepare(&layout)?;
        directories::empty(&layout.path("run"))?;
        let _ = fs::remove_file(layout.path("lab").join(CONTROL_SOCKET));
        let underlay = self.underlay()?;
        let init = spawn::spawn(&self.lab_exe, &self.spec(node)?)?;
        let ended =
            || Error::command(format!("the init of node {node}"), "ended", log_file::tail_of(&layout.log("init")));
        // An init that fails takes its network namespace with it, and its log has the cause.
        let has_ended = || wait::until_true("the end of the init", Duration::from_secs(1), || !init.alive()).is_ok();
        self.connect(&underlay, node, init).map_err(|error| if has_ended() { ended() } else { error })?;
        let socket = layout.path("lab").join(CONTROL_SOCKET);
        let booted = wait::until(&format!("the start of node {node}"), BOOT_LIMIT, || {
            if !init.alive() {
                // Not worth waiting for: say so at once.
                return Ok(false);
            }
            control::ask(&socket, &Request::Ping).map(|_| true).map_err(|e| e.to_string())
        })?;
        if booted {
            if self.has_root_in_memory(node) {
                eprintln!(
                    "Warning: node {node} keeps its root file system in memory, so `stop` and `kill` erase hostPath \
                     data; {} says why",
                    layout.log("init").display()
                );
            }
            // A node that is on is taken to have its programs and its network.
            let finished = self.mount_programs(init).and_then(|()| sites::connect_node(self, node, init.pid));
            return finished.inspect_err(|_| drop(self.cut_power(node)));
        }
        Err(ended())
    }

    fn kill(&self, node: &str) -> Result<()> {
        let _cut = self.announce_power_cut(&[node.to_owned()]);
        self.refuse_root_in_memory(node)?;
        self.cut_power(node)?;
        // This replays the journal, so that the node's files can be examined while it is off.
        disk::mount(&self.layout.node(node))
    }

    fn shut_down(&self, node: &str, grace: Duration) -> Result<()> {
        match self.power(node)? {
            Power::Off => return Ok(()),
            Power::Paused => self.resume(node)?,
            Power::On => {}
        }
        // The order of the systemd units. As there, a step that fails does not keep the machine on.
        let steps = [
            self.end_pods(node, grace),
            self.stop_daemon(node, "control-plane"),
            self.stop_daemon(node, "netd"),
            self.power_off(node),
        ];
        steps.into_iter().collect()
    }

    fn announce_power_cut(&self, nodes: &[String]) -> PowerCut {
        let known = Vec::from_iter(nodes.iter().filter(|node| self.topology.node(node).is_ok()));
        PowerCut::announce(&self.layout().root, &known)
    }

    fn kill_all(&self, nodes: &[String]) -> Result<()> {
        let _cut = self.announce_power_cut(nodes);
        let nodes = self.topology.select(nodes)?;
        self.freeze_together(&nodes)?;
        in_parallel(&nodes, |node| self.kill(&node.name))
    }

    fn pause_all(&self, nodes: &[String]) -> Result<()> {
        let nodes = self.topology.select(nodes)?;
        nodes.iter().try_for_each(|node| self.init_of(&node.name).map(drop))?;
        self.freeze_together(&nodes)?;
        in_parallel(&nodes, |node| self.pause(&node.name))
    }

    fn pause(&self, node: &str) -> Result<()> {
        self.init_of(node)?;
        cgroup::freeze(&self.cgroups_of(node)?, true)
    }

    fn resume(&self, node: &str) -> Result<()> {
        self.init_of(node)?;
        disk::thaw(&self.layout.node(node))?;
        Images::of(&self.layout).thaw(node)?;
        cgroup::freeze(&self.cgroups_of(node)?, false)
    }

    fn wipe(&self, node: &str) -> Result<()> {
        let _cut = self.announce_power_cut(&[node.to_owned()]);
        self.kill(node)?;
        let layout = self.layout.node(node);
        directories::erase(&layout)?;
        directories::empty(&layout.path("run"))
    }

    fn is_wiped(&self, node: &str) -> Result<bool> {
        Ok(directories::lacks_identity(&self.layout.node(node)))
    }

    fn partition(&self, groups: &[Vec<String>]) -> Result<()> {
        self.topology.routing.require_one_link("this fault")?;
        self.split(groups)
    }

    fn cut_one_way(&self, from: &[String], to: &[String]) -> Result<()> {
        self.topology.routing.require_one_link("this fault")?;
        self.cut(from, to)
    }

    fn cut_links(&self, links: &[[String; 2]]) -> Result<()> {
        self.topology.routing.require_one_link("this fault")?;
        self.cut_pairs(links)
    }

    fn lose(&self, node: &str, share: u32) -> Result<()> {
        self.topology.routing.require_one_link("this fault")?;
        self.lose_packets(node, share)
    }

    fn delay(&self, node: &str, by: Duration) -> Result<()> {
        if !by.is_zero() {
            Feature::Delay.require()?;
        }
        self.hold_up(node, by)
    }

    fn heal(&self) -> Result<()> {
        self.mend_all()
    }

    fn power(&self, node: &str) -> Result<Power> {
        Ok(match self.init(node)? {
            None => Power::Off,
            Some(_) if cgroup::is_frozen(&self.cgroups_of(node)?) => Power::Paused,
            Some(_) => Power::On,
        })
    }

    fn run(&self, node: &str, argv: &[&str], env: &BTreeMap<String, String>) -> Result<Output> {
        self.init_of(node)?;
        let mut command = Command::new(&self.lab_exe);
        command.args(["--name", &self.topology.name, "exec", node]);
        for (name, value) in env {
            command.arg("--env").arg(format!("{name}={value}"));
        }
        let output = command.arg("--").args(argv).stdin(Stdio::null()).output();
        Ok(Output::of(&output.map_err(Error::io(format!("run {} on {node}", argv.join(" "))))?))
    }

    fn start_daemon(&self, node: &str, mut daemon: DaemonSpec) -> Result<()> {
        self.mount_programs(self.init_of(node)?)?;
        if daemon.name == "node-agent" {
            let (name, socket) = relay::agent_env(self.outbound);
            daemon.env.insert(name.to_owned(), socket.to_owned());
            let shared: Vec<_> = self.topology.mounts.iter().map(|mount| mount.node.to_string_lossy()).collect();
            daemon.env.insert("TRELLIS_SHARED_DIRECTORIES".to_owned(), shared.join(":"));
            network_disks::start_for_node(self, node)?;
        }
        if let Some(user) = daemon.user {
            give_folders(&self.layout.node(node), &daemon.name, user)?;
        }
        control::ask(&self.control(node)?, &Request::Start { daemon }).map(drop)
    }

    fn stop_daemon(&self, node: &str, daemon: &str) -> Result<()> {
        let socket = self.control(node)?;
        control::ask(&socket, &Request::Stop { name: daemon.to_owned() })?;
        wait::until(&format!("the end of {daemon} on {node}"), STOP_LIMIT, || {
            let daemons = control::daemons(&socket).map_err(|e| e.to_string())?;
            match daemons.iter().find(|d| d.name == daemon).and_then(|d| d.pid) {
                None => Ok(()),
                Some(pid) => Err(format!("process {pid} runs")),
            }
        })
    }

    fn signal_daemon(&self, node: &str, daemon: &str, signal: i32) -> Result<()> {
        self.mount_programs(self.init_of(node)?)?;
        let request = Request::Signal { name: daemon.to_owned(), signal };
        control::ask(&self.control(node)?, &request).map(drop)
    }

    fn daemons(&self, node: &str) -> Result<Vec<DaemonState>> {
        control::daemons(&self.control(node)?)
    }

    fn api_endpoint(&self, node: &str) -> String {
        format!("unix://{}", self.layout.node(node).api_socket().display())
    }

    fn http_get(&self, node: &str, address: SocketAddr, path: &str, limit: Duration) -> Result<Response> {
        let init = self.init_of(node)?;
        let path = path.to_owned();
        netns::inside(init.pid, move || http::get(address, &path, limit))
    }

    fn log(&self, node: &str, daemon: &str) -> PathBuf {
        self.layout.node(node).log(daemon)
    }

    fn membership_socket(&self, node: &str) -> Option<PathBuf> {
        Some(self.layout.node(node).membership_socket())
    }
}

fn check_root() -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Error::lacking("the lab needs root to create namespaces", "run it with sudo"))
}

/// Gives a daemon that is not root what it must read and write: the node's configuration (the
/// other daemons' keys excepted), its data folder, and the folder that its socket is made in.
fn give_folders(node: &NodeLayout, daemon: &str, user: u32) -> Result<()> {
    let data = node.path("data").join(daemon);
    fs::create_dir_all(&data).map_err(Error::io(data.display().to_string()))?;
    let own = |path: &Path| lchown(path, Some(user), Some(user)).map_err(Error::io(path.display().to_string()));
    own(&node.path("run"))?;
    let config = node.path("etc").canonicalize().map_err(Error::io(node.path("etc").display().to_string()))?;
    let mut folders = vec![config, data];
    while let Some(folder) = folders.pop() {
        own(&folder)?;
        let shown = folder.display().to_string();
        for entry in fs::read_dir(&folder).map_err(Error::io(shown.clone()))? {
            let path = entry.map_err(Error::io(shown.clone()))?.path();
            let name = path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
            if fs::symlink_metadata(&path).is_ok_and(|m| m.is_dir()) {
                folders.push(path);
            } else if !name.starts_with("agent.") && !name.starts_with("netd.") {
                own(&path)?;
            }
        }
    }
    Ok(())
}
