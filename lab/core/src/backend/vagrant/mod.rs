//! Machines that `vagrant up` has made of the same topology: see the Vagrantfile.
//!
//! Vagrant makes and destroys them; power, and standing still, are asked of what runs them (libvirt or
//! VirtualBox), at once and without its ceremony; everything inside is done over ssh, whose settings
//! Vagrant tells once. The daemons are systemd's there.

mod chaos;
mod dual_stack;
mod expose;
mod helpers;
mod lifecycle;
mod mounts;
mod power;
mod provider;
mod storage;
mod wires;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use self::provider::{Act, Provider};
use super::{Backend, Power, network_disks};
use crate::{
    Error, Result,
    base::{
        concurrency::in_parallel,
        error::ignore_missing,
        files,
        http::{self, Response},
        layout::Layout,
        power_cut::PowerCut,
        process::Output,
        shared_network::SharedNetwork,
        topology::{Options, Topology, networks::refuse_sites},
        wait,
    },
    faults::state::Wires,
    machines::nodes_with,
    node::control::{DaemonSpec, DaemonState},
};

/// A VM boots within a minute where the processor helps, and under emulation on a busy machine:
const BOOT_LIMIT: Duration = Duration::from_secs(900);
/// An ssh server answers within a second, and on a machine that computes four VMs and compiles beside them:
const SSH_LIMIT: Duration = Duration::from_secs(10);
/// … at most this long, since one that stands still is asked as well.
const SSH_LIMIT_PATIENT: Duration = Duration::from_secs(30);
/// How often a failing login asks Vagrant whether the VM's address has changed, which takes seconds of CPU time.
const SSH_REFRESH_PERIOD: Duration = Duration::from_secs(15);
/// The folder's settings for ssh, below `.vagrant`.
const SSH_CONFIG: &str = "trellis-ssh-config";
/// The folder of contexts and archives, below `.vagrant`.
const STATE: &str = "trellis-lab";
/// As on the VMs' private network by default; VirtualBox allows no other without a word to it.
const SUBNET: &str = "192.168.56.0/24";

/// Prints root's context on a member. Only a CA rotation replaces the member's key, and it invalidates older contexts.
const PRINT_CONTEXT: &str = "file=/root/.config/trellis/config.json; \
    [ ! /etc/trellis/pki/member.key -nt $file ] || trellis cluster context >&2; cat $file";

/// What tells `trellis-lab` that these are meant.
const OPTION: &str = "--vagrant";

/// The VMs of a folder with a Vagrantfile.
#[derive(Clone, Debug)]
pub struct Vagrant {
    topology: Topology,
    folder: PathBuf,
    /// `.vagrant`, or what the environment names instead.
    state: PathBuf,
    layout: Layout,
}

impl Vagrant {
    /// Those of the folder, which the same environment describes that the Vagrantfile reads.
    pub fn open(folder: &Path) -> Result<Self> {
        if !folder.join("Vagrantfile").is_file() {
            return Err(Error::lacking(
                format!("{} has no Vagrantfile", folder.display()),
                "run it in the repository, or pass that directory with --vagrant-dir",
            ));
        }
        let state = std::env::var_os("VAGRANT_DOTFILE_PATH").map_or_else(|| folder.join(".vagrant"), PathBuf::from);
        let recorded = Options {
            mounts: mounts::recorded(&state)?,
            dual_stack: dual_stack::is_recorded(&state),
            ..Options::default()
        };
        let topology = topology_with(environment, recorded)?;
        refuse_unsupported(&topology)?;
        let layout = layout(&topology.name, &state, std::env::var_os("TRELLIS_LAB_DIR").is_some());
        if layout.file().exists() {
            let what = format!("{} is a lab of namespaces, whose files the VMs would share", layout.root.display());
            return Err(Error::lacking(what, "unset TRELLIS_LAB_DIR, or set TRELLIS_CONTEXT to another name"));
        }
        fs::create_dir_all(&layout.root).map_err(Error::io(layout.root.display().to_string()))?;
        Self { topology, folder: folder.to_owned(), state, layout }.with_recorded_storage()
    }

