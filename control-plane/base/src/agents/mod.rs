//! Reaching node agents: which node a Pod is on, where that node is, and a channel to its agent.

mod answers;
mod breakable;
mod error;
pub mod streams;
pub mod tunnel;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use tonic::transport::Channel;
use trellis_apiserver::ops::{ApiError, Ops, Target, encode};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{AnyObject, Resource};
use trellis_proto::identity::agent_server_name;
use trellis_proto::tls::{ClientTls, Credentials};
use trellis_proto::{client, ports};

pub use self::answers::AgentChannel;
use self::answers::readable;
pub use self::breakable::{Breakable, breakable};
pub use self::error::AgentError;
use crate::reader;

/// Channels kept; a channel to a node that is not called any more goes when this is reached.
const MAX_CHANNELS: usize = 256;

/// A cached channel, and the address it leads to.
type Channels = Mutex<HashMap<String, (SocketAddr, AgentChannel)>>;

/// A Node's name, and its agent's address.
type Peer = (String, SocketAddr);

/// The connection of one port-forward, shared by its two directions.
pub type AgentLease = Arc<client::Lease<Peer, AgentChannel>>;

/// How to make a channel.
pub type Dial = fn(&str, &ClientTls) -> Result<Channel, tonic::Status>;

/// Dials node agents with this member's certificate.
#[derive(Clone)]
pub struct Agents {
    ops: Ops,
    credentials: Arc<Credentials>,
    channels: Arc<Channels>,
    pool: client::Pool<Peer, AgentChannel>,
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
        Self { ops, credentials, channels: Arc::default(), pool: client::Pool::default() }
    }

    pub fn ops(&self) -> &Ops {
        &self.ops
    }

    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }

    /// The agent of a Pod's node, on a connection of its own: a stream whose reader is slow fills its connection's
    /// window, and nothing else on it gets through. `dial` is `client::channel`, or `client::bulk_channel` where the
    /// caller may send much, or cannot begin again.
    ///
    /// # Errors
    /// [`ApiError::NotFound`] for the Pod or its Node, [`ApiError::BadRequest`] when it is not scheduled.
    pub async fn of_pod(&self, namespace: &str, name: &str, dial: Dial) -> Result<PodAgent, ApiError> {
        let (node, pod) = self.locate(namespace, name).await?;
        Ok(PodAgent { channel: self.dial(&node, self.address(&node)?, dial)?, node, pod })
    }

    /// Like [`Agents::of_pod`] with `client::bulk_channel`, but the connection may be one that an earlier stream has left.
    ///
    /// # Errors
    /// Those of [`Agents::of_pod`].
    pub async fn of_pod_pooled(&self, namespace: &str, name: &str) -> Result<(PodAgent, AgentLease), ApiError> {
        let (node, pod) = self.locate(namespace, name).await?;
        let address = self.address(&node)?;
        let lease = self.pool.lease((node.clone(), address), || self.dial(&node, address, client::bulk_channel))?;
        Ok((PodAgent { channel: lease.connection().clone(), node, pod }, Arc::new(lease)))
    }

    /// The agent of a Pod's node, on the shared connection for short calls.
    ///
    /// # Errors
    /// Those of [`Agents::of_pod`].
    pub async fn of_pod_shared(&self, namespace: &str, name: &str) -> Result<PodAgent, ApiError> {
        let (node, pod) = self.locate(namespace, name).await?;
        Ok(PodAgent { channel: self.channel(&node)?, node, pod })
    }

    /// Like [`Agents::of_pod`], but `None` for a Pod that is not scheduled.
    ///
    /// # Errors
    /// The others of [`Agents::of_pod`].
    pub async fn of_pod_if_scheduled(
        &self,
        namespace: &str,
        name: &str,
        dial: Dial,
    ) -> Result<Option<PodAgent>, ApiError> {
        let pod = self.pod(namespace, name).await?;
        let Some(node) = node_of(&pod) else { return Ok(None) };
        Ok(Some(PodAgent { channel: self.dial(&node, self.address(&node)?, dial)?, node, pod }))
    }

    async fn pod(&self, namespace: &str, name: &str) -> Result<Pod, ApiError> {
        self.ops.backend().read_barrier().await?;
        let object = self.read(&Target::new(Resource::Pod, namespace, name))?;
        let AnyObject::Pod(pod) = object else {
            return Err(ApiError::not_found(Resource::Pod, name));
        };
        Ok(*pod)
    }

    async fn locate(&self, namespace: &str, name: &str) -> Result<(String, Pod), ApiError> {
        let pod = self.pod(namespace, name).await?;
        let Some(node) = node_of(&pod) else {
            return Err(ApiError::BadRequest(format!(
                "pod {name} does not have a host assigned: it is not scheduled yet (see `trellis \
                 describe pod {name} -n {namespace}`)"
            )));
        };
        Ok((node, pod))
    }

    /// The agent of a node, on a connection that is shared: for short questions.
    ///
    /// # Errors
    /// [`ApiError::NotFound`] for the Node, [`ApiError::Unreachable`] when it has no address.
    pub async fn of_node(&self, node: &str) -> Result<AgentChannel, ApiError> {
        self.ops.backend().read_barrier().await?;
        self.channel(node)
    }

    /// The agent of a node, on a connection of its own for what is sent in bulk.
    ///
    /// # Errors
    /// Those of [`Agents::of_node`].
    pub async fn of_node_for_bulk(&self, node: &str) -> Result<AgentChannel, ApiError> {
        self.ops.backend().read_barrier().await?;
        self.of_node_without_quorum(node)
    }

    /// Like [`Agents::of_node_for_bulk`], at the address that this member last saw.
    ///
    /// # Errors
    /// Those of [`Agents::of_node`].
    pub fn of_node_without_quorum(&self, node: &str) -> Result<AgentChannel, ApiError> {
        self.dial(node, self.address(node)?, client::bulk_channel)
    }

    /// The names of all Nodes.
    pub fn nodes(&self) -> Vec<String> {
        reader::all(self.ops.store(), Resource::Node).iter().map(|n| n.key.name.clone()).collect()
    }

    fn read(&self, target: &Target) -> Result<AnyObject, ApiError> {
        let found = self.ops.store().get(&target.key());
        let found = found.ok_or_else(|| ApiError::not_found(target.kind, &target.name))?;
        encode::decode(&found, self.ops.admission().sealer())
    }

    /// Like [`Agents::of_node`], at the address that this member last saw.
    pub fn channel(&self, node: &str) -> Result<AgentChannel, ApiError> {
        let address = self.address(node)?;
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, channel)) = channels.get(node)
            && *known == address
        {
            return Ok(channel.clone());
        }
        let channel = self.dial(node, address, client::channel)?;
        if channels.len() >= MAX_CHANNELS {
            channels.clear();
        }
        channels.insert(node.to_owned(), (address, channel.clone()));
        Ok(channel)
    }

    fn dial(&self, node: &str, address: SocketAddr, dial: Dial) -> Result<AgentChannel, ApiError> {
        let tls = ClientTls::new(&self.credentials, &agent_server_name(node));
        let tls = tls.map_err(|error| ApiError::Internal(error.to_string()))?;
        let channel = dial(&format!("https://{address}"), &tls);
        channel.map(readable).map_err(|error| ApiError::Internal(error.message().to_owned()))
    }

    fn address(&self, node: &str) -> Result<SocketAddr, ApiError> {
        let object = self.read(&Target::new(Resource::Node, "", node))?;
        let AnyObject::Node(object) = object else {
            return Err(ApiError::not_found(Resource::Node, node));
        };
        let addresses = object.status.and_then(|s| s.addresses).unwrap_or_default();
        let internal = addresses.iter().find(|a| a.type_ == "InternalIP");
        let ip = internal.and_then(|a| a.address.parse::<IpAddr>().ok()).ok_or_else(|| {
            let message = format!("node {node} has no InternalIP; check that its agent is running");
            ApiError::Unreachable(message)
        })?;
        Ok(SocketAddr::new(ip, ports::AGENT))
    }
}

