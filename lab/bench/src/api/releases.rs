//! Writes compared with earlier releases. Each comparison gets two new clusters, which take turns.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use trellis_proto::api::CreateRequest;

use crate::{
    Bench, Error, Result,
    api::{pods, writes},
    backend::Namespaces,
    cluster::up,
    load, memory,
    programs::Programs,
    progress::Progress,
    report::{Aim, Figure, provenance::are_stripped},
    with_members,
};

const CLIENTS: usize = 64;
const ROUNDS: usize = 9;
const LENGTH: Duration = Duration::from_secs(1);

/// A kind's name, and the request that creates its object with a serial number.
type Kind = (&'static str, fn(u64) -> CreateRequest);

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    if bench.request.old_bin_dirs.is_empty() {
        let how = "pass their directory with --old-bin-dir or TRELLIS_OLD_BIN_DIR";
        return Err(Error::lacking("no programs of an earlier release", how));
    }
    for directory in &bench.request.old_bin_dirs {
        if let Err(error) = compare(bench, directory) {
            bench.report.failed(&format!("earlier-release {}", label(directory)), &error);
        }
    }
    Ok(())
}

fn compare(bench: &mut Bench<'_>, directory: &Path) -> Result<()> {
    let (old_programs, name) = (Programs::within(directory)?, &bench.request.name);
    if are_stripped(&old_programs)? != are_stripped(bench.programs)? {
        let what = format!("only one side is a release build: these programs, or those in {}", directory.display());
        let how = "build both with the same profile; see `scripts/build-released COMMIT PROFILE`";
        return Err(Error::lacking(what, how));
    }
    with_members(bench.exe, bench.programs, &format!("{name}-new"), |new| {
        with_members(bench.exe, &old_programs, &format!("{name}-old"), |old| {
            [new, old].into_iter().try_for_each(|lab| up::bring_up(lab, lab.layout(), &Progress::quiet()))?;
            // Pods come last, because they keep the scheduler busy afterwards.
            measure(bench, [new, old], ("ConfigMap", writes::config_map), &label(directory))?;
            measure(bench, [new, old], ("Pod", pods::idle_pod), &label(directory))
        })
    })
}

fn measure(bench: &mut Bench<'_>, labs: [&Namespaces; 2], (kind, request): Kind, release: &str) -> Result<()> {
    bench.progress.now(&format!("{kind} creates, compared with {release}"));
    let (runtime, serial) = (load::runtime()?, Arc::new(AtomicU64::new(0)));
    let connect = |lab| writes::connections(lab, writes::CONNECTIONS);
    let connections = [connect(labs[0])?, connect(labs[1])?];
    let (mut rates, mut cpu_micros): ([Vec<f64>; 2], [Vec<f64>; 2]) = Default::default();
    for side in (0..bench.rounds(ROUNDS)).flat_map(|round| [round % 2, 1 - round % 2]) {
        let (cpu_before, first) = (memory::cpu_seconds_of_members(labs[side]), serial.load(Ordering::Relaxed));
        let load = runtime.block_on(writes::create_numbered(request, &connections[side], &serial, CLIENTS, LENGTH));
        rates[side].push(load?.per_second);
        let created = serial.load(Ordering::Relaxed) - first;
        cpu_micros[side].push((memory::cpu_seconds_of_members(labs[side]) - cpu_before) * 1e6 / created as f64);
    }
    for (what, unit, [ours, theirs], aim) in
        [("", "/s", rates, Aim::RatioAtLeast(1.0)), (", members' CPU for each", "µs", cpu_micros, Aim::None)]
    {
        let name = format!("{kind} creates on a new cluster, {CLIENTS} clients{what}");
        bench.report.add(Figure::beside(name, unit, ours, release, theirs, aim).paired());
    }
    Ok(())
}

/// Names a release after its directory, because all those before 0.4.0 report the same version.
fn label(directory: &Path) -> String {
    let mut names = directory.iter().rev().filter_map(|name| name.to_str());
    let name = names.find(|name| !["bin", "debug", "optimized", "release", "target", ".", "..", "/"].contains(name));
    name.unwrap_or("the earlier release").to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_release_is_named_after_its_directory() {
        for (directory, name) in [
            ("target/released/9d31ef9/bin/", "9d31ef9"),
            ("../v3/target/release", "v3"),
            ("/bin", "the earlier release"),
        ] {
            assert_eq!(super::label(directory.as_ref()), name);
        }
    }
}