    pub(crate) fn network(&self) -> SharedNetwork {
        SharedNetwork(self.topology.subnet)
    }

    /// Where contexts and archives of this lab lie.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Fetches the context that the first member that runs has, with addresses of all.
    pub fn fetch_context(&self) -> Result<()> {
        let mut last = Error::Topology("no control-plane node is running".to_owned());
        for member in self.topology.control_planes() {
            let output = self.run(&member.name, &["sh", "-c", PRINT_CONTEXT], &BTreeMap::new());
            match output.and_then(|output| stdout_of(&format!("the context on {}", member.name), output)) {
                Ok(text) => return self.keep_context(&text),
                Err(error) => last = error,
            }
        }
        // It was fetched before, perhaps.
        if self.layout.contexts().exists() { Ok(()) } else { Err(last) }
    }

    fn keep_context(&self, text: &str) -> Result<()> {
        let path = self.layout.root.join(format!("fetched-{}.json", std::process::id()));
        trellis_proto::node_config::write_private(&path, text.as_bytes())
            .map_err(Error::io(path.display().to_string()))?;
        let mut context = crate::client::contexts::read(&path)?;
        context.endpoints = self.topology.control_planes().map(|n| self.api_endpoint(&n.name)).collect();
        let _ = fs::remove_file(&path);
        // Writing needs the lab's lock, which another command may hold for long.
        if crate::client::contexts::read(&self.layout.contexts()).is_ok_and(|kept| kept == context) {
            return Ok(());
        }
        crate::client::contexts::add(&self.layout.contexts(), &self.context(), context)
    }

    fn vagrant(&self, args: &[&str]) -> Result<String> {
        let what = format!("vagrant {}", args.join(" "));
        let mut vagrant = Command::new("vagrant");
        // An inherited VAGRANT_CWD would override the working directory.
        vagrant.args(args).current_dir(&self.folder).env_remove("VAGRANT_CWD");
        stdout_of(&what, execute(&mut vagrant, &what)?)
    }

    fn ssh_config(&self) -> PathBuf {
        self.state.join(SSH_CONFIG)
    }

    /// Vagrant takes seconds to tell them; they change when a VM is made anew. It tells none if one of those that
    /// it is asked for does not run.
    fn learn_ssh(&self) -> Result<()> {
        let _lock = self.lock_ssh_config()?;
        self.write_ssh_config()
    }

    fn learn_ssh_if_unknown(&self, node: &str) -> Result<()> {
        if self.ssh_known(node) {
            return Ok(());
        }
        let _lock = self.lock_ssh_config()?;
        if self.ssh_known(node) { Ok(()) } else { self.write_ssh_config() }
    }

    /// Vagrant fails instead of waiting when another of its processes reads the same VM.
    fn lock_ssh_config(&self) -> Result<fs::File> {
        let path = self.ssh_config().with_extension("lock");
        let locked = fs::File::create(&path).and_then(|file| file.lock().map(|()| file));
        locked.map_err(Error::io(path.display().to_string()))
    }

    fn write_ssh_config(&self) -> Result<()> {
        let running = self.running()?;
        let mut args = vec!["ssh-config"];
        args.extend(running.iter().map(String::as_str));
        let text = if running.is_empty() { String::new() } else { self.vagrant(&args)? };
        files::write_atomically(&self.ssh_config(), text.as_bytes())
    }

    /// Whether the settings are newer than the VM, and than the key that Vagrant gave it.
    fn ssh_known(&self, node: &str) -> bool {
        let path = self.ssh_config();
        let host = format!("Host {node}");
        let told = fs::read_to_string(&path).is_ok_and(|text| text.lines().any(|line| line.trim() == host));
        let changed = |path: &Path| fs::metadata(path).and_then(|m| m.modified()).ok();
        let ids = Provider::ALL.map(|provider| self.id_file(node, provider));
        let made = ids.iter().filter_map(|id| changed(id).max(changed(&id.with_file_name("private_key")))).max();
        told && made.is_some_and(|made| changed(&path).is_some_and(|learnt| made < learnt))
    }

