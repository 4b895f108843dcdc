//! Names the images that restored workloads use and no node has. A backup contains no images.

use std::collections::BTreeSet;
use std::time::Duration;

use trellis_client::{Api, object};
use trellis_model::images::full_name;
use trellis_model::resources::is_finished;
use trellis_model::{AnyObject, Resource, batch};
use trellis_proto::api::images_client::ImagesClient;
use trellis_proto::api::{Image, ListImagesRequest};
use trellis_proto::patience::stretched;

use super::left_out::bullets;
use crate::error::CliError;
use crate::output::escaped;
use crate::session::Session;

const LIST_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks one Namespace, or all of them.
pub(crate) async fn warn(session: &Session, namespace: Option<&str>) {
    match find(session, namespace).await {
        Ok(missing) if missing.is_empty() => {}
        Ok(missing) => eprintln!(
            "Warning: no reachable node has these images:\n{}Nodes pull them when a Pod starts. Those that are in no \
             registry need `trellis image import`.",
            bullets(missing)
        ),
        Err(error) => {
            let why = error.to_string();
            eprintln!("Warning: cannot check the nodes' images: {}", escaped(why.trim_start_matches("error: ")));
        }
    }
}

/// The images of unfinished Pods and of workloads' templates, as they are written there.
pub(crate) async fn used(session: &Session, namespace: Option<&str>) -> Result<BTreeSet<String>, CliError> {
    use Resource::{CronJob, DaemonSet, Deployment, Job, Pod, StatefulSet};
    let mut images = BTreeSet::new();
    for kind in [Pod, Deployment, StatefulSet, DaemonSet, CronJob, Job] {
        let mut all = Api::any(session.conn()?, kind, namespace.unwrap_or_default()).list().await?.items;
        all.retain(|object| match object {
            AnyObject::Pod(pod) => !is_finished(pod),
            AnyObject::Job(job) => batch::finished(job).is_none(),
            _ => true,
        });
        for spec in all.iter().filter_map(AnyObject::pod_spec) {
            images.extend(object::containers(spec).filter_map(|container| container.image.clone()));
            images.extend(object::items(&spec.volumes).filter_map(|volume| volume.image.clone()?.reference));
        }
    }
    Ok(images)
}

async fn find(session: &Session, namespace: Option<&str>) -> Result<BTreeSet<String>, CliError> {
    let mut images = used(session, namespace).await?;
    if !images.is_empty() {
        let list = |chan| async move { ImagesClient::new(chan).list(ListImagesRequest::default()).await };
        let stored = session.conn()?.call_within(stretched(LIST_TIMEOUT), list).await?.into_inner().images;
        images.retain(|reference| !is_stored(reference, &stored));
    }
    Ok(images)
}

fn is_stored(reference: &str, stored: &[Image]) -> bool {
    let name = full_name(reference);
    let has_digest = |image: &Image, digest: &str| {
        image.digest == digest || image.names.iter().any(|name| name.rsplit('@').next() == Some(digest))
    };
    match reference.split_once('@') {
        Some((_, digest)) => stored.iter().any(|image| has_digest(image, digest)),
        None => stored.iter().any(|image| image.names.contains(&name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_and_digests_find_their_images() {
        let names = ["docker.io/library/nginx:latest", "docker.io/acme/app:1", "nas:5000/db:latest"];
        let stored = [Image { names: names.map(Into::into).into(), digest: "sha256:a".into(), ..Image::default() }];
        for reference in ["nginx", "docker.io/nginx:latest", "acme/app:1", "nas:5000/db", "nginx:9@sha256:a"] {
            assert!(is_stored(reference, &stored), "{reference}");
        }
        for reference in ["nginx:1", "acme/app", "db", "nginx@sha256:b"] {
            assert!(!is_stored(reference, &stored), "{reference}");
        }
    }
}
