//! What a registry answers over HTTP, and as whom: the reading half of the OCI distribution protocol.
//!
//! Whatever is taken into memory as a whole has a limit: manifests, tokens, errors. That is why these
//! few requests are made here and not by oci-client, which reads each answer to its end however long it
//! is; names and errors are its.
//!
//! ```text
//!  GET ── 200 ──────────────────────────────────► the answer
//!    ├── 30x, Location ─► GET there
//!    └── 401, WWW-Authenticate ─► a token, or the password ─► GET again, once for each host that asks
//! ```
//! A registry may send on to another one that wants a token of its own, as a company's own domain in front of
//! a public registry does. Each host is shown only what is for itself, and the password only that
//! registry which the image's name has. Redirects are followed here because reqwest would send the previous
//! host's credentials to a host that redirects to itself. The password for a TLS registry never goes to a
//! token server without TLS.
//!
//! Whether a tag has moved is asked with HEAD, on the same ways: registries count manifests that are fetched
//! against a limit (Docker Hub 100 in six hours for all behind one address), and not this question.

mod challenge;
mod retry;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{Stream, TryStreamExt};
use oci_client::{
    errors::{OciDistributionError as Error, OciEnvelope},
    manifest::{
        IMAGE_MANIFEST_LIST_MEDIA_TYPE, IMAGE_MANIFEST_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE,
    },
};
use reqwest::{
    Client, Method, Response, StatusCode, Url,
    header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, HeaderValue, LOCATION, RANGE},
    redirect::Policy,
};

use crate::{
    Auth,
    hosts::{Endpoint, Trust},
    pull::IDENTITY_TOKEN_USER,
    rate_limit::{Blocked, Quota},
    registry,
    relay::{CONTENT_HEADER, Relay},
    tls,
};

const USER_AGENT: &str = concat!("trellis/", env!("CARGO_PKG_VERSION"));
/// A registry that says nothing for so long is taken for dead.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// What registries take at most and other runtimes read (the distribution specification: "at least 4
/// megabytes"); real ones have some kilobytes.
pub(crate) const MANIFEST_MAX_BYTES: u64 = 4 << 20;
/// Of an error this much is read; less is quoted.
const ERROR_MAX_BYTES: u64 = 64 << 10;
/// Whoever sends on more often does it for ever.
const REDIRECTS_MAX: usize = 10;
/// Hosts that may want a token on the way to one answer.
const ASKING_MAX: usize = 3;

/// Why an answer is not to be had.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    /// The registry, the token server or the network.
    #[error(transparent)]
    Registry(#[from] Error),
    /// HTTP 429, now or a short while ago.
    #[error(transparent)]
    Limited(Error),
    /// A body broke off.
    #[error(transparent)]
    Broken(reqwest::Error),
    /// It is longer than it may be; with its size, where the registry told.
    #[error("longer than {limit} bytes")]
    TooLong { size: Option<u64>, limit: u64 },
}

impl RemoteError {
    /// Nobody is there, or the user is refused: so it is with GET as with HEAD, and a wrong password that is
    /// shown more often than need be may lock the user out.
    fn is_for_all_methods(&self) -> bool {
        match self {
            Self::Registry(Error::RequestError(error)) => error.is_connect() || error.is_timeout(),
            Self::Registry(Error::AuthenticationFailure(_) | Error::UnauthorizedError { .. }) => true,
            _ => false,
        }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Registry(Error::RequestError(error)) if error.is_timeout())
    }

    fn with_status(status: StatusCode, error: Error) -> Self {
        if status == StatusCode::TOO_MANY_REQUESTS { Self::Limited(error) } else { Self::Registry(error) }
    }
}

impl From<reqwest::Error> for RemoteError {
    fn from(error: reqwest::Error) -> Self {
        Self::Registry(error.into())
    }
}

