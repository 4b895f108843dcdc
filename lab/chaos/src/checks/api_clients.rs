//! Starts the API clients of the cluster checks, and runs those checks when the test ends.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tokio::{runtime::Handle, task::JoinHandle};
use trellis_client::key_of;
use trellis_model::Resource;
use trellis_proto::{api::Consistency, client::Connection};

use super::{
    Outcome,
    acknowledged_writes::{self, Acknowledged},
    activity::Activity,
    linearizability, member_state,
    watches::{self, Watched},
};
use crate::{
    Error, Result,
    checks::canary::NAMESPACE,
    clock::{Clock, Shared},
    environment::members::{self, Member},
    wait,
};

pub(crate) struct ApiClients {
    runtime: Handle,
    connection: Connection,
    members: Vec<Member>,
    writers: Vec<JoinHandle<()>>,
    writes: Shared<Vec<Acknowledged>>,
    watches: Vec<Shared<Watched>>,
    pub operations: Shared<linearizability::Log>,
}

impl ApiClients {
    /// `connection` fails over between the members.
    pub fn start(runtime: &Handle, connection: &Connection, members: &[Member], clock: &Clock) -> Result<Self> {
        let list = members::list(connection, key_of(Resource::ConfigMap, NAMESPACE, ""), Consistency::Linearizable);
        let revision = runtime.block_on(list).map_err(Error::api("list ConfigMaps"))?.revision;
        let (writes, operations) = (Shared::default(), Shared::default());
        let writer = acknowledged_writes::write(connection.clone(), clock.clone(), Shared::clone(&writes));
        let (mut writers, mut watches) = (vec![runtime.spawn(writer)], Vec::new());
        for member in members {
            let watched = Shared::<Watched>::default();
            *watched.lock() = Watched::new(&member.name, revision);
            runtime.spawn(watches::watch(member.clone(), clock.clone(), watched.clone()));
            watches.push(watched);
            let log = Shared::clone(&operations);
            writers.push(
                runtime.spawn(linearizability::Client { member: member.clone(), clock: clock.clone(), log }.run()),
            );
        }
        let (runtime, connection, members) = (runtime.clone(), connection.clone(), members.to_vec());
        Ok(Self { runtime, connection, members, writers, writes, watches, operations })
    }

    pub fn activity(&self) -> Vec<Activity> {
        let times = self.writes.lock().iter().map(|write| write.at).collect();
        let mut all =
            vec![Activity { check: acknowledged_writes::NAME, what: "acknowledged API write".to_owned(), times }];
        for Member { name, .. } in &self.members {
            let times = self.operations.lock().answers_of(name);
            all.push(Activity { check: linearizability::NAME, what: format!("answer of member {name}"), times });
        }
        all
    }

    pub(crate) fn stop_writing(&mut self) {
        self.writers.iter().for_each(JoinHandle::abort);
        self.runtime.block_on(futures::future::join_all(self.writers.drain(..)));
    }

    /// The checks that need a healed cluster. Lagging members get `limit` to catch up.
    pub(crate) fn check_healed(&self, limit: Duration) -> [Outcome; 3] {
        let deadline = Instant::now() + limit;
        let writes = self.writes.lock().clone();
        let mut revisions: BTreeSet<u64> = writes.iter().map(|write| write.revision).collect();
        revisions.extend(&self.operations.lock().revisions);
        let last = revisions.last().copied().unwrap_or(0);
        // A watch that does not catch up is reported by its check.
        let _ = wait::until_true("the watches", limit, || self.watches.iter().all(|w| w.lock().position >= last));
        let watches: Vec<Watched> = self.watches.iter().map(|watched| watched.lock().clone()).collect();
        let unreadable = |name, status: tonic::Status| Outcome::not_run(name, status.message());
        [
            match self.runtime.block_on(acknowledged_writes::read_back(&self.connection)) {
                Ok(present) => acknowledged_writes::check(&writes, &present),
                Err(status) => unreadable(acknowledged_writes::NAME, status),
            },
            watches::check(&watches, &revisions),
            match self.runtime.block_on(member_state::collect(&self.members, deadline)) {
                Ok(kinds) => member_state::check(&kinds),
                Err(status) => unreadable(member_state::NAME, status),
            },
        ]
    }
}
