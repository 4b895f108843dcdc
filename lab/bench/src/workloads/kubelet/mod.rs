//! Pod starts on one node, compared with a kubelet and containerd. Both get the same Pods, in turn.

mod node;

use std::{thread, time::Duration};

use serde_json::{Value, json};

pub(crate) use self::node::{Kubelet, PEER};
use crate::{
    Bench, Result,
    api::pods,
    backend::Namespaces,
    cluster::Api,
    memory,
    report::{Aim, Figure},
    workload,
    workloads::starts::Client,
};

const SINGLES: usize = 20;
const AT_ONCE: usize = 50;
const AT_ONCE_ROUNDS: usize = 3;
/// The kubelet lists its containers once in this period, and a start ends with such a list.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// After a start, both sides write Events and statuses.
const AFTERMATH: Duration = Duration::from_secs(6);

/// The samples of Trellis and of the kubelet.
#[derive(Default)]
struct Samples {
    ours: Vec<f64>,
    theirs: Vec<f64>,
}

impl Samples {
    fn figure(self, name: impl Into<String>, unit: &'static str, aim: Aim) -> Figure {
        Figure::beside(name, unit, self.ours, PEER, self.theirs, aim)
    }
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let (name, exe, programs) = (&bench.request.name, bench.exe, bench.programs);
    memory::with_new_cluster(name, exe, programs, (1, 0), |lab| compare(bench, lab))
}

fn compare(bench: &mut Bench<'_>, lab: &Namespaces) -> Result<()> {
    bench.progress.now("starting the kubelet");
    let kubelet = Kubelet::start(lab, bench.exe)?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    let (api, mut client) = (Api::open(&lab.layout().contexts())?, Client::open(lab)?);
    thread::sleep(memory::SETTLE);

    // The first start reads the programs and the image from disk.
    client.start_pods(&named("first", 1))?;
    kubelet.start_pods(&named("first", 1))?;
    let (mut singles, rounds) = (Samples::default(), bench.rounds(SINGLES));
    for round in 0..rounds {
        bench.progress.now(&format!("one Pod on each side, round {} of {rounds}", round + 1));
        // Without this, every start would begin right after a list and wait a whole period for the next.
        let pause = RELIST_PERIOD.mul_f64((round as f64 + 0.5) / rounds as f64);
        let pod = named(&format!("single{round}"), 1);
        thread::sleep(pause / 2);
        singles.ours.push(client.start_pods(&pod)? * 1e3);
        thread::sleep(pause / 2);
        singles.theirs.push(kubelet.start_pods(&pod)? * 1e3);
    }
    bench.report.add(singles.figure("Pod create to Running", "ms", Aim::RatioAtMost(1.0 / 20.0)));
    pods::stop_all(lab, &api)?;
    kubelet.remove_pods()?;

    let (mut bursts, rounds) = (Samples::default(), bench.rounds(AT_ONCE_ROUNDS));
    for round in 0..rounds {
        bench.progress.now(&format!("{AT_ONCE} Pods on each side, round {} of {rounds}", round + 1));
        let burst = named(&format!("burst{round}"), AT_ONCE);
        bursts.ours.push(client.start_pods(&burst)?);
        thread::sleep(AFTERMATH);
        pods::stop_all(lab, &api)?;

        bursts.theirs.push(kubelet.start_pods(&burst)?);
        thread::sleep(AFTERMATH);
        kubelet.remove_pods()?;
    }
    bench.report.add(bursts.figure(format!("{AT_ONCE} Pods at once, all Running"), "s", Aim::RatioAtMost(1.0 / 8.0)));
    Ok(())
}

fn named(prefix: &str, count: usize) -> Vec<Value> {
    (0..count).map(|number| pods::pod(&format!("{prefix}-{number}"), &json!({}))).collect()
}
