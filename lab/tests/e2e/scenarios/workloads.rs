//! What Kubernetes users expect of Deployments.

use trellis_lab_core::cluster::workload::web;

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
};

#[path = "../../../../lib/client/examples/deploy.rs"]
#[allow(dead_code, reason = "its `main` would use the user's own context")]
mod front_page;

pub fn rollouts(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.apply("web.json", &web::deployment("web", 2).to_string());
    let before = cluster.wait_ready("default", "app=web", 2);
    let said = cluster.trellis(&["rollout", "status", "deployment/web"]).ok();
    assert!(said.contains("successfully rolled out"), "{said}");
    cluster.trellis(&["scale", "deployment", "web", "--replicas=4"]).ok();
    cluster.wait_ready("default", "app=web", 4);
    cluster.trellis(&["rollout", "restart", "deployment/web"]).ok();
    cluster.trellis(&["rollout", "status", "deployment/web"]).ok();
    let after = cluster.wait_ready("default", "app=web", 4);
    assert!(after.iter().all(|p| before.iter().all(|b| b.uid != p.uid)), "every Pod is a new one");
    let unchanged = cluster.apply("web4.json", &web::deployment("web", 4).to_string());
    assert!(unchanged.contains("unchanged") || unchanged.contains("configured"), "{unchanged}");
    let table = cluster.trellis(&["get", "deployments"]).ok();
    assert!(table.starts_with("NAME") && table.contains("4/4"), "{table}");
    let json = cluster.trellis(&["get", "pods", "-l", "app=web", "-o", "json"]).ok();
    let list: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((list["kind"].as_str(), list["items"].as_array().map(Vec::len)), (Some("List"), Some(4)));
    the_clients_front_page_deploys(cluster);
    Outcome::Passed
}

/// The second run finds that the Deployment exists.
fn the_clients_front_page_deploys(cluster: &Cluster) {
    for _ in 0..2 {
        let deploy =
            async { tokio::time::timeout(LIMIT, front_page::deploy(cluster.api.connection(), web::IMAGE)).await };
        cluster.api.runtime().block_on(deploy).expect("the Deployment did not become available").unwrap();
        assert_eq!(cluster.ready_pods("default", "app=hello").len(), 1);
    }
}
