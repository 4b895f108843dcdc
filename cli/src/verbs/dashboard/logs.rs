//! Streams a container's log to the page, in batches of whole, redacted lines.
//!
//! A message is `{"lines": [..], "unmasked": bool}` or `{"error": ..}`.

use std::rc::Rc;
use std::time::Duration;

use hyper::body::Bytes;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use trellis_proto::api::LogsRequest;

use super::details::Subject;
use super::redact::Coverage;
use super::response::{self, Response};
use super::{Dashboard, message};
use crate::error::CliError;
use crate::verbs::logs;

const TAIL_LINES: u32 = 500;
/// The rest of a longer line is dropped.
const MAX_LINE_BYTES: usize = 16 << 10;
/// The page keeps no more either. A batch with more lines loses its oldest.
const MAX_BATCH_LINES: usize = 2_000;
const MAX_QUEUED_CHUNKS: usize = 256;
/// Each batch costs a read of the namespace's Secrets.
const BATCH_PAUSE: Duration = Duration::from_millis(500);

pub(super) fn stream(dashboard: Rc<Dashboard>, pod: Subject, container: &str, previous: bool) -> Response {
    let request = LogsRequest {
        namespace: pod.namespace.clone(),
        pod: pod.name.clone(),
        container: container.to_owned(),
        follow: !previous,
        previous,
        tail_lines: Some(TAIL_LINES),
        ..LogsRequest::default()
    };
    let (page, messages) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        tokio::select! {
            () = page.closed() => {}
            result = forward(&dashboard, &pod, request, &page) => {
                if let Err(error) = result {
                    let _ = page.send(response::line(&json!({"error": message(&error)}))).await;
                }
            }
        }
    });
    response::stream(ReceiverStream::new(messages))
}

async fn forward(
    dashboard: &Dashboard,
    subject: &Subject,
    request: LogsRequest,
    page: &mpsc::Sender<Bytes>,
) -> Result<(), CliError> {
    let session = &dashboard.session;
    let pod = session.get(subject.kind, &subject.namespace, &subject.name).await?;
    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let batches = async {
        let mut splitter = LineSplitter::default();
        loop {
            let mut chunks = Vec::new();
            let has_ended = receiver.recv_many(&mut chunks, MAX_QUEUED_CHUNKS).await == 0;
            let mut lines: Vec<String> = chunks.iter().flat_map(|chunk: &Vec<u8>| splitter.push(chunk)).collect();
            if has_ended {
                lines.extend(splitter.finish());
            }
            lines.drain(..lines.len().saturating_sub(MAX_BATCH_LINES));
            if !lines.is_empty() {
                let coverage = dashboard.secrets.refresh(session, &pod).await?;
                let batch = dashboard.secrets.with(&subject.namespace, |redactor| {
                    let lines: Vec<_> = lines.iter().map(|line| redactor.redact(line)).collect();
                    json!({"lines": lines, "unmasked": coverage == Coverage::Partial})
                });
                // The caller notices that the page has gone.
                let _ = page.send(response::line(&batch)).await;
            }
            if has_ended {
                return Ok::<(), CliError>(());
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    };
    // The lines before a failure are still shown.
    let read = async { Ok(logs::send(session, request, sender).await) };
    let (read, ()) = tokio::try_join!(read, batches)?;
    read
}

/// Holds back an incomplete line, which could end in the middle of a Secret's value.
#[derive(Default)]
struct LineSplitter {
    line: Vec<u8>,
}

impl LineSplitter {
    fn push(&mut self, chunk: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            let room = MAX_LINE_BYTES - self.line.len();
            self.line.extend_from_slice(&piece[..piece.len().min(room)]);
            if piece.ends_with(b"\n") {
                lines.push(self.take());
            }
        }
        lines
    }

    fn finish(&mut self) -> Option<String> {
        (!self.line.is_empty()).then(|| self.take())
    }

    fn take(&mut self) -> String {
        let bytes = std::mem::take(&mut self.line);
        // Truncation may have split the last character.
        let incomplete = [char::REPLACEMENT_CHARACTER, '\n', '\r'];
        String::from_utf8_lossy(&bytes).trim_end_matches(incomplete).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_whole_and_bounded() {
        let mut splitter = LineSplitter::default();
        assert_eq!(splitter.push(b"one\r\n\nhun"), ["one", ""]);
        assert_eq!(splitter.push(b"ter2\n"), ["hunter2"]);
        assert!(splitter.push(&[b'x'; MAX_LINE_BYTES * 2]).is_empty());
        assert_eq!(splitter.push(b"dropped\nlast"), ["x".repeat(MAX_LINE_BYTES)]);
        assert_eq!(splitter.finish().as_deref(), Some("last"));
        assert_eq!(splitter.finish(), None);
    }
}
