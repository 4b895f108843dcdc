//! The backup and restore of a volume that a Pod uses: their memory, their time compared with `tar` on the same disk,
//! and a second backup. [`with_restic`] has the targets for their speed.

mod changing;
mod restic;
pub(crate) mod with_restic;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use trellis_model::Resource;

use self::restic::Restic;
use super::volume_move::{VOLUMES, claim_for_pod, shell, volume_of, wait_for};
use crate::{
    Bench, Error, Result,
    api::pods,
    backend::Backend,
    memory,
    report::{Aim, Figure},
    run_command, stdout_of,
};

/// Of the claim and of its StatefulSet.
const NAME: &str = "bench-backup";
const POD: &str = "bench-backup-0";
const SCRATCH: &str = "/var/lib/trellis/node-agent/bench-backup";
const FILE_MIB: u32 = 16;
const ROUNDS: usize = 5;
const SAMPLE_PERIOD: Duration = Duration::from_millis(20);

/// The seconds of each round.
#[derive(Default)]
struct Times {
    trellis: Vec<f64>,
    tar: Vec<f64>,
    restic: Vec<f64>,
}

impl Times {
    fn compared_with_tar(self, name: &str, max_ratio: f64) -> Figure {
        Figure::beside(name, "s", self.trellis, "tar, sync", self.tar, Aim::RatioAtMost(max_ratio)).paired()
    }

    fn compared_with_restic(&self, name: &str, aim: Aim) -> Figure {
        Figure::beside(name, "s", self.trellis.clone(), restic::PEER, self.restic.clone(), aim).paired()
    }
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let (lab, mib) = (bench.lab, bench.request.backup_mib);
    let node = &lab.topology().nodes.last().ok_or_else(|| Error::Topology("a node is needed".to_owned()))?.name;
    let directory = format!("{VOLUMES}/{}", deploy(bench, NAME, node)?);
    let in_volume = |script: &str| shell(lab, node, &format!("set -e; cd {directory}; {script}"));
    in_volume(&format!("head -c {mib}M /dev/urandom | split -b {FILE_MIB}M - data-; cksum data-* > sums; sync -f ."))?;
    let empty_volume = || in_volume("rm data-* sums; sync -f .");
    let verify_volume = || in_volume("cksum data-* | cmp - sums");
    let rewrite = "dd if=/dev/urandom of=data-aa bs=1M count=1 conv=notrunc";
    let change_volume = || in_volume(&format!("{rewrite}; cksum data-* > sums; sync -f ."));
    let restic = Restic::find(&in_volume).inspect_err(|error| bench.report.failed("backups by restic", error)).ok();

    let file = lab.layout().root.join("bench.backup");
    let claim = format!("default/{NAME}");
    let backup = || trellis(bench, &["backup", "--volumes"], &file);
    let restore = || trellis(bench, &["restore", "--volumes-only", "--yes", "--claim", &claim], &file);
    let remove_backup = || std::fs::remove_file(&file).map_err(Error::io("remove the backup"));

    // Sampling costs CPU, so this round is not timed. It is the first, so no buffer has been allocated yet.
    let idle = memory::baseline(lab)?;
    let backup_memory = peak_memory(bench, backup())? - idle;
    empty_volume()?;
    let restore_memory = peak_memory(bench, restore())? - idle;
    verify_volume()?;
    remove_backup()?;

