//! The PostgreSQL example under write load, and a check that it has kept every committed row.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use trellis_lab_core::base::wait;

use crate::cluster::{Cluster, LIMIT, run};
use crate::images;

pub const POD: &str = "postgres-0";
pub const CLAIM: &str = "data-postgres-0";
const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/postgres/database.yaml");
const PSQL: [&str; 7] = ["exec", POD, "--", "psql", "-U", "postgres", "-qAt"];
/// Each is a transaction of its own.
const ROWS_PER_CALL: u64 = 50;

/// Imports the image to every node. The error is the reason to skip the scenario.
pub fn import_image(cluster: &Cluster) -> Result<(), String> {
    let installed =
        images::installed_postgres().ok_or("PostgreSQL is not installed (make test installs it where it may)")?;
    images::import(cluster, &[images::postgres("postgres:17", &installed)]);
    Ok(())
}

/// Starts the database, with the table that [`Load`] writes to.
pub fn deploy(cluster: &Cluster) {
    cluster.trellis(&["apply", "-f", MANIFEST]).ok();
    sql(cluster, "create table if not exists ledger (id bigint primary key, digest text not null)");
    // The image runs initdb without fsync.
    cluster.trellis(&["exec", POD, "--", "sync", "-f", "/var/lib/postgresql/data"]).ok();
}

pub fn remove(cluster: &Cluster) {
    cluster.trellis(&["delete", "-f", MANIFEST]).ok();
    cluster.trellis(&["delete", "pvc", CLAIM]).ok();
}

/// Retries until the server answers.
pub fn sql(cluster: &Cluster, statement: &str) -> String {
    let answer = wait::until(statement, LIMIT * 2, || {
        let ran = cluster.trellis(&[&PSQL[..], &["-c", statement]].concat());
        if ran.code == 0 { Ok(ran.stdout.trim().to_owned()) } else { Err(ran.stderr) }
    });
    answer.unwrap_or_else(|e| panic!("{e}\n{:?}", cluster.trellis(&["logs", POD])))
}

#[track_caller]
pub fn assert_has_rows(cluster: &Cluster, committed: &BTreeSet<u64>) {
    assert!(!committed.is_empty(), "no write was acknowledged");
    let rows = sql(cluster, "select id from ledger where digest = md5(id::text)");
    let found: BTreeSet<u64> = rows.lines().map(|id| id.parse().unwrap()).collect();
    let lost: Vec<_> = committed.difference(&found).collect();
    assert!(lost.is_empty(), "{} of {} committed rows are lost: {lost:?}", lost.len(), committed.len());
}

/// A client that keeps inserting rows until it is dropped.
pub struct Load {
    committed: Arc<Mutex<BTreeSet<u64>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    pub fn start(cluster: &Cluster) -> Self {
        let template = cluster.trellis_command(&PSQL);
        let (committed, stop) = (Arc::<Mutex<BTreeSet<u64>>>::default(), Arc::<AtomicBool>::default());
        let (acknowledged, stopped) = (Arc::clone(&committed), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            for first in (0..).step_by(ROWS_PER_CALL as usize).take_while(|_| !stopped.load(Ordering::Relaxed)) {
                let ids = insert(&template, first);
                if ids.is_empty() {
                    std::thread::sleep(Duration::from_millis(200));
                }
                acknowledged.lock().unwrap().extend(ids);
            }
        });
        Self { committed, stop, thread: Some(thread) }
    }

    /// The ids of the rows whose commit the server has acknowledged so far.
    pub fn committed(&self) -> BTreeSet<u64> {
        self.committed.lock().unwrap().clone()
    }

    /// Waits until more rows are acknowledged than at the time of the call.
    pub fn wait_for_progress(&self) {
        let before = self.committed().len();
        wait::until_true("PostgreSQL to commit more rows", LIMIT * 3, || self.committed().len() > before).unwrap();
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// psql prints a statement's result only after its commit.
fn insert(template: &Command, first: u64) -> Vec<u64> {
    let mut command = Command::new(template.get_program());
    command.args(template.get_args());
    command.envs(template.get_envs().filter_map(|(name, value)| Some((name, value?))));
    for id in first..first + ROWS_PER_CALL {
        command.arg("-c").arg(format!("insert into ledger values ({id}, md5('{id}')) returning id || ';'"));
    }
    let printed = run(&mut command, Duration::from_secs(20)).stdout;
    printed.lines().filter_map(|line| line.strip_suffix(';')?.parse().ok()).collect()
}
