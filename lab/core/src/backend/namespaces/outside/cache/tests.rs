#![allow(clippy::unwrap_used)]

use std::{
    convert::Infallible,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::{StreamExt, future::join_all, stream};
use http_body_util::BodyExt;
use hyper::{
    Request,
    body::Incoming,
    header::{AUTHORIZATION, LOCATION},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use sha2::{Digest, Sha256};
use tokio::{net::TcpListener, sync::watch};

use super::*;

const PASSWORD: &str = "Basic secret";

/// Serves `/ANY/TEXT` as TEXT to holders of [`PASSWORD`].
struct Registry {
    origin: String,
    downloads: AtomicUsize,
    /// Until it is true, a download stops after its first byte.
    flowing: watch::Sender<bool>,
}

impl Registry {
    async fn start() -> Arc<Self> {
        drop(rustls::crypto::ring::default_provider().install_default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = format!("http://{}", listener.local_addr().unwrap());
        let registry = Arc::new(Self { origin, downloads: AtomicUsize::new(0), flowing: watch::Sender::new(true) });
        let server = registry.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = server.clone();
                let service =
                    service_fn(move |request| std::future::ready(Ok::<_, Infallible>(server.answer(&request))));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        registry
    }

    fn answer(&self, request: &Request<Incoming>) -> Response<Body> {
        let (kind, text) = request.uri().path()[1..].split_once('/').unwrap();
        let status = |code: u16| Response::builder().status(code);
        let is_known = request.headers().get(AUTHORIZATION).is_some_and(|value| value == PASSWORD);
        let response = match kind {
            "moved" => status(307).header(LOCATION, format!("/blob/{text}")).body("".into()),
            "portal" if !is_known => status(200).body("please log in to continue".into()),
            _ if !is_known => status(401).body("".into()),
            "signed" if request.method() == Method::HEAD => status(403).body("".into()),
            "signed" if request.headers().contains_key(RANGE) => {
                status(206).header(CONTENT_RANGE, format!("bytes 0-0/{}", text.len())).body(text[..1].to_owned().into())
            }
            _ => {
                self.downloads.fetch_add(usize::from(request.method() == Method::GET), Ordering::SeqCst);
                let (first, rest, mut flowing) = (text[..1].to_owned(), text[1..].to_owned(), self.flowing.subscribe());
                let rest = async move { flowing.wait_for(|flowing| *flowing).await.map(|_| rest) };
                let body = stream::iter([Ok(first)]).chain(stream::once(rest));
                status(200).header(CONTENT_LENGTH, text.len()).body(Body::wrap_stream(body))
            }
        };
        response.unwrap()
    }

    fn downloads(&self) -> usize {
        self.downloads.load(Ordering::SeqCst)
    }

    fn content(&self, text: &str) -> String {
        format!("{} sha256:{:x} {}", self.origin, Sha256::digest(text), text.len())
    }

    /// Asks for `path`, expecting `text`.
    async fn ask(
        &self,
        cache: &Cache,
        path: &str,
        text: &str,
        headers: &[(&'static str, &str)],
    ) -> Option<Response<Body>> {
        let header = |(name, value): &(&'static str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        let upstream = Upstream {
            client: Client::builder()
                .no_proxy()
                .tls_certs_only([])
                .redirect(reqwest::redirect::Policy::none())
                .build()
                .unwrap(),
            url: format!("{}/{path}", self.origin).parse().unwrap(),
            headers: headers.iter().map(header).collect(),
        };
        let asked = HeaderMap::from_iter([header(&(CONTENT_HEADER, &self.content(text)))]);
        cache.get(&asked, &upstream, true).await.map(|answer| answer.unwrap())
    }

    async fn open(&self, cache: &Cache, text: &str) -> Response<Body> {
        self.ask(cache, &format!("blob/{text}"), text, &[("authorization", PASSWORD)]).await.unwrap()
    }

    async fn pull(&self, cache: &Cache, text: &str) {
        assert_eq!(body(self.open(cache, text).await).await, text);
    }
}

async fn body(response: Response<Body>) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

fn cache_in(dir: &Path, max_bytes: u64) -> Cache {
    Cache { store: Store::new(dir.to_owned(), max_bytes) }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[tokio::test]
async fn concurrent_pulls_share_one_download_that_outlives_the_first_client() {
    let (registry, dir) = (Registry::start().await, tempfile::tempdir().unwrap());
    let labs = [0; 4].map(|_| cache_in(dir.path(), 100));
    registry.flowing.send_replace(false);
    let first = registry.open(&labs[0], "a-layer").await;
    let others = join_all(labs.iter().map(|lab| registry.open(lab, "a-layer"))).await;
    drop(first);
    registry.flowing.send_replace(true);
    for response in others {
        assert_eq!(body(response).await, "a-layer");
    }
    let headers = [("authorization", PASSWORD), ("range", "bytes=2-")];
    let resumed = registry.ask(&labs[0], "blob/a-layer", "a-layer", &headers).await.unwrap();
    assert_eq!(resumed.headers()[CONTENT_RANGE], "bytes 2-6/7");
    assert_eq!((body(resumed).await.as_str(), registry.downloads()), ("layer", 1));
}

#[tokio::test]
async fn cached_content_needs_its_own_registrys_consent() {
    let (registry, dir) = (Registry::start().await, tempfile::tempdir().unwrap());
    let cache = cache_in(dir.path(), 100);
    registry.pull(&cache, "private").await;
    let status = async |path, password| {
        let response = registry.ask(&cache, path, "private", &[("authorization", password)]).await;
        response.map(|response| response.status().as_u16())
    };
    assert_eq!(status("blob/private", "Basic wrong").await, Some(401));
    assert_eq!(status("moved/private", "Basic wrong").await, Some(307));
    assert_eq!(status("portal/private", "Basic wrong").await, None);
    assert_eq!(status("signed/private", PASSWORD).await, Some(200));
    assert_eq!(registry.downloads(), 1);

    let other = Registry::start().await;
    let response = other.ask(&cache, "blob/another", "private", &[("authorization", PASSWORD)]).await.unwrap();
    assert_eq!(body(response).await, "another");
}

#[tokio::test]
async fn wrong_damaged_and_abandoned_files_are_downloaded_again() {
    let (registry, dir) = (Registry::start().await, tempfile::tempdir().unwrap());
    let cache = cache_in(dir.path(), 100);
    body(registry.ask(&cache, "blob/wrong", "right", &[("authorization", PASSWORD)]).await.unwrap()).await;
    registry.pull(&cache, "right").await;
    let file = cache.store.path(&Content::parse(&registry.content("right"), true).unwrap());
    drop(cache.store.lock().unwrap());
    fs::write(&file, "rigged").unwrap();
    registry.pull(&cache, "right").await;
    drop(cache.store.lock().unwrap());
    fs::rename(&file, file.with_extension("partial")).unwrap();
    registry.pull(&cache, "right").await;
    drop(cache.store.lock().unwrap());
    assert_eq!((registry.downloads(), files(dir.path())), (4, vec![file]));
}

#[tokio::test]
async fn the_least_recently_used_content_makes_room() {
    let (registry, dir) = (Registry::start().await, tempfile::tempdir().unwrap());
    let cache = cache_in(dir.path(), 10);
    let foreign = dir.path().join("notes-1");
    fs::write(&foreign, "not the cache's").unwrap();
    for text in ["aaaa", "bbbb"] {
        registry.pull(&cache, text).await;
    }
    drop(cache.store.lock().unwrap());
    for file in files(dir.path()) {
        fs::File::open(file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    for text in ["aaaa", "cccc", "aaaa"] {
        registry.pull(&cache, text).await;
    }
    assert_eq!((registry.downloads(), files(dir.path()).len(), foreign.exists()), (3, 3, true));
    assert!(registry.ask(&cache, "blob/x", "larger than the cache", &[]).await.is_none());
}
