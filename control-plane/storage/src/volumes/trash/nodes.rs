//! Calls to the NodeTrash service of node agents.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status};
use trellis_base::agents::{AgentChannel, AgentError, breakable};
use trellis_base::reader;
use trellis_proto::api::node_trash_client::NodeTrashClient;
use trellis_proto::api::{ListNodeTrashRequest, NodeTrashRequest, StageTrashRequest, StagedVolume, TrashEntry};
use trellis_proto::patience::stretched;
use trellis_proto::status::with_details;
use trellis_proto::trash::{Attachment as _, TrashGaps};

use crate::volumes::{VolumeError, VolumeOps};

/// An agent may have to count the files of a new entry.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// For a node that is not Ready.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// One node's trash, as far as the node could list it.
pub(super) struct Listing {
    pub entries: Vec<TrashEntry>,
    pub gaps: TrashGaps,
}

impl Listing {
    /// An entry is "not found" only if every disk was read.
    pub fn find(&self, id: &str) -> Result<&TrashEntry, VolumeError> {
        if let Some(entry) = self.entries.iter().find(|entry| entry.id == id) {
            return Ok(entry);
        }
        let disks = self.gaps.unseen_disks().ok_or_else(|| super::not_found(id))?;
        let message = format!("trash entry {id:?} may be on a disk that its node cannot read: {disks}");
        Err(AgentError::Replied(with_details(Code::FailedPrecondition, message, "ServiceUnavailable", Vec::new()))
            .into())
    }
}

impl VolumeOps {
    /// An empty `namespace` stands for all.
    pub(super) async fn trash_of(&self, node: &str, namespace: &str) -> Result<Listing, AgentError> {
        let request = ListNodeTrashRequest { namespace: namespace.to_owned() };
        let reply = self.call_trash(node, |mut client| async move { client.list(request).await }).await?;
        let gaps = TrashGaps::from_metadata(reply.metadata()).unwrap_or_default();
        // A node speaks only for itself, and only about what it was asked.
        let mut entries = reply.into_inner().entries;
        entries.retain(|entry| namespace.is_empty() || entry.namespace == namespace);
        entries.iter_mut().for_each(|entry| node.clone_into(&mut entry.node));
        Ok(Listing { entries, gaps })
    }

    pub(super) async fn purge_on_node(&self, entry: &TrashEntry) -> Result<(), AgentError> {
        let request = NodeTrashRequest { id: entry.id.clone() };
        self.call_trash(&entry.node, |mut client| async move { client.purge(request).await }).await.map(drop)
    }

    /// Stages the entry for a volume of its own node without copying it. Returns false if that is not possible.
    pub(in crate::volumes) async fn stage_by_renaming(
        &self,
        entry: &TrashEntry,
        target: StagedVolume,
    ) -> Result<bool, AgentError> {
        let request = StageTrashRequest { id: entry.id.clone(), target: Some(target) };
        let reply = self.call_trash(&entry.node, |mut client| async move { client.stage(request).await }).await?;
        Ok(reply.get_ref().staged)
    }

    /// Passes the entry's archive to `receive`.
    pub(in crate::volumes) async fn read_trash<T, F: Future<Output = Result<T, AgentError>>>(
        &self,
        entry: &TrashEntry,
        receive: impl FnOnce(ReceiverStream<Bytes>) -> F,
    ) -> Result<T, VolumeError> {
        let failed = |status| AgentError::of_transfer(&entry.node, status);
        let (channel, _guard) = breakable(self.agents.of_node_for_bulk(&entry.node).await?);
        let request = NodeTrashRequest { id: entry.id.clone() };
        let mut chunks = NodeTrashClient::new(channel).read(request).await.map_err(failed)?.into_inner();
        let (sender, parts) = mpsc::channel(2);
        let relay = async move {
            while let Some(chunk) = chunks.message().await.map_err(failed)? {
                if sender.send(chunk.data).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let ((), received) = tokio::try_join!(relay, receive(ReceiverStream::new(parts)))?;
        Ok(received)
    }

    async fn call_trash<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: &str,
        method: impl FnOnce(NodeTrashClient<AgentChannel>) -> F,
    ) -> Result<Response<T>, AgentError> {
        let is_ready = self.node(node).is_some_and(|node| reader::is_ready(&node));
        let timeout = stretched(if is_ready { CALL_TIMEOUT } else { SHORT_TIMEOUT });
        let client = NodeTrashClient::new(self.agents.of_node(node).await?);
        match tokio::time::timeout(timeout, method(client)).await {
            Ok(reply) => reply.map_err(|status| AgentError::of_newer_call(node, status)),
            Err(_) => Err(AgentError::Unreachable { node: node.to_owned(), cause: "timed out".to_owned() }),
        }
    }
}