/// Whether a registry, perhaps with a port, is on this machine.
fn is_here(registry: &str) -> bool {
    let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// What stays the same through a request's redirects and challenges.
struct Query {
    method: Method,
    quota: Quota,
    accept: String,
    offset: u64,
    /// The value of [`CONTENT_HEADER`].
    content: Option<String>,
}

impl Query {
    fn new(method: Method, quota: Quota, accept: &str) -> Self {
        Self { method, quota, accept: accept.to_owned(), offset: 0, content: None }
    }

    fn manifest(method: Method) -> Self {
        let quota = if method == Method::HEAD { Quota::Requests } else { Quota::Manifests };
        Self::new(method, quota, &MANIFEST_TYPES.join(", "))
    }
}

/// One repository of a registry.
pub(crate) struct Remote {
    http: Client,
    /// Set on the nodes of a lab.
    relay: Option<Relay>,
    /// `https://registry/v2/repository`
    base: String,
    repository: String,
    /// The registry itself, as [`origin`] has it.
    origin: String,
    /// The user's name and password as they are shown: to this registry and its token server.
    password: Option<HeaderValue>,
    /// By origin, what each host wanted to see the last time it asked.
    authorizations: Mutex<HashMap<String, HeaderValue>>,
    /// An identity token, in place of a password.
    refresh_token: Option<String>,
    /// The registry's certificate is checked, so credentials must not leave over plain HTTP.
    verified: bool,
    /// Of a mirror: the registry that it stands in for.
    upstream: Option<String>,
    blocked: Arc<Blocked>,
    /// Registry and user, which is what registries count requests by.
    rate_limit_key: String,
    responded: AtomicBool,
    /// Plain HTTP is tried next if there is no response.
    has_fallback: bool,
}

impl Remote {
    pub fn new(endpoint: &Endpoint, scheme: &str, blocked: Arc<Blocked>) -> Result<Self, Error> {
        // Err means that a provider is installed already, which is as good.
        drop(rustls::crypto::ring::default_provider().install_default());
        let registry = endpoint.host.as_str();
        let repository = endpoint.path.split_once("/v2/").map_or("", |(_, repository)| repository).to_owned();
        let client = Client::builder()
            .user_agent(USER_AGENT)
            .read_timeout(READ_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(Policy::none()); // see `follow`
        let client = match &endpoint.trust {
            Trust::File(file) if scheme == "https" => {
                client.tls_backend_preconfigured(tls::trusting(file).map_err(|e| Error::GenericError(Some(e)))?)
            }
            Trust::Unverified => client.tls_danger_accept_invalid_certs(true),
            Trust::File(_) | Trust::System => client,
        };
        // A proxy's own machine is not this one.
        let http = if is_here(registry) { client.no_proxy() } else { client }.build()?;
        let base = format!("{scheme}://{registry}{}", endpoint.path);
        let (password, refresh_token, user) = match &endpoint.auth {
            Auth::Basic { user, password } if user == IDENTITY_TOKEN_USER => {
                (None, Some(password.clone()), user.as_str())
            }
            Auth::Basic { user, password } => {
                let shown = http.get(&base).basic_auth(user, Some(password)).build()?;
                (shown.headers().get(AUTHORIZATION).cloned(), None, user.as_str())
            }
            Auth::Anonymous => (None, None, ""),
        };
        Ok(Self {
            origin: origin(&parsed(&base)?),
            http,
            relay: Relay::from_env(USER_AGENT, READ_TIMEOUT, endpoint.trust == Trust::Unverified)?,
            base,
            repository,
            password,
            authorizations: Mutex::default(),
            refresh_token,
            verified: scheme == "https" && endpoint.trust != Trust::Unverified,
            upstream: endpoint.upstream.clone(),
            blocked,
            rate_limit_key: format!("{registry} {user}"),
            responded: AtomicBool::new(false),
            has_fallback: endpoint.schemes.last().is_some_and(|last| *last != scheme),
        })
    }

    /// Whether any request got an HTTP response, whatever its status.
    pub(crate) fn has_responded(&self) -> bool {
        self.responded.load(Ordering::Relaxed)
    }

    /// A manifest or index by tag or digest, and the digest that the registry says it has.
    pub async fn manifest(&self, which: &str) -> Result<(Vec<u8>, Option<String>), RemoteError> {
        let mut query = Query::manifest(Method::GET);
        let mut which = which.to_owned();
        // The relay's cache needs the digest, and spares a GET that counts against the registry's limit.
        if self.relay.is_some()
            && let Some(head) = self.head(&which).await?
            && let (Some(digest), Some(size)) = (promised(&head), stated_size(&head))
            && digest.strip_prefix("sha256:").is_some_and(|sum| sum.bytes().all(|b| b.is_ascii_hexdigit()))
        {
            query.content = self.content(&digest, size);
            which = digest;
        }
        let path = format!("manifests/{which}");
        self.until_whole(|| self.read_manifest(&query, &path)).await
    }

    async fn read_manifest(&self, query: &Query, path: &str) -> Result<(Vec<u8>, Option<String>), RemoteError> {
        let response = self.ask(query, path).await?;
        let digest = promised(&response);
        Ok((whole(response, MANIFEST_MAX_BYTES).await?, digest))
    }

    /// The digest that the registry says a manifest or index has, which is not fetched; `None` where only
    /// fetching it can tell.
    pub async fn digest(&self, which: &str) -> Result<Option<String>, RemoteError> {
        Ok(self.head(which).await?.as_ref().and_then(promised))
    }

    async fn head(&self, which: &str) -> Result<Option<Response>, RemoteError> {
        match self.ask(&Query::manifest(Method::HEAD), &format!("manifests/{which}")).await {
            Ok(response) => Ok(Some(response)),
            Err(error) if error.is_for_all_methods() => Err(error),
            // Not every registry knows HEAD, and none can say in its answer what is wrong: GET brings the words.
            Err(_) => Ok(None),
        }
    }

    /// Requests a blob from `offset` on; the registry may send all of it.
    pub async fn blob(&self, digest: &str, size: u64, offset: u64) -> Result<Response, RemoteError> {
        let query =
            Query { offset, content: self.content(digest, size), ..Query::new(Method::GET, Quota::Blobs, "*/*") };
        let path = format!("blobs/{digest}");
        let response = self.ask(&query, &path).await?;
        if response.status() != StatusCode::RANGE_NOT_SATISFIABLE {
            return Ok(response);
        }
        self.ask(&Query { offset: 0, ..query }, &path).await
    }

    fn content(&self, digest: &str, size: u64) -> Option<String> {
        self.relay.is_some().then(|| format!("{} {digest} {size}", self.origin))
    }

    async fn ask(&self, query: &Query, path: &str) -> Result<Response, RemoteError> {
        if let Some(left) = self.blocked.remaining(&self.rate_limit_key, query.quota) {
            let why =
                format!("rate limited (HTTP 429); the registry accepts requests again in {} s", left.as_secs() + 1);
            return Err(RemoteError::Limited(Error::GenericError(Some(why))));
        }
        let mut url = parsed(&format!("{}/{path}", self.base))?;
        if let Some(upstream) = &self.upstream {
            url.query_pairs_mut().append_pair("ns", upstream);
        }
        let requested = url.clone();
        let mut answered = Vec::new();
        loop {
            let known = self.authorizations.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let response = self.follow(query, url, &known).await?;
            if response.status() == StatusCode::RANGE_NOT_SATISFIABLE && query.offset > 0 {
                return Ok(response);
            }
            if response.status() != StatusCode::UNAUTHORIZED {
                return good(response, &requested).await;
            }
            // Not known yet, or run out meanwhile: tokens live some minutes, large layers come for longer.
            let asking = origin(response.url());
            let wanted = if answered.len() < ASKING_MAX && !answered.contains(&asking) {
                self.answer(&asking, response.headers()).await?
            } else {
                None
            };
            let Some(wanted) = wanted else {
                return if asking == self.origin { good(response, &requested).await } else { Err(closed(&asking)) };
            };
            self.authorizations.lock().unwrap_or_else(PoisonError::into_inner).insert(asking.clone(), wanted);
            answered.push(asking);
            url = response.url().clone();
        }
    }

    /// What is answered at `url`, or where that sends on to; `shown` is by origin. Not left to reqwest: a host
    /// that sends on within itself would be shown what was for the one before it.
    async fn follow(
        &self,
        query: &Query,
        mut url: Url,
        shown: &HashMap<String, HeaderValue>,
    ) -> Result<Response, RemoteError> {
        for _ in 0..=REDIRECTS_MAX {
            let mut request = self.http.request(query.method.clone(), url.clone()).header(ACCEPT, &query.accept);
            if let Some(own) = shown.get(&origin(&url)) {
                request = request.header(AUTHORIZATION, own.clone());
            }
            if query.offset > 0 {
                request = request.header(RANGE, format!("bytes={}-", query.offset));
            }
            if let Some(content) = &query.content {
                request = request.header(CONTENT_HEADER, content);
            }
            let response = self.send_with_retries(request.build()?, query.quota).await?;
            match sent_on(&response) {
                Some(next) => url = next,
                None => return Ok(response),
            }
        }
        let why = format!("more than {REDIRECTS_MAX} redirects, the last to {}", origin(&url));
        Err(Error::GenericError(Some(why)).into())
    }

    async fn send(&self, mut request: reqwest::Request) -> Result<Response, RemoteError> {
        if let Some(relay) = &self.relay
            && let Some(response) = relay.send(&request).await?
        {
            return Ok(response);
        }
        request.headers_mut().remove(CONTENT_HEADER);
        Ok(self.http.execute(request).await?)
    }
}

const MANIFEST_TYPES: [&str; 4] =
    [IMAGE_MANIFEST_MEDIA_TYPE, IMAGE_MANIFEST_LIST_MEDIA_TYPE, OCI_IMAGE_MEDIA_TYPE, OCI_IMAGE_INDEX_MEDIA_TYPE];

fn parsed(url: &str) -> Result<Url, Error> {
    Url::parse(url).map_err(|e| Error::UrlParseError(format!("{url:?}: {e}")))
}

/// Scheme, host and port: what is for one is for no other.
pub(crate) fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// The digest that the registry says a manifest has.
fn promised(response: &Response) -> Option<String> {
    response.headers().get("Docker-Content-Digest").and_then(|d| d.to_str().ok()).map(str::to_owned)
}

/// Unlike [`Response::content_length`], this also works for HEAD.
fn stated_size(response: &Response) -> Option<u64> {
    response.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Where a redirect leads.
fn sent_on(response: &Response) -> Option<Url> {
    if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    response.url().join(location).ok()
}

/// The registry sends on to one that does not let everybody in: a Secret for the first is of no use there.
fn closed(asking: &str) -> RemoteError {
    let why = format!("it redirects to {asking}, which asks for credentials: use the name that the image has there");
    Error::GenericError(Some(why)).into()
}

/// The answer, or what it says that is wrong.
async fn good(response: Response, requested: &Url) -> Result<Response, RemoteError> {
    let (status, url, redirected) = (response.status(), origin(response.url()), response.url() != requested);
    if matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT) {
        return Ok(response);
    }
    if status == StatusCode::UNAUTHORIZED {
        return Err(Error::UnauthorizedError { url }.into());
    }
    let message = beginning(response).await;
    if redirected {
        return Err(RemoteError::with_status(status, registry::redirect_failed(&url, status.as_u16(), &message)));
    }
    let error = match serde_json::from_str::<OciEnvelope>(&message) {
        Ok(envelope) if status.is_client_error() => Error::RegistryError { envelope, url },
        _ => Error::ServerError { code: status.as_u16(), url, message },
    };
    Err(RemoteError::with_status(status, error))
}

async fn whole(response: Response, limit: u64) -> Result<Vec<u8>, RemoteError> {
    let size = response.content_length();
    if size.is_some_and(|size| size > limit) {
        return Err(RemoteError::TooLong { size, limit });
    }
    let stream = response.bytes_stream().map_err(RemoteError::Broken);
    match at_most(stream, limit).await? {
        (all, true) => Ok(all),
        (_, false) => Err(RemoteError::TooLong { size, limit }),
    }
}

/// As much of an error as may be of use.
async fn beginning(response: Response) -> String {
    // An error that breaks off is told by its beginning, too; here by none.
    let read = at_most(response.bytes_stream(), ERROR_MAX_BYTES).await;
    read.map(|(all, _)| String::from_utf8_lossy(&all).into_owned()).unwrap_or_default()
}

/// Reads no more than the limit; false when there was more.
pub(crate) async fn at_most<E>(
    stream: impl Stream<Item = Result<bytes::Bytes, E>>,
    limit_bytes: u64,
) -> Result<(Vec<u8>, bool), E> {
    let limit = usize::try_from(limit_bytes).unwrap_or(usize::MAX);
    let mut stream = std::pin::pin!(stream);
    let mut all = Vec::new();
    while let Some(chunk) = stream.try_next().await? {
        let room = limit - all.len();
        all.extend_from_slice(&chunk[..chunk.len().min(room)]);
        if chunk.len() > room {
            return Ok((all, false));
        }
    }
    Ok((all, true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use std::io;

    #[test]
    fn no_proxy_is_asked_for_what_is_on_this_machine() {
        for registry in ["localhost", "localhost:5000", "127.0.0.1:5000", "127.1.2.3", "[::1]:5000"] {
            assert!(is_here(registry), "{registry}");
        }
        for registry in ["docker.io", "10.0.0.1:5000", "localhost.example.com:443", "127.example.com"] {
            assert!(!is_here(registry), "{registry}");
        }
    }

    #[tokio::test]
    async fn an_answer_is_read_up_to_its_limit_and_no_further() {
        let chunk = || Ok::<_, io::Error>(bytes::Bytes::from_static(b"1234"));
        let endless = || stream::iter(std::iter::repeat_with(chunk));
        assert!(at_most(endless(), 10).await.is_ok_and(|read| read == (b"1234123412".to_vec(), false)));
        assert!(
            at_most(stream::iter([chunk(), chunk()]), 8).await.is_ok_and(|read| read == (b"12341234".to_vec(), true))
        );
        let broken = stream::iter([chunk(), Err(io::ErrorKind::ConnectionReset.into())]);
        assert!(at_most(broken, 8).await.is_err());
    }
}
