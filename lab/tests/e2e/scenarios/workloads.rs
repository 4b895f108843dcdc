//! What Kubernetes users expect of Deployments.

use serde_json::json;
use trellis_client::k8s_openapi::api::apps::v1::Deployment;
use trellis_client::{Api, Error, Patch, PatchParams, PostParams};
use trellis_lab_core::cluster::workload::web;

use crate::{
    cluster::{Cluster, LIMIT},
    harness::Outcome,
};

#[path = "../../../../lib/client/examples/deploy.rs"]
#[allow(dead_code, reason = "its `main` would use the user's own context")]
mod front_page;

#[path = "../../../../lib/client/examples/controller.rs"]
#[allow(dead_code, reason = "its `main` would use the user's own context")]
mod site_controller;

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
    the_clients_controller_serves_a_site(cluster);
    cluster.api.runtime().block_on(the_client_patches_and_scales(cluster)).unwrap();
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

fn the_clients_controller_serves_a_site(cluster: &Cluster) {
    cluster.apply("sites.yaml", include_str!("../../../../lib/client/examples/controller.yaml"));
    cluster.trellis(&["wait", "--for=condition=Established", "crd/sites.example.com"]).ok();
    let spec = json!({"image": web::IMAGE});
    let site = json!({"apiVersion": "example.com/v1", "kind": "Site", "metadata": {"name": "shop"}, "spec": spec});
    cluster.apply("site.json", &site.to_string());

    let connection = cluster.api.connection().clone();
    let controller = cluster.api.runtime().spawn(async move { site_controller::run(&connection, "default").await });
    cluster.trellis(&["wait", "--for=jsonpath={.status.availableReplicas}=1", "site/shop", "--timeout=60s"]).ok();
    assert!(!controller.is_finished(), "the controller has failed");
    controller.abort();
    let owner = cluster.trellis(&["get", "deployment/shop", "-o", "jsonpath={.metadata.ownerReferences[0].kind}"]).ok();
    assert_eq!(owner.trim(), "Site");
}

/// Works on the Deployment that the example controller has applied.
async fn the_client_patches_and_scales(cluster: &Cluster) -> Result<(), Error> {
    let deployments = Api::<Deployment>::namespaced(cluster.api.connection(), "default");
    let metadata = json!({"name": "shop", "labels": {"example.com/site": "other"}});
    let contested = Patch::Apply(json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata}));
    let params = PatchParams::apply("rival").dry_run();
    assert!(matches!(deployments.patch("shop", &params, &contested).await, Err(Error::Conflict(_))));
    deployments.patch("shop", &params.force(), &contested).await?;
    let unchanged = json!([{"op": "test", "path": "/metadata/labels/example.com~1site", "value": "shop"}]);
    deployments.patch("shop", &PatchParams::default(), &Patch::Json(unchanged)).await?;

    let mut scale = deployments.get_scale("shop").await?;
    assert_eq!(scale.spec.take().and_then(|spec| spec.replicas), Some(1));
    scale.metadata.resource_version = None;
    scale.spec.get_or_insert_default().replicas = Some(0);
    deployments.replace_scale("shop", &PostParams::default(), &scale).await?;
    assert_eq!(deployments.get("shop").await?.spec.replicas, Some(0));
    Ok(())
}
