//! One function a verb.

use std::{
    fs::File,
    io::{Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
    time::Duration,
};

use nix::sys::stat::{Mode, umask};

use crate::{
    args::{Args, Command, Nodes, Up},
    bench, chaos, demo, expose_command, lifecycle_command,
    shared::{DEFAULT_NAME, control_daemon, for_each, open, own_exe, partition, print_status, resume},
    sudo, vms,
};
use trellis_lab_core::{
    Error, Result,
    backend::{
        Backend, ChaosBackend, Namespaces,
        expose::{self, host_ports},
        namespaces::{
            delay_line,
            outside::{self, Outbound, api_port, egress, registry, relay},
            peer,
        },
        network_disks,
    },
    base::{
        cgroup,
        layout::{Layout, Made},
        programs::Programs,
        progress::Progress,
        remains,
        topology::{Options, Purpose, Storage, Topology},
        wait,
    },
    cluster::{contexts, kubeconfig, restore::Staged, up},
    faults::{
        kernel,
        state::{parse_delay, parse_percent},
    },
    node::{enter, init, limits, spawn},
};

/// The bench's own lab.
const BENCH_NAME: &str = "bench";
/// What was on its way into a lab that is gone needs moments to end.
const REMAINS_LIMIT: Duration = Duration::from_secs(5);
/// Between two looks at a growing log.
const FOLLOW_PERIOD: Duration = Duration::from_millis(200);
const UNSYNCED_WRITES_SURVIVE: &str = "unsynced writes survive `kill`";

pub(crate) fn dispatch(args: Args) -> Result<ExitCode> {
    if let Command::Chaos(command) = &args.command
        && !command.needs_lab()
    {
        return command.run(None);
    }
    match &args.command {
        Command::ChaosHelper { role, faults } => return role.run(*faults).map(|()| ExitCode::SUCCESS),
        Command::ExposeTunnel { address } => return expose::tunnel::main(*address).map(|()| ExitCode::SUCCESS),
        Command::Up(up) if up.check => return check_topology(args.name.clone(), up).map(|()| ExitCode::SUCCESS),
        Command::Chaos(command) if command.is_check() => {
            let lab = open(args.name.as_deref().unwrap_or(DEFAULT_NAME)).ok().filter(|_| !args.vagrant);
            return command.check(lab.as_ref().map(Backend::topology));
        }
        _ => {}
    }
    if args.vagrant {
        return vms::dispatch(&args);
    }
    // For VMs, the outside client runs on this machine, as its user.
    if !nix::unistd::geteuid().is_root() && !matches!(args.command, Command::ChaosClient { faults: false }) {
        return Err(sudo::reexec(&own_exe()?));
    }
    // A hardened machine's mask would shut a lab's folders to the daemons that are not root, and to who asks the API.
    chaos::set_report_umask(umask(Mode::from_bits_truncate(0o022)).bits());
    let name = args.name.as_deref().unwrap_or(DEFAULT_NAME);
    let warn_about_host = |added_nodes| {
        if let Ok(lab) = Layout::of(name).load() {
            warn_about_capacity(lab.topology.nodes.len() + added_nodes);
        }
    };
    match &args.command {
        Command::Lifecycle(lifecycle_command::Command::Add(_)) => warn_about_host(1),
        Command::Start { .. } | Command::Status { .. } => warn_about_host(0),
        _ => {}
    }
    let done = match &args.command {
        // First, while this process has one thread only.
        Command::NodeSpawn { spec } => spawn::node_main(spec),
        Command::UnderlaySpawn { spec } => spawn::underlay_main(spec),
        Command::UnderlayHold { spec } => spawn::hold_underlay(spec),
        Command::NodeInit { spec } => init::main(spec),
        Command::Peer { spec, command } => peer::main(spec, command),
        // These have run already, without root.
        Command::Completion { .. } | Command::ChaosHelper { .. } | Command::ExposeTunnel { .. } => Ok(()),
        Command::ResumeHelpers | Command::RemoveHelpers => {
            Err(Error::lacking("this command is for VMs", "add --vagrant"))
        }
        Command::ChaosClient { faults: false } => chaos::client::main(),
        Command::ChaosClient { faults: true } => chaos::serve_faults(),
        Command::Chaos(command) if command.is_fresh() => return command.run(None),
        Command::Chaos(command) => {
            let verdict = command.run(Some(&open(name)?));
            warn_about_host(0);
            return verdict;
        }
        Command::Relay => relay::main(open(name)?),
        Command::DelayLine { node, millis } => delay_line::main(&open(name)?, node, Duration::from_millis(*millis)),
        Command::DevicePlugin { count } => crate::device_plugin::main(*count),
        Command::DiskPlugin => network_disks::plugin::main(),
        Command::DiskController => network_disks::controller::main(&open(name)?),
        Command::ApiPort => api_port::main(open(name)?),
        Command::RegistryForward { port } => registry::forward::main(open(name)?, *port),
        Command::ExposeForward { cluster_ip } => expose::forward::main(open(name)?, *cluster_ip),
        Command::HostForward { node_port } => host_ports::main(open(name)?, *node_port),
        Command::Expose(options) => expose_command::run(&expose_command::open_lab(args.name.as_deref())?, options),
        Command::Registry { port, stop: false } => registry::start(&open(name)?, *port).map(|host| println!("{host}")),
        Command::Registry { stop: true, .. } => registry::stop(&open(name)?).map(|()| println!("registry stopped")),
        Command::Dashboard { port } => return crate::dashboard::of_namespaces(name, *port),
        Command::Exec { node, env, command } => return exec(name, node, env, command),
        Command::Outside { command } => run_outside(&open(name)?, command),
        Command::Shell { node } => return shell(name, node),
        Command::Up(options) => up(args.name.clone(), options),
        Command::Down { all: true, .. } => for_each(&Layout::all()?, |name| remove(name, IfMissing::Succeed)),
        // Without a name there is none to misspell.
        Command::Down { if_exists, .. } if *if_exists || args.name.is_none() => remove(name, IfMissing::Succeed),
        Command::Down { .. } => remove(name, IfMissing::Fail),
        Command::Status { output } => open(name).and_then(|lab| print_status(&lab, lab.layout(), output)),
        Command::Kill(Nodes { nodes }) => kill(&open(name)?, nodes),
        Command::Lifecycle(command) => command.run(name),
        Command::Start { all: true, .. } => lifecycle_command::start_all(&open(name)?),
        Command::Start { nodes, .. } => {
            let lab = open(name)?;
            up::restart_nodes(&lab, lab.layout(), &lab.topology().select(nodes)?)
        }
        Command::Pause(Nodes { nodes }) => open(name)?.pause_all(nodes),
        Command::Resume(Nodes { nodes }) => resume(&open(name)?, nodes),
        Command::Wipe(Nodes { nodes }) => open(name)?.wipe_all(nodes),
        Command::Partition { groups, one_way } => partition(&open(name)?, groups, *one_way),
        Command::Loss { node, percent } => open(name)?.lose(node, parse_percent(percent)?),
        Command::Delay { node, by } => open(name)?.delay(node, parse_delay(by)?),
        Command::Heal => {
            let lab = open(name)?;
            lab.heal()?;
            crate::chaos::restore_timing(&lab)
        }
        Command::Logs { node, daemon, follow } => logs(&open(name)?, node, daemon, *follow),
        Command::Demo { no_kill } => {
            let lab = open(name)?;
            demo::run(&lab, lab.layout(), lab.bin_dir(), !no_kill)
        }
        Command::Bench(flags) => {
            let name = args.name.as_deref().unwrap_or(BENCH_NAME).to_owned();
            let listed = std::env::var_os("TRELLIS_OLD_BIN_DIR").unwrap_or_default();
            let from_environment = std::env::split_paths(&listed).filter(|path| !path.as_os_str().is_empty());
            let request = bench::Request {
                name,
                only: flags.only.clone(),
                skip: flags.skip.clone(),
                quick: flags.quick,
                deadline: Duration::from_secs(u64::from(flags.deadline)),
                old_bin_dirs: if flags.old_bin_dir.is_empty() {
                    from_environment.collect()
                } else {
                    flags.old_bin_dir.clone()
                },
                output: flags.output.clone(),
                failovers: flags.failovers,
                backup_mib: flags.backup_size,
                image_megabytes: flags.image_size,
                churn_duration: Duration::from_secs(u64::from(flags.churn_duration)),
            };
            let exe = own_exe()?;
            let programs = flags.bin_dir.as_deref().map_or_else(|| Programs::of(&exe), Programs::within)?;
            bench::run(exe, &programs, &request)
        }
        Command::BenchScale(flags) => {
            use bench::scale::Variant;
            let by_flag =
                flags.anti_affinity.iter().map(|with| if *with { Variant::AntiAffinity } else { Variant::Plain });
            let request = bench::scale::Request {
                name: args.name.as_deref().unwrap_or(BENCH_NAME).to_owned(),
                nodes: flags.nodes.iter().copied().map(usize::from).collect(),
                pods_per_node: usize::from(flags.pods_per_node),
                replicas: flags.replicas.and_then(|count| std::num::NonZeroUsize::new(count.into())),
                runs: flags.runs.map(usize::from),
                workloads: if flags.anti_affinity.is_empty() { flags.workloads.clone() } else { by_flag.collect() },
                systems: flags.systems.clone(),
                deadline: Duration::from_secs(u64::from(flags.deadline)),
                output: flags.output.clone(),
            };
            let exe = own_exe()?;
            bench::scale::run(&exe, &Programs::of(&exe)?, &request)
        }
        Command::Daemon { action, node, daemon } => control_daemon(&open(name)?, action, node, daemon),
    };
    if done.is_err() && matches!(args.command, Command::Up(_) | Command::Demo { .. } | Command::Lifecycle(_)) {
        warn_about_host(0);
    }
    done.map(|()| ExitCode::SUCCESS)
}

fn warn_about_capacity(nodes: usize) {
    trellis_lab_core::base::capacity::warnings(nodes).iter().for_each(|warning| eprintln!("Warning: {warning}"));
}

fn kill(lab: &Namespaces, nodes: &[String]) -> Result<()> {
    lab.kill_all(nodes)?;
    for node in nodes.iter().filter(|node| !lab.loses_unsynced_writes(node)) {
        eprintln!("{UNSYNCED_WRITES_SURVIVE} on {node}, because it has no disk of its own");
    }
    Ok(())
}

fn topology_of(name: Option<String>, options: &Up) -> Result<Topology> {
    let given = Options {
        name,
        control_planes: options.control_planes,
        workers: options.workers,
        subnets: options.subnets,
        host_prefix: options.host_prefix,
        dual_stack: options.dual_stack,
        mounts: options.mount.clone(),
        storage: options.storage,
        storage_classes: options.class.clone(),
        // A backup brings its own ranges.
        purpose: if options.bare || options.restore.is_some() { Purpose::CreateNodes } else { Purpose::CreateCluster },
        ..Options::default()
    };
    let topology = Topology::load(options.file.as_deref(), &given)?;
    if options.bare && topology.has_custom_storage() {
        let how = "remove `storage` and `storage_classes` from the topology file";
        return Err(Error::lacking("a lab with --bare has no cluster to give storage to", how));
    }
    Ok(topology)
}

fn check_topology(name: Option<String>, options: &Up) -> Result<()> {
    let topology = topology_of(name, options)?;
    topology.nodes.iter().for_each(limits::warn_if_below_minimum);
    let names: Vec<&str> = topology.nodes.iter().map(|node| node.name.as_str()).collect();
    println!("the topology of lab {} is valid; its nodes are {}", topology.name, names.join(", "));
    Ok(())
}

fn up(name: Option<String>, options: &Up) -> Result<()> {
    let mut topology = topology_of(name, options)?;
    let exe = own_exe()?;
    let layout = Layout::of(&topology.name);
    let outbound = options.outbound()?;
    if !options.bare {
        contexts::refuse_foreign(&topology.name)?;
    }
    if options.if_missing && !is_missing(&layout, &exe)? {
        return is_there(&layout, exe, options, &topology);
    }
    let (bin_dir, programs) = bin_dir(options, &exe, &layout)?;
    let backup = options.restore.as_deref().zip(programs.as_ref().and_then(Programs::trellis));
    let backup = backup.map(|(file, trellis)| Staged::prepare(trellis, file, &topology)).transpose()?;
    if let Some(staged) = &backup {
        topology.pod_cidr = staged.pod_cidr;
    }
    trellis_lab_core::backend::namespaces::sites::check(&topology)?;
    if topology.dual_stack {
        kernel::Feature::Ipv6.require()?;
    }
    if outbound == Outbound::Egress {
        egress::check(&topology)?;
    }
    warn_about_capacity(topology.nodes.len());
    let progress = Progress::new();
    let lab = Namespaces::new(topology, bin_dir, exe)?.with_outbound(outbound);
    kernel::require_essentials(!options.bare)?;
    let unavailable_faults = thread::spawn(kernel::unavailable_faults);
    layout.begin()?;
    lab.create()?;
    let disks = options.disk_bytes().map(|size| lab.add_disks(size));
    if let Some(programs) = programs {
        programs.gather(lab.bin_dir())?;
    }
    let done = if options.bare {
        up::power_on(&lab, &progress)
    } else {
        up::bring_up_from(&lab, lab.layout(), backup.as_ref(), &progress)
    };
    let storage_lines = done.and_then(|()| network_disks::set_up(&lab, backup.as_ref(), &progress));
    progress.finish();
    let name = &lab.topology().name;
    let storage_lines = storage_lines.inspect_err(|_| {
        eprintln!("the lab was kept: inspect it with `trellis-lab -n {name} status` and `logs`, remove it with `down`");
    })?;
    layout.finished()?;
    println!("lab {name} is up after {:.1} s", progress.elapsed().as_secs_f64());
    match disks {
        Some(Ok(())) => {}
        Some(Err(error)) => {
            println!("{UNSYNCED_WRITES_SURVIVE}, because the nodes have no disks of their own: {error}")
        }
        None => println!("{UNSYNCED_WRITES_SURVIVE}, because of --no-disks"),
    }
    for reason in unavailable_faults.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
        println!("{reason}");
    }
    for mount in &lab.topology().mounts {
        let access = if mount.read_only { "read-only" } else { "writable" };
        println!("{:?} is shared with all nodes at {:?}, {access}", mount.host, mount.node);
    }
    storage_lines.iter().for_each(|line| println!("{line}"));
    if !options.bare {
        println!("{}", outbound.describe());
        println!("context {} is current: try `trellis get nodes`", contexts::name_of(name));
    }
    Ok(())
}

