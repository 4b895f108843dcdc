//! How many writes a second Redis acknowledges to the clients of a data check, in a real chaos test.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Stdio},
};

use serde::Deserialize;

use crate::{
    Bench, Error, Result,
    report::{Aim, Figure},
    workload::image::{self, Entry, Image},
};

const REDIS: &str = "/usr/bin/redis-server";
const IMAGE: &str = "trellis.local/bench/redis:1";
const ROUNDS: usize = 3;

const MANIFEST: &str = "
{apiVersion: v1, kind: Service, metadata: {name: bench-redis}, spec: {selector: {app: bench-redis}, ports: [{port: 6379}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: bench-redis, labels: {app: bench-redis}},
 spec: {containers: [{name: redis, image: 'IMAGE', args: [--save, '', --protected-mode, 'no']}]}}
";

/// Each round is a fault that hardly disturbs the clients.
const SCENARIO: &str = "
manifests = ['redis.yaml']
images = ['redis.tar']
data = [{ preset = 'redis', service = 'bench-redis', clients = 4, rate = 100000 }]
fault = [{ kind = 'loss', node = 'n1', percent = 0.01, duration = '5s', count = ROUNDS }]
expect = { cluster_checks = false }
";

/// The fields of `report.json` that are needed.
#[derive(Deserialize)]
struct Report {
    faults: Vec<Fault>,
    data: [Data; 1],
}

#[derive(Deserialize)]
struct Fault {
    start: f64,
    end: f64,
}

#[derive(Deserialize)]
struct Data {
    evidence: Evidence,
}

#[derive(Deserialize)]
struct Evidence {
    faults: Vec<Acknowledged>,
}

#[derive(Deserialize)]
struct Acknowledged {
    during: f64,
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let directory = bench.lab.layout().root.join("data-clients");
    let failed = || Error::io(directory.display().to_string());
    fs::create_dir_all(&directory).map_err(failed())?;
    image::write(&redis_image()?, &directory.join("redis.tar"))?;
    fs::write(directory.join("redis.yaml"), MANIFEST.replace("IMAGE", IMAGE)).map_err(failed())?;
    let scenario = SCENARIO.replace("ROUNDS", &bench.rounds(ROUNDS).to_string());
    fs::write(directory.join("writes.toml"), scenario).map_err(failed())?;

    // A process of its own, because a chaos test takes over the signals.
    let mut test = Command::new(bench.exe);
    test.args(["--name", &bench.request.name, "chaos", "run", "writes.toml", "--report", "report"]);
    output_of(test.current_dir(&directory), "the chaos test")?;
    let report = fs::read(directory.join("report/report.json")).map_err(failed())?;
    let Report { faults, data: [data] } =
        serde_json::from_slice(&report).map_err(|error| Error::format("report.json", error))?;
    let rates =
        faults.iter().zip(data.evidence.faults).map(|(fault, writes)| writes.during / (fault.end - fault.start));
    bench.report.add(Figure::limit(
        "data check, acknowledged writes to Redis",
        "/s",
        rates.collect(),
        Aim::AtLeast(2000.0),
    ));
    Ok(())
}

/// This machine's Redis, with its libraries.
fn redis_image() -> Result<Image> {
    if !Path::new(REDIS).exists() {
        return Err(Error::lacking(format!("{REDIS} is missing"), "apt-get install redis-server"));
    }
    let linked = output_of(Command::new("ldd").arg(REDIS), "ldd")?;
    let files: BTreeSet<&str> = linked.split_whitespace().chain([REDIS]).filter(|word| word.starts_with('/')).collect();
    Ok(Image {
        name: IMAGE.to_owned(),
        layers: vec![files.iter().map(|file| Entry::program(&file[1..], Path::new(file))).collect()],
        entrypoint: vec![REDIS.to_owned()],
        user: String::new(),
        env: Vec::new(),
    })
}

fn output_of(command: &mut Command, what: &str) -> Result<String> {
    crate::stdout_of(what, command.stdin(Stdio::null()).output())
}
