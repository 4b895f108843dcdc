//! PostgreSQL with one replica on a network disk, under seeded faults of its node.
//!
//! The client runs on the server's own node. During a partition it therefore keeps committing to the old server, until
//! the detach stops that.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    process::Command,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use trellis_lab_core::{
    backend::{
        Backend,
        network_disks::{controller, images::Images},
    },
    node::NODE_PATH,
};

use super::{disks, skip_without_loop_devices, wait_for_move};
use crate::{
    cluster::{self, Cluster, LIMIT, Pod},
    harness::Outcome,
    images,
    own_lab::{OwnLab, until},
    postgres::{self, sql},
};

const ROUNDS: usize = 50;
/// `TRELLIS_TEST_SEED` chooses another.
const SEED: u64 = 1;
const APP: &str = "postgres";
const UUID_LENGTH: usize = 36;
/// From before a node is found dead until after its disk has moved.
const FAILOVER_MILLIS: std::ops::Range<u64> = 0..3500;

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    Partition,
    Freeze,
}

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    LeaderChange,
    AttacherRestart { down: Duration },
}

#[derive(Clone, Copy, Debug)]
struct Round {
    fault: Fault,
    /// `None` if the fault lasts until the Pod runs on another node.
    duration: Option<Duration>,
    /// With its delay after the fault.
    disturbance: Option<(Duration, Disturbance)>,
}

impl Round {
    fn random(random: &mut StdRng) -> Self {
        let fault = [Fault::PowerCut, Fault::Partition, Fault::Freeze][random.random_range(0..3)];
        let short = Duration::from_millis(random.random_range(FAILOVER_MILLIS));
        let delay = Duration::from_millis(random.random_range(FAILOVER_MILLIS));
        let down = Duration::from_millis(random.random_range(0..1500));
        let disturbance = match random.random_range(0..4) {
            0 => Some((delay, Disturbance::LeaderChange)),
            1 => Some((delay, Disturbance::AttacherRestart { down })),
            _ => None,
        };
        Self { fault, duration: random.random_ratio(1, 4).then_some(short), disturbance }
    }
}

/// Acknowledged commits that the database no longer has.
#[derive(Debug)]
struct Loss {
    round: usize,
    commits: usize,
}

pub fn durable(_: &mut Cluster) -> Outcome {
    let database = match Database::start("diskpg") {
        Ok(database) => database,
        Err(skipped) => return skipped,
    };
    if let Err(Loss { round, commits }) = database.run_faults() {
        panic!("{commits} acknowledged commits are lost after round {round}");
    }
    database.assert_clean_file_system();
    Outcome::Passed
}

/// Shows that [`durable`] can fail.
pub fn without_fsync(_: &mut Cluster) -> Outcome {
    let database = match Database::start("diskpgoff") {
        Ok(database) => database,
        Err(skipped) => return skipped,
    };
    sql(&database.lab, "alter system set fsync = off");
    sql(&database.lab, "select pg_reload_conf()");
    let Loss { round, commits } = database.run_faults().expect_err("no commit was lost");
    eprintln!("  {commits} acknowledged commits are lost after round {round}, as expected");
    Outcome::Passed
}

struct Database {
    lab: OwnLab,
    /// This machine's, which every node has.
    psql: PathBuf,
}

impl Database {
    fn start(suffix: &str) -> Result<Self, Outcome> {
        if let Some(skipped) = skip_without_loop_devices() {
            return Err(skipped);
        }
        let lab = OwnLab::up(suffix, "control_planes = 3\nworkers = 1\nstorage = \"network\"");
        postgres::import_image(&lab).map_err(Outcome::Skipped)?;
        lab.restore_settings().unwrap();
        postgres::deploy(&lab);
        sql(&lab, "create table if not exists commits (id uuid primary key)");
        sql(&lab, "checkpoint");
        Ok(Self { lab, psql: images::installed_postgres().unwrap().join("bin/psql") })
    }

