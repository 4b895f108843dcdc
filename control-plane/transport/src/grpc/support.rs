//! The Support service. Nothing here needs a quorum.

use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};

use tonic::{Request, Response, Status};
use trellis_proto::api::support_client::SupportClient;
use trellis_proto::api::support_server::Support;
use trellis_proto::api::{CollectSupportReply, CollectSupportRequest, SupportFile};
use trellis_proto::client::MESSAGE_LIMIT_BYTES;
use trellis_proto::support::{self, LogTail};

use super::agents::{Agents, explain};
use super::status::status;
use crate::limits::Limits;

/// A member has no right to read the journal, and its machine may have no agent that could.
static RECENT_LOG: Mutex<LogTail> = Mutex::new(LogTail::new(256 << 10));

/// Writes to standard error, and keeps the last lines for support bundles.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        RECENT_LOG.lock().unwrap_or_else(PoisonError::into_inner).push(text);
        io::stderr().write_all(text)?;
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[derive(Debug)]
pub struct SupportService {
    member: String,
    agents: Agents,
    limits: Limits,
}

impl SupportService {
    pub fn new(member: String, agents: Agents, limits: Limits) -> Self {
        Self { member, agents, limits }
    }
}

#[trellis_grpc_service::implement]
impl Support for SupportService {
    async fn collect(&self, request: Request<CollectSupportRequest>) -> Result<Response<CollectSupportReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "collecting a support bundle")?;
        let node = request.into_inner().node;
        if node.is_empty() {
            let content = RECENT_LOG.lock().unwrap_or_else(PoisonError::into_inner).text().into();
            let log = SupportFile { name: "control-plane.log".to_owned(), content, error: String::new() };
            let files = vec![support::process(), log];
            return Ok(Response::new(CollectSupportReply { files, node: self.member.clone() }));
        }
        let channel = self.agents.of_node_without_quorum(&node).map_err(status)?;
        let mut agent = SupportClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT_BYTES);
        match agent.collect(CollectSupportRequest { node: node.clone() }).await {
            Ok(reply) => Ok(Response::new(reply.into_inner())),
            Err(error) => Err(explain(&node, error)),
        }
    }
}
