//! Reaching node agents: which node a Pod is on, where that node is, and a channel to its agent.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use tonic::transport::Channel;
use tonic::{Code, Status};
use trellis_apiserver::ops::{ApiError, Ops, Target, encode};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{AnyObject, Resource};
use trellis_proto::identity::agent_server_name;
use trellis_proto::tls::{ClientTls, Credentials};
use trellis_proto::{client, ports};

use super::answers::{AgentChannel, readable};
use super::status::status;

/// Channels kept; a channel to a node that is not called any more goes when this is reached.
const MAX_CHANNELS: usize = 256;

/// A cached channel, and the address it leads to.
type Channels = Mutex<HashMap<String, (SocketAddr, AgentChannel)>>;

/// How to make a channel.
pub type Dial = fn(&str, &ClientTls) -> Result<Channel, Status>;

/// Dials node agents with this member's certificate.
#[derive(Clone)]
pub struct Agents {
    ops: Ops,
    credentials: Arc<Credentials>,
    channels: Arc<Channels>,
}

impl std::fmt::Debug for Agents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agents").finish_non_exhaustive()
    }
}

/// A Pod's agent.
#[derive(Debug)]
pub struct PodAgent {
    /// The node it is bound to.
    pub node: String,
    /// Leads to the agent there.
    pub channel: AgentChannel,
    /// The Pod.
    pub pod: Pod,
}

impl Agents {
    /// Finds Pods and Nodes through `ops`.
    pub fn new(ops: Ops, credentials: Arc<Credentials>) -> Self {
        Self { ops, credentials, channels: Arc::default() }
    }

    pub(crate) fn ops(&self) -> &Ops {
        &self.ops
    }

    pub(crate) fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    /// The agent of a Pod's node, on a connection of its own: a stream whose reader is slow fills its connection's
    /// window, and nothing else on it gets through. `dial` is `client::channel`, or `client::bulk_channel` where the
    /// caller may send much, or cannot begin again.
    ///
    /// # Errors
    /// NOT_FOUND for the Pod or its Node, INVALID_ARGUMENT when it is not scheduled.
    pub async fn of_pod(&self, namespace: &str, name: &str, dial: Dial) -> Result<PodAgent, Status> {
        self.ops.backend().read_barrier().await.map_err(status)?;
        let object = self.read(&Target::new(Resource::Pod, namespace, name))?;
        let AnyObject::Pod(pod) = object else {
            return Err(status(ApiError::not_found(Resource::Pod, name)));
        };
        let node = pod.spec.as_ref().and_then(|s| s.node_name.clone()).unwrap_or_default();
        if node.is_empty() {
            return Err(status(ApiError::BadRequest(format!(
                "pod {name} does not have a host assigned: it is not scheduled yet (see `trellis \
                 describe pod {name} -n {namespace}`)"
            ))));
        }
        let channel = dial(&format!("https://{}", self.address(&node)?), &self.tls(&node)?)?;
        Ok(PodAgent { node, channel: readable(channel), pod: *pod })
    }

    /// The agent of a node, on a connection that is shared: for short questions.
    ///
    /// # Errors
    /// NOT_FOUND for the Node, FAILED_PRECONDITION when it has no address.
    pub async fn of_node(&self, node: &str) -> Result<AgentChannel, Status> {
        self.ops.backend().read_barrier().await.map_err(status)?;
        self.channel(node)
    }

    /// The agent of a node, on a connection of its own for what is sent in bulk.
    ///
    /// # Errors
    /// Those of [`Agents::of_node`].
    pub async fn of_node_for_bulk(&self, node: &str) -> Result<AgentChannel, Status> {
        self.ops.backend().read_barrier().await.map_err(status)?;
        client::bulk_channel(&format!("https://{}", self.address(node)?), &self.tls(node)?).map(readable)
    }

    /// The names of all Nodes.
    pub fn nodes(&self) -> Vec<String> {
        let (mut lists, _) = self.ops.store().list_kinds(&[(Resource::Node.group(), Resource::Node.name())]);
        lists.pop().unwrap_or_default().iter().map(|n| n.key.name.clone()).collect()
    }

    fn read(&self, target: &Target) -> Result<AnyObject, Status> {
        let found = self.ops.store().get(&target.key());
        let found = found.ok_or_else(|| status(ApiError::not_found(target.kind, &target.name)))?;
        encode::decode(&found, self.ops.admission().sealer()).map_err(status)
    }

    fn channel(&self, node: &str) -> Result<AgentChannel, Status> {
        let address = self.address(node)?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, channel)) = channels.get(node)
            && *known == address
        {
            return Ok(channel.clone());
        }
        let tls = self.tls(node)?;
        let channel = readable(client::channel(&format!("https://{address}"), &tls)?);
        if channels.len() >= MAX_CHANNELS {
            channels.clear();
        }
        channels.insert(node.to_owned(), (address, channel.clone()));
        Ok(channel)
    }

    fn tls(&self, node: &str) -> Result<ClientTls, Status> {
        let tls = ClientTls::new(&self.credentials, &agent_server_name(node));
        tls.map_err(|e| status(ApiError::Internal(e.to_string())))
    }

    fn address(&self, node: &str) -> Result<SocketAddr, Status> {
        let object = self.read(&Target::new(Resource::Node, "", node))?;
        let AnyObject::Node(object) = object else {
            return Err(status(ApiError::not_found(Resource::Node, node)));
        };
        let addresses = object.status.and_then(|s| s.addresses).unwrap_or_default();
        let internal = addresses.iter().find(|a| a.type_ == "InternalIP");
        let ip = internal.and_then(|a| a.address.parse::<IpAddr>().ok()).ok_or_else(|| {
            let message = format!("node {node} has no InternalIP; check that its agent is running");
            status(ApiError::Unreachable(message))
        })?;
        Ok(SocketAddr::new(ip, ports::AGENT))
    }
}