    fn id_file(&self, node: &str, provider: Provider) -> PathBuf {
        self.state.join("machines").join(node).join(provider.folder()).join("id")
    }

    fn ssh(&self, node: &str, command: &str) -> Result<Output> {
        execute(&mut self.ssh_command(node, command), &format!("ssh {node}"))
    }

    fn ssh_command(&self, node: &str, command: &str) -> Command {
        let limit = trellis_proto::patience::stretched(SSH_LIMIT).min(SSH_LIMIT_PATIENT);
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(self.ssh_config()).arg("-o").arg(format!("ConnectTimeout={}", limit.as_secs()));
        ssh.args(["-o", "BatchMode=yes", "-o", "LogLevel=ERROR", node, command]);
        ssh
    }

    fn wait_for_login(&self, node: &str) -> Result<()> {
        let mut refreshed = Instant::now();
        wait::until(&format!("a login on {node}"), BOOT_LIMIT, || {
            self.learn_ssh_if_unknown(node).map_err(|e| e.to_string())?;
            let answer = self.ssh(node, "true").map_err(|e| e.to_string())?;
            if answer.code == 0 {
                return Ok(());
            }
            thread::sleep(power::RETRY_DELAY);
            if refreshed.elapsed() >= trellis_proto::patience::stretched(SSH_REFRESH_PERIOD) {
                refreshed = Instant::now();
                self.learn_ssh().map_err(|e| e.to_string())?;
            }
            Err(answer.stderr)
        })
    }

    fn as_root(&self, node: &str, script: &str) -> Result<String> {
        stdout_of(&format!("sh on {node}"), self.run(node, &["sh", "-ec", script], &BTreeMap::new())?)
    }

    fn has_machines(&self) -> bool {
        self.topology.nodes.iter().any(|node| !matches!(self.machine(&node.name), Ok(None)))
    }

    fn running(&self) -> Result<Vec<String>> {
        Ok(nodes_with(self, Power::On)?.into_iter().map(|node| node.name.clone()).collect())
    }

    /// Waits for a node that was off or stood still, and brings it to its side: neither `partition` nor `heal`
    /// reached it meanwhile.
    fn catch_up(&self, node: &str) -> Result<()> {
        self.wait_for_login(node)?;
        if self.topology.node(node)?.is_worker() {
            network_disks::start_for_node(self, node)?;
        }
        self.apply_wires()
    }
}

/// Beside what Vagrant keeps of the VMs, whose owner need not be root; unless the environment names a place for
/// labs.
fn layout(name: &str, state: &Path, labs_are_named: bool) -> Layout {
    if labs_are_named {
        return Layout::of(name);
    }
    Layout { root: state.join(STATE).join(name), name: name.to_owned() }
}

/// Refuses the fields that only a namespace lab implements, as the Vagrantfile does.
fn refuse_unsupported(topology: &Topology) -> Result<()> {
    refuse_sites(topology, OPTION)?;
    if topology.has_custom_storage() {
        return Err(Error::lacking(
            "the Vagrantfile does not set up `storage` and `storage_classes`",
            "remove them from the topology file, and run `trellis-lab --vagrant storage network` after `vagrant up`",
        ));
    }
    if topology.routing.is_routed() || topology.nodes.iter().any(|node| node.devices > 0) {
        return Err(Error::lacking(
            "VMs have no router and no test devices",
            "remove `subnets`, `host_prefix` and `devices` from the topology file",
        ));
    }
    Ok(())
}

fn environment(name: &str) -> Option<String> {
    std::env::var(format!("TRELLIS_{name}")).ok()
}

