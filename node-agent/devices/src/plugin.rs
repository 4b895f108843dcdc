//! The client of one device plugin.

use std::path::Path;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status, Streaming};

use crate::DeviceError;
use crate::allocator::{Candidates, Ids};
use crate::api::device_plugin_client::DevicePluginClient;
use crate::api::{self, AllocateRequest, ContainerSetup, DeviceIds, DeviceList, Empty, Options, PreferenceRequest};

/// The kubelet's limit for `PreStartContainer`.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_CHARS: usize = 600;

#[derive(Debug)]
pub(crate) struct Plugin {
    pub resource: String,
    pub options: Options,
    channel: Channel,
}

/// A channel that connects on first use.
pub(crate) fn channel(socket: &Path) -> Result<Channel, Status> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()));
    Ok(endpoint.map_err(|error| Status::invalid_argument(error.to_string()))?.connect_lazy())
}

pub(crate) async fn with_timeout<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no answer within {} s", CALL_TIMEOUT.as_secs()));
    Ok(tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(late)??.into_inner())
}

impl Plugin {
    pub async fn connect(resource: String, socket: &Path) -> Result<Self, Status> {
        let channel = channel(socket)?;
        let mut client = DevicePluginClient::new(channel.clone());
        let options = with_timeout(client.get_device_plugin_options(Empty {})).await?;
        Ok(Self { resource, options, channel })
    }

    /// Has no timeout: a plugin may wait for its hardware before it sends the first list.
    pub(crate) async fn list_and_watch(&self) -> Result<Streaming<DeviceList>, Status> {
        Ok(self.client().list_and_watch(Empty {}).await?.into_inner())
    }

    pub async fn preferred(&self, candidates: &Candidates, count: usize) -> Result<Vec<String>, DeviceError> {
        if !self.options.get_preferred_allocation_available || candidates.required.len() == count {
            return Ok(Vec::new());
        }
        let containers = vec![api::Candidates {
            available: candidates.required.iter().chain(&candidates.optional).cloned().collect(),
            must_include: candidates.required.clone(),
            count: i32::try_from(count).unwrap_or(i32::MAX),
        }];
        let reply = with_timeout(self.client().get_preferred_allocation(PreferenceRequest { containers })).await;
        let reply = reply.map_err(|status| self.failed("GetPreferredAllocation", status.message()))?;
        Ok(reply.containers.into_iter().next().unwrap_or_default().ids)
    }

    pub async fn allocate(&self, ids: &Ids) -> Result<ContainerSetup, DeviceError> {
        let containers = vec![DeviceIds { ids: ids.iter().cloned().collect() }];
        let reply = with_timeout(self.client().allocate(AllocateRequest { containers })).await;
        let reply = reply.map_err(|status| self.failed("Allocate", status.message()))?;
        reply.containers.into_iter().next().ok_or_else(|| self.failed("Allocate", "the response is empty"))
    }

    pub async fn pre_start(&self, ids: &Ids) -> Result<(), DeviceError> {
        let request = DeviceIds { ids: ids.iter().cloned().collect() };
        let reply = with_timeout(self.client().pre_start_container(request)).await;
        reply.map(drop).map_err(|status| self.failed("PreStartContainer", status.message()))
    }

    fn client(&self) -> DevicePluginClient<Channel> {
        DevicePluginClient::new(self.channel.clone())
    }

    fn failed(&self, method: &'static str, message: &str) -> DeviceError {
        let message = message.chars().take(MAX_MESSAGE_CHARS).collect();
        DeviceError::Call { resource: self.resource.clone(), method, message }
    }
}
