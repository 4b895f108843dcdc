//! Idle memory and the replacement of a dead worker's workload, compared with Nomad on the same five lab nodes.

mod cluster;

use std::time::Instant;

use self::cluster::{Heartbeats, Nomad};
use crate::{
    Bench, Error, Result,
    backend::{Backend, Namespaces},
    failover, find_peer, memory,
    report::{Aim, Figure},
    topology::Topology,
    workload,
};

/// A round takes most of a minute at Nomad's defaults.
const MAX_ROUNDS: usize = 5;

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let program = find_peer("nomad", "1.11", "TRELLIS_NOMAD")?;
    let program = program.canonicalize().map_err(Error::io(program.display().to_string()))?;
    failover::disable_flap_backoff(bench)?;
    workload::provide(bench.lab.layout(), bench.lab.bin_dir())?;
    let our_memory = memory::of_new_cluster(bench, 3, 2)?.total();
    for heartbeats in [Heartbeats::Default, Heartbeats::Tuned] {
        let topology = Topology::simple(&format!("{}-nomad", bench.request.name), 3, 2)?;
        // This lab is offline: its nodes have no route beyond their own subnet.
        let lab = Namespaces::new(topology, program.with_file_name(""), bench.exe.to_owned())?;
        lab.create()?;
        bench.progress.now("starting Nomad");
        let measured = Nomad::start(&lab, &program, heartbeats).and_then(|nomad| {
            let peer = format!("Nomad {}, {}", nomad.version()?, heartbeats.name());
            if heartbeats == Heartbeats::Default {
                let name = "PSS of all daemons of 5 idle nodes";
                bench.report.add(Figure::beside(name, "MB", vec![our_memory], &peer, vec![nomad.memory()?], Aim::None));
            }
            compare_failover(bench, &lab, &nomad, &peer)
        });
        lab.destroy().and(measured)?;
    }
    Ok(())
}

fn compare_failover(bench: &mut Bench<'_>, lab: &Namespaces, nomad: &Nomad<'_>, peer: &str) -> Result<()> {
    nomad.submit_job()?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let rounds = bench.rounds(MAX_ROUNDS).min(bench.request.failovers);
    for round in 0..rounds {
        bench.progress.now(&format!("{peer}: worker killed, {} of {rounds}", round + 1));
        let worker = failover::other(bench, &failover::leader_of(bench.api)?)?;
        ours.push(failover::replacement_seconds(bench, &worker)?);

        let victim = nomad.wait_for_task(None)?;
        let begin = Instant::now();
        lab.kill(&victim)?;
        nomad.wait_for_task(Some(&victim))?;
        theirs.push(begin.elapsed().as_secs_f64());
        nomad.start_node(lab.topology().node(&victim)?)?;
        nomad.wait_until_stable()?;
    }
    bench.report.add(Figure::beside("worker killed to replacement running", "s", ours, peer, theirs, Aim::None));
    Ok(())
}
