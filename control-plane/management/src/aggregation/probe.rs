//! Checks one revision of an APIService again and again, by fetching its discovery document.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;
use trellis_apiserver::auth::{Caller, UserInfo};
use trellis_apiserver::ops::{ApiError, Call, Ops, Part, Target, WriteOptions, WriteRequest};
use trellis_apiserver::outbound::CallError;
use trellis_base::leader::fenced;
use trellis_model::Resource;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIServiceCondition;
use trellis_proto::patience::stretched;
use trellis_store::raft::Leadership;

use super::registration::AVAILABLE;
use super::{Aggregator, Documents, Registration, identify};
use crate::outbound::resolve::ResolveError;
use crate::outbound::{Server, read_success};

const TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPTS: usize = 2;
const INTERVAL: Duration = Duration::from_secs(15);
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(2);
/// How soon a change of the Service's endpoints is noticed.
const ENDPOINTS_INTERVAL: Duration = Duration::from_millis(500);
const MAX_DOCUMENT_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
enum Unavailable {
    #[error(transparent)]
    Endpoints(#[from] ResolveError),
    #[error(transparent)]
    Client(#[from] ApiError),
    #[error("failing or missing response from {url}: {source}")]
    Discovery { url: String, source: CallError },
}

impl Unavailable {
    fn reason(&self) -> &'static str {
        match self {
            Self::Endpoints(ResolveError::NoService(_)) => "ServiceNotFound",
            Self::Endpoints(ResolveError::NoPort(..)) => "ServicePortError",
            Self::Endpoints(ResolveError::NoEndpoints(_)) => "MissingEndpoints",
            Self::Endpoints(ResolveError::Store(_)) => "ServiceAccessError",
            Self::Client(_) | Self::Discovery { .. } => "FailedDiscoveryCheck",
        }
    }
}

pub(super) async fn run(aggregator: Aggregator, api: Arc<Registration>, leadership: watch::Receiver<Leadership>) {
    let ops = &aggregator.0.ops;
    let mut was_available = api.unavailability().is_none();
    loop {
        let server = aggregator.server(&api);
        let backends = || server.as_ref().ok().and_then(|server| server.backends(ops).ok());
        let probed = backends();
        let result = match &server {
            Ok(server) => check(&aggregator, server, &api).await,
            Err(error) => Err(error.clone().into()),
        };
        let Leadership { is_leader: leads, term, .. } = *leadership.borrow();
        if let Err(failure) = &result
            && leads
            && std::mem::take(&mut was_available)
        {
            *aggregator.lock_outages().entry((api.name.clone(), failure.reason())).or_default() += 1;
        }
        let reported = !leads || report(&fenced(ops, term), &api, result.as_ref().err()).await.is_ok();
        let next = Instant::now() + if result.is_ok() && reported { INTERVAL } else { INTERVAL_AFTER_FAILURE };
        while Instant::now() < next && backends() == probed && leadership.borrow().is_leader == leads {
            trellis_proto::thread::tick(ENDPOINTS_INTERVAL).await;
        }
    }
}

/// Refreshes the server's documents.
async fn check(aggregator: &Aggregator, server: &Arc<Server>, api: &Registration) -> Result<(), Unavailable> {
    server.backends(&aggregator.0.ops)?;
    let path = format!("/apis/{}", api.api_version());
    let mut fetched = call(aggregator, server, Method::GET, &path).await;
    for _ in 1..ATTEMPTS {
        if fetched.is_err() {
            fetched = call(aggregator, server, Method::GET, &path).await;
        }
    }
    let service = &api.target.service;
    let url = format!("https://{}:{}{path}", service.host(), service.port);
    let list = fetched.map_err(|source| Unavailable::Discovery { url, source })?;
    let mut list: Value = serde_json::from_slice(&list).unwrap_or_default();
    let Some(Value::Array(resources)) = list.get_mut("resources").map(Value::take) else {
        // As in Kubernetes, the server is available nevertheless. Discovery marks it as stale.
        return Ok(());
    };
    let index = call(aggregator, server, Method::GET, "/openapi/v3").await.unwrap_or_default();
    let has_openapi_v3 =
        serde_json::from_slice::<Value>(&index).is_ok_and(|index| index["paths"][&path[1..]].is_object());
    if let Some(remote) = aggregator.remotes().get_mut(&api.name) {
        remote.documents = Some(Arc::new(Documents { resources, has_openapi_v3 }));
    }
    Ok(())
}

/// A request of the aggregator's own, without a body.
pub(super) async fn call(
    aggregator: &Aggregator,
    server: &Arc<Server>,
    method: Method,
    path: &str,
) -> Result<Bytes, CallError> {
    let request = http::Request::builder().method(method).uri(path);
    let request = request.header(http::header::ACCEPT, "application/json").body(Full::default());
    let mut request = request.map_err(|error| CallError::Connection(error.into()))?;
    let user = UserInfo::authenticated("system:kube-aggregator".to_owned(), vec!["system:masters".to_owned()]);
    identify(request.headers_mut(), &user).map_err(|error| CallError::Connection(error.into()))?;
    let fetch = async { read_success(server.send(&aggregator.0.ops, request, true).await?, MAX_DOCUMENT_BYTES).await };
    tokio::time::timeout(stretched(TIMEOUT), fetch).await.unwrap_or(Err(CallError::Timeout))
}

/// Writes the condition if its status or reason has changed. Messages can differ between any two probes.
async fn report(ops: &Ops, api: &Registration, failure: Option<&Unavailable>) -> Result<(), ApiError> {
    let (status, reason, message) = match failure {
        None => ("True", "Passed", "all checks passed".to_owned()),
        Some(failure) => ("False", failure.reason(), failure.to_string()),
    };
    let mut conditions = api.conditions.clone();
    let old = conditions.iter().position(|condition| condition.type_ == AVAILABLE).map(|at| conditions.remove(at));
    let old = old.filter(|old| old.status == status);
    if old.as_ref().is_some_and(|old| old.reason.as_deref() == Some(reason)) {
        return Ok(());
    }
    let now = Time(jiff::Timestamp::now());
    let condition = APIServiceCondition {
        type_: AVAILABLE.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: old.and_then(|old| old.last_transition_time).or(Some(now)),
    };
    conditions.insert(0, condition);
    let patch =
        json!({"metadata": {"resourceVersion": api.revision.to_string()}, "status": {"conditions": conditions}});
    let (caller, target) = (Caller::System("aggregator"), Target::new(Resource::APIService, "", &*api.name));
    ops.write(
        Call::new(&caller, &target, &WriteOptions::default()),
        WriteRequest::merge_patch(Part::Status, patch.to_string().as_bytes()),
    )
    .await?;
    Ok(())
}