/// What the agent answered; a broken connection becomes a word about the node.
pub fn explain(node: &str, refused: Status) -> Status {
    let broken = matches!(refused.code(), Code::Unavailable | Code::Unknown)
        && trellis_proto::status::details(&refused).is_none();
    if !broken {
        return refused;
    }
    status(ApiError::Unreachable(format!(
        "the agent of node {node} cannot be reached ({}): the node may be down (see `trellis get \
         nodes`)",
        refused.message()
    )))
}

/// The container that a call means: the one named, or the only one.
///
/// # Errors
/// INVALID_ARGUMENT naming the containers there are.
pub fn container(pod: &Pod, asked: &str) -> Result<String, Status> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let spec = pod.spec.as_ref();
    let regular: Vec<&str> = spec.iter().flat_map(|s| &s.containers).map(|c| c.name.as_str()).collect();
    let init = spec.iter().flat_map(|s| s.init_containers.iter().flatten());
    let known = |asked: &str| {
        regular.contains(&asked)
            || init.clone().any(|c| c.name == asked)
            || spec.is_some_and(|s| trellis_model::ephemeral::find(s, asked).is_some())
    };
    match (asked, regular.as_slice()) {
        ("", [only]) => Ok((*only).to_owned()),
        ("", many) => Err(status(ApiError::BadRequest(format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            many.join(" ")
        )))),
        (asked, _) if known(asked) => Ok(asked.to_owned()),
        (asked, many) => Err(status(ApiError::BadRequest(format!(
            "container {asked} is not valid for pod {name}, choose one of: [{}]",
            many.join(" ")
        )))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use futures::StreamExt as _;
    use serde_json::{Value, json};
    use trellis_apiserver::auth::Caller;
    use trellis_apiserver::ops::{InMemory, Part, Sealer, WriteOptions};
    use trellis_proto::api::{LogsRequest, pods_client::PodsClient};
    use trellis_proto::identity::Identity;
    use trellis_proto::pki::{CertificateAuthority, Key};
    use trellis_proto::server::{Listen, listen};
    use trellis_proto::tls::{ClientAuth, server_config};

    use super::*;

    fn credentials(ca: &CertificateAuthority, identity: &Identity) -> Arc<Credentials> {
        let keys = ca.issue(identity).unwrap();
        Credentials::from_pem(ca.certificate_pem(), &keys.pem, &keys.key_pem).unwrap()
    }

    #[tokio::test]
    async fn each_stream_of_a_pod_has_a_connection_of_its_own() {
        trellis_proto::tls::install_crypto();
        let ca = CertificateAuthority::create("c").unwrap();
        // Any loopback address will do; the port is every agent's.
        let ip = std::net::Ipv4Addr::new(127, rand::random(), rand::random(), 1);
        let tls = server_config(&credentials(&ca, &Identity::Agent("n1".into())), ClientAuth::Required).unwrap();
        let mut accepted = listen(&Listen::Tcp((ip, ports::AGENT).into()), tls).await.unwrap();

        let ops = Ops::new(Arc::new(InMemory::new()), Sealer::new(Key::generate()));
        let (caller, options) = (Caller::System("test"), WriteOptions::default());
        let create = |kind: Resource, mut object: Value| {
            let (ops, caller, options) = (&ops, &caller, &options);
            (object["apiVersion"], object["kind"]) = ("v1".into(), kind.name().into());
            async move { ops.create(caller, &Target::new(kind, "", ""), object.to_string().as_bytes(), options).await }
        };
        create(Resource::Namespace, json!({"metadata": {"name": "default"}})).await.unwrap();
        create(Resource::Node, json!({"metadata": {"name": "n1"}})).await.unwrap();
        let told = json!({"status": {"addresses": [{"type": "InternalIP", "address": ip}]}}).to_string();
        let node = Target::new(Resource::Node, "", "n1");
        ops.patch(&caller, &node, Part::Status, told.as_bytes(), &options).await.unwrap();
        let spec = json!({"nodeName": "n1", "containers": [{"name": "a", "image": "i:1"}]});
        create(Resource::Pod, json!({"metadata": {"name": "p"}, "spec": spec})).await.unwrap();

        let agents = Agents::new(ops.clone(), credentials(&ca, &Identity::Member("m".into())));
        let mut open = Vec::new();
        for _ in 0..2 {
            let channel = agents.of_pod("default", "p", client::channel).await.unwrap().channel;
            // Nobody answers: the stream stays as it is.
            tokio::spawn(async move { PodsClient::new(channel).logs(LogsRequest::default()).await.map(drop) });
            let next = tokio::time::timeout(std::time::Duration::from_secs(10), accepted.next()).await;
            open.push(next.expect("it shares a connection").unwrap().unwrap());
        }
    }
}
