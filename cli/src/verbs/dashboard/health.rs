//! Keeps the list of the cluster's own problems current, under the key `health`.

use std::rc::Rc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use trellis_diagnose::health::{ClusterProblem, Health, Severity};

use super::{Dashboard, message};
use crate::error::CliError;
use crate::session::Session;
use crate::verbs::cluster;

/// A check lists the Nodes and commits an entry, so it is repeated sooner only when a member or a Node has changed.
const CHECK_PERIOD: Duration = Duration::from_secs(15);
const POLL_PERIOD: Duration = Duration::from_millis(250);

pub(super) async fn poll(dashboard: Rc<Dashboard>) {
    loop {
        let leader = current_leader(&dashboard);
        let leader_changes = async {
            while current_leader(&dashboard) == leader {
                sleep(POLL_PERIOD).await;
            }
        };
        tokio::select! {
            () = check_forever(&dashboard) => {}
            () = leader_changes => {}
        }
        // What was found under another leader, or without one, is outdated, and a check from then may hang.
        dashboard.store.borrow_mut().remove("health");
    }
}

fn current_leader(dashboard: &Dashboard) -> Option<String> {
    dashboard.store.borrow().get("cluster")?["leader"].as_str().map(str::to_owned)
}

async fn check_forever(dashboard: &Dashboard) {
    let mut checked_states = Vec::new();
    let mut due = Instant::now();
    loop {
        let states = member_and_node_states(dashboard);
        let is_watched = dashboard.store.borrow().has_subscribers();
        if is_watched && (states != checked_states || Instant::now() >= due) {
            let entry = match check(&dashboard.session).await {
                Ok(entry) => entry,
                Err(error) => json!({"problems": [], "error": message(&error)}),
            };
            dashboard.store.borrow_mut().set("health", entry);
            checked_states = states;
            due = Instant::now() + CHECK_PERIOD;
        }
        sleep(POLL_PERIOD).await;
    }
}

async fn check(session: &Session) -> Result<Value, CliError> {
    let status = cluster::members::ask(session).await?;
    let (health, forbidden) = Health::check_permitted(session.conn()?, &status).await;
    let problems: Vec<Value> = health.problems().iter().map(row).collect();
    Ok(json!({"problems": problems, "forbidden": forbidden}))
}

fn member_and_node_states(dashboard: &Dashboard) -> Vec<Value> {
    let store = dashboard.store.borrow();
    let nodes = store.with_prefix("Node/").map(|(_, node)| node["status"].clone());
    nodes.chain(store.get("cluster").cloned()).collect()
}

fn row(problem: &ClusterProblem) -> Value {
    let key = match problem.object.strip_prefix("node/") {
        Some(node) => format!("Node//{node}"),
        None => format!("Cluster//{}", problem.object),
    };
    json!({"key": key, "cause": problem.cause, "fix": problem.fix, "latent": problem.severity != Severity::Failure})
}