fn topology_with(var: impl Fn(&str) -> Option<String>, given: Options) -> Result<Topology> {
    let number = |name: &str| -> Result<Option<usize>> {
        let parse = |v: String| v.parse().map_err(|_| Error::Topology(format!("TRELLIS_{name}={v}: not a number")));
        var(name).map(parse).transpose()
    };
    let name = var("CONTEXT").unwrap_or_else(|| "vagrant".to_owned());
    let file = var("TOPOLOGY").map(PathBuf::from);
    let options = Options {
        name: Some(name),
        // As in the Vagrantfile, the file goes before the environment.
        usual_control_planes: Some(number("CONTROL_PLANES")?.unwrap_or(3)),
        usual_workers: Some(number("WORKERS")?.unwrap_or(3)),
        subnet: Some(var("SUBNET").unwrap_or_else(|| SUBNET.to_owned())),
        ..given
    };
    Topology::load(file.as_deref(), &options)
}

fn execute(command: &mut Command, what: &str) -> Result<Output> {
    // The output is parsed, so it must be English. Without UTF-8, Vagrant fails on a path that is not ASCII.
    match command.env("LC_ALL", "C.UTF-8").env_remove("LANGUAGE").stdin(Stdio::null()).output() {
        Ok(output) => Ok(Output::of(&output)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Err(Error::lacking(format!("{what}: command not found"), "install it; see docs/lab/vagrant.md"))
        }
        Err(e) => Err(Error::io(what.to_owned())(e)),
    }
}

fn stdout_of(what: &str, output: Output) -> Result<String> {
    if output.code == 0 {
        return Ok(output.stdout);
    }
    let lines: Vec<&str> = output.stdout.lines().chain(output.stderr.lines()).collect();
    let shown = lines[lines.len().saturating_sub(8)..].iter().map(|l| format!("\n    {l}")).collect();
    Err(Error::Command { what: what.to_owned(), status: format!("exit code {}", output.code), output: shown })
}

fn off(node: &str) -> Error {
    Error::Off { node: node.to_owned(), lab: OPTION.to_owned() }
}

impl Backend for Vagrant {
    fn topology(&self) -> &Topology {
        &self.topology
    }

    fn command(&self) -> String {
        "trellis-lab --vagrant".to_owned()
    }

    fn create(&self) -> Result<()> {
        self.vagrant(&["up"])?;
        self.learn_ssh()
    }

    fn destroy(&self) -> Result<()> {
        self.vagrant(&["destroy", "--force"])?;
        self.remove_helpers()?;
        self.forget_mounts()?;
        self.forget_dual_stack()?;
        trellis_sandbox::cleanup::remove_tree(&self.layout.root)
            .or_else(ignore_missing)
            .map_err(Error::io(self.layout.root.display().to_string()))
    }

    fn start(&self, node: &str) -> Result<()> {
        self.refuse_during_restore()?;
        match self.machine(node)? {
            Some(vm) if vm.power()? != Power::Off => return Ok(()),
            Some(vm) if !vm.ssh_port_is_taken()? => drop(self.act(node, Act::On)?),
            // Vagrant creates the VM, or gives it another port.
            _ => {
                let started = self.vagrant(&["up", node]);
                started.and(self.learn_ssh())?;
            }
        }
        self.catch_up(node)
    }

    fn kill(&self, node: &str) -> Result<()> {
        self.cut_power(node)
    }

    fn shut_down(&self, node: &str, _: Duration) -> Result<()> {
        match self.require_machine(node)?.power()? {
            Power::Off => return Ok(()),
            Power::Paused => self.resume(node)?,
            Power::On => {}
        }
        self.vagrant(&["halt", node]).map(drop)
    }

    fn announce_power_cut(&self, nodes: &[String]) -> PowerCut {
        let known = Vec::from_iter(nodes.iter().filter(|node| self.topology.node(node).is_ok()));
        PowerCut::announce(&self.layout().root, &known)
    }