    let [mut backups, mut second_backups, mut restores] = <[Times; 3]>::default();
    for round in 1..=bench.rounds(ROUNDS) {
        bench.progress.now(&format!("backing up and restoring {mib} MiB, round {round} of {}", bench.rounds(ROUNDS)));
        wait_for_pod(bench, NAME)?;
        in_volume(&format!("mkdir {SCRATCH}; sync -f ."))?;
        backups.tar.push(seconds(|| in_volume(&format!("tar -b 512 -cf {SCRATCH}.tar .; sync -f .")))?);
        restores.tar.push(seconds(|| in_volume(&format!("tar -b 512 -xf {SCRATCH}.tar -C {SCRATCH}; sync -f .")))?);
        in_volume(&format!("rm -r {SCRATCH} {SCRATCH}.tar; sync -f ."))?;
        if let Some(restic) = &restic {
            restic.create_repository()?;
            restic.back_up()?;
        }
        backups.trellis.push(seconds(|| run_command(&mut backup()))?);
        if let Some(restic) = &restic {
            remove_backup()?;
            change_volume()?;
            second_backups.restic.push(restic.back_up()?);
            second_backups.trellis.push(seconds(|| run_command(&mut backup()))?);
            restic.remove_all()?;
        }
        empty_volume()?;
        restores.trellis.push(seconds(|| run_command(&mut restore()))?);
        verify_volume()?;
        remove_backup()?;
    }
    for (what, times, memory) in [("backup", backups, backup_memory), ("restore", restores, restore_memory)] {
        let name = format!("{what} of {mib} MiB");
        let extra =
            Figure::limit(format!("extra PSS in a {name}, with the CLI"), "MB", vec![memory], Aim::AtMost(100.0));
        bench.report.add(times.compared_with_tar(&name, 3.0));
        bench.report.add(extra);
    }
    if restic.is_some() {
        let name = format!("second backup of {mib} MiB, 1 MiB changed");
        bench.report.add(second_backups.compared_with_restic(&name, Aim::None));
    }
    changing::run(bench, &in_volume, &file)?;
    undeploy(bench, NAME)
}

fn undeploy(bench: &Bench<'_>, name: &str) -> Result<()> {
    bench.api.remove(Resource::StatefulSet, "default", name, None)?;
    pods::remove_all(bench.api)?;
    bench.api.remove(Resource::PersistentVolumeClaim, "default", name, None)
}

/// Returns the name of the volume.
fn deploy(bench: &Bench<'_>, name: &str, node: &str) -> Result<String> {
    let (metadata, labels) = (json!({ "name": name, "namespace": "default" }), json!({ "app": "bench" }));
    let spec = claim_for_pod(bench, name, &format!("{}Mi", bench.request.backup_mib), node)?["spec"].take();
    bench.api.apply(&json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata,
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": spec } },
    }))?;
    wait_for_pod(bench, name)?;
    volume_of(bench, name)
}

/// `name` is that of the StatefulSet.
fn wait_for_pod(bench: &Bench<'_>, name: &str) -> Result<()> {
    let pod = format!("{name}-0");
    wait_for(bench, (Resource::Pod, "default", &pod), |pod| pod["status"]["containerStatuses"][0]["ready"] == true)
}

fn trellis(bench: &Bench<'_>, args: &[&str], file: &Path) -> Command {
    let mut command = cli(bench);
    command.arg("cluster").args(args).arg(file).stdout(Stdio::null());
    command
}

fn cli(bench: &Bench<'_>) -> Command {
    let mut command = bench.lab.layout().cli_command(&bench.lab.bin_dir().join("trellis"));
    command.env("TRELLIS_BACKUP_PASSPHRASE", "only for a benchmark");
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    command
}

/// The highest PSS of the command, the members and the agents together.
fn peak_memory(bench: &Bench<'_>, mut command: Command) -> Result<f64> {
    let child = command.spawn().map_err(Error::io("run trellis"))?;
    let pid = child.id();
    let waiting = std::thread::spawn(|| child.wait_with_output());
    let mut peak = 0.0_f64;
    while !waiting.is_finished() {
        peak = peak.max(memory::pss_of(pid).unwrap_or(0.0) + memory::of_daemons(bench.lab));
        std::thread::sleep(SAMPLE_PERIOD);
    }
    stdout_of("trellis", waiting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))?;
    Ok(peak)
}

pub(crate) fn seconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work()?;
    Ok(start.elapsed().as_secs_f64())
}
