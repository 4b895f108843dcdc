//! The pull cache, which the relays of all labs share: a layer, configuration or manifest is downloaded once.
//!
//! ```text
//!  request ─► cached, or being downloaded? ─ yes ─► would the registry send it to this client? ─► read the file
//!                        └─ no ─► download it into the cache, and read the file as it grows
//! ```
//! The cache grants nothing. Each hit is preceded by a request to the registry with the client's own credentials, and
//! content is filed under its registry, so that no other server can vouch for it. Any problem with the cache makes
//! the relay forward the request as it is.

mod entry;
mod store;
#[cfg(test)]
mod tests;

use std::{io, time::Duration};

use hyper::{
    Method, Response, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, HeaderValue, RANGE},
};
use reqwest::{Body, Client, Url};

use self::{
    entry::{Reader, Writer},
    store::{Content, Lookup, Store},
};
use crate::{
    Error, Result,
    base::paths::{DIRECTORY_VARIABLE, cache_directory},
};

const SIZE_VARIABLE: &str = "TRELLIS_LAB_CACHE_GIB";
const DEFAULT_GIB: u32 = 10;
/// Set by the agent: the registry's origin, the content's digest and its size.
const CONTENT_HEADER: &str = "trellis-relay-content";
/// How long a request waits for another's download to begin, or for a file's verification. The agent allows 30 s.
const WAIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

/// A request that the relay makes for an agent.
pub(super) struct Upstream {
    pub client: Client,
    pub url: Url,
    pub headers: HeaderMap,
}

impl Upstream {
    fn request(&self, method: Method, range: Option<&'static str>) -> reqwest::RequestBuilder {
        let mut headers = self.headers.clone();
        headers.remove(RANGE);
        headers.extend(range.map(|range| (RANGE, HeaderValue::from_static(range))));
        self.client.request(method, self.url.clone()).headers(headers)
    }

    /// Where the agent resumes; `None` for any other kind of range.
    fn offset(&self) -> Option<u64> {
        let Some(range) = self.headers.get(RANGE) else { return Some(0) };
        range.to_str().ok()?.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()
    }
}

enum Access {
    Granted,
    /// A redirect or a refusal, for the agent to handle.
    Answer(reqwest::Response),
    /// A success that is not this content, such as a login page.
    Unproven,
}

pub(super) struct Cache {
    store: Store,
}

impl Cache {
    /// Nothing is created before the first download.
    pub(crate) fn from_env() -> Result<Self> {
        let gib = match std::env::var(SIZE_VARIABLE) {
            Ok(text) => text.parse().map_err(|_| {
                Error::format(format!("{SIZE_VARIABLE}={text:?}"), "expected a whole number of GiB, or 0 for no cache")
            })?,
            Err(_) => DEFAULT_GIB,
        };
        let dir = cache_directory();
        if std::env::var_os(DIRECTORY_VARIABLE).is_some() && !dir.is_absolute() {
            let what = format!("{DIRECTORY_VARIABLE}={}", dir.display());
            return Err(Error::format(what, "expected an absolute path"));
        }
        Ok(Self { store: Store::new(dir, u64::from(gib) << 30) })
    }

    /// Answers a GET with the headers `asked`. `None` if the caller must forward it.
    pub async fn get(&self, asked: &HeaderMap, upstream: &Upstream, verified: bool) -> Option<Answer> {
        let content = Content::parse(asked.get(CONTENT_HEADER)?.to_str().ok()?, verified)?;
        let offset = upstream.offset().filter(|offset| *offset < content.size)?;
        let found = match self.find(&content).await {
            Ok(found) => found?,
            Err(error) => {
                eprintln!("cannot use the pull cache: {error}");
                return None;
            }
        };
        match found {
            Lookup::Hit(reader) => match access(upstream, content.size).await {
                Ok(Access::Granted) => Some(Ok(respond(reader, offset))),
                Ok(Access::Answer(response)) => Some(Ok(response.into())),
                Ok(Access::Unproven) => None,
                Err(error) => Some(Err(error)),
            },
            Lookup::Miss(writer) if offset == 0 => Some(download(upstream, writer).await),
            Lookup::Miss(_) | Lookup::Starting => None,
        }
    }

    async fn find(&self, content: &Content) -> io::Result<Option<Lookup>> {
        if !self.store.admits(content) {
            return Ok(None);
        }
        let deadline = tokio::time::Instant::now() + WAIT;
        while tokio::time::Instant::now() < deadline {
            let (store, content) = (self.store.clone(), content.clone());
            match tokio::task::spawn_blocking(move || store.look_up(&content)).await?? {
                Lookup::Starting => tokio::time::sleep(POLL).await,
                Lookup::Hit(reader) => {
                    // If this takes too long, it goes on in the background. The agent checks the digest too.
                    let verdict = tokio::time::timeout_at(deadline, reader.verify()).await;
                    if verdict.unwrap_or(Ok(true))? {
                        return Ok(Some(Lookup::Hit(reader)));
                    }
                }
                miss @ Lookup::Miss(_) => return Ok(Some(miss)),
            }
        }
        Ok(None)
    }
}

pub(super) type Answer = reqwest::Result<Response<Body>>;

/// Finds out whether the server would send `size` bytes to this client, without receiving them.
async fn access(upstream: &Upstream, size: u64) -> reqwest::Result<Access> {
    let head = upstream.request(Method::HEAD, None).send().await?;
    if total_size(&head) == Some(size) {
        return Ok(Access::Granted);
    }
    // A redirect proves nothing yet, and a signed URL is valid for only one method.
    let first_byte = upstream.request(Method::GET, Some("bytes=0-0")).send().await?;
    Ok(if total_size(&first_byte) == Some(size) {
        Access::Granted
    } else if first_byte.status().is_success() || first_byte.status() == StatusCode::RANGE_NOT_SATISFIABLE {
        Access::Unproven
    } else {
        Access::Answer(first_byte)
    })
}

/// The size of the resource that a successful response is about.
fn total_size(response: &reqwest::Response) -> Option<u64> {
    let header = |name| response.headers().get(name)?.to_str().ok();
    match response.status() {
        StatusCode::OK => header(CONTENT_LENGTH)?.parse().ok(),
        StatusCode::PARTIAL_CONTENT => header(CONTENT_RANGE)?.rsplit_once('/')?.1.parse().ok(),
        _ => None,
    }
}

async fn download(upstream: &Upstream, writer: Writer) -> Answer {
    let response = upstream.request(Method::GET, None).send().await?;
    if response.status() != StatusCode::OK || total_size(&response).is_some_and(|size| size != writer.size()) {
        return Ok(response.into());
    }
    let reader = match writer.begin().await {
        Ok(reader) => reader,
        Err(error) => {
            eprintln!("not caching a download: {error}");
            return Ok(response.into());
        }
    };
    // It outlives this client, because others may be reading.
    tokio::spawn(async move {
        if let Err(error) = writer.fill(response).await {
            eprintln!("a download into the pull cache failed: {error}");
        }
    });
    Ok(respond(reader, 0))
}

fn respond(reader: Reader, offset: u64) -> Response<Body> {
    let size = reader.size();
    let mut response = Response::new(Body::wrap_stream(reader.stream(offset)));
    response.headers_mut().insert(CONTENT_LENGTH, (size - offset).into());
    if offset > 0
        && let Ok(range) = HeaderValue::try_from(format!("bytes {offset}-{}/{size}", size - 1))
    {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        response.headers_mut().insert(CONTENT_RANGE, range);
    }
    response
}
