//! The Inspections and Refusals services, which report facts for `trellis why`.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::{Caller, access_to};
use trellis_apiserver::ops::Target;
use trellis_management::{ClusterOps, refusals};
use trellis_model::Resource;
use trellis_proto::evidence::inspections_client::InspectionsClient;
use trellis_proto::evidence::inspections_server::Inspections;
use trellis_proto::evidence::refusals_server::Refusals;
use trellis_proto::evidence::{InspectRequest, PodFacts, RefusalsReply, RefusalsRequest};

use super::agents::{Agents, explain};
use super::audited;
use super::cluster::ClusterService;
use super::login::{authorized, refuse_nodes};
use super::status::status;
use crate::limits::Limits;

/// Both services.
#[derive(Clone)]
pub struct EvidenceService {
    cluster: ClusterOps,
    agents: Agents,
    limits: Limits,
}

impl EvidenceService {
    /// A service that reaches the other members through `cluster`, and the nodes through `agents`.
    pub fn new(cluster: &ClusterService, agents: Agents, limits: Limits) -> Self {
        Self { cluster: cluster.cluster.clone(), agents, limits }
    }

    async fn may(&self, caller: &Caller, verb: &str, target: &Target, subresource: &str) -> bool {
        self.agents.ops().auth().decide(caller, &access_to(verb, target, subresource)).await.is_some()
    }
}

#[trellis_grpc_service::implement]
impl Inspections for EvidenceService {
    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<PodFacts>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        refuse_nodes(&caller, "inspecting a Pod")?;
        let mut request = request.into_inner();
        let pod = Target::new(Resource::Pod, &request.namespace, &request.pod);
        audited::inspection(&request);
        authorized(self.agents.ops(), &caller, "get", &pod, "log").await?;
        request.history_only |= !self.may(&caller, "create", &pod, "exec").await;
        let agent = self.agents.of_pod_shared(&request.namespace, &request.pod).await.map_err(status)?;
        let reply = InspectionsClient::new(agent.channel).inspect(request).await;
        let mut facts = reply.map_err(|error| explain(&agent.node, error))?.into_inner();
        if !self.may(&caller, "get", &Target::new(Resource::Node, "", agent.node), "").await {
            let pulls = facts.containers.iter_mut().filter_map(|container| container.pull.as_mut());
            pulls.for_each(|pull| pull.similar_images.clear());
        }
        Ok(Response::new(facts))
    }
}

#[trellis_grpc_service::implement]
impl Refusals for EvidenceService {
    async fn list(&self, request: Request<RefusalsRequest>) -> Result<Response<RefusalsReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        refuse_nodes(&caller, "listing refused requests")?;
        let request = request.into_inner();
        let pods = Target::new(Resource::Pod, &request.namespace, "");
        authorized(self.agents.ops(), &caller, "get", &pods, "log").await?;
        Ok(Response::new(refusals::collect(&self.cluster, &request).await))
    }
}
