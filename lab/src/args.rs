//! The command line.

use std::{net::IpAddr, path::PathBuf};

use clap::{Args as ClapArgs, Parser, Subcommand, builder::FalseyValueParser};
use trellis_lab_core::{
    Error, Result,
    backend::{expose, namespaces::outside::Outbound},
    base::topology::{Mount, Storage},
};

/// Run a multi-node Trellis cluster on this machine and inject faults.
///
/// The lab needs root. For other users, trellis-lab re-runs itself through sudo.
#[derive(Parser, Debug)]
#[command(name = "trellis-lab", version = trellis_proto::version::program(), propagate_version = true, after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the lab [default: "lab"; for `up -f`, the `name` in the file]
    #[arg(long, short = 'n', global = true, env = "TRELLIS_LAB")]
    pub name: Option<String>,
    /// Act on the Vagrant VMs (up, down, stop, list, snapshot, status, kill, shutdown, start, pause, resume, wipe,
    /// partition, loss, delay, heal, exec, daemon, storage, expose, demo, dashboard, chaos)
    #[arg(long, global = true)]
    pub vagrant: bool,
    /// Directory that contains the Vagrantfile [default: $VAGRANT_CWD, or the current one]
    #[arg(long, global = true, value_name = "DIR")]
    pub vagrant_dir: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Command,
}

