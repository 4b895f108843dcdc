//! How long PostgreSQL with one replica on a network disk takes no commits after its node has lost power.

use std::{
    fs,
    net::{Ipv4Addr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_lab_core::backend::network_disks;
use trellis_model::Resource;

use super::clients;
use crate::{
    Bench, Error, Result,
    backend::{Backend, DEFAULT_DISK_BYTES, Namespaces},
    cluster::{Api, api::condition, contexts, up},
    failover,
    layout::Layout,
    netns,
    network::services,
    progress::Progress,
    stdout_of,
    topology::{Storage, Topology},
    wait,
    workload::{self, web},
};

const NAME: &str = "postgres";
const PORT: u16 = 5432;
/// A member, and so never the database's node.
const CLIENT_NODE: &str = "n1";
const TARGET_SECONDS: f64 = 5.0;
const LIMIT: Duration = Duration::from_secs(120);
/// A SYN to the dead node gets no answer, and psql itself would wait for at least 2 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// Committed before each power cut, so that the recovery has a log to replay.
const ROWS_PER_ROUND: usize = 1000;

/// `$0` is the directory of PostgreSQL's programs.
const START: &str = r#"set -e
if [ ! -s /data/db/PG_VERSION ]; then
    "$0/initdb" -D /data/db -U postgres --no-locale --auth=trust
    echo 'host all all all trust' >>/data/db/pg_hba.conf
    busybox sync /data/db/pg_hba.conf
fi
exec "$0/postgres" -D /data/db -k /tmp -c 'listen_addresses=*'
"#;

/// It has a lab of its own, so that the other groups do not run with the driver.
pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let programs = postgres_programs()?;
    let name = format!("{}-disks", bench.request.name);
    let topology = Topology { storage: Storage::Network, ..Topology::simple(&name, 3, 2)? };
    let lab = Namespaces::new(topology, bench.programs.bin_dir(&Layout::of(&name)), bench.exe.to_owned())?;
    lab.create()?;
    let measured = bring_up(bench, &lab).and_then(|api| {
        let mut own = Bench { lab: &lab, api: &api, report: &mut *bench.report, ..*bench };
        measure(&mut own, &programs)
    });
    lab.destroy().and(contexts::remove_from_users(&name)).and(measured)
}

/// Debian's newest.
fn postgres_programs() -> Result<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed = versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("postgres").exists());
    installed.max().ok_or_else(|| Error::lacking("no PostgreSQL on this machine", "apt-get install postgresql"))
}

fn bring_up(bench: &Bench<'_>, lab: &Namespaces) -> Result<Api> {
    lab.add_disks(DEFAULT_DISK_BYTES)?;
    bench.programs.gather(lab.bin_dir())?;
    up::bring_up(lab, lab.layout(), &Progress::quiet())?;
    network_disks::apply(lab, &Progress::quiet())?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    let api = Api::open(&lab.layout().contexts())?;
    for member in lab.topology().control_planes() {
        api.patch("Node", "", &member.name, &json!({"spec": {"unschedulable": true}}))?;
    }
    Ok(api)
}

fn measure(bench: &mut Bench<'_>, programs: &Path) -> Result<()> {
    failover::disable_flap_backoff(bench)?;
    bench.api.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": NAME},
        "spec": {"selector": {"app": NAME}, "ports": [{"port": PORT}]}}))?;
    bench.api.apply(&stateful_set(programs))?;
    let all_services = bench.api.objects(Resource::Service, "default");
    let service = services::cluster_ip(&bench.api.wait(all_services.get_opt(NAME))?.unwrap_or_default())?;
    let client = Client { psql: programs.join("psql"), node_pid: bench.lab.init_of(CLIENT_NODE)?.pid, service };
    client.commit("create table if not exists ledger (id int primary key)")?;

    let rounds = bench.request.failovers;
    let mut seconds = Vec::new();
    for round in 1..=rounds {
        bench.progress.now(&format!("database's node killed, {round} of {rounds}"));
        let rows = round * ROWS_PER_ROUND;
        client.commit(&format!("insert into ledger select generate_series(1, {rows}) on conflict do nothing"))?;
        let victim = ready_node(bench.api)?;
        let start = Instant::now();
        bench.lab.kill(&victim)?;
        client.commit(&format!("insert into ledger values (-{round}) on conflict do nothing"))?;
        seconds.push(start.elapsed().as_secs_f64());
        let found = client.commit("select count(*) from ledger where id > 0")?;
        if found.trim() != rows.to_string() {
            return Err(Error::format("the database", format!("it has {} of {rows} committed rows", found.trim())));
        }
        failover::revive(bench, &victim)?;
    }
    failover::add(bench, "database's node killed to next commit", &seconds, TARGET_SECONDS);
    Ok(())
}

fn ready_node(api: &Api) -> Result<String> {
    wait::until("the database to be Ready", LIMIT, || {
        let pods = api.objects(Resource::Pod, "default");
        let pod = api.wait(pods.get_opt(&format!("{NAME}-0"))).map_err(|error| error.to_string())?;
        let pod = pod.unwrap_or_default();
        match (condition(&pod, "Ready"), pod["spec"]["nodeName"].as_str()) {
            (Some("True"), Some(node)) => Ok(node.to_owned()),
            _ => Err(pod["status"].to_string()),
        }
    })
}

fn stateful_set(programs: &Path) -> Value {
    let (volumes, mut mounts) = clients::host_directories();
    mounts.push(json!({"name": "data", "mountPath": "/data"}));
    let is_ready = json!([programs.join("pg_isready"), "-h", "127.0.0.1"]);
    let container = json!({
        "name": NAME, "image": web::IMAGE, "command": ["sh", "-c", START, programs], "volumeMounts": mounts,
        "readinessProbe": {"exec": {"command": is_ready}, "periodSeconds": 1},
    });
    let claim = json!({"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": NAME}, "spec": {
        "selector": {"matchLabels": {"app": NAME}}, "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": {"app": NAME}}, "spec": {"containers": [container], "volumes": volumes}}}})
}

/// psql in a node's network namespace.
#[derive(Clone)]
struct Client {
    psql: PathBuf,
    node_pid: i32,
    service: Ipv4Addr,
}

impl Client {
    /// Repeats the statement until it is committed, and returns its result.
    fn commit(&self, statement: &str) -> Result<String> {
        let client = self.clone();
        let statement = statement.to_owned();
        netns::inside(self.node_pid, move || {
            wait::until("a commit", LIMIT, || client.attempt(&statement).map_err(|error| error.to_string()))
        })
    }

    fn attempt(&self, statement: &str) -> Result<String> {
        TcpStream::connect_timeout(&(self.service, PORT).into(), CONNECT_TIMEOUT).map_err(Error::io("connect"))?;
        let server = format!("host={} user=postgres connect_timeout=2", self.service);
        let mut psql = Command::new(&self.psql);
        psql.args(["-XqAt", "-c", statement, &server]).env_clear().stdin(Stdio::null());
        stdout_of("psql", psql.output())
    }
}
