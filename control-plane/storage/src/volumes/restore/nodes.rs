//! Calls to the NodeRestores service of node agents.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _};
use tonic::{Code, Response, Status};
use trellis_base::agents::{AgentChannel, AgentError, breakable};
use trellis_proto::api::node_restores_client::NodeRestoresClient;
use trellis_proto::api::{
    RecordTakeoverRequest, StageVolumeRequest, StagedVolume, SurveyReply, SurveyRequest, Takeover, VolumeSummary,
};
use trellis_proto::patience::stretched;

use crate::volumes::agent::json;
use crate::volumes::{Volume, VolumeError, VolumeOps};

/// Longer than an agent waits for a lock. It finishes a call that has timed out, so the next one succeeds.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_SURVEYS: usize = 64;

pub(super) fn staged(id: &str, volume: &Volume, fence: u64) -> Result<StagedVolume, VolumeError> {
    Ok(StagedVolume { restore_id: id.to_owned(), volume: json(volume)?, fence })
}

impl VolumeOps {
    pub(super) async fn call_node<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: &str,
        method: impl FnOnce(NodeRestoresClient<AgentChannel>) -> F,
    ) -> Result<T, AgentError> {
        let client = NodeRestoresClient::new(self.agents.of_node(node).await?);
        let call = tokio::time::timeout(stretched(CALL_TIMEOUT), method(client));
        match self.unless_lost(node, call).await? {
            Ok(reply) => reply.map(Response::into_inner).map_err(|status| describe(node, status)),
            Err(_) => Err(timed_out(node)),
        }
    }

    pub(super) async fn stage_on(
        &self,
        node: &str,
        target: StagedVolume,
        archive: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, AgentError> {
        let first = StageVolumeRequest { target: Some(target), data: Bytes::new() };
        let messages = stream::iter([first]).chain(archive.map(|data| StageVolumeRequest { target: None, data }));
        let (channel, _guard) = breakable(self.agents.of_node_for_bulk(node).await?);
        let mut client = NodeRestoresClient::new(channel);
        let reply = self.unless_lost(node, client.stage(messages)).await?;
        reply.map(Response::into_inner).map_err(|status| describe(node, status))
    }

    pub(super) async fn survey(&self, node: &str, request: SurveyRequest) -> Result<SurveyReply, AgentError> {
        let call = self.call_node(node, |mut client| async move { client.survey(request).await });
        tokio::time::timeout(stretched(SURVEY_TIMEOUT), call).await.unwrap_or_else(|_| Err(timed_out(node)))
    }

    /// An agent of an earlier release reports nothing.
    pub(super) async fn survey_any_release(
        &self,
        node: &str,
        request: SurveyRequest,
    ) -> Result<SurveyReply, AgentError> {
        match self.survey(node, request).await {
            Err(AgentError::Unsupported { .. }) => Ok(SurveyReply::default()),
            reply => reply,
        }
    }

    /// Tells the live nodes that `target` replaces the volume's lost node. After a restore of older objects, they may be
    /// the only ones to know that the lost node's copy is outdated.
    pub(in crate::volumes) async fn announce_takeover(&self, volume: &Volume, target: &str) -> Result<(), VolumeError> {
        let takeover = Takeover { node: target.to_owned(), revision: self.ops().store().revision() };
        let request = &RecordTakeoverRequest { volume: json(volume)?, takeover: Some(takeover) };
        let tell = |node: String| async move {
            if node == target || !self.may_be_running(&node) {
                return;
            }
            let call = self.call_node(&node, |mut client| async move { client.record_takeover(request.clone()).await });
            let reply = tokio::time::timeout(stretched(SURVEY_TIMEOUT), call).await;
            if let Err(error) = reply.unwrap_or_else(|_| Err(timed_out(&node))) {
                tracing::warn!(node, volume = volume.name(), %error, "cannot record a volume's takeover on a node");
            }
        };
        stream::iter(self.agents.nodes()).for_each_concurrent(CONCURRENT_SURVEYS, tell).await;
        Ok(())
    }

    /// Asks every Node; `None` for one that does not answer.
    pub(super) async fn survey_all(&self, request: &SurveyRequest) -> BTreeMap<String, Option<SurveyReply>> {
        let ask = |node: String| async move {
            let reply = self.survey_any_release(&node, request.clone()).await;
            (node, reply.ok())
        };
        stream::iter(self.agents.nodes()).map(ask).buffer_unordered(CONCURRENT_SURVEYS).collect().await
    }
}

fn describe(node: &str, status: Status) -> AgentError {
    match status.code() {
        Code::Unimplemented => AgentError::of_newer_call(node, status),
        _ => AgentError::of_transfer(node, status),
    }
}

fn timed_out(node: &str) -> AgentError {
    AgentError::Unreachable { node: node.to_owned(), cause: "timed out".to_owned() }
}
