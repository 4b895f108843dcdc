//! What all daemons of a one-node cluster cost, idle and in use. Trellis and Kubernetes run at the same time.

mod load;

use std::{
    thread,
    time::{Duration, Instant},
};

pub use self::load::Load;
use crate::{Aim, Bench, Figure, Result, backend::Namespaces, idle, memory, workload, workloads::kubelet::Kubelet};

const PEER: &str = "Kubernetes";

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let (name, exe, programs) = (&bench.request.name, bench.exe, bench.programs);
    memory::with_new_cluster(name, exe, programs, (1, 0), |lab| compare(bench, lab))
}

fn compare(bench: &mut Bench<'_>, lab: &Namespaces) -> Result<()> {
    let minute = Duration::from_secs(bench.rounds(60) as u64);
    let kubelet = Kubelet::start(lab, bench.exe)?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    // Each side includes its first process, which inherits the counters of the shims that end.
    let init = lab.init_of("n1")?.pid.to_string();
    let ours = || memory::daemons(lab).into_iter().map(|daemon| daemon.pid).chain([init.clone()]).collect();
    let usage = || kubelet.daemons().map(|theirs| (Instant::now(), [usage_of(ours()), usage_of(theirs)]));

    thread::sleep(minute);
    let before = usage()?;
    thread::sleep(2 * minute);
    add_figures(bench, "idle", before, usage()?, [None, None, None, Some(0.1)]);

    let loads = [Load::on_lab(lab)?, Load(Box::new(|method, path, body| kubelet.send(method.as_str(), path, &body)))];
    loads.iter().try_for_each(Load::install)?;
    let run_both = |duration| {
        thread::scope(|scope| {
            let theirs = scope.spawn(|| loads[1].run(duration));
            loads[0].run(duration).and(theirs.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    };
    run_both(minute)?;
    let before = usage()?;
    // Both systems trim their watch history after five minutes.
    run_both(5 * minute)?;
    add_figures(bench, "in use", before, usage()?, [Some(0.08), None, Some(0.2), Some(0.25)]);
    Ok(())
}

/// The [`usage_of`] Trellis and of Kubernetes at one time.
type Usage = (Instant, [[f64; 4]; 2]);

/// Anonymous memory and PSS in megabytes, and the counters whose rates are percent of a core and megabytes an hour.
fn usage_of(pids: Vec<String>) -> [f64; 4] {
    let sum = |of: fn(&str) -> Option<f64>| pids.iter().filter_map(|pid| of(pid)).sum::<f64>();
    let (anonymous, pss) = (sum(|pid| memory::anonymous_of(pid).ok()), sum(|pid| memory::pss_of(pid)));
    [anonymous, pss, sum(memory::cpu_seconds_with_children) * 100.0, sum(idle::bytes_written) * 3600.0 / 1e6]
}

fn add_figures(
    bench: &mut Bench<'_>,
    state: &str,
    (begin, before): Usage,
    (end, after): Usage,
    aims: [Option<f64>; 4],
) {
    let rows = [("anonymous memory", "MB"), ("PSS", "MB"), ("CPU", "% of a core"), ("disk writes an hour", "MB")];
    for (row, (what, unit)) in rows.into_iter().enumerate() {
        let rate = |side: usize| (after[side][row] - before[side][row]) / (end - begin).as_secs_f64();
        let [ours, theirs] = [0, 1].map(|side| vec![if row < 2 { after[side][row] } else { rate(side) }]);
        let aim = aims[row].map_or(Aim::None, Aim::RatioAtMost);
        bench.report.add(Figure::beside(format!("one node {state}, {what}"), unit, ours, PEER, theirs, aim));
    }
}