/// The container that a call means: the one named, or the only one.
///
/// # Errors
/// [`ApiError::BadRequest`] naming the containers there are.
pub fn container(pod: &Pod, asked: &str) -> Result<String, ApiError> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let spec = pod.spec.as_ref();
    let regular: Vec<&str> = spec.iter().flat_map(|s| &s.containers).map(|c| c.name.as_str()).collect();
    let init = spec.iter().flat_map(|s| s.init_containers.iter().flatten()).map(|c| c.name.as_str());
    let ephemeral = spec.iter().flat_map(|s| s.ephemeral_containers.iter().flatten()).map(|c| c.name.as_str());
    let all: Vec<&str> = init.chain(regular.iter().copied()).chain(ephemeral).collect();
    let problem = match (asked, regular.as_slice()) {
        ("", [only]) => return Ok((*only).to_owned()),
        ("", _) => format!("a container name must be specified for pod {name}"),
        _ if all.contains(&asked) => return Ok(asked.to_owned()),
        _ => format!("container {asked} is not valid for pod {name}"),
    };
    Err(ApiError::BadRequest(format!("{problem}, choose one of: [{}]", all.join(" "))))
}

fn node_of(pod: &Pod) -> Option<String> {
    pod.spec.as_ref()?.node_name.clone().filter(|node| !node.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use futures::StreamExt as _;
    use serde_json::{Value, json};
    use trellis_apiserver::auth::Caller;
    use trellis_apiserver::ops::{Call, InMemory, Part, Sealer, WriteOptions, WriteRequest};
    use trellis_proto::api::{LogsRequest, pods_client::PodsClient};
    use trellis_proto::identity::Identity;
    use trellis_proto::pki::{CertificateAuthority, Key};
    use trellis_proto::server::{Listen, listen};
    use trellis_proto::tls::{ClientAuth, server_config};

    use super::*;

    pub fn credentials(ca: &CertificateAuthority, identity: &Identity) -> Arc<Credentials> {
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
            async move {
                ops.write(
                    Call::new(caller, &Target::new(kind, "", ""), options),
                    WriteRequest::create(object.to_string().as_bytes()),
                )
                .await
            }
        };
        create(Resource::Namespace, json!({"metadata": {"name": "default"}})).await.unwrap();
        create(Resource::Node, json!({"metadata": {"name": "n1"}})).await.unwrap();
        let told = json!({"status": {"addresses": [{"type": "InternalIP", "address": ip}]}}).to_string();
        let node = Target::new(Resource::Node, "", "n1");
        ops.write(Call::new(&caller, &node, &options), WriteRequest::merge_patch(Part::Status, told.as_bytes()))
            .await
            .unwrap();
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