    fn kill_all(&self, nodes: &[String]) -> Result<()> {
        let _cut = self.announce_power_cut(nodes);
        let nodes = self.topology.select(nodes)?;
        let mut running = Vec::new();
        if nodes.len() > 1 {
            for node in &nodes {
                if self.require_machine(&node.name)?.power()? == Power::On {
                    running.push(*node);
                }
            }
            // A VM that cannot be paused must still lose power.
            let _ = in_parallel(&running, |node| self.pause(&node.name));
        }
        in_parallel(&nodes, |node| self.kill(&node.name)).or_else(|error| {
            self.resume_all(&running)?;
            Err(error)
        })
    }

    fn pause_all(&self, nodes: &[String]) -> Result<()> {
        let nodes = self.topology.select(nodes)?;
        for node in &nodes {
            if self.power(&node.name)? == Power::Off {
                return Err(off(&node.name));
            }
        }
        in_parallel(&nodes, |node| self.pause(&node.name))
    }

    fn pause(&self, node: &str) -> Result<()> {
        self.act(node, Act::Pause).map(drop)
    }

    fn resume(&self, node: &str) -> Result<()> {
        self.act(node, Act::Resume)?;
        self.catch_up(node)
    }

    fn wipe(&self, node: &str) -> Result<()> {
        let _cut = self.announce_power_cut(&[node.to_owned()]);
        self.check_wipe()?;
        self.vagrant(&["destroy", "--force", node]).map(drop)
    }

    fn is_wiped(&self, node: &str) -> Result<bool> {
        Ok(self.recorded_machine(node)?.is_none())
    }

    /// The provider deletes a VM's snapshots with it.
    fn check_wipe(&self) -> Result<()> {
        let snapshots = super::snapshot::names(&self.layout);
        if snapshots.is_empty() {
            return Ok(());
        }
        let what = format!("wiping a VM would destroy the snapshots {}", snapshots.join(", "));
        Err(Error::lacking(what, format!("delete them first with `{} snapshot delete`", self.command())))
    }

    /// Unlike a kill, this accepts a node that has no VM.
    fn wipe_all(&self, nodes: &[String]) -> Result<()> {
        self.check_wipe()?;
        let mut created = Vec::new();
        for node in nodes {
            if self.machine(node)?.is_some() {
                created.push(node.clone());
            }
        }
        if created.len() > 1 {
            self.kill_all(&created)?;
        }
        nodes.iter().try_for_each(|node| self.wipe(node))
    }

    fn partition(&self, groups: &[Vec<String>]) -> Result<()> {
        let groups = groups.iter().map(|group| self.indices(group)).collect::<Result<Vec<_>>>()?;
        self.change_wires(|wires| {
            wires.rejoin();
            wires.groups = groups.into_iter().map(BTreeSet::from_iter).collect();
        })
    }

    fn cut_one_way(&self, from: &[String], to: &[String]) -> Result<()> {
        let (from, to) = (self.indices(from)?, self.indices(to)?);
        self.change_wires(|wires| {
            wires.rejoin();
            wires.cut(&from, &to);
        })
    }

    fn cut_links(&self, links: &[[String; 2]]) -> Result<()> {
        let links = links.iter().map(|ends| self.indices(ends)).collect::<Result<Vec<_>>>()?;
        self.change_wires(|wires| {
            wires.rejoin();
            links.iter().for_each(|ends| wires.cut(ends, ends));
        })
    }

    fn lose(&self, node: &str, share: u32) -> Result<()> {
        let index = self.topology.index(node)?;
        self.change_wires(|wires| wires.lose(index, share))
    }

    fn delay(&self, node: &str, by: Duration) -> Result<()> {
        let index = self.topology.index(node)?;
        self.change_wires(|wires| wires.delay(index, by))
    }

    fn heal(&self) -> Result<()> {
        self.change_wires(|wires| *wires = Wires::default())
    }

    fn power(&self, node: &str) -> Result<Power> {
        self.recorded_machine(node)?.map_or(Ok(Power::Off), |vm| vm.power())
    }