const EXAMPLES: &str = "\
Examples:
  trellis-lab up                              three control-plane nodes and two workers
  trellis-lab up -n big -f topology.toml      the nodes listed in a topology file
  trellis-lab up --mount ./src:/src           share a folder with the nodes
  trellis-lab demo                            a web application survives a power cut
  trellis-lab chaos kill-nodes --url URL      test that an application survives node failures
  trellis-lab expose service/web 8080         publish a Service on 127.0.0.1:8080
  trellis-lab expose host/db 5432             let Pods reach this machine's 127.0.0.1:5432 as db:5432
  trellis-lab kill n4                         cut a node's power
  trellis-lab partition n1,n2 / n3,n4,n5      split the network in two
  trellis-lab partition --one-way n1 / n4     drop packets from n1 to n4 only
  trellis-lab loss n5 10                      drop 10% of n5's packets in each direction
  trellis-lab heal                            undo partitions, packet loss and delay
  trellis-lab exec n2 -- ip route             run a command on a node
  trellis-lab logs n1 control-plane -f        follow a daemon's log
  trellis-lab add --control-plane             add a node
  trellis-lab storage network                 give new claims disks that can move between nodes
  trellis-lab snapshot save before            save objects, volumes and images
  trellis-lab stop                            switch the lab off; `start --all` starts it again
  trellis-lab --vagrant kill n4               cut the power of a Vagrant VM
  trellis-lab down                            remove the lab";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create a lab and wait until all its nodes are Ready
    #[command(
        after_help = "Examples:\n  trellis-lab up\n  trellis-lab up --egress\n  trellis-lab up -n big -f topology.toml"
    )]
    Up(Up),
    /// Remove a lab and its snapshots, whatever state it is in
    #[command(after_help = "Examples:\n  trellis-lab down\n  trellis-lab -n big down")]
    Down {
        /// Remove all labs on this machine
        #[arg(long)]
        all: bool,
        /// Succeed also if there is no lab of that name
        #[arg(long)]
        if_exists: bool,
    },
    #[command(flatten)]
    Lifecycle(crate::lifecycle_command::Command),
    /// Show each node's power state, Ready condition and daemons, the network disks and the active faults
    #[command(after_help = "Examples:\n  trellis-lab status\n  trellis-lab status -o json")]
    Status {
        /// Output format: table or json
        #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
        output: String,
    },
    /// Publish a Service on 127.0.0.1, or let Pods reach a port on this machine's loopback interface
    ///
    /// `service/NAME` prints the Service's URL on this machine. `host/NAME PORT` creates the Service NAME, through
    /// which every Pod reaches that TCP port of this machine.
    /// Connections are forwarded in the background through any running node, until `expose --stop` or `down`.
    #[command(after_help = "Examples:\n  trellis-lab expose service/web\n  trellis-lab expose service/web 8080\n  \
                            trellis-lab expose service/web 8080:http --namespace shop\n  \
                            trellis-lab expose --stop service/web\n  trellis-lab expose host/db 5432\n  \
                            trellis-lab expose --stop host/db")]
    Expose(Expose),
    /// Run an image registry that this machine and Pods push to and the nodes pull from, and print its address
    ///
    /// Needs Debian's docker-registry. It runs whenever the lab does, until `registry --stop` or `down`.
    /// Pods reach it on the same port of lab-registry.kube-public.svc.cluster.local.
    #[command(after_help = "Examples:\n  trellis-lab registry\n  docker push localhost:5001/web:1\n  \
                            trellis create deployment web --image=localhost:5001/web:1")]
    Registry {
        /// Port on 127.0.0.1; 0 picks a free one [default: 5001 if it is free]
        #[arg(long)]
        port: Option<u16>,
        /// Stop the registry; its images stay until `down`
        #[arg(long, conflicts_with = "port")]
        stop: bool,
    },
    /// Serve a live view of the lab on 127.0.0.1, with buttons for the faults
    #[command(after_help = "Examples:\n  trellis-lab dashboard\n  trellis-lab dashboard --port 8001")]
    Dashboard {
        /// Port on 127.0.0.1 [default: a free one]
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        port: u16,
    },
    /// Cut the power of nodes, all at once: disconnect them, kill their processes and drop their unsynced writes
    #[command(after_help = "Examples:\n  trellis-lab kill n4\n  trellis-lab kill n1 n2 n3")]
    Kill(Nodes),
    /// Power nodes on, or the whole lab; a wiped node joins the cluster again
    #[command(after_help = "Examples:\n  trellis-lab start n4\n  trellis-lab start --all")]
    Start {
        /// Separated by spaces or commas
        #[arg(value_name = "NODE", value_delimiter = ',', required_unless_present = "all")]
        nodes: Vec<String>,
        /// Start or resume every node, and wait until the cluster runs
        #[arg(long, conflicts_with = "nodes")]
        all: bool,
    },
    /// Freeze all processes of nodes, all at once
    #[command(after_help = "Example:\n  trellis-lab pause n2")]
    Pause(Nodes),
    /// Resume paused nodes
    #[command(after_help = "Example:\n  trellis-lab resume n2")]
    Resume(Nodes),
    /// Cut the power of nodes, all at once, and erase their disks
    #[command(after_help = "Example:\n  trellis-lab wipe n3 && trellis-lab start n3")]
    Wipe(Nodes),
    /// Split the network: `partition n1,n2 / n3` (nodes not named form a group of their own)
    #[command(
        after_help = "Examples:\n  trellis-lab partition n1,n2 / n3,n4,n5\n  trellis-lab partition --one-way n1 / n4"
    )]
    Partition {
        /// Groups of comma-separated nodes, separated by slashes
        #[arg(required = true)]
        groups: Vec<String>,
        /// Drop only the packets from the first group to the second
        #[arg(long)]
        one_way: bool,
    },
    /// Drop a percentage of a node's packets in each direction
    #[command(after_help = "Example:\n  trellis-lab loss n5 10")]
    Loss {
        /// Name of the node
        node: String,
        /// 0 to 100, with at most two decimals; 0 turns it off
        percent: String,
    },
    /// Delay a node's packets in each direction
    #[command(after_help = "Example:\n  trellis-lab delay n5 100ms")]
    Delay {
        /// Name of the node
        node: String,
        /// A duration such as 100ms or 1.5s; 0 turns it off
        #[arg(value_name = "DURATION")]
        by: String,
    },
    /// Undo partitions, loss and delay, and the timing settings of a killed chaos test
    #[command(after_help = "Example:\n  trellis-lab heal")]
    Heal,
    /// Run a command on a node
    #[command(after_help = "Example:\n  trellis-lab exec n2 -- ip route")]
    Exec {
        /// Name of the node
        node: String,
        /// NAME=VALUE for the command's environment
        #[arg(long = "env", hide = true)]
        env: Vec<String>,
        /// The program and its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Run a command on the nodes' network, as a client that is not a node
    #[command(after_help = "Example:\n  trellis-lab outside -- curl http://172.30.0.200/")]
    Outside {
        /// The program and its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Open a shell on a node
    #[command(after_help = "Example:\n  trellis-lab shell n2")]
    Shell {
        /// Name of the node
        node: String,
    },
    /// Show a daemon's log
    #[command(after_help = "Example:\n  trellis-lab logs n1 control-plane --follow")]
    Logs {
        /// Name of the node
        node: String,
        /// control-plane, node-agent, netd or init
        daemon: String,
        /// Keep printing new lines
        #[arg(short, long)]
        follow: bool,
    },
    /// Deploy a small web application, kill a node and show the failover
    #[command(after_help = "Example:\n  trellis-lab demo --no-kill")]
    Demo {
        /// Do not kill a node
        #[arg(long)]
        no_kill: bool,
    },
    /// Inject faults under load and check that the application and the cluster survive them
    ///
    /// Exits with 0 if all expectations hold, 1 if one is violated, and 2 if the test could not run.
    #[command(subcommand)]
    Chaos(Box<crate::chaos_command::Chaos>),
    #[command(name = "chaos-client", hide = true)]
    ChaosClient {
        #[arg(long)]
        faults: bool,
    },
    #[command(name = "chaos-helper", hide = true)]
    ChaosHelper {
        role: crate::chaos::HelperRole,
        #[arg(long)]
        faults: bool,
    },
    /// Run benchmarks in a separate, offline lab, with etcd, kube-apiserver, a kubelet, podman and Nomad for comparison
    #[command(after_help = "Example:\n  trellis-lab bench --only api-writes")]
    Bench(Bench),
    /// Benchmark the control plane with simulated nodes, with Kubernetes for comparison
    #[command(after_help = "Example:\n  trellis-lab bench-scale --nodes 100")]
    BenchScale(BenchScale),
    /// Stop, start, restart (SIGTERM) or crash (SIGKILL) a daemon of a node
    #[command(after_help = "Example:\n  trellis-lab daemon crash n2 node-agent")]
    Daemon {
        #[arg(value_parser = ["stop", "start", "restart", "crash"])]
        action: String,
        /// Name of the node
        node: String,
        /// control-plane, node-agent or netd
        daemon: String,
    },
    /// Print a shell completion script
    #[command(after_help = "Example:\n  source <(trellis-lab completion bash)")]
    Completion {
        #[arg(value_enum)]
        shell: trellis_completion::Shell,
    },
    #[command(hide = true)]
    Relay,
    #[command(name = "device-plugin", hide = true)]
    DevicePlugin { count: usize },
    #[command(name = trellis_lab_core::backend::network_disks::plugin::DAEMON, hide = true)]
    DiskPlugin,
    #[command(name = trellis_lab_core::backend::network_disks::controller::NAME, hide = true)]
    DiskController,
    #[command(name = "delay-line", hide = true)]
    DelayLine { node: String, millis: u64 },
    #[command(name = "api-port", hide = true)]
    ApiPort,
    #[command(name = "registry-forward", hide = true)]
    RegistryForward { port: u16 },
    #[command(name = "host-forward", hide = true)]
    HostForward { node_port: u16 },
    #[command(name = "expose-forward", hide = true)]
    ExposeForward { cluster_ip: IpAddr },
    #[command(name = expose::tunnel::SUBCOMMAND, hide = true)]
    ExposeTunnel { address: std::net::SocketAddr },
    #[command(name = "resume-helpers", hide = true)]
    ResumeHelpers,
    #[command(name = "remove-helpers", hide = true)]
    RemoveHelpers,
    #[command(name = "node-spawn", hide = true)]
    NodeSpawn { spec: PathBuf },
    #[command(name = "node-init", hide = true)]
    NodeInit { spec: PathBuf },
    #[command(hide = true)]
    Peer {
        spec: PathBuf,
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    #[command(name = "underlay-spawn", hide = true)]
    UnderlaySpawn { spec: PathBuf },
    #[command(name = "underlay-hold", hide = true)]
    UnderlayHold { spec: PathBuf },
}

#[derive(Debug, clap::Args)]
pub struct Nodes {
    /// Separated by spaces or commas
    #[arg(value_name = "NODE", value_delimiter = ',', required = true)]
    pub nodes: Vec<String>,
}

#[derive(ClapArgs, Debug)]
pub struct Up {
    /// Number of control-plane nodes, which also run Pods: 1, 3 or 5 [default: 3]
    #[arg(long)]
    pub control_planes: Option<usize>,
    /// Number of nodes that only run Pods [default: 2]
    #[arg(long)]
    pub workers: Option<usize>,
    /// Spread the nodes over this many subnets, with a router between them: 1, 2 or 4 [default: 1]
    #[arg(long, value_name = "N")]
    pub subnets: Option<u8>,
    /// Give every node a /32 address, so that all its traffic passes the router
    #[arg(long)]
    pub host_prefix: bool,
    /// Give nodes, Pods and Services IPv6 addresses too
    #[arg(long)]
    pub dual_stack: bool,
    /// Share a folder or file of this machine with all nodes, for hostPath volumes (repeatable); the lab never deletes its files
    #[arg(long, value_name = "HOST:NODE[:ro]")]
    pub mount: Vec<Mount>,
    /// What new claims get: `network` for disks that can move between nodes, or `local` [default: local]
    #[arg(long, value_name = "KIND", conflicts_with = "bare")]
    pub storage: Option<Storage>,
    /// Add a StorageClass of this name with the same storage, for manifests that name one (repeatable)
    #[arg(long, value_name = "NAME", conflicts_with = "bare")]
    pub class: Vec<String>,
    /// Topology file (TOML or YAML)
    #[arg(short, long)]
    pub file: Option<PathBuf>,
    /// Only check the topology and print its nodes; needs no root
    #[arg(long)]
    pub check: bool,
    /// Directory with trellis, trellis-control-plane, trellis-netd, trellis-node-agent and trellis-shim
    /// [default: this program's directory, then the installation directories]
    #[arg(long)]
    pub bin_dir: Option<PathBuf>,
    /// Reuse an existing lab, starting it if it is stopped; recreate one that was left incomplete
    #[arg(long)]
    pub if_missing: bool,
    /// Create the nodes without installing a cluster on them
    #[arg(long)]
    pub bare: bool,
    /// Do not let nodes pull images from registries outside the lab
    #[arg(long, env = "TRELLIS_LAB_OFFLINE", value_parser = FalseyValueParser::new())]
    pub offline: bool,
    /// Give nodes and Pods outbound network access (needs slirp4netns)
    #[arg(long)]
    pub egress: bool,
    /// Restore the cluster from a backup: a file, s3://BUCKET/PATH, restic:REPOSITORY or - (passphrase: prompt or TRELLIS_BACKUP_PASSPHRASE)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["bare", "if_missing"])]
    pub restore: Option<PathBuf>,
    /// Size of each node's disk, a sparse image, in GiB (1 to 4096) [default: 64]
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub disk_size: Option<u64>,
    /// Keep the nodes' data in plain directories; unsynced writes then survive `kill`
    #[arg(long, conflicts_with = "disk_size")]
    pub no_disks: bool,
}

impl Up {
    pub(crate) fn disk_bytes(&self) -> Option<u64> {
        let bytes = self.disk_size.map_or(trellis_lab_core::backend::DEFAULT_DISK_BYTES, |gib| gib << 30);
        (!self.no_disks).then_some(bytes)
    }

    pub fn outbound(&self) -> Result<Outbound> {
        match (self.offline, self.egress) {
            (false, false) => Ok(Outbound::Pulls),
            (true, false) => Ok(Outbound::Offline),
            (false, true) => Ok(Outbound::Egress),
            (true, true) => Err(Error::lacking(
                "--egress conflicts with --offline",
                "drop one of them, or unset TRELLIS_LAB_OFFLINE",
            )),
        }
    }
}

#[derive(ClapArgs, Debug)]
pub struct Bench {
    /// Run only the groups whose name contains this (repeatable): memory, idle, memory-with-pods, data-checker,
    /// data-clients, single-node, kubelet, in-use, churn, leader-memory, earlier-release, rest-api, webhook, nomad,
    /// everyday (or a part, such as everyday/cp), pod-turnover, manifest-check, pod-creates, unary-writes, api-writes, pod-start,
    /// pod-start-beside-podman, job-beside-podman, pod-network, vxlan-throughput, dual-stack, service-throughput,
    /// dns, service-scale, flow-recording, volume-move, volume-backup, backup, image-pull, snapshot, leader-failover,
    /// node-failover, client-failover, image-failover, disk-failover, virtual-ip-failover
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<String>,
    /// Leave out the groups whose name contains this (repeatable)
    #[arg(long, value_delimiter = ',')]
    pub skip: Vec<String>,
    /// Run a third of the rounds of the long groups
    #[arg(long)]
    pub quick: bool,
    /// Stop, and report the figures so far, if a group takes longer; everyday gets three times as long
    #[arg(long, default_value_t = 900, value_name = "SECONDS")]
    pub deadline: u32,
    /// Directory with the programs to measure [default: those of this trellis-lab]
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Programs of an earlier release, to compare writes with (repeatable) [default: all of TRELLIS_OLD_BIN_DIR]
    #[arg(long, value_name = "DIR")]
    pub old_bin_dir: Vec<PathBuf>,
    /// File for the results in JSON
    #[arg(long, default_value = "target/bench/latest.json")]
    pub output: PathBuf,
    /// Number of runs of each failover benchmark; client-failover and image-failover have at most 10
    #[arg(long, default_value_t = 20)]
    pub failovers: usize,
    /// Size of the volume in the backup benchmark, in MiB (1 to 102400)
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=102_400))]
    pub backup_size: u32,
    /// Compressed size of the image in image-pull and image-failover, in MB (1 to 2000)
    #[arg(long, value_name = "MB", default_value_t = 320, value_parser = clap::value_parser!(u32).range(1..=2000))]
    pub image_size: u32,
    /// How long Pods come and go in the churn benchmark (10 to 86400)
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(10..=86_400))]
    pub churn_duration: u32,
}

