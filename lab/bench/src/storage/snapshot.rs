//! Saving and restoring a snapshot of the demo lab: five nodes with disks, and the web application behind its Service.

use std::time::{Duration, Instant};

use trellis_model::Resource;

use crate::{
    Bench, Error, Result,
    backend::{Backend, DEFAULT_DISK_BYTES, Namespaces},
    cluster::{Api, contexts, up},
    layout::Layout,
    lifecycle::snapshot::{self, IfExists},
    progress::Progress,
    report::{Aim, Figure},
    topology::Topology,
    wait,
    workload::{self, web},
};

const NAME: &str = "web";
const ROUNDS: usize = 6;
const TARGET_SECONDS: f64 = 3.0;
const LIMIT: Duration = Duration::from_secs(60);
const REQUEST_LIMIT: Duration = Duration::from_millis(200);

/// It has a lab of its own, because the other groups leave objects and data behind.
pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let name = format!("{}-demo", bench.request.name);
    let bin_dir = bench.programs.bin_dir(&Layout::of(&name));
    let lab = Namespaces::new(Topology::simple(&name, 3, 2)?, bin_dir, bench.exe.to_owned())?;
    lab.create()?;
    let measured = deploy(bench, &lab).and_then(|()| measure(bench, &lab));
    lab.destroy().and(contexts::remove_from_users(&name)).and(measured)
}

fn deploy(bench: &Bench<'_>, lab: &Namespaces) -> Result<()> {
    lab.add_disks(DEFAULT_DISK_BYTES)?;
    bench.programs.gather(lab.bin_dir())?;
    up::bring_up(lab, lab.layout(), &Progress::quiet())?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    let api = Api::open(&lab.layout().contexts())?;
    api.apply(&web::service(NAME))?;
    api.apply(&web::deployment(NAME, 3))?;
    wait::until("three Ready replicas", LIMIT, || {
        let deployments = api.objects(Resource::Deployment, "default");
        let deployment = api.wait(deployments.get_opt(NAME)).map_err(|error| error.to_string())?;
        let status = &deployment.unwrap_or_default()["status"];
        if status["readyReplicas"] == 3 { Ok(()) } else { Err(status.to_string()) }
    })
}

fn measure(bench: &mut Bench<'_>, lab: &Namespaces) -> Result<()> {
    let (mut saves, mut restores, mut answers) = (Vec::new(), Vec::new(), Vec::new());
    let rounds = bench.rounds(ROUNDS);
    for round in 1..=rounds {
        bench.progress.now(&format!("snapshot, round {round} of {rounds}"));
        let start = Instant::now();
        snapshot::save(lab, NAME, IfExists::Replace, &Progress::quiet())?;
        saves.push(start.elapsed().as_secs_f64());

        let start = Instant::now();
        snapshot::restore(lab, NAME, &Progress::quiet())?;
        restores.push(start.elapsed().as_secs_f64());
        wait_for_service(lab)?;
        answers.push(start.elapsed().as_secs_f64());
    }
    let target = Aim::AtMost(TARGET_SECONDS);
    bench.report.add(Figure::limit("snapshot save of the demo lab", "s", saves, target));
    bench.report.add(Figure::limit("snapshot restore of the demo lab, Pods running", "s", restores, target));
    bench.report.add(Figure::plain("snapshot restore of the demo lab, Service answers", "s", answers));
    Ok(())
}

fn wait_for_service(lab: &Namespaces) -> Result<()> {
    let api = Api::open(&lab.layout().contexts())?;
    let service = api.wait(api.objects(Resource::Service, "default").get_opt(NAME))?.unwrap_or_default();
    let ip = service["spec"]["clusterIP"].as_str().and_then(|ip| ip.parse::<std::net::IpAddr>().ok());
    let ip = ip.ok_or_else(|| Error::Format { what: format!("Service {NAME}"), why: "no ClusterIP".to_owned() })?;
    wait::until("the Service to answer", LIMIT, || {
        let answer = lab.http_get("n1", (ip, web::SERVICE_PORT).into(), "/", REQUEST_LIMIT);
        answer.map(drop).map_err(|error| error.to_string())
    })
}