/// The lab is there: whoever asked for it means it from now on.
fn is_there(layout: &Layout, exe: PathBuf, options: &Up, wanted: &Topology) -> Result<()> {
    let lab = Namespaces::open(&layout.name, exe)?;
    let missing_flag = if (options.offline || options.egress) && options.outbound()? != lab.outbound() {
        Some(if options.offline { "--offline" } else { "--egress" }.to_owned())
    } else if wanted.dual_stack && !lab.topology().dual_stack {
        Some("--dual-stack".to_owned())
    } else {
        let missing = wanted.mounts.iter().find(|mount| !lab.topology().mounts.contains(mount));
        missing.map(|mount| format!("--mount {mount}"))
    };
    if let Some(flag) = missing_flag {
        let how = format!("remove it with `trellis-lab down --name {}` and create it again", layout.name);
        return Err(Error::lacking(format!("lab {} exists and was created without {flag}", layout.name), how));
    }
    if lab.underlay().is_ok() {
        outside::restart_helpers(&lab)?;
    }
    lab.refresh_programs()?;
    // Bare nodes may never have had any.
    let blind = layout.contexts().exists() && lab.has_lost_programs();
    if blind {
        println!("the programs of lab {} were deleted: restarting its nodes", layout.name);
        lab.topology().nodes.iter().try_for_each(|node| lab.power_off(&node.name))?;
    }
    if lab.needs_start()? {
        lifecycle_command::start_all(&lab)?;
    } else {
        println!("lab {} is already running", layout.name);
    }
    network_disks::controller::start(&lab)?;
    if options.storage.is_some() || wanted.has_custom_storage() {
        // `--class` alone keeps the lab's kind of storage.
        let is_chosen = options.storage.is_some() || wanted.storage == Storage::Network;
        let storage = if is_chosen { wanted.storage } else { lab.topology().storage };
        lifecycle_command::set_storage(&lab, storage, &wanted.storage_classes)?;
    }
    // A lab of bare nodes has none.
    if layout.contexts().exists() {
        let context = contexts::name_of(&layout.name);
        contexts::add_to_users(&context, &contexts::read(&layout.contexts())?)?;
        println!("context {context} is current");
    }
    Ok(())
}