    fn run_faults(&self) -> Result<(), Loss> {
        let lab = &self.lab;
        let seed = std::env::var("TRELLIS_TEST_SEED").map_or(SEED, |seed| seed.parse().unwrap());
        let mut random = StdRng::seed_from_u64(seed);
        let mut acknowledged = BTreeSet::new();
        let mut moves = 0;
        for number in 1..=ROUNDS {
            let round = Round::random(&mut random);
            let pod = lab.wait_settled(&format!("app={APP}"), 1).remove(0);
            eprintln!("  seed {seed}, round {number}, on {}: {round:?}", pod.node);
            let client = self.start_client(&pod);
            self.inject(round, &pod.node);
            let commits = self.stop_client(client);
            assert!(!commits.is_empty(), "the client has committed nothing");
            acknowledged.extend(commits);

            let rows = sql(lab, "select id from commits");
            let found: BTreeSet<&str> = rows.lines().collect();
            let lost = acknowledged.iter().filter(|id| !found.contains(id.as_str())).count();
            if lost > 0 {
                return Err(Loss { round: number, commits: lost });
            }
            moves += usize::from(lab.wait_settled(&format!("app={APP}"), 1)[0].node != pod.node);
        }
        eprintln!("  {} acknowledged commits, {ROUNDS} faults, {moves} moves", acknowledged.len());
        Ok(())
    }

    /// Returns once it has committed. psql prints a row's ID only after the commit, and exits at the first error.
    fn start_client(&self, pod: &Pod) -> JoinHandle<String> {
        let count = || sql(&self.lab, "select count(*) from commits").parse::<usize>().unwrap();
        let before = count();
        let server = format!(
            "host={} user=postgres password=change-me application_name=load keepalives_idle=2 tcp_user_timeout=10000",
            pod.address
        );
        let script = r#"printf '%s\n' 'insert into commits values (gen_random_uuid()) returning id \watch 0.005' |
            "$0" -XqAt "$1""#;
        let mut command = self.lab.command(&format!("exec {} -- sh -c", pod.node));
        command.arg(script).arg(&self.psql).arg(server);
        let client = thread::spawn(move || cluster::run(&mut command, LIMIT * 5).stdout);
        until("the client's commits", || if count() > before + 20 { Ok(()) } else { Err("too few".to_owned()) });
        client
    }

    /// Returns the IDs that it was acknowledged.
    fn stop_client(&self, client: JoinHandle<String>) -> Vec<String> {
        until("the client to exit", || {
            sql(&self.lab, "select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'load'");
            if client.is_finished() { Ok(()) } else { Err("it runs".to_owned()) }
        });
        client.join().unwrap().lines().filter(|line| line.len() == UUID_LENGTH).map(str::to_owned).collect()
    }

    /// Returns when the fault is undone, and all nodes are Ready.
    fn inject(&self, round: Round, node: &str) {
        let lab = &self.lab;
        let start = Instant::now();
        match round.fault {
            Fault::PowerCut => lab.lab.kill(node).unwrap(),
            Fault::Partition => lab.lab.partition(&[vec![node.to_owned()]]).unwrap(),
            Fault::Freeze => lab.lab.pause(node).unwrap(),
        }
        thread::scope(|scope| {
            if let Some((delay, disturbance)) = round.disturbance {
                scope.spawn(move || {
                    thread::sleep(delay);
                    self.disturb(disturbance);
                });
            }
            match round.duration {
                Some(duration) => thread::sleep(duration),
                None => eprintln!("    Ready on {} after {:.1?}", wait_for_move(lab, APP, node), start.elapsed()),
            }
            match round.fault {
                Fault::PowerCut => lab.start(node),
                Fault::Partition => lab.lab.heal().unwrap(),
                Fault::Freeze => lab.lab.resume(node).unwrap(),
            }
        });
        lab.wait_all_nodes_ready();
    }

    fn disturb(&self, disturbance: Disturbance) {
        match disturbance {
            Disturbance::LeaderChange => until("a change of leader", || {
                let ran = self.lab.trellis(&["cluster", "transfer-leader"]);
                if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
            }),
            Disturbance::AttacherRestart { down } => {
                controller::stop(self.lab.lab.layout()).unwrap();
                thread::sleep(down);
                controller::start(&self.lab.lab).unwrap();
            }
        }
    }

    fn assert_clean_file_system(&self) {
        self.lab.trellis(&["scale", "statefulset", APP, "--replicas=0"]).ok();
        let disk = until("the detach", || match disks(&self.lab).remove(0) {
            disk if disk.node.is_none() => Ok(disk),
            disk => Err(format!("{disk:?}")),
        });
        let image = Images::of(self.lab.lab.layout()).path(&disk.name).unwrap();
        let report = cluster::run(Command::new("e2fsck").env("PATH", NODE_PATH).arg("-fn").arg(image), LIMIT).ok();
        eprint!("{report}");
        // It exits with 0 after some questions.
        assert!(!report.contains("? no"), "{report}");
    }
}
