//! A controller for the Sites of `controller.yaml`. Each gets a Deployment, and reports how many Pods are available.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::json;
use trellis_client::k8s_openapi::api::apps::v1::Deployment;
use trellis_client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_client::{Api, Connection, Contexts, Error, Event, ObjectKey, Patch, PatchParams, Retry};

const API_VERSION: &str = "example.com/v1";
const LABEL: &str = "example.com/site";

/// It needs only the fields that the controller reads.
#[derive(Deserialize)]
struct Site {
    metadata: ObjectMeta,
    spec: SiteSpec,
}

#[derive(Deserialize)]
struct SiteSpec {
    image: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = Contexts::default_path();
    let contexts = Contexts::load(&path)?;
    let (name, context) = contexts.pick(None, &path)?;
    Ok(run(&context.connect(name)?, &context.namespace).await?)
}

/// Reconciles a Site whenever it or its Deployment changes, and again after a failure.
pub(crate) async fn run(connection: &Connection, namespace: &str) -> Result<(), Error> {
    let key =
        ObjectKey { group: API_VERSION.into(), kind: "Site".into(), namespace: namespace.into(), name: String::new() };
    let sites = Api::<Site>::dynamic(connection, key);
    let deployments = Api::<Deployment>::namespaced(connection, namespace).labels(LABEL);

    let mut site_events = sites.watch(Retry::Forever);
    let mut deployment_events = deployments.watch(Retry::Forever);
    let mut retry = tokio::time::interval(Duration::from_secs(5));
    let mut pending = BTreeSet::<String>::new();
    loop {
        tokio::select! {
            event = site_events.try_next() => {
                if let Some(Event::Present(site)) = event? {
                    pending.extend(site.metadata.name);
                }
            }
            event = deployment_events.try_next() => {
                if let Some(Event::Present(deployment) | Event::Gone(deployment)) = event? {
                    pending.extend(deployment.metadata.name);
                }
            }
            _ = retry.tick() => {}
        }
        for name in std::mem::take(&mut pending) {
            if let Err(error) = reconcile(&sites, &deployments, &name).await {
                eprintln!("{error}");
                pending.insert(name);
            }
        }
    }
}

async fn reconcile(sites: &Api<Site>, deployments: &Api<Deployment>, name: &str) -> Result<(), Error> {
    // The garbage collector deletes the Deployment of a deleted Site, which owns it.
    let Some(site) = sites.get_opt(name).await? else { return Ok(()) };
    if site.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }
    let uid = site.metadata.uid;
    let owner = json!({"apiVersion": API_VERSION, "kind": "Site", "name": name, "uid": uid, "controller": true});
    let labels = json!({LABEL: name});
    let container = json!({"name": "web", "image": site.spec.image});
    let desired = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "labels": labels, "ownerReferences": [owner]},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    });
    let params = PatchParams::apply("site-controller").force();
    let deployment = deployments.patch(name, &params, &Patch::Apply(desired)).await?.object;

    let available = deployment.status.and_then(|status| status.available_replicas).unwrap_or(0);
    let status = json!({"status": {"availableReplicas": available}});
    sites.patch_status(name, &PatchParams::default(), &Patch::Merge(status)).await?;
    Ok(())
}
