//! What all daemons of a one-node cluster cost, idle and in use. Trellis and Kubernetes run at the same time.

mod load;
mod writes;

use std::{
    thread,
    time::{Duration, Instant},
};

use trellis_lab_core::disk::DEFAULT_DISK_BYTES;

pub use self::load::Load;
use self::writes::{Disks, Rates, Sample};
use crate::{
    Aim, Bench, Error, Figure, Result, backend::Namespaces, memory, peer, workload, workloads::kubelet::Kubelet,
};

const PEER: &str = "Kubernetes";

pub(super) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let (name, exe, programs) = (&bench.request.name, bench.exe, bench.programs);
    let add_disk = |lab: &Namespaces| lab.add_disks(DEFAULT_DISK_BYTES);
    memory::with_prepared_cluster(name, exe, programs, (1, 0), add_disk, |lab| compare(bench, lab))
}

fn compare(bench: &mut Bench<'_>, lab: &Namespaces) -> Result<()> {
    let warm_up = Duration::from_secs(bench.rounds(60) as u64);
    let disks = Disks([lab.layout().node("n1").path("data"), peer::create_disk(lab)?]);
    let kubelet = Kubelet::start_in(lab, bench.exe, &disks.0[1])?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    let loads = [Load::on_lab(lab)?, Load(Box::new(|method, path, body| kubelet.send(method.as_str(), path, &body)))];
    // Each side includes its first process, which inherits the counters of the shims that end.
    let init = lab.init_of("n1")?.pid.to_string();
    let ours = || memory::daemons(lab).into_iter().map(|daemon| daemon.pid).chain([init.clone()]).collect();
    let usage = || kubelet.daemons().map(|theirs| (Instant::now(), [usage_of(ours()), usage_of(theirs)]));
    let written = || Sample::take(lab, &kubelet, &disks, &loads[0]);
    let mut measure = |state, aims, minutes, phase: &dyn Fn(Duration) -> Result<()>| {
        disks.with_writeback(|| phase(warm_up))?;
        let written_before = written()?;
        let before = usage()?;
        // Whole minutes, so that the CronJobs' share does not depend on when the window begins.
        let window = Duration::from_mins(bench.rounds(minutes) as u64);
        disks.with_writeback(|| phase(window))?;
        add_figures(bench, state, before, usage()?, aims);
        let rates = Rates::between(&written_before, &written()?);
        bench.report.add(rates.total(state, Aim::RatioAtMost(aims.disk)));
        Ok::<_, Error>(rates)
    };

    let idle = |duration| {
        thread::sleep(duration);
        Ok(())
    };
    measure("idle", Aims { memory: None, cpu: None, disk: 0.1 }, 2, &idle)?;

    loads.iter().try_for_each(Load::install)?;
    let run_both = |duration| {
        thread::scope(|scope| {
            let theirs = scope.spawn(|| loads[1].run(duration));
            loads[0].run(duration).and(theirs.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    };
    // The CronJobs run at the full minute, and the window must not begin or end among their Pods.
    let second = (jiff::Timestamp::now().as_second().unsigned_abs() + warm_up.as_secs()) % 60;
    run_both(Duration::from_secs((90 - second) % 60))?;
    // Both systems trim their watch history after five minutes.
    let rates = measure("in use", Aims { memory: Some(0.08), cpu: Some(0.15), disk: 0.25 }, 5, &run_both)?;
    rates.details().into_iter().for_each(|figure| bench.report.add(figure));
    Ok(())
}

/// The highest ratios to Kubernetes that meet the targets.
#[derive(Clone, Copy)]
struct Aims {
    memory: Option<f64>,
    cpu: Option<f64>,
    disk: f64,
}

/// The [`usage_of`] Trellis and of Kubernetes at one time.
type Usage = (Instant, [[f64; 3]; 2]);

/// Anonymous memory and PSS in megabytes, and the counter whose rate is percent of a core.
fn usage_of(pids: Vec<String>) -> [f64; 3] {
    let sum = |of: fn(&str) -> Option<f64>| pids.iter().filter_map(|pid| of(pid)).sum::<f64>();
    let (anonymous, pss) = (sum(|pid| memory::anonymous_of(pid).ok()), sum(|pid| memory::pss_of(pid)));
    [anonymous, pss, sum(memory::cpu_seconds_with_children) * 100.0]
}

fn add_figures(bench: &mut Bench<'_>, state: &str, (begin, before): Usage, (end, after): Usage, aims: Aims) {
    let rows = [("anonymous memory", "MB", aims.memory), ("PSS", "MB", None), ("CPU", "% of a core", aims.cpu)];
    for (row, (what, unit, aim)) in rows.into_iter().enumerate() {
        let rate = |side: usize| (after[side][row] - before[side][row]) / (end - begin).as_secs_f64();
        let [ours, theirs] = [0, 1].map(|side| vec![if row < 2 { after[side][row] } else { rate(side) }]);
        let aim = aim.map_or(Aim::None, Aim::RatioAtMost);
        bench.report.add(Figure::beside(format!("one node {state}, {what}"), unit, ours, PEER, theirs, aim));
    }
}