    fn run(&self, node: &str, argv: &[&str], env: &BTreeMap<String, String>) -> Result<Output> {
        match self.power(node)? {
            Power::On => {}
            Power::Off => return Err(off(node)),
            Power::Paused => return Err(Error::Paused { node: node.to_owned(), lab: OPTION.to_owned() }),
        }
        self.learn_ssh_if_unknown(node)?;
        let variables = Vec::from_iter(env.iter().map(|(name, value)| format!("{name}={value}")));
        let words = variables.iter().map(String::as_str).chain(argv.iter().copied());
        let line = shlex::try_join(words).map_err(|error| Error::format("the command", error))?;
        self.ssh(node, &format!("sudo env {line}"))
    }

    fn start_daemon(&self, node: &str, daemon: DaemonSpec) -> Result<()> {
        self.as_root(node, &format!("systemctl start trellis-{}", daemon.name)).map(drop)
    }

    fn stop_daemon(&self, node: &str, daemon: &str) -> Result<()> {
        self.as_root(node, &format!("systemctl stop trellis-{daemon}")).map(drop)
    }

    fn signal_daemon(&self, node: &str, daemon: &str, signal: i32) -> Result<()> {
        self.as_root(node, &format!("systemctl kill --kill-who=main --signal={signal} trellis-{daemon}")).map(drop)
    }

    fn daemons(&self, node: &str) -> Result<Vec<DaemonState>> {
        let script = "for d in netd control-plane node-agent; do \
            systemctl show trellis-$d -p MainPID -p NRestarts -p ConditionResult -p ActiveState -p Result | tr '\\n' ' '; \
            echo $d; done";
        Ok(self.as_root(node, script)?.lines().filter_map(daemon_of).collect())
    }

    fn api_endpoint(&self, node: &str) -> String {
        let address = self.topology.node(node).map(|n| n.address.to_string()).unwrap_or_default();
        format!("https://{address}:{}", trellis_proto::ports::API)
    }

    fn http_get(&self, node: &str, address: SocketAddr, path: &str, limit: Duration) -> Result<Response> {
        // Every Debian has bash; not every one has an HTTP client.
        let script = format!(
            "exec 3<>/dev/tcp/{}/{} && printf 'GET {path} HTTP/1.0\\r\\nHost: {address}\\r\\n\\r\\n' >&3 && cat <&3",
            address.ip(),
            address.port()
        );
        let seconds = limit.as_secs().max(1).to_string();
        let what = format!("GET http://{address}{path} on {node}");
        let output = self.run(node, &["timeout", &seconds, "bash", "-c", &script], &BTreeMap::new())?;
        http::parse(&stdout_of(&what, output)?).ok_or_else(|| Error::format(what, "no HTTP answer"))
    }

    fn log(&self, node: &str, daemon: &str) -> PathBuf {
        self.layout.node(node).log(daemon)
    }

    fn daemons_start_themselves(&self) -> bool {
        true
    }

    /// The one that the Vagrantfile puts into the user's file.
    fn context(&self) -> String {
        self.topology.name.clone()
    }

    fn membership_socket(&self, _: &str) -> Option<PathBuf> {
        None
    }
}

/// A line `MainPID=1 NRestarts=0 … name`; none for a daemon that this machine does not carry.
fn daemon_of(line: &str) -> Option<DaemonState> {
    let mut words: Vec<&str> = line.split_whitespace().collect();
    let name = words.pop()?.to_owned();
    let get = |key: &str| words.iter().find_map(|w| w.strip_prefix(key)?.strip_prefix('='));
    let active = get("ActiveState")?;
    if get("ConditionResult") == Some("no") && active == "inactive" {
        return None;
    }
    Some(DaemonState {
        name,
        pid: get("MainPID")?.parse().ok().filter(|p| *p > 0),
        wanted: active != "inactive",
        restarts: get("NRestarts").and_then(|n| n.parse().ok()).unwrap_or(0),
        last_exit: get("Result").filter(|r| *r != "success").map(str::to_owned),
    })
}

#[cfg(test)]
mod tests;
