//! Questions about what a Pod's node and the members observed.

use tonic::Status;
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_proto::api::paths_client::PathsClient;
use trellis_proto::api::{TestPathsReply, TestPathsRequest};
use trellis_proto::client::Connection;
use trellis_proto::evidence::inspections_client::InspectionsClient;
use trellis_proto::evidence::refusals_client::RefusalsClient;
use trellis_proto::evidence::{InspectRequest, PathQuery, PodFacts, RefusalsReply, RefusalsRequest};

use crate::facts::Question;
use crate::object::Named;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Inspect {
    namespace: String,
    pod: String,
    paths: Vec<PathQuery>,
}

impl Inspect {
    pub fn new(pod: &Pod) -> Self {
        Self { namespace: pod.namespace().into(), pod: pod.name().into(), paths: Vec::new() }
    }

    pub(crate) fn with_paths(self, container: &str, paths: impl Iterator<Item = String>) -> Self {
        Self { paths: paths.map(|path| PathQuery { container: container.into(), path }).collect(), ..self }
    }
}

impl Question for Inspect {
    type Answer = PodFacts;
    const TOPIC: &'static str = "what the node observed";
    const FORBIDDEN: &'static str = "you may not read the Pod's log";

    async fn fetch(&self, conn: &Connection) -> Result<PodFacts, Status> {
        let Self { namespace, pod, paths } = self.clone();
        let request = InspectRequest { namespace, pod, paths, history_only: false };
        let reply = conn.call(|chan| async { InspectionsClient::new(chan).inspect(request.clone()).await }).await?;
        Ok(reply.into_inner())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Refusals {
    /// Empty for all.
    pub namespace: String,
}

impl Question for Refusals {
    type Answer = RefusalsReply;
    const TOPIC: &'static str = "refused API requests";
    const FORBIDDEN: &'static str = "you may not read the Pods' logs";

    async fn fetch(&self, conn: &Connection) -> Result<RefusalsReply, Status> {
        let request = RefusalsRequest { namespace: self.namespace.clone(), local: false };
        let reply = conn.call(|chan| async { RefusalsClient::new(chan).list(request.clone()).await }).await?;
        Ok(reply.into_inner())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct TestPaths {
    pub node: String,
    /// Empty to let the node choose.
    pub peer: String,
}

impl Question for TestPaths {
    type Answer = TestPathsReply;
    const TOPIC: &'static str = "the nodes' firewalls, routes and packet sizes";

    async fn fetch(&self, conn: &Connection) -> Result<TestPathsReply, Status> {
        let request = TestPathsRequest { node: self.node.clone(), peer: self.peer.clone() };
        Ok(conn.call(|chan| async { PathsClient::new(chan).test(request.clone()).await }).await?.into_inner())
    }
}
