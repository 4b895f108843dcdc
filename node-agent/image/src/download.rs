//! A blob as one stream, resumed with `Range` when the connection breaks. The caller verifies the digest.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, stream};
use reqwest::{Response, StatusCode, header::CONTENT_RANGE};

use crate::{
    registry,
    remote::{Remote, RemoteError, origin},
};

/// Attempts in a row that bring no new byte.
const ATTEMPTS: u32 = 5;
/// Doubles with each of them.
const FIRST_DELAY: Duration = Duration::from_millis(125);

struct Download {
    remote: Arc<Remote>,
    digest: String,
    /// According to the manifest.
    size: u64,
    response: Option<Response>,
    /// The response states that it runs to the end of the blob.
    complete: bool,
    /// The offset of the response's next byte, which is below `delivered` if the registry ignored `Range`.
    position: u64,
    delivered: u64,
}

/// Requests the blob from `offset` on; its bytes follow as the stream is polled.
pub(crate) async fn blob(
    remote: &Arc<Remote>,
    digest: &str,
    size: u64,
    offset: u64,
) -> Result<impl Stream<Item = io::Result<Bytes>> + use<>, RemoteError> {
    let (remote, digest) = (Arc::clone(remote), digest.to_owned());
    let mut download =
        Download { remote, digest, size, response: None, complete: false, position: 0, delivered: offset };
    download.request().await?;
    Ok(stream::try_unfold(download, |mut download| async move {
        let chunk = download.next().await?;
        Ok::<_, io::Error>(chunk.map(|chunk| (chunk, download)))
    }))
}

impl Download {
    async fn request(&mut self) -> Result<(), RemoteError> {
        let response = self.remote.blob(&self.digest, self.size, self.delivered).await?;
        let partial = response.status() == StatusCode::PARTIAL_CONTENT;
        let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
        let start = range.and_then(|range| range.strip_prefix("bytes ")?.split('-').next()?.parse::<u64>().ok());
        self.position = if partial { start.unwrap_or(self.delivered) } else { 0 };
        self.complete = !partial && response.content_length().is_some();
        self.response = Some(response);
        Ok(())
    }

    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let mut failures = 0;
        loop {
            let requested = if self.response.is_some() { Ok(()) } else { self.request().await };
            let (error, is_final) = match requested {
                // A request that timed out has been repeated for long enough.
                Err(error) => (registry::chain(&error), error.is_timeout()),
                Ok(()) => match self.read().await {
                    Ok(chunk) => return Ok(chunk),
                    Err(error) => (error, false),
                },
            };
            failures += 1;
            if is_final || failures == ATTEMPTS {
                return Err(io::Error::other(format!("download failed at byte {}: {error}", self.delivered)));
            }
            tracing::info!(digest = self.digest, offset = self.delivered, error, "download interrupted; resuming");
            self.response = None;
            tokio::time::sleep(FIRST_DELAY * (1 << failures)).await;
        }
    }

    /// The next bytes that were not delivered yet.
    async fn read(&mut self) -> Result<Option<Bytes>, String> {
        while let Some(response) = &mut self.response {
            let Some(seen) = self.delivered.checked_sub(self.position) else {
                return Err("the registry sent the wrong range".to_owned());
            };
            let chunk = match response.chunk().await {
                Ok(Some(chunk)) => chunk,
                _ if self.size > 0 && self.delivered == self.size => return Ok(None),
                Ok(None) if self.complete || self.delivered >= self.size => return Ok(None),
                Ok(None) => {
                    return Err(format!("{} closed the connection before the end of the blob", origin(response.url())));
                }
                Err(error) => {
                    return Err(format!("{}: {}", origin(response.url()), registry::chain(&error.without_url())));
                }
            };
            self.position += chunk.len() as u64;
            if self.position > self.delivered {
                self.delivered = self.position;
                return Ok(Some(chunk.slice(seen as usize..)));
            }
        }
        Err("no response".to_owned())
    }
}
