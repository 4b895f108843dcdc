//! The recorded connections of both families.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tonic::Status;
use trellis_proto::api::dual_stack_flows_client::DualStackFlowsClient;
use trellis_proto::api::{DualStackFlowList, ListFlowsReply, ListFlowsRequest};
use trellis_proto::client::Connection;

use super::suggest::{NodeAddresses, suggest_with};
use super::{CALL_TIMEOUT, MAX_REPLY_BYTES, Scope, Suggestion};

/// One end of a flow of either family.
pub type End = super::End<IpAddr>;
/// A flow of either family.
pub type Flow = super::Flow<IpAddr>;
/// The flows of both families.
pub type Observed = super::Observed<IpAddr>;

/// The answer of [`fetch`].
#[derive(Clone, Debug, Default)]
pub struct Recorded {
    /// Its nodes have only their IPv4 addresses.
    pub observed: Observed,
    pub(super) ipv6_nodes: Vec<NodeAddresses>,
}

/// Has a member ask every node.
pub async fn fetch(connection: &Connection, request: ListFlowsRequest) -> Result<Recorded, Status> {
    let list = |chan| async {
        DualStackFlowsClient::new(chan).max_decoding_message_size(MAX_REPLY_BYTES).list(request.clone()).await
    };
    Recorded::read(connection.call_within(CALL_TIMEOUT, list).await?.into_inner())
}

impl Recorded {
    pub(super) fn read(reply: DualStackFlowList) -> Result<Self, Status> {
        let list: ListFlowsReply = reply.list.unwrap_or_default();
        let mut observed = Observed::from_reply(list, |address: Ipv4Addr| address.into());
        for (index, addresses) in reply.ipv6_flows {
            let invalid = || Status::internal(format!("the control plane sent invalid addresses for flow {index}"));
            let flow = observed.flows.get_mut(index as usize).ok_or_else(invalid)?;
            flow.source.address = parse(&addresses.source).ok_or_else(invalid)?;
            flow.destination.address = parse(&addresses.destination).ok_or_else(invalid)?;
        }
        let nodes = reply.ipv6_nodes.values();
        let nodes = nodes.map(|node| NodeAddresses { own: parse(&node.address), gateway: parse(&node.gateway) });
        Ok(Self { observed, ipv6_nodes: nodes.collect() })
    }

    /// Like [`super::suggest()`]. A rule names addresses only in the families in which they were observed.
    pub fn suggest(&self, scope: Scope<'_>) -> Suggestion {
        suggest_with(&self.observed, &self.ipv6_nodes, scope)
    }
}

fn parse(text: &str) -> Option<IpAddr> {
    text.parse::<Ipv6Addr>().ok().map(IpAddr::V6)
}
