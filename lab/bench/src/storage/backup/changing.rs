//! Backups of a volume whose Pod keeps rewriting 1% of it.

use std::path::Path;

use super::{FILE_MIB, NAME, POD, SCRATCH, Times, cli, seconds, trellis, wait_for_pod};
use crate::report::{Aim, Figure};
use crate::{Bench, Error, Result, run_command, stdout_of};

const ROUNDS: usize = 3;
/// Logs the time in memory, so that a busy disk does not look like a pause.
const TICK: &str = "read now rest </proc/uptime; echo $now >>/dev/shm/ticks; sleep 0.02";

pub(super) fn run(bench: &mut Bench<'_>, in_volume: &dyn Fn(&str) -> Result<()>, file: &Path) -> Result<()> {
    let mib = bench.request.backup_mib;
    wait_for_pod(bench, NAME)?;
    in_volume("chmod a+w data-*")?;
    repeat_in_pod(bench, TICK)?;
    let (changing_kib, files) = (mib * 1024 / 100, mib.div_ceil(FILE_MIB));
    let rewrite = |count: u32| {
        let write = format!("busybox dd if=/dev/urandom of=$f bs={}k count=1 conv=notrunc", changing_kib / count);
        format!("for f in $(ls /data/data-* | head -n {count}); do {write}; done; sleep 2")
    };

    let writer = repeat_in_pod(bench, &rewrite(files.div_ceil(100)))?;
    let (mut times, mut pauses) = (Times::default(), Vec::new());
    for round in 1..=bench.rounds(ROUNDS) {
        bench.progress.now(&format!("backing up {mib} MiB that change, round {round} of {}", bench.rounds(ROUNDS)));
        in_volume("sync -f .")?;
        // tar exits with 1 if a file changes while it reads it.
        times.tar.push(seconds(|| in_volume(&format!("tar -b 512 -cf {SCRATCH}.tar . || test $? = 1; sync -f .")))?);
        in_volume(&format!("rm {SCRATCH}.tar; sync -f ."))?;
        let measured = back_up(bench, file)?;
        times.trellis.push(measured.seconds);
        pauses.push(measured.pause_seconds);
    }
    let name = format!("backing up {mib} MiB with 1% changing");
    bench.report.add(Figure::limit(format!("longest pause in {name}"), "s", pauses, Aim::AtMost(0.5)));
    bench.report.add(times.compared_with_tar(&name, 4.0));

    // The worst case: every file must be compared during the freeze.
    in_pod(bench, &format!("kill {writer}"))?;
    repeat_in_pod(bench, &rewrite(files))?;
    let pause = vec![back_up(bench, file)?.pause_seconds];
    bench.report.add(Figure::limit(format!("longest pause in {name}, in every file"), "s", pause, Aim::AtMost(0.5)));
    Ok(())
}

struct Measured {
    seconds: f64,
    pause_seconds: f64,
}

fn back_up(bench: &Bench<'_>, file: &Path) -> Result<Measured> {
    in_pod(bench, ": >/dev/shm/ticks")?;
    let seconds = seconds(|| run_command(&mut trellis(bench, &["backup", "--volumes"], file)))?;
    let ticks: Vec<f64> = in_pod(bench, "cat /dev/shm/ticks")?.lines().filter_map(|line| line.parse().ok()).collect();
    std::fs::remove_file(file).map_err(Error::io("remove the backup"))?;
    let longest = ticks.windows(2).map(|pair| pair[1] - pair[0]).reduce(f64::max);
    let no_ticks = || Error::format("measuring the pause", "the Pod logged no time");
    Ok(Measured { seconds, pause_seconds: longest.ok_or_else(no_ticks)? })
}

/// Fails if the first run does. Returns the process ID of the loop.
fn repeat_in_pod(bench: &Bench<'_>, script: &str) -> Result<String> {
    in_pod(bench, &format!("{script}; (while :; do {script}; done) >/dev/null 2>&1 & echo $!"))
}

fn in_pod(bench: &Bench<'_>, script: &str) -> Result<String> {
    stdout_of("trellis exec", cli(bench).args(["exec", POD, "--", "sh", "-ec", script]).output())
}
