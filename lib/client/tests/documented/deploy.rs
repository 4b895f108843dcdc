//! Deploys an image with the CLI's current context, and waits until it is available.

use futures::TryStreamExt;
use serde_json::json;
use trellis_client::k8s_openapi::api::apps::v1::Deployment;
use trellis_client::object::Parts;
use trellis_client::{Api, Connection, Contexts, Error, Event, Retry, Typed};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = Contexts::default_path();
    let contexts = Contexts::load(&path)?;
    let (name, context) = contexts.pick(None, &path)?;
    let image = std::env::args().nth(1).ok_or("usage: deploy IMAGE")?;
    deploy(&context.connect(name)?, &image).await
}

pub(crate) async fn deploy(connection: &Connection, image: &str) -> Result<(), Box<dyn std::error::Error>> {
    let labels = json!({"app": "hello"});
    let pod = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": image}]}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": pod});
    let hello = Deployment::from_manifest(&json!({"metadata": {"name": "hello"}, "spec": spec}))?;

    let deployments = Api::<Deployment>::namespaced(connection, "default");
    match deployments.create(&hello).await {
        Ok(_) => println!("created"),
        Err(Error::AlreadyExists(_)) => println!("it exists already"),
        Err(error) => return Err(error.into()),
    }

    let mut events = deployments.fields("metadata.name=hello").watch(Retry::Briefly);
    while let Some(event) = events.try_next().await? {
        if let Event::Present(deployment) = event
            && deployment.status().available_replicas > Some(0)
        {
            println!("available");
            break;
        }
    }
    Ok(())
}
