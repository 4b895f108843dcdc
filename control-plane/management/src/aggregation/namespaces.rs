//! Deletes what extension API servers hold in a terminating Namespace, and then removes the finalizer that waits for it.
//!
//! A server that is unavailable holds Namespaces only if this member has seen that it has something to delete. A metrics
//! server that is down therefore holds none.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use percent_encoding::utf8_percent_encode;
use serde_json::Value;
use tokio::sync::watch;
use trellis_apiserver::admission::AGGREGATED_CONTENT;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Ops, Target, WriteOptions};
use trellis_apiserver::outbound::CallError;
use trellis_base::leader::while_leading;
use trellis_model::k8s_openapi::api::core::v1::Namespace;
use trellis_model::{Resource, Typed as _};
use trellis_store::raft::Leadership;
use trellis_store::{Versioned, WatchFilter};

use super::probe::call;
use super::{Aggregator, ESCAPED, Registration};
use crate::outbound::Server;

const RETRY_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum Pending {
    #[error("the APIService {0} is unavailable")]
    Unavailable(String),
    #[error("{0} still has objects")]
    Remaining(String),
    #[error("{path}: {source}")]
    Call { path: String, source: CallError },
    #[error("{path}: {source}")]
    Malformed { path: String, source: serde_json::Error },
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// Never returns while Raft runs.
pub(super) async fn run(aggregator: Aggregator, leadership: watch::Receiver<Leadership>) {
    while_leading(&aggregator.0.ops, leadership, |ops| lead(&aggregator, ops)).await;
}

async fn lead(aggregator: &Aggregator, ops: Ops) {
    let (store, kind) = (ops.store(), (Resource::Namespace.group(), Resource::Namespace.name()));
    loop {
        let watcher = store.watch(WatchFilter::kind(kind), store.revision());
        let mut is_done = true;
        for stored in store.by_field(kind, "status.phase", "Terminating") {
            if let Err(reason) = finalize(aggregator, &ops, &stored).await {
                tracing::info!(namespace = stored.key.name, %reason, "a Namespace waits for an extension API server");
                is_done = false;
            }
        }
        match watcher {
            Ok(mut watcher) if is_done => drop(watcher.next().await),
            _ => tokio::time::sleep(RETRY_AFTER).await,
        }
    }
}

async fn finalize(aggregator: &Aggregator, ops: &Ops, stored: &Versioned) -> Result<(), Pending> {
    let name = &stored.key.name;
    let holds = |namespace: &Namespace| {
        namespace.spec.iter().flat_map(|spec| spec.finalizers.iter().flatten()).any(|held| held == AGGREGATED_CONTENT)
    };
    if !Namespace::from_json(&stored.object.json).is_ok_and(|namespace| holds(&namespace)) {
        return Ok(());
    }
    let mut result = Ok(());
    for api in aggregator.registrations().values() {
        result = result.and(empty(aggregator, api, name).await);
    }
    result?;
    // The Namespace controller has changed it meanwhile.
    let Some(current) = ops.store().get(&stored.key).filter(|now| now.create_revision == stored.create_revision) else {
        return Ok(());
    };
    let mut namespace: Value = serde_json::from_slice(&current.json_at_revision(current.revision))
        .map_err(|source| Pending::Malformed { path: current.key.to_string(), source })?;
    if let Some(finalizers) = namespace["spec"]["finalizers"].as_array_mut() {
        finalizers.retain(|held| held != AGGREGATED_CONTENT);
    }
    let (caller, target) = (Caller::System("aggregator"), Target::new(Resource::Namespace, "", name));
    ops.finalize_namespace(&caller, &target, namespace.to_string().as_bytes(), &WriteOptions::default()).await?;
    Ok(())
}

fn supports(resource: &Value, verb: &str) -> bool {
    resource["verbs"].as_array().is_some_and(|verbs| verbs.iter().any(|supported| supported == verb))
}

fn is_content(resource: &&Value) -> bool {
    let is_main = resource["name"].as_str().is_some_and(|name| !name.contains('/'));
    let can_empty = supports(resource, "list") || supports(resource, "deletecollection");
    is_main && resource["namespaced"] == true && can_empty && supports(resource, "delete")
}

async fn empty(aggregator: &Aggregator, api: &Registration, namespace: &str) -> Result<(), Pending> {
    let documents = aggregator.documents(api);
    let has_content = documents.map(|documents| documents.resources.iter().any(|resource| is_content(&resource)));
    match (has_content, api.unavailability()) {
        (Some(false), _) | (None, Some(_)) => return Ok(()),
        (Some(true), Some(_)) => return Err(Pending::Unavailable(api.name.clone())),
        (_, None) => {}
    }
    let client = Client { aggregator, server: aggregator.server(api)? };
    let prefix = format!("/apis/{}", api.api_version());
    let discovery = client.get(&prefix).await?;
    let mut result = Ok(());
    for resource in discovery["resources"].as_array().into_iter().flatten().filter(is_content) {
        let path = format!("{prefix}/namespaces/{namespace}/{}", segment(&resource["name"]));
        result = result.and(client.empty(resource, &path).await);
    }
    result
}

fn is_not_served(error: &CallError) -> bool {
    matches!(error, CallError::Status { status: StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED, .. })
}

fn segment(name: &Value) -> String {
    utf8_percent_encode(name.as_str().unwrap_or_default(), ESCAPED).to_string()
}

struct Client<'a> {
    aggregator: &'a Aggregator,
    server: Arc<Server>,
}

impl Client<'_> {
    async fn empty(&self, resource: &Value, path: &str) -> Result<(), Pending> {
        let deleted_all = supports(resource, "deletecollection") && self.delete(path).await?;
        if !supports(resource, "list") {
            return Ok(());
        }
        if !deleted_all {
            let mut result = Ok(());
            for name in self.names(path, 500).await? {
                match self.delete(&format!("{path}/{name}")).await {
                    Err(refusal @ Pending::Call { source: CallError::Status { .. }, .. }) => result = Err(refusal),
                    Err(unreachable) => return Err(unreachable),
                    Ok(_) => {}
                }
            }
            result?;
        }
        if self.names(path, 1).await?.is_empty() { Ok(()) } else { Err(Pending::Remaining(path.to_owned())) }
    }

    /// The first objects of a collection, as path segments.
    async fn names(&self, path: &str, limit: usize) -> Result<Vec<String>, Pending> {
        let list = match self.get(&format!("{path}?limit={limit}")).await {
            Err(Pending::Call { source, .. }) if is_not_served(&source) => return Ok(Vec::new()),
            other => other?,
        };
        Ok(list["items"].as_array().into_iter().flatten().map(|item| segment(&item["metadata"]["name"])).collect())
    }

    async fn get(&self, path: &str) -> Result<Value, Pending> {
        let body = call(self.aggregator, &self.server, Method::GET, path).await;
        let body = body.map_err(|source| Pending::Call { path: path.to_owned(), source })?;
        serde_json::from_slice(&body).map_err(|source| Pending::Malformed { path: path.to_owned(), source })
    }

    /// Returns whether the server serves this request.
    async fn delete(&self, path: &str) -> Result<bool, Pending> {
        match call(self.aggregator, &self.server, Method::DELETE, path).await {
            // The response lists what was deleted.
            Ok(_) | Err(CallError::TooLarge(_)) => Ok(true),
            Err(error) if is_not_served(&error) => Ok(false),
            Err(source) => Err(Pending::Call { path: path.to_owned(), source }),
        }
    }
}