#[derive(ClapArgs, Debug)]
pub struct BenchScale {
    /// Cluster sizes, up to 5,000
    #[arg(long, value_delimiter = ',', default_value = "100,1000", value_parser = clap::value_parser!(u16).range(1..=5000))]
    pub nodes: Vec<u16>,
    /// Pods on each node, up to 110
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u8).range(1..=110))]
    pub pods_per_node: u8,
    /// Replicas of each Deployment, up to 10,000; the number of Pods stays the same [default: the number of nodes]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub replicas: Option<u16>,
    /// Report the median of this many runs, up to 20 [default: 5; for Kubernetes 3, or 1 above 100 nodes]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=20))]
    pub runs: Option<u8>,
    /// Which workloads to run
    #[arg(long, value_delimiter = ',', default_value = "plain,anti-affinity,services")]
    pub workloads: Vec<crate::bench::scale::Variant>,
    /// Which control planes to measure
    #[arg(long, value_delimiter = ',', default_value = "trellis,kubernetes")]
    pub systems: Vec<crate::bench::scale::System>,
    /// Give up one run after this long, and report how far it came
    #[arg(long, default_value_t = 3600, value_name = "SECONDS")]
    pub deadline: u32,
    /// Instead of --workloads: plain (false), anti-affinity (true), or both
    #[arg(long, value_delimiter = ',', conflicts_with = "workloads", value_name = "BOOL", action = clap::ArgAction::Append)]
    pub anti_affinity: Vec<bool>,
    /// File for the results in JSON
    #[arg(long, default_value = "target/bench/scale.json")]
    pub output: PathBuf,
}

#[derive(ClapArgs, Debug)]
pub struct Expose {
    /// service/NAME publishes a Service; host/NAME creates one that leads to this machine; without it, list both
    #[arg(value_name = "KIND/NAME")]
    pub service: Option<expose::Target>,
    /// Port on this machine [default for a Service: a free one]; LOCAL:SERVICE_PORT also names the Service's port
    pub port: Option<expose::Ports>,
    /// Address to listen on; 0.0.0.0 lets other machines connect
    #[arg(long, value_name = "IP", default_value = "127.0.0.1", requires = "service", conflicts_with = "stop")]
    pub address: IpAddr,
    /// The Service's namespace (-n names the lab)
    #[arg(long, default_value = "default")]
    pub namespace: String,
    /// Stop publishing the Service, or end the access to this machine
    #[arg(long, requires = "service")]
    pub stop: bool,
}