/// Whether the lab is to be made. What is left of one whose making did not come to its end is removed.
fn is_missing(layout: &Layout, exe: &Path) -> Result<bool> {
    match layout.made()? {
        Made::Not => Ok(true),
        Made::Whole => Ok(false),
        Made::Half => {
            println!("lab {} is incomplete: recreating it", layout.name);
            Namespaces::open(&layout.name, exe.to_path_buf())?.destroy()?;
            Ok(true)
        }
    }
}

/// The folder of programs that nodes see, and what is to be put into it; bare nodes may do without.
fn bin_dir(options: &Up, exe: &Path, layout: &Layout) -> Result<(PathBuf, Option<Programs>)> {
    let found = match &options.bin_dir {
        Some(given) => Programs::within(given),
        None => Programs::of(exe),
    };
    match found {
        Ok(programs) => Ok((programs.bin_dir(layout), Some(programs))),
        Err(_) if options.bare => {
            let beside = exe.parent().unwrap_or(Path::new("/"));
            let folder = options.bin_dir.as_deref().unwrap_or(beside);
            Ok((folder.canonicalize().map_err(Error::io(folder.display().to_string()))?, None))
        }
        Err(e) => Err(e),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Fail,
    Succeed,
}

fn remove(name: &str, if_missing: IfMissing) -> Result<()> {
    let layout = Layout::of(name);
    let was_there = match open(name) {
        Ok(lab) => {
            lab.destroy()?;
            if contexts::refuse_foreign(name).is_ok() {
                kubeconfig::remove_merged(&lab.context(), &lab.cli());
            }
            contexts::remove_from_users(name)?;
            true
        }
        Err(Error::NoLab { .. }) => layout.sweep()?,
        Err(e) => return Err(e),
    };
    if !was_there {
        let what = format!("there is no lab {name} in {}", layout.root.display());
        if if_missing == IfMissing::Fail {
            return Err(Error::lacking(what, "`trellis-lab list` shows the labs, and --if-exists makes this no error"));
        }
        println!("{what}");
        return Ok(());
    }
    // What a maker that was killed had just started ends by itself: there is nothing left for it to enter.
    wait::until(&format!("the removal of lab {name}"), REMAINS_LIMIT, || match remains::of(name) {
        Ok(left) if left.is_empty() => Ok(()),
        Ok(left) => Err(left.join("; ")),
        Err(e) => Err(e.to_string()),
    })?;
    println!("lab {name} removed");
    Ok(())
}

fn exec(name: &str, node: &str, env: &[String], command: &[String]) -> Result<ExitCode> {
    let lab = open(name)?;
    let init = lab.awake(node)?;
    let env: Vec<(String, String)> =
        env.iter().filter_map(|e| e.split_once('=')).map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
    let cgroups: Vec<cgroup::CgroupDir> = lab.cgroups_of(node)?;
    let status = enter::run(init.pid, &cgroups, command, &env)?;
    Ok(ExitCode::from(enter::exit_code(status)))
}

/// Replaces this process, so it returns only an error.
fn run_outside(lab: &Namespaces, argv: &[String]) -> Result<()> {
    use std::os::unix::process::CommandExt as _;

    trellis_lab_core::backend::namespaces::outside::client::OutsideClient::connect(lab)?.enter()?;
    Err(Error::io(format!("run {}", argv[0]))(std::process::Command::new(&argv[0]).args(&argv[1..]).exec()))
}

fn shell(name: &str, node: &str) -> Result<ExitCode> {
    let prompt = format!("PS1=[{name}] root@{node}:\\w# ");
    let argv = if Path::new("/bin/bash").exists() {
        vec!["/bin/bash".to_owned(), "--norc".to_owned(), "-i".to_owned()]
    } else {
        vec!["/bin/sh".to_owned(), "-i".to_owned()]
    };
    exec(name, node, &[prompt], &argv)
}

fn logs(lab: &Namespaces, node: &str, daemon: &str, follow: bool) -> Result<()> {
    lab.topology().node(node)?;
    let path = lab.log(node, daemon);
    let io = || Error::io(path.display().to_string());
    let mut file = File::open(&path).map_err(io())?;
    let mut out = std::io::stdout().lock();
    let mut at = 0;
    loop {
        let mut chunk = Vec::new();
        // A log that was emptied is read from its begin again.
        if file.metadata().map_err(io())?.len() < at {
            at = 0;
        }
        file.seek(SeekFrom::Start(at)).map_err(io())?;
        at += file.read_to_end(&mut chunk).map_err(io())? as u64;
        if out.write_all(&chunk).and_then(|()| out.flush()).is_err() || !follow {
            // The reader has gone, or has it all.
            return Ok(());
        }
        thread::sleep(FOLLOW_PERIOD);
    }
}
