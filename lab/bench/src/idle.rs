//! What a cluster costs while nothing happens: packets, CPU time and disk writes of all its nodes together.

use std::{
    thread,
    time::{Duration, Instant},
};

use procfs::process::Process;

use super::{
    Bench, memory,
    report::{Aim, Figure},
};
use crate::{Error, Result, backend::Backend, fault::underlay::NODE_INTERFACE};

/// Until the writes of the cluster's start are over, and the watches' bookmarks have aligned.
const SETTLE: Duration = Duration::from_secs(22);
/// The median of shorter windows would leave out the work that is done every 10 or 30 s.
const WINDOW: Duration = Duration::from_secs(30);
const ROUNDS: usize = 3;

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    thread::sleep(SETTLE);
    let mut rates = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..bench.rounds(ROUNDS) {
        let (before, begin) = (counters(bench)?, Instant::now());
        thread::sleep(WINDOW);
        let after = counters(bench)?;
        for (index, rates) in rates.iter_mut().enumerate() {
            rates.push((after[index] - before[index]) / begin.elapsed().as_secs_f64());
        }
    }
    let [packets, cpu, disk] = rates;
    let name = |what: &str| format!("idle cluster of {} nodes, {what}", bench.lab.topology().nodes.len());
    let figures = [
        Figure::limit(name("packets sent"), "/s", packets, Aim::AtMost(150.0)),
        Figure::plain(name("CPU of all daemons"), "% of a core", cpu),
        Figure::plain(name("disk writes of all daemons"), "kB/s", disk),
    ];
    figures.into_iter().for_each(|figure| bench.report.add(figure));
    Ok(())
}

/// Packets sent, CPU time in hundredths of a second, and kilobytes written.
fn counters(bench: &Bench<'_>) -> Result<[f64; 3]> {
    let mut packets = 0.0;
    for node in &bench.lab.topology().nodes {
        let devices = Process::new(bench.lab.init_of(&node.name)?.pid).and_then(|init| init.dev_status());
        let devices = devices.map_err(|error| Error::format(&node.name, error))?;
        let missing = || Error::format(&node.name, format!("no {NODE_INTERFACE}"));
        packets += devices.get(NODE_INTERFACE).ok_or_else(missing)?.sent_packets as f64;
    }
    let daemons = memory::daemons(bench.lab);
    let cpu_seconds: f64 = daemons.iter().filter_map(|daemon| memory::cpu_seconds(&daemon.pid)).sum();
    let written: f64 = daemons.iter().filter_map(|daemon| bytes_written(&daemon.pid)).sum();
    Ok([packets, cpu_seconds * 100.0, written / 1e3])
}

pub(super) fn bytes_written(pid: &str) -> Option<f64> {
    Some(memory::process(pid)?.io().ok()?.write_bytes as f64)
}
