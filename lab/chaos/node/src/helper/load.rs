//! The worker of a pressure fault. It is a process of its own, in a cgroup below its Pod's or its node's.
//!
//! It exits when its stdin closes, and holds nothing that outlasts it: its files have no names.

use std::{
    fs::{self, File},
    hint::black_box,
    os::unix::fs::{FileExt, OpenOptionsExt},
    thread,
    time::{Duration, Instant},
};

use rand::RngExt as _;
use serde::{Deserialize, Serialize};

use super::{Helper, Request, containers};
use crate::{
    Error, Result,
    backend::context::helpers::node::HelperPod,
    cgroup::{self, CgroupDir},
    process::Process,
    scenario::Load,
};

/// The file system of the Pods' volumes and of the Raft log.
const DATA_DIRECTORY: &str = "/var/lib/trellis";
pub(super) const WORKER_CGROUPS: [&str; 3] = ["chaos-cpu", "chaos-memory", "chaos-io"];
const BLOCK_BYTES: usize = 1 << 20;
/// Each writer overwrites a file of this many blocks.
const FILE_BLOCKS: u64 = 4;
const CPU_PERIOD: Duration = Duration::from_millis(20);
/// USER_HZ, the unit of the times in /proc.
const TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub load: Load,
    /// Without it, the worker belongs to the node.
    pub pod_uid: Option<String>,
    /// The share of the time, up to 1, that each CPU thread computes.
    pub duty: f64,
}

impl Spec {
    pub(super) fn cgroups(&self) -> Vec<CgroupDir> {
        let parents = self.pod_uid.as_deref().map_or_else(containers::node_cgroups, containers::pod_cgroups);
        let [cpu, memory, io] = WORKER_CGROUPS;
        let name = match self.load {
            Load::Cpu { .. } => cpu,
            Load::Memory { .. } => memory,
            Load::Io { .. } => io,
        };
        cgroup::of_node(&parents, name)
    }
}

/// What the kernel has accounted to the worker.
#[derive(Debug, Serialize, Deserialize)]
pub struct Usage {
    pub cpu: Duration,
    pub memory_bytes: u64,
    pub written_bytes: u64,
}

pub(super) struct Worker {
    _pipe: Helper,
    process: Option<Process>,
    /// What its start took.
    initial_cpu: Duration,
}

impl Worker {
    pub fn start(spec: Spec) -> Result<Self> {
        let cgroups = spec.cgroups();
        if cgroups.is_empty() {
            return Err(Error::Format { what: "the pressure's target".to_owned(), why: "it has no cgroup".to_owned() });
        }
        cgroup::create(&cgroups)?;
        let mut pipe = Helper::spawn_on_own_node()?;
        let process = Process::of(pipe.call(&Request::Work(spec))?);
        let mut worker = Self { _pipe: pipe, process, initial_cpu: Duration::ZERO };
        worker.initial_cpu = worker.usage().map_or(Duration::ZERO, |usage| usage.cpu);
        Ok(worker)
    }

    /// `None` if it has exited.
    pub fn usage(&self) -> Option<Usage> {
        let pid = self.process.filter(Process::alive)?.pid;
        let process = procfs::process::Process::new(pid).ok()?;
        let stat = process.stat().ok()?;
        let status = process.status().ok()?;
        let ticks = u32::try_from(stat.utime + stat.stime).ok()?;
        Some(Usage {
            cpu: (TICK * ticks).saturating_sub(self.initial_cpu),
            memory_bytes: (status.rssanon.unwrap_or(0) + status.vmswap.unwrap_or(0)) << 10,
            written_bytes: process.io().map_or(0, |io| io.write_bytes),
        })
    }
}

/// Moves this process into the worker's cgroup, starts the load in the background, and returns the process's ID.
pub(super) fn work(spec: &Spec) -> Result<u32> {
    cgroup::enter(&spec.cgroups())?;
    // A helper Pod's score makes a worker the OOM killer's first victim. That is wanted only outside the target Pod.
    if spec.pod_uid.is_some() && HelperPod::current().is_some() {
        let _ = fs::write("/proc/self/oom_score_adj", "0");
    }
    match spec.load {
        Load::Cpu { workers } => {
            let busy = CPU_PERIOD.mul_f64(spec.duty.clamp(0.0, 1.0));
            (0..workers).try_for_each(|_| in_background(move || compute(busy)))?;
        }
        Load::Memory { bytes } => in_background(move || allocate(bytes))?,
        Load::Io { workers } => {
            let directory = HelperPod::current().map_or_else(|| DATA_DIRECTORY.into(), |pod| pod.pods_directory);
            for _ in 0..workers {
                let file = File::options().write(true).custom_flags(nix::libc::O_TMPFILE).open(&directory);
                let file = file.map_err(Error::io(format!("create a file in {}", directory.display())))?;
                in_background(move || write(&file))?;
            }
        }
    }
    Ok(std::process::id())
}

fn in_background(work: impl FnOnce() + Send + 'static) -> Result<()> {
    thread::Builder::new().spawn(work).map(drop).map_err(Error::io("start a thread"))
}

fn compute(busy: Duration) {
    loop {
        let start = Instant::now();
        while start.elapsed() < busy {}
        thread::sleep(CPU_PERIOD.saturating_sub(busy));
    }
}

fn allocate(bytes: u64) {
    // The worker's answer must be out before a limit can end it.
    thread::sleep(CPU_PERIOD);
    let block = random_block();
    for _ in 0..bytes.div_ceil(BLOCK_BYTES as u64) {
        black_box(block.clone().leak());
    }
}

fn write(file: &File) {
    let block = random_block();
    for index in (0..FILE_BLOCKS).cycle() {
        if file.write_all_at(&block, index * BLOCK_BYTES as u64).and_then(|()| file.sync_data()).is_err() {
            // Another fault may have filled the disk.
            thread::sleep(CPU_PERIOD);
        }
    }
}

/// Zeros could be compressed or deduplicated away.
fn random_block() -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    rand::rng().fill(&mut block[..]);
    block
}
